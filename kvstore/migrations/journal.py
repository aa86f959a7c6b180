"""The two formats of the gossip journal that had no version number.

The first has link speeds. The second stores each worker's registration message, as it was sent in those releases.
"""

from __future__ import annotations

from typing import cast

import msgspec

from kvstore.network.messages.gossip import Result
from kvstore.server.gossip.journal import Journal, JournalWorker


class FirstKnown(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The record of one worker in the first format of the gossip journal."""

    rank: int
    endpoint: str
    host: str
    pid: int
    schema: str

    def migrate(self) -> JournalWorker:
        """Return this worker's record in the current format."""
        return JournalWorker(rank=self.rank, endpoint=self.endpoint, host=self.host, pid=self.pid, schema=self.schema)


class Registration(msgspec.Struct, frozen=True):
    """The fields of a worker's stored registration message that are still needed.

    The others differ between releases.
    """

    rank: int | None
    endpoint: str
    host: str
    pid: int


class SecondKnown(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The record of one worker in the second format of the gossip journal, with its registration message."""

    rank: int
    register: Registration
    schema: str

    def migrate(self) -> JournalWorker:
        """Return this worker's record in the current format, with the fields of its registration."""
        return JournalWorker(
            rank=self.rank,
            wanted_rank=self.register.rank,
            endpoint=self.register.endpoint,
            host=self.register.host,
            pid=self.register.pid,
            schema=self.schema,
        )


class OldJournal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The base class of both earlier formats of the gossip journal, with the fields that they share with `Journal`."""

    job: str
    settings: str
    schema: str
    round: int
    ranks: int
    final: Result | None = None


class FirstJournal(OldJournal, frozen=True, kw_only=True):
    """A gossip journal in the first format. Its link speeds are not migrated, since workers measure them again."""

    workers: list[FirstKnown]
    speeds: list[list[float]]


class SecondJournal(OldJournal, frozen=True, kw_only=True):
    """A gossip journal in the second format, which releases up to commit 170fa16 wrote."""

    workers: list[SecondKnown]


def migrate_journal(text: bytes) -> Journal | None:
    """Parse a gossip journal of an earlier format into a `Journal`. Return None if `text` has neither format."""
    for layout in (FirstJournal, SecondJournal):
        try:
            old = cast(FirstJournal | SecondJournal, msgspec.json.decode(text, type=layout))
        except msgspec.DecodeError:
            continue
        return Journal(
            job=old.job,
            settings=old.settings,
            schema=old.schema,
            round=old.round,
            ranks=old.ranks,
            workers=[known.migrate() for known in old.workers],
            final=old.final,
        )
    return None
