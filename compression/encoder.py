"""Encodes one key's gradients chunk after chunk at one worker: checks, error feedback, fallbacks to raw.

    prepared = [encoder.prepare(gradient, params, round) for ...]   # all keys of a call: changes nothing
    for push in prepared:
        for chunk in push.encoder.encode(push):                     # chunk i+1 is encoded while i is on the wire
            send(chunk)

A chunk travels raw, as gradient + residual in the key's dtype, and its residual becomes zero, where the policy
says so (`none`, small keys), where the key is a single number, during the warm-up rounds, where the encoding would not
be smaller than raw, and where it holds NaN or infinity under `on_nonfinite='propagate'`. A single number may be a loss
or a counter: it has no momentum either, so that its sums are exact. In a store, a chunk is also sent uncompressed if
its codec raises: to abort the round would cost all ranks their residuals.

Error feedback: p = gradient + residual; send C(p); residual = p - C(p) (Seide et al. 2014; Karimireddy et al. 2019,
arXiv:1901.09847). With `momentum` the gradient is replaced by u = m u + g first (momentum correction, Lin et al. 2018,
arXiv:1712.01887); u is kept here, so the optimizer needs none.

A codec of whole keys makes a single payload per key, and so does one whose buckets the chunks would cut (`buckets`).
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import msgspec
import numpy as np

from kvstore.compression.buckets import is_encoded_whole
from kvstore.compression.codec import (
    CHUNK_ELEMENTS,
    Array,
    Codec,
    Context,
    FusedFeedback,
    Params,
    Payload,
    chunk_length,
)
from kvstore.compression.codecs.none import NoneCodec
from kvstore.compression.conversions import as_float32, moved_to, norm, on_host, saturated
from kvstore.compression.copies import LazyDifference
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.threads import MOST, in_order, in_parallel
from kvstore.compression.plugins import checked
from kvstore.compression.registry import feedback_enabled, make_codec, wire_name
from kvstore.compression.sent_share import SentShare
from kvstore.errors import ArrayError, CheckpointError, ConfigError, NonFiniteError
from kvstore.shared_types import Key
from kvstore.validation import FLOAT32_MAX

log = logging.getLogger("kvstore")

_RAW = NoneCodec()
_TOGETHER = 2 * MOST  # chunks that are encoded before the first of them is handed on
_WHOLE = ("residual", "momentum")  # the saved arrays that cover the whole key
_STATE = re.compile(r"state/[^/]+/[0-9]{1,18}/[^/]+")  # all others: state/codec/chunk's offset/field


class EncodedChunk(msgspec.Struct, frozen=True, eq=False, gc=False):
    """One chunk, ready to be sent: elements `offset .. offset + n` of the flattened key.

    `decoder` is the codec that made the payload, and `codec` is its name.
    """

    index: int
    offset: int
    n: int
    decoder: Codec
    payload: Payload
    raw_nbytes: int
    whole: bool = False
    """Whether the payload covers a whole key that has several chunks."""

    @property
    def codec(self) -> str:
        return str(self.decoder.params.type)

    @property
    def wire_name(self) -> str:
        """The text from which another process builds the decoder."""
        return wire_name(self.decoder.params)

    @property
    def nbytes(self) -> int:
        """Bytes on the wire, header not counted."""
        return self.payload.nbytes

    def add_to(self, out: Array, encoder: KeyEncoder, rank: int = 0, round: int = 1) -> None:
        """Add the decoded chunk to its part of `out`, a flat array of the encoder's key. Raises PayloadError."""
        ctx = Context(encoder.key, self.n, self.index, self.offset, rank=rank, round=round, dtype=encoder.dtype)
        self.decoder.add(self.decoder.open(self.payload, ctx), out[self.offset : self.offset + self.n])


