"""Measures the fraction of a gradient's elements that a codec sends, from every eighth push of a key."""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Payload
from kvstore.compression.conversions import as_float32, on_host

SAMPLING_INTERVAL = 8
"""The number of rounds between two sampled pushes of a key."""
SAMPLE = 256
"""The approximate number of elements from which the norms of a gradient and of its residual are estimated."""


class SentShare:
    """Statistics of one key's pushes: the share of elements that were sent, rather than omitted or zero.

    Attributes:
        elements: The total number of elements in the sampled pushes.
        sent: How many of these were sent, possibly estimated.
    """

    def __init__(self) -> None:
        """Start with no pushes counted."""
        self.elements = 0
        self.sent = 0.0
        self.unsent = 0.0
        """The residual's norm divided by the gradient's, as `weigh` last estimated it."""
        self.only_zeros = False
        """Whether the gradient's sample was all zeros at the last `weigh`."""

    def count(self, codec: Codec, payload: Payload, ctx: Context) -> None:
        """Add one chunk's payload to the statistics, if its round is sampled (1, 9, 17, ...)."""
        if is_counted(ctx.round) and ctx.n:
            self.count_share(ctx.n, codec.share_sent(payload, ctx))

    def count_share(self, elements: int, share: float) -> None:
        """Add a chunk of `elements` elements, of which the fraction `share` was sent, in a round that `is_counted`."""
        self.elements += elements
        self.sent += elements * share

    def count_raw(self, elements: int, round: int) -> None:
        """Count `elements` uncompressed elements as fully sent, if the round is sampled."""
        if is_counted(round):
            self.count_share(elements, 1.0)

    def weigh(self, gradient: Array, residual: Array | None, round: int) -> None:
        """Estimate `unsent` and `only_zeros` from a strided sample of the flat gradient and residual.

        This does nothing unless the round `is_weighed`.
        """
        sample = weighed_sample(gradient.size, round)
        if sample is not None:
            self.weigh_samples(gradient[sample], None if residual is None else residual[sample])

    def weigh_samples(self, gradient: Array, residual: Array | None = None) -> None:
        """Set `unsent` to the ratio of the samples' norms, residual over gradient, and update `only_zeros`.

        `unsent` becomes 0 if there is no residual, or if the gradient's norm is zero or not finite.
        """
        gradient_norm = _sample_norm(as_float32(on_host(gradient)))
        self.only_zeros = gradient_norm == 0
        self.unsent = (
            _sample_norm(residual) / gradient_norm if residual is not None and 0 < gradient_norm < math.inf else 0.0
        )

    @property
    def share(self) -> float:
        """The share of elements sent over all sampled pushes, or 0 before the first push."""
        return self.sent / max(self.elements, 1)


def is_counted(round: int) -> bool:
    """Return whether `SentShare` counts the elements sent in this round: 1, 9, 17, ..."""
    return round % SAMPLING_INTERVAL == 1


def is_weighed(round: int) -> bool:
    """Return whether `SentShare.weigh` reads this round's push: in rounds 1, 2, 4, ... 64, and then in every 64th."""
    # `round & (round - 1)` is 0 for the powers of two.
    return round % 64 == 0 or round & (round - 1) == 0


def _sample_norm(sample: Array) -> float:
    """Return the L2 norm of a 1-d sample, computed in float64 on the host."""
    values = on_host(sample).astype(np.float64)
    return math.sqrt(values @ values)


def weighed_sample(n: int, round: int) -> slice | None:
    """Return the strided slice of about `SAMPLE` of `n` elements that `SentShare.weigh` reads in this round.

    Return None unless the round `is_weighed`.
    """
    if not is_weighed(round):
        return None

    # The stride is odd, so that the sample does not follow one column of a matrix.
    return slice(None, None, n // SAMPLE | 1)


def share_of(keys: Iterable[SentShare]) -> float:
    """Return the share of elements sent over several keys together, weighted by their counted elements."""
    counted = [(key.sent, key.elements) for key in keys]
    return sum(sent for sent, _ in counted) / max(sum(elements for _, elements in counted), 1)
