"""`ReplicaSteps`: the part of `LocalSteps.step` and `finish` that every process of a replica runs."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial

from kvstore.bindings.torch.description.optimizer import Hyperparameters
from kvstore.bindings.torch.local_steps.checkpoint.replica import ReplicaCheckpoints
from kvstore.bindings.torch.local_steps.collectives import CollectiveWatch
from kvstore.bindings.torch.local_steps.data.samples import Samples
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.optim.inner_scaling import InnerScaling, is_adam
from kvstore.bindings.torch.local_steps.optim.optimizer_settings import OptimizerSettings
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.optim.schedules import Schedules
from kvstore.bindings.torch.local_steps.optim.step_counter import OptimizerStepCounter
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.worker.recovery import recover
from kvstore.bindings.torch.local_steps.worker.worker import LocalStepsWorker
from kvstore.bindings.torch.model.parameters import Parameters, is_sharded
from kvstore.group.description import Part, Subject
from kvstore.local_steps.auto_scale.rule import Scaling
from torch.profiler import record_function


class ReplicaSteps:
    """Runs the steps of one process around its worker's calls, and keeps schedulers and samples at the job's step.

    Attributes:
        samples: This process's part of the shared data, or None if the data is not shared.
        wait_seconds: The time spent in rounds.
        steps_taken: The steps that this process has taken, which may be fewer than the job's step count.
        just_resumed: Whether the job has resumed from a periodic checkpoint, and no other has been loaded since.
    """

    def __init__(
        self,
        layout: Layout,
        link: WorkerLink,
        parameters: Parameters,
        optimizers: InnerOptimizers,
        checkpoints: ReplicaCheckpoints,
    ) -> None:
        """Create the helpers that follow the optimizers and schedulers, and start the clock for the statistics.

        Every process must call this. If `auto_scale` is on, it also hooks the optimizers, to apply its factors.
        """
        self.samples: Samples | None = None
        self.schedules = Schedules(layout, link, optimizers.hooks)
        self.hyperparameters = Hyperparameters()
        self.hyperparameters.add(optimizers.given)
        self.settings = OptimizerSettings(layout.replica, link, self.schedules)
        self.settings.add(optimizers.given)

        self.optimizer_steps = OptimizerStepCounter(link, parameters, optimizers, layout.count)

        self.wait_seconds = 0.0
        self.steps_taken = 0
        self.clock = time.monotonic if link.worker is None else link.worker.engine.clock
        self.began = self.clock()

        self._layout = layout
        self._link = link
        self._parameters = parameters
        self._optimizers = optimizers
        self._checkpoints = checkpoints

        self.collective_watch = CollectiveWatch(layout.near_ranks)
        self.has_stepped = self.has_finished = False

        # A worker that has entered after round 0 has resumed or joined.
        self.just_resumed: bool = layout.replica.leader_value(layout.store is not None and layout.store.joined_at > 0)

        self.inner_scaling = InnerScaling(lambda: link.status.scaling or Scaling(), optimizers.hooks)
        self.scale_optimizers()

    def scale_optimizers(self) -> None:
        """Hook the given optimizers so that they apply the factors of `auto_scale`, unless that is off."""
        if self._link.status.scaling is not None:
            self.inner_scaling.add(self._optimizers.given)
            for optimizer in filter(is_adam, self._optimizers.given):
                self.schedules.observe(optimizer)

    def note_obstacle(self) -> None:
        """Tell the worker's engine why `auto_scale` cannot be applied to the optimizers known so far, or that it can.

        This does nothing in a follower, and involves no communication.
        """
        if self._link.worker is not None:
            self._link.worker.engine.note_obstacle(self.inner_scaling.obstacle)

    def _count_step(self) -> None:
        """Do the bookkeeping of one training step that precedes the worker's own step.

        This counts the step and its samples, restores unscaled optimizer settings, runs the checks of the first step,
        agrees on a checkpoint's optimizer settings if that is due, and reports the step to the engine.
        """
        self.steps_taken += 1

        # The script and the code below must see the optimizers' own settings, without the factors of `auto_scale`.
        self.inner_scaling.restore()
        self._optimizers.hooks.keep_innermost()
        self.note_obstacle()

        worker = self._link.worker
        if self.samples is not None:
            self.samples.count_step()

        if not self.has_stepped:
            self._before_first_step()
        self.settings.agree()

        if worker is not None:
            worker.engine.note_step(self.settings.values_to_compare())
        if self._link.process_edits is not None:
            self._link.process_edits.count_local_step()

    @property
    def has_registered_optimizer(self) -> bool:
        """Whether any registered object has `param_groups`."""
        return any(hasattr(stateful, "param_groups") for stateful in self._checkpoints.registered)

    @property
    def stands_by(self) -> bool:
        """Whether the replica is on standby, and the job has not been asked to stop."""
        return self._link.status.stands_by and not self._link.status.should_stop

    def stand_by(self) -> None:
        """Take part in the rounds without training, for as long as this replica would delay them.

        The schedulers then catch up with the step count.
        """
        steps_before = self._link.steps
        while self.stands_by:
            # One call for each round, so that no follower waits for longer than that.
            with self.round(self._link.steps) as worker:
                if worker is not None:
                    worker.schedule_reports.withdraw()
                    self._link.edits.detect()
                    worker.engine.stand_by(partial(self._idle_step, worker))

        # The schedulers see the whole standby as one long step.
        self.schedules.after_local_step(steps_before - 1, is_round=True)

    def finish(self, stops_others: bool) -> None:
        """Run the final round in all processes, and then make the workers' frozen parameters and buffers equal.

        `stops_others` asks workers that are still training to stop, instead of waiting for their loops to end.
        """
        if not self.has_stepped:
            self._link.run(self._check_finished_job)
        self.settings.agree()  # The other workers may be waiting in this collective.
        self.has_finished = True

        # Without an optimizer to observe, only the weights show whether the script has trained since its last step.
        may_have_trained = self.optimizer_steps.has_uncounted or not self._optimizers.given
        self.optimizer_steps.reset(is_round=True)

        with self.round(self._link.steps) as worker:
            if worker is not None:
                self._link.edits.detect()
                if may_have_trained and worker.has_uncounted_update():
                    self._idle_step(worker)
                worker.finish(partial(self._idle_step, worker), stops_others)
                self._link.edits.equalize()

    def take_step(self) -> None:
        """Count one training step, run the worker's step with any round that is due, and update the schedulers."""
        link = self._link
        self._count_step()
        steps_before = link.steps
        is_round = link.status.syncs_next  # Read it only now: counting the first step refreshes the status.
        self.optimizer_steps.reset(is_round)
        self.collective_watch.step(is_round)
        self.schedules.before_local_step(is_round)

        # A step without a round needs neither averaging within the replica nor a gathered model.
        if is_round:
            with self.round(steps_before + 1) as worker:
                if worker is not None:
                    with record_function("gradkv::detect_edits"):
                        link.edits.before_round()
                    self._round_step(worker)
        else:
            with link.call(between_rounds=True) as worker:
                if worker is not None:
                    link.edits.report_loaded_shards()
                    worker.step()

        self.schedules.after_local_step(steps_before, is_round)

    def _round_step(self, worker: LocalStepsWorker) -> bool:
        """Take a worker step that begins or ends a round, and return whether it has written the weights.

        Afterwards it updates the edit detection, and settles the periodic checkpoint if no late changes are expected.
        """
        has_written = worker.step()
        self._link.edits.after_round(has_written)
        worker.checkpoints.settle()
        return has_written

    def _idle_step(self, worker: LocalStepsWorker) -> bool:
        """Count a step in which the script does not run. Return whether it has written the weights."""
        if not worker.engine.syncs_next:
            return worker.step()
        self._link.edits.before_idle_round()
        return self._round_step(worker)

    def _before_first_step(self) -> None:
        """Run the one-time checks of the first step: optimizer settings, a resumed state, and unshared elastic data.

        It sets `has_stepped` in every process. The checks run in the worker, within a call of the link, and compare the
        optimizer's description with the job's.
        """
        self.has_stepped = True
        self.hyperparameters.add(self._optimizers.given)
        with self._link.call() as worker:
            if worker is not None:
                self._check_finished_job(worker)
                worker.description.compare(Subject.OPTIMIZER, self._describe_optimizer())
                has_state = self._checkpoints.has_loaded_given or self.has_registered_optimizer
                lacks_optimizer = self.just_resumed and bool(self._checkpoints.given) and not has_state
                worker.checkpoints.registered.note_first_step(lacks_optimizer)
                if self.just_resumed:
                    worker.before_resumed_step()
                worker.own_data.at_first_step(
                    self._optimizers.given, self._layout.replica.size, self.samples is not None
                )

    def _check_finished_job(self, worker: LocalStepsWorker) -> None:
        """Refuse changed optimizer settings if the job has resumed from a finished checkpoint with the same target."""
        if worker.kvstore.checkpoints.start.was_finished and self.samples is not None and self.samples.repeats_goal:
            worker.description.refuse_changed_optimizer(self._describe_optimizer())

    def _describe_optimizer(self) -> Part:
        """Return the hyperparameters to compare among workers, with the replica's processes and samples per step."""
        size = f"{self._layout.replica.size} processes"
        if self.samples is not None:
            size += f" of {self.samples.per_step} samples"
        return self.hyperparameters.describe(size)

    @contextmanager
    def round(self, step: int) -> Iterator[LocalStepsWorker | None]:
        """Enclose a round at `step` in every process of the replica, and yield the worker, or None in a follower.

        This extends `WorkerLink.call`. Before the call, it averages the replica's weights if they differ. After it,
        followers copy the data position, and recover if the replica was left out. The time counts as round overhead.
        """
        times_left_out = self._link.status.times_left_out
        worker = self._link.worker
        with ExitStack() as stack:
            if worker is not None:
                stack.enter_context(worker.engine.in_round())
            stack.callback(self._end_round, self.clock())

            if self._layout.has_followers:
                self._average_within_replica()
            samples_round = nullcontext() if self.samples is None else self.samples.round(step)
            with record_function("gradkv::round"), samples_round, self._link.call():
                yield worker

            was_left_out = self._link.status.times_left_out > times_left_out
            # The worker has recovered its own process, and those that hold its shards.
            if was_left_out and self._layout.is_follower and not self._layout.gathers_shards:
                recover(self._parameters, self._optimizers)

    def _end_round(self, began: float) -> None:
        """Add the time since `began` to `wait_seconds`."""
        self.wait_seconds += self.clock() - began

    def _average_within_replica(self) -> None:
        """Average the trained tensors that differ between the replica's processes.

        They differ if the script bypasses DDP or uses `no_sync`. Sharded tensors are skipped.
        """
        replicated = list(self._parameters.tensors.values())
        if self._layout.gathers_shards:
            replicated = [
                tensor for tensor in replicated if not is_sharded(tensor)
            ]  # Such as FSDP2's `ignored_params`.
        if not replicated:
            return

        # Weights that only the leader has loaded are broadcast, not averaged.
        self._link.run(lambda _: self._link.edits.detect())
        if not self._layout.replica.average_differing(replicated):
            return

        # The averaging has changed the weights, which must not count as an edit by the script.
        if self._link.process_edits is not None:
            self._link.process_edits.accept()
