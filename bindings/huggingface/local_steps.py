"""`LocalStepsCallback`: starts a run of local steps for each call of `train`, and passes the Trainer's events to it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

import torch

from kvstore.bindings.accelerate.checks import check_data_parallel
from kvstore.bindings.accelerate.mesh import choose_mesh
from kvstore.bindings.frameworks.data_default import explain_default
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.huggingface import entry_points
from kvstore.bindings.huggingface.base import CommunicationCallback
from kvstore.bindings.huggingface.extension import LocalStepsExtension
from kvstore.bindings.huggingface.framework import TrainerFramework
from kvstore.bindings.huggingface.internals import TrainerRun, TrainingLoop, around_event, begin_with_bars_last
from kvstore.bindings.huggingface.publishing import configured_output_dir
from kvstore.bindings.huggingface.shared_data import SharedData
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.bindings.torch.model.parameters import named_tensors
from kvstore.errors import NonFiniteError
from kvstore.launchers.startup import TRAINING_UNFINISHED
from kvstore.local_steps.settings import FixedSettings, Interface, Interval, settings_among

if TYPE_CHECKING:
    from transformers import PreTrainedModel, Trainer, TrainerControl, TrainerState, TrainingArguments


class LocalStepsCallback(CommunicationCallback[LocalTraining, LocalStepsExtension], FixedSettings):
    """A Trainer callback that lets replicas train independently, and synchronizes them every `sync_every` steps.

    Add it with `attach`, or like any other callback. Only trainable parameters are sent, such as LoRA adapters.
    Training always ends with one model on all processes. In a single process the callback only logs a warning.

    Under `torchrun` or `accelerate launch`, a replica is one machine, or one process if the job has a single machine.
    Under `gradkv launch`, it is one worker with its own Trainer, of one process or several. Frozen parameters are not
    sent then, so a worker with other frozen parameters is refused.

    Args:
        sync_every: The number of optimizer steps between rounds, or "auto" for the shortest round whose communication
            can overlap with training. Default: None, which means 100.
        share_data: True divides the training data among the processes that are present, and ends the job and its
            schedule when they have seen it `num_train_epochs` times, or at `max_steps`. Give every Trainer the whole
            dataset. With False, the Trainer shards the data over its own process group only. Default: None, which
            means True if the job has several workers with a Trainer each, as under `gradkv launch`.
        divide_accumulation: True lets the machines divide `gradient_accumulation_steps` among them. It needs
            `share_data=True`. `max_steps` then stands for the samples that the first machine alone would read in that
            many steps, so the job may take fewer. With False, every machine takes whole steps. Default: None, which
            divides them if the job has shared data and `auto_scale`, but takes all `max_steps`.
        divide_batch: True states that the loss is a sum or a mean over a batch's samples, so that the machines may also
            take smaller batches. False keeps whole batches. Default: None, which splits batches for the language
            modelling and classification losses of transformers and TRL, with those libraries' collators, if the job
            divides the accumulation.
        gather_within_replica: True limits all of the accelerator's collectives within a training step to the replica.
            That is wrong for code that needs the values of all ranks, for example to index them by its rank. Default:
            False, which limits only the methods of TRL's SFT, DPO, KTO and reward trainers.
        **settings: Further settings, which `kvstore.bindings.torch.LocalSteps` describes: `delay`, `fragments`,
            `outer_lr`, `outer_momentum`, `outer_merge`, `auto_scale`, `compression_params`, `balance`,
            `round_deadline`, `outlier_factor`, `cpu_offload`, `run_name`, `kvstore`, `replica_size`, `auto_resume`,
            `exclude`, `weight_copies`, `sync_frozen` and `detect_edits`. Here `sync_frozen` defaults to None, and
            `run_name` to the Trainer's `output_dir`. The optimizer and the DDP wrapper come from the Trainer.

    Raises:
        ParameterError: A setting is unknown or invalid. The codec, and settings that depend on the codec or the model,
            are checked only in `train`.
        NotSupportedError: (from `train`) DeepSpeed, FSDP1 or model parallelism is enabled. Or this version of
            transformers lacks something that the callback needs.
        ConfigError: (from `train`) FSDP2 has no replicas, or a subclass's `train` does not run the Trainer's loop. Or
            the replicas would each move a copy of the weights of their own, as with TRL's `sync_ref_model`.
        MismatchError: (from `train`) The settings or the model differ from those of the other workers, or of the job's
            checkpoint.

    Example:
        # gradkv launch -n 2 -- python example.py
        from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
        from kvstore.bindings.huggingface import LocalStepsCallback

        model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_head=1, n_embd=16, n_positions=8))
        data = [{"input_ids": [i, i + 1, i + 2], "labels": [i, i + 1, i + 2]} for i in range(160)]
        args = TrainingArguments("output", num_train_epochs=1, use_cpu=True, save_strategy="no", report_to="none")

        trainer = Trainer(model, args, train_dataset=data)
        LocalStepsCallback(sync_every=5, share_data=True).attach(trainer)
        trainer.train()
    """

    _data: SharedData | None = None
    """The loader of the training loop that is running, if the job shares its data. It precedes the run."""
    _run: LocalRun | None = None
    """The run of the current or last call of `train`. It is None in a single process."""

    def __init__(
        self,
        sync_every: Interval | None = None,
        *,
        share_data: bool | None = None,
        divide_accumulation: bool | None = None,
        divide_batch: bool | None = None,
        gather_within_replica: bool = False,
        **settings: object,
    ) -> None:
        """Validate the settings, and patch the `Trainer` class once per process. The job is joined only in `train`."""
        super().__init__(LocalTraining(settings_among(locals()) | settings, Interface.TRAINER))
        entry_points.install()

    def __getstate__(self) -> dict[str, object]:
        """Return the state for a copy, which has the settings but takes no part in the current run."""
        return super().__getstate__() | {"_data": None, "_run": None}

    @property
    def local(self) -> LocalSteps | None:
        """The `LocalSteps` of the current or last call of `train`. None before that, and in a single process."""
        return None if self._run is None else self._run.local

    @property
    def loader(self) -> SharedLoader | None:
        """With `share_data`, the job's data and progress in the current or last call of `train`."""
        return None if self._run is None else self._run.loader

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        model: PreTrainedModel = None,
        **others: object,
    ) -> None:
        """Join the job, load this replica's state if the Trainer resumes, and patch the Trainer for this run.

        In a single process, local steps do not start, and the Trainer is not patched.

        The class's docstring lists the errors.
        """
        self._close()
        self._run = None

        trainer_run = self._new_run(state)
        check_data_parallel(trainer_run.trainer.accelerator, model, "local steps", self._cycle.settings.replica_size)
        framework = TrainerFramework(
            trainer_run,
            self._data,
            event=others | {"model": model},
            has_default_sync_frozen="sync_frozen" not in self._cycle.given,
            after_joining=self._after_joining,
        )

        try:
            publish = partial(setattr, self, "_run")
            if run := self._cycle.start(framework, publish, sync_frozen=None, run_name=configured_output_dir(args)):
                self._extension = LocalStepsExtension(run, framework, self, others.get("train_dataloader"))
        except BaseException:
            trainer_run.close()  # No extension exists that would undo the patches so far.
            raise

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: object
    ) -> None:
        """Note that the epoch has had no batch yet, because the Trainer stops itself after an empty epoch."""
        if self._extension is not None:
            self._extension.begin_epoch()

    def on_pre_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: object
    ) -> None:
        """Add the Trainer's current optimizers to `LocalSteps`, since another callback may have replaced them."""
        if self._run is not None:
            self._run.update_optimizers()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: object
    ) -> None:
        """Count the step, also one that the gradient scaler skipped, and run a round if one is due.

        A round may wait for the other replicas. If another machine has stopped training, this Trainer is stopped too.
        The replicas are merged if training stops here.
        """
        if (extension := self._extension) is not None:
            extension.leave_step()
            result = extension.run.handle.step()
            extension.after_step(result, control)

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: object
    ) -> None:
        """Note whether the evaluation has seen the final model, which the Trainer's summary has to describe."""
        if self._extension is not None:
            self._extension.after_evaluation()

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: object
    ) -> None:
        """Merge the replicas after the last epoch, or if training stops, before the Trainer evaluates or saves."""
        if self._extension is not None:
            self._extension.end_epoch(control)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: object
    ) -> None:
        """Make sure that all processes have one model, and undo the callback's changes to the Trainer.

        If the job has ended or a peer is gone after the last round, it only logs a warning, and this machine keeps its
        own model. It does nothing in a single process.
        """
        if self._extension is not None:
            self._extension.end_training()
            TRAINING_UNFINISHED.clear()
            self._close()

    def _prepare(self, trainer: Trainer) -> None:
        """Patch the Trainer's initial broadcast and publishing as the base class does, and choose FSDP2's mesh.

        The mesh is for replicas of `replica_size` processes.
        """
        super()._prepare(trainer)
        choose_mesh(trainer.accelerator, self._cycle.settings.replica_size)

    def _own_tensors(self, module: torch.nn.Module) -> set[int]:
        """Return the `id` of each tensor that the initial broadcast skips.

        These are the excluded tensors, and with `sync_frozen=False` also the frozen parameters and the buffers.
        """
        tensor_ids = self._cycle.own_tensors(module)
        if self._cycle.settings.sync_frozen is False:
            tensor_ids |= {id(tensor) for _, tensor in named_tensors(module) if not tensor.requires_grad}
        return tensor_ids

    @contextlib.contextmanager
    def _training(self, loop: TrainingLoop) -> Iterator[None]:
        """Enclose a training loop: install this run's first patches, and report an exception to the job.

        It wraps `on_train_begin`. With shared data, it also creates the `SharedData`. It patches nothing in a single
        process.
        """
        trainer = loop.trainer
        settings = self._cycle.settings
        with super()._training(loop), Patches() as patches:
            if self._cycle.has_store:
                is_default = settings.share_data is None
                if settings.share_data or (is_default and entry_points.shares_data_by_default(loop, self._cycle)):
                    with explain_default(is_default):
                        self._data = SharedData(trainer, patches, settings.divide_accumulation)
                around_event(patches, trainer, "on_train_begin", partial(self._begin_training, trainer))

            try:
                yield
            except BaseException as error:
                is_diverged_trial = isinstance(error, NonFiniteError) and loop.arguments.get("trial") is not None
                if self._run is not None and is_diverged_trial:
                    # A trial has diverged on all workers, and the search continues with the next.
                    self._run.abandon()
                    self._close()
                    TRAINING_UNFINISHED.clear()
                elif self._run is not None:
                    # The process may outlive the exception, as a notebook's kernel does.
                    self._run.handle.note_exception()
                raise
            finally:
                self._data = None

    def _begin_training[**P](
        self, trainer: Trainer, event: Callable[P, TrainerControl], *args: P.args, **kwargs: P.kwargs
    ) -> TrainerControl:
        """Wrap the `on_train_begin` event: prepare the shared data, then run `event` with the progress bars last."""
        if self._data is not None:
            self._data.before_callbacks()
        return begin_with_bars_last(trainer, partial(event, *args, **kwargs))

    def _after_joining(self, trainer_run: TrainerRun) -> None:
        """Do nothing. A subclass may change the run's directories here, in the job but before anything is resumed."""
