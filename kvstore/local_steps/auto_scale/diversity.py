"""Measures the *gradient diversity* G of a round (Yin et al., arXiv 1706.05699). Pure.

G is the mean squared norm of the workers' pseudo-gradients, divided by that of their mean. It is 1 if they are equal,
and the number of workers if they are orthogonal. Each worker sends the same few coordinates of its pseudo-gradient,
without the codec, so all workers derive one G from the round's table.

It is averaged over sections of the model. Otherwise one layer on which all workers agree would set it, such as the
output embeddings of rare tokens.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from kvstore.local_steps.arrays import read
from kvstore.piggyback import Piggyback
from kvstore.shared_types import Key
from kvstore.values.contribution import DevicePseudoGradient, PseudoGradient
from kvstore.values.dtypes import NDArray

COORDINATES = 1024
"""They give G to within about 6 %."""
SECTIONS = 16
_FIXED_POINT = 2.0**40
_SIGNIFICANT_BITS = 6
"""Of a section's largest coordinate. More would hardly change G, and far links compress the zeros that follow."""
_LARGEST = 2.0**10
"""With it, the sum of thousands of workers fits the table's integers."""


class Diversity(Piggyback):
    """The table has a row for each section: the sum of each coordinate, then the bits of each rank's squared norm."""

    def __init__(self, rank: int, workers: int) -> None:
        self._width = COORDINATES // SECTIONS
        super().__init__("diversity", (SECTIONS, self._width + workers))
        self._rank = rank

    def sample(self, gradients: Mapping[Key, PseudoGradient | DevicePseudoGradient], step: int) -> None:
        """Take evenly spaced coordinates for the round that begins at this step."""
        # An odd distance does not keep to a few columns of a matrix.
        distance = -(-sum(gradient.size for gradient in gradients.values()) // COORDINATES) | 1
        first, parts = step % distance, {}
        for key in sorted(gradients, key=str):
            if first < gradients[key].size:
                parts[key] = gradients[key].elements(slice(first, None, distance))
            first = (first - gradients[key].size) % distance
        on_host = dict(read(parts))
        self.set_coordinates(np.concatenate([np.zeros(0), *(on_host[key].astype(np.float64) for key in parts)]))

    def set_coordinates(self, values: NDArray) -> None:
        values = np.rint(np.nan_to_num(values).clip(-_LARGEST, _LARGEST) * _FIXED_POINT)
        sections = np.pad(values, (0, COORDINATES - len(values))).reshape(SECTIONS, -1)
        _, bits = np.frexp(np.abs(sections).max(axis=1, keepdims=True))
        unit = np.ldexp(1.0, np.maximum(bits - _SIGNIFICANT_BITS, 0))
        sections = np.rint(sections / unit) * unit
        self.own[:, : self._width] = sections
        self.own[:, self._width + self._rank] = np.square(sections).sum(axis=1).view(np.int64)

    def value(self, machines: float) -> float | None:
        """Return G of the last round, which so many machines have trained. None if no sampled weight has moved."""
        by_section = []
        for row in self.result:
            # Both sums are exact, so machines of any kind get the same result.
            squares = math.fsum(row[self._width :].view(np.float64))
            square_of_sum = sum(cell * cell for cell in row[: self._width].tolist())
            if squares:
                by_section.append(min(max(machines * squares / max(square_of_sum, 1), 1.0), machines))
        return math.fsum(by_section) / len(by_section) if by_section else None
