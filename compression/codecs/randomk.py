"""A random share of the elements, the same ones at every worker, so that no indices are sent: `randomk`.

Stich et al. (arXiv:1809.07599), definition 2.1 (rand-k). One element is drawn from each of k runs of n / k elements
(`strata`): without replacement, and every element with the same chance. The draw depends on the
seed, the key, the chunk and the round only; seed and round travel in the meta, so a receiver needs no settings.

By default values are sent unchanged, with error feedback: a biased contraction with delta = k / n. `unbiased`
multiplies them by n / k. The relative variance is then n / k - 1, so error feedback would diverge and is refused.
`scaled` divides by one plus that variance, which gives the default form again.

Linear: payloads of one round, seed and key add value by value without being decoded, in rank order.

Bytes: k values, little endian. Meta: count, seed, round, value (the dtype; a sum is float32).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codec import Array, Context, Opened, Params, Payload
from kvstore.compression.codecs.sparse import VALUE_DTYPES, FusedSparse, Sent, SparseParams, count_of, open_values
from kvstore.compression.conversions import moved_to
from kvstore.compression.kernels.philox import Purpose, stream_key, words
from kvstore.compression.payloads import payload_error, payload_integer
from kvstore.validation import FLOAT32_MAX


class RandomKParams(SparseParams, frozen=True, tag="randomk"):
    """ratio: share of the elements of each chunk that is sent, one at least. value_dtype: their type on the way.

    unbiased: multiply by n / k; right on average, and noisy. scaled: take that back, for error feedback.
    """

    unbiased: bool = False
    scaled: bool = False


class RandomK(FusedSparse):
    """Random elements that all workers agree on; the others wait in the residual."""

    params_type = RandomKParams
    params: RandomKParams
    linear = True

    def __init__(self, params: Params | None = None) -> None:
        super().__init__(params)
        self.unbiased = self.params.unbiased and not self.params.scaled
        self.contraction = self.feedback = self.takes_feedback = not self.unbiased

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        return count_of(n, self.params.ratio) * VALUE_DTYPES[self.params.value_dtype].itemsize

    def send(self, x: Array, ctx: Context) -> tuple[Payload, Sent]:
        count = count_of(ctx.n, self.params.ratio)
        round = ctx.earlier + ctx.round
        indices, lengths = (moved_to(x, part) for part in _drawn(ctx.seed, round, count, ctx))
        values = x[indices]
        if self.unbiased:
            with np.errstate(over="ignore"):
                values = (values * lengths.astype(np.float32)).clip(-FLOAT32_MAX, FLOAT32_MAX)
        payload, sent = self.payload_of(values, {"count": count, "seed": ctx.seed, "round": round})
        return payload, Sent(sent, indices)

    def open(self, payload: Payload, ctx: Context) -> Opened:
        values, rest = open_values(payload, ctx)
        if rest.size:
            raise payload_error(ctx, f"the payload has {rest.size} extra bytes after its {values.size} values")
        seed, round = (payload_integer(payload, name, 0, 2**63 - 1, ctx) for name in ("seed", "round"))
        return Sent(values, _drawn(seed, round, values.size, ctx)[0])

    def add_all(self, opened: Sequence[Opened], out: Array) -> None:
        """Sum the payloads' values first, then add the sums to `out` at their common indices.

        Payloads are added one by one if their indices differ, if a sum overflows, or if `out` is not float32.
        """
        if all(np.array_equal(sent.indices, opened[0].indices) for sent in opened) and out.dtype == np.float32:
            with np.errstate(over="ignore"):
                total = reduce(np.add, (sent.values for sent in opened))
            if bool(np.isfinite(total).all()):
                opened = [Sent(total, opened[0].indices)]
        super().add_all(opened, out)


def _drawn(seed: int, round: int, count: int, ctx: Context) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """The elements of a round and the lengths of their runs; rank plays no part."""
    return strata(ctx.n, count, stream_key(seed, Purpose.MASK, 0, ctx.key, round), ctx.chunk)


@lru_cache(maxsize=8)  # servers ask for the same ones for each worker
def strata(n: int, k: int, key: int, chunk: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Split n elements into k runs; return a random index in each, and their lengths. `key` and `chunk` seed it."""
    edges = np.arange(k + 1) * n // max(k, 1)
    lengths = np.diff(edges)
    return edges[:-1] + (words(key, chunk, k).astype(np.int64) * lengths >> 32), lengths
