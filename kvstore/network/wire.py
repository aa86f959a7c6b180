"""Converts messages and their payloads to and from lists of byte frames. Limits are checked before anything is built.

    frame 0      msgpack map {"v": protocol version, "job": job id, "body": {"type": ..., fields}, "crc": [...]?}
    frame 1..n   payloads: raw little-endian tensor bytes or codec bytes, in the order of the message's entries

Nothing read from the wire is ever executed, imported or unpickled: the header can only become one of the types of
`kvstore.network.messages`.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgpack
import msgspec

from kvstore.errors import ProtocolError
from kvstore.network.messages import PROTOCOL_VERSION, WITHOUT_JOB, Message
from kvstore.shared_types import MAX_ENTRIES, Frame, Limits


class _Envelope(msgspec.Struct, omit_defaults=True):
    """A message's header frame: the protocol version, the job id, the message, and optionally each payload's CRC-32."""

    v: int
    job: str
    body: Message
    crc: list[int] | None = None


_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(_Envelope)


@dataclass(frozen=True)
class Wire:
    """Encodes one process's messages as frames, and decodes and validates the frames that it receives.

    Attributes:
        job: The id of this job. '' accepts messages of every job, as before `Start` and in tools.
        limits: The maximum sizes of headers and frames.
        checksum: Whether to send a CRC-32 of each payload frame.
    """

    job: str = ""
    limits: Limits = field(default_factory=Limits)
    checksum: bool = False

    def encode(self, message: Message, frames: Sequence[Frame] = ()) -> list[Frame]:
        """Encode a message as a header frame, and return `[header, *frames]`. The payload frames are not copied.

        The header carries the protocol version, the job id and, with `checksum`, each payload's CRC-32. Only the
        header's size is checked.

        Raises:
            ProtocolError: The header is larger than a receiver accepts.
        """
        crc = [zlib.crc32(frame) for frame in frames] if self.checksum and frames else None
        header = _ENCODER.encode(_Envelope(PROTOCOL_VERSION, self.job, message, crc))
        if len(header) > self.limits.header:
            raise ProtocolError(
                f"{type(message).__name__} needs {len(header)} bytes, but the limit is {self.limits.header}"
            )
        return [header, *frames]

    def decode(self, frames: Sequence[Frame]) -> tuple[Message, Sequence[Frame]]:
        """Validate received frames, and return the message and its payload frames.

        The job id is not compared if `job` is '', or for the message types in `WITHOUT_JOB`. Checksums are verified
        whenever the sender has included them, whatever `checksum` is.

        Raises:
            ProtocolError: A limit is exceeded, or the version, the job id, a checksum or the message's structure is
                wrong.
        """
        self._check_sizes(frames)
        envelope = self._read_short(frames[0]) or self._read(frames[0])
        message = envelope.body
        job = envelope.job
        crc = envelope.crc

        # A process that does not know its job id yet accepts every job, and some message types are accepted from any
        # job.
        if self.job and job != self.job and not isinstance(message, WITHOUT_JOB):
            raise ProtocolError(
                f"received a message for job {job!r}, but this is job {self.job!r}: is a process left over from an "
                "earlier launch?"
            )

        payload = frames[1:]
        if crc is not None and crc != [zlib.crc32(frame) for frame in payload]:
            raise ProtocolError("payload checksum mismatch: the data was corrupted in transit")
        return message, payload

    def _read_short(self, header: Frame) -> _Envelope | None:
        """Decode a header in one step, if it is too short to exceed any limit. This is the fast path of `_read`.

        Return None for a longer or invalid header, so that `_read` decodes it or explains the error.
        """
        # A header cannot hold more items or a longer string than it has bytes.
        if len(header) > self.limits.items or len(header) > self.limits.text:
            return None
        try:
            envelope = _DECODER.decode(header)
        except msgspec.MsgspecError, ValueError, RecursionError:
            return None
        return envelope if envelope.v == PROTOCOL_VERSION else None

    def _read(self, header: Frame) -> _Envelope:
        """Decode a header within the limits.

        Raises ProtocolError if it is malformed or has another protocol version.
        """
        envelope = self._unpack(header)
        if (version := envelope.get("v")) != PROTOCOL_VERSION:
            raise ProtocolError(
                f"protocol version {version!r} does not match {PROTOCOL_VERSION}: install the same version of gradkv "
                "on all machines"
            )
        try:
            return msgspec.convert(envelope, _Envelope)
        except msgspec.ValidationError as error:
            raise ProtocolError(f"not a message of this protocol: {error}") from error

    def _check_sizes(self, frames: Sequence[Frame]) -> None:
        """Raise ProtocolError if the number of frames, the header's size or a payload's size is outside the limits."""
        if not 1 <= len(frames) <= self.limits.frames:
            raise ProtocolError(f"{len(frames)} frames in a message, expected 1 to {self.limits.frames}")
        if frame_bytes(frames[0]) > self.limits.header:
            raise ProtocolError(f"header of {frame_bytes(frames[0])} bytes, but the limit is {self.limits.header}")
        for size in map(frame_bytes, frames[1:]):
            if size > self.limits.frame:
                raise ProtocolError(f"payload frame of {size} bytes, but the limit is {self.limits.frame}")

    def _unpack(self, header: Frame) -> dict[str, Any]:
        """Parse a header as a msgpack map, limiting the sizes of its strings, arrays and maps.

        May raise ProtocolError.
        """
        limits = self.limits
        try:
            envelope = msgpack.unpackb(
                header,
                strict_map_key=True,
                max_str_len=limits.text,
                max_bin_len=0,
                max_ext_len=0,
                max_array_len=limits.items,
                max_map_len=limits.items,
            )
        except Exception as error:  # msgpack raises ValueError, its own classes and UnicodeDecodeError.
            raise ProtocolError(f"header is not msgpack within the limits: {type(error).__name__}: {error}") from error
        if not isinstance(envelope, dict):
            raise ProtocolError(f"header is a {type(envelope).__name__}, not a map")
        return envelope


def frame_bytes(frame: Frame) -> int:
    """Return the size of a frame in bytes."""
    return frame.nbytes if isinstance(frame, memoryview) else len(frame)


def to_frames(value: object) -> list[bytes]:
    """Encode plain data as payload frames. This is for data that may not fit a header, such as all keys' names."""
    data = _ENCODER.encode(value)
    return [data[start : start + Limits.frame] for start in range(0, len(data), Limits.frame)]