class EncodedOnDevice(msgspec.Struct, frozen=True, eq=False):
    """A key that `batched` has encoded on its device, of PyTorch or CuPy.

    payloads: the codec's name and the payload of each chunk. residual: the new one, on the device.
    samples: the `weighed_sample` of the gradient and of the residual, where they exist. seconds: its share of the time.
    """

    payloads: list[tuple[str, Payload]]
    residual: Array | None
    samples: list[Array]
    seconds: float


class Prepared(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A gradient that was found fit to be encoded, and how; made by `KeyEncoder.prepare`.

    flat: 1-d contiguous, the key's dtype; the caller's own memory where that was contiguous. Or a `LazyDifference`.
    codec: None where all of the key travels raw. feedback: the residual keeps what the codec leaves out.
    nonfinite: the number of elements that are not finite (only with on_nonfinite='propagate').
    bound: no element of gradient + residual, nor of the new momentum, is larger.
    momentum: the factor m of the momentum correction. clip: the factor, at most 1, that clips the gradient's norm.
    """

    encoder: KeyEncoder
    flat: Array
    codec: Codec | None
    feedback: bool
    round: int
    nonfinite: int
    bound: float
    momentum: float = 0.0
    clip: float = 1.0
    done: EncodedOnDevice | None = None

    @property
    def whole_bytes(self) -> int:
        """The most bytes that a key encoded whole takes."""
        encoder = self.encoder
        raw = self.encoder.n * self.encoder.dtype.itemsize
        return raw if self.codec is None else min(self.codec.key_bytes(encoder.shape, encoder.dtype), raw)

    @property
    def parts(self) -> int:
        """How many chunks `encode` makes."""
        return 1 if self.encoder.encodes_whole(self.codec) else len(self.encoder.chunk_starts)


class KeyEncoder:
    """What one worker keeps for one key: the residual, the momentum, and the state of the codec.

    residual, momentum: float32 arrays of the whole key, on the gradients' device; None where there is nothing to keep.
    raw_on_error: the receiver takes any chunk uncompressed, so an exception of the codec need not fail the push.
    A key of another shape gets a new encoder. Not for use by several threads at once.
    """

    def __init__(
        self,
        key: Key,
        n: int,
        dtype: np.dtype[Any],
        *,
        rank: int = 0,
        place: int = 0,
        chunk_elements: int = CHUNK_ELEMENTS,
        shape: tuple[int, ...] | None = None,
        raw_on_error: bool = False,
    ) -> None:
        self.key = key
        self.shape = (n,) if shape is None else shape
        self.n = n
        self.dtype = np.dtype(dtype)
        self.rank = rank
        self.place = place  # the number of this device among those that push the key; it varies the random numbers
        self.chunk_elements = chunk_length(n, chunk_elements)
        self.chunk_starts = range(0, max(n, 1), self.chunk_elements)  # an empty key has one empty chunk
        self.residual: Array | None = None
        self.momentum: Array | None = None
        self.bound = 0.0
        """No element of residual or momentum is larger. This rules out an overflow without reading them."""
        self.sent = SentShare()
        self.earlier = 0
        """Added to `round`, it gives the push's number in the whole training. A `load` may make it negative."""
        self._states: dict[int, Mapping[str, Any]] = {}  # the codec's state, by the chunk's offset
        self._states_of = ""  # the type of the codec that they belong to
        self._raw_on_error = raw_on_error
        self._has_warned = False

    def prepare(self, gradient: Array, params: Params, round: int = 1) -> Prepared:
        """Check a gradient against the key and the policy. Reads it once; changes nothing.

        Args:
            gradient: any shape, stride and order with the key's number of elements and dtype.
            params: from `CompressionPolicy.params_for`.
            round: number of this push of the key, the first being 1.

        Raises:
            ArrayError: another dtype or number of elements.
            NonFiniteError: NaN or infinity (also: a float64 or a sum with the residual too large for float32).
        """
        flat = self._flat(gradient)
        codec = self.codec_for(params, round)
        momentum = params.momentum if self.n > 1 else 0.0
        if isinstance(flat, LazyDifference):
            if self._keeps_nothing(codec, momentum) and math.isfinite(flat.norm):
                return Prepared(self, flat, codec, False, round, 0, flat.norm)
            flat = flat[:]
        if codec is None and not momentum:
            return Prepared(self, flat, None, False, round, 0, 0.0)
        clip = self._clip(codec, flat)
        bound, count = self._largest(flat, momentum)
        if count and params.on_nonfinite == "refuse":
            text = (
                f"key {self.key!r}, rank {self.rank}: {count} of {self.n} elements of the gradient are NaN or infinite "
                f"as float32; nothing was sent. Push finite values, or set on_nonfinite='propagate'"
            )
            raise NonFiniteError(text, key=self.key, rank=self.rank, count=count)
        if count and self.encodes_whole(codec):
            codec = None
        feedback = codec is not None and feedback_enabled(codec)
        return Prepared(self, flat, codec, feedback, round, count, bound, momentum, clip)

    def _keeps_nothing(self, codec: Codec | None, momentum: float) -> bool:
        """Return whether chunks are encoded as they are, without residual, momentum or clipping."""
        plain = codec is None or (not feedback_enabled(codec) and codec.largest_norm == math.inf)
        return plain and not momentum and self.residual is None

    def codec_for(self, params: Params, round: int) -> Codec | None:
        """Return the codec of a push; None if the whole key is sent uncompressed."""
        if params.type == "none" or self.earlier + round <= params.warmup_rounds or self.n <= 1:
            return None
        codec = make_codec(params)
        grows = codec.unit == "key" and codec.key_bytes(self.shape, self.dtype) > self.n * self.dtype.itemsize
        return None if grows else codec

    def encodes_whole(self, codec: Codec | None) -> bool:
        """Return whether a push with this codec is one payload, whatever the number of chunks."""
        return codec is not None and is_encoded_whole(codec, self.n, self.chunk_elements)

    def contexts(self, codec: Codec | None, round: int) -> list[Context]:
        """Return the context of each chunk of a push."""
        length = self.n if self.encodes_whole(codec) else self.chunk_elements
        starts = range(0, max(self.n, 1), length)
        return [self._context(codec, round, index, at, min(length, self.n - at)) for index, at in enumerate(starts)]

    def _context(self, codec: Codec | None, round: int, chunk: int, offset: int, n: int) -> Context:
        rank = self.rank + self.place
        seed = 0 if codec is None else codec.params.seed
        return Context(self.key, n, chunk, offset, rank, round, seed, self.dtype, self.shape, self.earlier)

    def encode(self, prepared: Prepared) -> Iterator[EncodedChunk]:
        """Encode chunk after chunk, in order, into memory of its own.

        Args:
            prepared: from `prepare` of this encoder, with no other `encode` in between.
        """
        done = prepared.done
        self._commit(prepared)
        contexts = self.contexts(prepared.codec, prepared.round)
        payloads = self._encode_chunks(prepared, contexts) if done is None else enumerate(done.payloads)
        for index, (name, payload) in payloads:
            yield self._counted(prepared, contexts[index], name, payload)
        if done is None:
            self._finish(prepared)
        elif done.samples:
            self.sent.weigh_samples(*done.samples)

    def encode_single(self, prepared: Prepared) -> EncodedChunk:
        """As `encode`, for a NumPy array of one chunk. Generators would take longer than a small key's kernels."""
        self._commit(prepared)
        ctx = self._context(prepared.codec, prepared.round, 0, 0, self.n)
        chunk = self._counted(prepared, ctx, *self._encode_chunk(prepared, ctx))
        self._finish(prepared)
        return chunk

    def _counted(self, prepared: Prepared, ctx: Context, name: str, payload: Payload) -> EncodedChunk:
        decoder = _RAW if prepared.codec is None or name == "none" else prepared.codec
        self.sent.count(decoder, payload, ctx)
        raw_nbytes = ctx.n * self.dtype.itemsize
        whole = ctx.n > self.chunk_elements
        return EncodedChunk(ctx.chunk, ctx.offset, ctx.n, decoder, payload, raw_nbytes, whole)

    def _finish(self, prepared: Prepared) -> None:
        if not prepared.feedback:
            self.residual = None  # all of it was sent
        elif not isinstance(prepared.codec, FusedFeedback):  # its error may exceed its input, and so the bound
            self.bound = max(self.bound, kernels_for("dense", self.residual).max_abs(self.residual))
        self.sent.weigh(prepared.flat, self.residual, prepared.round)

    def _encode_chunks(self, prepared: Prepared, contexts: list[Context]) -> Iterator[tuple[int, tuple[str, Payload]]]:
        """Yield each chunk's index, codec and payload. Before an error, yield all that the state counts as sent."""
        on_cores = prepared.codec is not None and isinstance(prepared.flat, np.ndarray | LazyDifference)
        run, step = (in_parallel, _TOGETHER) if on_cores else (in_order, 1)
        encoded: dict[int, tuple[str, Payload]] = {}

        def encode(ctx: Context) -> None:
            encoded[ctx.chunk] = self._encode_chunk(prepared, ctx)

        for start in range(0, len(contexts), step):
            try:
                run([partial(encode, ctx) for ctx in contexts[start : start + step]])
            except BaseException:
                yield from sorted(encoded.items())
                raise
            yield from sorted(encoded.items())
            encoded.clear()

    def reset(self) -> None:
        """Forget everything unsent, the momentum and the codec's state: the value was overwritten."""
        self.forget_unsent()
        self.forget_codec()

    def forget_unsent(self) -> None:
        """Forget the residual and the momentum; the codec's state stays, which servers may count on."""
        self.residual = None
        self.momentum = None
        self.bound = 0.0

    def forget_codec(self) -> None:
        """Forget the codec's state; residual and momentum stay."""
        self._states.clear()

    def state(self) -> dict[str, Array]:
        """Return what `save` keeps, as host arrays by name. It is empty if nothing is unsent."""
        parts = {"residual": self.residual, "momentum": self.momentum}
        on_the_host = {name: on_host(values) for name, values in parts.items() if values is not None}
        saved = {name: np.array(values) for name, values in on_the_host.items() if values.any()}
        for start, state in self._states.items():
            saved |= {f"state/{self._states_of}/{start}/{name}": on_host(value) for name, value in state.items()}
        return saved

    def load_state(self, saved: Mapping[str, Array]) -> None:
        """Replace everything by what `state` returned; CheckpointError, and nothing is changed, if it does not fit."""
        for name, values in saved.items():
            if name in _WHOLE and (values.size != self.n or not np.isfinite(values).all()):
                text = (
                    f"key {self.key!r}: the saved {name} must have {self.n} elements, all finite; it has {values.size} "
                    "elements"
                )
                raise CheckpointError(text, key=self.key)
            if name not in _WHOLE and not _STATE.fullmatch(name):
                raise CheckpointError(f"key {self.key!r}: unknown entry {name!r} in the codec state", key=self.key)
        self.reset()
        arrays = {name: np.array(saved[name], np.float32).reshape(-1) for name in _WHOLE if name in saved}
        self.residual, self.momentum = map(arrays.get, _WHOLE)
        self.bound = max((float(np.abs(array).max(initial=0)) for array in arrays.values()), default=0.0)
        for name, value in saved.items():
            if name.startswith("state/"):
                _, self._states_of, start, field = name.split("/", 3)
                self._states[int(start)] = {**self._states.get(int(start), {}), field: np.array(value)}

    def _flat(self, gradient: Array) -> Array:
        if type(gradient) is np.ndarray and gradient.size == self.n and gradient.dtype == self.dtype:
            return gradient.ravel()
        if gradient.size != self.n or gradient.dtype.newbyteorder("=") != self.dtype:
            text = (
                f"key {self.key!r}: got {gradient.size} elements of {gradient.dtype}, but the key has {self.n} of "
                f"{self.dtype}"
            )
            raise ArrayError(text, key=self.key, rank=self.rank)
        if isinstance(gradient, LazyDifference):
            return gradient
        return gradient.reshape(-1).astype(self.dtype, order="C", copy=False)

    def _clip(self, codec: Codec | None, flat: Array) -> float:
        """Return the factor that limits the gradient's norm to what the codec asks for."""
        limit = math.inf if codec is None else codec.largest_norm
        size = 0.0 if limit == math.inf else norm(flat, self.chunk_elements)
        return limit / size if limit < size < math.inf else 1.0  # a non-finite gradient is not clipped

    def _largest(self, flat: Array, momentum: float) -> tuple[float, int]:
        """A bound on |momentum * u + gradient + residual|, and how many of its elements are not finite as float32."""
        max_abs = kernels_for("dense", flat).max_abs
        if self.dtype == np.float32:
            largest = max_abs(flat)
        else:  # converted piece by piece
            pieces = [max_abs(as_float32(flat[start : start + self.chunk_elements])) for start in self.chunk_starts]
            largest = math.nan if any(map(math.isnan, pieces)) else max(pieces)
        bound = float(largest) + self.bound * (1 + momentum)  # self.bound covers both the residual and u
        if bound <= FLOAT32_MAX:  # False for NaN
            return bound, 0
        total = self._total(flat, momentum, slice(None))  # the bound may be far too large: count exactly
        finite = np.isfinite(total)
        return float(np.abs(np.where(finite, total, 0)).max()), int(self.n - finite.sum())

    def _total(self, flat: Array, momentum: float, part: slice) -> Array:
        """momentum * u + gradient + residual of some elements, as float32; nothing is changed."""
        total = as_float32(flat[part])
        with np.errstate(over="ignore", invalid="ignore"):
            if momentum and self.momentum is not None:
                total = self._on_device_of(flat, self.momentum)[part] * np.float32(momentum) + total
            return total if self.residual is None else total + self._on_device_of(flat, self.residual)[part]

    def _on_device_of(self, flat: Array, array: Array | None) -> Array:
        """Return the residual or the momentum on the gradient's device; zeros if there is none yet."""
        return np.zeros_like(flat, np.float32) if array is None else moved_to(flat, array)

    def _commit(self, prepared: Prepared) -> None:
        """Make residual, momentum and the codec's state ready for a push that can no longer be refused."""
        name = "" if prepared.codec is None else prepared.codec.params.type
        if name != self._states_of:
            self._states.clear()  # they belong to the previous codec; residual and momentum are kept
        self._states_of = name
        if prepared.done is not None:
            self.residual = prepared.done.residual
        elif prepared.feedback or self.residual is not None:
            self.residual = self._on_device_of(prepared.flat, self.residual)
            if prepared.codec is not None and prepared.codec.residual_decay != 1:
                self.residual *= np.float32(prepared.codec.residual_decay)
        self.momentum = self._on_device_of(prepared.flat, self.momentum) if prepared.momentum else None
        self.bound = prepared.bound

    def _encode_chunk(self, prepared: Prepared, ctx: Context) -> tuple[str, Payload]:
        """Encode one chunk in the first of these ways that applies.

        it does not get smaller, or is not finite    raw: gradient + residual, and the residual is 0
        the codec raises, with `raw_on_error`        the same
        feedback, as a part of the codec's pass      `encode_feedback` updates the residual
        feedback, by the general rule                `encode`; the residual is what was left out
        no feedback                                  `encode`; a residual left by an earlier codec is sent along
        """
        codec = prepared.codec
        part = slice(ctx.offset, ctx.offset + ctx.n)
        x = prepared.flat
        residual = self.residual
        if ctx.n < self.n or type(x) is not np.ndarray:
            x = x[part]
            residual = None if residual is None else residual[part]
        total = self._total(prepared.flat, prepared.momentum, part) if prepared.nonfinite else None
        finite = total is None or math.isfinite(kernels_for("dense", total).max_abs(total))
        if finite and prepared.clip != 1:
            x = as_float32(x) * np.float32(prepared.clip)
        if finite and self.momentum is not None:
            u = self.momentum[part]
            u *= np.float32(prepared.momentum)
            u += as_float32(x)
            x = u
        if codec is None or not finite or not self._fits(prepared, codec, ctx.n):
            return self._raw(x, residual, ctx)
        try:
            return self._compressed(prepared, codec, x, residual, ctx)
        except Exception as error:
            # Raw values cannot take the place of an increment, and those of a whole key may not fit into a message.
            has_raw_form = not codec.accumulates and ctx.n <= self.chunk_elements
            if isinstance(error, ConfigError) or not (self._raw_on_error and has_raw_form):
                raise
            if not self._has_warned:
                self._has_warned = True
                text = "key %r, rank %d: the codec %s raised %s. Chunks on which it fails are sent uncompressed"
                log.warning(text, self.key, self.rank, codec.params.type, repr(error))
        return self._raw(x, residual, ctx)  # outside the handler, whose traceback holds the codec's memory

    def _compressed(
        self, prepared: Prepared, codec: Codec, x: Array, residual: Array | None, ctx: Context
    ) -> tuple[str, Payload]:
        part = slice(ctx.offset, ctx.offset + ctx.n)
        gradient = x
        if x.dtype != np.float32:
            gradient = kernels_for("outer", x).widen(x) if isinstance(x, np.ndarray) else as_float32(x)
        state = self._states.get(ctx.offset)
        if prepared.feedback and isinstance(codec, FusedFeedback):
            payload, state = codec.encode_feedback(gradient, residual, state, ctx)
            payload = checked(codec, payload, ctx)
        else:
            p = gradient if residual is None else gradient + residual
            payload, state = codec.encode(p, state, ctx)
            payload = checked(codec, payload, ctx)
            if payload.nbytes >= ctx.n * self.dtype.itemsize:
                return self._raw(x, residual, ctx)
            if prepared.feedback:
                sent = np.zeros_like(p)
                codec.add(codec.open(payload, ctx), sent)
                np.subtract(p, sent, out=residual)
                if self.momentum is not None and codec.masks_momentum:
                    self.momentum[part][sent != 0] = 0
            elif residual is not None:
                residual[:] = 0
        if state is not None:
            self._states[ctx.offset] = state
        is_on_host = type(payload.data) is np.ndarray
        return codec.params.type, payload if is_on_host else Payload(on_host(payload.data), payload.meta)

    def _fits(self, prepared: Prepared, codec: Codec, n: int) -> bool:
        """Return False if n elements must travel raw, because the codec declines the key or might not make it smaller.

        The size matters only where encoding changes state and cannot be taken back. Elsewhere the payload's decides.
        """
        if not codec.compresses(self.shape):
            return False
        final = codec.accumulates or (prepared.feedback and isinstance(codec, FusedFeedback))
        return not final or codec.max_bytes(n, self.dtype) < n * self.dtype.itemsize

    def _raw(self, x: Array, residual: Array | None, ctx: Context) -> tuple[str, Payload]:
        """Send x + residual in the key's dtype; nothing stays unsent."""
        if residual is not None:
            with np.errstate(over="ignore", invalid="ignore"):
                x = saturated((x if self.dtype == np.float64 else as_float32(x)) + residual, self.dtype)
            residual[:] = 0
        elif x.dtype != self.dtype:
            x = saturated(x, self.dtype)
        else:
            x = x.copy()
        payload, _ = _RAW.encode(on_host(x), None, ctx)
        return _RAW.params.type, payload
