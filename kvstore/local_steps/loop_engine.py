"""`LoopEngine`: the engine of a binding that follows the script's training loop, and so can share its data or end it.

Bindings use its methods and plain values only. `tests/test_layout.py` keeps them from the parts behind those.

Loops may end at different steps. A worker that wants to finish tells the scheduler its step. The answer is that step
once all workers are there, or a later one as soon as any worker has passed it (`server/scheduler/collective.py`). The
worker then counts *idle* steps up to that one, so that the others' rounds complete, and asks again. DDP's `Join` treats
uneven inputs in the same way.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from time import monotonic
from typing import Any

import msgspec

from kvstore.errors import ConfigError
from kvstore.local_steps.auto_scale.hint import DivisionHint
from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.local_steps.checks.piggyback import JobChecks
from kvstore.local_steps.departure import Departure
from kvstore.local_steps.engine import Arrays, Engine
from kvstore.local_steps.resume.run_order import CurrentRun
from kvstore.local_steps.rounds.facts import Fact, RoundFacts
from kvstore.local_steps.rounds.fragment import Fragment
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.balance import Balancer
from kvstore.piggyback import is_piggyback_key
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

_BYTE_COUNTERS = ("raw_bytes", "sent_bytes", "pulled_bytes")


class Status(msgspec.Struct, frozen=True):
    """The state of a worker that every process of its replica knows after each call."""

    steps: int = 0
    next_step: int = 1
    """The step count after the next step, unless the worker catches up in it or goes on standby."""
    syncs_next: bool = False
    last_round: int = 0
    """The step count at which the current round began. The next one begins `sync_every` steps later."""
    sync_every: int = 1
    rounds: int = 0
    step_jumps: int = 0
    """How often the step count has moved ahead of the registered state, such as a learning-rate scheduler's."""
    byte_counts: dict[str, int] = {}
    straggler_seconds: float = 0.0
    times_left_out: int = 0
    """The binding sets it once it has reset the inner optimizer, or followers would miss that in a failed call."""
    workers: tuple[int, ...] = ()
    should_stop: bool = False
    stands_by: bool = False
    shares_may_change: bool = False
    """Whether this worker's share of the data depends on events: joins, losses, or the speed of the workers."""
    scaling: Scaling | None = None
    """None without `auto_scale`."""


