"""Finds arrays that only the garbage collector would free."""

from __future__ import annotations

import contextlib
import gc
import weakref
from collections import Counter

import numpy as np


def _is_array(thing):
    return isinstance(thing, np.ndarray | memoryview) or type(thing).__name__ in ("Tensor", "ArrayImpl")


@contextlib.contextmanager
def flat_memory(most_alive=0):
    """Run a block with the collector off. Yields `watch(array)`, which returns its argument.

    Fails if more than `most_alive` watched arrays outlive the block, or if any thread of this process, a server's for
    example, has left an array in a reference cycle.
    """
    watched = []

    def watch(array):
        watched.append(weakref.ref(array))
        return array

    gc.freeze()  # older garbage is not this block's, and searching all that PyTorch has loaded takes long
    gc.disable()
    try:
        yield watch
        alive = sum(array() is not None for array in watched)
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        holders = [holder for holder in gc.garbage if any(map(_is_array, gc.get_referents(holder)))]
        frames = {frame.f_code.co_qualname for frame in gc.garbage if hasattr(type(frame), "f_code")}
        kinds = Counter(type(thing).__name__ for thing in gc.garbage)
        assert not holders, f"arrays in reference cycles of {kinds}, with the frames of {frames}"
        assert alive <= most_alive, f"{alive} of {len(watched)} arrays are still in memory"
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
        gc.unfreeze()
