"""Loads and resets the state of bitsandbytes' paged optimizers in place.

Their large moments are CUDA managed memory, which looks like a CPU tensor and is never freed. The optimizer's own
`load_state_dict` replaces them by ordinary tensors on the GPU, which may have no room for those.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

_MOMENTS = ("state1", "state2")
_QUANTIZATION_MAPS = ("qmap1", "qmap2")
_NESTED = "__bnb_optimizer_quant_state__"
"""The entry under which newer versions save a parameter's tensors."""
_LEAST_PAGED_ELEMENTS = 100_000


def has_paged(state: Any) -> bool:
    """Whether an optimizer's state for one parameter has paged memory."""
    return isinstance(state, Mapping) and any(map(_is_paged, state.values()))


def reset_paged(state: dict[str, Any]) -> None:
    """Give one parameter's state the values that it has before the first step."""
    for name, value in state.items():
        if isinstance(value, Tensor) and name not in _QUANTIZATION_MAPS:
            value.zero_()
    state["step"] = 0


def load_state_dict(stateful: Any, saved: Any) -> None:
    """Call `stateful.load_state_dict(saved)`. If it is a paged optimizer, its large moments go to paged memory."""
    optimizer = _paged_optimizer(stateful)
    if optimizer is None:
        stateful.load_state_dict(saved)
        return
    indices = [index for group in saved["param_groups"] for index in group["params"]]
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    rest = dict(saved["state"])
    moments = {}
    for index, parameter in zip(indices, parameters, strict=False):  # the optimizer reports a mismatch
        if index in rest and parameter.numel() >= _LEAST_PAGED_ELEMENTS:
            rest[index], moments[parameter] = _split(rest[index])
    before = dict(optimizer.state)
    stateful.load_state_dict({**saved, "state": rest})

    for parameter, values in moments.items():
        for name, value in values.items():
            buffer = before.get(parameter, {}).get(name)
            if not _is_paged(buffer) or buffer.dtype != value.dtype:
                # AdEMAMix stacks two moments in one tensor.
                buffer = optimizer.get_state_buffer(parameter.detach().expand(value.shape), dtype=value.dtype)
            buffer.copy_(value)
            optimizer.state[parameter][name] = buffer


def _split(state: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return a parameter's saved state without its moments, and those."""
    rest = dict(state)
    rest.update(rest.pop(_NESTED, {}))
    moments = {}
    for name in _MOMENTS:
        if type(rest.get(name)) is Tensor:  # not a DTensor
            moments[name] = rest.pop(name)
    return rest, moments


def _paged_optimizer(stateful: Any) -> Any:
    """Return it from within the wrappers of the frameworks and `DistributedOptimizer`, or None."""
    if not hasattr(stateful, "param_groups"):  # a scheduler has an `optimizer` too
        return None
    if hasattr(stateful, "get_state_buffer") and _is_paged(stateful):
        return stateful
    inner = getattr(stateful, "optimizer", getattr(stateful, "wrapped", None))
    return None if inner is stateful else _paged_optimizer(inner)


def _is_paged(value: object) -> bool:
    return bool(getattr(value, "is_paged", False))
