"""Lightning's part of `FrameworkState`: its whole checkpoint, without the entries that the job saves itself."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from kvstore.bindings.lightning import internals

_OF_JOB = ("optimizer_states", "lr_schedulers", "loops")
_OF_SCRIPT = ("hyper_parameters", "hparams_type", "datamodule_hyper_parameters", "datamodule_hparams_type")
_CALLBACK, _WEIGHTS = "callback ", "weights "
"""Prefixes of the parts that hold one callback's state, or the names of the model's own tensors in an entry."""


def save_state(trainer: Any) -> dict[str, Any]:
    checkpoint = internals.dump_checkpoint(trainer)
    weights = trainer.lightning_module.state_dict()
    parts = {_CALLBACK + key: state for key, state in checkpoint.pop("callbacks", {}).items()}
    for name, entry in checkpoint.items():
        if name in (*_OF_JOB, *_OF_SCRIPT):
            continue
        # A hook may move the weights to another entry, as `WeightAveraging` does.
        if isinstance(entry, dict) and (own := {key for key in entry if _is_same(entry[key], weights.get(key))}):
            parts[_WEIGHTS + name] = own
            entry = {key: value for key, value in entry.items() if key not in own}
        parts[name] = entry
    return parts


def load_state(trainer: Any, parts: Mapping[str, Any]) -> None:
    """Call the hooks that `ckpt_path` would. What the parts lack comes from the present state."""
    if not parts:
        return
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


def _is_same(value: Any, weight: Any) -> bool:
    if not (isinstance(value, Tensor) and isinstance(weight, Tensor)):
        return False
    return bool(value.is_sparse or value.data_ptr() == weight.data_ptr())
