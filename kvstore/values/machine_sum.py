"""`MachineSum`: a pushed value that holds the summed gradients of several workers, or of none."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from kvstore.values.dtypes import NDArray


@dataclass(eq=False)
class MachineSum:
    """The pushed value of a dense key in a hierarchical all-reduce: the sum of `workers` gradients.

    It is used in a synchronous `pushpull`. One worker of a machine pushes the machine's sum. The others push with
    `workers=0`: they send and receive no values, and their `array` only describes the key. Their call still ends with
    the round, or fails with it.

    Servers abort a round in which the `workers` of all pushes do not add up to the number of pushes. In a job that
    continues without lost workers, they take the mean over the gradients that have arrived instead.
    """

    array: Any
    workers: int
    residual: NDArray | None = None
    """The worker's remaining error feedback, which a push with `workers=0` sets and the caller must pass on."""
