"""The *journal*: a small file from which a restarted coordinator learns the job's workers and its round.

It contains no model: workers keep theirs, and register again. The file may lag behind, so they then report their round.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.checkpoint.format import atomic_write
from kvstore.errors import CheckpointError
from kvstore.network.messages.gossip import Result

JOURNAL_INTERVAL_SECONDS = 1.0
"""The seconds between two writes of the journal."""

_log = logging.getLogger(__name__)


class JournalWorker(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The journal's record of one worker that was in the job.

    `wanted_rank` is the rank that it requested. `schema` is the hash of its model's structure, or '' if it had no model
    yet.
    """

    rank: int
    wanted_rank: int | None = None
    endpoint: str
    host: str
    pid: int
    schema: str


class Journal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The saved state of a coordinator. `ranks` counts the ranks given out, and `final` is the last final model.

    A change of these fields needs a new `version`, and a reader for the old one in `kvstore/migrations/journal.py`.
    """

    version: Literal[3] = 3
    job: str
    settings: str
    schema: str
    round: int
    ranks: int
    workers: list[JournalWorker]
    final: Result | None = None


def read_journal(path: Path, job: str = "") -> Journal | None:
    """Read the journal that the last coordinator wrote, or return None if there is no file.

    `job` is the id that the journal's job must have, or '' if any will do.

    Raises:
        CheckpointError: The file cannot be read, is not a journal, or belongs to another job.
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
    """Decode a journal from JSON, and migrate it if it has an earlier version. Raises `msgspec.DecodeError`."""
    try:
        return msgspec.json.decode(text, type=Journal)
    except msgspec.ValidationError:
        from kvstore.migrations.journal import migrate_journal

        if journal := migrate_journal(text):
            return journal
        raise


class JournalFile:
    """Periodically writes the coordinator's journal to the file `path`.

    There is no timer or thread, and the constructor writes nothing: the scheduler's loop calls `update` after each
    step.

    `note` returns the journal, or None if there is nothing to write yet. `final` returns the latest final model. A new
    one is written immediately, because users have seen it.
    """

    def __init__(self, path: Path, note: Callable[[], Journal | None], final: Callable[[], Result | None]) -> None:
        self._path = path
        self._note = note
        self._final = final
        self._next = 0.0  # The monotonic time of the next periodic write.
        self._written: Result | None = None  # The final model as of the last write.

    def update(self) -> None:
        """Write the journal if `JOURNAL_INTERVAL_SECONDS` have passed, or if the final model has changed.

        A failure is only logged, since the job can continue without a journal.
        """
        now = time.monotonic()
        final = self._final()
        if now < self._next and final == self._written:
            return

        self._next = now + JOURNAL_INTERVAL_SECONDS
        self._written = final
        journal = self._note()
        if journal is not None:
            try:
                with atomic_write(self._path) as file:
                    file.write(msgspec.json.encode(journal))
            except CheckpointError as error:
                _log.warning("%s; a restarted coordinator would recover an outdated state", error)

    def remove(self) -> None:
        """Delete the journal's file, ignoring errors."""
        with contextlib.suppress(OSError):
            self._path.unlink()
