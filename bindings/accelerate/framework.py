"""`AcceleratorFramework`: accelerate's side of a run with local steps."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import nn

from kvstore.bindings.accelerate import checks, internals
from kvstore.bindings.accelerate.extension import AcceleratorExtension
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.frameworks.local_run import Framework, LocalRun
from kvstore.bindings.frameworks.replica_state import ReplicaState
from kvstore.bindings.frameworks.wrappers import ddp_around, unwrapped
from kvstore.bindings.torch.checkpoint.registered import is_schedule

if TYPE_CHECKING:
    from torch.distributed.checkpoint.stateful import Stateful

    from accelerate import Accelerator
    from accelerate.scheduler import AcceleratedScheduler


class AcceleratorFramework(Framework):
    """Connects a run of local steps to the objects that an accelerator has prepared, and to those it prepares later.

    The script owns the loop, so it shares its data and calls `load_state` itself, after the run has started.
    """

    def __init__(self, accelerator: Accelerator, model: nn.Module) -> None:
        """Describe a run of `model`, whose changes to the accelerator last until `accelerator.free_memory`."""
        self._accelerator = accelerator
        self._extension = AcceleratorExtension.of(accelerator)
        self._patches = self._extension.patches
        self.spec = TrainingRunSpec(model, accelerator.device, checks.LAUNCH, ddp_around(model), self._patches)

    def prepare(self, run: LocalRun) -> None:
        """Hook the accelerator's `prepare`, `backward` and `save_state`, and register its optimizers and schedulers."""
        accelerator = self._accelerator
        patches = self._patches
        prepared = internals.prepared(accelerator)
        self._extension.add(unwrapped(self.spec.model), run)

        # A script may prepare its model again, with a new optimizer, after it has unfrozen layers.
        internals.after_prepare(patches, accelerator, "prepare_model", run.add_ddp)
        internals.after_prepare(patches, accelerator, "prepare_optimizer", lambda _: run.update_optimizers())

        internals.before_backward(patches, accelerator, run.record_loss)
        internals.save_state_of_first_replica(patches, accelerator)
        if run.local.group_spans_replicas:
            checks.report_dispatching(prepared.loaders, checks.WITHOUT_DISPATCHING)

        run.register(prepared.optimizers)
        for scheduler in prepared.schedulers:
            self._register_scheduler(run, scheduler)
        internals.after_prepare(patches, accelerator, "prepare_scheduler", partial(self._register_scheduler, run))

    def share_data(self, run: LocalRun) -> None:
        """Do nothing. The script passes its loader to `LocalStepsHandle.share_data`."""

    def resume(self, run: LocalRun, saved_state: dict[str, Any]) -> None:
        """Give each object its part of `saved_state`, now or later when the script registers or prepares it.

        `RunCheckpoints` decides later whether a checkpoint of `accelerator.load_state` replaces that state.
        """

        def load(_: object = None) -> None:
            """Load the saved state into each present object that has not received it yet."""
            for name, stateful in self._stateful_objects(run).items():
                if state := saved_state.pop(name, None):
                    stateful.load_state_dict(state)

        load()
        for method in ("register_for_checkpointing", "prepare_data_loader"):
            internals.after_prepare(self._patches, self._accelerator, method, load)

    def optimizers(self) -> Sequence[object]:
        """Return the optimizers that the accelerator has prepared so far."""
        return internals.prepared(self._accelerator).optimizers

    def replica_state(self) -> list[ReplicaState]:
        """Return the state that differs between replicas: the current optimizers, the schedulers and the scaler."""
        prepared = internals.prepared(self._accelerator)
        return [ReplicaState(prepared.optimizers, prepared.schedulers, self._accelerator.scaler)]

    def save_state(self, run: LocalRun) -> dict[str, object]:
        """Return the `state_dict` of the loss scaler, each stateful loader and each custom object, by name."""
        return {name: stateful.state_dict() for name, stateful in self._stateful_objects(run).items()}

    def _register_scheduler(self, run: LocalRun, prepared: AcceleratedScheduler) -> None:
        """Include a prepared scheduler in periodic checkpoints, and record how often it steps per optimizer step.

        That is once per process if it steps with the optimizer and batches are not split, and otherwise once.
        """
        if is_schedule(prepared.scheduler):
            steps_per_process = prepared.step_with_optimizer and not prepared.split_batches
            stride = self._accelerator.num_processes if steps_per_process else 1
            # The rounds run within `optimizer.step`, and the script steps the scheduler afterwards.
            run.handle.schedules.describe(prepared.scheduler, stride, steps_later=True)
        run.register([prepared.scheduler])

    def _stateful_objects(self, run: LocalRun) -> dict[str, Stateful]:
        """Return the objects whose state `save_state` saves, by the name under which it saves them.

        They are the objects of `register_for_checkpointing`, the prepared loaders if they are stateful, and the loss
        scaler if there is one. Prepared models and schedulers are left out, and so are objects that are registered
        with `LocalSteps`.
        """
        accelerator = self._accelerator
        prepared = internals.prepared(accelerator)
        objects = {}
        for number, stateful in enumerate(internals.custom_objects(accelerator)):
            is_prepared = any(stateful is other for other in (*prepared.models, *prepared.schedulers))
            if not (is_prepared or run.handle.is_registered(stateful)):
                objects[f"{type(stateful).__name__} {number}"] = stateful

        if accelerator.use_stateful_dataloader:
            objects |= {f"loader {number}": loader for number, loader in enumerate(prepared.loaders)}
        if accelerator.scaler is not None:
            objects["scaler"] = accelerator.scaler
        return objects
