"""accelerate's part of `FrameworkState`: the loss scale, stateful loaders, and `register_for_checkpointing`."""

from __future__ import annotations

from typing import Any

from kvstore.bindings.accelerate import internals
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.patches import Patches


def include_state(accelerator: Any, cycle: LocalTraining, patches: Patches) -> None:
    """Put the loss scale, stateful loaders and objects of `register_for_checkpointing` into periodic checkpoints.

    In a resumed job, each object gets its saved state now, or later when the script registers or prepares it.
    """

    def save() -> dict[str, Any]:
        """Return the `state_dict` of the loss scaler, each stateful loader and each custom object, by name."""
        return {name: stateful.state_dict() for name, stateful in _objects(accelerator, cycle).items()}

    saved = cycle.include_framework_state(save)

    def load(_: object = None) -> None:
        """Load the saved state into each present object that has not received it yet."""
        for name, stateful in _objects(accelerator, cycle).items():
            if state := saved.pop(name, None):
                stateful.load_state_dict(state)

    load()
    for method in ("register_for_checkpointing", "prepare_data_loader"):
        internals.after_prepare(patches, accelerator, method, load)


def _objects(accelerator: Any, cycle: LocalTraining) -> dict[str, Any]:
    """Return the objects whose state `include_state` saves, by the name under which it saves them.

    They are the script's custom objects, the prepared loaders if they are stateful, and the loss scaler if there is
    one.

    Custom objects are left out if they are prepared models or schedulers, or are registered with `LocalSteps`.
    """
    prepared = internals.prepared(accelerator)
    objects = {}
    for number, stateful in enumerate(internals.custom_objects(accelerator)):
        is_prepared = any(stateful is other for other in (*prepared.models, *prepared.schedulers))
        if not (is_prepared or cycle.handle.is_registered(stateful)):
            objects[f"{type(stateful).__name__} {number}"] = stateful

    if accelerator.use_stateful_dataloader:
        objects |= {f"loader {number}": loader for number, loader in enumerate(prepared.loaders)}
    if accelerator.scaler is not None:
        objects["scaler"] = accelerator.scaler
    return objects
