"""The scheduler's side of barriers and all-gathers: whom a call waits for, and what each caller gets. Pure.

Calls with the same topic, round and turn belong together. They are settled once, with one outcome for all: the values,
a worker that is gone, or the earliest timeout of the callers. A worker that repeats its call, or comes late, gets the
same outcome. A worker makes one call at a time, so once all are in different calls, these fail at once.

- A barrier, or an all-gather without a round, waits for the workers that began the job. A replacement worker is at
  another point of its program, and is answered at once.
- An all-gather at a round waits for all workers that take part in rounds. A worker that is still entering may take
  part too. If it comes late, it gets the result without its own value. So does a worker that has missed the
  deadline of an all-gather at this round.
- An all-gather of the last step ends early once a worker is at a later step. That step is then its only value.
- A description of the job is answered at once if it comes from a replacement, or if it is that of the optimizer.

The scheduler calls `follow` at every change of the roster.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import NamedTuple, cast

import msgspec

from kvstore.errors import (
    KVStoreError,
    MismatchError,
    OperationTimeoutError,
    PeerLeftError,
    PeerLostError,
    ProtocolError,
    listed_ranks,
)
from kvstore.group.description import Subject
from kvstore.network.messages import Ack, AllGather, AllGathered, Barrier, Failed, Gone
from kvstore.server.scheduler.descriptions import SUBJECTS, Descriptions, part_of
from kvstore.server.scheduler.roster import Slot
from kvstore.shared_types import LAST_STEP_TOPIC, SETTINGS_TOPIC, Failure, Frame

_CALLS_SHOWN = 8
_FORGET_EVERY = 1.0
"""Seconds between searches for obsolete calls. Settled calls stay for their timeout, so there may be thousands."""


class Answer(NamedTuple):
    """A message for the worker of this rank."""

    rank: int
    message: Ack | AllGathered | Failed
    frames: Sequence[Frame] = ()


@dataclass(frozen=True)
class Participants:
    """The workers of the collectives, by rank.

    Attributes:
        original: the workers that began the job.
        replacements: those that joined later, and take part in rounds.
        entering: those that joined later, and have not pushed yet.
        gone: original workers that are out, in a job that cannot continue without them. Calls that need one fail.
    """

    original: Set[int]
    replacements: Set[int] = frozenset()
    entering: Set[int] = frozenset()
    gone: Mapping[int, Gone] = field(default_factory=dict)

    @property
    def in_rounds(self) -> Set[int]:
        return self.original | self.replacements

    @classmethod
    def of(cls, workers: Iterable[Slot], tolerates_loss: bool) -> Participants:
        original = set()
        replacements = set()
        entering = set()
        gone = {}
        for slot in workers:
            if not slot.is_live:
                if not tolerates_loss:
                    original.add(slot.rank)
                    gone[slot.rank] = slot.gone()
            elif slot.incarnation == 0:
                original.add(slot.rank)
            elif slot.has_entered:
                replacements.add(slot.rank)
            else:
                entering.add(slot.rank)
        return cls(original, replacements, entering, gone)


class _Name(NamedTuple):
    """Identifies the calls that belong together. A barrier has no topic."""

    topic: str | None
    round: int | None
    turn: int

    def __str__(self) -> str:
        if self.topic is None:
            return f"barrier {self.turn}"
        if self.round is None:
            return f"agreement on {self.topic} (call {self.turn})"
        return f"agreement on {self.topic} (round {self.round}, call {self.turn})"


@dataclass
class _Call:
    request: Barrier | AllGather
    incarnation: int
    expires: float


@dataclass
class _Values:
    """The values of an all-gather, as `AllGathered` lists them. Most are equal, so each is sent only once."""

    ranks: list[tuple[int, int]] = field(default_factory=list)
    frames: list[bytes] = field(default_factory=list)

    def answer(self, request: Barrier | AllGather, is_late: bool) -> Answer:
        if isinstance(request, Barrier):
            return Answer(request.rank, Ack(sequences=[request.sequence]))
        message = AllGathered(sequence=request.sequence, ranks=self.ranks, is_late=is_late)
        return Answer(request.rank, message, self.frames)


@dataclass
class _Gathering:
    """One barrier or all-gather: the calls that have arrived, by rank, and the outcome once it is settled."""

    name: _Name
    began: float
    last_step: int | None = None
    deadline: float = math.inf
    """When it completes without the workers that have not called."""
    calls: dict[int, _Call] = field(default_factory=dict)
    outcome: _Values | KVStoreError | None = None
    missing: set[int] = field(default_factory=set)
    """Workers that had not called when it was settled, and still need the outcome."""

    def answer(self, request: Barrier | AllGather, is_late: bool = False) -> Answer:
        assert self.outcome is not None
        if isinstance(self.outcome, KVStoreError):
            return Answer(request.rank, Failed(sequence=request.sequence, failure=Failure.of(self.outcome)))
        return self.outcome.answer(request, is_late)


class Collective:
    """All open and recently settled calls of a job that starts with `workers` workers."""

    def __init__(self, workers: int) -> None:
        self._workers = Participants(set(range(workers)))
        self._gatherings: dict[_Name, _Gathering] = {}
        self._unsettled: dict[_Name, _Gathering] = {}
        self._forget_at = -math.inf
        self._answered: dict[tuple[int, int], int] = {}
        """The sequence number of the last settled call, by rank and incarnation. A lower one is only a late repeat."""
        self._next_barrier = 1
        self._latest_round: int | None = None
        """That of the last all-gather at a round. Its outcomes are kept for workers that are still joining."""
        self._absent: dict[int, Set[int]] = {}
        """The workers that have missed a deadline, for the last round in which some did."""
        self._settings: dict[str, list[_Values]] = {}
        """The values on which the workers agreed, for each topic that begins with `SETTINGS_TOPIC`."""
        self._descriptions = Descriptions()
        self._stepping: set[int] = set()
        """The workers that have reported a step. Rounds wait for a joiner from then on, before its first push."""

    @property
    def waits(self) -> bool:
        return bool(self._open())

    @property
    def turn(self) -> int:
        """The turn of the barrier that workers wait in, or else of the next one."""
        open_turns = [gathering.name.turn for gathering in self._open() if gathering.name.topic is None]
        return min(open_turns, default=self._next_barrier)

    def call(self, request: Barrier | AllGather, now: float, incarnation: int = 0) -> list[Answer]:
        """Take a worker's call. Raises ProtocolError if it calls one turn twice."""
        if isinstance(request, Barrier):
            name = _Name(None, None, request.turn)
        else:
            name = _Name(request.topic, request.round, request.turn)
        if isinstance(request, AllGather) and request.topic in SUBJECTS:
            part_of(request)  # an invalid one must not get into a gathering
            if incarnation or request.topic == Subject.OPTIMIZER.topic:
                return [self._description(request, incarnation).answer(request, is_late=True)]
        if incarnation and name.round is None:
            return [self._recorded_settings(request).answer(request, is_late=True)]
        if name.topic is None:
            self._next_barrier = max(self._next_barrier, request.turn + 1)

        gathering = self._gatherings.setdefault(name, _Gathering(name, now, _last_step_of(request)))
        earlier = gathering.calls.get(request.rank)
        is_repeat = earlier is not None and earlier.incarnation == incarnation
        if earlier is not None and is_repeat and earlier.request.sequence != request.sequence:
            raise ProtocolError(
                f"worker {request.rank} called {name} twice, with sequence numbers {earlier.request.sequence} and "
                f"{request.sequence}"
            )
        if gathering.outcome is not None:
            gathering.missing.discard(request.rank)
            return [gathering.answer(request, is_late=not is_repeat)]
        if is_repeat:
            return []
        self._unsettled[name] = gathering
        gathering.calls[request.rank] = _Call(request, incarnation, now + request.timeout)
        if isinstance(request, AllGather) and request.deadline is not None and request.rank in self._awaited(gathering):
            gathering.deadline = min(gathering.deadline, now + request.deadline)
        answers = self._settle_earlier_ends()
        if gathering.outcome is None:
            answers += self._settle_if_decided(gathering)
        return answers or self._settle_deadlock()

    def note_step(self, rank: int, step: int) -> list[Answer]:
        """A worker has reached this step. Tell those that want to end at an earlier one."""
        self._stepping.add(rank)
        answers: list[Answer] = []
        for gathering in self._open():
            if gathering.last_step is not None and gathering.last_step < step:
                answers += self._settle(gathering, _Values([(rank, 0)], [str(step).encode()]))
                gathering.missing.clear()  # the workers that have passed that step will never ask
        return answers

    def follow(self, workers: Participants) -> list[Answer]:
        """Forget the calls of workers that take no part any more, and settle those that are decided now."""
        self._workers = workers
        live = workers.in_rounds | workers.entering
        self._stepping &= live
        for gathering in list(self._gatherings.values()):
            gathering.missing &= live
            if gathering.outcome is None:
                gathering.calls = {rank: call for rank, call in gathering.calls.items() if rank in live}
            if not gathering.calls:
                del self._gatherings[gathering.name], self._unsettled[gathering.name]
        return [answer for gathering in self._open() for answer in self._settle_if_decided(gathering)]

    def extend(self, now: float) -> None:
        """Restart the callers' timeouts, because a transfer has made progress or a worker is busy."""
        for gathering in self._open():
            for call in gathering.calls.values():
                call.expires = now + call.request.timeout

    def tick(self, now: float) -> list[Answer]:
        """Settle the overdue calls, and forget those that no worker can ask about again."""
        answers: list[Answer] = []
        for gathering in self._open():
            expires = min(call.expires for call in gathering.calls.values())
            if gathering.name.round is not None and now >= gathering.deadline:
                expected = self._workers.in_rounds | self._stepping
                self._absent = {gathering.name.round: expected - gathering.calls.keys()}
                answers += self._settle_if_decided(gathering)
            elif now >= expires:
                answers += self._settle(gathering, self._timeout_error(gathering, expires))
        if now >= self._forget_at:
            self._forget_at = now + _FORGET_EVERY
            for gathering in list(self._gatherings.values()):
                if self._is_obsolete(gathering, now):
                    del self._gatherings[gathering.name]
        return answers

    def _open(self) -> list[_Gathering]:
        return list(self._unsettled.values())

    def _awaited(self, gathering: _Gathering) -> Set[int]:
        if gathering.name.round is None:
            return self._workers.original
        awaited = self._workers.in_rounds
        if gathering.last_step is not None:
            awaited = awaited | self._stepping
        return awaited - self._absent.get(gathering.name.round, set())

    def _settle_earlier_ends(self) -> list[Answer]:
        ends = [(one.last_step, min(one.calls)) for one in self._open() if one.last_step is not None]
        if len(ends) < 2:
            return []
        step, rank = max(ends)
        return self.note_step(rank, step)

    def _description(self, request: AllGather, incarnation: int) -> _Values:
        if not incarnation:
            self._descriptions.record(request)
        part = self._descriptions.compare(request)
        if part is None:
            return _Values()
        return _Values([(request.rank, 0)], [msgspec.json.encode(part)])

    def _recorded_settings(self, request: Barrier | AllGather) -> _Values:
        """A replacement repeats its script's start, so any settings that the job has had are right for it."""
        if isinstance(request, Barrier) or request.topic not in self._settings:
            return _Values()
        recorded = self._settings[request.topic]
        for values in recorded:
            if values.frames == [request.value.encode()]:
                return values
        return recorded[-1]

    def _settle_if_decided(self, gathering: _Gathering) -> list[Answer]:
        error = self._obstacle(gathering)
        if error is not None:
            return self._settle(gathering, error)
        if not self._awaited(gathering) <= gathering.calls.keys():
            return []
        values = self._values(gathering)
        topic, round, _ = gathering.name
        if round is not None:
            self._latest_round = round
        if topic is not None and topic.startswith(SETTINGS_TOPIC) and len(values.frames) == 1:
            self._settings.setdefault(topic, []).append(values)
        if topic in SUBJECTS:
            root, _ = values.ranks[0]
            self._descriptions.record(cast(AllGather, gathering.calls[root].request))
        return self._settle(gathering, values)

    def _values(self, gathering: _Gathering) -> _Values:
        """The first rank is the root, so those that have trained the longest come first."""
        awaited = self._awaited(gathering)
        original = self._workers.original
        ranks = sorted(gathering.calls, key=lambda rank: (rank not in awaited, rank not in original, rank))
        frame_of: dict[str, int] = {}
        values = _Values()
        for rank in ranks:
            request = gathering.calls[rank].request
            if isinstance(request, AllGather):
                values.ranks.append((rank, frame_of.setdefault(request.value, len(frame_of))))
        values.frames = [value.encode() for value in frame_of]
        return values

    def _settle_deadlock(self) -> list[Answer]:
        """Fail all calls if every awaited worker waits in one, since none can complete."""
        at_rounds = [gathering for gathering in self._open() if gathering.name.round is not None]
        if len({gathering.last_step is None for gathering in at_rounds}) > 1:
            return []  # the next heartbeat brings the workers that want to end to the others' round
        awaited: set[int] = set()
        waiting: dict[int, _Name] = {}
        for gathering in self._open():
            if gathering.deadline < math.inf:
                continue  # it ends without the others
            awaited |= self._awaited(gathering)
            for rank, call in gathering.calls.items():
                if call.request.sequence > self._answered.get((rank, call.incarnation), -1):
                    waiting[rank] = gathering.name
        if not waiting or not awaited - self._workers.gone.keys() <= waiting.keys():
            return []
        ranks_by_call: dict[_Name, list[int]] = {}
        for rank in sorted(waiting):
            ranks_by_call.setdefault(waiting[rank], []).append(rank)
        places = [f"worker {listed_ranks(ranks)} in {name}" for name, ranks in ranks_by_call.items()]
        error = MismatchError(
            f"deadlock: the workers are waiting for each other in different calls: {'; '.join(places[:_CALLS_SHOWN])}. "
            "Make these calls on every rank, in the same order"
        )
        blocked = [gathering for gathering in self._open() if gathering.deadline == math.inf]
        return [answer for gathering in blocked for answer in self._settle(gathering, error)]

    def _settle(self, gathering: _Gathering, outcome: _Values | KVStoreError) -> list[Answer]:
        gathering.outcome = outcome
        del self._unsettled[gathering.name]
        gathering.missing = set(self._awaited(gathering) - gathering.calls.keys())
        answers = []
        for rank, call in sorted(gathering.calls.items()):
            caller = (rank, call.incarnation)
            self._answered[caller] = max(self._answered.get(caller, -1), call.request.sequence)
            answers.append(gathering.answer(call.request))
        return answers

    def _obstacle(self, gathering: _Gathering) -> KVStoreError | None:
        for rank, gone in sorted(self._workers.gone.items()):
            text = f"{gathering.name} cannot complete: worker {rank}"
            if gone.lost:
                reason = "died" if gone.exit_code is None else f"ended with exit code {gone.exit_code}"
                text = f"{text} {reason}; its last heartbeat was {gone.age:.1f} s before this was detected"
                return PeerLostError(text, role=str(gone.role), rank=rank, age=gone.age)
            if rank not in gathering.calls:
                return PeerLeftError(f"{text} closed its store without calling it", role=str(gone.role), rank=rank)
        return None

    def _timeout_error(self, gathering: _Gathering, expires: float) -> OperationTimeoutError:
        awaited = self._awaited(gathering)
        missing = sorted(awaited - gathering.calls.keys())
        return OperationTimeoutError(
            f"{gathering.name} did not complete within {round(expires - gathering.began, 1):g} s: not called "
            f"yet by worker {listed_ranks(missing)} (of {len(awaited)}) (KVSTORE_TIMEOUT sets the limit)",
            rank=missing[0],
        )

    def _is_obsolete(self, gathering: _Gathering, now: float) -> bool:
        if gathering.outcome is None or gathering.missing - self._workers.gone.keys():
            return False
        if gathering.name.round is not None and gathering.name.round == self._latest_round:
            return False
        # A caller repeats its request, after a lost connection, until its own timeout.
        return now > max(call.expires for call in gathering.calls.values())


def _last_step_of(request: Barrier | AllGather) -> int | None:
    if isinstance(request, Barrier) or not request.topic.startswith(LAST_STEP_TOPIC):
        return None
    try:
        return int(request.value)
    except ValueError:
        raise ProtocolError(f"worker {request.rank} sent no number as its last step") from None
