"""Chooses the sample of a model's weights on which the direction of its updates is measured.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from kvstore.shared_types import Key

COORDINATES = 1024
"""The number of sampled weights. They give a cosine with a standard error of about 0.03."""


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