def from_frames[T](frames: Sequence[Frame], kind: type[T]) -> T:
    """Decode the result of `to_frames` as a `kind`, or raise ProtocolError."""
    try:
        return msgspec.msgpack.decode(b"".join(frames), type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolError(f"a message's payload is malformed: {error}") from error


def batched(
    chunks: Iterable[tuple[str, Any, Frame]], message_bytes: int
) -> Iterator[tuple[str, list[Any], list[Frame]]]:
    """Group (receiver, entry, frame) triples by receiver, and yield each message as (receiver, entries, frames).

    A receiver's message is yielded when its next frame does not fit, or else at the end.

    A message has at most `message_bytes` bytes of frames and `MAX_ENTRIES` entries. A larger frame gets a message of
    its own.
    """
    # Each receiver has one open batch: its entries, its frames and their total bytes.
    batches: dict[str, tuple[list[Any], list[Frame], int]] = {}
    for to, entry, frame in chunks:
        frame_size = frame_bytes(frame)
        if to in batches:
            entries, frames, batch_size = batches[to]
            if batch_size + frame_size <= message_bytes and len(entries) < MAX_ENTRIES:
                entries.append(entry)
                frames.append(frame)
                batches[to] = entries, frames, batch_size + frame_size
                continue

            # The batch is full, so this chunk starts the next one.
            yield to, entries, frames
        batches[to] = [entry], [frame], frame_size

    for to, (entries, frames, _) in batches.items():
        yield to, entries, frames
