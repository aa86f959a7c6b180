"""The codecs that send the largest elements of a chunk with their indices: `topk`, `dgc` and `ef21`.

Selection is exact, and ties go to the lowest index. Zeros are never sent, so a chunk of zeros takes no bytes and
decodes to exact zeros. Values may be sent in half precision (`value_dtype`).

- `topk` (Aji and Heafield, "Sparse communication for distributed gradient descent", EMNLP 2017; Stich et al.,
  arXiv:1809.07599, definition 2.1): the other elements, and the rounding error of half precision, stay in the residual
  of error feedback. The error is at most 1 - k / n of the squared norm.
- `dgc` (Lin et al. 2018, arXiv:1712.01887) sends the largest elements of the accumulated gradient. The encoder does
  three of the paper's four parts: momentum correction (section 3.2: u = m u + g, v = v + u, where v is the residual),
  momentum factor masking (u = 0 for the elements that were sent) and local clipping. The codec requests them through
  `momentum`, `masks_momentum` and `largest_norm`. The fourth, warm-up (section 3.3), is `ratio_at`. The optimizer on
  the servers must have no momentum of its own.
- `ef21` (Richtarik et al. 2021, arXiv:2106.05203) sends the largest changes of the gradient. Worker i keeps g_i, the
  servers' estimate of its gradient, and sends c = top(gradient - g_i); then g_i = g_i + c. The servers keep the sum of
  all g_i, add each round's increments to it, and use the sum as the round's gradient. That is another kind of error
  feedback, so the encoder adds none. The sum and the g_i must match: both start from zero at `init`, `broadcast` and a
  change to this codec, and both are saved in checkpoints.

Bytes: the values, little endian, then the gaps between their indices (see `pack_gaps`; about 1.1 bytes each at 1 %).
Meta: count, value (the dtype). The decoder checks every index.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import Annotated, Any, Literal, NamedTuple

import ml_dtypes
import msgspec
import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codec import (
    Array,
    Codec,
    Context,
    FusedFeedback,
    Opened,
    Params,
    Payload,
    Scaled,
    State,
    parameter_error,
)
from kvstore.compression.conversions import moved_to, on_host, saturated
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.reference.dense import LARGEST
from kvstore.compression.kernels.reference.sparse import Indices, gaps_of, indices_of
from kvstore.compression.payloads import add_into, payload_bytes, payload_choice, payload_error, payload_integer

VALUE_DTYPES: dict[str, np.dtype[Any]] = {
    "float32": np.dtype("<f4"),
    "float16": np.dtype("<f2"),
    "bfloat16": np.dtype(ml_dtypes.bfloat16),
}

_STAGE = 0.25
"""The factor by which each stage of dgc's warm-up reduces the share sent (75 %, 93.75 %, 98.4 %, 99.6 % omitted)."""


class SparseElements(NamedTuple):
    """The elements that a sparse payload carries: their decoded float32 values and their indices."""

    values: Array
    indices: Array


class SparseParams(Params, frozen=True):
    """The parameters that the sparse codecs share.

    Attributes:
        ratio: The fraction of each chunk's elements that is sent, but at least one element.
        value_dtype: The dtype in which the values are sent.
    """

    ratio: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.1
    value_dtype: Literal["float32", "float16", "bfloat16"] = "float32"


class SparseCodec(Codec):
    """The base class of the codecs that send selected elements. A subclass handles the elements that are not sent."""

    params: SparseParams

    def __init__(self, params: Params | None = None) -> None:
        """Store the parameters, and set `most_sent` to their `ratio`."""
        super().__init__(params)
        self.most_sent = self.params.ratio
        """The largest fraction of the elements that any round sends."""

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the size of the values and index gaps of the fraction `most_sent` of `n` elements, at worst."""
        count = count_of(n, self.most_sent)
        return count * VALUE_DTYPES[self.params.value_dtype].itemsize + max_gap_bytes(count, n)

    def send_largest(self, x: Array, ratio: float) -> tuple[Payload, SparseElements]:
        """Encode the fraction `ratio` of `x` with the largest magnitudes, as values followed by index gaps.

        Zeros are never sent, so there may be fewer elements. The values are rounded to `value_dtype`.

        Return the payload, in host memory, and the elements that it decodes to.
        """
        indices = kernels_for("sparse", x).select_largest(x, count_of(x.size, ratio))
        payload, sent = self.payload_of(x[indices], {"count": int(indices.size)})
        gaps = pack_gaps(on_host(indices), x.size)
        return Payload(np.concatenate([payload.data, gaps]), payload.meta), SparseElements(sent, indices)

    def payload_of(self, values: Array, meta: dict[str, int | float | str]) -> tuple[Payload, Array]:
        """Round `values` to `value_dtype`, and return their payload and the rounded values as float32.

        The payload has no indices, and its meta is `meta` plus the dtype's name. The rounded values are on the device
        of `values`.
        """
        name = self.params.value_dtype
        rounded = saturated(on_host(values), VALUE_DTYPES[name])
        payload = Payload(rounded.view(np.uint8), {**meta, "value": name})
        return payload, moved_to(values, rounded.astype(np.float32))

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return its finite values and ascending indices, in host memory."""
        values, gaps = open_values(payload, ctx)
        return SparseElements(values, open_indices(gaps, values.size, ctx))

    def add(self, opened: Opened, out: Array) -> None:
        """Add an opened payload's values to `out` at their indices. The other elements are unchanged."""
        add_into(out, scatter_add, *opened)


