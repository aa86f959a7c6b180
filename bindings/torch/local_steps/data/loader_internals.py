"""What the checks of a script's own data patch in `torch.utils.data`.

| member | use | why no public way serves |
|---|---|---|
| `DataLoader.__iter__`, `DistributedSampler.__iter__` | wrapped in the class | gradkv is not given the loader |
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any
from weakref import WeakMethod

from torch.utils.data import DataLoader, DistributedSampler

_OBSERVERS: set[WeakMethod[Callable[[object], None]]] = set()
"""The methods that `observe_passes` has registered."""


def observe_passes(method: Callable[[object], None]) -> None:
    """Call a bound method with each `DataLoader` or `DistributedSampler` of this process that begins a pass.

    It lasts until `stop_observing_passes`, or until the method's object is freed.
    """
    _wrap_iteration(DataLoader)
    _wrap_iteration(DistributedSampler)
    _OBSERVERS.add(WeakMethod(method, _OBSERVERS.discard))


def stop_observing_passes(method: Callable[[object], None]) -> None:
    """Undo `observe_passes`, if it was called with this method."""
    _OBSERVERS.discard(WeakMethod(method))


@functools.cache
def _wrap_iteration(kind: Any) -> None:
    """Make the class `kind` call the observers, for the rest of the process."""
    original = kind.__iter__

    @functools.wraps(original)
    def iterate(source: object) -> object:
        """Call the observers, and then PyTorch's method."""
        for reference in _OBSERVERS.copy():  # Another thread may change the set.
            if (method := reference()) is not None:
                method(source)
        return original(source)

    kind.__iter__ = iterate
