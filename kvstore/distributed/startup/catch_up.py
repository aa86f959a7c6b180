"""How a worker that has joined a running job, or was late, catches up while the others continue.

1. It withdraws from the keys' rounds on all servers, since they may have decided differently about it.
2. It pulls the keys as they are, and gets the compressed updates that it has missed (`server/shard/history`). More
   rounds complete meanwhile, so it repeats that until a pass is short.
3. It waits until the next round completes, so that it begins its local steps when the others do.
4. It enters at that position (`startup/assign`), and pulls the values of exactly those rounds. No later round can
   complete without it, unless it is late again.

`steps_to_catch_up` decides, without a thread or a clock of its own. `DistParticipation` carries its steps out.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias, cast

from kvstore.distributed.calls import Calls
from kvstore.distributed.destination import Destination, finish_all, pull_parts
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Part, Request
from kvstore.distributed.settings import to_all_servers
from kvstore.distributed.startup.assign import Assigner, declarations
from kvstore.errors import JoinError
from kvstore.network.messages import Declared
from kvstore.network.messages.participation import AnnouncePosition, Position
from kvstore.runtime.interrupts import interruptible
from kvstore.shared_types import Key
from kvstore.values.participation import Entered, Participation
from kvstore.wording import setting

log = logging.getLogger("kvstore")

SHORT_PASS = 1.0
"""Seconds. Where rounds are shorter than a few round trips, no pass ends before the next round does."""
STALLED_PASSES = 3
"""After so many passes that were no faster than an earlier one, the link is too slow."""
POLLS, SHORTEST_POLL = 50, 0.01
"""How often the servers are asked within the time that a round may take, and the least seconds in between."""

ENTRY_ATTEMPTS = 1000
"""The servers agree after two or three, unless the keys are also pushed without an announcement."""

Step: TypeAlias = Sequence[Part] | float
"""Parts to submit and wait for, or seconds to pause."""


class _Answers(NamedTuple):
    """What all servers said: the latest of their positions, the longest wait, and each key's latest round."""

    position: Position | None
    wait: float
    rounds: dict[Key, int]


def position_of(
    keys: Sequence[DistKey], starting: Collection[Key], previous: Position | None, step: int, final: bool = False
) -> Position:
    """Return where a worker is once it has pushed the `starting` keys."""
    number = (previous.number if previous else 0) + len(starting)
    return Position(number, step, [key.key for key in keys], [k.round + (k.key in starting) for k in keys], final)


def steps_to_catch_up(
    destinations: Sequence[Destination],
    own: Position | None,
    incarnation: int,
    clock: Callable[[], float],
    optional: bool,
    rounds_adapt: bool = False,
) -> Generator[Step, None, Position | None]:
    """Yield the steps of the module's text, and return the position at which the worker has entered.

    Args:
        own: the last position that this worker has announced. It cannot enter before that.
        optional: the job was not planned with this worker. If its link is too slow, it raises JoinError
            instead of slowing the others down.
        rounds_adapt: see `Participation.catch_up`.
    """
    keys = [destination.key for destination in destinations]
    for key in keys:
        key.entered = False
        key.encoder.forget_unsent()  # it belongs to weights that are out of date
    answers = yield from _ask(keys, incarnation, withdraws=True)

    fastest = math.inf
    stalled = 0
    while True:
        before = answers.rounds
        began = clock()
        yield pull_parts(destinations, 0)
        seconds = clock() - began
        answers = yield from _ask(keys, incarnation)
        missed = max(answers.rounds[name] - number for name, number in before.items())
        if missed <= 1 or seconds < SHORT_PASS:
            break
        fastest, stalled = (seconds, 0) if seconds < 0.98 * fastest else (fastest, stalled + 1)
        if stalled and rounds_adapt:
            break
        if stalled == STALLED_PASSES:
            text = (
                f"the link of worker {keys[0].rank} is too slow to catch up: {missed} more rounds completed in the "
                f"{seconds:.0f} s that it took to receive the missed ones. Use a faster link, or longer rounds, as "
                f"with {setting('sync_every', 'auto')}"
            )
            if optional:
                raise JoinError(text, rank=keys[0].rank)
            log.warning("%s. It enters anyway, so rounds will wait for it", text)
            break

    seen = answers.position
    while seen is not None and not seen.final and answers.position == seen and answers.wait:
        yield max(answers.wait / POLLS, SHORTEST_POLL)
        answers = yield from _ask(keys[:1], incarnation)

    for _ in range(ENTRY_ATTEMPTS):
        own = _latest([own, answers.position])
        rounds = answers.rounds | (own.by_key() if own else {})
        for key in keys:
            key.round = key.aborts_raised_until = key.pulled_round = rounds.get(key.key, key.round)
        answers = yield from _ask(keys, incarnation, enters=True)
        if all(answers.rounds[key.key] == key.round for key in keys):
            break
        if answers.position == own:  # a push has overtaken its announcement, after a lost connection
            yield SHORTEST_POLL
    else:
        text = f"rank {keys[0].rank} found no round at which to enter: only LocalSteps may push {listed(keys)}"
        raise JoinError(text, rank=keys[0].rank)

    for key in keys:
        key.entered = True
        key.receiver.late = False
    yield pull_parts(destinations, 0)
    return own


