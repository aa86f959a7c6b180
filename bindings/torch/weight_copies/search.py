"""Identifies an optimizer's copies of the weights: by the names that well-known optimizers use, or by exact values."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from kvstore.bindings.torch.edits import checksums
from kvstore.bindings.torch.model.parameters import Parameters, as_stored, has_elements
from kvstore.values.buckets import on_host
from torch import Tensor

ORIGIN = "x0"
"""MADGRAD's initial weights, to which it adds all its updates. It moves with the weights, but never equals them."""
_SLOW_WEIGHTS = frozenset({"slow_buffer", "lookahead_slow_buff", "slow_params", "cached_params"})
"""The names of the slow weights in the common implementations of Lookahead."""


def held_by(optimizer: Any) -> list[Tensor]:
    """Return the parameters of all of the optimizer's groups, in order."""
    return [tensor for group in optimizer.param_groups for tensor in group["params"]]


def states_of(optimizer: Any, parameters: Parameters) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the name and the state of each trained parameter for which the optimizer has any."""
    for name, tensor in parameters.tensors.items():
        state = optimizer.state.get(tensor)
        if state and isinstance(state, Mapping):
            yield name, state


def can_be_copy(value: object, parameter: Tensor) -> bool:
    """Return whether `value` is a floating-point tensor with the shape of this process's part of `parameter`."""
    if not isinstance(value, Tensor) or not has_elements(value):
        return False
    stored = as_stored(value)
    return bool(stored.is_floating_point() and stored.shape == as_stored(parameter).shape)


def is_wider(value: object, parameter: Tensor) -> bool:
    """Return whether `value` could be a master of `parameter`: a plain tensor of its shape, in a wider dtype.

    Subclasses, such as quantized moments, do not count, because their dtype is only nominal.
    """
    if not isinstance(value, Tensor) or value.element_size() <= parameter.element_size():
        return False
    return can_be_copy(value, parameter) and type(as_stored(value)) is Tensor


def is_plain(optimizer: Any, parameters: Parameters) -> bool:
    """Return whether the optimizer is from torch.optim and has no state wider than its parameters, so no copies.

    Wider state shows that the script swaps master weights in for the step.
    """
    if not type(optimizer).__module__.startswith("torch.optim."):
        return False
    for name, state in states_of(optimizer, parameters):
        # Scalars, such as a step count, do not count.
        if any(value.dim() for value in state.values() if is_wider(value, parameters.tensors[name])):
            return False
    return True


def is_in_eval_mode(optimizer: Any) -> bool:
    """Return whether this is a Schedule-Free optimizer that has put its evaluation weights into the model.

    Such optimizers also begin in eval mode, but do not change the weights while they have no state, so that gives
    False.
    """
    is_off = any(group.get("train_mode") is False for group in optimizer.param_groups)
    return is_off and _is_schedule_free(optimizer) and any(optimizer.state.values())


def _is_schedule_free(optimizer: Any) -> bool:
    """Return whether the optimizer is a Schedule-Free one, judging by the setting `weight_sum`."""
    return any("weight_sum" in group for group in optimizer.param_groups)


