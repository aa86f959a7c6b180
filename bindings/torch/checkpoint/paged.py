"""Loads and resets the state of bitsandbytes' paged optimizers in place.

Their large moments are in CUDA managed memory, which looks like a CPU tensor and is never freed. The optimizer's own
`load_state_dict` replaces them with ordinary tensors on the GPU, which may have no room for them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

_MOMENTS = ("state1", "state2")
_QUANTIZATION_MAPS = ("qmap1", "qmap2")
_NESTED = "__bnb_optimizer_quant_state__"
"""The entry under which newer versions of bitsandbytes save a parameter's tensors."""
_MIN_PAGED_ELEMENTS = 100_000
"""The number of elements from which a parameter's moments are put in paged memory."""


def has_paged(state: Any) -> bool:
    """Return whether an optimizer's state for one parameter contains a tensor in paged memory."""
    return isinstance(state, Mapping) and any(map(_is_paged, state.values()))


def reset_paged(state: dict[str, Any]) -> None:
    """Reset one parameter's state in place: zero its step count and all tensors except the quantization maps."""
    for name, value in state.items():
        if isinstance(value, Tensor) and name not in _QUANTIZATION_MAPS:
            value.zero_()
    state["step"] = 0


def load_state_dict(stateful: Any, saved: Any) -> None:
    """Call `stateful.load_state_dict(saved)`. If it is a paged optimizer, its large moments go to paged memory.

    The moments are copied into the existing paged buffers if those have the same dtype, and otherwise into new ones.
    """
    optimizer = _paged_optimizer(stateful)
    if optimizer is None:
        stateful.load_state_dict(saved)
        return

    # Take the large moments out of the saved state, and let the optimizer load the rest.
    indices = [index for group in saved["param_groups"] for index in group["params"]]
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    other_state = dict(saved["state"])
    moments = {}
    for index, parameter in zip(indices, parameters, strict=False):  # The optimizer reports a mismatch in length.
        if index in other_state and parameter.numel() >= _MIN_PAGED_ELEMENTS:
            other_state[index], moments[parameter] = _split(other_state[index])

    # Loading replaces the optimizer's state, so hold on to the existing paged buffers.
    old_state = dict(optimizer.state)
    stateful.load_state_dict({**saved, "state": other_state})

    # Copy the moments into the existing paged buffers if they fit, and otherwise into new ones.
    for parameter, values in moments.items():
        for name, value in values.items():
            buffer = old_state.get(parameter, {}).get(name)
            if not _is_paged(buffer) or buffer.dtype != value.dtype:
                # AdEMAMix stacks two moments in one tensor.
                buffer = optimizer.get_state_buffer(parameter.detach().expand(value.shape), dtype=value.dtype)
            buffer.copy_(value)
            optimizer.state[parameter][name] = buffer


def _split(state: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Split a parameter's saved state into two new dicts: the entries other than the moments, and the moments.

    Entries under `_NESTED` are first lifted to the top level. The moments are `state1` and `state2` if they are plain
    tensors, so a DTensor stays in the first dict.
    """
    rest = dict(state)
    rest.update(rest.pop(_NESTED, {}))
    moments = {}
    for name in _MOMENTS:
        if type(rest.get(name)) is Tensor:  # A DTensor stays in the rest.
            moments[name] = rest.pop(name)
    return rest, moments


def _paged_optimizer(stateful: Any) -> Any:
    """Return the paged optimizer that `stateful` is or wraps, or None.

    This looks through the wrappers of the frameworks and of `DistributedOptimizer`.
    """
    if not hasattr(stateful, "param_groups"):  # This excludes schedulers, which also have an `optimizer`.
        return None
    if hasattr(stateful, "get_state_buffer") and _is_paged(stateful):
        return stateful
    inner = getattr(stateful, "optimizer", getattr(stateful, "wrapped", None))
    return None if inner is stateful else _paged_optimizer(inner)


def _is_paged(value: object) -> bool:
    """Return whether a tensor or an optimizer has a true `is_paged` attribute, as bitsandbytes' paged ones do."""
    return bool(getattr(value, "is_paged", False))
