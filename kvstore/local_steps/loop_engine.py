"""`LoopEngine`: the interface through which a binding that follows the script's training loop uses an `Engine`.

Bindings use only its methods and plain values. `tests/test_layout.py` checks that they do not access its components.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from time import monotonic
from typing import Any

import msgspec

from kvstore.local_steps.arrays import Arrays
from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.local_steps.checks.piggyback import JobChecks
from kvstore.local_steps.engine import Engine
from kvstore.local_steps.resume.run_order import CurrentRun
from kvstore.local_steps.rounds.facts import Fact, RoundFacts
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.script_loop import ScriptLoop
from kvstore.local_steps.settings import Settings
from kvstore.piggyback import Piggyback
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")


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
    """An `Engine` with a `ScriptLoop`, and with the calls by which a binding describes the loop and reads the state.

    It overrides nothing: steps, rounds, `finish` and `restart` are those of `Engine`.

    Attributes:
        departure: Ends the run together with the other workers, also after this engine has been freed.
    """

    _loop: ScriptLoop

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
        self._loop = ScriptLoop(kv, self.run, facts, checks)
        self.departure = self._loop.departure

        # A resume without this worker's own saved state counts as one jump of the step count.
        self._earlier_step_jumps = int(kv.checkpoints.start.lacks_own_state)

    # The script's loop and its data

    def visit_multiples(self, interval: float) -> None:
        """Require that stragglers do not skip the step counts that are multiples of `interval`.

        `interval` is a number of steps or, if it is below 1, a fraction of the job's steps.
        """
        self.run.schedule.reconfigure(intervals=self.run.schedule.config.intervals | {interval})

    def allow_skipping(self, is_allowed: bool = True) -> None:
        """Set whether a straggler may skip step counts, except the multiples that were passed to `visit_multiples`.

        Allow it if the script misses nothing at the other step counts. While any worker forbids it, none skips.
        """
        self.run.schedule.reconfigure(allows_skipping=is_allowed)

    def note_obstacle(self, reason: str | None) -> None:
        """Record why `auto_scale` cannot be applied to the inner optimizer, or None if it can.

        While there is a reason, the servers do not scale the outer optimizer either.
        """
        if reason != self.run.schedule.config.inner_obstacle:  # Bindings call this in every step.
            self.run.schedule.reconfigure(inner_obstacle=reason)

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
        if divides:
            replace(self.run.schedule.config.settings, divide_accumulation=True).check_codec()
        return self._loop.share_samples(self.run, size, seed, job_runs_loop)

    def attach(self, *piggybacks: Piggyback) -> None:
        """Send these piggybacks with the rounds. All ranks must call this before their first step."""
        self.run.attach(*piggybacks)

    # The state

    def status(self) -> EngineStatus:
        """Return the worker's current `EngineStatus`."""
        schedule = self.run.schedule
        figures = self._loop.store_figures(schedule.is_at_round)
        return EngineStatus(
            steps=schedule.steps,
            next_step=schedule.next_step(schedule.steps),
            syncs_next=self.syncs_next,
            last_round=schedule.grid.last_start(schedule.steps),
            sync_every=schedule.length,
            rounds=figures.rounds,
            step_jumps=self._earlier_step_jumps + self.catch_ups,
            byte_counts=figures.byte_counts,
            straggler_seconds=schedule.time.straggler_seconds,
            workers=figures.workers,
            should_stop=bool(self._loop.facts.result[:, Fact.STOP].any()) or self.departure.others_have_finished,
            stands_by=schedule.stands_by,
            shares_may_change=schedule.config.shares_may_change,
            scaling=schedule.scaling if schedule.config.has_auto_scale else None,
        )

    @property
    def steps(self) -> int:
        """The current step count."""
        return self.run.steps

    @property
    def syncs_next(self) -> bool:
        """Whether the next step begins or ends a round, or catches up with the job."""
        return self.run.syncs_next

    @property
    def writes_next(self) -> bool:
        """Whether the next step may write the weights, because it ends a round or catches up with the job."""
        return self.run.writes_next

    @property
    def is_merged(self) -> bool:
        """Whether all workers had the same weights after the last `take_step` or `finish`."""
        return self.run.is_merged

    @property
    def is_at_round(self) -> bool:
        """Whether the last step has begun a round of the first fragment, which carries the piggybacks."""
        return self.run.schedule.is_at_round

    @property
    def sends_tables_next(self) -> bool:
        """Whether the next step begins a round of the first fragment, which carries the piggybacks."""
        starts, _ = self.run.schedule.due(fragment=0, is_pending=False)
        return starts

    @property
    def common_steps(self) -> int | None:
        """The step count, or None under `balance`, where workers that save together are at different counts."""
        return None if self.run.schedule.balancer else self.steps

    @property
    def is_straggler(self) -> bool:
        """Whether this worker takes fewer than half of the steps of the current round."""
        return 2 * self.run.schedule.own_steps < self.run.schedule.length

    # Steps

    def in_round(self) -> AbstractContextManager[None]:
        """Return a context manager whose time counts as round overhead, for the binding's part of a round.

        `sync_every="auto"` would otherwise count that time as training.
        """
        return self.run.schedule.time.blocking(self.clock)

    def note_pause(self, began: float) -> None:
        """Count the time since `began`, a reading of `clock`, as waiting, so that it does not look like a slow step."""
        time_split = self.run.schedule.time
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
        config = self.run.schedule.config
        time_split = self.run.schedule.time

        self._loop.checks.note_step(steps, optimizer_settings)

        # The settings begin with the first group's learning rate and beta1.
        if optimizer_settings:
            self.run.schedule.note_optimizer(*optimizer_settings[:2])

        if self._loop.ledger is not None:
            self._loop.ledger.time_step(self.clock())
        if config.balances:
            job_seconds = time_split.training_seconds + time_split.blocked_seconds
            self._loop.checks.note_duration(
                time_split.seconds_in_step(self.clock()), config.is_common_step(steps), job_seconds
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
        with self.run.schedule.idling():
            has_result = False
            while self.run.schedule.stands_by and not has_result:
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
        if stopping_ranks := [rank for rank, stops in self._loop.facts.received(Fact.STOP).items() if stops]:
            log.info("the job stops at step %d, because worker %d has ended its loop", self.steps, stopping_ranks[0])

        self.catch_up(arrays)
        self.departure.reach_last_step(idle_step, stops_others)

    # Weights and state that do not come from training. `RunState` describes the methods of the same names.

    def has_uncounted_update(self, arrays: Arrays) -> bool:
        """Return whether `arrays` have changed since a round sent all progress, although no step was counted."""
        return self.run.has_uncounted_update(arrays)

    def set_weights(self, arrays: Arrays) -> None:
        """Record `arrays`, which may be a subset of the model, as external updates of the global weights."""
        self.run.set_weights(arrays)

    @contextmanager
    def equalizing(self, arrays: Arrays) -> Iterator[dict[Any, NDArray]]:
        """Enclose the binding's own broadcast of `arrays`, and afterwards renew their unsent external updates.

        The context manager yields copies, in the job's dtypes, of the arrays that have another dtype. Broadcast those
        copies instead, or the workers would round differently.
        """
        yield self.run.partition.in_job_dtypes(arrays)
        self.run.partition.renew_external_updates(arrays)

    def rebind(self, arrays: Arrays, ends_run: bool = False) -> Arrays:
        """Train this set of arrays from now on, and return them with rank 0's values in the new or changed ones.

        All ranks must call this. `ends_run` says that `finish` or `restart` follows. If all progress is merged, arrays
        that have only changed their dtype are then accepted without a broadcast.
        """
        # PEFT loads the best adapters as float32 on some machines only, which would wait in a broadcast for the others.
        if ends_run and self.is_merged:
            self.run.partition.accept_casts(arrays)
        arrays = self.run.rebind(arrays)
        self.departure.follow(self.run)
        return arrays

    def release_keys(self) -> dict[Key, NDArray]:
        """Empty the store's keys that are no longer trained, and return their empty values.

        It waits for the rounds in flight, and then broadcasts an empty array for each such key.

        All ranks must call this.
        """
        self.run.partition.join()
        return self.departure.release_keys(keep=self.run.partition.templates)

    def state_dict(self) -> dict[str, Any]:
        """Wait for the rounds in flight, and return the step count and the pending rounds."""
        return self.run.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a result of `state_dict`, and forget any earlier `finish`."""
        self._loop.forget_position()
        self.run.load_state_dict(state)

    def convert_restored(self, arrays: Arrays, saved: Arrays) -> None:
        """Correct the restored `arrays` whose `saved` values had another dtype, after `load_state_dict`."""
        self.run.convert_restored(arrays, saved)

    def follow_checkpoint(self) -> None:
        """Adopt the round length and the outer optimizer that the store has loaded. All ranks must call this."""
        self.run.follow_checkpoint()
