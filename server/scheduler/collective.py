"""Calls that every worker makes: barriers, and values that all must agree on.

The `turn`-th calls of all workers belong together. They are settled once, with one outcome for all: complete, a
mismatch, a worker that is gone, or the earliest deadline of those that wait. A worker that asks again, or comes late,
gets the same outcome. A worker makes one such call at a time. So once all workers are in different calls, none of these
would ever end, and they fail at once.

Where a job cannot do without a worker, `depart` ends the calls that need it. Where it can, `expect` says whose calls
are needed from now on."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

from kvstore.errors import (
    KVStoreError,
    MismatchError,
    OperationTimeoutError,
    PeerLeftError,
    PeerLostError,
    ProtocolError,
)
from kvstore.network.messages import Ack, Agree, Barrier, Failed, Gone
from kvstore.network.messages.broadcast import Compared, ComparedEntry
from kvstore.server.scheduler.differences import differences
from kvstore.server.scheduler.holders import compare
from kvstore.server.scheduler.process import listed
from kvstore.shared_types import SETTINGS_TOPIC, Failure

Answer: TypeAlias = tuple[int, Ack | Compared | Failed]
"""A worker's rank and what to tell it."""

_VALUE_SHOWN = 300
_GROUPS_SHOWN = 8


@dataclass
class _Gathering:
    """One barrier or agreement: the calls that have arrived, by rank, and its outcome once it is settled."""

    name: str
    began: float
    calls: dict[int, Barrier | Agree] = field(default_factory=dict)
    deadlines: dict[int, float] = field(default_factory=dict)
    settled: bool = False
    error: KVStoreError | None = None
    late: set[int] = field(default_factory=set)
    """Workers that had not called when it was settled, and will."""
    compared: list[ComparedEntry] | None = None

    def answer(self, rank: int) -> Answer:
        sequence = self.calls[rank].sequence
        if self.compared is not None:
            return rank, Compared(sequence=sequence, entries=self.compared)
        if self.error is None:
            return rank, Ack(sequences=[sequence])
        return rank, Failed(sequence=sequence, failure=Failure.of(self.error))


