"""Notices workers of one machine whose first gradients are identical. Servers see only their sum."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import numpy as np

from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")


class IdenticalGradients:
    """Compares the gradients that an owner sums in the first step with its own. Of two ranks, the lower one warns."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._suspects: set[int] | None = None

    def compare(self, gradients: Mapping[int, NDArray]) -> None:
        """Take one key's gradients of the first step, by rank. Zeros prove nothing."""
        own = gradients[self._rank]
        suspects = {rank for rank in gradients if rank > self._rank} if self._suspects is None else self._suspects
        if suspects and own.any():
            self._suspects = {rank for rank in suspects if np.array_equal(gradients[rank], own)}

    def conclude(self) -> None:
        """Warn if all gradients were identical. Nothing is compared afterwards."""
        if self._suspects:
            log.warning(
                "ranks %s computed identical gradients in their first step, so they probably train on the same "
                "batches, and only repeat each other's work. Shard the data, as with DistributedSampler(data, "
                "kv.num_workers, kv.rank), or add the rank to the seed", [self._rank, *sorted(self._suspects)],
            )  # fmt: skip
        self._suspects = set()
