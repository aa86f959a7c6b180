"""Encodes one key's gradients at one worker, chunk by chunk, with validation and error feedback.

    prepared = [encoder.prepare(gradient, params, round) for ...]   # all keys of a call: changes nothing
    for push in prepared:
        for chunk in push.encoder.encode(push):                     # chunk i+1 is encoded while i is on the wire
            send(chunk)

Some chunks are sent uncompressed, as gradient + residual in the key's dtype, and their residual becomes zero:

- The policy says so (`none`, small keys), or the key is in its warm-up rounds.
- The key has a single element. It may be a loss or a counter, so it has no momentum either, and its sums are exact.
- The payload would not be smaller than the uncompressed chunk.
- The chunk contains NaN or infinity, with `on_nonfinite='propagate'`.
- In a store, the codec raises an exception. Aborting the round instead would cost all ranks their residuals.

Error feedback: p = gradient + residual; send C(p); residual = p - C(p) (Seide et al. 2014; Karimireddy et al. 2019,
arXiv:1901.09847). With `momentum`, the gradient is first replaced by u = m u + g (momentum correction, Lin et al. 2018,
arXiv:1712.01887). The encoder keeps u, so the optimizer needs no momentum.

A codec whose unit is the key makes a single payload per key. So does a codec whose buckets the chunks would cut (see
`buckets`).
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
from kvstore.compression.kernels.threads import MAX_DEFAULT_THREADS, in_order, in_parallel
from kvstore.compression.plugins import is_built_in, normalize_payload
from kvstore.compression.registry import feedback_enabled, make_codec, wire_name
from kvstore.compression.sent_share import SentShare
from kvstore.errors import ArrayError, CheckpointError, ConfigError, NonFiniteError
from kvstore.shared_types import Key
from kvstore.validation import FLOAT32_MAX

log = logging.getLogger("kvstore")

_RAW = NoneCodec()
_PARALLEL_CHUNKS = 2 * MAX_DEFAULT_THREADS
"""The number of chunks that are encoded in parallel before the first of them is yielded."""
_WHOLE = ("residual", "momentum")
"""The names of the saved arrays that cover the whole key."""
_STATE = re.compile(r"state/[^/]+/[0-9]{1,18}/[^/]+")
"""Matches the names of all other saved arrays: state/<codec>/<chunk's offset>/<field>."""