class Collective:
    """All unsettled and recently settled calls of a job that starts with `workers` workers."""

    def __init__(self, workers: int) -> None:
        self._workers = set(range(workers))
        self._gatherings: dict[tuple[str | None, int], _Gathering] = {}  # by topic (None: a barrier) and turn
        self._gone: dict[int, Gone] = {}
        self._answered: dict[int, int] = {}
        """The sequence number of each worker's last settled call. A call with a lower one is only a late repeat."""
        self._next_barrier = 1
        self._settings: dict[str, list[str]] = {}
        """The values that workers have agreed on, for each topic that begins with `SETTINGS_TOPIC`."""

    @property
    def waits(self) -> bool:
        return bool(self._open())

    @property
    def turn(self) -> int:
        """The turn of the barrier that workers wait in, or else of the next one."""
        open_turns = [turn for (topic, turn), call in self._gatherings.items() if topic is None and not call.settled]
        return min(open_turns, default=self._next_barrier)

    def call(self, request: Barrier | Agree, now: float) -> list[Answer]:
        """Take a worker's call. Raises ProtocolError if it calls one turn twice."""
        topic = request.topic if isinstance(request, Agree) else None
        name = f"barrier {request.turn}" if topic is None else f"agreement on {topic} (call {request.turn})"
        if topic is None:
            self._next_barrier = max(self._next_barrier, request.turn + 1)
        gathering = self._gatherings.setdefault((topic, request.turn), _Gathering(name, now))
        new = request.rank not in gathering.calls
        earlier = gathering.calls.setdefault(request.rank, request)
        if earlier.sequence != request.sequence:
            raise ProtocolError(
                f"worker {request.rank} called {name} twice, with sequence numbers {earlier.sequence} and "
                f"{request.sequence}"
            )
        if new:
            gathering.deadlines[request.rank] = now + request.timeout
        if gathering.settled:
            return [gathering.answer(request.rank)]
        return (self._settle_if_decided(gathering) or self._settle_crossed()) if new else []

    def check_replacement(self, request: Barrier | Agree) -> Ack | Failed:
        """Answer a replacement worker at once. Its settings must be ones that the other workers have agreed on."""
        if isinstance(request, Agree) and request.value not in self._settings.get(request.topic, [request.value]):
            own, agreed = differences([request.value, self._settings[request.topic][-1]])
            text = (
                f"rank {request.rank} is a replacement worker, and {request.topic} differ from the job's: it has "
                f"{own}, but the job has {agreed}. Start it with the job's values"
            )
            return Failed(sequence=request.sequence, failure=Failure.of(MismatchError(text, rank=request.rank)))
        return Ack(sequences=[request.sequence])

    def depart(self, gone: Gone) -> list[Answer]:
        """Note that a worker is out that the job cannot do without. Whoever waits for it, now or later, is told."""
        self._gone[gone.rank] = gone
        return [answer for gathering in self._open() for answer in self._settle_if_decided(gathering)]

    def expect(self, workers: set[int]) -> list[Answer]:
        """Wait for the calls of these workers from now on, and forget those of others."""
        if workers == self._workers:
            return []
        self._workers = workers
        for gathering in self._gatherings.values():
            gathering.late &= workers
            if not gathering.settled:
                gathering.calls = {rank: call for rank, call in gathering.calls.items() if rank in workers}
        self._gatherings = {key: gathering for key, gathering in self._gatherings.items() if gathering.calls}
        return [answer for gathering in self._open() for answer in self._settle_if_decided(gathering)]

    def extend(self, now: float) -> None:
        """Give those who wait their timeouts again, because a transfer has made progress or a worker is busy."""
        for gathering in self._open():
            for rank, call in gathering.calls.items():
                gathering.deadlines[rank] = now + call.timeout

    def tick(self, now: float) -> list[Answer]:
        """Settle what is overdue, and forget what nobody can ask about again."""
        answers: list[Answer] = []
        for gathering in self._open():
            deadline = min(gathering.deadlines[rank] for rank in gathering.calls)
            if now >= deadline:
                missing = sorted(self._workers - gathering.calls.keys())
                text = (
                    f"{gathering.name} did not complete within {round(deadline - gathering.began, 1):g} s: not called "
                    f"yet by worker {listed(missing)} (of {len(self._workers)}) (KVSTORE_TIMEOUT sets the limit)"
                )
                answers += self._settle(gathering, OperationTimeoutError(text, rank=missing[0]))
        self._forget(now)
        return answers

    def _open(self) -> list[_Gathering]:
        return [gathering for gathering in self._gatherings.values() if not gathering.settled]

    def _settle_if_decided(self, gathering: _Gathering) -> list[Answer]:
        error = self._obstacle(gathering)
        if error is None and not self._workers <= gathering.calls.keys():
            return []
        return self._settle(gathering, error or _difference(gathering))

    def _settle_crossed(self) -> list[Answer]:
        """End all calls if every live worker waits in one, and none can complete."""
        waiting = {
            rank: gathering.name
            for gathering in self._open()
            for rank, call in gathering.calls.items()
            if call.sequence > self._answered.get(rank, -1)
        }
        if not self._workers - self._gone.keys() <= waiting.keys():
            return []
        places: dict[str, list[int]] = {}
        for rank, name in sorted(waiting.items()):
            places.setdefault(name, []).append(rank)
        where = "; ".join(f"worker {listed(ranks)} in {name}" for name, ranks in list(places.items())[:_GROUPS_SHOWN])
        error = MismatchError(
            f"deadlock: the workers are waiting for each other in different calls: {where}. Make these calls on every "
            "rank, in the same order"
        )
        return [answer for gathering in self._open() for answer in self._settle(gathering, error)]

    def _settle(self, gathering: _Gathering, error: KVStoreError | None) -> list[Answer]:
        gathering.settled, gathering.error = True, error
        gathering.late = self._workers - gathering.calls.keys()
        if error is None:
            gathering.compared = compare(
                {rank: call for rank, call in gathering.calls.items() if isinstance(call, Agree)}
            )
            first = next(iter(gathering.calls.values()))
            if isinstance(first, Agree) and first.topic.startswith(SETTINGS_TOPIC):
                self._settings.setdefault(first.topic, []).append(first.value)
        for rank, call in gathering.calls.items():
            self._answered[rank] = max(self._answered.get(rank, -1), call.sequence)
        return [gathering.answer(rank) for rank in sorted(gathering.calls)]

    def _obstacle(self, gathering: _Gathering) -> KVStoreError | None:
        for rank, gone in sorted(self._gone.items()):
            text = f"{gathering.name} cannot complete: worker {rank}"
            if gone.lost:
                reason = "died" if gone.exit_code is None else f"ended with exit code {gone.exit_code}"
                text = f"{text} {reason}; its last heartbeat was {gone.age:.1f} s before this was detected"
                return PeerLostError(text, role=str(gone.role), rank=rank, age=gone.age)
            if rank not in gathering.calls:
                return PeerLeftError(f"{text} closed its store without calling it", role=str(gone.role), rank=rank)
        return None

    def _forget(self, now: float) -> None:
        # A worker stops asking after its own timeout, but one that has not called yet still needs the outcome.
        live = self._workers - self._gone.keys()
        for key, gathering in list(self._gatherings.items()):
            expired = gathering.settled and now > max(gathering.deadlines.values())
            if expired and not live & gathering.late - gathering.calls.keys():
                del self._gatherings[key]


def _difference(gathering: _Gathering) -> MismatchError | None:
    groups: dict[str, list[int]] = {}
    for rank, call in sorted(gathering.calls.items()):
        groups.setdefault(call.value if isinstance(call, Agree) else "", []).append(rank)
    if len(groups) <= 1:
        return None
    lines = [
        f"  rank{'s' if len(members) > 1 else ''} {listed(members)}: "
        + (value if len(value) <= _VALUE_SHOWN else f"{value[:_VALUE_SHOWN]}... ({len(value)} characters)")
        for value, members in list(zip(differences(list(groups)), groups.values(), strict=True))[:_GROUPS_SHOWN]
    ]
    more = f"\n  and {len(groups) - _GROUPS_SHOWN} other values" if len(groups) > _GROUPS_SHOWN else ""
    return MismatchError(f"{gathering.name} failed: every rank must pass the same value\n" + "\n".join(lines) + more)
