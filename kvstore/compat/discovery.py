"""Searches the process for PyTorch objects that a binding was not given.

Earlier releases of `LocalSteps` took neither `optimizer` nor `ddp`, so their programs depend on these searches. Nothing
here runs for a program that passes a module, its optimizers and its DDP wrapper.
"""

from __future__ import annotations

import gc
import threading
import weakref
from collections.abc import Callable, Mapping
from functools import cache
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.weak import WeakTensorKeyDictionary

if TYPE_CHECKING:
    from kvstore.bindings.torch.edits.hooks import StepHooks

_ACTIVE_HOOKS: set[weakref.ref[StepHooks]] = set()
"""Weak references to the hooks that run in every optimizer's step.

It is not a WeakSet, which cannot be copied while another thread adds to it.
"""
_IS_RENORMALIZED: Any = WeakTensorKeyDictionary()
"""For each matrix that was searched for, whether it is the weight of an embedding with `max_norm`."""
_REGISTERING = threading.Lock()
"""The lock around `_register_global_hooks`. With `cache` alone, two threads could both register the hooks."""


def instances_of(kind: type) -> list[Any]:
    """Search the heap for the live instances of a class and its subclasses, and return them.

    It uses `gc.get_referrers`, because `gc.get_objects` would also return a tuple that another thread is still
    building, and so crash that thread.
    """
    kinds = _with_subclasses(kind)

    # This is one pass over the heap.
    return [referrer for referrer in gc.get_referrers(*kinds) if type(referrer) in kinds]


def _with_subclasses(kind: type) -> set[type]:
    """Return the class and all its direct and indirect subclasses."""
    subclasses: list[type] = type.__subclasses__(kind)
    return {kind}.union(*map(_with_subclasses, subclasses))


def find_optimizers() -> list[Optimizer]:
    """Search the heap for all optimizers of this process, except wrappers, which have no state of their own."""
    return [optimizer for optimizer in instances_of(Optimizer) if "state" in vars(optimizer)]


class AllOptimizerHooks:
    """A registration that runs `hooks` around the step of every optimizer in this process.

    It lasts until `close`, or until this object and `hooks` are freed.
    """

    def __init__(self, hooks: StepHooks) -> None:
        """Activate `hooks` for all optimizers, and install PyTorch's global step hooks if this is the first use."""
        self._hooks = hooks
        with _REGISTERING:
            _register_global_hooks()
        _ACTIVE_HOOKS.add(weakref.ref(hooks, _ACTIVE_HOOKS.discard))

    def close(self) -> None:
        """Stop running the hooks. PyTorch's global hooks stay installed."""
        _ACTIVE_HOOKS.discard(weakref.ref(self._hooks))


def _active_hooks() -> list[StepHooks]:
    """Return the registered `StepHooks` that have not been freed."""
    referents = [reference() for reference in _ACTIVE_HOOKS.copy()]
    return [hooks for hooks in referents if hooks is not None]


@cache
def _register_global_hooks() -> None:
    """Install, once, PyTorch's global pre- and post-step hooks that call all active `StepHooks`.

    They are never removed, because another thread may be iterating over PyTorch's table of hooks.
    """

    def before_step(optimizer: Optimizer, *_: Any) -> None:
        """Call the `pre_hook` of all active `StepHooks` with this optimizer."""
        for hooks in _active_hooks():
            hooks.pre_hook(optimizer)

    def after_step(optimizer: Optimizer, *_: Any) -> None:
        """Call the `post_hook` of all active `StepHooks` with this optimizer."""
        for hooks in _active_hooks():
            hooks.post_hook(optimizer)

    register_optimizer_step_pre_hook(torch.compiler.disable(before_step))
    register_optimizer_step_post_hook(torch.compiler.disable(after_step))


def find_ddp_wrappers(is_wanted: Callable[[Any], bool]) -> list[Any]:
    """Return the DDP wrappers of this process for which `is_wanted` holds.

    If there are any, it collects garbage and searches again, so that discarded wrappers are not returned.
    """

    def search() -> list[Any]:
        """Return the fully constructed DDP wrappers for which `is_wanted` holds."""
        # A wrapper without a reducer is still in its constructor, or has failed there.
        return [ddp for ddp in _all_ddp_wrappers() if hasattr(ddp, "reducer") and is_wanted(ddp)]

    if not search():
        return []
    gc.collect()  # A discarded wrapper may linger in some processes and not in others.
    return search()


@cache
def _all_ddp_wrappers() -> weakref.WeakSet[Any]:
    """Return a weak set of all DDP wrappers in this process.

    The first call searches the heap, and installs a global hook that adds later wrappers to the set.
    """
    wrappers = weakref.WeakSet(instances_of(nn.parallel.DistributedDataParallel))

    def note(module: nn.Module, name: str, submodule: nn.Module) -> None:
        """Add `module` to the set if it is a DDP wrapper. PyTorch calls this whenever a submodule is registered."""
        if isinstance(module, nn.parallel.DistributedDataParallel):
            wrappers.add(module)

    nn.modules.module.register_module_module_registration_hook(note)
    return wrappers


def find_renormalized_tables(matrices: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the `matrices` that are weights of embeddings with `max_norm`.

    The heap is searched only for matrices that were not seen before.
    """
    unknown = [matrix for matrix in matrices.values() if matrix not in _IS_RENORMALIZED]
    if unknown:
        layers = instances_of(nn.Embedding) + instances_of(nn.EmbeddingBag)
        tables = {id(getattr(layer, "weight", None)) for layer in layers if getattr(layer, "max_norm", None)}
        for matrix in unknown:
            _IS_RENORMALIZED[matrix] = id(matrix) in tables
    return [name for name, matrix in matrices.items() if _IS_RENORMALIZED[matrix]]
