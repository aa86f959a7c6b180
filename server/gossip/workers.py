"""What the coordinator knows of each worker of a gossip job. `coordinator.py` explains the phases."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from kvstore.errors import JoinError
from kvstore.network.messages.gossip import Peer, Round
from kvstore.server.scheduler.roster import Slot
from kvstore.shared_types import Role

MOST_CANDIDATES = 32
"""A worker compares its source with at most this many others, since each costs a connection."""


class Phase(StrEnum):
    """What a worker of the job is doing; see the text of `coordinator.py`. The values appear in `ProcessStatus`."""

    PREPARING = "preparing"
    TRAINING = "training"
    SUSPECT = "suspect"
    DONE = "done"


@dataclass(kw_only=True, eq=False)
class Worker(Slot):
    """The slot of one gossip worker.

    Attributes:
        schema: hash of its model, '' until Ready. size: the bytes that it sends in an exchange.
        open_round, sent_at: the Round that it has yet to answer (or None), and when that was sent.
        round: the number of the last Round that it was sent.
        undo: what its last exchange changed must be taken back.
        served: how many workers got their model from it.
        loss: the last loss that it reported.
        skipped_turns: how many more barriers the job has seen than this worker has called. None: not known, since
            it has joined or returned, and has made no call yet.
        unanswered: by rank, the `checks` of its last `Unreachable` about a worker that was sending heartbeats.
    """

    phase: Phase = Phase.PREPARING
    schema: str = ""
    size: int = 0
    open_round: Round | None = None
    sent_at: float = 0.0
    round: int = 0
    undo: bool = False
    served: int = 0
    loss: float | None = None
    skipped_turns: int | None = 0
    unanswered: dict[int, int] = field(default_factory=dict)

    @property
    def has_model(self) -> bool:
        """Whether this worker has a model. A worker that comes back has one even before it has sent its schema."""
        return bool(self.schema or self.round)

    @property
    def peer(self) -> Peer:
        return Peer(self.rank, self.endpoint)


class Workers(dict[int, Worker]):
    """The worker slots of the coordinator's roster, by rank."""

    def slot(self, rank: int) -> Worker:
        """Return the slot of a rank, and add a vacant one if the rank is new."""
        return self.setdefault(rank, Worker(Role.WORKER, rank))

    def among(self, *phases: Phase) -> list[Worker]:
        """Return the workers that are in the job, sorted by rank; if phases are given, only those in one of them."""
        workers = [self[rank] for rank in sorted(self)]
        return [worker for worker in workers if worker.is_live and (not phases or worker.phase in phases)]

    def candidates(self, worker: Worker, source: Worker) -> list[Peer]:
        """Return `source`, and others that could serve a worker. They have lower ranks, so nobody waits in a circle."""
        others = [
            other
            for other in self.among()
            if other.rank < worker.rank and other is not source and other.has_model >= source.has_model
        ]
        return [found.peer for found in (source, *others[-MOST_CANDIDATES:])]

    def source_for(self, worker: Worker, lost: int | None = None) -> Worker | None:
        """Return from whom a worker gets its model; None for rank 0 at the start, and for a worker that has one.

        The source is the least asked of the workers that have a model. Before any worker has one, it is the next live
        one on the way up to rank 0 in a binary tree, which waits for a source of its own. `lost`: the rank of a source
        that did not hand its model over; it is asked again only if there is nobody else.

        Raises:
            JoinError: nobody has the model any more.
        """
        if worker.has_model:
            return None
        live = {source.rank: source for source in self.among()}
        having = [source for source in live.values() if source.has_model]
        if having:
            slow = (Phase.PREPARING, Phase.SUSPECT)
            return min(having, key=lambda found: (found.rank == lost, found.phase in slow, found.served, found.rank))
        if worker.rank == 0:
            return None
        if 0 not in live:
            text = "worker 0 was lost, and no other worker has the model: restart the job"
            raise JoinError(text, role=str(Role.WORKER), rank=0)
        rank = worker.rank if lost is None else min(worker.rank, lost)
        while rank > 0:
            rank = (rank - 1) // 2
            if rank in live:
                return live[rank]
        return live[0]
