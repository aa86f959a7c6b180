"""Keeps the learning-rate schedulers of a process at the job's step.

| scheduler | is set | to |
|---|---|---|
| given to `share_data` | before each optimizer step | the job's progress |
| registered, and stepped in every training step | after the step count has jumped | the step count |
| registered, and stepped otherwise, as per epoch | in the round that follows a jump | where the other workers have it |

The step count jumps when a worker joins, resumes without its own state or was late, and under `balance`.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

import msgspec

from kvstore.bindings.torch.checkpoint.optimizer_kind import optimizer_in
from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.checkpoint.scheduler_chain import SchedulerChain
from kvstore.bindings.torch.edits.hooks import StepObserver, unwrap
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.optim.hooks import Action, OptimizerHooks
from kvstore.bindings.torch.local_steps.optim.schedule_reports import MAX_SCHEDULERS, SchedulerReport
from kvstore.bindings.torch.local_steps.worker.worker import LocalStepsWorker
from kvstore.errors import ConfigError, ParameterError
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

log = logging.getLogger("kvstore")

_OBSERVED_STEPS = 8
"""A driven scheduler is refused unless the script steps it in at least half of this many first steps.

A script may leave out the steps that its `GradScaler` skips.
"""


@dataclass
class _Entry:
    """One scheduler, with the observations of how the script steps it and whether it lags behind the job."""

    scheduler: LRScheduler
    chain: SchedulerChain
    position: Callable[[], int] | None = None
    """Returns the position for a scheduler that `Schedules.drive` controls."""
    per_epoch_remedy: str | None = None
    """The advice for a script that does not step this driven scheduler in every step. None turns the check off."""
    first_steps: list[bool] = field(default_factory=list)
    """Whether the script has stepped this driven scheduler, for each of the job's first steps."""
    stride: int = 1
    """How far one call of the script advances the scheduler."""
    steps_later: bool | None = None
    """Whether the script may step it after `local.step()`, up to the next optimizer step. None before the first."""
    first_step: int = 0
    """The step count at which its position was 0."""
    is_per_step: bool = False
    """Whether the script has stepped it in each of the last two training steps, or in the only one so far."""
    was_stepped: bool | None = None
    """Whether the script stepped it in the last training step. None before the first."""
    last_position: int = 0
    """The scheduler's position when it was last observed or moved."""
    is_stale: bool = False
    """Whether the worker has skipped steps for which it was not corrected."""
    followed_step: int = 0
    """The step of the last report by which the scheduler was corrected."""
    is_unknown_to_job: bool = False
    """Whether this worker has joined others whose last round had no position for this scheduler."""
    has_warned: bool = False

    def observe(self) -> None:
        """Note whether the script has stepped the scheduler since the last call, and update `is_per_step`.

        Call this once in each training step, after the script has had its turn to step the scheduler.
        """
        is_stepped = self.scheduler.last_epoch == self.last_position + self.stride
        self.is_per_step = is_stepped and self.was_stepped is not False
        self.was_stepped = is_stepped
        self.last_position = self.scheduler.last_epoch

    def check_is_per_step(self) -> None:
        """Note whether the script has stepped this driven scheduler, and raise ConfigError if it rarely does.

        The job would run through a schedule of epochs in as many steps. Call this once in each of the job's first
        steps, before the scheduler is moved.
        """
        if self.per_epoch_remedy is None or len(self.first_steps) == _OBSERVED_STEPS:
            return

        self.first_steps.append(self.scheduler.last_epoch != self.last_position)
        self.last_position = self.scheduler.last_epoch
        if len(self.first_steps) == _OBSERVED_STEPS and 2 * sum(self.first_steps) < _OBSERVED_STEPS:
            raise ConfigError(
                f"the job advances this {type(self.scheduler).__name__} with every optimizer step, but the script has "
                f"stepped it in only {sum(self.first_steps)} of its first {_OBSERVED_STEPS} steps. If it counts "
                f"epochs, {self.per_epoch_remedy}. Otherwise call its step() after each optimizer step"
            )

    def move_to(self, position: int) -> None:
        """Move the scheduler to `position`, without that counting as a step by the script."""
        self.chain.move_to({self.scheduler: position})
        self.last_position = self.scheduler.last_epoch

    def report(self, step: int) -> SchedulerReport:
        """Return the scheduler's current position and flags as a `SchedulerReport` for the round at `step`."""
        return SchedulerReport(step, self.scheduler.last_epoch, self.is_stale, self.is_per_step, self.first_step)

    def follow(self, of_job: SchedulerReport, own: SchedulerReport | None, last_jump: int) -> None:
        """Correct the scheduler by the job's report of a round. A report that was already followed is ignored.

        A scheduler that steps in every training step only takes over `first_step`. Any other moves to the reported
        position, plus its advance since this worker's report `own`. It stays stale if the step count has jumped, at
        `last_jump`, after the report.
        """
        if of_job.step == self.followed_step:
            return

        self.followed_step = of_job.step
        self.is_per_step = self.was_stepped = of_job.is_per_step
        self.first_step = of_job.first_step
        if of_job.is_per_step:
            return  # The step count gives the position.

        # With a delay, the script has continued since the report.
        since_report = 0
        if own is not None:
            since_report = self.scheduler.last_epoch - own.position
        self.move_to(of_job.position + since_report)
        self.is_stale = last_jump > of_job.step


