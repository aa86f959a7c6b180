"""PowerSGD: a matrix is sent as two thin ones, P Q^T of rank r (Vogels, Karimireddy, Jaggi 2019, arXiv:1905.13727).

A key of shape (a, ...) is treated as a matrix M of a rows. Each push runs one power iteration, started from the
previous round's Q (the paper's warm start): P = M Q, orthonormalised, Q = M^T P. Each worker sends its own P and Q in
one message, and the server adds all P Q^T; the paper's two all-reduces would need a barrier between P and Q. The
encoder adds error feedback, which the paper requires. Keys of fewer than two dimensions, and keys that would not get
smaller, are sent uncompressed.

Everything runs on the gradient's device, with array functions that NumPy and CuPy share. Two matrix products in BLAS or
cuBLAS take most of the time, so this codec has no kernels of its own. Decoding adds outer products in a fixed order,
element by element, so that workers and servers compute the same bits.
"""

from __future__ import annotations

import math
from typing import Annotated, Any

import msgspec
import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Opened, Params, Payload, State
from kvstore.compression.conversions import moved_to, on_host
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.philox import StreamPurpose, stream_key, words
from kvstore.compression.payloads import payload_bytes, payload_error, payload_integer, payload_number
from kvstore.validation import FLOAT32_MAX

_PIECE = 32768
"""The approximate number of elements that `add` decodes at once on the CPU."""
_SLACK = 1.01
"""The tolerance in validating P and Q. The columns of P have length 1 only up to rounding."""


class PowerSgdParams(Params, frozen=True, tag="powersgd"):
    """The parameters of the `powersgd` codec.

    Attributes:
        rank: The number of columns of P and Q. The paper's 1 to 4 cost an LSTM with momentum over five points.
    """

    rank: Annotated[int, msgspec.Meta(ge=1, le=256)] = 8


class PowerSgd(Codec):
    """Low-rank approximation of whole matrices by one warm-started power iteration."""

    params_type = PowerSgdParams
    params: PowerSgdParams
    unit = "key"
    feedback = True

    def key_bytes(self, shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
        """Return the size of P and Q in bytes. For a vector that exceeds its own size, so it is sent uncompressed."""
        rows, columns = matrix_of(shape)
        return 4 * min(self.params.rank, rows, columns) * (rows + columns)

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the size of `n` float32 values, which are sent if the factors would not be smaller."""
        return 4 * n

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Run one power iteration on the key's matrix, and return the payload of P and Q with the next state.

        The payload is P, then Q, as row-major float32, for the matrix divided by its largest magnitude (`scale` in the
        meta). `state["q"]` is the previous Q, flattened. If `x` is not a whole key, or the factors would not be
        smaller, the payload has rank 0 and holds plain float32 values.
        """
        if math.prod(ctx.shape) != ctx.n or self.key_bytes(ctx.shape, ctx.dtype) >= 4 * ctx.n:
            return Payload(x.astype("<f4").view(np.uint8), {"rows": ctx.n, "columns": 1, "rank": 0, "scale": 1.0}), None

        rows, columns = matrix_of(ctx.shape)
        rank = min(self.params.rank, rows, columns)
        if state is None or state["q"].size != columns * rank:
            state = {"q": self._start(columns * rank, ctx)}

        # Divide by the largest magnitude, so that no square can overflow.
        scale = kernels_for("dense", x).max_abs(x)
        matrix = x.reshape(rows, columns) / np.float32(scale or 1)

        # One power iteration: P = M Q, made orthonormal by a QR decomposition, and then Q = M^T P.
        p = np.linalg.qr(matrix @ moved_to(x, state["q"]).reshape(columns, rank))[0]
        q = (matrix.T @ p).reshape(-1)

        data = np.concatenate([p.reshape(-1), q]).astype("<f4", copy=False).view(np.uint8)
        meta = {"rows": rows, "columns": columns, "rank": rank, "scale": float(scale)}
        return Payload(data, meta), {"q": q} if scale else state  # A Q of zeros could not start the next iteration.

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return `(scale, P, Q)` in host memory.

        For rank 0, P is None, and the uncompressed values take the place of Q.
        """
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
        if np.abs(p).max() > _SLACK or np.abs(q).max() > _SLACK * rows:  # No element of M / scale exceeds 1.
            raise payload_error(ctx, "the payload contains invalid matrix factors")
        return scale, p, q

    def add(self, opened: Opened, out: Array) -> None:
        """Add `scale * P Q^T` to the flat array `out`, or the uncompressed values of a payload of rank 0.

        The outer products are summed in a fixed order, and the result is clamped to the range of float32.
        """
        scale, p, q = opened
        if p is None:
            _add(q.reshape(-1), out)
            return

        p = moved_to(out, p)
        q = moved_to(out, q.T.copy())

        # On the CPU, decode a few rows at a time, so that the intermediate results stay in the cache.
        rows = len(p)
        columns = q.shape[1]
        rows_at_once = max(1, _PIECE // columns) if isinstance(out, np.ndarray) else rows
        for first_row in range(0, rows, rows_at_once):
            rows_of_p = p[first_row : first_row + rows_at_once]
            product = rows_of_p[:, :1] * q[0]
            for column in range(1, len(q)):
                product += rows_of_p[:, column : column + 1] * q[column]
            with np.errstate(over="ignore"):
                product *= np.float32(scale)
            _add(product.reshape(-1).clip(-FLOAT32_MAX, FLOAT32_MAX), out[first_row * columns :][: product.size])

    def _start(self, size: int, ctx: Context) -> Array:
        """Return the initial Q as `size` float32 values, uniform in [-1, 1) and identical on all workers."""
        key = stream_key(self.params.seed, StreamPurpose.START, 0, ctx.key, 0)

        # The random words have 32 bits, so this maps them to [-1, 1).
        drawn = words(key, 0, size).astype(np.float64) / 2**31 - 1
        return drawn.astype(np.float32)


def _add(values: Array, out: Array) -> None:
    """Add `values` to `out` in place, converting them to its device and dtype."""
    with np.errstate(over="ignore"):
        out += moved_to(out, values).astype(out.dtype, copy=False)


def matrix_of(shape: tuple[int, ...]) -> tuple[int, int]:
    """Return the rows and columns of a key as a matrix: its first dimension by the product of the others.

    A shape of fewer than two dimensions is a single row.
    """
    return (shape[0], math.prod(shape[1:])) if len(shape) > 1 else (1, math.prod(shape))