def scatter_add(values: Array, indices: Array, out: Array) -> None:
    """Add `values` to `out` at `indices`, in place. No index may occur twice."""
    with np.errstate(over="ignore", invalid="ignore"):
        if isinstance(out, np.ndarray):
            np.add.at(out, indices, values)  # One pass, as fast as a compiled loop.
        else:
            out[indices] += values


def open_values(payload: Payload, ctx: Context) -> tuple[Array, Array]:
    """Return the values at the start of a sparse payload as float32, and the bytes that follow them.

    Raises PayloadError if the meta is invalid, the payload is too short, or a value is not finite.
    """
    count = payload_integer(payload, "count", 0, ctx.n, ctx)
    dtype = VALUE_DTYPES[payload_choice(payload, "value", VALUE_DTYPES, ctx)]
    value_bytes = count * dtype.itemsize

    # Any size is accepted that is at least that of the values.
    data = payload_bytes(payload, max(value_bytes, payload.nbytes), ctx)
    values = data[:value_bytes].view(dtype).astype(np.float32, copy=False)
    if not np.isfinite(values).all():
        raise payload_error(ctx, "the payload contains infinity or NaN")
    return values, data[value_bytes:]


def open_indices(gaps: NDArray[np.uint8], count: int, ctx: Context) -> Indices:
    """Unpack a payload's index gaps. Raise PayloadError unless they give exactly `count` indices below `ctx.n`."""
    indices = unpack_gaps(gaps, count, ctx.n)
    if indices is None:
        raise payload_error(ctx, f"the payload's indices are not {count} ascending numbers below {ctx.n}")
    return indices


def count_of(n: int, ratio: float) -> int:
    """Return how many of `n` elements are sent: `ratio * n`, rounded, but at least one unless `n` is 0."""
    return min(n, max(1, round(ratio * n)))


def pack_gaps(indices: Indices, n: int) -> NDArray[np.uint8]:
    """Encode ascending indices below `n` as the gaps between them (see `gaps_of`), and return the bytes.

    A gap takes one byte, or two if the indices are few (`_gap_dtype`).
    """
    dtype = _gap_dtype(indices.size, n)
    return gaps_of(indices, np.iinfo(dtype).max).astype(dtype).view(np.uint8)


def unpack_gaps(data: NDArray[np.uint8], count: int, n: int) -> Indices | None:
    """Decode a result of `pack_gaps`. Return None unless it holds exactly `count` indices, all below `n`."""
    dtype = _gap_dtype(count, n)
    indices = None if data.size % dtype.itemsize else indices_of(data.view(dtype), np.iinfo(dtype).max)

    # The indices ascend, so only the last one can be too large.
    return indices if indices is not None and indices.size == count and (indices[-1:] < n).all() else None


