"""SparseLoCo (Sarfi et al. 2025, arXiv:2508.15706), for local steps: sends the largest elements, in two bits each.

With e the residual and d a worker's pseudo-gradient: e = decay * e + d; send q = Q(top(e)); e = e - q. The residual
takes the place of momentum, so the servers' optimizer must have none. `top` selects within blocks of 4096 elements. Q
keeps each element's sign, and whether its magnitude is above the mean of all selected elements; each of the two groups
decodes to its mean. The outer optimizer averages each element over the workers that sent it, as the authors' code does.

Bytes: the two magnitudes as float32; two bits for each element, highest first: negative, large; then the indices as in
`sparse`. Meta: count.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Opened, Params, Payload, State
from kvstore.compression.codecs.sparse import count_of, max_gap_bytes, open_indices, pack_gaps, scatter_add
from kvstore.compression.conversions import on_host
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.payloads import add_into, payload_bytes, payload_error, payload_integer

BLOCK = 4096
"""The number of consecutive elements among which the largest are selected."""
_LEVEL_BYTES = 8
"""The size of the two float32 magnitudes at the start of a payload."""


class SparseLocoParams(Params, frozen=True, tag="sparseloco"):
    """The parameters of the `sparseloco` codec.

    Attributes:
        ratio: The fraction of each block's elements that is sent.
        decay: The factor by which the residual is multiplied before each push.
    """

    ratio: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1 / 32
    decay: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.95


class SparseLoco(Codec):
    """For local steps: the largest elements in two bits each; the others wait in a residual that decays."""

    params_type = SparseLocoParams
    params: SparseLocoParams
    feedback = True

    def __init__(self, params: Params | None = None) -> None:
        """Store the parameters, and set `residual_decay` to their `decay`."""
        super().__init__(params)
        self.residual_decay = self.params.decay

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the maximum size of the magnitudes, codes and index gaps, if each block sends its share."""
        count = n // BLOCK * count_of(BLOCK, self.params.ratio) + count_of(n % BLOCK, self.params.ratio)
        return _value_bytes(count) + max_gap_bytes(count, n)

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Select the largest elements of each block, and encode each as a sign and one of two shared magnitudes.

        This runs on the host. The state is unchanged.
        """
        x = on_host(x)
        indices = np.concatenate([self._largest(x, start) for start in range(0, max(ctx.n, 1), BLOCK)])

        # Divide the selected elements into small and large ones. Each group decodes to its mean magnitude.
        magnitudes = np.abs(x[indices])
        is_large = magnitudes > _mean(magnitudes)
        levels = np.array([_mean(magnitudes[~is_large]), _mean(magnitudes[is_large])], "<f4")

        codes = np.packbits(np.stack([x[indices] < 0, is_large], axis=1))
        data = np.concatenate([levels.view(np.uint8), codes, pack_gaps(indices, ctx.n)])
        return Payload(data, {"count": indices.size}), state

    def _largest(self, x: Array, start: int) -> Array:
        """Return the indices in `x` of the largest elements of the block that begins at `start`.

        They are the fraction `ratio` of its up to `BLOCK` elements, by magnitude.
        """
        block = x[start : start + BLOCK]
        return start + kernels_for("sparse", x).select_largest(block, count_of(block.size, self.params.ratio))

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return its decoded values, which are all finite, and their ascending indices."""
        count = payload_integer(payload, "count", 0, ctx.n, ctx)
        data = payload_bytes(payload, max(_value_bytes(count), payload.nbytes), ctx)
        levels, codes, gaps = np.split(data, [_LEVEL_BYTES, _value_bytes(count)])
        if not np.isfinite(levels.view("<f4")).all():
            raise payload_error(ctx, "the payload contains infinity or NaN")

        # An element's second bit indexes the two magnitudes.
        negative, large = np.unpackbits(codes, count=2 * count).reshape(count, 2).T
        magnitudes = levels.view("<f4")[large]
        return np.where(negative, -magnitudes, magnitudes), open_indices(gaps, count, ctx)

    def add(self, opened: Opened, out: Array) -> None:
        """Add an opened payload's values to `out` at their indices. The other elements are unchanged."""
        add_into(out, scatter_add, *opened)

    def sent_indices(self, opened: Opened) -> Array:
        """Return the indices of the elements that an opened payload carries."""
        return opened[1]


def _value_bytes(count: int) -> int:
    """Return the size in bytes of a payload's two magnitudes and `count` two-bit codes, without the indices."""
    return _LEVEL_BYTES + -(-count // 4)  # Four codes fill a byte, rounded up.


def _mean(magnitudes: Array) -> float:
    """Return the mean of the magnitudes, computed in float64, or 0 if there are none."""
    return float(magnitudes.mean(dtype=np.float64)) if magnitudes.size else 0.0
