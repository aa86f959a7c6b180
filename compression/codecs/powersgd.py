"""PowerSGD: a matrix is sent as two thin ones, P Q^T of rank r (Vogels, Karimireddy, Jaggi 2019, arXiv:1905.13727).

A key of shape (a, ...) is the matrix M of a rows. One power iteration, started from the Q of the round before (the
paper's warm start): P = M Q, orthonormalised, Q = M^T P. Each worker sends its own P and Q in one message, and the
server adds all P Q^T; the paper's two all-reduces would need a barrier between P and Q. Error feedback is wrapped
around it, as the paper needs. Keys of fewer than two dimensions, and those that would not get smaller, travel raw.

All of it runs where the gradient lies, by array functions that NumPy and CuPy share: the time is in two products of
BLAS or cuBLAS, so there are no kernels of our own. Decoding adds outer products in a fixed order, element by element,
so that workers and servers compute the same bits.
"""

from __future__ import annotations

import math
from typing import Annotated, Any

import msgspec
import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Opened, Params, Payload, State
from kvstore.compression.conversions import moved_to, on_host
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.philox import Purpose, stream_key, words
from kvstore.compression.payloads import payload_bytes, payload_error, payload_integer, payload_number
from kvstore.validation import FLOAT32_MAX

_PIECE = 32768  # elements that `add` decodes at once
_SLACK = 1.01  # columns of P are of length 1 up to rounding


class PowerSgdParams(Params, frozen=True, tag="powersgd"):
    """rank: columns of P and Q; 1 to 4 in the paper."""

    rank: Annotated[int, msgspec.Meta(ge=1, le=256)] = 2


class PowerSgd(Codec):
    """Low-rank approximation of whole matrices by one warm-started power iteration."""

    params_type = PowerSgdParams
    params: PowerSgdParams
    unit = "key"
    feedback = True

    def key_bytes(self, shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
        """Return the bytes of P and Q. For a vector that is more than its raw size, so it travels raw."""
        rows, columns = matrix_of(shape)
        return 4 * min(self.params.rank, rows, columns) * (rows + columns)

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        return 4 * n

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """P, then Q, float32 by rows; `state` holds Q as `q`, flat."""
        if math.prod(ctx.shape) != ctx.n or self.key_bytes(ctx.shape, ctx.dtype) >= 4 * ctx.n:
            return Payload(x.astype("<f4").view(np.uint8), {"rows": ctx.n, "columns": 1, "rank": 0, "scale": 1.0}), None
        rows, columns = matrix_of(ctx.shape)
        rank = min(self.params.rank, rows, columns)
        if state is None or state["q"].size != columns * rank:
            state = {"q": self._start(columns * rank, ctx)}
        scale = kernels_for("dense", x).max_abs(x)
        matrix = x.reshape(rows, columns) / np.float32(scale or 1)  # so that no square can overflow
        p = np.linalg.qr(matrix @ moved_to(x, state["q"]).reshape(columns, rank))[0]
        q = (matrix.T @ p).reshape(-1)
        data = np.concatenate([p.reshape(-1), q]).astype("<f4", copy=False).view(np.uint8)
        meta = {"rows": rows, "columns": columns, "rank": rank, "scale": float(scale)}
        return Payload(data, meta), {"q": q} if scale else state  # a Q of zeros could not start the next iteration

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Return the scale, P and Q. Rank 0 means raw values: then P is None, and they take the place of Q."""
        rows, columns, rank = (payload_integer(payload, name, 0, 2**53, ctx) for name in ("rows", "columns", "rank"))
        scale = payload_number(payload, "scale", ctx)
        if rows * columns != ctx.n or rank > min(rows, columns) or not 0 <= scale <= FLOAT32_MAX:
            raise payload_error(
                ctx, f"the payload declares an invalid {rows} x {columns} matrix of rank {rank} and scale {scale}"
            )
        expected = 4 * rank * (rows + columns) if rank else 4 * ctx.n
        values = on_host(payload_bytes(payload, expected, ctx)).view("<f4")
        if not np.isfinite(values).all():
            raise payload_error(ctx, "the payload contains infinity or NaN")
        if not rank:
            return 1.0, None, values
        p = values[: rank * rows].reshape(rows, rank)
        q = values[rank * rows :].reshape(columns, rank)
        if np.abs(p).max() > _SLACK or np.abs(q).max() > _SLACK * rows:  # no element of M / scale exceeds 1
            raise payload_error(ctx, "the payload contains invalid matrix factors")
        return scale, p, q

    def add(self, opened: Opened, out: Array) -> None:
        scale, p, q = opened
        if p is None:
            _add(q.reshape(-1), out)
            return
        p = moved_to(out, p)
        q = moved_to(out, q.T.copy())
        # some rows at a time, so that what is computed in between stays in the CPU's cache
        rows = len(p)
        columns = q.shape[1]
        step = max(1, _PIECE // columns) if isinstance(out, np.ndarray) else rows
        for first in range(0, rows, step):
            rows_of_p = p[first : first + step]
            product = rows_of_p[:, :1] * q[0]
            for column in range(1, len(q)):
                product += rows_of_p[:, column : column + 1] * q[column]
            with np.errstate(over="ignore"):
                product *= np.float32(scale)
            _add(product.reshape(-1).clip(-FLOAT32_MAX, FLOAT32_MAX), out[first * columns :][: product.size])

    def _start(self, size: int, ctx: Context) -> Array:
        """The first Q, alike on all workers: uniform in [-1, 1)."""
        key = stream_key(self.params.seed, Purpose.START, 0, ctx.key, 0)
        drawn = words(key, 0, size).astype(np.float64) / 2**31 - 1
        return drawn.astype(np.float32)


def _add(values: Array, out: Array) -> None:
    with np.errstate(over="ignore"):
        out += moved_to(out, values).astype(out.dtype, copy=False)


def matrix_of(shape: tuple[int, ...]) -> tuple[int, int]:
    """Rows and columns of an array as a matrix; of fewer than two dimensions it is a single row."""
    return (shape[0], math.prod(shape[1:])) if len(shape) > 1 else (1, math.prod(shape))
