"""The `2bit` codec: each element sends +t, -t or 0, and the remainder stays in the residual.

With a number as the threshold, the rule and the bytes are those of MXNet 1.9.1 (apache/mxnet pull request 8662), bit
for bit: an element is sent once its magnitude reaches t. With `auto`, `threshold_for` chooses t for each chunk at each
push, and each element is rounded to the nearest of -t, 0 and t, which leaves a smaller residual.

The rule is `quantise2` in `compression/kernels/reference/twobit.py`, which also describes the bytes. The threshold is
sent with each payload. Payloads of the same threshold are summed as integers and multiplied once, so sums do not depend
on the order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import numpy as np

from kvstore.compression.codec import (
    Array,
    Context,
    FusedFeedback,
    Opened,
    Params,
    Payload,
    Scaled,
    State,
    parameter_error,
)
from kvstore.compression.conversions import empty_bytes, moved_to
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.reference.twobit import LINE, MAX_SUMMED_PAYLOADS, packed_size
from kvstore.compression.payloads import (
    MAX_SENT_SHARE,
    MIN_SENT_SHARE,
    add_into,
    payload_bytes,
    payload_error,
    payload_number,
    share_of_codes,
    write_into,
)
from kvstore.validation import FLOAT32_MAX

SMALLEST = float(np.finfo(np.float32).tiny)
"""The smallest valid threshold: the smallest normal float32."""

LARGEST, LARGEST_HALF = 2.0**127, 2.0**15
"""The largest powers of two in float32 and in float16, which limit an automatic threshold."""

SAMPLE = 2048
"""The approximate number of a chunk's elements from which the automatic threshold is chosen.

