"""The first format of the gossip journal: it has link speeds, and each worker's address in place of its `Register`."""

from __future__ import annotations

import msgspec

from kvstore.compression.codec import CHUNK_ELEMENTS
from kvstore.network.messages import Register
from kvstore.network.messages.gossip import Result
from kvstore.server.gossip.journal import Journal, Known
from kvstore.shared_types import Role


class FirstKnown(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A worker in a `FirstJournal`."""

    rank: int
    endpoint: str
    host: str
    pid: int
    schema: str


class FirstJournal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """See `Journal`. The speeds are not needed, since workers measure them again."""

    job: str
    settings: str
    schema: str
    round: int
    ranks: int
    workers: list[FirstKnown]
    speeds: list[list[float]]
    final: Result | None = None


def migrate_journal(text: bytes) -> Journal | None:
    """Convert a journal of the first format. Return None if `text` is not one."""
    try:
        old = msgspec.json.decode(text, type=FirstJournal)
    except msgspec.DecodeError:
        return None
    workers = []
    for known in old.workers:
        register = Register(
            role=Role.WORKER, endpoint=known.endpoint, host=known.host, pid=known.pid, settings=old.settings,
            num_workers=old.ranks, num_servers=0, chunk_elements=CHUNK_ELEMENTS,
        )  # fmt: skip
        workers.append(Known(known.rank, register, known.schema))
    return Journal(
        job=old.job, settings=old.settings, schema=old.schema, round=old.round, ranks=old.ranks, workers=workers,
        final=old.final,
    )  # fmt: skip