def _ask(keys: Sequence[DistKey], incarnation: int, **flags: bool) -> Generator[list[Request], None, _Answers]:
    requests = declarations(keys, incarnation, **flags)
    yield requests
    answers = [cast(Declared, request.answer[0]) for request in requests if request.answer]
    rounds: dict[Key, int] = {}
    for entry in (entry for answer in answers for entry in answer.entries):
        rounds[entry.definition.key] = max(entry.round, rounds.get(entry.definition.key, 0))
    return _Answers(_latest([answer.position for answer in answers]), max(answer.wait for answer in answers), rounds)


def _latest(positions: Sequence[Position | None]) -> Position | None:
    return max(filter(None, positions), key=lambda position: position.order, default=None)


class DistParticipation(Participation):
    """`store.participation` of a distributed store."""

    def __init__(
        self,
        calls: Calls,
        assigner: Assigner,
        keys: Mapping[Key, DistKey],
        locked: Callable[[], contextlib.AbstractContextManager[None]],
        skip_checkpoints: Callable[[], None],
        *,
        incarnation: int,
        replaceable: bool,
        grows: bool,
    ) -> None:
        """`replaceable`: workers may join the running job. `grows`: also in addition to those that it began with."""
        self._calls = calls
        self._assigner = assigner
        self._keys = keys
        self._locked = locked
        self._incarnation = incarnation
        self._replaceable = replaceable
        self._grows = grows
        self._skip_checkpoints = skip_checkpoints
        self._behind = incarnation > 0
        self._position: Position | None = None

    @property
    def job_step(self) -> int | None:
        position = _latest(self._assigner.positions)
        return None if position is None else position.step

    def announce(
        self, keys: Collection[Key], starting: Collection[Key], step: int, final: bool, deadline: float | None
    ) -> None:
        if not keys or (deadline is None and not self._replaceable):
            return
        with self._locked():
            known = [self._keys[name] for name in keys]
            self._position = position_of(known, set(starting), self._position, step, final)
            message = AnnouncePosition(sequence=0, rank=known[0].rank, position=self._position, deadline=deadline)
            self._calls.start("announcing a round", to_all_servers(known[0].num_servers, message))

    def is_behind(self, keys: Collection[Key]) -> bool:
        return self._behind or any(self._keys[name].receiver.late for name in keys)

    def missed_finish(self, key: Key) -> int | None:
        def steps() -> Generator[Step, None, Position | None]:
            answers = yield from _ask(keys, self._incarnation)
            return _latest([self._position, answers.position])

        with self._locked():
            keys = [self._keys[key]]
            latest = self._run(steps(), keys)
        return latest.step if latest is not None and latest is not self._position and latest.final else None

    def catch_up(self, outs: Mapping[Key, Any], rounds_adapt: bool = False) -> Entered | None:
        with self._locked():
            self._behind = True  # until it has succeeded
            destinations = [Destination(self._keys[name], [out]) for name, out in outs.items()]
            keys = [destination.key for destination in destinations]
            optional = self._grows and self._incarnation > 0 and self._position is None
            steps = steps_to_catch_up(
                destinations, self._position, self._incarnation, time.monotonic, optional, rounds_adapt
            )
            position = self._run(steps, keys)
            finish_all(destinations)
            self._skip_checkpoints()
            self._assigner.enter_pushed(self._keys.values())
            self._position = position
            self._behind = False
        return None if position is None else Entered(position.step, position.final)

    def _run(self, steps: Generator[Step, None, Position | None], keys: Sequence[DistKey]) -> Position | None:
        while True:
            try:
                step = next(steps)
            except StopIteration as end:
                return cast(Position | None, end.value)
            if isinstance(step, float):
                with interruptible():
                    time.sleep(step)
            else:
                with self._calls.showing("catching up with the model", sum(part.size for part in step)):
                    self._calls.wait(self._calls.start(f"catching up with {listed(keys)}", step))