class Schedules(StepObserver):
    """Keeps one process's learning-rate schedulers at the job's step, also when the step count jumps.

    Every process of a replica has one, and they all make the same calls.
    """

    def __init__(self, link: WorkerLink, hooks: OptimizerHooks) -> None:
        """Start without schedulers, and read the scheduler reports in the checkpoint that the job has resumed from.

        The leader shares those with its replica, so every process of the replica must call this.
        """
        self._link = link
        self._entries: dict[LRScheduler, _Entry] = {}
        self._hooks = hooks
        self._step_jumps = 0
        """How many of the worker's `step_jumps` this object has already handled."""
        self._last_jump: int | None = None
        """The step count after the last jump."""
        self._has_stepped = False
        self._is_from_start = False
        """Whether this process has trained since the job's step 0, without joining or catching up."""
        self._has_new_step = False
        """Whether `local.step()` was called since the last optimizer step."""

        store = link.layout.store
        recorded = link.replica.leader_value(store and store.checkpoints.library_state.schedulers)
        self._recorded = msgspec.json.decode(recorded or "[]", type=list[SchedulerReport])
        """The reports in the checkpoint that the job has resumed from."""

    @contextmanager
    def registering(self, stateful_objects: Iterable[object]) -> Iterator[None]:
        """Enclose the registration of these objects, in which the schedulers among them may load a checkpoint.

        Afterwards, a scheduler that has loaded nothing, or belongs to a worker that has skipped steps, is moved to the
        position that the job's checkpoint records. All keep the script's step counts, such as `T_max`.
        """
        entries = [self._entry(scheduler) for scheduler in filter(is_schedule, stateful_objects)]
        positions_before = [entry.scheduler.last_epoch for entry in entries]
        yield

        if not self._has_stepped:
            for chain in {entry.chain for entry in self._entries.values()}:
                chain.keep_lengths()

        # An unhandled jump of the step count means that this worker has skipped steps, as a joiner has.
        is_new_to_job = self._link.status.step_jumps > self._step_jumps
        for entry, position_before in zip(entries, positions_before, strict=True):
            entry.last_position = entry.scheduler.last_epoch
            loaded_nothing = entry.last_position == position_before and self._link.steps > 0

            # The checkpoint's reports are matched to the schedulers by the order of registration.
            recorded_reports = dict(zip(self._entries, self._recorded, strict=False))
            recorded = recorded_reports.get(entry.scheduler)
            if recorded is not None and (is_new_to_job or loaded_nothing):
                # The first step of a resumed job counts, so its learning rate must not wait for an observation.
                entry.is_stale = True
                entry.follow(recorded, None, self._link.steps)
                self._catch_up(entry)
            elif not is_new_to_job:
                entry.first_step = self._link.steps - entry.last_position // entry.stride

    def describe(self, scheduler: LRScheduler, stride: int, steps_later: bool) -> None:
        """Declare how a framework steps `scheduler`. Call this before the scheduler is registered.

        Args:
            scheduler: The scheduler to track.
            stride: How far one call of the script advances it.
            steps_later: Whether it may be stepped after `local.step()`, up to the next optimizer step.
        """
        entry = self._entry(scheduler)
        entry.stride = stride
        entry.steps_later = steps_later

    def drive(self, scheduler: LRScheduler, position: Callable[[], int], per_epoch_remedy: str | None = None) -> None:
        """Set `scheduler` to `position()` now and before each step of its optimizer, whatever the script does.

        With `per_epoch_remedy`, the script has to step it in every step too, or an early optimizer step raises
        `ConfigError` with that advice. A framework that steps the scheduler itself needs no such check.

        Raises `ParameterError` if that optimizer is not one of `torch.optim`.
        """
        self.observe(scheduler.optimizer)
        entry = self._entry(scheduler)
        entry.position = position
        entry.per_epoch_remedy = per_epoch_remedy
        entry.move_to(position())

    def observe(self, optimizer: Optimizer) -> None:
        """Run `before_step` in each step of `optimizer`. Raises `ParameterError` if it is not one of `torch.optim`."""
        self._hooks.observe(Action.SCHEDULES, self, optimizer)

    def before_local_step(self, is_round: bool) -> None:
        """Observe the schedulers that the script steps before `local.step()`, and report all positions at a round.

        The first call also finds out on which side of `local.step()` the script steps each scheduler.

        Raises `ConfigError` before a round if this worker has joined with a scheduler whose position nobody can tell.
        """
        for entry in self._registered_only():
            if entry.steps_later is None:
                # A scheduler that has not moved by the first `local.step()` may be stepped after it.
                entry.steps_later = entry.scheduler.last_epoch == entry.last_position
            if not entry.steps_later:
                entry.observe()
            if is_round and entry.is_unknown_to_job and entry.is_stale and not entry.is_per_step:
                raise ConfigError(
                    f"worker {self._link.placement.rank} cannot join the job, since it would train at a wrong learning "
                    f"rate: its {type(entry.scheduler).__name__} does not step with each local.step(), and no other "
                    f"worker reports its position. Register the same schedulers, at most {MAX_SCHEDULERS}, on all "
                    "workers"
                )
        if is_round and self._entries:
            self._send_reports()

    def after_local_step(self, steps_before: int, is_round: bool) -> None:
        """Mark the schedulers as stale if the step count has jumped, and correct the stale ones where possible.

        `steps_before` is the step count before this step. After a round, the other workers' reports are used, which is
        a collective of the replica.
        """
        link = self._link
        has_jumped = link.status.step_jumps > self._step_jumps or link.steps != steps_before + 1
        self._step_jumps = link.status.step_jumps
        began_at_start = self._is_from_start if self._has_stepped else steps_before == 0
        self._is_from_start = began_at_start and not self._step_jumps
        self._has_stepped = self._has_new_step = True

        if has_jumped:
            self._last_jump = link.steps
            for entry in self._registered_only():
                entry.is_stale = True
        # The condition is the same in all processes of the replica, whatever they do with their schedulers.
        if is_round and self._last_jump is not None and self._registered_only():
            self._follow_reports(self._last_jump)

        # The schedulers that the script steps later are corrected in `before_update`.
        for entry in self._registered_only():
            if not entry.steps_later:
                self._catch_up(entry)

    def rebase(self) -> None:
        """Take the schedulers' present positions as the correct ones for the present step count.

        This resets each entry's `last_position` and `first_step`. No scheduler moves.
        """
        for entry in self._entries.values():
            entry.last_position = entry.scheduler.last_epoch
            entry.first_step = self._link.steps - entry.last_position // entry.stride

    def positions(self) -> list[int]:
        """Return each scheduler's `last_epoch` divided by its stride, which is how often the script has stepped it.

        The list is in the order in which the schedulers were added, and includes driven ones.
        """
        return [entry.scheduler.last_epoch // entry.stride for entry in self._entries.values()]

    def adopt(self, positions: Sequence[int]) -> None:
        """Move the schedulers, except driven ones, to another replica's `positions` after loading its checkpoint."""
        for entry, position in zip(self._entries.values(), positions, strict=False):
            if entry.position is None:
                entry.chain.move_to({entry.scheduler: position * entry.stride})
        self.rebase()

    def recompute(self, optimizer: Optimizer, base_rates: Sequence[float] | None = None) -> None:
        """Recompute the learning rates of the schedulers of `optimizer`, from new `base_rates` if they are given."""
        for chain in {entry.chain for entry in self._entries.values()}:
            if optimizer_in(chain.optimizer) is optimizer:
                chain.recompute(base_rates)

    def before_update(self) -> None:
        """Observe and correct the schedulers that the script steps after `local.step()`, once for each step.

        Call this when the next training step is about to change the weights. The script has stepped all schedulers by
        then.
        """
        if self._has_new_step:
            self._has_new_step = False
            for entry in self._registered_only():
                if entry.steps_later:
                    entry.observe()
                    self._catch_up(entry)

            # Only the first steps tell, since a script may stop stepping a scheduler once its warm-up has ended.
            for entry in self._entries.values() if self._is_from_start else ():
                entry.check_is_per_step()

    def before_step(self, optimizer: Optimizer) -> None:
        """Run `before_update`, and move the schedulers of `optimizer` that `drive` controls to their positions.

        `OptimizerHooks` calls it.
        """
        self.before_update()

        # The schedulers of one optimizer share a chain, which moves them together.
        positions = {}
        chain = None
        for entry in self._entries.values():
            if entry.position is not None and unwrap(entry.chain.optimizer) is optimizer:
                positions[entry.scheduler] = entry.position()
                chain = entry.chain
        if chain is not None:
            chain.move_to(positions)
        for scheduler in positions:
            self._entries[scheduler].last_position = scheduler.last_epoch

    def _entry(self, scheduler: LRScheduler) -> _Entry:
        """Return the entry of `scheduler`. A new one joins its optimizer's chain, and that optimizer is hooked."""
        if scheduler not in self._entries:
            # The schedulers of one optimizer share a chain.
            chains = (entry.chain for entry in self._entries.values())
            chain = next((chain for chain in chains if chain.optimizer is scheduler.optimizer), None)
            if chain is None:
                chain = SchedulerChain(scheduler.optimizer)
            chain.add(scheduler, is_resumed=self._link.steps > 0 and not self._has_stepped)
            self._entries[scheduler] = _Entry(scheduler, chain)

            # A script's own optimizer class has no hooks, so the binding calls `before_update` instead.
            with suppress(ParameterError):
                self.observe(scheduler.optimizer)
        return self._entries[scheduler]

    def _registered_only(self) -> list[_Entry]:
        """Return the entries of the schedulers that the script steps itself, without those that `drive` controls."""
        return [entry for entry in self._entries.values() if entry.position is None]

    def _catch_up(self, entry: _Entry) -> None:
        """Move a stale scheduler that steps in every training step to the position for the job's step count.

        Call this once the script has had its turn to step the scheduler for the last training step.
        """
        if entry.is_stale and entry.is_per_step:
            entry.move_to((self._link.steps - entry.first_step) * entry.stride)
            entry.is_stale = False

    def _send_reports(self) -> None:
        """In a worker, put the schedulers' positions into the next round's table and into the checkpoint state."""
        worker = self._link.worker
        if worker is None:
            return

        # The current step is not counted yet, so the round is at the next step count.
        reports = [entry.report(self._link.steps + 1) for entry in self._entries.values()]
        worker.schedule_reports.send(reports)
        worker.kvstore.checkpoints.library_state.schedulers = json.dumps(reports)

    def _follow_reports(self, last_jump: int) -> None:
        """Correct the stale schedulers by the last round's reports, and warn about those that may remain behind.

        This is a collective of the replica.
        """
        # Only a worker receives the reports, so the leader passes them to its followers.
        worker = self._link.worker
        indices = range(len(self._entries))
        received, has_joined = self._link.replica.leader_value(
            worker and (list(map(worker.schedule_reports.received, indices)), _has_joined_after_a_round(worker))
        )
        pairs = msgspec.convert(received, list[tuple[SchedulerReport | None, SchedulerReport | None]])

        # If no worker is up to date, nothing tells where a scheduler belongs that does not step in every step.
        for entry, (job_report, own_report) in zip(self._entries.values(), pairs, strict=False):
            if not entry.is_stale or entry.position is not None:
                continue
            entry.is_unknown_to_job = has_joined and job_report is None and not entry.followed_step
            if entry.is_unknown_to_job:
                continue  # Only the next steps show whether the step count gives its position.
            if job_report is not None:
                entry.follow(job_report, own_report, last_jump)
            if not entry.is_per_step and (job_report is None or job_report.is_stale):
                self._warn(entry)

    def _warn(self, entry: _Entry) -> None:
        """Warn once that the scheduler of `entry` may be behind the job, if its position is below the step count."""
        if entry.has_warned or entry.scheduler.last_epoch >= self._link.steps:
            return
        entry.has_warned = True
        log.warning(
            "worker %d continues at the job's step %d, but its %s is at step %d of its own and may be behind: it does "
            "not step with each local.step(), and no worker that has taken all steps has reported its position",
            self._link.placement.rank,
            self._link.steps,
            type(entry.scheduler).__name__,
            entry.scheduler.last_epoch,
        )


def _has_joined_after_a_round(worker: LocalStepsWorker) -> bool:
    """Return whether `worker` has joined other workers that had completed a round, and so had sent their reports."""
    store = worker.kvstore
    return store.participation.first_step is not None and len(store.workers) > 1 and bool(worker.checks.result.any())
