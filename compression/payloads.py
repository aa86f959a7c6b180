"""Helpers of all codecs: reading and validating the parts of a payload, and adding decoded values to an array."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any

import numpy as np

from kvstore.compression.codec import Array, Context, Payload
from kvstore.compression.conversions import moved_to
from kvstore.compression.kernels.reference.dense import LARGEST, Format
from kvstore.errors import PayloadError

LEAST_SHARE, MOST_SHARE = 0.002, 0.8
"""Between these lies the share of elements that two-bit codes send as +t or -t, where t suits the gradient."""

_LARGEST_NUMBER = float(np.finfo(np.float64).max)
_SAMPLE = 1024
_SENT = np.array([sum(byte >> shift & 3 > 0 for shift in (0, 2, 4, 6)) for byte in range(256)], np.uint8)
"""How many of a byte's four codes are not zero."""


def payload_error(ctx: Context, text: str) -> PayloadError:
    """Return the error for a payload that violates its codec's format."""
    return PayloadError(f"{ctx}: {text}", key=ctx.key, rank=ctx.rank)


def payload_bytes(payload: Payload, expected: int, ctx: Context) -> Array:
    """The payload as a 1-d uint8 array, without a copy; PayloadError unless it has exactly `expected` bytes."""
    data = payload.data
    if not hasattr(data, "dtype"):
        data = np.frombuffer(data, np.uint8)
    if data.nbytes != expected:
        raise payload_error(ctx, f"the payload has {data.nbytes} bytes, but {ctx.n} elements require {expected}")
    return data


def payload_number(payload: Payload, name: str, ctx: Context) -> float:
    """A finite number from the payload's meta; PayloadError if there is none."""
    value = payload.meta.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) <= _LARGEST_NUMBER:
        raise payload_error(ctx, f"the payload's {name} is {value!r}, expected a finite number")
    return float(value)


def payload_integer(payload: Payload, name: str, low: int, high: int, ctx: Context, multiple: int = 1) -> int:
    """An integer low..high, a multiple of `multiple`, from the payload's meta; PayloadError if there is none."""
    value = payload.meta.get(name)
    if type(value) is int and low <= value <= high and not value % multiple:
        return value

    if isinstance(value, bool) and high == 1:  # a third-party codec's flag
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high or value % multiple:
        allowed = f"a multiple of {multiple} from {low} to {high}"
        raise payload_error(ctx, f"the payload's {name} is {value!r}, expected {allowed}")
    return value


def add_into(out: Array, kernel: Callable[..., None], *arguments: Any) -> None:
    """Let `kernel(*arguments, target)` add to `out`, wherever that lies.

    Arrays among the arguments are moved to where `out` lies. The target is `out` itself where a kernel can write to it,
    else a float32 array that is then added.
    """
    target = out if _is_direct(out) else np.zeros_like(out, np.float32, order="C")
    kernel(*_moved(arguments, out), target)
    if target is not out:
        with np.errstate(over="ignore"):
            out += target.astype(out.dtype)


def write_into(out: Array, kernel: Callable[..., None], *arguments: Any) -> None:
    """Let `kernel(*arguments, target)` overwrite `out`; otherwise as `add_into`."""
    target = out if _is_direct(out) else np.empty_like(out, np.float32, order="C")
    kernel(*_moved(arguments, out), target)
    if target is not out:
        with np.errstate(over="ignore"):
            out[...] = target


def _moved(arguments: Sequence[Any], out: Array) -> Sequence[Any]:
    if isinstance(out, np.ndarray):
        return arguments
    return [moved_to(out, value) if isinstance(value, np.ndarray) else value for value in arguments]


def _is_direct(out: Array) -> bool:
    flags = out.flags
    return out.dtype == np.float32 and bool(flags.c_contiguous) and getattr(flags, "aligned", True)


def scales_and_codes(payload: Payload, scales: int, codes: int, largest: float, ctx: Context) -> tuple[Array, Array]:
    """Split a payload into `scales` float32 and `codes` bytes. `largest` is the largest value that a code stands for.

    PayloadError: another size, or a scale that is negative, NaN, or so large that a value would be infinite.
    """
    data = payload_bytes(payload, 4 * scales + codes, ctx)
    floats = data[: 4 * scales].view("<f4")
    limit = LARGEST / np.float32(largest)
    if scales and not (float(floats.min()) >= 0 and float(floats.max()) <= limit):  # false for NaN
        raise payload_error(ctx, f"a scale of the payload is not within 0..{limit:.3g}")
    return floats, data[4 * scales :]


def check_codes(codes: Array, kind: Format, ctx: Context) -> None:
    """Raise PayloadError if a code stands for infinity or NaN."""
    if codes.size and int((codes & codes.dtype.type(kind.magnitude)).max()) > kind.top:
        raise payload_error(ctx, "the payload contains infinity or NaN")


def payload_choice(payload: Payload, name: str, known: dict[str, Any], ctx: Context) -> str:
    """Return the meta's entry `name`; PayloadError unless it is one of `known`."""
    value = payload.meta.get(name)
    if not isinstance(value, str) or value not in known:
        raise payload_error(ctx, f"the payload's {name} is {value!r}, expected one of {', '.join(known)}")
    return value


def share_of_codes(data: Array, n: int) -> float:
    """The share of n elements whose two-bit code is not zero, estimated from some of the bytes."""
    codes = np.frombuffer(data, np.uint8)
    if not codes.size:
        return 0.0
    sample = codes[:: max(1, codes.size // _SAMPLE)]
    return int(np.add.reduce(_SENT.take(sample))) / sample.size * codes.size / n


def shares_of_codes(data: Array, sizes: Sequence[int], elements: Sequence[int]) -> list[float]:
    """Return `share_of_codes` for each of several payloads that follow each other. They have `sizes` bytes, not 0."""
    if len(sizes) == 1:
        return [share_of_codes(data, elements[0])]
    starts = [0, *accumulate(sizes[:-1])]
    counts = np.add.reduceat(_SENT.take(data), starts, dtype=np.uint32).tolist()

    # The arithmetic is that of `share_of_codes`, which reads all bytes of a short payload and samples a long one.
    return [
        count / size * size / n if size < 2 * _SAMPLE else share_of_codes(data[start : start + size], n)
        for count, start, size, n in zip(counts, starts, sizes, elements, strict=True)
    ]
