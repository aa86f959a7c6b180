"""The wire format of each TCP connection between the two ends of a stream. This module does no I/O.

The dialer sends a `Hello`, and the gateway answers with a `HelloVerdict`. Then both send frames: a header with the
kind, a segment number and the payload's length, followed by the payload.
"""

from __future__ import annotations

import hmac
import struct
from enum import IntEnum
from typing import NamedTuple

from kvstore.errors import ProtocolError

MAGIC = b"gradkv"
VERSION = 2
MAX_SEGMENT = 256 << 10
"""The maximum size of a frame's payload, in bytes."""
_HELLO = struct.Struct("!6sB16sI?64s")  # Magic, version, stream ID, connection number, `resumes`, route.
_SIGNATURE_BYTES = 32
HELLO_BYTES = _HELLO.size + _SIGNATURE_BYTES
VERDICT_BYTES = len(MAGIC) + 1
_HEADER = struct.Struct("!BQI")  # A frame's kind, its segment number, and its payload's length.
_SEGMENT, _ACK = range(2)


class HelloVerdict(IntEnum):
    """The gateway's answer to a hello."""

    ACCEPTED = 0
    WRONG_VERSION = 1
    WRONG_SECRET = 2
    NO_ROUTE = 3
    UNKNOWN_STREAM = 4

    def encode(self) -> bytes:
        """Return `MAGIC`, followed by the verdict as one byte."""
        return MAGIC + bytes([self])

    @classmethod
    def decode(cls, data: bytes) -> HelloVerdict | None:
        """Return the verdict that `data` encodes, or None if it is not one, as when another program has answered."""
        return next((verdict for verdict in cls if verdict.encode() == data), None)


class Hello(NamedTuple):
    """The dialer's first message on a connection, which adds that connection to a stream.

    Attributes:
        stream: The stream's random ID.
        connection: The connection's number within the stream, by which a replayed hello is refused.
        resumes: Whether the gateway has accepted this stream before, and so must not start it again.
        route: The name of the target behind the gateway.
    """

    stream: bytes
    connection: int
    resumes: bool
    route: str

    def encode(self, secret: str) -> bytes:
        """Return the packed fields, followed by their signature with `secret`."""
        fields = _HELLO.pack(MAGIC, VERSION, self.stream, self.connection, self.resumes, self.route.encode())
        return fields + _signature(fields, secret)

    @classmethod
    def decode(cls, data: bytes, secret: str) -> Hello | HelloVerdict:
        """Parse `HELLO_BYTES`. Return the hello, or the verdict that refuses a wrong version or secret."""
        magic, version, stream, connection, resumes, route = _HELLO.unpack_from(data)
        if (magic, version) != (MAGIC, VERSION):
            return HelloVerdict.WRONG_VERSION
        if not hmac.compare_digest(data[_HELLO.size :], _signature(data[: _HELLO.size], secret)):
            return HelloVerdict.WRONG_SECRET
        return cls(stream, connection, resumes, route.rstrip(b"\0").decode(errors="replace"))


def _signature(fields: bytes, secret: str) -> bytes:
    """Return the HMAC-SHA256 of a hello's packed fields."""
    return hmac.digest(secret.encode(errors="surrogateescape"), b"gradkv tunnel" + fields, "sha256")


class StreamSegment(NamedTuple):
    """A numbered part of the stream's bytes. Empty data marks the end of the stream."""

    number: int
    data: bytes

    def encode(self) -> bytes:
        """Return the frame: a header with the segment's number and length, followed by its data."""
        return _HEADER.pack(_SEGMENT, self.number, len(self.data)) + self.data


class StreamAck(NamedTuple):
    """An acknowledgement, which also serves as the heartbeat.

    Attributes:
        consumed: All segments before this number have been passed on to the local process.
        connections: The number of connections that the `StreamAck`'s sender wants the stream to have.
        received: The numbers of the segments that have arrived since the last `StreamAck`.
        share: The bytes per second that the `StreamAck`'s receiver may send, or 0 for no limit.
    """

    consumed: int
    connections: int
    received: tuple[int, ...] = ()
    share: int = 0

    def encode(self) -> bytes:
        """Return the frame: a header with `consumed`, then `connections`, `share` and `received` as 64-bit integers."""
        payload = struct.pack(f"!{2 + len(self.received)}Q", self.connections, self.share, *self.received)
        return _HEADER.pack(_ACK, self.consumed, len(payload)) + payload


type Frame = StreamSegment | StreamAck
MAX_RECEIVED = MAX_SEGMENT // 8 - 2
"""The maximum number of segments that one `StreamAck` can list."""


class FrameReader:
    """Splits the bytes of one connection into frames. The next frame needs at least `missing` more bytes."""

    def __init__(self) -> None:
        """Start with an empty buffer, so that a whole header is missing."""
        self.missing = _HEADER.size
        self._buffer = b""

    def feed(self, data: bytes) -> list[Frame]:
        """Add received bytes, and return the frames that they complete. The rest is buffered for the next call.

        Raises ProtocolError for a frame of an unknown kind or an impossible length.
        """
        buffer = self._buffer + data
        start = 0
        frames: list[Frame] = []

        while (end := start + _HEADER.size) <= len(buffer):
            kind, number, length = _HEADER.unpack_from(buffer, start)

            # An acknowledgement consists of 8-byte integers, and has at least two.
            is_ack = kind == _ACK and length >= 16 and length % 8 == 0
            if length > MAX_SEGMENT or not (kind == _SEGMENT or is_ack):
                raise ProtocolError(f"a frame of kind {kind} with {length} bytes is not part of the tunnel's protocol")
            if (end := end + length) > len(buffer):
                break

            if is_ack:
                connections, share, *received = struct.unpack_from(f"!{length // 8}Q", buffer, end - length)
                frames.append(StreamAck(number, connections, tuple(received), share))
            else:
                frames.append(StreamSegment(number, buffer[end - length : end]))
            start = end

        # `end` is the end of the incomplete frame, or of its header if that is incomplete too.
        self._buffer = buffer[start:]
        self.missing = end - len(buffer)
        return frames
