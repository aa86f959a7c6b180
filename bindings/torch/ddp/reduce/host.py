"""Encodes and decodes pieces in host memory, with any codec.

A message is the length of its header (4 bytes), the header (msgpack: a `_Label` for each piece), and the payloads.
Each of these parts begins at a multiple of 4 bytes. A piece with NaN or infinity is not encoded: its label names the
rank, and it decodes to NaN.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache, partial
from typing import Any

import msgspec
import numpy as np

import torch
from kvstore.bindings.torch.ddp.reduce.all_reduce import Pieces, Received, by_owner
from kvstore.bindings.torch.ddp.reduce.plan import TensorPiece
from kvstore.bindings.torch.ddp.reduce.state import PieceMemory, mean_key
from kvstore.compression.codec import FIXED_META_BYTES, Array, Codec, Opened, Params, Payload
from kvstore.compression.conversions import saturated
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.kernels.threads import in_parallel
from kvstore.compression.plugins import is_built_in
from kvstore.compression.registry import codec_named, make_codec
from kvstore.compression.sent_share import SentWatch
from kvstore.errors import ConfigError, PayloadError
from kvstore.values.arrays import host_view
from torch import Tensor

_LABEL_BYTES = 16 + FIXED_META_BYTES
"""The bytes reserved for each label in a message of fixed size."""


class _Label(msgspec.Struct, array_like=True):
    """The header entry that describes one piece's payload.

    Attributes:
        nbytes: The size of the payload.
        compressed: False if the payload holds uncompressed values.
        nonfinite: The rank that had NaN or Inf in the piece, or -1.
        meta: The codec's metadata for the payload.
    """

    nbytes: int
    compressed: bool
    nonfinite: int
    meta: dict[str, int | float | str]


type _Part = tuple[_Label, Array]
"""One encoded piece: its label, and the bytes of its payload."""
_HEADER = msgspec.msgpack.Decoder(list[_Label])


class HostCoder:
    """The `PieceCoder` of a flat tensor in host memory."""

    def __init__(self, flat: Tensor, memory: PieceMemory, watch: SentWatch, rank: int, world_size: int) -> None:
        """Keep the flat tensor and the codec state, with a NumPy view of a float32 or float64 tensor."""
        self._flat = flat
        self._in_place: Array | None = flat.numpy() if flat.dtype in (torch.float32, torch.float64) else None
        """The tensor as a NumPy array, which is faster to slice. None if means cannot be summed in its dtype."""
        self._memory = memory
        self._watch = watch
        self._rank = rank
        self._world_size = world_size
        self._nonfinite: set[int] = set()

    def has_fixed_size(self, pieces: Pieces) -> bool:
        """Return whether the codecs of all these pieces have a fixed payload size."""
        return _has_fixed_size(pieces)

    def encode(self, groups: Sequence[Pieces]) -> list[Tensor]:
        """Encode all pieces in parallel threads, and pack one message for each group."""
        values = host_view(self._flat, "bucket")
        tasks = [
            partial(self._encode, piece, values[piece.start : piece.start + piece.n])
            for pieces in groups
            for piece in pieces
        ]
        parts = iter(in_parallel(tasks))
        return [_pack(pieces, [next(parts) for _ in pieces]) for pieces in groups]

    def encode_mean(self, pieces: Pieces, messages: Sequence[Tensor]) -> Tensor:
        """Average the ranks' messages for each piece in parallel, and return the encoded means as one message."""
        return _pack(pieces, in_parallel([partial(self._encode_mean, *pair) for pair in _by_piece(pieces, messages)]))

    def _encode_mean(self, piece: TensorPiece, received: Sequence[_Part]) -> _Part:
        """Average the ranks' parts of one piece, and encode the mean. A label of NaN or Inf is passed on."""
        mean = _scratch(piece)
        nonfinite = _average(piece, received, mean)
        label, data = self._encode(piece, _converted(mean, piece), second=True)
        label.nonfinite = label.nonfinite if nonfinite < 0 else nonfinite
        return label, data

    def write(self, rails: Sequence[Received]) -> None:
        """Decode the owners' encoded means in parallel threads, and write them into the flat tensor."""
        tasks = []
        for pieces, messages in rails:
            for rank, owned in enumerate(by_owner(pieces, len(messages))):
                for piece, part in zip(owned, _unpack(messages[rank], len(owned), rank), strict=True):
                    tasks.append(partial(self._write, piece, [part], self._world_size))
        in_parallel(tasks)

    def write_mean(self, rails: Sequence[Received]) -> None:
        """Average all ranks' parts of each piece in parallel threads, and write the means into the flat tensor."""
        in_parallel([partial(self._write, piece, parts, 0) for rail in rails for piece, parts in _by_piece(*rail)])

    def finish(self) -> int | None:
        """Return the lowest rank that was reported to have NaN or Inf, or None."""
        return min(self._nonfinite, default=None)

    def _encode(self, piece: TensorPiece, values: Array, second: bool = False) -> _Part:
        """Encode one piece of this rank's gradient, or with `second` its mean, and return the label and payload.

        It uses the piece's `KeyEncoder` from the `PieceMemory`, and so updates any residual. Only this rank's own
        gradients are passed to the `SentWatch`.

        A mean is encoded as if it came from rank `world_size`, whichever rank owns it. A piece with NaN or Inf gets a
        label that names this rank.
        """
        key, rank = (mean_key(piece), self._world_size) if second else (piece.key, self._rank)
        encoder = self._memory.encoder(key, lambda: _encoder(piece, rank))
        prepared = encoder.prepare(values, _for_encoder(piece.params, second), piece.round)
        if not second:
            self._watch.check([prepared])

        chunk = encoder.encode_single(prepared)
        data = chunk.payload.data

        # A piece with NaN or Inf gets a payload of zeros, which keeps the size that the other ranks expect.
        nonfinite = self._rank if prepared.nonfinite else -1
        if prepared.nonfinite:
            codec = make_codec(piece.params)
            fixed_bytes = codec.max_bytes(piece.n, encoder.dtype) if codec.fixed_payload_size else 0
            data = np.zeros(min(fixed_bytes, chunk.nbytes), np.uint8)

        # An uncompressed piece is checked here, if the settings refuse NaN and Inf.
        elif prepared.codec is None and piece.params.on_nonfinite == "refuse" and not np.isfinite(values).all():
            nonfinite = self._rank
        elif chunk.codec != "none" and not is_built_in(piece.params):
            _check_fixed_size(piece, chunk.payload)

        return _Label(data.nbytes, chunk.codec != "none", nonfinite, dict(chunk.payload.meta)), data

    def _write(self, piece: TensorPiece, parts: Sequence[_Part], first_rank: int) -> None:
        """Average the parts of one piece, which come from consecutive ranks from `first_rank`, into the flat tensor.

        If a part is labelled as NaN or Inf, the piece becomes NaN, and the rank is recorded for `finish`.
        """
        span = slice(piece.start, piece.start + piece.n)

        # Sum directly into the flat tensor if its dtype allows, and otherwise convert from a scratch array.
        mean = _scratch(piece) if self._in_place is None else self._in_place[span]
        if (nonfinite := _average(piece, parts, mean, first_rank)) >= 0:
            self._nonfinite.add(nonfinite)
        if self._in_place is None:
            host_view(self._flat[span], piece.key)[:] = _converted(mean, piece)


