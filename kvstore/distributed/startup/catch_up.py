"""How a worker that has joined a running job, or was late, catches up while the others continue.

1. It withdraws from the keys' rounds on all servers, since they may have decided differently about it.
2. It pulls the keys as they are, and gets the compressed updates that it has missed (`server/shard/history`). More
   rounds complete meanwhile, so it repeats that until a pass is short.
3. It waits until the next round completes, so that it begins its local steps when the others do. A joiner for which
   the job has no work waits on, and keeps its values current.
4. It enters at that position (`startup/assign`), and pulls the values of exactly those rounds. No later round can
   complete without it, unless it is late again.

`steps_to_catch_up` decides, without a thread or a clock of its own. `DistParticipation` carries out its steps.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from typing import Any, NamedTuple, cast

from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.destination import Destination, finish_all, pull_parts
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Part, Request
from kvstore.distributed.settings import to_all_servers
from kvstore.distributed.startup.assign import Assigner, declarations
from kvstore.errors import ConfigError, JoinError
from kvstore.network.messages import Declared
from kvstore.network.messages.participation import AnnouncePosition, Position
from kvstore.runtime.interrupts import interruptible
from kvstore.shared_types import Key
from kvstore.values.participation import Entered, Participation
from kvstore.wording import setting

log = logging.getLogger("kvstore")

SHORT_PASS = 1.0
"""A pass of pulls that takes fewer seconds than this is the last one, however many rounds it has missed.

Where rounds are shorter than a few round trips, no pass ends before the next round does.
"""
STALLED_PASSES = 3
"""The link counts as too slow after this many consecutive passes that were no faster than an earlier one."""
POLLS_PER_ROUND = 50
"""How many times the servers are polled within the time that a round may take."""
MIN_POLL_SECONDS = 0.01
"""The minimum seconds between two polls."""
IDLE_POLL_SECONDS = 0.1
"""The seconds between two polls of a joiner that stays out of the rounds."""

ENTRY_ATTEMPTS = 1000
"""The most attempts to agree with the servers on the round at which to enter.

