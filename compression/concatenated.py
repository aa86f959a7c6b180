"""Encodes and sums a *bucket* of small float32 keys in one pass. The result is bit-identical to encoding key by key.

    bucket = BucketEncoder(encoders, params)
    prepared = bucket.prepare(np.concatenate(gradients), rounds)    # None: encode key by key instead
    payload = bucket.encode(prepared)
    total = sum_payloads([payload, ...], elements)                  # on a server, after `is_valid`

This covers uncompressed and `2bit` pushes, where the Python calls around a small key cost more than its encoding. A
bucket keeps no state between pushes. Residuals and statistics stay in each key's `KeyEncoder`, so a key may be in
another bucket, or alone, at its next push.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codec import Codec, Params
from kvstore.compression.codecs.twobit import SMALLEST, TwoBit
from kvstore.compression.encoder import KeyEncoder, PreparedGradient
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.payloads import shares_of_codes
from kvstore.compression.plugins import is_built_in
from kvstore.compression.registry import feedback_enabled, make_codec
from kvstore.compression.sent_share import SentShare, is_counted, is_watched, is_weighed
from kvstore.validation import FLOAT32_MAX

_SENT = attrgetter("sent")
_RAW = "none"
_TWO_BIT = "2bit"
_FLOAT32 = np.dtype(np.float32)
_WIRE_FLOAT32 = np.dtype("<f4")


class BucketPayload(msgspec.Struct, frozen=True, gc=False):
    """The encoded gradients of all keys of a bucket, in one buffer.

    Attributes:
        codec: "none" or "2bit".
        data: The keys' ordinary payloads, concatenated. A uint8 array at the sender, and any bytes-like object at the
            receiver.
        sizes: The size of each key's payload, in bytes.
        thresholds: For "2bit", the threshold of each key's payload. Empty for "none".
    """

    codec: str
    data: Any
    sizes: list[int]
    thresholds: list[float]


class PreparedBucket(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A bucket's gradients that `BucketEncoder.prepare` has validated, ready to be encoded together.

    Attributes:
        bucket: The encoder that validated them.
        flat: The keys' gradients, concatenated.
        rounds: The round number of each key's push.
        distinct_rounds: The same numbers without repeats. There is usually only one.
        bound: An upper bound on |gradient + residual| over all keys, or 0 if the keys have no residuals.
    """

    bucket: BucketEncoder
    flat: NDArray[np.float32]
    rounds: Sequence[int]
    distinct_rounds: set[int]
    bound: float

    def watched(self) -> Iterable[PreparedGradient]:
        """Return a `PreparedGradient` for each key, for `SentWatch.check`, or none if it ignores these rounds."""
        if not any(map(is_watched, self.distinct_rounds)):
            return ()
        codec = self.bucket.codec
        feedback = self.bucket.two_bit is not None
        return [
            PreparedGradient(
                encoder=encoder,
                flat=gradient,
                codec=codec if encoder.n > 1 else None,
                feedback=feedback,
                round=round,
                nonfinite=0,
                bound=self.bound,
            )
            for encoder, gradient, round in zip(self.bucket.encoders, self.gradients(), self.rounds, strict=True)
        ]

    def gradients(self) -> list[NDArray[np.float32]]:
        """Return each key's gradient as a view of `flat`."""
        flat = self.flat
        elements = self.bucket.elements
        return [flat[stop - n : stop] for n, stop in zip(elements, accumulate(elements), strict=True)]


def is_compressed(encoder: KeyEncoder, params: Params) -> bool:
    """Return whether a codec encodes this key's pushes once any warm-up is over.

    They are if the encoder chooses a codec for the first round after the warm-up, and that codec accepts the key's
    shape.
    """
    codec = encoder.codec_for(params, params.warmup_rounds + 1 - encoder.earlier)
    return codec is not None and codec.compresses(encoder.shape)


