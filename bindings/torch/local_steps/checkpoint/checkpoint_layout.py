"""Describes how a periodic checkpoint's tensors make up the model's files, for `gradkv export --last-checkpoint`."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import torch
from kvstore.bindings.torch.checkpoint.registered import shared_buffers
from kvstore.bindings.torch.local_steps.checkpoint.floor import adapter_contents, configuration
from kvstore.bindings.torch.local_steps.checkpoint.model_files import (
    companions_of,
    has_adapters,
    library_state,
    pretrained_model,
    running_statistics,
    saves_frozen_base,
    without_ties,
)
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.checkpoint.model_layout import ModelLayout


def layout_of(parameters: Parameters, run: int) -> ModelLayout:
    """Return the layout of the model in the script's training run number `run`. It reads no weights.

    The layout has no files if the model has no library's format, or if that needs more than renaming its tensors.
    """
    model = pretrained_model(parameters)
    is_adapter = model is not None and has_adapters(model)
    buffers = running_statistics(parameters) if is_adapter else shared_buffers(parameters)
    layout = ModelLayout(1, run, buffers=list(buffers), companions=companions_of(model))

    # PEFT computes a learned prompt when it saves, which for a sharded model would be a collective.
    if model is not None and not (is_adapter and any(one.is_prompt_learning for one in model.peft_config.values())):
        with suppress(Exception):  # The tensors can still be exported under their own names.
            layout.texts, layout.weights = _files(model, parameters)
    return layout


def _files(model: Any, parameters: Parameters) -> tuple[dict[str, str], dict[str, dict[str, str]]]:
    """Return the `texts` and `weights` of a `ModelLayout` for a model of transformers or PEFT."""
    # The library picks from placeholders, so that it copies and gathers nothing.
    known = parameters.frozen | parameters.tensors
    placeholders = {id(tensor): torch.empty(tensor.shape, device="meta") for tensor in known.values()}
    sources = {id(placeholders[id(tensor)]): name for name, tensor in known.items()}
    state = {name: placeholders[id(tensor)] for name, tensor in library_state(model).items()}

    if has_adapters(model):
        trained_ids = {id(placeholders[tensor_id]) for tensor_id in parameters.names}
        contents = adapter_contents(model, state, trained_ids, with_frozen=False)
    else:
        contents = configuration(model)
        if not saves_frozen_base(parameters):  # No checkpoint has the frozen layers.
            contents["model.safetensors"] = without_ties(state)

    texts = {path: text for path, text in contents.items() if isinstance(text, str)}
    weights = {
        path: {name: sources[id(tensor)] for name, tensor in tensors.items()}
        for path, tensors in contents.items()
        if not isinstance(tensors, str)
    }
    return texts, weights
