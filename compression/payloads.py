"""Helpers of all codecs: reading and validating the parts of a payload, and adding decoded values to an array."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any

import numpy as np

from kvstore.compression.codec import Array, Context, Payload
from kvstore.compression.conversions import moved_to
from kvstore.compression.kernels.reference.dense import LARGEST, FloatFormat
from kvstore.errors import PayloadError

MIN_SENT_SHARE, MAX_SENT_SHARE = 0.002, 0.8
"""The range of the fraction of elements that two-bit codes send as +t or -t, if the threshold t suits the gradient."""

_LARGEST_NUMBER = float(np.finfo(np.float64).max)
_SAMPLE = 1024
"""The approximate number of bytes that `share_of_codes` samples from a long payload."""
_SENT = np.array([sum(byte >> shift & 3 > 0 for shift in (0, 2, 4, 6)) for byte in range(256)], np.uint8)
"""For each value of a byte, the number of its four two-bit codes that are not zero."""


def payload_error(ctx: Context, text: str) -> PayloadError:
    """Build the error for a payload that violates its codec's format, for `Codec.open` to raise.

    Args:
        ctx: The description of the chunk, which begins the message.
        text: What is wrong with the payload.

    Returns:
        A `PayloadError` with the chunk's key and rank as details.
    """
    return PayloadError(f"{ctx}: {text}", key=ctx.key, rank=ctx.rank)


def payload_bytes(payload: Payload, expected: int, ctx: Context) -> Array:
    """Check the size of a payload's data, and return the data without a copy.

    Args:
        payload: The received payload.
        expected: The required size in bytes.
        ctx: The description of the chunk, for the error message.

    Returns:
        The data as a 1-d uint8 array. Data that is already an array is returned as it is.

    Raises:
        PayloadError: The data has another size.
    """
    data = payload.data
    if not hasattr(data, "dtype"):
        data = np.frombuffer(data, np.uint8)
    if data.nbytes != expected:
        raise payload_error(ctx, f"the payload has {data.nbytes} bytes, but {ctx.n} elements require {expected}")
    return data


def payload_number(payload: Payload, name: str, ctx: Context) -> float:
    """Return a finite number from a payload's meta, as a float.

    Args:
        payload: The received payload.
        name: The name of the entry in the meta.
        ctx: The description of the chunk, for the error message.

    Raises:
        PayloadError: The entry is missing, or is not a finite int or float.
    """
    value = payload.meta.get(name)

    # A bool is an int for Python. The comparison fails for NaN, infinity, and an int too large for a float.
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) <= _LARGEST_NUMBER:
        raise payload_error(ctx, f"the payload's {name} is {value!r}, expected a finite number")
    return float(value)


def payload_integer(payload: Payload, name: str, low: int, high: int, ctx: Context, multiple: int = 1) -> int:
    """Return an integer from a payload's meta, after checking its range.

    Args:
        payload: The received payload.
        name: The name of the entry in the meta.
        low: The smallest valid value.
        high: The largest valid value. If it is 1, a bool is accepted too.
        ctx: The description of the chunk, for the error message.
        multiple: The value must be a multiple of this. Default: 1.

    Raises:
        PayloadError: The entry is missing, or is not such an integer.
    """
    # A plain valid int takes the fast path.
    value = payload.meta.get(name)
    if type(value) is int and low <= value <= high and not value % multiple:
        return value

    if isinstance(value, bool) and high == 1:  # A third-party codec may send a flag as a bool.
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high or value % multiple:
        allowed = f"a multiple of {multiple} from {low} to {high}"
        raise payload_error(ctx, f"the payload's {name} is {value!r}, expected {allowed}")
    return value


def add_into(out: Array, kernel: Callable[..., None], *arguments: Any) -> None:
    """Add a kernel's output to `out`, on any device, by calling `kernel(*arguments, target)`.

    NumPy arrays among the arguments are moved to the device of `out`. The target is `out` itself if a kernel can write
    to it, and otherwise a temporary float32 array that is then added.
    """
    target = out if _is_direct(out) else np.zeros_like(out, np.float32, order="C")
    kernel(*_moved(arguments, out), target)
    if target is not out:
        with np.errstate(over="ignore"):
            out += target.astype(out.dtype)


def write_into(out: Array, kernel: Callable[..., None], *arguments: Any) -> None:
    """Overwrite `out`, on any device, by calling `kernel(*arguments, target)`.

    NumPy arrays among the arguments are moved to the device of `out`. The target is `out` itself if a kernel can write
    to it, and otherwise a temporary float32 array that is then copied.
    """
    target = out if _is_direct(out) else np.empty_like(out, np.float32, order="C")
    kernel(*_moved(arguments, out), target)
    if target is not out:
        with np.errstate(over="ignore"):
            out[...] = target


def _moved(arguments: Sequence[Any], out: Array) -> Sequence[Any]:
    """Return `arguments` with their NumPy arrays moved to the device of `out`."""
    if isinstance(out, np.ndarray):
        return arguments
    return [moved_to(out, value) if isinstance(value, np.ndarray) else value for value in arguments]


def _is_direct(out: Array) -> bool:
    """Return whether a kernel can write directly to `out`, which must be float32, contiguous and aligned."""
    flags = out.flags
    return out.dtype == np.float32 and bool(flags.c_contiguous) and getattr(flags, "aligned", True)


def scales_and_codes(payload: Payload, scales: int, codes: int, largest: float, ctx: Context) -> tuple[Array, Array]:
    """Split a payload into an array of `scales` float32 scales and an array of `codes` bytes, and return both.

    `largest` is the largest value that a code can have before scaling. Raises PayloadError if the payload has another
    size, or if a scale is negative, NaN, or so large that a decoded value would be infinite.
    """
    data = payload_bytes(payload, 4 * scales + codes, ctx)
    floats = data[: 4 * scales].view("<f4")
    limit = LARGEST / np.float32(largest)
    if scales and not (float(floats.min()) >= 0 and float(floats.max()) <= limit):  # NaN fails both comparisons.
        raise payload_error(ctx, f"a scale of the payload is not within 0..{limit:.3g}")
    return floats, data[4 * scales :]


def check_codes(codes: Array, kind: FloatFormat, ctx: Context) -> None:
    """Raise PayloadError if a code of the floating-point format `kind` encodes infinity or NaN."""
    # Without its sign bit, a code above `top` is not finite.
    if codes.size and int((codes & codes.dtype.type(kind.magnitude)).max()) > kind.top:
        raise payload_error(ctx, "the payload contains infinity or NaN")


def payload_choice(payload: Payload, name: str, known: dict[str, Any], ctx: Context) -> str:
    """Return the string `name` from the payload's meta. Raises PayloadError unless it is a key of `known`."""
    value = payload.meta.get(name)
    if not isinstance(value, str) or value not in known:
        raise payload_error(ctx, f"the payload's {name} is {value!r}, expected one of {', '.join(known)}")
    return value


