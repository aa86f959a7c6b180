"""Lightning's part of `FrameworkState`: its whole checkpoint, without the entries that the job saves itself."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from kvstore.bindings.lightning import internals

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_OF_JOB = ("optimizer_states", "lr_schedulers", "loops")
"""The entries of Lightning's checkpoint that the job saves itself."""
_OF_SCRIPT = ("hyper_parameters", "hparams_type", "datamodule_hyper_parameters", "datamodule_hparams_type")
"""The entries of Lightning's checkpoint that come from the script's arguments, and so are not saved."""
_CALLBACK = "callback "
_WEIGHTS = "weights "
"""Prefixes of the parts that hold one callback's state, or the names of the model's own tensors in an entry."""


def save_state(trainer: Trainer) -> dict[str, object]:
    """Return the Trainer's state for a periodic checkpoint, as parts by name.

    The parts are the entries of Lightning's checkpoint, with one part for each callback. The model's own tensors, the
    optimizers, the schedulers, the loops and the hyperparameters are left out.
    """
    checkpoint = internals.dump_checkpoint(trainer)
    weights = trainer.lightning_module.state_dict()
    parts = {_CALLBACK + key: state for key, state in checkpoint.pop("callbacks", {}).items()}

    for name, entry in checkpoint.items():
        if name in (*_OF_JOB, *_OF_SCRIPT):
            continue

        # Of the model's own tensors, keep only the names. A hook may move the weights to another entry than
        # "state_dict", as `WeightAveraging` does.
        if isinstance(entry, dict) and (
            weight_keys := {key for key in entry if _is_same(entry[key], weights.get(key))}
        ):
            parts[_WEIGHTS + name] = weight_keys
            entry = {key: value for key, value in entry.items() if key not in weight_keys}
        parts[name] = entry

    return parts


def load_state(trainer: Trainer, parts: Mapping[str, Any]) -> None:
    """Restore the parts of `save_state`, by calling the hooks that a resume from `ckpt_path` would call.

    Entries that the parts lack come from the Trainer's present state. Without parts, it does nothing.
    """
    if not parts:
        return

    # Rebuild a whole checkpoint from the parts, with the model's present weights.
    module = trainer.lightning_module
    datamodule = trainer.datamodule
    checkpoint = internals.dump_checkpoint(trainer)
    weights = module.state_dict()
    checkpoint["callbacks"] = {}
    for name, part in parts.items():
        if name.startswith(_CALLBACK):
            checkpoint["callbacks"][name.removeprefix(_CALLBACK)] = part
        elif _WEIGHTS + name in parts:
            checkpoint[name] = part | {key: value for key, value in weights.items() if key in parts[_WEIGHTS + name]}
        elif not name.startswith(_WEIGHTS):
            checkpoint[name] = part

    # Call the hooks of the module, of its submodules' extra state, of the data module, and of the callbacks.
    module.on_load_checkpoint(checkpoint)
    for path, inner in module.named_modules():
        key = f"{path}._extra_state".removeprefix(".")
        if key in checkpoint.get("state_dict", ()):
            inner.set_extra_state(checkpoint["state_dict"][key])
    if datamodule is not None and type(datamodule).__qualname__ in parts:
        datamodule.load_state_dict(checkpoint[type(datamodule).__qualname__])

    for callback in trainer.callbacks:
        callback.on_load_checkpoint(trainer, module, checkpoint)
    for callback in trainer.callbacks:
        if state := checkpoint["callbacks"].get(callback.state_key):
            callback.load_state_dict(copy.deepcopy(state))


def _is_same(value: object, weight: object) -> bool:
    """Return whether `value` is the model's tensor `weight` and not a copy. A sparse tensor counts as the same."""
    if not (isinstance(value, Tensor) and isinstance(weight, Tensor)):
        return False
    return bool(value.is_sparse or value.data_ptr() == weight.data_ptr())