class CopySearch:
    """One search for weight copies, which compares tensors with the model's weights by checksum.

    A tensor may match the current weights or the `earlier` ones, whose checksums are given by parameter name.
    """

    def __init__(self, parameters: Parameters, earlier: Mapping[str, int]) -> None:
        self._parameters = parameters
        self._earlier = earlier
        self._checksums: dict[str, int] = {}

    def entries(self, optimizer: Any, known: set[str]) -> tuple[set[str], set[str]]:
        """Return the names of the state entries that are copies, and those of wider entries whose values differ.

        Entries are recognized by well-known names, or as masters: wider than their parameter, and rounding to it. The
        majority of elements decides for all parameters, since a moment may equal one small parameter by chance, and the
        script may have clipped another. The values of `known` entries are not read.
        """
        # Recognize entries by name, and collect those that may be masters (copies in a wider dtype).
        copy_entries: set[str] = set()
        is_schedule_free = _is_schedule_free(optimizer)
        candidates = []
        for name, state in states_of(optimizer, self._parameters):
            copy_entries |= _SLOW_WEIGHTS & state.keys()
            if is_schedule_free:  # Its reference implementations keep all three sequences.
                copy_entries |= {"x", "y", "z"} & state.keys()
            if "grad_sum_sq" in state:  # MADGRAD has the first, and its mirror-descent variant the second.
                copy_entries |= {ORIGIN, "z"} & state.keys()

            parameter = self._parameters.tensors[name]
            for entry, value in state.items():
                if entry not in known and entry != "step" and is_wider(value, parameter):
                    candidates.append((name, entry, value))

        # Zeros prove nothing, because a new moment equals a new bias.
        is_nonzero = dict(on_host(enumerate(as_stored(value).any() for _, _, value in candidates)))
        candidates = [candidate for index, candidate in enumerate(candidates) if is_nonzero[index]]
        matches = self.matches([(value, [name]) for name, _, value in candidates])

        # Count each entry's elements, and those in tensors that round to their parameter. More than half must.
        total_elements: Counter[str] = Counter()
        equal_elements: Counter[str] = Counter()
        for (_, entry, value), names in zip(candidates, matches, strict=True):
            total_elements[entry] += value.numel()
            equal_elements[entry] += value.numel() if names else 0
        copy_entries |= {entry for entry in total_elements if 2 * equal_elements[entry] > total_elements[entry]}
        return copy_entries, total_elements.keys() - copy_entries

    def masters(self, optimizer: Any) -> dict[str, Tensor]:
        """Return the optimizer's own parameters that are masters of the model's, by the model parameter's name.

        Groups may reorder them, so they are paired by value, and equal ones by order. Return {} unless most elements
        can be paired.
        """
        # Only the optimizer's parameters that are not the model's can be masters.
        trained = self._parameters.tensors
        model_ids = {*self._parameters.names, *map(id, (self._parameters.frozen | self._parameters.excluded).values())}
        extra = [tensor for tensor in held_by(optimizer) if id(tensor) not in model_ids]
        if not extra:
            return {}

        # A tensor may be the master of any parameter of its shape in a narrower dtype.
        by_shape: dict[torch.Size, list[str]] = defaultdict(list)
        for name, parameter in trained.items():
            by_shape[parameter.shape].append(name)
        candidates = [(one, [name for name in by_shape[one.shape] if is_wider(one, trained[name])]) for one in extra]

        # Give each tensor the first matching parameter that has no master yet.
        masters: dict[str, Tensor] = {}
        for tensor, names in zip(extra, self.matches(candidates), strict=True):
            match = next((name for name in names if name not in masters), None)
            if match is not None:
                masters[match] = tensor

        # Require a majority, because another network's constant vectors, such as those of a new LayerNorm, match too.
        paired_size = sum(tensor.numel() for tensor in masters.values())
        possible_size = min(sum(tensor.numel() for tensor in tensors) for tensors in (extra, trained.values()))
        return masters if 2 * paired_size > possible_size else {}

    def matches(self, candidates: Sequence[tuple[Tensor, list[str]]]) -> list[list[str]]:
        """For each pair of a tensor and parameter names, return the names of the parameters that it rounds to.

        Each tensor is converted to the parameter's device and dtype, and compared by checksum with its current or
        `earlier` value.
        """
        # Compute each parameter's checksum once per search. Its earlier checksum is accepted too.
        needed = dict.fromkeys(name for _, names in candidates for name in names)
        parameters = {name: as_stored(self._parameters.tensors[name]) for name in needed}
        unread = [name for name in parameters if name not in self._checksums]
        self._checksums.update(zip(unread, checksums(parameters[name] for name in unread), strict=True))
        accepted = {name: (self._checksums[name], self._earlier.get(name)) for name in parameters}

        # Round each tensor once for each *form*, a device and dtype, that its parameters have, and compare the
        # checksums.
        forms = {name: (parameter.device, parameter.dtype) for name, parameter in parameters.items()}
        roundings = {(id(tensor), forms[name]): tensor for tensor, names in candidates for name in names}
        results = checksums(as_stored(tensor).to(*form) for (_, form), tensor in roundings.items())
        rounded_checksums = dict(zip(roundings, results, strict=True))
        return [
            [name for name in names if rounded_checksums[id(tensor), forms[name]] in accepted[name]]
            for tensor, names in candidates
        ]
