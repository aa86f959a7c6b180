"""`ReplicaSteps`: the loop of local steps, as every process of a replica runs it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from enum import Flag, auto
from fractions import Fraction
from functools import partial

from kvstore.bindings.torch.local_steps.averages import Average
from kvstore.bindings.torch.local_steps.checkpoint.final_model import FinalModelUploader
from kvstore.bindings.torch.local_steps.checkpoint.registry import StateRegistry
from kvstore.bindings.torch.local_steps.collectives import CollectiveWatch
from kvstore.bindings.torch.local_steps.data.arguments import DataSettings
from kvstore.bindings.torch.local_steps.data.samples import Samples
from kvstore.bindings.torch.local_steps.data.start import start_sharing
from kvstore.bindings.torch.local_steps.data.stream import Stream
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.model import TrainedModel
from kvstore.bindings.torch.local_steps.optim.adoption import OptimizerAdoption
from kvstore.bindings.torch.local_steps.optim.optimization import InnerOptimization
from kvstore.bindings.torch.local_steps.optim.round_check import RoundCheck
from kvstore.bindings.torch.local_steps.statistics import StepStatistics
from kvstore.bindings.torch.local_steps.worker.recovery import recover
from kvstore.bindings.torch.local_steps.worker.worker import LocalStepsWorker
from kvstore.bindings.torch.model.parameters import Source, is_sharded, refused
from kvstore.checkpoint.format import Checkpoint
from kvstore.errors import ConfigError
from kvstore.group.description import Part, Subject
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.step_result import StepResult
from torch.optim import Optimizer
from torch.profiler import record_function


class Loaded(Flag):
    """The parts of the state that a load has replaced."""

    WEIGHTS = auto()
    """The weights of a checkpoint or of the script. The global weights do not count, since rounds write those too."""
    STEPS = auto()
    DATA = auto()
    """The position in the shared data."""
    OPTIMIZERS = auto()
    """The optimizers' settings, perhaps only on other workers. All workers must set it, since a collective follows."""


