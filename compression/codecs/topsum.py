"""Top-sum: the fewest largest elements whose sum reaches the norm, each sent as the norm with its sign.

The deterministic quantiser of QSGD (Alistarh et al., NIPS 2017, appendix on quantised gradient descent): I(v) is the
smallest set of largest |v_i| with sum at least |v|_2, Q(v)_i = |v|_2 sgn(v_i) on I, else 0. Then v.Q >= |v|^2,
|I| <= ceil(sqrt n) and |Q|^2 = |I| |v|^2. Of equal elements the first are taken.

It is biased and no contraction: for full gradients of one worker. The sum of several workers' Q is not the Q of their
sum, so a store of several workers refuses it (`one_worker`).

The bytes and the meta are those of `qsgd` with one level, one bucket and the sparse coding: at most ceil(sqrt n)
distances and signs. There is no CUDA twin, as one sort over the key decides everything.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codec import Array, Context, Params, Payload, State
from kvstore.compression.codecs.qsgd import LevelCodec, level_payload
from kvstore.compression.conversions import on_host
from kvstore.compression.kernels.codings import Coding, omega
from kvstore.parameters import FLOAT32_MAX


class TopsumParams(Params, frozen=True, tag="topsum"):
    """Top-sum has no parameters of its own."""


class Topsum(LevelCodec):
    """The largest elements that together reach the norm; deterministic, for the full gradients of one worker."""

    params_type = TopsumParams
    unit = "key"
    takes_feedback = False
    one_worker = True

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """ceil(sqrt n) signs and gaps; gaps that sum to n are longest in code where they are equal."""
        most = most_held(n)
        return 14 + most * (len(omega(2 * -(-n // max(most, 1)) + 1)) + 3) // 8 + n // 10_000

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        v = on_host(x)
        places, norm = select(v)
        levels = np.zeros(ctx.n if places.size else 0, np.int16)
        levels[places] = np.where(v[places] < 0, -1, 1)
        norms = np.full(min(ctx.n, 1), norm, np.float32)
        return level_payload(norms, levels, 1, max(ctx.n, 1), Coding.ELIAS_SPARSE), state


def most_held(n: int) -> int:
    """ceil(sqrt n): no more elements are ever sent."""
    return math.isqrt(n - 1) + 1 if n else 0


def select(v: NDArray[np.float32]) -> tuple[NDArray[np.int64], float]:
    """The indices of I(v) in increasing order, and the norm; nothing for a vector of zeros."""
    size = np.abs(v.astype(np.float64))
    norm = math.sqrt(float(size @ size))
    if norm == 0:
        return np.zeros(0, np.int64), 0.0
    most = most_held(v.size)
    least = np.partition(size, v.size - most)[v.size - most]
    candidates = np.flatnonzero(size >= least)
    order = candidates[np.argsort(-size[candidates], kind="stable")][:most]
    # sums in another order than the norm's: without the slack one element too many might be taken
    count = int(np.searchsorted(np.cumsum(size[order]), norm * (1 - 1e-15))) + 1
    return np.sort(order[:count]), min(norm, FLOAT32_MAX)