class BucketEncoder:
    """Encodes the gradients of several small keys in one pass, and updates their `KeyEncoder`s. Not thread-safe.

    Args:
        encoders: The encoders of at least one key. The keys have one chunk each, the same dtype, and the same
            `is_compressed`.
        params: The compression parameters, which all keys share.

    Attributes:
        elements: The number of elements of each key.
        codec: The codec of the keys with more than one element, even if it declines to compress them. None if there is
            no codec.
        two_bit: That codec, if it is `2bit`. Otherwise the keys are sent uncompressed, or not as a bucket.
        is_supported: Whether the dtype and the parameters allow encoding as a bucket. If not, `prepare` returns None.
    """

    def __init__(self, encoders: Sequence[KeyEncoder], params: Params) -> None:
        """Create the keys' shared codec, and work out `is_supported` and each key's payload size.

        The encoders are not changed, and unsupported settings raise no error.
        """
        self.encoders = encoders
        self.elements = [encoder.n for encoder in encoders]
        self._shape = (sum(self.elements),)

        # Keys with a single element have neither a codec nor momentum.
        has_arrays = max(self.elements) > 1
        self.codec = make_codec(params) if has_arrays and params.type != _RAW else None
        self.two_bit = self.codec if type(self.codec) is TwoBit else None
        self._warmup_rounds = 0 if self.codec is None else params.warmup_rounds

        # A bucket implements neither momentum nor the behavior of a subclass of `KeyEncoder`.
        self.is_supported = (
            encoders[0].dtype == _FLOAT32
            and not (has_arrays and params.momentum)
            and (self.codec is None or self._supports(self.codec))
            and set(map(type, encoders)) == {KeyEncoder}
        )
        self._sizes = _payload_sizes(_RAW if self.two_bit is None else _TWO_BIT, self.elements)

    def _supports(self, codec: Codec) -> bool:
        """Return whether the codec is `2bit` with error feedback, or sends these keys uncompressed and unchanged."""
        if codec is self.two_bit:
            return feedback_enabled(codec)
        changes_values = feedback_enabled(codec) or codec.largest_norm != math.inf
        is_plain = is_built_in(codec.params) and codec.unit == "chunk" and not changes_values
        return is_plain and not is_compressed(self.encoders[0], codec.params)

    def prepare(self, flat: NDArray[Any], rounds: Sequence[int]) -> PreparedBucket | None:
        """Validate the keys' gradients and state for `encode`, without changing anything.

        Args:
            flat: The concatenated gradients, in an array that the bucket may keep and send.
            rounds: The round number of each key's push, counted from 1.

        Returns:
            The validated gradients, or None if each key must go through `KeyEncoder.prepare` instead, as during warm-up
            or with NaN. That method also raises the errors for invalid values.
        """
        if not self.is_supported or type(flat) is not np.ndarray:
            return None
        if flat.dtype != _FLOAT32 or flat.shape != self._shape:
            return None
        if self._warmup_rounds and min(self._training_rounds(rounds)) <= self._warmup_rounds:
            return None

        # One bound serves all keys. If it is too loose to rule out an overflow, the keys' own encoders recompute it.
        bound = self._residual_bound()
        if self.codec is not None:
            bound += kernels_for("dense", flat).max_abs(flat)
        if not bound <= FLOAT32_MAX:  # This is also true for NaN.
            return None
        return PreparedBucket(self, flat, rounds, set(rounds), 0.0 if self.two_bit is None else bound)

    def _residual_bound(self) -> float:
        """Return an upper bound on the magnitude of all keys' residuals.

        Return infinity if a key has state that a bucket cannot handle: codec state, momentum, a residual on a device,
        or any residual if the codec is not `2bit`.
        """
        # Only `2bit` keeps residuals in a bucket, and only as NumPy arrays. No residual has the type None.
        residual_type = None if self.two_bit is None else np.ndarray
        bound = 0.0
        for encoder in self.encoders:
            if encoder._states or encoder.momentum is not None:
                return math.inf
            if encoder.residual is not None and type(encoder.residual) is not residual_type:
                return math.inf
            if encoder.bound > bound:
                bound = encoder.bound
        return bound

    def _training_rounds(self, rounds: Sequence[int]) -> list[int]:
        """Return each key's round number in the whole training, including the rounds before a loaded checkpoint."""
        return [encoder.earlier + round for encoder, round in zip(self.encoders, rounds, strict=True)]

    def encode(self, prepared: PreparedBucket) -> BucketPayload:
        """Encode all keys into one payload, and update their residuals and statistics as `KeyEncoder` would.

        Args:
            prepared: The result of this bucket's `prepare`. None of its keys may have been pushed since.
        """
        if self.two_bit is None:
            data = np.ascontiguousarray(prepared.flat, _WIRE_FLOAT32).view(np.uint8)
            payload = BucketPayload(_RAW, data, self._sizes, [])
        else:
            payload = self._quantise(prepared, self.two_bit)

        # Update the statistics of how much is sent, which only some rounds sample.
        count_shares(payload, self.elements, prepared.rounds, map(_SENT, self.encoders))
        if any(map(is_weighed, prepared.distinct_rounds)):
            for encoder, gradient, round in zip(self.encoders, prepared.gradients(), prepared.rounds, strict=True):
                encoder.sent.weigh(gradient, encoder.residual, round)
        return payload

    def _quantise(self, prepared: PreparedBucket, codec: TwoBit) -> BucketPayload:
        """Return the 2-bit payload of all keys, and update their residuals in place. Missing residuals start at 0.

        Each encoder's `bound` is set to that of `prepared`. With the threshold "auto", the kernel chooses one for each
        key.
        """
        residuals = []
        for encoder in self.encoders:
            if encoder.residual is None:
                encoder.residual = np.zeros(encoder.n, np.float32)
            encoder.bound = prepared.bound
            residuals.append(encoder.residual)

        # A threshold of 0 makes the kernel choose each key's threshold, for which it needs the round numbers.
        fixed_threshold = 0.0 if codec.params.threshold == "auto" else codec.params.threshold
        rounds = () if fixed_threshold else self._training_rounds(prepared.rounds)
        kernels = kernels_for("concatenated", prepared.flat)
        codes, thresholds = kernels.quantise_keys(prepared.flat, residuals, self.elements, fixed_threshold, rounds)
        return BucketPayload(_TWO_BIT, codes, self._sizes, thresholds)


