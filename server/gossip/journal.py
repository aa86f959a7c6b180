"""What a restarted coordinator has to know, in a small file: who is in, and which round it was.

No model is in it: workers keep theirs, and register again. The file may lag behind, so they then report their round.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.checkpoint.format import replaced
from kvstore.errors import CheckpointError
from kvstore.network.messages.gossip import Result

EVERY = 1.0
"""Seconds between two writings."""

_log = logging.getLogger(__name__)


class Known(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A worker that was in the job. `wanted_rank`: the rank that it asked for. `schema`: '' if it had no model yet."""

    rank: int
    wanted_rank: int | None = None
    endpoint: str
    host: str
    pid: int
    schema: str


class Journal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The state of a coordinator. `ranks` counts the ranks given out; `final` is the last result that users got.

    A change of these fields needs a new `version`, and a reader of the old one in `kvstore/compat/journal.py`.
    """

    version: Literal[3] = 3
    job: str
    settings: str
    schema: str
    round: int
    ranks: int
    workers: list[Known]
    final: Result | None = None


def read_journal(path: Path, job: str = "") -> Journal | None:
    """Read what the last coordinator wrote; None if there is no file. `job`: the job's id, '' if any will do.

    Raises:
        CheckpointError: the file is no journal, cannot be read, or is that of another job.
    """
    try:
        journal = _decode(path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        text = f"{path} is not a valid gossip journal: {error}. Remove it to start a new job."
        raise CheckpointError(text, path=str(path)) from error
    if job not in ("", journal.job):
        text = (
            f"{path} is the journal of job {journal.job!r}, but this is job {job!r}: remove it, or choose another file"
        )
        raise CheckpointError(text, path=str(path))
    return journal


def _decode(text: bytes) -> Journal:
    try:
        return msgspec.json.decode(text, type=Journal)
    except msgspec.ValidationError:
        from kvstore.compat.journal import migrate_journal

        if journal := migrate_journal(text):
            return journal
        raise


class JournalFile:
    """Keeps a file up to date with what `note` returns (None: nothing to write yet).

    `final` returns the latest final model. A new one is written at once, because users have seen it.
    """

    def __init__(self, path: Path, note: Callable[[], Journal | None], final: Callable[[], Result | None]) -> None:
        self._path = path
        self._note = note
        self._final = final
        self._next = 0.0
        self._written: Result | None = None

    def update(self) -> None:
        """Write the file if it is time. A failure is only logged, since the job can go on without a journal."""
        now = time.monotonic()
        final = self._final()
        if now < self._next and final == self._written:
            return
        self._next = now + EVERY
        self._written = final
        journal = self._note()
        if journal is not None:
            try:
                with replaced(self._path) as file:
                    file.write(msgspec.json.encode(journal))
            except CheckpointError as error:
                _log.warning("%s; a restarted coordinator would recover an outdated state", error)

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()
