"""Describes the parts of a model that no round makes equal: its configuration and its frozen weights."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import torch
from kvstore.bindings.torch.edits.frozen import is_plain_parameter
from kvstore.bindings.torch.model.parameters import as_stored, has_elements, is_sharded
from kvstore.group.description import Part, as_text
from torch import Tensor, nn

# Whole configurations differ between library versions and precisions, and contain paths. These entries do not.
_OF_TRANSFORMERS = (
    *("model_type", "vocab_size", "hidden_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads"),
    *("hidden_act", "activation_function", "layer_norm_eps", "rms_norm_eps", "rope_theta", "id2label", "problem_type"),
)
_OF_ROPE = ("rope_theta", "rope_type", "factor", "partial_rotary_factor")
_OF_PEFT = ("peft_type", "r", "lora_alpha", "use_rslora", "use_dora", "rank_pattern", "alpha_pattern")
_REPLACED_BY_PEFT = ".original_module."
"""Occurs in the name of a head that PEFT has frozen to train a copy. That head is often random, and unused."""
MAX_DESCRIBED_TENSORS = 48
"""The maximum number of frozen tensors in a description."""
EDGE = 8
"""The number of values that are read at each end of a tensor. The rows of added tokens are at the end."""


def describe_configuration(model: nn.Module | None) -> Part:
    """Return selected settings of the outermost transformers and PEFT configurations in the model, as text.

    They are the `settings` of a `Part`, and include the names of the layers with adapters. Settings that are None are
    left out, and so the `Part` is empty without a model.
    """
    settings: dict[str, Any] = {}

    # `modules` yields the outermost module first, so the first configuration of each kind wins.
    for module in () if model is None else model.modules():
        config = vars(module).get("config")
        adapters = vars(module).get("peft_config")
        if hasattr(config, "model_type") and "model_type" not in settings:
            settings |= {name: getattr(config, name, None) for name in _OF_TRANSFORMERS}
            rope = getattr(config, "rope_parameters", None) or getattr(config, "rope_scaling", None)
            if isinstance(rope, Mapping):
                settings |= {name: rope[name] for name in _OF_ROPE if name in rope}

        if isinstance(adapters, Mapping) and adapters and "peft_type" not in settings:
            first_adapter = next(iter(adapters.values()))
            settings |= {name: getattr(first_adapter, name, None) for name in _OF_PEFT}
            settings["layers with adapters"] = sorted(_adapted_layers(module))

    return Part(settings={name: as_text(value) for name, value in settings.items() if value is not None})


def describe_weights(frozen: Mapping[str, Tensor]) -> Part:
    """Return a `Part` with a few values of the first and the last frozen parameter of each kind.

    Parameters are of one kind if their shapes match and their names differ only in digits, as with the layers' query
    projections. It has the `_edges` of at most `MAX_DESCRIBED_TENSORS` parameters, and none that is quantized or is a
    head that PEFT has replaced.
    """
    names_by_kind: dict[tuple[str, torch.Size], list[str]] = {}
    for name, tensor in frozen.items():
        if _is_comparable(tensor) and _REPLACED_BY_PEFT not in name:
            names_by_kind.setdefault((re.sub(r"\d+", "", name), tensor.shape), []).append(name)

    # The first parameters of all kinds come before the last ones, so the limit drops last ones first.
    chosen = dict.fromkeys(names[end] for end in (0, -1) for names in names_by_kind.values())
    return Part(weights={name: _edges(frozen[name]) for name in list(chosen)[:MAX_DESCRIBED_TENSORS]})


def _adapted_layers(model: nn.Module) -> set[str]:
    """Return the last name components of the layers that have adapters, which is shown by a `base_layer`.

    This is used instead of `target_modules`, which has several spellings for the same layers.
    """
    return {name.rpartition(".")[2] for name, module in model.named_modules() if hasattr(module, "base_layer")}


def _is_comparable(tensor: Tensor) -> bool:
    """Return whether the tensor is an unquantized floating-point parameter, whose values machines can compare.

    The bytes of quantized weights depend on the method, and on the precision from which they were made.
    """
    if not (is_plain_parameter(tensor) and has_elements(tensor)):
        return False
    is_packed = is_sharded(tensor) and tensor.shape[1:] == (1,)  # FSDP2 holds 4-bit weights as a column of floats.
    return bool(tensor.is_floating_point() and tensor.element_size() > 1 and not is_packed)


def _edges(tensor: Tensor) -> list[float]:
    """Return the tensor's first and last `EDGE` values, to four digits. For a shard, return only the first."""
    flat = as_stored(tensor).reshape(-1)
    values = flat[:EDGE]
    if not is_sharded(tensor):  # With shards, another process has the end.
        values = torch.cat([values, flat[-EDGE:]])
    return [float(f"{value:.4g}") for value in values.cpu().float().nan_to_num().tolist()]
