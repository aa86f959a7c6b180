"""Tells a gradient hook, which is not given any optimizer, of the optimizers that step its parameters."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from functools import cache, partial
from typing import Any
from weakref import WeakSet

import torch
from kvstore.bindings.torch.communication.discards import DiscardedGradients, is_skipped_by_scaler
from kvstore.bindings.torch.communication.store import Compression
from kvstore.bindings.torch.internals import after_backward, at_end_of_pass, is_in_backward
from kvstore.compression.optimizers import check_optimizer
from kvstore.compression.registry import codec_fields
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

_WATCHERS: WeakSet[OptimizerWatcher] = WeakSet()
_LOCK = threading.Lock()
"""Guards `_WATCHERS`, and the first call of `_register_hook`."""


class OptimizerWatcher:
    """Refuses an optimizer that does not suit a hook's codec, and reports each step to its `DiscardedGradients`.

    It uses a pre-hook on the steps of all optimizers of the process. The default codec needs none.
    """

    def __init__(self, compression: Compression | None, discards: DiscardedGradients) -> None:
        self._compression = compression
        self._may_conflict = compression is not None and codec_fields(compression).get("type") != "auto"
        self._discards = discards
        self._names: dict[int, str] = {}
        """The names of the hook's parameters, by their `id`."""
        self._checked: WeakSet[torch.optim.Optimizer] = WeakSet()

    def after_backward(self, parameters: Mapping[str, Tensor]) -> None:
        """Call `watch` at the end of the running backward pass, once DDP or FSDP2 has written the gradients."""
        if is_in_backward():
            after_backward(partial(at_end_of_pass, partial(self.watch, parameters)))

    def watch(self, parameters: Mapping[str, Tensor]) -> None:
        """Await a step for these parameters, whose gradients hold the means."""
        self._discards.after_exchange(parameters)
        if self._may_conflict or self._discards.awaits_step:
            self._names.update((id(parameter), name) for name, parameter in parameters.items())
            with _LOCK:
                _register_hook()
                _WATCHERS.add(self)

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record the step of any of the hook's parameters. Raises ConfigError if the codec does not suit it."""
        for group in optimizer.param_groups:
            names = [self._names[id(tensor)] for tensor in group["params"] if id(tensor) in self._names]
            if names and optimizer not in self._checked:
                check_optimizer(self._compression, group)
            if names and not is_skipped_by_scaler(optimizer):
                self._discards.applied(names)
        self._checked.add(optimizer)


@cache
def _register_hook() -> None:
    """Register `_before_step` for all optimizers of this process, once. It runs eagerly in a compiled step too."""
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))


def _before_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    with _LOCK:
        watchers = list(_WATCHERS)
    for watcher in watchers:
        watcher.before_step(optimizer)
