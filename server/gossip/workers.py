"""The coordinator's record of each worker of a gossip job. `coordinator.py` explains the phases."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from kvstore.errors import JoinError
from kvstore.network.messages.gossip import Peer, Round
from kvstore.server.scheduler.roster import Slot
from kvstore.shared_types import Role

MAX_SOURCE_CANDIDATES = 32
"""The most other workers with which a worker compares the source of its first model. Each costs a connection."""


class GossipWorkerPhase(StrEnum):
    """The stage of a gossip worker, as `coordinator.py` explains. The values appear in `ProcessStatus`."""

    PREPARING = "preparing"
    TRAINING = "training"
    SUSPECT = "suspect"
    DONE = "done"


@dataclass(kw_only=True, eq=False)
class GossipWorkerSlot(Slot):
    """The coordinator's slot for one gossip worker, with its phase and its state in the rounds.

    Attributes:
        schema: The hash of its model's structure. It is '' until the worker has sent `Ready`.
        size: The number of bytes that it sends in an exchange.
        open_round: The `Round` that it has yet to answer, or None.
        sent_at: The time at which that was sent.
        round: The number of the last `Round` that it was sent.
        undo: Whether it must undo its last exchange.
        served: How many workers were told to get their model from it.
        loss: The last loss that it reported.
        skipped_turns: How many more barriers the job has seen than this worker has called. It is None if the worker has
            joined or returned, and has made no call since.
        unanswered: By peer's rank, the `checks` of its last `Unreachable` about a peer that was sending heartbeats.
    """

    phase: GossipWorkerPhase = GossipWorkerPhase.PREPARING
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
        """Whether this worker has a model, which it shows by having sent its schema or having been sent a round.

        So a returning worker has one even before it has sent its schema.
        """
        return bool(self.schema or self.round)

    @property
    def peer(self) -> Peer:
        """The rank and the address by which other workers reach this one."""
        return Peer(self.rank, self.endpoint)


class GossipWorkerSlots(dict[int, GossipWorkerSlot]):
    """The worker slots of the coordinator's roster, by rank."""

    def slot(self, rank: int) -> GossipWorkerSlot:
        """Return the slot of a rank, and add a vacant one if the rank is new."""
        return self.setdefault(rank, GossipWorkerSlot(Role.WORKER, rank))

    def live(self, *phases: GossipWorkerPhase) -> list[GossipWorkerSlot]:
        """Return the live workers, sorted by rank. If `phases` are given, return only those in one of them."""
        workers = [self[rank] for rank in sorted(self)]
        return [worker for worker in workers if worker.is_live and (not phases or worker.phase in phases)]

    def candidates(self, worker: GossipWorkerSlot, source: GossipWorkerSlot) -> list[Peer]:
        """Return the peers from which `worker` may get its first model: `source`, and a limited number of others.

        They are the highest `MAX_SOURCE_CANDIDATES` of those live ranks, and must have a model if `source` has one.
        `source` comes first.

        The others have lower ranks than `worker`, so that no workers wait for each other in a cycle.
        """
        # If the source has a model, so must the others (the comparison is between booleans).
        others = [
            other
            for other in self.live()
            if other.rank < worker.rank and other is not source and other.has_model >= source.has_model
        ]
        return [candidate.peer for candidate in (source, *others[-MAX_SOURCE_CANDIDATES:])]

    def source_for(self, worker: GossipWorkerSlot, lost: int | None = None) -> GossipWorkerSlot | None:
        """Return the worker from which `worker` gets its first model, or None if it needs no source.

        It needs none if it has a model, or if it is rank 0 and no worker has one yet.

        The source is the least used of the workers that have a model. Before any worker has one, it is the next live
        worker on the way up to rank 0 in a binary tree, which waits for a source of its own. `lost` is the rank of a
        source that did not hand over its model. It is asked again only if there is no other.

        Raises:
            JoinError: No worker has the model any more.
        """
        if worker.has_model:
            return None

        live = {source.rank: source for source in self.live()}
        with_model = [source for source in live.values() if source.has_model]

        # Prefer a worker that has not failed as a source, then a responsive one, then the least used.
        if with_model:
            slow_phases = (GossipWorkerPhase.PREPARING, GossipWorkerPhase.SUSPECT)
            return min(
                with_model, key=lambda other: (other.rank == lost, other.phase in slow_phases, other.served, other.rank)
            )

        # No worker has a model yet, so the job starts from that of rank 0.
        if worker.rank == 0:
            return None
        if 0 not in live:
            text = "worker 0 was lost, and no other worker has the model: restart the job"
            raise JoinError(text, role=str(Role.WORKER), rank=0)

        # Climb the binary tree, in which the parent of rank r is (r - 1) // 2, to the first live worker.
        rank = worker.rank if lost is None else min(worker.rank, lost)
        while rank > 0:
            rank = (rank - 1) // 2
            if rank in live:
                return live[rank]
        return live[0]
