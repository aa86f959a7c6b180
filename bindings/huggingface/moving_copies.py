"""TRL's callbacks that move a copy of the weights towards the model, such as DPO's reference with `sync_ref_model`.

Between rounds, each replica would move its copy towards its own weights, and a worker that joins would start with the
initial ones. No round merges such copies, so they are refused with several replicas. A job of one replica saves a
moving reference in its periodic checkpoints.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from kvstore.bindings.huggingface.internals import callbacks_of
from kvstore.errors import ConfigError

_REFERENCE = "SyncRefModelCallback"
_REMEDIES = {
    _REFERENCE: "keep the reference or teacher model fixed, as with sync_ref_model=False",
    "PEFTAdapterEMACallback": "use a teacher that is not a moving average",
    "BEMACallback": "remove that callback",
}
"""By the name of a TRL callback that moves a copy, how to train without it."""


def refuse_moving_copies(trainer: Any) -> None:
    """Raise ConfigError if a callback of the Trainer moves a copy of the weights. Call it with several replicas."""
    for name, remedy in _REMEDIES.items():
        for callback in _trl_callbacks(trainer, name):
            raise ConfigError(
                f"TRL's {type(callback).__name__} moves a copy of the weights towards the model. With local steps, "
                f"each replica would have a different copy: {remedy}, or use CompressionCallback instead of local steps"
            )


def moving_references(trainer: Any) -> dict[str, nn.Module]:
    """Return the reference and teacher models that the Trainer's callbacks move, by their name in a checkpoint.

    Each is a part of the versioned entry of `FrameworkState`, and holds the model's state dict. A model whose part is
    missing, as in a checkpoint of gradkv 0.10, keeps its weights.
    """
    references = [callback.ref_model for callback in _trl_callbacks(trainer, _REFERENCE)]
    return {f"reference model {index}": model for index, model in enumerate(references) if model is not None}


def _trl_callbacks(trainer: Any, name: str) -> list[Any]:
    """Return the Trainer's callbacks of TRL's class `name` or a subclass. TRL's versions have it in various modules."""
    return [
        callback
        for callback in callbacks_of(trainer, object)
        if any(kind.__name__ == name and kind.__module__.startswith("trl.") for kind in type(callback).__mro__)
    ]
