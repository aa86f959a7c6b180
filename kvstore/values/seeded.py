"""`SeededTable`: the initial value of a row-sparse key, generated where the key is stored."""

from __future__ import annotations

import math
import numbers
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from kvstore.errors import ArrayError
from kvstore.validation import wrong_parameter
from kvstore.values import arrays
from kvstore.values.arrays import Template
from kvstore.values.dtypes import DTYPES, NDArray, accumulator, is_float
from kvstore.values.streamed import Streamed

DISTRIBUTIONS = ("normal", "uniform", "zeros")
BLOCK = 1 << 16
"""Each block of this many elements has its own random stream, so any range can be generated alone."""


class SeededTable:
    """A value for `init` that makes a row-sparse key without sending any values: the servers generate them.

    The values depend only on these arguments, not on the key, the store, or the number of servers.

    Args:
        shape: The shape of the table, (rows, ...).
        distribution: 'normal', 'uniform' or 'zeros'. Default: 'normal'.
        scale: The standard deviation of 'normal'. 'uniform' draws between `-scale` and `scale`. Default: 1.
        seed: The random seed, from 0 to 2**62. Give each table its own. Default: 0.
        like: Any array with the library, device and dtype that pulled rows should have. Default: NumPy float32.

    Raises:
        ParameterError: `distribution`, `scale` or `seed` is invalid.
        ArrayError: `shape` is invalid, or a random distribution is combined with a dtype that is not floating-point.

    Example:
        import kvstore

        kv = kvstore.create("local")
        kv.init("items", kvstore.SeededTable((10_000, 64), "normal", scale=0.01, seed=1))
        print(kv.row_sparse_pull("items", row_ids=[5, 42]).values.shape)  # (2, 64)
    """

    def __init__(
        self, shape: Sequence[int], distribution: str = "normal", scale: float = 1.0, seed: int = 0, like: Any = None
    ) -> None:
        """Validate and keep the arguments, and build `template` from `shape` and `like`.

        No values are generated yet.
        """
        if distribution not in DISTRIBUTIONS:
            raise wrong_parameter("SeededTable", "distribution", distribution, ", ".join(map(repr, DISTRIBUTIONS)))
        if not isinstance(scale, numbers.Real) or not 0 <= float(scale) < math.inf:
            raise wrong_parameter("SeededTable", "scale", scale, "a finite number >= 0")
        if not isinstance(seed, int | np.integer) or not 0 <= seed <= 2**62:
            raise wrong_parameter("SeededTable", "seed", seed, "an integer from 0 to 2**62")

        self.shape: tuple[int, ...] = table_shape(shape, "SeededTable")
        self.distribution: str = distribution
        self.scale: float = float(scale)
        self.seed: int = int(seed)

        prototype = Template((), DTYPES["float32"]) if like is None else arrays.describe(like, "like")
        self.template: Template = replace(prototype, shape=self.shape)
        if distribution != "zeros" and not is_float(prototype.dtype):
            raise ArrayError(f"SeededTable: {distribution!r} needs a floating-point dtype, got {prototype.dtype.name}")

    def __repr__(self) -> str:
        return f"SeededTable({self.shape}, {self.distribution!r}, scale={self.scale}, seed={self.seed})"

    def to_dense(self) -> Any:
        """Generate the whole table in this process, with the values that a store generates.

        The result has the library, device and dtype of `like`.
        """
        return arrays.like(self.template, np.asarray(self.streamed()))

    def streamed(self) -> Streamed:
        """Return the table as an array that is generated as it is read."""
        return Streamed(self.shape, self.template.dtype, self._elements)

    def _elements(self, start: int, stop: int) -> NDArray:
        """Generate the elements `start` to `stop` (exclusive) of the flattened table, in the table's dtype.

        Each block of `BLOCK` elements has its own generator, seeded by `seed` and the block's number, so the values do
        not depend on the range that is asked for.
        """
        dtype = self.template.dtype
        if self.distribution == "zeros":
            return np.zeros(stop - start, dtype)

        # Each block has its own random stream, so generate from the beginning of the block that contains `start`.
        first = start - start % BLOCK
        values = np.empty(stop - first, accumulator(dtype))
        for offset in range(0, values.size, BLOCK):
            random = np.random.Generator(np.random.SFC64([(first + offset) // BLOCK, 0, self.seed]))
            draw = random.standard_normal if self.distribution == "normal" else random.random
            draw(dtype=values.dtype, out=values[offset : offset + BLOCK])

        # Map [0, 1) to [-1, 1).
        if self.distribution == "uniform":
            values *= 2
            values -= 1
        values *= values.dtype.type(self.scale)
        return values[start - first :].astype(dtype, copy=False)


def table_shape(shape: Any, owner: str) -> tuple[int, ...]:
    """Return a shape as a tuple of ints. Raises ArrayError, naming `owner`, unless all sizes are integers >= 0."""
    sizes = shape if isinstance(shape, Sequence | np.ndarray) else [None]
    if not all(isinstance(size, int | np.integer) and size >= 0 for size in sizes):
        raise ArrayError(f"{owner}: shape must be a tuple of integers >= 0, such as (rows, width), got {shape!r}")
    return tuple(map(int, shape))
