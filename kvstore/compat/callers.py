"""Recognizes two readers of `DistributedOptimizer.param_groups` by the call stack, as earlier releases did.

A step may have fewer backward passes than `backward_passes_per_step`, so that none of them averages the gradients. A
script then calls `synchronize()` before it unscales or clips them. Earlier releases documented that `GradScaler` and
Lightning's clipping need no such call. Neither calls the optimizer first: they only read `param_groups`.

Averaging on every read would be wrong. One rank may read the learning rate between two backward passes, and would
start a round that the others do not.
"""

from __future__ import annotations

import inspect

_GRADIENT_READERS = frozenset({"_unscale_grads_", "main_params"})
"""The functions of `GradScaler` and of Lightning's precision plugins."""


def caller_reads_gradients() -> bool:
    """Return whether the reader of `param_groups`, which must be the direct caller, needs a step's final gradients."""
    frame = inspect.currentframe()
    assert frame is not None
    frame = frame.f_back
    while frame is not None and frame.f_code.co_name == "param_groups":  # also the properties of other wrappers
        frame = frame.f_back
    return frame is not None and frame.f_code.co_name in _GRADIENT_READERS
