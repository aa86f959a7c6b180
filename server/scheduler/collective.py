"""The scheduler's side of barriers and all-gathers: which workers a call waits for, and what each caller gets.

Calls with the same topic, round and turn belong together, and form a *gathering*. It is *settled* once, with one
outcome for all callers: the values, the error of a worker that is gone, or the callers' earliest timeout. A worker that
repeats its call, or comes late, gets the same outcome. A worker makes one call at a time, so once all workers are in
different calls, these calls fail immediately.

- A barrier, or an all-gather without a round, waits for the workers that began the job. A replacement worker is at
  another point of its program, and is answered immediately.
- An all-gather of `save` waits only for those of them that are left, since the remaining state can still be saved.
- An all-gather at a round waits for all workers that take part in rounds. A worker that is still entering may take part
  too. If it comes late, it gets the result without its own value. So does a worker that has missed the deadline of an
  all-gather at this round.
- An all-gather of the last step ends early once a worker is at a later step. That step is then its only value.
- A description of the job is answered immediately if it comes from a replacement, or if it describes the optimizer.

The scheduler calls `set_participants` at every change of the roster.

This module is pure: it uses no sockets, threads or clocks.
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
from kvstore.shared_types import LAST_STEP_TOPIC, SAVE_TOPIC, SETTINGS_TOPIC, Failure, Frame

_CALLS_SHOWN = 8
"""The maximum number of different calls that a deadlock error lists."""
_FORGET_EVERY = 1.0
"""The seconds between searches for obsolete calls. Settled calls stay for their timeout, so there may be thousands."""


class CollectiveReply(NamedTuple):
    """A reply to a barrier or an all-gather, for the worker `rank`."""

    rank: int
    message: Ack | AllGathered | Failed
    frames: Sequence[Frame] = ()


@dataclass(frozen=True)
class Participants:
    """The ranks of the workers, grouped by how they take part in barriers and all-gathers.

    Attributes:
        original: The workers that began the job.
        replacements: The workers that joined later, and take part in rounds.
        entering: The workers that joined later, and have not pushed yet.
        gone: The original workers that are gone, in a job that cannot continue without them. Calls that need one of
            them fail.
    """

    original: Set[int]
    replacements: Set[int] = frozenset()
    entering: Set[int] = frozenset()
    gone: Mapping[int, Gone] = field(default_factory=dict)

    @property
    def in_rounds(self) -> Set[int]:
        """The ranks that take part in rounds: the original workers and the replacements that have pushed."""
        return self.original | self.replacements

    @classmethod
    def of(cls, workers: Iterable[Slot], tolerates_loss: bool) -> Participants:
        """Classify the workers' slots. Workers that are gone are omitted if the job `tolerates_loss`.

        Otherwise they are listed in both `gone` and `original`. A live worker of incarnation 0 is original. A later one
        is a replacement once it has entered, and is entering before that.
        """
        original = set()
        replacements = set()
        entering = set()
        gone = {}

        for slot in workers:
            # A slot's incarnation counts its earlier processes, so 0 is a worker that began the job.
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


class _GatheringId(NamedTuple):
    """The identifier of the calls that belong to one barrier or all-gather. A barrier has no topic."""

    topic: str | None
    round: int | None
    turn: int

    def __str__(self) -> str:
        """Describe the call for error messages, as in "barrier 3" or "agreement on x (round 2, call 1)".

        An all-gather without a round is "agreement on x (call 1)".
        """
        if self.topic is None:
            return f"barrier {self.turn}"
        if self.round is None:
            return f"agreement on {self.topic} (call {self.turn})"
        return f"agreement on {self.topic} (round {self.round}, call {self.turn})"


@dataclass
class _Call:
    """One worker's request in a gathering, with the worker's incarnation and the time at which it times out."""

    request: Barrier | AllGather
    incarnation: int
    expires: float


@dataclass
class _Values:
    """The result of an all-gather, in the form of `AllGathered`. Most values are equal, so each is sent only once.

    `frames` has the distinct values, and `ranks` pairs each rank with the index of its value.
    """

    ranks: list[tuple[int, int]] = field(default_factory=list)
    frames: list[bytes] = field(default_factory=list)

    def answer(self, request: Barrier | AllGather, is_late: bool) -> CollectiveReply:
        """Build the successful reply to `request`: an `Ack` for a barrier, or `AllGathered` with the values."""
        if isinstance(request, Barrier):
            return CollectiveReply(request.rank, Ack(sequences=[request.sequence]))
        message = AllGathered(sequence=request.sequence, ranks=self.ranks, is_late=is_late)
        return CollectiveReply(request.rank, message, self.frames)


@dataclass
class _Gathering:
    """One barrier or all-gather: the calls that have arrived, by rank, and the outcome once it is settled.

    `began` is the time of the first call. `last_step` is the proposed last step, in an all-gather of the last step.
    """

    name: _GatheringId
    began: float
    last_step: int | None = None
    deadline: float = math.inf
    """The time at which the gathering completes without the workers that have not called."""
    calls: dict[int, _Call] = field(default_factory=dict)
    outcome: _Values | KVStoreError | None = None
    missing: set[int] = field(default_factory=set)
    """Workers that had not called when it was settled, and still need the outcome."""

    def answer(self, request: Barrier | AllGather, is_late: bool = False) -> CollectiveReply:
        """Build the reply to `request` from the settled outcome: the values, or `Failed` with the error."""
        assert self.outcome is not None
        if isinstance(self.outcome, KVStoreError):
            return CollectiveReply(request.rank, Failed(sequence=request.sequence, failure=Failure.of(self.outcome)))
        return self.outcome.answer(request, is_late)


class CollectiveCalls:
    """The scheduler's table of open and recently settled barriers and all-gathers.

    It starts empty, with the ranks below `workers` as participants. It sends nothing: its methods return the replies.

    `workers` is the number of workers with which the job starts.
    """

    def __init__(self, workers: int) -> None:
        self._workers = Participants(set(range(workers)))

        # A *gathering* is one barrier or all-gather. `_unsettled` has those of `_gatherings` that have no outcome yet.
        self._gatherings: dict[_GatheringId, _Gathering] = {}
        self._unsettled: dict[_GatheringId, _Gathering] = {}

        self._forget_at = -math.inf
        self._answered: dict[tuple[int, int], int] = {}
        """By rank and incarnation, the sequence number of the last settled call. A lower number is a late duplicate."""
        self._next_barrier = 1
        self._latest_round: int | None = None
        """The round of the last all-gather at a round. Its outcomes are kept for workers that are still joining."""
        self._absent: dict[int, Set[int]] = {}
        """The workers that have missed a deadline, by round. Only the last round in which some did is kept."""

        self._settings: dict[str, list[_Values]] = {}
        """The values on which the workers agreed, for each topic that begins with `SETTINGS_TOPIC`."""
        self._descriptions = Descriptions()
        self._stepping: set[int] = set()
        """The workers that have reported a step. Rounds wait for a joiner from then on, before its first push."""

    @property
    def has_open_calls(self) -> bool:
        """Whether any barrier or all-gather is unsettled."""
        return bool(self._open())

    @property
    def turn(self) -> int:
        """The turn (number) of the earliest barrier that workers wait in, or else of the next one."""
        open_turns = [gathering.name.turn for gathering in self._open() if gathering.name.topic is None]
        return min(open_turns, default=self._next_barrier)

    def call(self, request: Barrier | AllGather, now: float, incarnation: int = 0) -> list[CollectiveReply]:
        """Register a worker's barrier or all-gather, and return the replies that are due, possibly to other workers.

        The result is empty while the call waits. A late or repeated call of a settled gathering gets its outcome, and
        some calls of replacements are answered immediately, as the module docstring describes.

        Raises:
            ProtocolError: The worker calls one turn twice, or its value is invalid.
        """
        if isinstance(request, Barrier):
            call_id = _GatheringId(None, None, request.turn)
        else:
            call_id = _GatheringId(request.topic, request.round, request.turn)

        # Some calls are answered immediately, without a gathering.
        if isinstance(request, AllGather) and request.topic in SUBJECTS:
            part_of(request)  # An invalid description must not get into a gathering.
            if incarnation or request.topic == Subject.OPTIMIZER.topic:
                return [self._description(request, incarnation).answer(request, is_late=True)]
        if incarnation and call_id.round is None:
            return [self._recorded_settings(request).answer(request, is_late=True)]
        if call_id.topic is None:
            self._next_barrier = max(self._next_barrier, request.turn + 1)

        # A *gathering* collects all workers' calls of one barrier or all-gather. A request that is sent again has the
        # same sequence number as before.
        gathering = self._gatherings.setdefault(call_id, _Gathering(call_id, now, _last_step_of(request)))
        previous = gathering.calls.get(request.rank)
        is_repeat = previous is not None and previous.incarnation == incarnation
        if previous is not None and is_repeat and previous.request.sequence != request.sequence:
            raise ProtocolError(
                f"worker {request.rank} called {call_id} twice, with sequence numbers {previous.request.sequence} and "
                f"{request.sequence}"
            )

        # The gathering is settled already, so the caller gets the same outcome as the others.
        if gathering.outcome is not None:
            gathering.missing.discard(request.rank)
            return [gathering.answer(request, is_late=not is_repeat)]
        if is_repeat:
            return []

        self._unsettled[call_id] = gathering
        gathering.calls[request.rank] = _Call(request, incarnation, now + request.timeout)
        if isinstance(request, AllGather) and request.deadline is not None and request.rank in self._awaited(gathering):
            gathering.deadline = min(gathering.deadline, now + request.deadline)

        # The new call may settle all-gathers that propose an earlier last step, or its own gathering. Otherwise it may
        # have completed a deadlock.
        answers = self._settle_earlier_ends()
        if gathering.outcome is None:
            answers += self._settle_if_decided(gathering)
        return answers or self._settle_deadlock()

    def note_step(self, rank: int, step: int) -> list[CollectiveReply]:
        """Record that `rank` has reached `step`, and settle the all-gathers that propose an earlier last step.

        Their callers get `step` as the only value. Return these replies.
        """
        self._stepping.add(rank)
        answers: list[CollectiveReply] = []
        for gathering in self._open():
            if gathering.last_step is not None and gathering.last_step < step:
                answers += self._settle(gathering, _Values([(rank, 0)], [str(step).encode()]))
                gathering.missing.clear()  # The workers that have passed that step will never ask.
        return answers

    def set_participants(self, workers: Participants) -> list[CollectiveReply]:
        """Adopt the new set of participants after a roster change, and return the replies that are then due.

        The calls of workers that no longer take part are dropped. Gatherings that are now complete, or can never
        complete, are settled.
        """
        self._workers = workers
        live = workers.in_rounds | workers.entering
        self._stepping &= live

        for gathering in list(self._gatherings.values()):
            gathering.missing &= live
            if gathering.outcome is None:
                gathering.calls = {rank: call for rank, call in gathering.calls.items() if rank in live}

            # Only an unsettled gathering can have lost all its calls.
            if not gathering.calls:
                del self._gatherings[gathering.name], self._unsettled[gathering.name]

        return [answer for gathering in self._open() for answer in self._settle_if_decided(gathering)]

    def extend(self, now: float) -> None:
        """Restart the timeouts of all waiting callers, because a transfer has made progress or a worker is busy."""
        for gathering in self._open():
            for call in gathering.calls.values():
                call.expires = now + call.request.timeout

    def tick(self, now: float) -> list[CollectiveReply]:
        """Settle the overdue gatherings, drop the obsolete ones, and return the replies.

        An all-gather at a round completes without the missing workers once its deadline has passed. Any gathering fails
        when its first caller times out.
        """
        answers: list[CollectiveReply] = []
        for gathering in self._open():
            expires = min(call.expires for call in gathering.calls.values())
            if gathering.name.round is not None and now >= gathering.deadline:
                # Excuse the workers that have missed the deadline, so that the gathering no longer awaits them.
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
        """Return a list of the unsettled gatherings."""
        return list(self._unsettled.values())

    def _awaited(self, gathering: _Gathering) -> Set[int]:
        """Return the ranks whose calls `gathering` needs, including those that have already called.

        Without a round, these are the original workers. At a round, they are the workers in rounds, except those that
        missed this round's deadline. An all-gather of the last step also awaits joiners that have reported a step.
        """
        if gathering.name.topic == SAVE_TOPIC:
            return self._workers.original - self._workers.gone.keys()
        if gathering.name.round is None:
            return self._workers.original

        awaited = self._workers.in_rounds
        if gathering.last_step is not None:
            awaited = awaited | self._stepping
        return awaited - self._absent.get(gathering.name.round, set())

    def _settle_earlier_ends(self) -> list[CollectiveReply]:
        """If several open all-gathers propose last steps, answer the earlier proposals with the latest step.

        "Latest" is the highest proposed step. The gatherings with lower proposals are settled through `note_step`, and
        the highest stays open.

        Return the replies.
        """
        # A proposal is a last step, with the lowest rank that has proposed it.
        proposals = [
            (gathering.last_step, min(gathering.calls)) for gathering in self._open() if gathering.last_step is not None
        ]
        if len(proposals) < 2:
            return []
        step, rank = max(proposals)
        return self.note_step(rank, step)

    def _description(self, request: AllGather, incarnation: int) -> _Values:
        """Answer a description immediately: return the job's matching or latest part, or no value if it has none.

        The description of an original worker is recorded first.
        """
        if not incarnation:
            self._descriptions.record(request)
        part = self._descriptions.compare(request)
        if part is None:
            return _Values()
        return _Values([(request.rank, 0)], [msgspec.json.encode(part)])

    def _recorded_settings(self, request: Barrier | AllGather) -> _Values:
        """Return the recorded settings of a topic, with which a replacement's call is answered immediately.

        A replacement repeats the start of its script, so any settings that the job has had are right for it. The result
        is the recorded value that equals its own, or else the latest. It is empty for a barrier or an unrecorded topic.
        """
        if isinstance(request, Barrier) or request.topic not in self._settings:
            return _Values()

        recorded = self._settings[request.topic]
        for values in recorded:
            if values.frames == [request.value.encode()]:
                return values
        return recorded[-1]

    def _settle_if_decided(self, gathering: _Gathering) -> list[CollectiveReply]:
        """Settle `gathering` if all awaited workers have called, or if one is gone, and return the replies.

        The result is empty while it must wait. Agreed settings and job descriptions are recorded for later joiners.
        """
        error = self._obstacle(gathering)
        if error is not None:
            return self._settle(gathering, error)
        if not self._awaited(gathering) <= gathering.calls.keys():
            return []

        values = self._values(gathering)
        topic, round, _ = gathering.name
        if round is not None:
            self._latest_round = round

        # A single distinct value means that all workers agree.
        if topic is not None and topic.startswith(SETTINGS_TOPIC) and len(values.frames) == 1:
            self._settings.setdefault(topic, []).append(values)
        if topic in SUBJECTS:
            root, _ = values.ranks[0]
            self._descriptions.record(cast(AllGather, gathering.calls[root].request))

        return self._settle(gathering, values)

    def _values(self, gathering: _Gathering) -> _Values:
        """Collect the values of the calls in `gathering`, with equal values stored once.

        The first rank is the root, so the workers that have trained the longest come first: awaited workers before
        others, then original workers before replacements.
        """
        awaited = self._awaited(gathering)
        original = self._workers.original
        ranks = sorted(gathering.calls, key=lambda rank: (rank not in awaited, rank not in original, rank))

        frame_by_value: dict[str, int] = {}
        values = _Values()
        for rank in ranks:
            request = gathering.calls[rank].request
            if isinstance(request, AllGather):
                values.ranks.append((rank, frame_by_value.setdefault(request.value, len(frame_by_value))))
        values.frames = [value.encode() for value in frame_by_value]
        return values

    def _settle_deadlock(self) -> list[CollectiveReply]:
        """Fail the open gatherings with a `MismatchError` if every awaited worker waits in one, and return the replies.

        None of them could complete then. Gatherings with a deadline are exempt.
        """
        # There is no deadlock if some workers propose a last step while others are in an ordinary all-gather at a
        # round.
        at_rounds = [gathering for gathering in self._open() if gathering.name.round is not None]
        if len({gathering.last_step is None for gathering in at_rounds}) > 1:
            return []  # The next heartbeat brings the workers that want to end to the others' round.

        # Find the call in which each worker waits, ignoring late duplicates.
        awaited: set[int] = set()
        waiting: dict[int, _GatheringId] = {}
        for gathering in self._open():
            if gathering.deadline < math.inf:
                continue  # It completes without the other workers.
            awaited |= self._awaited(gathering)
            for rank, call in gathering.calls.items():
                if call.request.sequence > self._answered.get((rank, call.incarnation), -1):
                    waiting[rank] = gathering.name

        # It is a deadlock only if every awaited worker that is not gone waits in some call.
        if not waiting or not awaited - self._workers.gone.keys() <= waiting.keys():
            return []

        ranks_by_call: dict[_GatheringId, list[int]] = {}
        for rank in sorted(waiting):
            ranks_by_call.setdefault(waiting[rank], []).append(rank)
        waits = [f"worker {listed_ranks(ranks)} in {name}" for name, ranks in ranks_by_call.items()]
        error = MismatchError(
            f"deadlock: the workers are waiting for each other in different calls: {'; '.join(waits[:_CALLS_SHOWN])}. "
            "Make these calls on every rank, in the same order"
        )

        blocked = [gathering for gathering in self._open() if gathering.deadline == math.inf]
        return [answer for gathering in blocked for answer in self._settle(gathering, error)]

    def _settle(self, gathering: _Gathering, outcome: _Values | KVStoreError) -> list[CollectiveReply]:
        """Fix the `outcome` of `gathering`, and return the replies to its callers, in rank order.

        The awaited workers that have not called are recorded, so that the outcome is kept for them.
        """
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
        """Return the error that keeps `gathering` from completing, or None.

        That is `PeerLostError` if a required worker was lost, and `PeerLeftError` if one left without calling.
        """
        if gathering.name.topic == SAVE_TOPIC:
            return None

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
        """Build the error for a gathering that timed out at `expires`, which lists the workers that have not called."""
        awaited = self._awaited(gathering)
        missing = sorted(awaited - gathering.calls.keys())
        return OperationTimeoutError(
            f"{gathering.name} did not complete within {round(expires - gathering.began, 1):g} s: not called "
            f"yet by worker {listed_ranks(missing)} (of {len(awaited)}) (KVSTORE_TIMEOUT sets the limit)",
            rank=missing[0],
        )

    def _is_obsolete(self, gathering: _Gathering, now: float) -> bool:
        """Return whether a gathering can be forgotten, because it is settled and no worker can still ask about it.

        Any other is obsolete once every live worker that it awaited has had the outcome, and the timeouts of all its
        calls have expired.

        The gatherings of the latest round are kept for joiners.
        """
        if gathering.outcome is None or gathering.missing - self._workers.gone.keys():
            return False
        if gathering.name.round is not None and gathering.name.round == self._latest_round:
            return False

        # A caller repeats its request, after a lost connection, until its own timeout.
        return now > max(call.expires for call in gathering.calls.values())


def _last_step_of(request: Barrier | AllGather) -> int | None:
    """Return the step that an all-gather of the last step proposes, or None for any other call.

    Raises `ProtocolError` if the value is not a number.
    """
    if isinstance(request, Barrier) or not request.topic.startswith(LAST_STEP_TOPIC):
        return None
    try:
        return int(request.value)
    except ValueError:
        raise ProtocolError(f"worker {request.rank} sent no number as its last step") from None
