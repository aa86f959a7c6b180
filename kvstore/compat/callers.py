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
"""The functions of `GradScaler` and of Lightning's precision plugins that read gradients through `param_groups`."""


def caller_reads_gradients() -> bool:
    """Return whether the code that is reading `param_groups` needs the step's final gradients.

    Only the nearest caller outside `param_groups` properties counts, by its function's name.

    It inspects the call stack for a function in `_GRADIENT_READERS`, so the property `param_groups` must call it
    directly.
    """
    frame = inspect.currentframe()
    assert frame is not None
    frame = frame.f_back

    # Skip that property, and the properties of other optimizer wrappers.
    while frame is not None and frame.f_code.co_name == "param_groups":
        frame = frame.f_back
    return frame is not None and frame.f_code.co_name in _GRADIENT_READERS
