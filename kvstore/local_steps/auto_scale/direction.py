"""Measures whether a job's updates keep their direction: the cosine between the means of successive rounds.

Each worker sends the same few coordinates of its pseudo-gradient, uncompressed, and their projection onto the last
round's mean. So all workers derive the same cosine from a single table.

The cosine is averaged over sections of the model. Otherwise one layer that moves steadily would dominate it, such as
the output embeddings of rare tokens.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

import numpy as np

from kvstore.local_steps.arrays import read
from kvstore.piggyback import Piggyback
from kvstore.shared_types import Key
from kvstore.values.contribution import DevicePseudoGradient, PseudoGradient
from kvstore.values.dtypes import NDArray

COORDINATES = 1024
"""The number of sampled weights. They give a cosine with a standard error of about 0.03."""
SECTIONS = 16
"""The number of equal groups into which the sampled coordinates are divided."""
_FIXED_POINT = 2.0**40
"""The factor that turns a coordinate into the table's integer."""
_SIGNIFICANT_BITS = 6
"""The bits that are kept of a section's largest coordinate.

More would hardly change the cosine, and far links compress the zeros that follow.
"""
_MAX_COORDINATE = 2.0**10
"""Coordinates are clipped to this magnitude, so that the sum of thousands of workers fits the table's integers."""
_WIDTH = COORDINATES // SECTIONS
"""The number of coordinates in a section. In a row of the table, the two columns below follow them."""
_PROJECTION, _LACKS_DIRECTION = _WIDTH, _WIDTH + 1


class Direction(Piggyback):
    """The piggyback that measures the cosine between the mean pseudo-gradients of successive rounds.

    The table has a row for each section. A row holds the sum of each coordinate, the sum of the projections, and the
    number of workers that do not know the last round's mean.
    """

    def __init__(self) -> None:
        """Create a table of zeros."""
        super().__init__("direction", (SECTIONS, _LACKS_DIRECTION + 1))

    def sample(self, gradients: Mapping[Key, PseudoGradient | DevicePseudoGradient], last: bytes | None) -> None:
        """Fill this worker's table from a sample of its pseudo-gradients.

        `fixed_slices` chooses the elements. They are copied to the host and passed to `set_coordinates`, with `last`.
        """
        # Sort the keys, so that all workers sample the same coordinates.
        sizes = {key: gradients[key].size for key in sorted(gradients, key=str)}
        samples = {key: gradients[key].elements(sample_slice) for key, sample_slice in fixed_slices(sizes)}
        on_host = dict(read(samples))

        # The empty array keeps `concatenate` valid if nothing was sampled.
        values = np.concatenate([np.zeros(0), *(on_host[key].astype(np.float64) for key in samples)])
        self.set_coordinates(values, last)

    def set_coordinates(self, values: NDArray, last: bytes | None) -> None:
        """Fill this worker's table from its sampled `values`: their fixed-point form, and their projections.

        `last` is the previous round's result of `keep_direction`, or None if this worker does not know it.
        """
        # Convert to fixed point, and keep only the leading bits of each section.
        values = np.rint(np.nan_to_num(values).clip(-_MAX_COORDINATE, _MAX_COORDINATE) * _FIXED_POINT)
        sections = np.pad(values, (0, COORDINATES - len(values))).reshape(SECTIONS, -1)
        _, exponents = np.frexp(np.abs(sections).max(axis=1, keepdims=True))
        unit = np.ldexp(1.0, np.maximum(exponents - _SIGNIFICANT_BITS, 0))
        sections = np.rint(sections / unit) * unit
        self.own[:, :_WIDTH] = sections

        # Project each section onto the last round's mean, if this worker knows it.
        direction = np.frombuffer(last or bytes(COORDINATES), np.int8).reshape(SECTIONS, -1).astype(float)
        direction_norms = np.sqrt(np.square(direction).sum(axis=1))
        self.own[:, _PROJECTION] = (sections * direction).sum(axis=1) / np.maximum(direction_norms, 1)
        self.own[:, _LACKS_DIRECTION] = direction_norms == 0

    def keep_direction(self) -> bytes:
        """Return the pulled sums of the coordinates as int8, which a worker keeps to compare the next round with."""
        sums = self.table[:, :_WIDTH]

        # Scale each section so that its largest sum fills the int8 range.
        largest = np.maximum(np.abs(sums).max(axis=1, keepdims=True), 1)
        return np.rint(sums / largest * np.iinfo(np.int8).max).astype(np.int8).tobytes()

    def cosine(self) -> float | None:
        """Return the cosine between the mean pseudo-gradients of the last two rounds, averaged over the sections.

        The result is None if a worker did not know the earlier mean, or if no sampled weight has moved.
        """
        by_section = [
            row[_PROJECTION] / math.sqrt(sum(cell * cell for cell in row[:_WIDTH]))
            for row in self.table.tolist()
            if any(row[:_WIDTH]) and not row[_LACKS_DIRECTION]
        ]
        return math.fsum(by_section) / len(by_section) if by_section else None


def fixed_slices(sizes: Mapping[Key, int]) -> Iterator[tuple[Key, slice]]:
    """Yield evenly spaced slices of the flattened arrays, with up to `COORDINATES` elements in total.

    Each item is a key and one strided slice. The samples are divided among the arrays in proportion to their sizes,
    with the largest arrays capped. An array that gets no sample is omitted.

    The slices depend only on `sizes`, each array's number of elements, so that successive rounds can be compared.
    """
    # No array counts for more than the third largest. The two embeddings may hold most weights, and the rows of rare
    # tokens move steadily at any learning rate.
    third_largest = sorted(sizes.values())[-3:][:1]
    size_cap = max([COORDINATES, *third_largest])
    total = max(sum(min(size, size_cap) for size in sizes.values()), COORDINATES)

    # Lay the capped arrays end to end. Each gets the number of evenly spaced sample points that fall into its span.
    end = 0
    for key, size in sizes.items():
        start = end
        end = end + min(size, size_cap)
        if count := end * COORDINATES // total - start * COORDINATES // total:
            stride = (size // count - 1) | 1  # An odd stride does not stay within a few columns of a matrix.
            yield key, slice(stride // 2, count * stride, stride)