class ReplicaSteps:
    """Runs one process's part of `step`, `finish` and `restart`, and brings its components up to date after a load.

    Every process of a replica has one, and they all make the same calls. The worker acts within `link.call`.

    Attributes:
        link: Reaches the replica's worker.
        model: The script's parameters, DDP wrappers and optimizers.
        states: Everything that checkpoints hold of this process.
        optimization: Keeps the optimizers and schedulers in line with the job.
        statistics: Counts this process's steps and waits.
        final_model: Uploads the model in `finish`.
        adoption: Adds an optimizer that steps the model without having been given.
        samples: This process's part of the shared data, or None if the data is not shared.
    """

    def __init__(
        self, link: WorkerLink, model: TrainedModel, optimizers: Sequence[Optimizer], settings: Settings
    ) -> None:
        """Create the components, and load the state of the `optimizers` if the job has resumed."""
        self.link = link
        self.model = model
        self.states = StateRegistry(link, model)
        self.statistics = StepStatistics(link)
        self.final_model = FinalModelUploader(link, model.parameters, self.statistics)
        self.optimization = InnerOptimization(link, model, self.states, optimizers)
        self.adoption = OptimizerAdoption(model.parameters, model.optimizers, self._adopt)
        self.samples: Samples | None = None

        self._round_check = RoundCheck(link, model.parameters, model.copies, settings.fragments)
        self._collective_watch = CollectiveWatch(link.layout.narrowing.own_group)
        self._averages: list[Average] = []
        self._auto_resume = settings.auto_resume
        self._has_stepped = self._has_finished = self._has_loaded = False

        if link.layout.store is not None:
            link.layout.store.checkpoints.after_load(self._restore_worker)
        model.wrapper_check.start()

    # What the script adds before its first step

    def register_average(self, average: Average) -> None:
        """Include `average` in checkpoints, and have `finish` make it equal in all processes."""
        self.optimization.register([average])
        self._averages.append(average)

    def share_samples(
        self, size: int | Stream, seed: int, per_step: int | Fraction, settings: DataSettings | None = None
    ) -> Samples:
        """Start dividing a stream, or a dataset of `size` samples, among the workers. Return this process's part.

        From then on, each step counts `per_step` samples. With `settings`, the job also plans its last step.
        """
        self.samples = start_sharing(self.link, size, seed, per_step, settings)
        return self.samples

    def _adopt(self, optimizer: Optimizer) -> None:
        """Add an optimizer that is about to step the model, unless the script may be using the final model alone."""
        if not self.final_model.is_finished:
            self.optimization.add_optimizers([optimizer])

    # A step

    def step(self) -> StepResult:
        """Count an optimizer step, run any round that is due, and return what has happened."""
        link = self.link
        copies = self.model.copies
        self._check_setup()
        self.refresh()
        self.model.wrapper_check.start()  # Training may continue after `finish`.

        # A step that begins or ends a round needs the weights in training mode, and the optimizers' copies of them have
        # to follow it.
        writes = link.status.syncs_next
        copies.count_step(writes)
        self._round_check.before_step()
        if writes:
            with copies.in_train_mode():
                result = self._following_copies(self._take_step)
        else:
            result = self._take_step()
        self._round_check.after_step()

        # A replica that is too slow to help stays here, and counts idle steps until it is needed.
        if self._stands_by:
            with copies.in_train_mode():
                result |= self._following_copies(self._stand_by)

        # Weights that go back on purpose would look like a round that was undone.
        if result.has_lost_progress:
            self._round_check.reset()
        self.final_model.after_step()
        return result

    def _check_setup(self) -> None:
        """Raise `ConfigError` if the script would train a wrong model, or write checkpoints that cannot be resumed."""
        link = self.link
        if self._is_resumed and not self._auto_resume:
            raise ConfigError(
                f"this job resumed from a periodic checkpoint at step {link.steps}, but the framework did not resume: "
                "launch without --checkpoint-dir, --resume and KVSTORE_CHECKPOINT_DIR, and use its own checkpoints"
            )
        if link.placement.count > 1:
            self.model.rank_allocation.refuse()

        # A script may create a scheduler at any time, so each round repeats this check.
        is_check_due = link.status.syncs_next or not self._has_stepped
        if is_check_due and self._auto_resume and link.has_periodic_checkpoints:
            self.optimization.check_schedulers()

    def _take_step(self) -> StepResult:
        """Count the step and its samples, run the worker's step, and update the schedulers."""
        link = self.link
        optimization = self.optimization

        self.statistics.count_step()
        optimization.after_optimizer_step()
        if self.samples is not None:
            self.samples.count_step()
        if not self._has_stepped:
            self._before_first_step()
        optimization.settings.agree()

        if link.worker is not None:
            link.worker.engine.note_step(optimization.settings.values_to_compare())
        if link.process_edits is not None:
            link.process_edits.count_local_step()

        steps_before = link.steps
        is_round = link.status.syncs_next  # Read it only now: the checks of the first step refresh the status.
        optimization.step_counter.reset(is_round)
        self._collective_watch.step(is_round)
        optimization.schedules.before_local_step(is_round)

        # A step without a round needs neither averaging within the replica nor a gathered model.
        if is_round:
            result = self._run_round(steps_before + 1, self._trained_round)
        else:
            with link.call(between_rounds=True) as worker:
                if worker is not None:
                    link.edits.report_loaded_shards()
                    worker.step()
            result = link.result

        optimization.schedules.after_local_step(steps_before, is_round)
        return result

    @property
    def _stands_by(self) -> bool:
        """Whether the replica is on standby, and the job has not been asked to stop."""
        return self.link.status.stands_by and not self.link.status.should_stop

    def _stand_by(self) -> StepResult:
        """Take part in the rounds without training, for as long as this replica would delay them."""
        result = StepResult(stood_by=True)
        steps_before = self.link.steps

        # There is one call for each round, so that no follower waits for longer than that.
        while self._stands_by:
            result |= self._run_round(self.link.steps, self._idle_round)

        # The schedulers see the whole standby as one long step.
        self.optimization.schedules.after_local_step(steps_before - 1, is_round=True)
        return result

    def _before_first_step(self) -> None:
        """Run the worker's checks of the first step: the optimizer's settings, a resumed state, and unshared data."""
        given = self.model.optimizers.given
        self._has_stepped = True
        self.optimization.hyperparameters.add(given)

        with self.link.call() as worker:
            if worker is not None:
                self._check_finished_job(worker)
                worker.description.compare(Subject.OPTIMIZER, self._describe_optimizer())
                worker.checkpoints.registered.note_first_step(self._is_resumed and self.states.lacks_optimizer_state)
                if self._is_resumed:
                    worker.before_resumed_step()
                worker.own_data.at_first_step(given, self.link.placement.size, self.samples is not None)

    def _check_finished_job(self, worker: LocalStepsWorker) -> None:
        """Refuse changed optimizer settings if the job has resumed from a finished checkpoint with the same target."""
        if worker.kvstore.checkpoints.start.was_finished and self.samples is not None and self.samples.repeats_goal:
            worker.description.refuse_changed_optimizer(self._describe_optimizer())

    def _describe_optimizer(self) -> Part:
        """Return the hyperparameters to compare among workers, with the replica's processes and samples per step."""
        size = f"{self.link.placement.size} processes"
        if self.samples is not None:
            size += f" of {self.samples.per_step} samples"
        return self.optimization.hyperparameters.describe(size)

    # A round

    def _run_round(self, step: int, action: Callable[[LocalStepsWorker], object]) -> StepResult:
        """Have the worker run `action`, which contains the round at `step`, and return its result in every process.

        Before it, the replica's weights are averaged if they differ. After it, the followers copy the position in the
        data, and recover if the replica was left out. The time counts as the round's overhead.
        """
        link = self.link
        placement = link.placement
        with ExitStack() as stack:
            if link.worker is not None:
                stack.enter_context(link.worker.engine.in_round())
            stack.enter_context(self.statistics.timing_round())

            if placement.has_followers:
                self._average_within_replica()
            samples_round = nullcontext() if self.samples is None else self.samples.round(step)
            with record_function("gradkv::round"), samples_round, link.call() as worker:
                if worker is not None:
                    action(worker)

            # The worker has recovered its own process, and those that hold its shards.
            if link.result.was_left_out and placement.is_follower and not placement.gathers_shards:
                recover(self.model.parameters, self.model.optimizers)
        return link.result

    def _trained_round(self, worker: LocalStepsWorker) -> None:
        """Take a step of the script that begins or ends a round, after reporting the script's edits of the model."""
        with record_function("gradkv::detect_edits"):
            self.link.edits.before_round()
        self._round_step(worker)

    def _idle_round(self, worker: LocalStepsWorker) -> None:
        """Count idle steps on standby, until one of them applies the result of a round."""
        worker.schedule_reports.withdraw()
        self.link.edits.detect()
        worker.engine.stand_by(partial(self._idle_step, worker))

    def _idle_step(self, worker: LocalStepsWorker) -> bool:
        """Count a step in which the script does not run. Return whether it has written the weights."""
        if not worker.engine.syncs_next:
            return worker.step().has_written
        self.link.edits.before_idle_round()
        return self._round_step(worker).has_written

    def _round_step(self, worker: LocalStepsWorker) -> StepResult:
        """Take the worker's step that begins or ends a round, and then update the detection of edits."""
        result = worker.step()
        self.link.edits.after_round(result.has_written)
        worker.checkpoints.settle()
        return result

    def _average_within_replica(self) -> None:
        """Average the trained tensors that differ between the replica's processes.

        They differ if the script bypasses DDP or uses `no_sync`. Of a sharded model, this concerns only the tensors
        that are not sharded, such as FSDP2's `ignored_params`.
        """
        link = self.link
        tensors = self.model.parameters.tensors.values()
        replicated = [tensor for tensor in tensors if not (link.placement.gathers_shards and is_sharded(tensor))]
        if not replicated:
            return

        # Weights that only the leader has loaded are broadcast, not averaged.
        link.run(lambda _: link.edits.detect())

        # The averaging must not count as an edit by the script.
        if link.replica.average_differing(replicated) and link.process_edits is not None:
            link.process_edits.accept()

    def _following_copies(self, rounds: Callable[[], StepResult]) -> StepResult:
        """Return `rounds()`, and make the optimizers' copies of the weights follow. After a fault, they are reset."""
        with self.model.copies.following():
            result = rounds()
        if result.was_left_out:
            self.model.copies.reset()
        return result

    # The end of a run

    def finish(self, stops_others: bool) -> None:
        """Run the final round, give all processes one model, and upload it.

        `stops_others` asks workers that are still training to stop, instead of waiting for their loops to end.
        """
        self.refresh(ends_run=True)
        self._following_copies(partial(self._take_last_round, stops_others))
        if len(self.link.status.workers) > 1:
            self.model.copies.reset()  # An optimizer may compute the final model from its copies.

        # The moving averages are made equal before the final model is uploaded.
        for average in self._averages:
            average.equalize(self.link)
        self.final_model.send()

        # The script may wrap the final model again, such as for an evaluation on all processes.
        self.model.wrapper_check.close()

    def _take_last_round(self, stops_others: bool) -> StepResult:
        """Run the final round in all processes, and then make the workers' frozen parameters and buffers equal."""
        link = self.link
        if not self._has_stepped:
            link.run(self._check_finished_job)
        self.optimization.settings.agree()  # The other workers may be waiting in this collective.
        self._has_finished = True

        # Without an optimizer to observe, only the weights show whether the script has trained since its last step.
        may_have_trained = self.optimization.step_counter.has_uncounted or not self.model.optimizers.given
        self.optimization.step_counter.reset(is_round=True)

        def finish_worker(worker: LocalStepsWorker) -> None:
            """Count any step that the script has not, and have the worker finish with the others."""
            link.edits.detect()
            if may_have_trained and worker.has_uncounted_update():
                self._idle_step(worker)
            worker.finish(partial(self._idle_step, worker), stops_others)
            link.edits.equalize()

        return self._run_round(link.steps, finish_worker)

    def restart(self, steps: int, epoch: float | None) -> None:
        """Begin a new run at step count `steps`, or continue a run that began without gradkv at `epoch` of the data."""
        link = self.link
        unread = self.samples if steps and self.samples is not None and self.samples.is_unread else None
        if epoch is not None and unread is None:
            raise refused("epoch", repr(epoch), "None, except with `steps`, between share_data and the first step")

        self.refresh(ends_run=True)
        self.model.wrapper_check.start()
        with self.model.copies.following():
            link.run(lambda _: link.edits.restart(steps))

        loaded = Loaded.STEPS
        if unread is not None:
            unread.continue_run(steps, epoch)
            loaded |= Loaded.DATA

        # Before the first step, only rank 0 may have loaded a checkpoint, so all replicas adopt its schedulers.
        if steps and not (self._has_stepped or self._has_finished):
            schedules = self.optimization.schedules
            schedules.adopt(link.first_replica_value(schedules.positions(), "the schedulers") or ())
            loaded |= Loaded.OPTIMIZERS
        self.after_load(loaded)

    # Changes that do not come from training

    def refresh(self, source: Source | None = None, ends_run: bool = False) -> None:
        """Follow changes of the model's structure and of its DDP wrappers, or switch to another `source`.

        `ends_run` says that `finish` or `restart` follows. Raises `ClosedError` after `close`.
        """
        link = self.link
        link.check_open()

        # A change of structure makes the worker rebind, which may overwrite new parameters with rank 0's.
        if (change := self.model.refresh(source)) is not None:
            with self.model.copies.following():
                link.run(lambda _: link.edits.rebind(change, ends_run))
        self.model.narrow_new_wrappers(link.layout)

    @property
    def _is_resumed(self) -> bool:
        """Whether the worker has entered the job after its first round, and the script has loaded no other state."""
        return self.link.joined_at > 0 and not self._has_loaded

    def after_load(self, loaded: Loaded) -> None:
        """Bring all components up to date with the parts of the state that were `loaded` into the worker.

        Every way of loading a state ends here.
        """
        link = self.link
        optimization = self.optimization

        # This call also gives the followers the weights, and the step count that the code below reads.
        link.run(lambda _: link.edits.expect_load(is_done=Loaded.WEIGHTS in loaded))

        # Without this, the next optimizer step would bring the old weights back.
        if Loaded.WEIGHTS in loaded:
            self.model.copies.align(weights_are_new=True)
        self._round_check.reset()

        if Loaded.OPTIMIZERS in loaded:
            optimization.settings.after_load()
        if Loaded.STEPS in loaded:
            self._has_loaded = True
            optimization.step_counter.reset(is_round=True)
            optimization.schedules.rebase()  # The next jump of the step count would move them by the old offset.
            if self.samples is not None:
                self.samples.follow_leader(is_new_position=Loaded.DATA in loaded)

    def after_store_load(self) -> None:
        """Follow the store's `load`, which has replaced the leader's objects, weights, steps and position."""
        # This comes first, or the followers would align the copies of their old optimizers.
        with self.model.copies.loading():
            self.states.distribute_loaded()
        self.after_load(Loaded.WEIGHTS | Loaded.STEPS | Loaded.DATA)

    def _restore_worker(self, checkpoint: Checkpoint) -> None:
        """Restore the worker from a `checkpoint` that the store has loaded. The store's `load` calls this."""
        # The binding is closed, but the store keeps calling this method until the garbage collector has run.
        if self.link.worker is None:
            return

        # In a replica of several processes, `StoreView.load` continues once the followers have left the call.
        self.link.worker.checkpoints.restore_saved(checkpoint)
        if self.link.placement.size == 1:
            self.after_store_load()
