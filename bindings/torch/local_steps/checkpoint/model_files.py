"""Saves a model as a script would: with `save_pretrained` if it has that, and else as one safetensors file."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import safetensors.torch

from kvstore.bindings.torch.internals import local_part
from kvstore.bindings.torch.local_steps.replica.shards import all_gather
from kvstore.bindings.torch.model.parameters import Parameters, is_sharded
from kvstore.checkpoint.final import TRAINED
from torch import Tensor, nn


def pretrained_model(parameters: Parameters) -> Any:
    """Return the outermost model of transformers or PEFT that has all trained parameters, or None."""
    modeling = sys.modules.get("transformers.modeling_utils")
    if modeling is None or parameters.module is None:
        return None
    for module in parameters.module.modules():
        is_pretrained = isinstance(module, modeling.PreTrainedModel) or _is_peft_model(module)
        if is_pretrained and parameters.names.keys() <= set(map(id, module.parameters())):
            return module
    return None


def save_pretrained(model: Any, folder: str, is_first: bool) -> None:
    """Have the library write the model's files in the first process. All processes that hold shards must call it."""
    if not any(map(is_sharded, model.parameters())):
        if is_first:
            model.save_pretrained(folder)
        return
    state = model.state_dict(keep_vars=True)
    if _is_peft_model(model):
        # The base model may not fit in memory, so PEFT gathers the frozen tensors that it needs. Every process writes
        # its own folder, so that a full disk does not keep the first one alone out of those collectives.
        trained = {name: tensor for name, tensor in state.items() if getattr(tensor, "requires_grad", False)}
        model.save_pretrained(folder, state_dict=state | _on_host(trained, keeps=True))
    else:
        model.save_pretrained(folder, state_dict=_on_host(state, is_first), is_main_process=is_first)


def save_trained(parameters: Parameters, modified: Collection[str], folder: str, is_first: bool) -> None:
    """Write the state dict without the frozen parameters that a script recreates. `modified` names the other ones."""
    frozen = (tensor for name, tensor in parameters.frozen.items() if name not in modified)
    left_out = {id(tensor) for tensor in frozen if isinstance(tensor, nn.Parameter)}
    state = parameters.tensors if parameters.module is None else parameters.module.state_dict(keep_vars=True)
    tensors = {}
    for name, tensor in state.items():
        if isinstance(tensor, Tensor) and id(tensor) not in left_out:
            tensors[name] = tensor
            left_out.add(id(tensor))  # its other names are tied to this one
    tensors = _on_host(tensors, is_first)
    if is_first:
        safetensors.torch.save_file(tensors, Path(folder, TRAINED), {"format": "pt"})


def _is_peft_model(module: nn.Module) -> bool:
    return "peft" in sys.modules and isinstance(module, sys.modules["peft"].PeftModel)


def _on_host(tensors: Mapping[str, Tensor], keeps: bool) -> dict[str, Tensor]:
    """Gather whole tensors one by one, and keep them tied. A process that `keeps` nothing only sends its shards."""
    copies = {}
    for key, tensor in {id(tensor): tensor for tensor in tensors.values()}.items():
        [(_, whole)] = all_gather([("", tensor, local_part(tensor).detach())])
        if keeps:
            copies[key] = whole.cpu().contiguous()
    return {name: copies[id(tensor)] for name, tensor in tensors.items() if keeps}
