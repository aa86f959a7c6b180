"""`BoundLocalSteps`: the array class as a binding uses it, which also controls the optimizer, the data and the loop."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

from kvstore.local_steps.arrays import read, write
from kvstore.local_steps.diloco import LocalSteps
from kvstore.local_steps.resume.run_order import CurrentRun, current_run
from kvstore.local_steps.rounds.precision import in_job_dtype, with_same_progress
from kvstore.local_steps.run import Phase
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.timing.balance import Balancer
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.shared_types import Key
from kvstore.values.arrays import describe, host_view
from kvstore.values.dtypes import NDArray


class BoundLocalSteps(LocalSteps):
    """Attributes:
        ledger: that of the shared data, if there is one.
        intervals: no straggler skips a multiple of one of these.
    """  # fmt: skip

    _scales_by_default = True

    def __init__(self, *args: Any, balance: bool | None, **settings: Any) -> None:
        super().__init__(*args, balance=bool(balance), **settings)
        self.ledger: LedgerPiggyback | None = None
        self.intervals: set[float] = set()
        self._balances_by_default = balance is None and self._schedule.length_adapts and self.kvstore.num_workers > 1
        self._job_runs_loop = False
        self._may_skip = balance is not None
        self._set_up_balance()

    @property
    def schedule(self) -> Schedule:
        return self._schedule

    @property
    def may_divide(self) -> bool:
        """Whether the settings let a job divide its accumulation."""
        return self._settings.follows_diversity

    def share_samples(self, size: int, seed: int, job_runs_loop: bool) -> None:
        """Divide the data. All ranks call it, before their first step.

        `job_runs_loop`: the job ends the script's loop, which has no collectives with other workers. So it does not
        matter to that loop how many steps it takes.
        """
        ledger = LedgerPiggyback(self.kvstore, size, seed, self._schedule)
        if job_runs_loop and self._schedule.length_adapts:
            balances = self._balances_by_default or self._schedule.balancer is not None
            self.kvstore.group.check_settings("LocalSteps with shared data", {"balance": balances})
        self.attach(ledger)
        self.ledger, self._job_runs_loop = ledger, job_runs_loop
        self._set_up_balance()

    def allow_skipping(self) -> None:
        """The script misses nothing if a straggler visits only the multiples of `intervals`."""
        self._may_skip = True
        self._set_up_balance()

    def restart(self, arrays: Mapping[Any, Any], steps: int = 0) -> Mapping[Any, Any]:
        earlier = self._schedule.auto_scale
        start = super().restart(arrays, steps)
        if earlier is not None and self._schedule.auto_scale is not None:
            self._schedule.auto_scale.inner_obstacle = earlier.inner_obstacle
        if self.ledger is not None:
            self.ledger.schedule = self._schedule
            self.ledger.start_division()
        self._set_up_balance()
        return start

    def before_restore(self) -> None:
        """The store has got the `user_state` of a binding's checkpoint. All ranks call it."""
        self._follow_loaded_agreement()

    def after_restore(self) -> None:
        """The store has loaded the servers' part of a binding's checkpoint. All ranks call it."""
        self._follow_loaded_optimizer()

    def in_job_dtypes(self, arrays: Mapping[Any, Any]) -> dict[Any, NDArray]:
        """Return converted copies of the arrays whose dtype is not the job's. No round may be in flight."""
        global_weights, own = self._fragments.global_weights(), self._fragments.templates
        differing = {key: array for key, array in arrays.items() if own[key].dtype != global_weights[key].dtype}
        return {key: in_job_dtype(array, global_weights[key]) for key, array in read(differing)}

    def convert_restored(self, arrays: Mapping[Any, Any], saved: Mapping[Any, Any]) -> None:
        """After `load_state_dict`, the arrays have got the `saved` values. Correct those that had another dtype."""
        if self._phase is not Phase.RESUMING:
            return
        own, converted = self._fragments.templates, {}
        for fragment in self._fragments:
            for key, start in fragment.global_weights.items():
                if fragment.origin(key) is start and describe(saved[key], key).dtype != own[key].dtype:
                    converted[key] = with_same_progress(host_view(saved[key], key), start, own[key].dtype)
        write(arrays, converted.items())

    def accept_casts(self, arrays: Mapping[Any, Any]) -> None:
        """If all progress has been merged, follow changes of dtype without the other workers, unlike `rebind`."""
        if self._synced and not any(fragment.pending for fragment in self._fragments):
            self._fragments.accept_casts(arrays)

    def after_equalize(self, arrays: Mapping[Any, Any]) -> None:
        """Another worker's weights may have replaced the external updates that this one has yet to send."""
        unsent = {key: arrays[key] for fragment in self._fragments for key in fragment.external_updates}
        self._fragments.add_external_updates(unsent)

    def catch_up(self, arrays: Mapping[Any, Any]) -> None:
        """Continue from the job's weights and step count, if this worker is behind."""
        self._catch_up_if_behind(arrays)

    def before_round(self, frozen: Container[Key]) -> None:
        self.frozen = frozen
        if self.ledger is not None and self.ledger.reader.ledger.plan is not None:
            self._advisor.last_step = self.ledger.reader.ledger.plan.end

    def _choose_run(self, name: str | None) -> CurrentRun:
        """A binding has begun the run already, if it reads the checkpoint before it creates this object."""
        return current_run(self.kvstore) or super()._choose_run(name)

    def _set_up_balance(self) -> None:
        kv, schedule = self.kvstore, self._schedule
        if schedule.balancer is None and self._balances_by_default and self._job_runs_loop:
            # Without a key of its own, so that checkpoints load with and without it.
            balancer = Balancer(kv.rank, kv.num_workers, schedule.time, key=None)
            schedule.balance_by(balancer)
            self._fragments.attach_balancer(balancer)
        if schedule.balancer is None:
            return
        # A worker on standby pushes a whole round early, which would start the deadline for the others.
        may_idle = self._job_runs_loop and self.round_deadline is None
        schedule.balancer.allows_standby = may_idle and (schedule.length_adapts or self._settings.auto_scale)
        schedule.balancer.intervals = self.intervals
        schedule.balancer.may_skip = self._may_skip
