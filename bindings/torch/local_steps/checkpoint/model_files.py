"""Saves a model as a script would: with `save_pretrained` if it has that method, or else as one safetensors file."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import safetensors.torch

from kvstore.bindings.torch.internals import has_added_adapter, local_part
from kvstore.bindings.torch.local_steps.checkpoint.overrides import library_method
from kvstore.bindings.torch.local_steps.replica.shards import all_gather
from kvstore.bindings.torch.model.parameters import Parameters, is_sharded
from torch import Tensor, nn

ADAPTER_WEIGHTS = "adapter_model.safetensors"
_COMPANIONS = {
    "input_ids": "tokenizer",
    "decoder_input_ids": "tokenizer",
    "pixel_values": "processor",
    "input_features": "processor",
    "input_values": "processor",
}
"""What prepares each input of a transformers model, by the name of the argument of its `forward`."""


def pretrained_model(parameters: Parameters) -> Any:
    """Return the outermost model of transformers or PEFT that has all the module's trained parameters, or None."""
    modeling = sys.modules.get("transformers.modeling_utils")
    if modeling is None or parameters.module is None:
        return None

    # `parameters.names` is keyed by the ids of the trained tensors, which may include some outside of the module.
    trained_ids = parameters.names.keys() & set(map(id, parameters.module.parameters()))
    for module in parameters.module.modules():
        is_pretrained = isinstance(module, modeling.PreTrainedModel) or is_peft_model(module)
        if is_pretrained and trained_ids <= set(map(id, module.parameters())):
            return module
    return None


def companions_of(model: Any) -> list[str]:
    """Return the kinds of preprocessor that a transformers or PEFT model needs: "processor", "tokenizer" or both."""
    if model is None:
        return []
    base = model.get_base_model() if is_peft_model(model) else model
    return sorted(
        {_COMPANIONS[name] for name in inspect.signature(type(base).forward).parameters if name in _COMPANIONS}
    )


def library_state(model: Any) -> dict[str, Any]:
    """Return the model's state dict with its own tensors, bypassing a script's `state_dict`."""
    # Some scripts replace that method by one that has only the adapter, under the names of its file.
    return dict((library_method(model, "state_dict") or model.state_dict)(keep_vars=True))


def base_layer_tensors(model: Any, state: Mapping[str, Any], ids: Collection[int]) -> dict[str, Tensor]:
    """Return the tensors of `state` that have these `ids` and are part of no adapter, named as in an adapter's file."""
    prefix = "" if is_peft_model(model) else "base_model.model."
    return {
        prefix + name: tensor
        for name, tensor in without_ties(state).items()
        if id(tensor) in ids and model.peft_config.keys().isdisjoint(name.split("."))
    }


def running_statistics(parameters: Parameters) -> dict[str, Tensor]:
    """Return the buffers of the model's normalization layers that have tracked batches, by name.

    Training changes them even if their layers are frozen.
    """
    layers = () if parameters.module is None else parameters.module.modules()
    tracking = (layer for layer in layers if getattr(layer, "num_batches_tracked", None))
    ids = {id(buffer) for layer in tracking for buffer in layer.buffers(recurse=False)}
    return {name: tensor for name, tensor in parameters.frozen.items() if id(tensor) in ids}


def save_pretrained(model: Any, folder: str, is_first: bool) -> None:
    """Write the model's files into `folder` with the library's `save_pretrained`, bypassing a script's override.

    Normally only the process that `is_first` writes, but all processes that hold shards must call this. Raises
    `TypeError` if no method of a library is left to call.
    """
    save = library_method(model, "save_pretrained")
    if save is None:
        raise TypeError(f"the script has replaced {type(model).__name__}.save_pretrained, and only it may call that")

    if not any(map(is_sharded, model.parameters())):
        if is_first:
            save(folder)
        return

    state = model.state_dict(keep_vars=True)
    if is_peft_model(model):
        # The base model may not fit in memory, so PEFT gathers the frozen tensors that it needs. Every process writes
        # its own folder, so that a full disk does not keep the first one alone out of those collectives.
        trained = {name: tensor for name, tensor in state.items() if getattr(tensor, "requires_grad", False)}
        save(folder, state_dict=state | on_host(trained, keeps=True))
    else:
        save(folder, state_dict=on_host(state, is_first), is_main_process=is_first)


