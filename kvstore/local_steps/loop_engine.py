"""`LoopEngine`: the engine of a binding that follows the script's training loop, and so can share its data or end it.

Bindings use only its methods and plain values. `tests/test_layout.py` checks that they do not access its components.

Loops may end at different steps. A worker that wants to finish reports its step to the scheduler. The answer is that
step once all workers are there, or a later one as soon as any worker has passed it (`server/scheduler/collective.py`).
The worker then counts *idle* steps up to that one, so that the others' rounds complete, and asks again. DDP's `Join`
treats uneven inputs in the same way.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from time import monotonic
from typing import Any

import msgspec

from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.local_steps.checks.piggyback import JobChecks
from kvstore.local_steps.departure import Departure
from kvstore.local_steps.engine import Arrays, Engine
from kvstore.local_steps.resume.run_order import CurrentRun
from kvstore.local_steps.rounds.facts import Fact, RoundFacts
from kvstore.local_steps.rounds.fragment import Fragment
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.step_result import StepResult
from kvstore.piggyback import is_piggyback_key
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

_BYTE_COUNTERS = ("raw_bytes", "sent_bytes", "pulled_bytes")


class EngineStatus(msgspec.Struct, frozen=True):
    """A snapshot of a worker's state, which every process of its replica receives after each call."""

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
    """The model's traffic so far: `raw_bytes`, `sent_bytes` and `pulled_bytes`."""
    straggler_seconds: float = 0.0
    times_left_out: int = 0
    """How often the worker was left out of a round.

    The binding sets this once it has reset the inner optimizer. Otherwise followers would miss the reset in a failed
    call.
    """
    workers: tuple[int, ...] = ()
    should_stop: bool = False
    """Whether another worker has asked the job to stop, or the others have already finished."""
    stands_by: bool = False
    """Whether the worker is on standby, and should count idle steps instead of training."""
    shares_may_change: bool = False
    """Whether this worker's share of the data depends on events: joins, losses, or the speed of the workers."""
    scaling: Scaling | None = None
    """The factors of `auto_scale` for the next step, or None if it is off."""