def share_of_codes(data: Array, n: int) -> float:
    """Return the fraction of `n` elements whose two-bit code in `data` is not zero, sampling a long payload."""
    codes = np.frombuffer(data, np.uint8)
    if not codes.size:
        return 0.0

    # Count the nonzero codes in evenly spaced bytes, and scale that up to the whole payload.
    sample = codes[:: max(1, codes.size // _SAMPLE)]
    nonzero = int(np.add.reduce(_SENT.take(sample)))
    return nonzero / sample.size * codes.size / n


def shares_of_codes(data: Array, sizes: Sequence[int], elements: Sequence[int]) -> list[float]:
    """Return `share_of_codes` for each of several payloads that are concatenated in `data`.

    `sizes` has each payload's bytes, none of them 0, and `elements` its number of elements.
    """
    if len(sizes) == 1:
        return [share_of_codes(data, elements[0])]
    starts = [0, *accumulate(sizes[:-1])]
    counts = np.add.reduceat(_SENT.take(data), starts, dtype=np.uint32).tolist()

    # The arithmetic is that of `share_of_codes`, which reads all bytes of a short payload and samples a long one.
    return [
        count / size * size / n if size < 2 * _SAMPLE else share_of_codes(data[start : start + size], n)
        for count, start, size, n in zip(counts, starts, sizes, elements, strict=True)
    ]