def save_tensors(tensors: Mapping[str, Tensor], path: Path, is_first: bool) -> None:
    """Write `tensors` to a safetensors file in the process that `is_first`. All that hold shards must call this."""
    whole = on_host(tensors, is_first)
    if is_first:
        safetensors.torch.save_file(whole, path, {"format": "pt"})


def trained_state(parameters: Parameters, modified: Collection[str]) -> dict[str, Tensor]:
    """Return the model's state dict without tied duplicates, and without frozen parameters not named in `modified`.

    A script recreates those unmodified parameters itself. Buffers are kept, and so are trained parameters outside of
    the module.
    """
    frozen = (tensor for name, tensor in parameters.frozen.items() if name not in modified)
    left_out = {id(tensor) for tensor in frozen if isinstance(tensor, nn.Parameter)}
    state = parameters.tensors if parameters.module is None else parameters.module.state_dict(keep_vars=True)
    kept = {name: tensor for name, tensor in without_ties(state).items() if id(tensor) not in left_out}
    return trained_outside(parameters, state) | kept


def trained_outside(parameters: Parameters, state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the trained parameters that the state dict `state` lacks, such as those of a loss, by name."""
    state_ids = set(map(id, state.values()))
    return {name: tensor for name, tensor in parameters.tensors.items() if id(tensor) not in state_ids}


def without_ties(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the tensors of a state dict, each only under its first name. Loading ties the other names to it."""
    # In reverse order, a tensor's first name is written last, and so remains.
    first_names = {id(value): name for name, value in reversed(list(state.items())) if isinstance(value, Tensor)}
    return {name: value for name, value in state.items() if first_names.get(id(value)) == name}


def saved_bytes(parameters: Parameters) -> int:
    """Estimate the bytes of the model's files: all parameters of a whole transformers model, or the trained ones."""
    model = pretrained_model(parameters)
    tensors = parameters.tensors.values() if model is None or has_adapters(model) else model.parameters()
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)


def saves_frozen_base(parameters: Parameters) -> bool:
    """Return whether `save_pretrained` writes a whole model, of which some parameters are not trained."""
    model = pretrained_model(parameters)
    return not (model is None or has_adapters(model) or parameters.names.keys() >= set(map(id, model.parameters())))


def has_adapters(model: Any) -> bool:
    """Return whether `save_pretrained` writes only adapters: those of PEFT, or of `add_adapter` in transformers."""
    return is_peft_model(model) or has_added_adapter(model)


def is_peft_model(module: nn.Module) -> bool:
    """Return whether `module` is a `PeftModel`, without importing PEFT."""
    return "peft" in sys.modules and isinstance(module, sys.modules["peft"].PeftModel)


def on_host(tensors: Mapping[str, Tensor], keeps: bool) -> dict[str, Tensor]:
    """Gather sharded `tensors` one by one, and return them whole on the CPU, with tied tensors still tied.

    All processes that hold shards must call this. A process for which `keeps` is False only sends its shards, and gets
    an empty dict.
    """
    # Tied tensors are gathered only once, by their id.
    copies = {}
    for tensor_id, tensor in {id(tensor): tensor for tensor in tensors.values()}.items():
        [(_, whole)] = all_gather([("", tensor, local_part(tensor).detach())])
        if keeps:
            copies[tensor_id] = whole.cpu().contiguous()
    return {name: copies[id(tensor)] for name, tensor in tensors.items() if keeps}