def _has_fixed_size(pieces: Pieces) -> bool:
    """Return whether the codecs of all these pieces have a fixed payload size."""
    return all(make_codec(piece.params).fixed_payload_size for piece in pieces)


def _check_fixed_size(piece: TensorPiece, payload: Payload) -> None:
    """Raise ConfigError if a codec claims `fixed_payload_size`, but has produced a payload of another size.

    The other ranks would expect the fixed size. Metadata of more than `FIXED_META_BYTES` is refused too.
    """
    codec = make_codec(piece.params)
    if not codec.fixed_payload_size:
        return
    expected = codec.max_bytes(piece.n, piece.gradient.dtype)
    meta_bytes = len(msgspec.msgpack.encode(payload.meta))
    if payload.nbytes != expected or meta_bytes > FIXED_META_BYTES:
        raise ConfigError(
            f"the codec {piece.params.type!r} made {payload.nbytes} bytes of data and {meta_bytes} of meta for "
            f"{piece.gradient.name!r}, expected exactly {expected} and at most {FIXED_META_BYTES}: "
            "set its fixed_payload_size to False"
        )


def _encoder(piece: TensorPiece, rank: int) -> KeyEncoder:
    """Return an encoder that treats the piece as one chunk. It takes the row length from the gradient's shape."""
    encoder = KeyEncoder(piece.key, piece.n, piece.gradient.dtype, rank=rank, shape=piece.gradient.shape)
    encoder.chunk_elements = piece.n
    encoder.chunk_starts = range(1)
    return encoder


@cache
def _for_encoder(params: Params, second: bool) -> Params:
    """Return the codec parameters with NaN and Inf propagated, and without momentum for the `second` stage.

    NaN is refused only after it has reached all ranks, and a mean already includes its momentum.
    """
    return msgspec.structs.replace(params, on_nonfinite="propagate", momentum=0.0 if second else params.momentum)