They agree after two or three, unless the keys are also pushed without an announcement.
"""

type Step = Sequence[Part] | float
"""One step of catching up: parts to submit and wait for, or seconds to pause."""


class _Answers(NamedTuple):
    """The merged answers of all servers to a declaration: the latest position, longest wait, and latest rounds."""

    position: Position | None
    wait: float
    rounds: dict[Key, int]


def position_of(
    keys: Sequence[DistKey], starting: Collection[Key], previous: Position | None, step: int, final: bool = False
) -> Position:
    """Return the `Position` of a worker at `step`, once it has pushed the next round of the `starting` keys.

    It has the rounds of all `keys`. Its number is that of `previous` plus the number of starting keys.
    """
    number = (previous.number if previous else 0) + len(starting)
    return Position(
        number,
        step,
        [key.key for key in keys],
        [dist_key.round + (dist_key.key in starting) for dist_key in keys],
        final,
    )


def steps_to_catch_up(
    destinations: Sequence[Destination],
    own: Position | None,
    incarnation: int,
    clock: Callable[[], float],
    optional: bool,
    rounds_adapt: bool = False,
    stays_out: Callable[[], bool] | None = None,
    peer_timeout: float = 0.0,
) -> Generator[Step, None, Position | None]:
    """Yield the steps that catch a worker up with the job, and return the position at which it has entered.

    The worker withdraws, pulls until it is current, waits for the next round, enters, and pulls once more.

    Args:
        destinations: The buffers that receive the keys' values.
        own: The last position that this worker has announced. It cannot enter before that.
        optional: The job was not planned with this worker. If its link is too slow, raise JoinError instead of slowing
            the others down.
        rounds_adapt: Rounds lengthen to suit a slow worker, so it enters as soon as its passes stop getting faster. See
            `Participation.catch_up`.
        stays_out: Says whether the worker should not enter yet, given the current values of `destinations`.
        peer_timeout: The most seconds that it stays out while no round completes.
    """
    # Withdraw from the rounds, so that the servers stop waiting for this worker.
    keys = [destination.key for destination in destinations]
    for key in keys:
        key.entered = False
        key.encoder.forget_unsent()  # The residual belongs to weights that are out of date.
    answers = yield from _ask(keys, incarnation, withdraws=True)

    # Pull until a pass misses at most one round, or is short.
    fastest = math.inf
    stalls = 0
    while True:
        rounds_before = answers.rounds
        began_at = clock()
        yield pull_parts(destinations, 0)
        seconds = clock() - began_at
        answers = yield from _ask(keys, incarnation)
        missed = max(answers.rounds[name] - number for name, number in rounds_before.items())
        if missed <= 1 or seconds < SHORT_PASS:
            break

        # A pass counts as faster only if it beats the fastest so far by 2%.
        fastest, stalls = (seconds, 0) if seconds < 0.98 * fastest else (fastest, stalls + 1)
        if stalls and rounds_adapt:
            break
        if stalls == STALLED_PASSES:
            text = (
                f"the link of worker {keys[0].rank} is too slow to catch up: {missed} more rounds completed in the "
                f"{seconds:.0f} s that it took to receive the missed ones. Use a faster link, or longer rounds, as "
                f"with {setting('sync_every', 'auto')}"
            )
            if optional:
                raise JoinError(text, rank=keys[0].rank)
            log.warning("%s. It enters anyway, so rounds will wait for it", text)
            break

    # Wait until the next round completes.
    last_seen = answers.position
    while last_seen is not None and not last_seen.final and answers.position == last_seen and answers.wait:
        yield max(answers.wait / POLLS_PER_ROUND, MIN_POLL_SECONDS)
        answers = yield from _ask(keys[:1], incarnation)

    if stays_out is not None:
        answers = yield from _follow(destinations, answers, incarnation, clock, stays_out, peer_timeout)

    # Propose the rounds at which to enter, until all servers agree.
    for _ in range(ENTRY_ATTEMPTS):
        own = _latest([own, answers.position])
        rounds = answers.rounds | (own.by_key() if own else {})
        for key in keys:
            key.round = key.aborts_raised_until = key.pulled_round = rounds.get(key.key, key.round)
        answers = yield from _ask(keys, incarnation, enters=True)
        if all(answers.rounds[key.key] == key.round for key in keys):
            break
        if answers.position == own:  # A push has overtaken its announcement, after a lost connection.
            yield MIN_POLL_SECONDS
    else:
        text = f"rank {keys[0].rank} found no round at which to enter: only LocalSteps may push {listed(keys)}"
        raise JoinError(text, rank=keys[0].rank)

    # The servers now wait for this worker, so a last pull gets the values of exactly the agreed rounds.
    for key in keys:
        key.entered = True
        key.receiver.late = False
    yield pull_parts(destinations, 0)
    return own


def _follow(
    destinations: Sequence[Destination],
    answers: _Answers,
    incarnation: int,
    clock: Callable[[], float],
    stays_out: Callable[[], bool],
    peer_timeout: float,
) -> Generator[Step, None, _Answers]:
    """Yield the steps that pull each new round while the worker `stays_out`, and return the servers' last answers.

    This also ends when the other workers finish, or once their next round is overdue by `peer_timeout` seconds.
    """
    keys = [destination.key for destination in destinations]
    pulled = None
    deadline = math.inf
    while not (answers.position is not None and answers.position.final):
        if pulled != (answers.position, answers.rounds):
            pulled = answers.position, answers.rounds
            deadline = clock() + answers.wait + peer_timeout
            yield pull_parts(destinations, 0)
            finish_all(destinations)

        # The answer can change without a round, since a worker may be lost.
        if not stays_out() or clock() >= deadline:
            break
        yield IDLE_POLL_SECONDS
        answers = yield from _ask(keys, incarnation)
    return answers


def _ask(keys: Sequence[DistKey], incarnation: int, **flags: bool) -> Generator[list[Request], None, _Answers]:
    """Yield the requests that declare `keys` with `flags` to all servers, and return their merged answers."""
    requests = declarations(keys, incarnation, **flags)
    yield requests

    answers = [cast(Declared, request.answer[0]) for request in requests if request.answer]
    rounds: dict[Key, int] = {}
    for entry in (entry for answer in answers for entry in answer.entries):
        rounds[entry.definition.key] = max(entry.round, rounds.get(entry.definition.key, 0))
    return _Answers(_latest([answer.position for answer in answers]), max(answer.wait for answer in answers), rounds)


def _latest(positions: Sequence[Position | None]) -> Position | None:
    """Return the most advanced of `positions`, or None if all are None."""
    return max(filter(None, positions), key=lambda position: position.order, default=None)


class DistParticipation(Participation):
    """A distributed store's `participation` object, which announces rounds and lets a late worker catch up."""

    def __init__(
        self,
        calls: OperationRunner,
        assigner: Assigner,
        keys: Mapping[Key, DistKey],
        locked: Callable[[], contextlib.AbstractContextManager[None]],
        skip_checkpoints: Callable[[], None],
        *,
        incarnation: int,
        replaceable: bool,
        grows: bool,
        begins_incomplete: Callable[[], bool],
        peer_timeout: float,
    ) -> None:
        """Keep the store's parts, with no position announced yet. A replacement worker starts as behind.

        Args:
            locked: Returns a context that holds the store's lock.
            skip_checkpoints: Called after catching up, to skip the checkpoints of missed rounds.
            replaceable: Whether workers may join the running job.
            grows: Whether they may also join in addition to the workers that the job began with.
            begins_incomplete: Returns whether this worker has begun the job, and some slot has no worker.
            peer_timeout: The seconds that a worker waits for others that are alive and busy.
        """
        self._calls = calls
        self._assigner = assigner
        self._keys = keys
        self._locked = locked
        self._incarnation = incarnation
        self._replaceable = replaceable
        self._grows = grows
        self._begins_incomplete = begins_incomplete
        self._peer_timeout = peer_timeout
        self._skip_checkpoints = skip_checkpoints
        self._behind = incarnation > 0
        self._position: Position | None = None

    @property
    def job_step(self) -> int | None:
        """The job's latest step according to the servers' answers to the last declaration, or None."""
        position = _latest(self._assigner.positions)
        return None if position is None else position.step

    def check_shards(self) -> None:
        if self._grows and self.has_read_num_workers and not self.shares_data and self._begins_incomplete():
            raise ConfigError(
                "the script has read num_workers or num_replicas, which count the vacant slots of this elastic job "
                "(--max-workers) too, so data that is sharded by them would stay unread. Divide the data with "
                "local.share_data or ElasticSampler. If the script does not shard by that number, replace it: "
                "len(kv.workers) counts the present workers, and kv.num_slots sizes a table with a row for each rank"
            )
        self.has_checked_shards = True

    def announce(
        self, keys: Collection[Key], starting: Collection[Key], step: int, final: bool, deadline: float | None
    ) -> None:
        """Send the servers this worker's position after its next push of the `starting` keys, without waiting.

        Nothing is sent unless the round has a `deadline` or workers may join.
        """
        if not keys or (deadline is None and not self._replaceable):
            return
        with self._locked():
            dist_keys = [self._keys[name] for name in keys]
            self._position = position_of(dist_keys, set(starting), self._position, step, final)
            message = AnnouncePosition(sequence=0, rank=dist_keys[0].rank, position=self._position, deadline=deadline)
            self._calls.start("announcing a round", to_all_servers(dist_keys[0].num_servers, message))

    def is_behind(self, keys: Collection[Key]) -> bool:
        """Return whether this worker must catch up, without asking the servers.

        That is so for a replacement that has not caught up yet, after a failed `catch_up`, and if an answer to a pull
        has said that the rounds of one of `keys` continue without this worker.
        """
        return self._behind or any(self._keys[name].receiver.late for name in keys)

    def missed_finish(self, key: Key) -> int | None:
        """Ask the servers whether the others have announced their final round without us. Return its step, or None."""

        def steps() -> Generator[Step, None, Position | None]:
            """Ask the servers, and return the later of their position and this worker's own."""
            answers = yield from _ask(keys, self._incarnation)
            return _latest([self._position, answers.position])

        with self._locked():
            keys = [self._keys[key]]
            latest = self._run(steps(), keys)
        return latest.step if latest is not None and latest is not self._position and latest.final else None

    def catch_up(
        self, outs: Mapping[Key, Any], rounds_adapt: bool = False, stays_out: Callable[[], bool] | None = None
    ) -> Entered | None:
        """Catch up with the job, write the keys' current values to `outs`, and enter their rounds.

        Return the step at which this worker has entered and whether it is final, or None if the job has announced no
        position.
        """
        with self._locked():
            self._behind = True  # This stays set if catching up fails.
            destinations = [Destination(self._keys[name], [out]) for name, out in outs.items()]
            keys = [destination.key for destination in destinations]

            # Only a joiner that has never taken part in a growing job is optional: it is refused if its link is too
            # slow.
            optional = self._grows and self._incarnation > 0 and self._position is None
            steps = steps_to_catch_up(
                destinations=destinations,
                own=self._position,
                incarnation=self._incarnation,
                clock=time.monotonic,
                optional=optional,
                rounds_adapt=rounds_adapt,
                stays_out=stays_out,
                peer_timeout=self._peer_timeout,
            )
            position = self._run(steps, keys)

            finish_all(destinations)
            self._skip_checkpoints()
            self._assigner.enter_pushed(self._keys.values())
            self._position = position
            self._behind = False
        return None if position is None else Entered(position.step, position.final)

    def _run(self, steps: Generator[Step, None, Position | None], keys: Sequence[DistKey]) -> Position | None:
        """Carry out each of the generator's steps, by sleeping or by submitting parts, and return its result.

        This blocks: each step's parts are awaited before the next step. `keys` only name the operation in errors.
        """
        while True:
            try:
                step = next(steps)
            except StopIteration as end:
                return cast(Position | None, end.value)
            if isinstance(step, float):
                with interruptible():
                    time.sleep(step)
            else:
                with self._calls.reporting_progress("catching up with the model", sum(part.size for part in step)):
                    self._calls.wait(self._calls.start(f"catching up with {listed(keys)}", step))