def max_gap_bytes(count: int, n: int) -> int:
    """Return the maximum size in bytes of `pack_gaps` for `count` indices below `n`, including escape codes."""
    dtype = _gap_dtype(count, n)
    return (count + n // int(np.iinfo(dtype).max)) * dtype.itemsize


def _gap_dtype(count: int, n: int) -> np.dtype[Any]:
    """Return the dtype of the gaps: uint8, or uint16 if the mean gap `n / count` is 300 or more.

    For such long gaps, the escape codes of one byte would cost more than a second byte.
    """
    return np.dtype(np.uint8 if n < 300 * count else "<u2")


class TopKParams(SparseParams, frozen=True, tag="topk"):
    """The parameters of the `topk` codec, which are those of `SparseParams`."""


class FusedSparse(SparseCodec, FusedFeedback):
    """A sparse codec that subtracts the sent elements from the residual itself, without decoding its payload."""

    @abstractmethod
    def send(self, x: Array, ctx: Context) -> tuple[Payload, SparseElements]:
        """Select elements of `x`, and return their payload and the values and indices that it decodes to."""

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode the elements that `send` selects, without error feedback. The state is unchanged."""
        return self.send(x, ctx)[0], state

    def encode_feedback(self, x: Array, residual: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Add `x` to the residual, encode the elements that `send` selects from it, and subtract those, in place.

        If `send` raises, `x` is subtracted again.
        """
        residual += x
        try:
            payload, sent = self.send(residual, ctx)
        except Exception:
            residual -= x
            raise
        residual[sent.indices] -= sent.values
        return payload, state


class TopK(FusedSparse):
    """The largest elements with their indices; the others wait in the residual."""

    params_type = TopKParams
    feedback = True

    def send(self, x: Array, ctx: Context) -> tuple[Payload, SparseElements]:
        """Encode the fraction `ratio` of the elements with the largest magnitudes."""
        return self.send_largest(x, self.params.ratio)


class DgcParams(SparseParams, frozen=True, tag="dgc"):
    """The parameters of the `dgc` codec. The defaults are the paper's.

    Attributes:
        ratio: The fraction of the elements that is sent after the warm-up.
        momentum: The factor of the momentum correction.
        clip: The largest L2 norm of one worker's gradient of a key, before the momentum. 0 disables clipping. For N
            workers, the paper takes the norm for one machine times N ** -0.5.
        warmup_stages: The number of initial stages, which send 1/4, 1/16, ... of the elements.
        stage_rounds: The number of rounds in each stage, normally those of one epoch.
    """

    ratio: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.001
    momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.9
    clip: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    warmup_stages: Annotated[int, msgspec.Meta(ge=0, le=16)] = 4
    stage_rounds: Annotated[int, msgspec.Meta(ge=1)] = 100


class Dgc(SparseCodec, Scaled):
    """Deep gradient compression: the largest elements after momentum correction, with warm-up."""

    params_type = DgcParams
    params: DgcParams
    masks_momentum = True
    feedback = True
    usual_shares = 0.01, 1.0  # Here this is the share of the gradient's norm that clipping leaves.

    def __init__(self, params: Params | None = None) -> None:
        """Set `most_sent` to the first round's share, and `largest_norm` to `clip`, or to infinity if that is 0."""
        super().__init__(params)
        self.most_sent = max(self.ratio_at(1), self.params.ratio)
        self.largest_norm = self.params.clip or math.inf

    def ratio_at(self, round: int) -> float:
        """Return the fraction of the elements that is sent in a round, counted from 1.

        It is 1/4, 1/16, ... during the warm-up stages, and never below `ratio`. The stages begin after the uncompressed
        `warmup_rounds`.
        """
        stage = max(0, round - 1 - self.params.warmup_rounds) // self.params.stage_rounds
        return max(self.params.ratio, _STAGE ** (stage + 1)) if stage < self.params.warmup_stages else self.params.ratio

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode the largest elements of `x`, as many as `ratio_at` gives for this round. The state is unchanged."""
        return self.send_largest(x, self.ratio_at(ctx.earlier + ctx.round))[0], state

    def advice(self, threshold: float) -> str:
        """Return the advice to raise `clip` or to disable clipping. `threshold` is ignored."""
        return (
            f"clip is {self.params.clip:g}, far below the gradient's l2 norm: increase it, or set it to 0 to disable "
            "clipping"
        )


class Ef21Params(SparseParams, frozen=True, tag="ef21"):
    """The parameters of the `ef21` codec, which are those of `SparseParams`."""

    def __post_init__(self) -> None:
        """Raise ParameterError for `on_nonfinite='propagate'` and for `error_feedback='on'`."""
        super().__post_init__()
        if self.on_nonfinite == "propagate":
            raise parameter_error(
                "on_nonfinite", "propagate", "refuse with ef21, because NaN would remain in the servers' sum"
            )
        if self.error_feedback == "on":
            raise parameter_error("error_feedback", "on", "auto or off with ef21, which has its own error feedback")


class Ef21(SparseCodec):
    """The largest elements of the gradient's change; the servers keep the sum of all that was sent."""

    params_type = Ef21Params
    accumulates = True

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode the largest elements of `x - sent`, and return the payload and the updated state.

        `state["sent"]` is the sum of all increments so far, and is updated in place. Without a state, it starts as
        zeros.
        """
        sent = np.zeros_like(x) if state is None else moved_to(x, state["sent"])
        with np.errstate(over="ignore"):
            change = (x - sent).clip(-LARGEST, LARGEST)
        payload, increment = self.send_largest(change, self.params.ratio)
        sent[increment.indices] += increment.values
        return payload, {"sent": sent}
