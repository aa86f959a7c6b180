"""`MachineSum`: a pushed value that stands for the gradients of several workers, or of none."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from kvstore.values.dtypes import NDArray


@dataclass(eq=False)
class MachineSum:
    """The value of a dense key in a synchronous `pushpull`, in a hierarchical all-reduce.

    One worker of a machine pushes the sum of its `workers` gradients. The others push with `workers=0`: they send and
    receive no values, and their `array` only describes the key. Their call still ends with the round, or fails with it.
    Servers abort a round in which the `workers` of all pushes do not add up to the number of pushes. In a job that
    continues without lost workers, they take the mean over the gradients that have arrived instead.
    """

    array: Any
    workers: int
    residual: NDArray | None = None
    """Set by a push with `workers=0`: the error feedback that the worker had left, which the caller must pass on."""
