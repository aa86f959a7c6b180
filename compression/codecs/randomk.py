"""The `randomk` codec: sends a random subset of the elements, the same at every worker, so that it needs no indices.

Stich et al. (arXiv:1809.07599), definition 2.1 (rand-k). One element is drawn from each of k runs of n / k elements
(`strata`), so no element is drawn twice, and all have the same chance. The draw depends only on the seed, the key, the
chunk and the round. The seed and the round are sent in the meta, so a receiver needs no settings.

By default values are sent unchanged, with error feedback: a biased contraction with delta = k / n. `unbiased`
multiplies them by n / k. The relative variance is then n / k - 1, so error feedback would diverge and is refused.
`scaled` divides by one plus that variance, which gives the default form again.

The codec is linear: payloads of one round, seed and key are added value by value without being decoded, in rank order.

Bytes: k values, little endian. Meta: count, seed, round, value (the dtype; a sum is float32).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, reduce
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codec import Array, Context, Opened, Params, Payload
from kvstore.compression.codecs.sparse import (
    VALUE_DTYPES,
    FusedSparse,
    SparseElements,
    SparseParams,
    count_of,
    open_values,
)
from kvstore.compression.conversions import moved_to
from kvstore.compression.kernels.philox import StreamPurpose, stream_key, words
from kvstore.compression.payloads import payload_error, payload_integer
from kvstore.validation import FLOAT32_MAX


class RandomKParams(SparseParams, frozen=True, tag="randomk"):
    """The parameters of the `randomk` codec. `value_dtype` is that of `SparseParams`.

    Attributes:
        ratio: The fraction of the elements that is sent. The others wait for 1 / ratio rounds on average.
        unbiased: Multiply the values by n / k, which is unbiased but noisy.
        scaled: Undo that factor, for error feedback.
    """

    ratio: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.25
    unbiased: bool = False
    scaled: bool = False


class RandomK(FusedSparse):
    """Random elements that all workers agree on; the others wait in the residual."""

    params_type = RandomKParams
    params: RandomKParams
    linear = True

    def __init__(self, params: Params | None = None) -> None:
        """Mark the codec as unbiased with `unbiased` unless `scaled`, and otherwise as using error feedback."""
        super().__init__(params)
        self.unbiased = self.params.unbiased and not self.params.scaled
        self.contraction = self.feedback = self.takes_feedback = not self.unbiased

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the exact payload size, which is that of the sent values alone, since no indices are sent."""
        return count_of(n, self.params.ratio) * VALUE_DTYPES[self.params.value_dtype].itemsize

    def send(self, x: Array, ctx: Context) -> tuple[Payload, SparseElements]:
        """Encode the values at this round's random indices, and return the payload and its decoded elements.

        If the codec is unbiased, each value is multiplied by the length of the run from which it was drawn.
        """
        count = count_of(ctx.n, self.params.ratio)
        round = ctx.earlier + ctx.round
        indices, lengths = (moved_to(x, part) for part in _drawn(ctx.seed, round, count, ctx))
        values = x[indices]
        if self.unbiased:
            with np.errstate(over="ignore"):
                values = (values * lengths.astype(np.float32)).clip(-FLOAT32_MAX, FLOAT32_MAX)

        payload, sent = self.payload_of(values, {"count": count, "seed": ctx.seed, "round": round})
        return payload, SparseElements(sent, indices)

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return its values with the indices that its seed and round determine."""
        values, rest = open_values(payload, ctx)
        if rest.size:
            raise payload_error(ctx, f"the payload has {rest.size} extra bytes after its {values.size} values")
        seed, round = (payload_integer(payload, name, 0, 2**63 - 1, ctx) for name in ("seed", "round"))
        return SparseElements(values, _drawn(seed, round, values.size, ctx)[0])

    def add_all(self, opened: Sequence[Opened], out: Array) -> None:
        """Sum the payloads' values first, then add the sums to `out` at their common indices.

        Payloads are added one by one if their indices differ, if a sum overflows, or if `out` is not float32.
        """
        if all(np.array_equal(sent.indices, opened[0].indices) for sent in opened) and out.dtype == np.float32:
            with np.errstate(over="ignore"):
                total = reduce(np.add, (sent.values for sent in opened))
            if bool(np.isfinite(total).all()):
                opened = [SparseElements(total, opened[0].indices)]
        super().add_all(opened, out)


def _drawn(seed: int, round: int, count: int, ctx: Context) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the `count` indices that are sent in a round, and the lengths of their runs. All ranks get the same.

    They come from the cached `strata`, with a Philox key of the seed, the key and the round, and so must not be
    modified.
    """
    return strata(ctx.n, count, stream_key(seed, StreamPurpose.MASK, 0, ctx.key, round), ctx.chunk)


@lru_cache(maxsize=8)  # A server needs the same indices for each worker.
def strata(n: int, k: int, key: int, chunk: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Split `n` elements into `k` nearly equal runs, and return a random index in each run, and the runs' lengths.

    `key` and `chunk` select the Philox stream. The results are cached, so do not modify them.
    """
    edges = np.arange(k + 1) * n // max(k, 1)
    lengths = np.diff(edges)

    # The high half of (random 32-bit word * length) is an offset from 0 to length - 1.
    return edges[:-1] + (words(key, chunk, k).astype(np.int64) * lengths >> 32), lengths