class EncodedChunk(msgspec.Struct, frozen=True, eq=False, gc=False):
    """One encoded chunk, ready to be sent: elements `offset .. offset + n` of the flattened key.

    `decoder` is the codec that made the payload, and `codec` is its name. `raw_nbytes` is the chunk's uncompressed
    size.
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
        """The name of the codec that made the payload, which is "none" for an uncompressed chunk."""
        return str(self.decoder.params.type)

    @property
    def wire_name(self) -> str:
        """The text from which another process builds the decoder."""
        return wire_name(self.decoder.params)

    @property
    def nbytes(self) -> int:
        """The size of the payload in bytes, excluding the message header."""
        return self.payload.nbytes

    def add_to(self, out: Array, encoder: KeyEncoder, rank: int = 0, round: int = 1) -> None:
        """Decode the chunk and add it to its part of `out`, a flat array of the whole key. May raise PayloadError."""
        ctx = Context(encoder.key, self.n, self.index, self.offset, rank=rank, round=round, dtype=encoder.dtype)
        self.decoder.add(self.decoder.open(self.payload, ctx), out[self.offset : self.offset + self.n])


class EncodedOnDevice(msgspec.Struct, frozen=True, eq=False):
    """The result of encoding one key on a PyTorch or CuPy device, in `compression.batched`.

    Attributes:
        payloads: The codec's name and the payload of each chunk.
        residual: The new residual, on the device, or None.
        samples: The `weighed_sample` of the gradient and of the residual, if they were taken.
        seconds: This key's share of the batch's encoding time.
    """

    payloads: list[tuple[str, Payload]]
    residual: Array | None
    samples: list[Array]
    seconds: float


class PreparedGradient(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A gradient that `KeyEncoder.prepare` has validated, with the decisions on how to encode it.

    Attributes:
        encoder: The key's encoder.
        flat: The gradient as a contiguous 1-d array of the key's dtype, or a `LazyDifference`. It shares the caller's
            memory if that was contiguous.
        codec: The codec, or None if the whole key is sent uncompressed.
        feedback: Whether the residual keeps the compression error.
        round: The round number of this push, counted from 1.
        nonfinite: The number of NaN or infinite elements. It is above 0 only with `on_nonfinite='propagate'`.
        bound: An upper bound on the magnitude of gradient + residual, and of the new momentum.
        momentum: The factor m of the momentum correction.
        clip: The factor, at most 1, that clips the gradient's norm.
        done: The finished payloads, if the key has already been encoded on its device.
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
        """An upper bound on the payload's size in bytes if the key is encoded whole, at most the uncompressed size."""
        encoder = self.encoder
        raw_bytes = self.encoder.n * self.encoder.dtype.itemsize
        return raw_bytes if self.codec is None else min(self.codec.key_bytes(encoder.shape, encoder.dtype), raw_bytes)

    @property
    def parts(self) -> int:
        """The number of chunks that `KeyEncoder.encode` yields: 1 if the key is encoded whole, else all of them."""
        return 1 if self.encoder.encodes_whole(self.codec) else len(self.encoder.chunk_starts)


