"""Builds the floor of `gradkv export`: a model's weights and configuration, as files that exist only in memory.

It needs no disk and calls no save method, so that little can fail between the last round and a stored result.
"""

from __future__ import annotations

import copy
import inspect
import json
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np

import torch
from kvstore.bindings.torch.local_steps.checkpoint.model_files import (
    ADAPTER_WEIGHTS,
    base_layer_tensors,
    has_adapters,
    is_peft_model,
    library_state,
    on_host,
    pretrained_model,
    saves_frozen_base,
    trained_outside,
    trained_state,
    without_ties,
)
from kvstore.bindings.torch.model.parameters import Parameters, is_sharded
from kvstore.checkpoint.final import TRAINED
from kvstore.checkpoint.final_files import Files, Span, span_of
from kvstore.checkpoint.format import UNTRAINED_TYPES, safetensors_layout
from kvstore.shared_types import Key
from kvstore.values.arrays import describe
from kvstore.values.dtypes import NDArray
from torch import Tensor

type Contents = dict[str, str | dict[str, Tensor]]
"""The text or the tensors of each file, by its relative path."""


def floor_contents(parameters: Parameters, with_frozen: bool, modified: Collection[str] = ()) -> Contents:
    """Return the contents of the files from which the model can be loaded, by relative path.

    A model with adapters gives the adapters' files, another model of transformers its configuration and weights, and
    any other model only `trained.safetensors`. All processes that hold shards must call this.

    Args:
        parameters: The model's tensors.
        with_frozen: False leaves out the unmodified frozen parameters, which take long to send. A whole model with such
            parameters then gets `trained.safetensors` in place of `model.safetensors`, so that nobody loads it with
            random layers.
        modified: The names of the frozen parameters that training has changed.
    """
    model = pretrained_model(parameters)
    if model is None:
        return {TRAINED: trained_state(parameters, modified)}

    state = library_state(model)
    if has_adapters(model):
        trained_ids = {*parameters.names, *(id(parameters.frozen[name]) for name in modified)}
        contents = adapter_contents(model, state, trained_ids, with_frozen)
    elif with_frozen or not saves_frozen_base(parameters):
        contents = configuration(model) | {"model.safetensors": without_ties(state)}
    else:
        return configuration(model) | {TRAINED: trained_state(parameters, modified)}

    if outside := trained_outside(parameters, state):
        contents[TRAINED] = outside
    return contents


def gather_untrained(contents: Contents, parameters: Parameters, is_sender: bool) -> None:
    """Replace the sharded tensors in `contents` that are not trained with whole ones on the sender's host.

    The servers lack those tensors. All processes that hold shards must call this.
    """
    for tensors in contents.values():
        if not isinstance(tensors, str):
            shards = {
                name: shard
                for name, shard in tensors.items()
                if is_sharded(shard) and id(shard) not in parameters.names
            }
            tensors |= on_host(shards, is_sender)


def as_files(contents: Contents, parameters: Parameters, values: Mapping[Key, NDArray]) -> Files:
    """Convert `contents` into each file's list of byte spans: encoded text, or a safetensors header and tensors.

    Trained tensors are taken from the servers' `values`, and no tensor's data is copied.
    """
    files: dict[str, list[Span]] = {}
    for path, content in contents.items():
        if isinstance(content, str):
            files[path] = [span_of(content.encode())]
            continue

        # `parameters.names` maps a trained tensor's id to its key on the servers. Other tensors are used as they are.
        arrays = {name: values.get(parameters.names.get(id(tensor), ""), tensor) for name, tensor in content.items()}
        placeholders = {name: _shape_placeholder(array, name) for name, array in arrays.items()}
        header, ordered = safetensors_layout(placeholders, {"format": "pt"})
        files[path] = [span_of(header), *(_bytes_of(arrays[name]) for name, _ in ordered)]
    return files


def configuration(model: Any) -> Contents:
    """Return the text files of a whole transformers model: its configurations, and any remote code that it uses."""
    config = copy.deepcopy(model.config)
    config.architectures = [type(model).__name__.removeprefix("FSDP")]
    config.dtype = model.dtype
    contents: Contents = {"config.json": config.to_json_string()}
    if model.can_generate():
        generation = copy.copy(model.generation_config)
        generation.compile_config = None  # transformers neither saves nor loads it.
        contents["generation_config.json"] = generation.to_json_string()

    # The configuration of a model with remote code names the files that define its classes.
    classes = (*type(model).__mro__, type(config))
    for remote_class in (cls for cls in classes if cls.__module__.startswith("transformers_modules.")):
        source = inspect.getfile(remote_class)
        imported = sys.modules["transformers.dynamic_module_utils"].get_relative_import_files(source)
        for path in map(Path, [source, *imported]):
            contents[path.name] = path.read_text(encoding="utf-8")
    return contents


def adapter_contents(
    model: Any, state: Mapping[str, Tensor], trained_ids: Collection[int], with_frozen: bool
) -> Contents:
    """Return the configuration and weights of each adapter, at the paths where `save_pretrained` puts them.

    A PEFT model gives all its adapters, and one of transformers only the first active one. PEFT picks the tensors from
    `state`, and may include the embeddings only if `with_frozen`. The base model's tensors that have `trained_ids` are
    added.
    """
    is_peft = is_peft_model(model)
    contents: Contents = {}

    # A PEFT model saves all its adapters, and one of transformers only the first active adapter.
    for name in model.peft_config if is_peft else model.active_adapters()[:1]:
        folder = f"{name}/" if is_peft and name != "default" else ""

        config = model.peft_config[name].to_dict() | {"inference_mode": True}
        if is_peft and config["task_type"] is None:  # `AutoPeftModel` then needs the base model's class.
            base = type(model.get_base_model())
            config["auto_mapping"] = {"base_model_class": base.__name__, "parent_library": base.__module__}
        contents[f"{folder}adapter_config.json"] = json.dumps(config, indent=2, sort_keys=True, default=list)

        # With "auto", PEFT asks the Hub whether the embeddings were resized.
        save_embeddings = "auto" if with_frozen else False
        tensors = sys.modules["peft"].get_peft_model_state_dict(model, dict(state), name, False, save_embeddings)
        prefix = "" if is_peft else "base_model.model."
        picked = {prefix + key: tensor for key, tensor in tensors.items()}
        contents[folder + ADAPTER_WEIGHTS] = base_layer_tensors(model, state, trained_ids) | picked
    return contents


def _shape_placeholder(array: NDArray | Tensor, name: str) -> NDArray:
    """Return a NumPy array with the shape and dtype of `array`, without allocating its elements."""
    type_name = str(array.dtype).removeprefix("torch.")
    dtype = np.dtype(type_name) if type_name in UNTRAINED_TYPES else describe(array, name).dtype
    return np.broadcast_to(np.empty((), dtype), tuple(array.shape))


def _bytes_of(array: NDArray | Tensor) -> Span:
    """Return the data of an array or tensor as a flat uint8 array or tensor, on the same device."""
    if isinstance(array, np.ndarray):
        return array.reshape(-1).view(np.uint8)
    return array.detach().contiguous().reshape(-1).view(torch.uint8)
