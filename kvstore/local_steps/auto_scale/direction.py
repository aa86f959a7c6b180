"""Measures whether a job's updates keep their direction: the cosine between the means of successive rounds.

Each worker sends the same few coordinates of its pseudo-gradient, uncompressed, and their projection onto the last
round's mean. So all workers derive the same cosine from a single table.

The cosine is averaged over sections of the model. Otherwise one layer that moves steadily would dominate it, such as
the output embeddings of rare tokens.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from kvstore.local_steps.arrays import read
from kvstore.local_steps.auto_scale.coordinates import COORDINATES, fixed_slices
from kvstore.piggyback import Piggyback
from kvstore.shared_types import Key
from kvstore.values.contribution import DevicePseudoGradient, PseudoGradient
from kvstore.values.dtypes import NDArray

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

    Attributes:
        last: The last round's sums as int8, or empty if they are unknown.
    """

    def __init__(self) -> None:
        """Create the table, with no earlier round to compare the first one with."""
        super().__init__("direction", (SECTIONS, _LACKS_DIRECTION + 1))
        self.last = b""

    def sample(self, gradients: Mapping[Key, PseudoGradient | DevicePseudoGradient]) -> None:
        """Fill this worker's table from a sample of its pseudo-gradients.

        `fixed_slices` chooses the elements. They are copied to the host and passed to `set_coordinates`.
        """
        # Sort the keys, so that all workers sample the same coordinates.
        sizes = {key: gradients[key].size for key in sorted(gradients, key=str)}
        samples = {key: gradients[key].elements(sample_slice) for key, sample_slice in fixed_slices(sizes)}
        on_host = dict(read(samples))

        # The empty array keeps `concatenate` valid if nothing was sampled.
        self.set_coordinates(np.concatenate([np.zeros(0), *(on_host[key].astype(np.float64) for key in samples)]))

    def set_coordinates(self, values: NDArray) -> None:
        """Fill this worker's table from its sampled `values`: their fixed-point form, and their projections."""
        # Convert to fixed point, and keep only the leading bits of each section.
        values = np.rint(np.nan_to_num(values).clip(-_MAX_COORDINATE, _MAX_COORDINATE) * _FIXED_POINT)
        sections = np.pad(values, (0, COORDINATES - len(values))).reshape(SECTIONS, -1)
        _, exponents = np.frexp(np.abs(sections).max(axis=1, keepdims=True))
        unit = np.ldexp(1.0, np.maximum(exponents - _SIGNIFICANT_BITS, 0))
        sections = np.rint(sections / unit) * unit
        self.own[:, :_WIDTH] = sections

        # Project each section onto the last round's mean, if this worker knows it.
        direction = np.frombuffer(self.last or bytes(COORDINATES), np.int8).reshape(SECTIONS, -1).astype(float)
        direction_norms = np.sqrt(np.square(direction).sum(axis=1))
        self.own[:, _PROJECTION] = (sections * direction).sum(axis=1) / np.maximum(direction_norms, 1)
        self.own[:, _LACKS_DIRECTION] = direction_norms == 0

    def keep_direction(self) -> None:
        """Store the completed round's summed coordinates as `last`, with which the next round is compared."""
        sums = self.result[:, :_WIDTH]

        # Scale each section so that its largest sum fills the int8 range.
        largest = np.maximum(np.abs(sums).max(axis=1, keepdims=True), 1)
        self.last = np.rint(sums / largest * np.iinfo(np.int8).max).astype(np.int8).tobytes()

    def cosine(self) -> float | None:
        """Return the cosine between the mean pseudo-gradients of the last two rounds, averaged over the sections.

        The result is None if a worker did not know the earlier mean, or if no sampled weight has moved.
        """
        by_section = [
            row[_PROJECTION] / math.sqrt(sum(cell * cell for cell in row[:_WIDTH]))
            for row in self.result.tolist()
            if any(row[:_WIDTH]) and not row[_LACKS_DIRECTION]
        ]
        return math.fsum(by_section) / len(by_section) if by_section else None