class KeyEncoder:
    """Encodes one worker's gradients of one key, and keeps the key's residual, momentum and codec state.

    A key whose shape changes gets a new encoder. Not thread-safe.

    Args:
        n: The number of elements of the key.
        place: The index of this device among the devices that push the key. It varies the codec's random numbers.
        chunk_elements: The maximum number of elements in a chunk.
        raw_on_error: Send a chunk uncompressed if the codec raises. The receiver must accept any chunk in that form.

    Attributes:
        residual: The compression error that has yet to be sent, as a flat float32 array on the gradients' device, or
            None.
        momentum: The buffer u of the momentum correction, in the same form, or None.
        sent: Statistics of the fraction of elements that the pushes send.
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
        """Divide the key into chunks, and start with no residual, momentum or codec state. No array is allocated."""
        self.key = key
        self.shape = (n,) if shape is None else shape
        self.n = n
        self.dtype = np.dtype(dtype)
        self.rank = rank
        self.place = place
        self.chunk_elements = chunk_length(n, chunk_elements)
        self.chunk_starts = range(0, max(n, 1), self.chunk_elements)  # An empty key has one empty chunk.

        self.residual: Array | None = None
        self.momentum: Array | None = None
        self.bound = 0.0
        """An upper bound on |residual| and |momentum|, which rules out an overflow without reading them."""
        self.sent = SentShare()
        self.earlier = 0
        """The offset from `round` to the push's number in the whole training. A `load` may make it negative."""
        self._states: dict[int, Mapping[str, Any]] = {}  # The codec's state, by the chunk's offset.
        self._states_of = ""  # The name of the codec that owns `_states`.
        self._raw_on_error = raw_on_error

    def prepare(self, gradient: Array, params: Params, round: int = 1) -> PreparedGradient:
        """Validate a gradient and decide how to encode it. This reads the gradient once, and changes nothing.

        Args:
            gradient: An array of any shape, strides and order, with the key's number of elements and dtype.
            params: The key's parameters, from `CompressionPolicy.params_for`.
            round: The round number of this push of the key, counted from 1.

        Raises:
            ArrayError: The dtype or the number of elements is wrong.
            NonFiniteError: With `on_nonfinite='refuse'`, the gradient has NaN or infinity, or it overflows float32 when
                it is converted or added to the residual. An uncompressed push without momentum is not checked.
        """
        flat = self._flat(gradient)
        codec = self.codec_for(params, round)
        momentum = params.momentum if self.n > 1 else 0.0

        # A lazy difference stays lazy if it is finite and needs no state. Its norm then bounds its elements.
        if isinstance(flat, LazyDifference):
            if self._is_stateless(codec, momentum) and math.isfinite(flat.norm):
                return PreparedGradient(
                    encoder=self, flat=flat, codec=codec, feedback=False, round=round, nonfinite=0, bound=flat.norm
                )
            flat = flat[:]

        # Without a codec and momentum, the values are sent as they are, so they are not read here.
        if codec is None and not momentum:
            return PreparedGradient(
                encoder=self, flat=flat, codec=None, feedback=False, round=round, nonfinite=0, bound=0.0
            )

        # Read the gradient for its clipping factor, a bound on its magnitude, and its non-finite elements.
        clip = self._clip(codec, flat)
        bound, count = self._largest(flat, momentum)
        if count and params.on_nonfinite == "refuse":
            text = (
                f"key {self.key!r}, rank {self.rank}: {count} of {self.n} elements of the gradient are NaN or infinite "
                f"as float32; nothing was sent. Push finite values, or set on_nonfinite='propagate'"
            )
            raise NonFiniteError(text, key=self.key, rank=self.rank, count=count)

        # A key that is encoded whole cannot send just its non-finite chunks uncompressed.
        if count and self.encodes_whole(codec):
            codec = None
        feedback = codec is not None and feedback_enabled(codec)
        return PreparedGradient(
            encoder=self,
            flat=flat,
            codec=codec,
            feedback=feedback,
            round=round,
            nonfinite=count,
            bound=bound,
            momentum=momentum,
            clip=clip,
        )

    def _is_stateless(self, codec: Codec | None, momentum: float) -> bool:
        """Return whether a push needs no residual, momentum or clipping, so that its chunks are encoded unchanged.

        The codec must have neither error feedback nor a norm limit, and no earlier residual may be left.
        """
        is_plain = codec is None or (not feedback_enabled(codec) and codec.largest_norm == math.inf)
        return is_plain and not momentum and self.residual is None

    def codec_for(self, params: Params, round: int) -> Codec | None:
        """Return the codec for the push of this round, or None if the whole key is sent uncompressed.

        The result is None for the type `none`, during warm-up, for a key of at most one element, and if a whole-key
        codec might make the key larger.
        """
        if params.type == "none" or self.earlier + round <= params.warmup_rounds or self.n <= 1:
            return None
        codec = make_codec(params)
        grows = codec.unit == "key" and codec.key_bytes(self.shape, self.dtype) > self.n * self.dtype.itemsize
        return None if grows else codec

    def encodes_whole(self, codec: Codec | None) -> bool:
        """Return whether a push with this codec is one payload, whatever the number of chunks.

        It is if the codec's unit is the key, or if the chunks would cut its buckets (`is_encoded_whole`). None gives
        False.
        """
        return codec is not None and is_encoded_whole(codec, self.n, self.chunk_elements)

    def contexts(self, codec: Codec | None, round: int) -> list[Context]:
        """Return the `Context` of each chunk of a push. A key that is encoded whole has a single one."""
        length = self.n if self.encodes_whole(codec) else self.chunk_elements
        starts = range(0, max(self.n, 1), length)
        return [self._context(codec, round, index, at, min(length, self.n - at)) for index, at in enumerate(starts)]

    def _context(self, codec: Codec | None, round: int, chunk: int, offset: int, n: int) -> Context:
        """Return the codec's `Context` for one chunk. Its rank is offset by `place`, and its seed is the codec's."""
        rank = self.rank + self.place
        seed = 0 if codec is None else codec.params.seed
        return Context(
            key=self.key,
            n=n,
            chunk=chunk,
            offset=offset,
            rank=rank,
            round=round,
            seed=seed,
            dtype=self.dtype,
            shape=self.shape,
            earlier=self.earlier,
        )

    def encode(self, prepared: PreparedGradient) -> Iterator[EncodedChunk]:
        """Encode a gradient and yield its chunks in order, updating the residual, momentum and statistics.

        The payloads do not share memory with the gradient. If the key was already encoded on its device, those payloads
        are yielded.

        Args:
            prepared: The result of this encoder's `prepare`, with no other `encode` in between.
        """
        # If the key was encoded on its device, only the bookkeeping is left.
        on_device = prepared.done
        self._commit(prepared)

        contexts = self.contexts(prepared.codec, prepared.round)
        payloads = self._encode_chunks(prepared, contexts) if on_device is None else enumerate(on_device.payloads)
        for index, (name, payload) in payloads:
            yield self._counted(prepared, contexts[index], name, payload)

        if on_device is None:
            self._finish(prepared)
        elif on_device.samples:
            self.sent.weigh_samples(*on_device.samples)

    def encode_single(self, prepared: PreparedGradient) -> EncodedChunk:
        """Encode a NumPy gradient that has only one chunk, update the key's state, and return the chunk.

        This is the fast path of `encode`, whose generators would take longer than a small key's kernels.
        """
        self._commit(prepared)
        ctx = self._context(prepared.codec, prepared.round, 0, 0, self.n)
        chunk = self._counted(prepared, ctx, *self._encode_chunk(prepared, ctx))
        self._finish(prepared)
        return chunk

    def _counted(self, prepared: PreparedGradient, ctx: Context, name: str, payload: Payload) -> EncodedChunk:
        """Record a chunk's payload in the `sent` statistics, and return it as an `EncodedChunk`."""
        decoder = _RAW if prepared.codec is None or name == "none" else prepared.codec
        self.sent.count(decoder, payload, ctx)
        raw_nbytes = ctx.n * self.dtype.itemsize
        whole = ctx.n > self.chunk_elements
        return EncodedChunk(
            index=ctx.chunk,
            offset=ctx.offset,
            n=ctx.n,
            decoder=decoder,
            payload=payload,
            raw_nbytes=raw_nbytes,
            whole=whole,
        )

    def _finish(self, prepared: PreparedGradient) -> None:
        """Update the state after a push's last chunk: the residual's bound and the `sent` statistics.

        Without error feedback, the residual is dropped.
        """
        if not prepared.feedback:
            self.residual = None  # All of it was sent.

        # The error of such a codec may exceed its input, and so the bound.
        elif not isinstance(prepared.codec, FusedFeedback):
            self.bound = max(self.bound, kernels_for("dense", self.residual).max_abs(self.residual))
        self.sent.weigh(prepared.flat, self.residual, prepared.round)

    def _encode_chunks(
        self, prepared: PreparedGradient, contexts: list[Context]
    ) -> Iterator[tuple[int, tuple[str, Payload]]]:
        """Encode the chunks of a push, and yield `(index, (codec name, payload))` for each, in order.

        Compressed chunks on the host are encoded in parallel, `_PARALLEL_CHUNKS` at a time. If one fails, the finished
        chunks are yielded before the exception is re-raised, because the residual already counts them as sent.
        """
        # Other chunks, uncompressed or on a device, are encoded and yielded one at a time.
        is_parallel = prepared.codec is not None and isinstance(prepared.flat, np.ndarray | LazyDifference)
        run, batch_size = (in_parallel, _PARALLEL_CHUNKS) if is_parallel else (in_order, 1)
        encoded: dict[int, tuple[str, Payload]] = {}

        def encode(ctx: Context) -> None:
            """Encode one chunk, and store its codec name and payload in `encoded`."""
            encoded[ctx.chunk] = self._encode_chunk(prepared, ctx)

        for start in range(0, len(contexts), batch_size):
            try:
                run([partial(encode, ctx) for ctx in contexts[start : start + batch_size]])
            except BaseException:
                yield from sorted(encoded.items())
                raise
            yield from sorted(encoded.items())
            encoded.clear()

    def reset(self) -> None:
        """Discard the residual, the momentum and the codec's state, because the key's value was overwritten."""
        self.forget_unsent()
        self.forget_codec()

    def forget_unsent(self) -> None:
        """Discard the residual and the momentum. The codec's state is kept, because servers may rely on it."""
        self.residual = None
        self.momentum = None
        self.bound = 0.0

    def forget_codec(self) -> None:
        """Discard the codec's state, but keep the residual and the momentum."""
        self._states.clear()

    def state(self) -> dict[str, Array]:
        """Return the residual, the momentum and the codec's state as named host arrays, for a checkpoint.

        The names are 'residual', 'momentum' and 'state/<codec>/<chunk's offset>/<field>'. The first two are copies.

        A residual or momentum that is all zeros is omitted, so the result may be empty.
        """
        parts = {"residual": self.residual, "momentum": self.momentum}
        on_the_host = {name: on_host(values) for name, values in parts.items() if values is not None}
        saved = {name: np.array(values) for name, values in on_the_host.items() if values.any()}
        for start, state in self._states.items():
            saved |= {f"state/{self._states_of}/{start}/{name}": on_host(value) for name, value in state.items()}
        return saved

    def load_state(self, saved: Mapping[str, Array]) -> None:
        """Replace the residual, the momentum and the codec's state with a result of `state`.

        Raises:
            CheckpointError: An entry is unknown, or the residual or momentum has the wrong size or is not finite.
                Nothing has been changed then.
        """
        # Validate everything before any state is replaced.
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

        # The remaining entries are the codec's state, named state/<codec>/<chunk's offset>/<field>.
        for name, value in saved.items():
            if name.startswith("state/"):
                _, self._states_of, start, field = name.split("/", 3)
                fields = {**self._states.get(int(start), {}), field: np.array(value)}
                self._states[int(start)] = fields

    def _flat(self, gradient: Array) -> Array:
        """Return the gradient as a contiguous 1-d array in native byte order, copying it only if necessary.

        A `LazyDifference` is returned unchanged. Raises ArrayError if the size or the dtype differs from the key's.
        """
        # This is the fast path, for a plain array that fits the key.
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
        """Return the factor, at most 1, that scales the gradient's L2 norm down to the codec's `largest_norm`."""
        limit = math.inf if codec is None else codec.largest_norm
        l2_norm = 0.0 if limit == math.inf else norm(flat, self.chunk_elements)
        return limit / l2_norm if limit < l2_norm < math.inf else 1.0  # A non-finite gradient is not clipped.

    def _largest(self, flat: Array, momentum: float) -> tuple[float, int]:
        """Return an upper bound on |momentum * u + gradient + residual|, and the number of its non-finite elements.

        Usually this reads only the gradient, and adds `bound`. The sum itself is computed only if that could overflow.

        The sum is taken in float32, and the bound covers only its finite elements.
        """
        max_abs = kernels_for("dense", flat).max_abs
        if self.dtype == np.float32:
            largest = max_abs(flat)
        else:  # Convert one chunk at a time.
            chunk_maxima = [
                max_abs(as_float32(flat[start : start + self.chunk_elements])) for start in self.chunk_starts
            ]
            largest = math.nan if any(map(math.isnan, chunk_maxima)) else max(chunk_maxima)

        # Fast path: `self.bound` covers both the residual and u, so neither is read. The comparison fails for NaN.
        bound = float(largest) + self.bound * (1 + momentum)
        if bound <= FLOAT32_MAX:
            return bound, 0

        # The bound may be far too large, so compute the sum and count exactly.
        total = self._total(flat, momentum, slice(None))
        finite = np.isfinite(total)
        return float(np.abs(np.where(finite, total, 0)).max()), int(self.n - finite.sum())

    def _total(self, flat: Array, momentum: float, part: slice) -> Array:
        """Return momentum * u + gradient + residual for a slice of the key, as float32, without changing any state."""
        total = as_float32(flat[part])
        with np.errstate(over="ignore", invalid="ignore"):
            if momentum and self.momentum is not None:
                total = self._on_device_of(flat, self.momentum)[part] * np.float32(momentum) + total
            return total if self.residual is None else total + self._on_device_of(flat, self.residual)[part]

    def _on_device_of(self, flat: Array, array: Array | None) -> Array:
        """Return `array`, a residual or momentum, on the device of `flat`. Return float32 zeros if it is None."""
        return np.zeros_like(flat, np.float32) if array is None else moved_to(flat, array)

    def _commit(self, prepared: PreparedGradient) -> None:
        """Set up the residual, the momentum and the codec's state for a push that can no longer be refused.

        A push without momentum drops the momentum buffer. A push that was encoded on its device supplies the new
        residual. `bound` becomes that of `prepared`.

        This allocates the buffers or moves them to the gradient's device, applies the codec's residual decay, and
        discards the state of a previous codec.
        """
        name = "" if prepared.codec is None else prepared.codec.params.type
        if name != self._states_of:
            self._states.clear()  # The residual and the momentum outlive a change of codec.
        self._states_of = name

        # A residual that an earlier codec has left is kept even without error feedback, so that this push sends it.
        if prepared.done is not None:
            self.residual = prepared.done.residual
        elif prepared.feedback or self.residual is not None:
            self.residual = self._on_device_of(prepared.flat, self.residual)
            if prepared.codec is not None and prepared.codec.residual_decay != 1:
                self.residual *= np.float32(prepared.codec.residual_decay)

        self.momentum = self._on_device_of(prepared.flat, self.momentum) if prepared.momentum else None
        self.bound = prepared.bound

    def _encode_chunk(self, prepared: PreparedGradient, ctx: Context) -> tuple[str, Payload]:
        """Apply clipping and momentum to one chunk, encode it, and return the codec's name and the payload.

        The chunk's residual and momentum are updated in place. The chunk is sent uncompressed, with its residual added,
        if it is not finite, if it would not get smaller, or if the codec raises and `raw_on_error` is set.
        """
        codec = prepared.codec
        part = slice(ctx.offset, ctx.offset + ctx.n)
        x = prepared.flat
        residual = self.residual

        # Slice out this chunk. A NumPy array that is a single chunk needs no slicing.
        if ctx.n < self.n or type(x) is not np.ndarray:
            x = x[part]
            residual = None if residual is None else residual[part]

        # A non-finite chunk is neither clipped nor added to the momentum.
        total = self._total(prepared.flat, prepared.momentum, part) if prepared.nonfinite else None
        finite = total is None or math.isfinite(kernels_for("dense", total).max_abs(total))
        if finite and prepared.clip != 1:
            x = as_float32(x) * np.float32(prepared.clip)

        # Momentum correction: u = m u + g is updated in place, and is encoded instead of the gradient.
        if finite and self.momentum is not None:
            u = self.momentum[part]
            u *= np.float32(prepared.momentum)
            u += as_float32(x)
            x = u

        if codec is None or not finite or not self._can_compress(prepared, codec, ctx.n):
            return self._raw(x, residual, ctx)

        try:
            return self._compressed(prepared, codec, x, residual, ctx)
        except Exception as error:
            # Uncompressed values cannot replace an increment, and a whole uncompressed key may not fit into a message.
            has_raw_form = not codec.accumulates and ctx.n <= self.chunk_elements

            # A third-party codec may have added the gradient to the residual already, which would send it twice.
            is_intact = not (prepared.feedback and isinstance(codec, FusedFeedback)) or is_built_in(codec.params)
            if isinstance(error, ConfigError) or not (self._raw_on_error and has_raw_form and is_intact):
                raise
            text = "key %r, rank %d: the codec %s raised %s, so this chunk is sent uncompressed"
            log.info(text, self.key, self.rank, codec.params.type, repr(error))

        # This is outside the handler, because the traceback keeps the codec's memory alive.
        return self._raw(x, residual, ctx)

    def _compressed(
        self, prepared: PreparedGradient, codec: Codec, x: Array, residual: Array | None, ctx: Context
    ) -> tuple[str, Payload]:
        """Run the codec on the chunk `x`, and return the codec's name and the payload, in host memory.

        With error feedback, `residual` is updated in place: by a `FusedFeedback` codec in the same pass, and otherwise
        by decoding the payload. Without feedback, a residual left by an earlier codec is sent along and zeroed. The
        chunk's codec state is stored. An unfused payload that is not smaller than the chunk is replaced by the
        uncompressed chunk.
        """
        part = slice(ctx.offset, ctx.offset + ctx.n)
        gradient = x
        if x.dtype != np.float32:
            gradient = kernels_for("outer", x).widen(x) if isinstance(x, np.ndarray) else as_float32(x)

        # A fused codec updates the residual itself. Any other encodes p = gradient + residual.
        state = self._states.get(ctx.offset)
        if prepared.feedback and isinstance(codec, FusedFeedback):
            payload, state = codec.encode_feedback(gradient, residual, state, ctx)
            payload = normalize_payload(codec, payload, ctx)
        else:
            p = gradient if residual is None else gradient + residual
            payload, state = codec.encode(p, state, ctx)
            payload = normalize_payload(codec, payload, ctx)
            if payload.nbytes >= ctx.n * self.dtype.itemsize:
                return self._raw(x, residual, ctx)

            # The new residual is the input minus the decoded payload.
            if prepared.feedback:
                decoded = np.zeros_like(p)
                codec.add(codec.open(payload, ctx), decoded)
                np.subtract(p, decoded, out=residual)
                if self.momentum is not None and codec.masks_momentum:
                    self.momentum[part][decoded != 0] = 0
            elif residual is not None:
                residual[:] = 0

        # Keep the codec's state for this chunk's next push.
        if state is not None:
            self._states[ctx.offset] = state
        is_on_host = type(payload.data) is np.ndarray
        return codec.params.type, payload if is_on_host else Payload(on_host(payload.data), payload.meta)

    def _can_compress(self, prepared: PreparedGradient, codec: Codec, n: int) -> bool:
        """Return whether the codec may encode a chunk of `n` elements. If not, the chunk is sent uncompressed.

        The codec may decline the key's shape. If encoding changes state irreversibly, `max_bytes` must also be below
        the uncompressed size. For other codecs, the size of the actual payload decides later.
        """
        if not codec.compresses(self.shape):
            return False
        is_irreversible = codec.accumulates or (prepared.feedback and isinstance(codec, FusedFeedback))
        return not is_irreversible or codec.max_bytes(n, self.dtype) < n * self.dtype.itemsize

    def _raw(self, x: Array, residual: Array | None, ctx: Context) -> tuple[str, Payload]:
        """Return "none" and an uncompressed payload of `x + residual` in the key's dtype, and zero the residual.

        The payload never shares memory with `x`. Finite values are clamped to the dtype's range.
        """
        if residual is not None:
            with np.errstate(over="ignore", invalid="ignore"):
                # The sum is taken in float32, except for a float64 key.
                x = saturated((x if self.dtype == np.float64 else as_float32(x)) + residual, self.dtype)
            residual[:] = 0
        elif x.dtype != self.dtype:
            x = saturated(x, self.dtype)
        else:
            x = x.copy()

        payload, _ = _RAW.encode(on_host(x), None, ctx)
        return _RAW.params.type, payload