def count_shares(
    payload: BucketPayload, elements: Sequence[int], rounds: Sequence[int], statistics: Iterable[SentShare]
) -> None:
    """Record in each key's `statistics` the fraction of its elements that a valid payload sends.

    Keys whose round is not sampled (`is_counted`) are skipped. An uncompressed key counts as fully sent.
    """
    if not any(map(is_counted, set(rounds))):
        return

    shares = [1.0] * len(elements)
    if payload.codec == _TWO_BIT:
        shares = shares_of_codes(np.frombuffer(payload.data, np.uint8), payload.sizes, elements)

    for sent, n, share, round in zip(statistics, elements, shares, rounds, strict=True):
        if is_counted(round) and n:
            sent.count_share(n, share, round)


def joined_payload(codec: str, frames: Sequence[Any], metas: Sequence[Mapping[str, Any]]) -> BucketPayload:
    """Concatenate the received payloads of single keys into a `BucketPayload`, which must still pass `is_valid`.

    For `2bit`, the thresholds come from `metas`, and a missing one becomes NaN.
    """
    thresholds = [meta.get("threshold", math.nan) for meta in metas] if codec == _TWO_BIT else []
    return BucketPayload(codec, b"".join(frames), [memoryview(frame).nbytes for frame in frames], thresholds)


def _payload_sizes(codec: str, elements: Sequence[int]) -> list[int]:
    """Return the size in bytes of each key's payload with the codec "none" (float32) or "2bit"."""
    if codec == _RAW:
        return [4 * n for n in elements]

    # A 4-byte word holds 16 codes. This inlines `packed_size`, to save a call for each key.
    return [(n + 15) // 16 * 4 for n in elements]


def is_valid(payload: BucketPayload, elements: Sequence[int]) -> bool:
    """Return whether a received payload is well formed for float32 keys of these sizes.

    This checks the codec's name, the sizes and the thresholds, so that `sum_payloads` cannot fail.
    """
    if payload.codec not in (_RAW, _TWO_BIT) or payload.sizes != _payload_sizes(payload.codec, elements):
        return False
    if len(payload.thresholds) != (len(elements) if payload.codec == _TWO_BIT else 0):
        return False

    try:
        data = memoryview(payload.data)
        in_range = all(SMALLEST <= threshold <= FLOAT32_MAX for threshold in set(payload.thresholds))
    except TypeError:  # The data is not bytes, or a threshold is not a number.
        return False
    return in_range and data.c_contiguous and data.nbytes == sum(payload.sizes)


def sum_payloads(payloads: Sequence[BucketPayload], elements: Sequence[int]) -> NDArray[np.float32]:
    """Decode and sum the workers' payloads of one bucket. Return the keys' sums, concatenated in a new array.

    The result is bit-identical to summing key by key.

    Args:
        payloads: At least one payload, in rank order. All have passed `is_valid`, and have the same codec.
        elements: The number of elements of each key.
    """
    if payloads[0].codec == _TWO_BIT:
        codes = [np.frombuffer(payload.data, np.uint8) for payload in payloads]
        thresholds = np.array([payload.thresholds for payload in payloads], np.float64)
        sums: NDArray[np.float32] = kernels_for("concatenated", thresholds).sum_keys(codes, thresholds, elements)
        return sums

    # Add in rank order. The first operation creates the result, so no received buffer is modified.
    first, *others = [np.frombuffer(payload.data, _WIRE_FLOAT32) for payload in payloads]
    with np.errstate(over="ignore", invalid="ignore"):
        total = first + others[0] if others else first.astype(np.float32)
        for values in others[1:]:
            total += values
    return total
