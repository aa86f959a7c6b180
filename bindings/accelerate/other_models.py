"""Refuses a script that trains a second prepared model, of which each machine would end with its own version."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from torch import Tensor, nn

from kvstore.bindings.torch.edits.fingerprints import checksums
from kvstore.bindings.torch.internals import local_part
from kvstore.bindings.torch.local_steps.averages import Average
from kvstore.errors import ConfigError

_COMPARED_STEPS = (0, 2, 10)
"""The step counts at which the parameters are read. A warm-up or a GAN's schedule may delay their first change."""


class OtherModels:
    """Watches the trainable parameters of prepared models that local steps do not synchronize.

    Many scripts leave a teacher or a reference trainable, so only a change shows that such a model is trained.
    """

    def __init__(self, synchronized: nn.Module) -> None:
        self._synchronized = synchronized
        self._checksums: dict[int, int] = {}
        """The checksum of each watched parameter at the last reading, by its `id`."""
        self._averaged: set[int] = set()
        """The memory addresses of the tensors in registered moving averages."""

    def ignore(self, average: Average) -> None:
        """Stop watching the tensors of a registered moving average, which `finish` makes equal on all machines."""
        self._averaged.update(tensor.data_ptr() for tensor in average.tensors())

    def check(self, steps: int, models: Iterable[nn.Module], excluded: Mapping[str, Tensor]) -> None:
        """Raise ConfigError if a watched parameter of `models` has changed. `steps` counts this process's steps."""
        if steps not in _COMPARED_STEPS:
            return

        known = {*self._synchronized.parameters(), *excluded.values()}
        watched = [each for model in models for each in model.parameters() if each.requires_grad and each not in known]
        watched = [each for each in watched if local_part(each).data_ptr() not in self._averaged]
        earlier = self._checksums
        values = checksums(local_part(parameter.detach()) for parameter in watched)
        self._checksums = dict(zip(map(id, watched), values, strict=True))
        if any(earlier.get(identity, value) != value for identity, value in self._checksums.items()):
            raise ConfigError(
                "the script trains another prepared model, which local steps do not synchronize, so the machines' "
                "versions of it would differ: prepare one module that contains all models, and pass it to "
                "use_local_steps. If that model is a moving average, pass it to register_average"
            )