Each push samples different elements, so none is missed for long.
"""


class TwoBitParams(Params, frozen=True, tag="2bit"):
    """The parameters of the `2bit` codec.

    Attributes:
        threshold: The magnitude t that an element can send in one push. `auto` chooses it for each chunk and push, and
            a number selects MXNet's rule.
    """

    threshold: Annotated[float, msgspec.Meta(gt=0)] | Literal["auto"] = "auto"

    def __post_init__(self) -> None:
        """Raise ParameterError for a fixed threshold below `SMALLEST`."""
        super().__post_init__()
        if self.threshold != "auto" and self.threshold < SMALLEST:
            allowed = f"auto or a finite number within the range of float32, at least {SMALLEST:.3g}"
            raise parameter_error("threshold", self.threshold, allowed)


class Quanta(NamedTuple):
    """An opened `2bit` payload: the codes, four to a byte, and the magnitude that a non-zero code decodes to."""

    codes: Array
    threshold: float


class TwoBit(FusedFeedback, Scaled):
    """2-bit compression: +t, -t or nothing per element; t suits the gradient, or is a number as in MXNet."""

    params_type = TwoBitParams
    params: TwoBitParams
    linear = True
    feedback = True
    suits_two_stages = "with_feedback"
    fixed_payload_size = True

    def __init__(self, params: Params | None = None) -> None:
        """Store the parameters. A fixed threshold also sets `usual_shares`, so that an unsuitable one is reported."""
        super().__init__(params)
        if self.params.threshold != "auto":
            self.usual_shares = MIN_SENT_SHARE, MAX_SENT_SHARE

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the exact payload size: two bits for each element, rounded up to whole 4-byte words."""
        return packed_size(n)

    def encode_feedback(self, x: Array, residual: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Quantise `x + residual` to -t, 0 or t, and leave the remainder in `residual`.

        The meta has t as `threshold`.
        """
        kernels = kernels_for("twobit", x)
        out = empty_bytes(packed_size(ctx.n), x)
        auto_threshold = threshold_for(x, residual, ctx.earlier + ctx.round) if self.params.threshold == "auto" else 0.0
        threshold, min_sent = self.thresholds(auto_threshold, ctx.dtype)
        kernels.quantise2(x, residual, threshold, min_sent, out)
        return Payload(out, {"threshold": threshold}), state

    def thresholds(self, suitable: float, dtype: np.dtype[Any]) -> tuple[float, float]:
        """Return the threshold t that a non-zero code decodes to, and the minimum magnitude that is sent.

        A fixed threshold is both. With `auto`, t is `suitable`, the result of `threshold_for`, limited to the range of
        `dtype`, and the minimum is t / 2.
        """
        if self.params.threshold != "auto":
            return self.params.threshold, self.params.threshold

        # `suitable` is 0 for an all-zero chunk, for which any threshold will do.
        threshold = min(suitable or 1.0, LARGEST_HALF if dtype == np.float16 else LARGEST)
        return threshold, threshold / 2

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Check a payload's size and threshold, and return its codes and threshold. Any bytes are valid codes."""
        data = payload_bytes(payload, packed_size(ctx.n), ctx)
        threshold = payload_number(payload, "threshold", ctx)
        if not SMALLEST <= threshold <= FLOAT32_MAX:
            allowed = f"{SMALLEST:.3g} to {FLOAT32_MAX:.3g}"
            raise payload_error(ctx, f"the payload's threshold is {threshold}, expected {allowed}")
        return Quanta(data, threshold)

    def add(self, opened: Opened, out: Array) -> None:
        """Decode one opened payload, and add it to `out`."""
        self.add_all([opened], out)

    def write(self, opened: Opened, out: Array) -> None:
        """Decode one opened payload, and overwrite `out` with it."""
        self.write_all([opened], out)

    def add_all(self, opened: Sequence[Opened], out: Array) -> None:
        """Add the payloads' sum to `out`. Codes with the same threshold are summed as integers first."""
        add_into(out, _sum, opened, True)

    def write_all(self, opened: Sequence[Opened], out: Array) -> None:
        """Overwrite `out` with the payloads' sum. Codes with the same threshold are summed as integers first."""
        write_into(out, _sum, opened, False)

    def share_sent(self, payload: Payload, ctx: Context) -> float:
        """Return the fraction of non-zero codes, estimated from the bytes, or from the meta's `count` if it has one.

        Codes that stay on a GPU come with that count.
        """
        return super().share_sent(payload, ctx) if "count" in payload.meta else share_of_codes(payload.data, ctx.n)

    def advice(self, threshold: float) -> str:
        """Return the advice to replace the current threshold by about `threshold`, or by `auto`."""
        return f"threshold is {self.params.threshold}: use about {threshold:.2g}, or the default 'auto'"

    def is_set_to(self, threshold: float) -> bool:
        """Return whether the threshold is `auto`, or within a factor of two of `threshold`."""
        return self.params.threshold == "auto" or threshold / 2 < self.params.threshold < 2 * threshold


def _sum(opened: Sequence[Quanta], add: bool, out: Array) -> None:
    """Write the sum of the decoded payloads to the float32 array `out`, or add it to `out` with `add`.

    For each threshold, in ascending order, the codes are summed as integers and multiplied once.
    """
    by_threshold: dict[float, list[Array]] = {}
    for codes, threshold in opened:
        by_threshold.setdefault(threshold, []).append(moved_to(out, codes))

    # A kernel call sums a limited number of payloads. Only the first call may overwrite `out`.
    decode2 = kernels_for("twobit", out).decode2
    for threshold in sorted(by_threshold):
        for start in range(0, len(by_threshold[threshold]), MAX_SUMMED_PAYLOADS):
            decode2(by_threshold[threshold][start : start + MAX_SUMMED_PAYLOADS], threshold, out, add)
            add = True


def threshold_for(x: Array, residual: Array | None = None, round: int = 0) -> float:
    """Return the automatic 2-bit threshold for `x + residual`, flat float32 arrays, or 0 if nothing would be sent.

    It is the power of two with which one push leaves the smallest error. It follows the elements that carry the
    gradient, however many zeros lie between them. (A multiple of the root mean square does not: the few rows of an
    embedding that a batch touches would be sent in dozens of small steps.) Powers of two make sums over workers exact.

    Large arrays are sampled. `round` is the number of the push, and decides which elements are sampled.
    """
    # Try a sample of cache lines first. A small array has no sample, and is read whole.
    kernels = kernels_for("twobit", x)
    line_indices = sampled_lines(x.size, round)
    if line_indices:
        lines = (
            _lines(x, line_indices) if residual is None else _lines(x, line_indices) + _lines(residual, line_indices)
        )
        threshold: float = kernels.best_threshold(lines.reshape(-1))
        if threshold:
            return threshold

    values = x if residual is None else x + residual
    if line_indices:  # The sample held nothing to send, so sample the non-zero elements instead.
        values = values[values != 0]
        values = values[:: max(1, values.size // SAMPLE)]
    return float(kernels.best_threshold(values))


def sampled_lines(n: int, round: int) -> range | None:
    """Return the indices of the cache lines that sample about `SAMPLE` of `n` elements, or None to read all.

    The result is None for up to twice `SAMPLE` elements.

    A line has `LINE` elements. `round` shifts the sample. The step between lines is odd, so that they do not follow a
    matrix's columns.
    """
    step = n // SAMPLE | 1
    return range(round % step, n // LINE, step) if n > 2 * SAMPLE else None


def _lines(x: Array, indices: range) -> Array:
    """Return a view of the cache lines of `x` with these `indices`, with the shape (lines, `LINE`)."""
    return x[: indices.stop * LINE].reshape(-1, LINE)[indices.start :: indices.step]