def _scratch(piece: TensorPiece) -> Array:
    """Return an uninitialized array for a piece's mean: float64 for float64 gradients, and otherwise float32."""
    return np.empty(piece.n, np.float64 if piece.gradient.dtype == np.float64 else np.float32)


def _converted(mean: Array, piece: TensorPiece) -> Array:
    """Return the mean in the gradient's dtype. For float16, saturate it so that codec noise cannot overflow."""
    dtype = piece.gradient.dtype
    if dtype == np.float16:
        return saturated(mean, dtype)
    return mean if mean.dtype == dtype else host_view(torch.from_numpy(mean).bfloat16(), piece.key)


def _average(piece: TensorPiece, parts: Sequence[_Part], out: Array, first_rank: int = 0) -> int:
    """Decode the parts, which come from consecutive ranks from `first_rank`, and write their mean to `out`.

    Return -1. If a part is labelled as NaN or Inf, fill `out` with NaN instead, and return the rank in that label.
    """
    for label, _ in parts:
        if label.nonfinite >= 0:
            out.fill(np.nan)
            return label.nonfinite

    opened: list[tuple[Codec, Opened]] = []
    for rank, (label, data) in enumerate(parts, first_rank):
        codec = make_codec(piece.params) if label.compressed else codec_named("none")
        opened.append((codec, codec.open(Payload(data, label.meta), piece.context(rank))))

    # A linear codec can sum all payloads in one call. Otherwise, write the first and add the others in rank order.
    first_codec = opened[0][0]
    if first_codec.linear and all(codec is first_codec for codec, _ in opened):
        first_codec.write_all([payload for _, payload in opened], out)
    else:
        first_codec.write(opened[0][1], out)
        for codec, payload in opened[1:]:
            codec.add(payload, out)

    _divide(out, len(parts))
    return -1


def _divide(values: Array, count: int) -> None:
    """Divide `values` by `count` in place.

    For a power of two, the inverse is exact, so the faster multiplication gives the same bits.
    """
    if count.bit_count() > 1:
        values /= count
    elif count > 1:
        values *= 1 / count


def _aligned(size: int) -> int:
    """Round `size` up to a multiple of 4."""
    return size + -size % 4


def _pack(pieces: Pieces, parts: Sequence[_Part]) -> Tensor:
    """Return the message with these parts: header length, header and aligned payloads. It is empty without pieces.

    If the payloads have fixed sizes, the header is padded so that the whole message has one too.
    """
    if not pieces:
        return torch.empty(0, dtype=torch.uint8)
    header = msgspec.msgpack.encode([label for label, _ in parts])
    header_room = _LABEL_BYTES * len(pieces) if _has_fixed_size(pieces) else _aligned(len(header))
    assert len(header) <= header_room

    # The first 4 bytes hold the header's length.
    message = np.zeros(4 + header_room + sum(_aligned(label.nbytes) for label, _ in parts), np.uint8)
    message[: 4 + len(header)] = np.frombuffer(len(header).to_bytes(4, "little") + header, np.uint8)
    start = 4 + header_room
    for label, data in parts:
        message[start : start + label.nbytes] = data
        start += _aligned(label.nbytes)
    return torch.from_numpy(message)


def _unpack(message: Tensor, count: int, rank: int) -> list[_Part]:
    """Split the message of `rank` into its `count` labels and payloads. Raises PayloadError if it is malformed."""
    if not count:
        return []

    data: Any = message.numpy()
    header_length = int.from_bytes(data[:4].tobytes(), "little")
    try:
        labels = _HEADER.decode(data[4 : 4 + header_length])
    except msgspec.DecodeError as error:
        raise PayloadError(f"the message of rank {rank} cannot be read: {error}", rank=rank) from error

    # The header may be padded, so find the start of the payloads from the end of the message.
    start = data.size - sum(_aligned(label.nbytes) for label in labels)
    if len(labels) != count or start < 4 + header_length:
        text = f"the message of rank {rank} does not hold the {count} pieces expected: all ranks need the same model"
        raise PayloadError(text, rank=rank)

    parts = []
    for label in labels:
        parts.append((label, data[start : start + label.nbytes]))
        start += _aligned(label.nbytes)
    return parts


def _by_piece(pieces: Pieces, messages: Sequence[Tensor]) -> Iterator[tuple[TensorPiece, tuple[_Part, ...]]]:
    """Return an iterator over each piece, paired with its part from every rank's message."""
    unpacked = [_unpack(message, len(pieces), rank) for rank, message in enumerate(messages)]
    return zip(pieces, zip(*unpacked, strict=True), strict=True)
