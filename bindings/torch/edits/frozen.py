"""Finds edits of frozen parameters, which no optimizer steps."""

from __future__ import annotations

import math
from collections.abc import Mapping

import torch
from kvstore.bindings.torch.edits.fingerprints import ROUNDING, fingerprint, norms
from kvstore.bindings.torch.edits.max_norm import renormalized_tables
from kvstore.bindings.torch.model.parameters import Parameters, as_stored, is_sharded
from torch import Tensor

DRIFT = 0.5
"""Loaded or reinitialized weights differ from the earlier ones by more than this fraction of their norm."""


class FrozenEdits:
    """Finds changes to frozen parameters, except to those that change all the time, as an EMA teacher's do."""

    def __init__(self, tensors: Mapping[str, Tensor], enabled: bool, parameters: Parameters) -> None:
        """Record the fingerprints of the frozen `tensors`, unless disabled.

        `parameters` provides the trained shapes, and the model's module if the binding was given one.
        """
        self._parameters = parameters
        self._enabled = enabled
        self._known = self._fingerprints_of(tensors)
        self._changed: set[str] = set()
        """The names that the last call of `changed` found changed, including those that it did not report."""
        self._drifting: set[str] = set()
        """The names of the tensors that look like half-precision moving averages, which are ignored from then on."""

    def changed(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the tensors that are new, or have changed by more than rounding since the last call.

        It compares fingerprints, and the current ones become the known ones. Only plain floating-point parameters
        count.

        A tensor that had also changed in the previous call is not reported again. Neither are half-precision moving
        averages, nor tables that `max_norm` renormalizes.
        """
        # For each tensor that is still there with the same shape, get the norms of its change and of its value.
        before = self._known
        self._known = self._fingerprints_of(tensors)
        comparable = [
            name for name, current in self._known.items() if name in before and before[name].shape == current.shape
        ]
        change_norms = norms([self._known[name] - before[name].to(self._known[name]) for name in comparable])
        value_norms = norms([self._known[name] for name in comparable])

        changed = set[str]()
        trained_shapes = {tensor.shape for tensor in self._parameters.tensors.values()}
        for name, change_norm, value_norm in zip(comparable, change_norms, value_norms, strict=True):
            # In half precision, a moving average stalls and moves again in different rounds on each rank.
            may_be_average = tensors[name].element_size() < 4 and tensors[name].shape in trained_shapes
            if may_be_average and ROUNDING * value_norm < change_norm <= DRIFT * value_norm:
                self._drifting.add(name)
            if name in self._drifting:
                continue

            # NaN or Inf does not end the changes of a teacher, which continue on the other workers.
            keeps_changing = name in self._changed and not math.isfinite(change_norm)
            if keeps_changing or change_norm > rounding_of(tensors[name].dtype) * value_norm:
                changed.add(name)

        # A tensor that is new or has a new shape counts as changed. Only the first change in a row is reported.
        changed.difference_update(
            renormalized_tables({name: tensors[name] for name in changed}, self._parameters.module)
        )
        changed.update(self._known.keys() - comparable)
        newly_changed = changed - self._changed
        self._changed = changed
        return {name: tensor for name, tensor in tensors.items() if name in newly_changed}

    def accept(self, tensors: Mapping[str, Tensor]) -> None:
        """Take the current values of these tensors as known, so that they are not reported as changed."""
        self._known |= self._fingerprints_of(tensors)

    def _fingerprints_of(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the fingerprints of the plain floating-point parameters among `tensors`, or {} if disabled."""
        return {
            name: fingerprint(tensor)
            for name, tensor in tensors.items()
            if self._enabled and is_plain_parameter(tensor) and tensor.is_floating_point()
            if not tensor.is_meta
        }


def rounding_of(dtype: torch.dtype) -> float:
    """Return the relative change that counts as rounding in this dtype, and not as an edit.

    It is half of the dtype's epsilon, but at least `ROUNDING`. Merging an adapter and unmerging it again rounds twice.
    """
    return max(ROUNDING, float(torch.finfo(dtype).eps) / 2)


def is_plain_parameter(tensor: Tensor) -> bool:
    """Return whether the tensor is an `nn.Parameter`, or a shard of one, and not a subclass such as a quantized one."""
    if is_sharded(tensor):
        return isinstance(tensor, torch.nn.Parameter) and type(as_stored(tensor)) is Tensor
    return type(tensor) is torch.nn.Parameter
