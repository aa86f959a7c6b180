"""Tells a gradient hook, which is not given any optimizer, of the optimizers that step its parameters."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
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
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

_WATCHERS: WeakSet[OptimizerWatcher] = WeakSet()
_LOCK = threading.Lock()
"""Guards `_WATCHERS`, and the first call of `_register_hooks`."""


class OptimizerWatcher:
    """Refuses an optimizer that does not suit a hook's codec, and reports each step to its `DiscardedGradients`.

    It uses hooks on the steps of all optimizers of the process. The default codec needs none.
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
                _register_hooks()
                _WATCHERS.add(self)

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Check that the codec suits the optimizer, and keep discarded gradients out of its step."""
        self._check_codec(optimizer)
        self._discards.before_step(self._stepped_names(optimizer))

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record that the optimizer has applied its gradients, which a closure computes only within the step."""
        self._check_codec(optimizer)  # Until the first closure has run, the hook does not know its parameters.
        self._discards.applied(self._stepped_names(optimizer))

    def _check_codec(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise ConfigError if the optimizer trains some of the hook's parameters, and the codec does not suit it."""
        if optimizer in self._checked:
            return

        groups = [group for group in optimizer.param_groups if self._names_in(group)]
        for group in groups:
            check_optimizer(self._compression, group)
        if groups:
            self._checked.add(optimizer)

    def _stepped_names(self, optimizer: torch.optim.Optimizer) -> Iterator[str]:
        """Return the names of the hook's parameters that this step updates. A `GradScaler` may make it update none."""
        groups = () if is_skipped_by_scaler(optimizer) else optimizer.param_groups
        return (name for group in groups for name in self._names_in(group))

    def _names_in(self, group: Mapping[str, Any]) -> list[str]:
        """Return the names of the hook's parameters in one of an optimizer's groups."""
        return [self._names[id(tensor)] for tensor in group["params"] if id(tensor) in self._names]


@cache
def _register_hooks() -> None:
    """Have the steps of all optimizers of this process notify the watchers. That runs eagerly in a compiled step."""
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))
    register_optimizer_step_post_hook(torch.compiler.disable(_after_step))


def _before_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for watcher in _watchers():
        watcher.before_step(optimizer)


def _after_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for watcher in _watchers():
        watcher.after_step(optimizer)


def _watchers() -> list[OptimizerWatcher]:
    with _LOCK:
        return list(_WATCHERS)
