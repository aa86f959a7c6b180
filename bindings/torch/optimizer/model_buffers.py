"""The buffers of a model that `DistributedOptimizer` or `Trainer` trains: saves them, and pools running statistics.

That needs the module. A binding that was given only a list of parameters refuses a model whose buffers would need it.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import partial
from typing import Any
from weakref import WeakMethod, WeakSet, finalize, ref

import torch
from kvstore.bindings.torch.checkpoint.registered import RegisteredState, persistent_buffers
from kvstore.bindings.torch.communication.statistics import PooledStatistics, normalization_layers, statistics_buffers
from kvstore.bindings.torch.communication.store import BindingKeys, broadcast_tensors
from kvstore.bindings.torch.edits.fingerprints import checksums
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.checkpoint.format import Checkpoint
from kvstore.errors import ConfigError
from kvstore.shared_types import BROADCAST
from torch import Tensor, nn


def module_of(source: object) -> nn.Module | None:
    """Return `source` if it is a module, the module whose unread `named_parameters()` it is, or else None.

    Horovod's programs pass that generator, and its bound argument is the module. The same holds for `parameters()`.
    """
    if inspect.isgenerator(source):
        source = inspect.getgeneratorlocals(source).get("self")
    return source if isinstance(source, nn.Module) else None


class ModelBuffers:
    """Keeps the buffers of one binding's model in checkpoints, and its running statistics equal on all ranks."""

    def __init__(
        self, keys: BindingKeys, parameters: Parameters, registered_state: RegisteredState, module: nn.Module | None
    ) -> None:
        """Register the buffers of `module`, which is the `module_of` the binding's argument. All ranks call this."""
        store = keys.store
        self._keys = keys
        self._parameters = parameters
        self._registered_state = registered_state
        self._is_pooled = store.num_slots > 1 and not store.type.endswith("_async")
        self._module = parameters.module
        self._statistics: PooledStatistics | None = None
        self._unknown: _UnknownBuffers | None = None

        if self._module is not None:
            self._register(self._module)
        elif module is not None:
            self._adopt(module)
        elif self._is_pooled or store.checkpoints.periodic:
            self._unknown = _UnknownBuffers(parameters, are_saved=store.checkpoints.periodic)
        registered_state.after_load(self._accept)

    def register_state(self, *objects: Any) -> None:
        """Register objects for checkpoints. If the model was unknown, a module with trained parameters counts as it."""
        for module in objects:
            is_model = isinstance(module, nn.Module) and self._parameters.names.keys() & map(id, module.parameters())
            if is_model and self._module is None:
                self._adopt(module)

        self._registered_state.add(*objects)
        self._accept()

    def follow_model(self) -> None:
        """Track the statistics of the model's current normalization layers. All ranks call this, with equal values."""
        layers = normalization_layers(self._module, self._parameters.excluded.values())
        self._statistics = PooledStatistics(str(self._keys.number), layers) if layers else None
        if self._is_pooled:
            self._keys.statistics = self._statistics
            if self._statistics is not None:
                self._statistics.define(self._keys.store)
        self._accept()

    def check_step(self) -> None:
        """Call this after a step's forward passes and exchange. Raises ConfigError if they changed unknown buffers."""
        if self._unknown is not None:
            self._unknown.check()
        if not self._is_pooled and self._keys.store.checkpoints.periodic:  # No exchange has accepted the statistics.
            self._accept()

    def _adopt(self, module: nn.Module) -> None:
        """Take `module` as the model of the binding's bare parameters, and give all ranks rank 0's statistics."""
        self._module = module
        self._unknown = None
        buffers = statistics_buffers(normalization_layers(module, self._parameters.excluded.values()))
        broadcast_tensors(self._keys.store, buffers, f"{BROADCAST}statistics/{self._keys.prefix}")
        self._register(module)

    def _register(self, module: nn.Module) -> None:
        """Start pooling the model's statistics, and register its buffers, which loads them in a resumed job."""
        self.follow_model()

        # The store may keep this entry for longer than the binding should live.
        self._registered_state.add_buffers(module, partial(_after_step, ref(self)))
        self._accept()

    def _accept(self, checkpoint: Checkpoint | None = None) -> None:
        """Take the model's statistics as those of the last step, for example after a `checkpoint` was loaded."""
        # A replacement worker gets the job's statistics only with its first round.
        if self._statistics is not None and not (self._is_pooled and self._keys.store.replaces):
            self._statistics.accept()


def _after_step(reference: ref[ModelBuffers]) -> Mapping[str, Tensor]:
    """Return the running statistics by name as they were after the last step, or none if the binding is gone."""
    buffers = reference()
    return {} if buffers is None or buffers._statistics is None else buffers._statistics.after_step()


class _UnknownBuffers:
    """Refuses a model whose buffers change in training, for a binding that was given only its parameters.

    Until the first step, a forward hook on all modules notes those that contain a trained parameter.
    """

    def __init__(self, parameters: Parameters, are_saved: bool) -> None:
        """Register the hook. Buffers other than running statistics matter only if they `are_saved` in checkpoints."""
        self._parameters = parameters
        self._are_saved = are_saved
        self._seen: WeakSet[nn.Module] = WeakSet()
        self._layers: list[nn.Module] = []
        """The normalization layers of the noted modules."""
        self._checksums: dict[nn.Module, list[int]] = {}
        """The checksums of each noted module's buffers before its first forward pass."""

        weak_note = WeakMethod(self._note)

        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def note_eagerly(module: nn.Module) -> None:
            """Call `_note`, unless its object has been freed."""
            if (note := weak_note()) is not None:
                note(module)

        def before_forward(module: nn.Module, _: object) -> None:
            """Note the module. That would break a compiled graph, so there it is done only for a layer to refuse."""
            if not torch.compiler.is_compiling() or _tracks_batches(module):
                note_eagerly(module)

        self._remove_hook = finalize(self, nn.modules.module.register_module_forward_pre_hook(before_forward).remove)

    def check(self) -> None:
        """Raise ConfigError if a normalization layer is in training mode, or the first step has changed a buffer."""
        self._remove_hook()
        changing = [layer for layer in self._layers if _tracks_batches(layer)]
        changing += [module for module, before in self._checksums.items() if self._read(module) != before]
        if changing:
            raise ConfigError(
                f"training changes the buffers of a {type(changing[0]).__name__}, which can be neither kept equal on "
                "all ranks nor saved from the parameters alone: pass the model itself, as in "
                "DistributedOptimizer(optimizer, model) or Trainer(model, optimizer)"
            )
        self._checksums.clear()

    def _note(self, module: nn.Module) -> None:
        """Note a module that is about to run, if it has a trained parameter and is not part of a noted one."""
        if module in self._seen:
            return

        self._seen.update(module.modules())
        if not self._parameters.names.keys().isdisjoint(map(id, module.parameters())):
            self._layers += normalization_layers(module, self._parameters.excluded.values()).values()
            self._checksums[module] = self._read(module)

    def _read(self, module: nn.Module) -> list[int]:
        """Return the checksums of those buffers of `module` that the binding would save or pool."""
        layers = normalization_layers(module, self._parameters.excluded.values())
        return checksums((persistent_buffers(module) if self._are_saved else statistics_buffers(layers)).values())


def _tracks_batches(module: nn.Module) -> bool:
    """Return whether the module is a normalization layer whose forward pass updates its running statistics."""
    return module.training and getattr(module, "num_batches_tracked", None) is not None