class LoopEngine(Engine):
    """An `Engine` that adds shared data, standby, loops that end at different steps, and the job's health checks.

    Attributes:
        departure: Ends the run together with the other workers, also after this engine has been freed.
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
        recovery: str,
        export_bytes: int = 0,
    ) -> None:
        """Create the engine as `Engine` does, and reset the finish state that an earlier run has left in the store.

        The binding fills its own columns of the piggybacks `facts` and `checks`, and has to `attach` both.
        `recovery` ends the warning about being left out of a round.
        """
        super().__init__(kv=kv, arrays=arrays, settings=settings, run=run, label=label, export_bytes=export_bytes)
        self.recovery = recovery
        self._facts = facts
        self._checks = checks
        self._ledger: LedgerPiggyback | None = None

        # The state of `reach_last_step`. `_forget_finish` below also sets `_has_asked`: whether this `finish` has asked
        # the scheduler for the furthest step.
        self._stops_others = True
        self._is_early = False  # Whether this worker counts idle steps because another has trained further.

        # A resume without this worker's own saved state counts as one jump of the step count.
        self._earlier_step_jumps = int(kv.checkpoints.start.lacks_own_state)

        self._byte_counts: dict[str, int] | None = None
        """The traffic counters.

        Like the next two values, they are cached until a round ends, because the store takes too long to compute them
        in every step.
        """
        self._rounds = 0
        self._workers: tuple[int, ...] = ()

        # The others may finish before the scheduler hears of a joiner. `take_step` checks that once.
        self._may_be_overlooked = self._catch_up.is_behind
        self.departure = Departure(kv, self.schedule, self._catch_up)
        self._forget_finish()
        kv.participation.tally = kv.participation.throughput = None  # These describe an earlier run.
        self.departure.trained_keys.update(self._partition.templates)

    # The script's loop and its data

    def visit_multiples(self, interval: float) -> None:
        """Require that stragglers do not skip the step counts that are multiples of `interval`.

        `interval` is a number of steps or, if it is below 1, a fraction of the job's steps.
        """
        self.schedule.reconfigure(intervals=self.schedule.config.intervals | {interval})

    def allow_skipping(self, is_allowed: bool = True) -> None:
        """Set whether a straggler may skip step counts, except the multiples that were passed to `visit_multiples`.

        Allow it if the script misses nothing at the other step counts. While any worker forbids it, none skips.
        """
        self.schedule.reconfigure(allows_skipping=is_allowed)

    def note_obstacle(self, reason: str | None) -> None:
        """Record why `auto_scale` cannot be applied to the inner optimizer, or None if it can.

        While there is a reason, the servers do not scale the outer optimizer either.
        """
        if reason != self.schedule.config.inner_obstacle:  # Bindings call this in every step.
            self.schedule.reconfigure(inner_obstacle=reason)

    def share_samples(self, size: int, seed: int, job_runs_loop: bool, divides: bool) -> LedgerPiggyback:
        """Start sharing a dataset among the workers, and return the attached piggyback that assigns its samples.

        All ranks must call this before their first step. It also compares the related settings among the workers.

        Args:
            size: The size of the dataset, as `LedgerPiggyback` takes it.
            seed: The seed of the order of the samples.
            job_runs_loop: Whether the job's data ends the loop, and the loop has no collectives with other workers. A
                straggler may then take fewer steps without leaving such a collective waiting.
            divides: Whether the script has asked for `divide_accumulation`, which is refused without `auto_scale`.
        """
        kv = self.kvstore
        if divides:
            replace(self.settings, divide_accumulation=True).check_codec()

        # The ledger is the piggyback in which the workers record who has read which samples.
        ledger = LedgerPiggyback(kv, size, seed, self.schedule)
        self._check_new(ledger)

        # Sharing may turn on `balance`, which the constructor's comparison could not cover.
        if self.schedule.config.length_adapts and job_runs_loop:
            balances = replace(self.schedule.config, job_runs_loop=True).balances
            kv.group.check_settings("LocalSteps with shared data", {"balance": balances})

        self.attach(ledger)
        self._ledger = ledger
        self._is_too_late_to_join = ledger.is_too_late_to_join
        self.schedule.reconfigure(job_runs_loop=job_runs_loop)
        self._piggybacks.define_schedule_tables()
        return ledger

    # The state

    def status(self) -> EngineStatus:
        """Return the worker's current `EngineStatus`, refreshing the cached store statistics at round boundaries."""
        kv = self.kvstore
        schedule = self.schedule

        # `_byte_counts` is None once a round has ended, which marks all cached values as stale.
        if self._byte_counts is None or schedule.is_at_round:
            self._rounds = kv.round
            self._workers = kv.workers
        if self._byte_counts is None:
            self._byte_counts = _count_bytes(kv)

        return EngineStatus(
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
            shares_may_change=schedule.config.shares_may_change,
            scaling=schedule.scaling if schedule.config.has_auto_scale else None,
        )

    @property
    def is_at_round(self) -> bool:
        """Whether the last step has begun a round of the first fragment, which carries the piggybacks."""
        return self.schedule.is_at_round

    @property
    def sends_tables_next(self) -> bool:
        """Whether the next step begins a round of the first fragment, which carries the piggybacks."""
        starts, _ = self.schedule.due(fragment=0, is_pending=False)
        return starts

    @property
    def common_steps(self) -> int | None:
        """The step count, or None under `balance`, where workers that save together are at different counts."""
        return None if self.schedule.balancer else self.steps

    @property
    def is_straggler(self) -> bool:
        """Whether this worker takes fewer than half of the steps of the current round."""
        return 2 * self.schedule.own_steps < self.schedule.length

    # Steps

    def in_round(self) -> AbstractContextManager[None]:
        """Return a context manager whose time counts as round overhead, for the binding's part of a round.

        `sync_every="auto"` would otherwise count that time as training.
        """
        return self.schedule.time.blocking(self.clock)

    def note_pause(self, began: float) -> None:
        """Count the time since `began`, a reading of `clock`, as waiting, so that it does not look like a slow step."""
        time_split = self.schedule.time
        now = self.clock()
        time_split.block(began)
        time_split.note_wait(now - began)
        time_split.unblock(now)

    def note_step(self, optimizer_settings: Sequence[float]) -> None:
        """Record that the script has trained a step, for the timing, the shared data and the job's health checks.

        Bindings call this instead of `note_training`. `optimizer_settings` has the learning rate, betas and weight
        decay of each parameter group, and may be empty.
        """
        self.note_training()
        steps = self.steps
        time_split = self.schedule.time
        balancer = self.schedule.balancer

        self._checks.note_step(steps, optimizer_settings)

        # The settings begin with the first group's learning rate and beta1.
        if optimizer_settings:
            self.schedule.note_optimizer(*optimizer_settings[:2])

        if self._ledger is not None:
            self._ledger.time_step(self.clock())
        if balancer is not None:
            job_seconds = time_split.training_seconds + time_split.blocked_seconds
            self._checks.note_duration(
                time_split.seconds_in_step(self.clock()), self.schedule.config.is_common_step(steps), job_seconds
            )

    def take_step(self, arrays: Arrays) -> StepResult:
        """Run `step` on `arrays` in place, and return what has happened in it.

        The new step count is also reported to the scheduler, for workers that wait to finish.
        """
        # The others may have finished before the scheduler heard of this joiner. Check that once, at its first round.
        if self._may_be_overlooked and not self._catch_up.is_behind and any(self._partition.due()):
            self._may_be_overlooked = False
            self._catch_up.notice_missed_finish(self.steps)

        # Report the step before it is taken, since its round may wait for a worker that wants to finish.
        if not self._catch_up.is_behind:
            self.kvstore.participation.step = self.schedule.next_step(self.steps)

        # Training continues, so any earlier `finish` or exception no longer counts.
        self.departure.finishes = 0
        self._has_asked = False
        self.kvstore.participation.raised_at = None

        syncs = self.syncs_next
        writes = syncs and self.writes_next
        if syncs:
            self._before_round(writes)
        catch_ups, times_left_out = self.catch_ups, self.times_left_out
        self.step(arrays)

        # Report the real step count, which differs from the expected one if the worker has caught up.
        self.kvstore.participation.step = self.steps
        return StepResult(
            has_written=writes,
            has_caught_up=self.catch_ups > catch_ups,
            was_left_out=self.times_left_out > times_left_out,
        )

    def leave_unchanged(self, names: Container[Key]) -> None:
        """Tell the rounds that the arrays with these `names` are no longer trained, and that all others are."""
        self.frozen = names

    def note_exception(self) -> None:
        """Record the time at which an exception has ended the loop, unless `finish` was already called.

        The monotonic time is stored in the store's `participation.raised_at`. Nothing is sent or raised here.

        The scheduler reads that time in `server/scheduler/busy.py`.
        """
        if not self.departure.finishes:
            self.kvstore.participation.raised_at = monotonic()

    def stand_by(self, idle_step: Callable[[], bool]) -> None:
        """Count idle steps while this worker is on standby, until one of them applies the result of a round.

        It also returns when the standby ends, and at once if the worker is not on standby.

        `idle_step` takes one step, and returns whether it has applied a result.
        """
        with self.schedule.idling():
            has_result = False
            while self.schedule.stands_by and not has_result:
                has_result = idle_step()

    def reach_last_step(self, arrays: Arrays, idle_step: Callable[[], object], stops_others: bool) -> None:
        """Count idle steps until this worker has reached the furthest worker's step. `finish` has to follow.

        The worker first catches up if it is behind. It logs it if its loop has ended before another worker's.

        Args:
            arrays: The weights, which catching up overwrites.
            idle_step: Takes one step without training.
            stops_others: Whether to ask workers that are still training to stop after their next round, instead of
                waiting for their loops to end.
        """
        if stopping_ranks := [rank for rank, stops in self._facts.received(Fact.STOP).items() if stops]:
            log.info("the job stops at step %d, because worker %d has ended its loop", self.steps, stopping_ranks[0])

        self.catch_up(arrays)
        self._stops_others = stops_others
        schedule = self.schedule
        target_step = self.steps

        # Idle up to the target, then ask the scheduler for the furthest step. Stop when no worker is further.
        while self.kvstore.num_slots > 1:
            with schedule.idling():
                while schedule.steps < max(target_step, schedule.common_step()):
                    idle_step()

            # `_has_asked` is already set if `finish` is repeated after Ctrl-C.
            if self._others_have_finished or self._has_asked:
                break
            self._has_asked = True
            target_step = self.departure.wait_for_furthest_step(schedule.steps, f"finish {self.departure.finishes + 1}")
            if target_step == schedule.steps:
                break

            if not self._is_early:
                self._is_early = True
                action = "asks the others to stop after their next round"
                if not stops_others:
                    action = "waits for the others to end theirs"
                log.info("worker %d has ended its loop at step %d, and %s", self.kvstore.rank, self.steps, action)

            # Idle up to the next round. A worker that only followed the heartbeats could be late for every round.
            if self._catch_up.round_deadline is not None:
                target_step = schedule.grid.next_start(target_step - 1)

        self._is_early = False

    @property
    def _others_have_finished(self) -> bool:
        """Whether this worker has caught up with others that have called `finish`, and has yet to call it."""
        return self._catch_up.entered_at_finish and not self.departure.finishes

    def _forget_finish(self) -> None:
        """Clear all state of an earlier or unfinished `finish`, in this engine and in `departure`.

        That resets the count of finishes, and withdraws the step and the exception time that this worker reports.
        """
        self._is_early = self._has_asked = False
        self.departure.forget_finish()

    def _start_rounds(self, fragments: list[Fragment], weights: Mapping[Key, Any], is_final: bool = False) -> None:
        """Start the rounds as `Engine` does, and register their handles with `departure`, even after an error."""
        try:
            super()._start_rounds(fragments, weights, is_final)
        finally:
            pending_rounds = [fragment.pending for fragment in fragments if fragment.pending is not None]
            self.departure.exchanges.update(pending.handle for pending in pending_rounds if pending.handle is not None)

    def finish(self, arrays: Arrays) -> Arrays:
        """Run the final round, count the finish, and run the final checks of the loss and the trained samples.

        Returns:
            The merged arrays.
        """
        self._before_round(writes=True)
        arrays = super().finish(arrays)

        # The finish is complete, so withdraw this worker's question, exception time and request to stop.
        self.departure.finishes = self.departure.finishes + 1
        self._has_asked = False
        self.kvstore.participation.raised_at = None
        self._facts.clear(Fact.STOP)

        # The tally counts the samples that the job has trained on. Only a job with shared data has one.
        ledger = self._ledger
        if ledger is not None:
            ledger.time_finish(self.clock())
        self.kvstore.participation.tally = tally = ledger.tally() if ledger else None
        self.kvstore.participation.answers_for_tally = self._checks.is_speaker
        self._checks.after_finish(tally, ledger.samples_per_step() if ledger else 0.0)
        return arrays

    def _before_round(self, writes: bool) -> None:
        """Update the planned last step, and the facts and checks that the next round's piggybacks carry.

        `writes` says that a round will end, which invalidates the cached byte counts.
        """
        if writes:
            self._byte_counts = None
        if self._ledger is not None and (plan := self._ledger.plan) is not None:
            self._planned_end = plan.end

        # These are the norms of the previous round, so no device has to be waited for.
        fragments = [fragment for fragment in self._partition if fragment.global_weights]
        norm = math.hypot(*(fragment.sent_norm for fragment in fragments))
        steps = min((fragment.sent_steps for fragment in fragments), default=0)
        self._checks.note_update(norm, steps, self.settings.outlier_factor)

        # *Facts* are the columns of a small table that every round carries to all workers.
        self._facts.compare_idle_times(self.schedule.time)
        self._facts.set(Fact.STOP, self._is_early and self._stops_others)

    # Other weights, and other runs

    @contextmanager
    def equalizing(self, arrays: Arrays) -> Iterator[dict[Any, NDArray]]:
        """Enclose the binding's own broadcast of `arrays`, and afterwards renew their unsent external updates.

        The context manager yields copies, in the job's dtypes, of the arrays that have another dtype. Broadcast those
        copies instead, or the workers would round differently.
        """
        yield self._partition.in_job_dtypes(arrays)
        self._partition.renew_external_updates(arrays)

    def rebind(self, arrays: Arrays, ends_run: bool = False) -> Arrays:
        """Train this set of arrays from now on, as `Engine.rebind` does, and record their keys in `departure`.

        `ends_run` says that `finish` or `restart` follows. If all progress is merged, arrays that have only changed
        their dtype are then accepted without a broadcast.
        """
        # PEFT loads the best adapters as float32 on some machines only, which would wait in a broadcast for the others.
        if ends_run and self.is_merged:
            self._partition.accept_casts(arrays)
        arrays = super().rebind(arrays)
        self.departure.trained_keys.update(self._partition.templates)
        return arrays

    def load_state_dict(self, state: Arrays) -> None:
        """Load the state as `Engine` does, after clearing the finish state. The cached byte counts are dropped."""
        self._forget_finish()
        super().load_state_dict(state)
        self._byte_counts = None

    def restart(self, arrays: Arrays, steps: int) -> Arrays:
        """Release keys that are no longer trained, and restart as `Engine` does. Return the arrays to continue from.

        `departure` and the shared data's piggyback are then connected to the new schedule.
        """
        self._forget_finish()
        self.release_keys()
        arrays = super().restart(arrays, steps)

        self.departure.schedule = self.schedule
        self.departure.catch_up = self._catch_up
        self._byte_counts = None
        self._may_be_overlooked = self._catch_up.is_behind
        if self._ledger is not None:
            self._ledger.after_restart(self.schedule)
        return arrays

    def release_keys(self) -> dict[Key, NDArray]:
        """Empty the store's keys that are no longer trained, and return their empty values.

        It waits for the rounds in flight, and then broadcasts an empty array for each such key.

        All ranks must call this.
        """
        self._partition.join()
        return self.departure.release_keys(keep=self._partition.templates)


def _count_bytes(store: KVStore) -> dict[str, int]:
    """Return the store's raw, sent and pulled byte counts without the piggybacks' keys.

    `LocalSteps.stats` reports only the traffic of the model.
    """
    stats = store.stats()
    piggyback_counts = [counts for key, counts in stats["keys"].items() if is_piggyback_key(key)]
    return {
        name: stats["total"][name] - sum(counts_of_key.get(name, 0) for counts_of_key in piggyback_counts)
        for name in _BYTE_COUNTERS
    }
