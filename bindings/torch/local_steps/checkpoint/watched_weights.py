"""Detects by fingerprints whether a model still has the weights that were saved or uploaded."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from contextlib import suppress

from kvstore.bindings.torch.checkpoint.registered import shared_buffers
from kvstore.bindings.torch.edits.fingerprints import ROUNDING, fingerprints
from kvstore.bindings.torch.edits.frozen import rounding_of
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.values.buckets import on_host
from torch import Tensor


def changing_tensors(parameters: Parameters) -> dict[str, Tensor]:
    """Return the model's trained parameters and shared buffers that are floating-point, by name."""
    tensors = parameters.tensors | shared_buffers(parameters)
    return {name: tensor for name, tensor in tensors.items() if tensor.is_floating_point()}


def fingerprints_on_host(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each tensor's fingerprint, a few numbers, on the CPU.

    The result is empty if the device is out of memory, or the script has freed the tensors.
    """
    with suppress(RuntimeError):
        return {name: value.clone() for name, value in on_host(fingerprints(tensors).items())}
    return {}


class WatchedWeights:
    """Detects whether the script has changed the weights since they were uploaded. A cast or a move is no change."""

    def __init__(self) -> None:
        """Start without any tensors, so that `have_changed` is False until `watch` has set a baseline."""
        self._tensors: dict[str, Tensor] = {}
        self._have_changed = False
        self._finalizer: weakref.finalize[[], object] | None = None

    def watch(self, tensors: Mapping[str, Tensor], owner: object) -> None:
        """Fingerprint `tensors` as the new baseline, and hold them for as long as `owner` lives.

        A script may delete its Trainer, and keep its model.
        """
        # Replace the finalizer that drops the tensors when their owner is freed.
        if self._finalizer is not None:
            self._finalizer.detach()
        self._finalizer = weakref.finalize(owner, self.close)
        self._finalizer.atexit = False

        self._tensors = dict(tensors)
        self._dtypes = {name: tensor.dtype for name, tensor in self._tensors.items()}
        self._initial = fingerprints_on_host(self._tensors)
        self._have_changed = False

    def have_changed(self) -> bool:
        """Return whether any fingerprint differs from the baseline by more than rounding explains.

        After `close`, this returns the result of the last comparison.
        """
        for name, current in fingerprints_on_host(self._tensors).items():
            initial = self._initial.get(name, current)

            # After a cast, allow for the rounding of the coarser dtype.
            dtypes = {self._dtypes[name], self._tensors[name].dtype}
            tolerance = max(map(rounding_of, dtypes)) if len(dtypes) > 1 else ROUNDING
            if current.shape != initial.shape or (current - initial).norm() > 2 * tolerance * initial.norm():
                return True
        return self._have_changed

    def close(self) -> None:
        """Compare for the last time and keep the result, then drop the tensors so that the model can be freed."""
        self._have_changed = self.have_changed()
        self._tensors = {}