class LoopEngine(Engine):
    """Adds shared data, standby, loops that end at different steps, and the checks of a job's health.

    Attributes:
        departure: ends the run together with the other workers, also after this engine was freed.
    """

    def __init__(
        self,
        kv: KVStore,
        arrays: Arrays,
        settings: Settings,
        run: CurrentRun,
        label: Callable[[str], AbstractContextManager[object]],
        facts: RoundFacts,
        checks: JobChecks,
        export_bytes: int = 0,
    ) -> None:
        """The binding fills its own columns of `facts` and `checks`, and has to `attach` them."""
        super().__init__(kv, arrays, settings, run, label, export_bytes)
        self._facts = facts
        self._checks = checks
        self._ledger: LedgerPiggyback | None = None
        self._division_hint: DivisionHint | None = None
        self._may_skip = settings.balance is not None
        self._may_lose_workers = kv.checkpoints.workers_replaceable or settings.round_deadline is not None
        self._intervals: set[float] = set()
        self._job_runs_loop = False
        self._inner_obstacle: str | None = None
        self._stops_others = True
        self._is_early = False  # whether it counts idle steps, because another worker has trained further
        self._earlier_step_jumps = int(kv.checkpoints.lacks_own_checkpoint or kv.checkpoints.resumes_without_file)
        self._byte_counts: dict[str, int] | None = None
        """Cached until a round ends, like the two below: the store takes too long to compute them in every step."""
        self._rounds = 0
        self._workers: tuple[int, ...] = ()
        self._may_be_overlooked = self._catch_up.is_behind
        self.departure = Departure(kv, self.schedule, self._catch_up)
        self._forget_finish()
        kv.participation.tally = kv.participation.throughput = None  # those of an earlier run
        self.departure.trained_keys.update(self._partition.templates)
        self._follow_loop()

    # The script's loop and its data

    def visit_multiples(self, interval: float) -> None:
        """Let no straggler skip the end of an interval of so many steps, or below 1 of this share of the job."""
        self._intervals.add(interval)

    def allow_skipping(self) -> None:
        """The script misses nothing if a straggler visits only the ends of those intervals."""
        self._may_skip = True
        self._follow_loop()

    def note_obstacle(self, reason: str | None) -> None:
        """Say why `auto_scale` cannot cover the inner optimizer, or None. The servers then do not scale either."""
        self._inner_obstacle = reason
        if self.schedule.auto_scale is not None:
            self.schedule.auto_scale.inner_obstacle = reason

    def share_samples(self, size: int, seed: int, job_runs_loop: bool, divides: bool) -> LedgerPiggyback:
        """Divide the data. All ranks call it, before their first step.

        `job_runs_loop`: the job's data ends the loop, which has no collectives with other workers. So a straggler may
        take fewer steps without leaving one of those waiting. `divides`: the script asked for `divide_accumulation`.
        """
        kv = self.kvstore
        settings = self.settings
        if divides:
            settings = settings.changed("divide_accumulation", True)
        ledger = LedgerPiggyback(kv, size, seed, self.schedule)
        self._check_new(ledger)
        if not self.schedule.length_adapts:
            kv.group.check_settings("LocalSteps with shared data", {"divide_accumulation": divides})
        elif job_runs_loop:
            balances = self._balances_by_default or self.schedule.balancer is not None
            kv.group.check_settings("LocalSteps with shared data", {"balance": balances})
        if settings.follows_diversity and not self.settings.follows_diversity:
            self._follow_diversity(settings)
        self.attach(ledger)
        self._ledger = ledger
        self._job_runs_loop = job_runs_loop
        self._follow_loop()
        return ledger

    def suggest_division(self, accumulation: int, ends_by_data: bool) -> None:
        """The script has left out `divide_accumulation`. The job says once what that would gain, if anything."""
        self._facts.set(Fact.UNDIVIDED_BATCHES, accumulation)
        self._division_hint = DivisionHint(self.settings, ends_by_data)

    def _follow_diversity(self, settings: Settings) -> None:
        """Turn on what the division needs. With a fixed length, the constructor could not know that it would."""
        kv = self.kvstore
        if self.steps and not (kv.checkpoints.resuming or kv.replaces):  # the loaded outer momentum would be cleared
            raise ConfigError("share_data(divide_accumulation=True) is too late: call it before loading a checkpoint")
        self.settings = settings
        kv.set_optimizer(settings.outer)
        self._set_up_scaling()
        self._follow_saved_agreement()  # a resumed job would otherwise lose its parts
        self._partition.follow_schedule()

    @property
    def _balances_by_default(self) -> bool:
        return self.settings.balance is None and self.schedule.length_adapts and self.kvstore.num_workers > 1

    def _follow_loop(self) -> None:
        """Pass on what is known of the loop. Call it when that changes, and when the schedule has new parts."""
        kv = self.kvstore
        schedule = self.schedule
        settings = self.settings
        self.note_obstacle(self._inner_obstacle)
        if schedule.balancer is None and self._balances_by_default and self._job_runs_loop:
            # Without a key of its own, so that checkpoints load with and without it.
            schedule.balance_by(Balancer(kv.rank, kv.num_workers, schedule.time, key=None))
            self._partition.attach_schedule()
        if (balancer := schedule.balancer) is not None:
            # A worker on standby pushes a whole round early, which would start the deadline for the others.
            may_idle = self._job_runs_loop and settings.round_deadline is None
            balancer.allows_standby = may_idle and (schedule.length_adapts or settings.wants_auto_scale)
            balancer.intervals = self._intervals
            balancer.may_skip = self._may_skip

    # The state

    def status(self) -> Status:
        kv = self.kvstore
        schedule = self.schedule
        if self._byte_counts is None or schedule.is_at_round:
            self._rounds = kv.round
            self._workers = kv.workers
        if self._byte_counts is None:
            self._byte_counts = _count_bytes(kv)
        return Status(
            steps=schedule.steps,
            next_step=schedule.next_step(schedule.steps),
            syncs_next=self.syncs_next,
            last_round=schedule.grid.last_start(schedule.steps),
            sync_every=schedule.length,
            rounds=self._rounds,
            step_jumps=self._earlier_step_jumps + self.catch_ups,
            byte_counts=self._byte_counts,
            straggler_seconds=schedule.time.straggler_seconds,
            workers=self._workers,
            should_stop=bool(self._facts.result[:, Fact.STOP].any()) or self._others_have_finished,
            stands_by=schedule.stands_by,
            shares_may_change=self._may_lose_workers or (schedule.balancer is not None and self._may_skip),
            scaling=schedule.scaling if schedule.auto_scale else None,
        )

    @property
    def is_at_round(self) -> bool:
        """Whether a round that carries the tables has begun in the last step."""
        return self.schedule.is_at_round

    @property
    def sends_tables_next(self) -> bool:
        starts, _ = self.schedule.due(fragment=0, is_pending=False)
        return starts

    @property
    def common_steps(self) -> int | None:
        """The step count, or None under `balance`, where workers that save together are at different counts."""
        return None if self.schedule.balancer else self.steps

    @property
    def is_straggler(self) -> bool:
        return 2 * self.schedule.own_steps < self.schedule.length

    # Steps

    def in_round(self) -> AbstractContextManager[None]:
        """Enclose the binding's part of a round. `sync_every="auto"` would otherwise take it for training."""
        return self.schedule.time.blocking(self.clock)

    def note_pause(self, began: float) -> None:
        """Count the time since this reading of `clock` as a wait, so that it does not look like a slow step."""
        time = self.schedule.time
        now = self.clock()
        time.block(began)
        time.note_wait(now - began)
        time.unblock(now)

    def note_step(self, optimizer_settings: Sequence[float]) -> None:
        """`note_training`, with the facts that `JobChecks` compares."""
        self.note_training()
        steps = self.steps
        time = self.schedule.time
        balancer = self.schedule.balancer
        self._checks.note_step(steps, optimizer_settings)
        if optimizer_settings:  # they begin with the first group's learning rate and beta1
            self.schedule.auto.note_optimizer(*optimizer_settings[:2])
        if self._ledger is not None:
            self._ledger.time_step(self.clock())
        if balancer is not None:
            job_seconds = time.training_seconds + time.blocked_seconds
            self._checks.note_duration(time.seconds_in_step(self.clock()), balancer.is_common_step(steps), job_seconds)

    def take_step(self, arrays: Arrays) -> bool:
        """Run `step` in place, and report it to workers that wait to finish. Return whether it wrote the arrays."""
        if self._may_be_overlooked and not self._catch_up.is_behind and any(self._partition.due()):
            self._may_be_overlooked = False  # the others may have finished before the scheduler heard of this joiner
            self._catch_up.notice_missed_finish(self.steps)
        if not self._catch_up.is_behind:  # before the step, since its round may wait for a worker that wants to finish
            self.kvstore.participation.step = self.schedule.next_step(self.steps)
        self.departure.finishes = 0
        self._has_asked = False
        self.kvstore.participation.raised_at = None
        syncs = self.syncs_next
        writes = syncs and self.writes_next
        if syncs:
            self._before_round(writes)
        self.step(arrays)
        self.kvstore.participation.step = self.steps
        return writes

    def note_exception(self) -> None:
        """Record that an exception has ended the loop before `finish`; see `server/scheduler/busy.py`."""
        if not self.departure.finishes:
            self.kvstore.participation.raised_at = monotonic()

    def stand_by(self, idle_step: Callable[[], bool]) -> None:
        """Count idle steps until one has the result of a round, or this worker is needed again."""
        with self.schedule.idling():
            has_result = False
            while self.schedule.stands_by and not has_result:
                has_result = idle_step()

    def reach_last_step(self, arrays: Arrays, idle_step: Callable[[], object], stops_others: bool) -> None:
        """Count idle steps up to the furthest worker's step. `finish` has to follow."""
        if stoppers := [rank for rank, stops in self._facts.received(Fact.STOP).items() if stops]:
            log.warning("the job stops at step %d, because worker %d has ended its loop", self.steps, stoppers[0])
        self.catch_up(arrays)
        self._stops_others = stops_others
        schedule = self.schedule
        target = self.steps
        while self.kvstore.num_workers > 1:
            with schedule.idling():
                while schedule.steps < max(target, schedule.common_step()):
                    idle_step()
            if self._others_have_finished or self._has_asked:  # the second: `finish` is repeated after Ctrl-C
                break
            self._has_asked = True
            target = self.departure.furthest(schedule.steps, f"finish {self.departure.finishes + 1}")
            if target == schedule.steps:
                break
            if not self._is_early:
                self._is_early = True
                action = "asks the others to stop after their next round"
                if not stops_others:
                    action = "waits for the others to end theirs"
                log.warning("worker %d has ended its loop at step %d, and %s", self.kvstore.rank, self.steps, action)
            if self._catch_up.round_deadline is not None:  # following the heartbeats, it could be late for every round
                target = schedule.grid.next_start(target - 1)
        self._is_early = False

    @property
    def _others_have_finished(self) -> bool:
        """Whether this worker has caught up with others that have called `finish`, and has yet to call it."""
        return self._catch_up.entered_at_finish and not self.departure.finishes

    def _forget_finish(self) -> None:
        self._is_early = self._has_asked = False
        self.departure.forget_finish()

    def _start_rounds(self, fragments: list[Fragment], weights: Mapping[Key, Any], is_final: bool = False) -> None:
        try:
            super()._start_rounds(fragments, weights, is_final)
        finally:
            rounds = [fragment.pending for fragment in fragments if fragment.pending is not None]
            self.departure.exchanges.update(one.handle for one in rounds if one.handle is not None)

    def finish(self, arrays: Arrays) -> Arrays:
        self._before_round(writes=True)
        arrays = super().finish(arrays)
        self.departure.finishes = self.departure.finishes + 1
        self._has_asked = False
        self.kvstore.participation.raised_at = None
        self._facts.clear(Fact.STOP)
        ledger = self._ledger
        if ledger is not None:
            ledger.time_finish(self.clock())
        self.kvstore.participation.tally = tally = ledger.tally() if ledger else None
        self._checks.after_finish(tally, ledger.samples_per_step() if ledger else 0.0)
        return arrays

    def _before_round(self, writes: bool) -> None:
        if writes:
            self._byte_counts = None
        if self._ledger is not None and (plan := self._ledger.plan) is not None:
            self._planned_end = plan.end
        if self._division_hint is not None:
            accumulations = self._facts.received(Fact.UNDIVIDED_BATCHES).values()
            self._reports.tell(self._division_hint.take(accumulations, self.schedule.auto_scale))
        # These are the norms of the previous round, so no device has to be waited for.
        fragments = [fragment for fragment in self._partition if fragment.global_weights]
        norm = math.hypot(*(fragment.sent_norm for fragment in fragments))
        steps = min((fragment.sent_steps for fragment in fragments), default=0)
        self._checks.note_update(norm, steps, self.settings.outlier_factor)
        self._facts.compare_idle_times(self.schedule.time)
        self._facts.set(Fact.STOP, self._is_early and self._stops_others)

    # Other weights, and other runs

    @contextmanager
    def equalizing(self, arrays: Arrays) -> Iterator[dict[Any, NDArray]]:
        """Enclose a broadcast of the arrays. Yield those of other dtypes in the job's, or rounding would differ."""
        yield self._partition.in_job_dtypes(arrays)
        self._partition.renew_external_updates(arrays)

    def rebind(self, arrays: Arrays, ends_run: bool = False) -> Arrays:
        """`ends_run`: `finish` or `restart` follows. If all progress is merged, casts then need no other worker."""
        # PEFT loads the best adapters as float32 on some machines only, which would wait in a broadcast for the others.
        if ends_run and self._synced and not any(fragment.pending for fragment in self._partition):
            self._partition.accept_casts(arrays)
        arrays = super().rebind(arrays)
        self.departure.trained_keys.update(self._partition.templates)
        return arrays

    def load_state_dict(self, state: Arrays) -> None:
        self._forget_finish()
        super().load_state_dict(state)
        self._byte_counts = None

    def restart(self, arrays: Arrays, steps: int) -> Arrays:
        self._forget_finish()
        self.release_keys()
        arrays = super().restart(arrays, steps)
        self.departure.schedule = self.schedule
        self.departure.catch_up = self._catch_up
        self._byte_counts, self._may_be_overlooked = None, self._catch_up.is_behind
        self._follow_loop()
        if self._ledger is not None:
            self._ledger.schedule = self.schedule
            self._ledger.start_division()
        return arrays

    def release_keys(self) -> dict[Key, NDArray]:
        """Empty the keys of arrays that are no longer trained, and return their new values. All ranks call it."""
        self._partition.join()
        return self.departure.release_keys(keep=self._partition.templates)


def _count_bytes(store: KVStore) -> dict[str, int]:
    """`LocalSteps.stats` reports the traffic of the model, so the small tables are left out."""
    stats = store.stats()
    tables = [counts for key, counts in stats["keys"].items() if is_piggyback_key(key)]
    return {name: stats["total"][name] - sum(table.get(name, 0) for table in tables) for name in _BYTE_COUNTERS}
