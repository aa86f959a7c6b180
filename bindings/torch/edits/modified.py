"""Separates frozen parameters that are state, such as an EMA teacher's, from those that a script recreates at start."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

import torch
from kvstore.bindings.torch.edits.fingerprints import checksums, fingerprint
from kvstore.bindings.torch.edits.frozen import is_plain_parameter, rounding_of
from kvstore.bindings.torch.internals import version_of
from kvstore.bindings.torch.model.parameters import as_stored, has_elements
from kvstore.values.buckets import on_host
from torch import Tensor, nn


class _Initial(NamedTuple):
    """A frozen parameter's fingerprint, dtype and device at the time of `record`."""

    fingerprint: Tensor
    dtype: torch.dtype
    device: torch.device


class ModifiedFrozen:
    """Tracks which frozen parameters have been modified, meaning that they differ from the values `record` saw.

    Once a parameter is modified, it stays so.

    Attributes:
        known: The names of the modified parameters that were found or added so far.
    """

    def __init__(self, frozen: Mapping[str, Tensor], trained: Callable[[], Iterable[Tensor]]) -> None:
        """Track the parameters in `frozen` that `trained` does not return. Both are read again at each call.

        No value is read until `record` is called.
        """
        self.known: set[str] = set()
        self.frozen = frozen
        self.trained = trained
        self._initial: dict[str, _Initial] = {}

    def record(self, names: Iterable[str]) -> None:
        """Store the current fingerprints, dtypes and devices of these parameters as the initial ones.

        Buffers and unreadable parameters are skipped, and `known` does not change.
        """
        for name, current in self._fingerprints(name for name in names if _is_readable(self.frozen[name])):
            self._initial[name] = _Initial(current, self.frozen[name].dtype, self.frozen[name].device)

    def add(self, names: Iterable[str]) -> None:
        """Mark as modified the parameters that a checkpoint or another worker has set, so that they get saved."""
        self.known.update(names)

    def find(self, exact: bool = False) -> list[str]:
        """Return the names of the modified parameters, in the model's order, and add new ones to `known`.

        This reads all parameters that are not yet `known`. With `exact`, it also returns those that differ only by
        rounding, and differing ones of a subclass.
        """
        trained = list(self.trained())
        trained_ids = set(map(id, trained))
        trained_shapes = {tensor.shape for tensor in trained}
        untrained = {name: t for name, t in self.frozen.items() if id(t) not in trained_ids and _is_readable(t)}
        unknown = [name for name, t in untrained.items() if name not in self.known and (exact or is_plain_parameter(t))]

        # Only a change beyond rounding makes a parameter modified for good.
        differing = set()
        for name, current in self._fingerprints(unknown):
            tensor = untrained[name]
            initial = self._initial.get(name)
            if initial is not None and _have_same_bytes(current, initial.fingerprint):
                continue
            differing.add(name)
            if is_plain_parameter(tensor) and not _is_rounding(tensor, current, initial, trained_shapes):
                self.known.add(name)

        return [name for name in untrained if name in self.known or (exact and name in differing)]

    def summary(self) -> list[int]:
        """Return numbers that change whenever this process's frozen parameters do.

        They are checksums for the `known` parameters, and version counters for the others, which are not read.
        """
        readable = {name: tensor for name, tensor in self.frozen.items() if _is_readable(tensor)}
        versions = [version_of(t) for name, t in readable.items() if name not in self.known and not t.is_inference()]
        return versions + checksums(tensor for name, tensor in readable.items() if name in self.known)

    def _fingerprints(self, names: Iterable[str]) -> Iterator[tuple[str, Tensor]]:
        """Return an iterator over each name and the fingerprint of that frozen tensor, on the host."""
        return on_host((name, fingerprint(self.frozen[name])) for name in names)


def _is_readable(tensor: Tensor) -> bool:
    """Return whether the tensor is a parameter whose values `as_stored` exposes. Some quantized ones hide theirs."""
    if not isinstance(tensor, nn.Parameter) or nn.parameter.is_lazy(tensor):
        return False
    return has_elements(tensor) and type(as_stored(tensor)) is Tensor


def _have_same_bytes(first: Tensor, second: Tensor) -> bool:
    """Compare two fingerprints bit by bit. That of a mask with infinities contains NaN, which equals nothing."""
    return bool(first.numpy().tobytes() == second.numpy().tobytes())


def _is_rounding(tensor: Tensor, current: Tensor, initial: _Initial | None, trained_shapes: set[torch.Size]) -> bool:
    """Return whether a cast, another device, or merging and unmerging an adapter explains a fingerprint's change.

    The relative change must be within `rounding_of` the coarser of the two dtypes. It is False without an initial
    fingerprint of the same shape, and for integers. It is also False for a tensor with a trained parameter's shape that
    has kept its dtype and device, which may be a moving average.
    """
    if initial is None or initial.fingerprint.shape != current.shape:
        return False
    if not (tensor.is_floating_point() and initial.dtype.is_floating_point):
        return False
    # In half precision, a moving average may stay that close to its start for a whole fine-tuning run. Unlike the
    # base of an adapter, it has the shape of a trained parameter.
    if tensor.shape in trained_shapes and (tensor.dtype, tensor.device) == (initial.dtype, initial.device):
        return False

    tolerance = max(rounding_of(tensor.dtype), rounding_of(initial.dtype))
    return bool((current - initial.fingerprint).norm() <= tolerance * initial.fingerprint.norm())
