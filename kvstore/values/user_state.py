"""The two owners of the `user_state` in a checkpoint: the script, and the library, whose entries are hidden from it."""

from __future__ import annotations

import logging
import sys
import threading
from typing import Any

from kvstore.errors import KVStoreError, ParameterError
from kvstore.values import progress
from kvstore.values.progress import UserState, replaced_user_state, without_own

log = logging.getLogger("kvstore")

_DELETED: Any = object()
"""The value of an edit that deletes its entry."""


class _Copy:
    """A dictionary that the script got from `kv.user_state`, and what it held when it was last compared."""

    def __init__(self, entries: UserState) -> None:
        self.entries = entries
        self._compared = dict(entries)

    def take_edits(self) -> UserState:
        """Return the entries that the script has set or deleted since the last call."""
        before = self._compared
        self._compared = now = self.entries.copy()

        # Values are compared by identity, since `==` takes 1.0 for 1, and gives no truth value for an array.
        deleted = {name: _DELETED for name in before if name not in now}
        return deleted | {name: value for name, value in now.items() if before.get(name, _DELETED) is not value}

    def references(self) -> int:
        """Count the references to the dictionary. This stands in for a weak reference, which `dict` does not allow."""
        return sys.getrefcount(self.entries)


_UNUSED_REFERENCES = _Copy({}).references()
"""The count of a copy that the script has dropped. It depends on the version of Python."""


class _StoredState:
    """A store's `user_state`, with the library's entries. Any thread may use it.

    The script gets plain dictionaries, since serializers such as `yaml.safe_dump` refuse subclasses. Each is a new
    copy, so that an earlier one keeps its values. A plain dictionary cannot report its edits. So every access first
    compares the copies with what they held before, and applies the differences.
    """

    def __init__(self) -> None:
        self._entries: UserState = {}
        self._copies: list[_Copy] = []
        self._refusal: KVStoreError | None = None
        """The error of an invalid edit, until the script's next read raises it."""
        self._lock = threading.RLock()  # a script's signal handler may save a checkpoint

    def entries(self) -> UserState:
        """Return the stored dictionary itself. An invalid edit is only logged, so that it costs no checkpoint."""
        with self._lock:
            for refusal in self._apply_edits():
                log.warning("an edit is left out of the checkpoints: %s", refusal)
            return self._entries

    def replace(self, entries: UserState) -> None:
        """Replace all entries. That overrides the edits so far, including invalid ones."""
        with self._lock:
            self._apply_edits()
            self._entries = entries
            self._refusal = None

    def assign(self, state: object) -> None:
        """Replace the script's entries. Raises ParameterError unless `state` is valid."""
        with self._lock:
            self.replace(self._entries)  # `state` may be a copy with an invalid edit, which must raise only once
            self._entries = replaced_user_state(self._entries, state)

    def copy_for_script(self) -> UserState:
        """Return the script's entries, and track their edits. Raises ParameterError, once, after an invalid edit."""
        with self._lock:
            self._apply_edits()
            if (refusal := self._refusal) is not None:
                self._refusal = None
                raise refusal

            entries = without_own(self._entries)
            self._copies.append(_Copy(entries))
            return entries

    def _apply_edits(self) -> list[KVStoreError]:
        """Store the script's valid edits, and return the errors of the others."""
        # A copy that is dropped by now gets no more edits, so it is compared for the last time.
        copies = self._copies
        self._copies = [copy for copy in copies if copy.references() > _UNUSED_REFERENCES]

        # The newest copy goes first: `kv.user_state[name] = value` edits it before any other copy can be edited.
        return [refusal for copy in reversed(copies) for refusal in self._apply(copy.take_edits())]

    def _apply(self, edits: UserState) -> list[KVStoreError]:
        if not edits:
            return []

        edited = {name: value for name, value in (without_own(self._entries) | edits).items() if value is not _DELETED}
        try:
            self._entries = replaced_user_state(self._entries, edited)
        except ParameterError as error:
            if len(edits) > 1:  # keep the valid ones
                return [refusal for name, value in edits.items() for refusal in self._apply({name: value})]
            self._refusal = error.fresh()  # its traceback would hold the value
            return [self._refusal]
        return []


class _Entry:
    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, state: LibraryState, owner: type) -> str:
        return str(state.stored.get(self._name, ""))

    def __set__(self, state: LibraryState, text: str) -> None:
        state.stored[self._name] = text

    def __delete__(self, state: LibraryState) -> None:
        state.stored.pop(self._name, None)


class LibraryState:
    """Reads, writes and deletes the library's entries of `stored`. Each is a string, which is empty if it is absent."""

    last_round = _Entry(progress.LAST_ROUND)
    ledger = _Entry(progress.LEDGER)
    schedulers = _Entry(progress.SCHEDULERS)
    round_length = _Entry(progress.SCHEDULE)
    description = _Entry(progress.DESCRIPTION)
    training_run = _Entry(progress.TRAINING_RUN)

    def __init__(self, stored: UserState) -> None:
        self.stored = stored
