"""What the ends of a stream send on each TCP connection. Pure.

The dialer sends a `Hello`, and the gateway answers with a `Verdict`. Then both send frames: a header with the kind, a
segment number and the payload's length, followed by the payload.
"""

from __future__ import annotations

import hmac
import struct
from enum import IntEnum
from typing import NamedTuple, TypeAlias

from kvstore.errors import ProtocolError

MAGIC = b"gradkv"
VERSION = 2
MAX_SEGMENT = 256 << 10
_HELLO = struct.Struct("!6sB16sI?64s")
_SIGNATURE_BYTES = 32
HELLO_BYTES = _HELLO.size + _SIGNATURE_BYTES
VERDICT_BYTES = len(MAGIC) + 1
_HEADER = struct.Struct("!BQI")
_SEGMENT, _ACK = range(2)


class Verdict(IntEnum):
    """The gateway's answer to a hello."""

    ACCEPTED = 0
    WRONG_VERSION = 1
    WRONG_SECRET = 2
    NO_ROUTE = 3
    UNKNOWN_STREAM = 4

    def encode(self) -> bytes:
        return MAGIC + bytes([self])

    @classmethod
    def decode(cls, data: bytes) -> Verdict | None:
        """Return None for the answer of another program."""
        return next((verdict for verdict in cls if verdict.encode() == data), None)


class Hello(NamedTuple):
    """Adds a connection to a stream.

    `stream` is a random id. `connection` counts the stream's connections, so that a replayed hello is refused.
    `resumes`: the gateway has accepted this stream before, and must not start it again. `route` names the target.
    """

    stream: bytes
    connection: int
    resumes: bool
    route: str

    def encode(self, secret: str) -> bytes:
        fields = _HELLO.pack(MAGIC, VERSION, self.stream, self.connection, self.resumes, self.route.encode())
        return fields + _signature(fields, secret)

    @classmethod
    def decode(cls, data: bytes, secret: str) -> Hello | Verdict:
        """Return the hello in `HELLO_BYTES` bytes, or why it is refused."""
        magic, version, stream, connection, resumes, route = _HELLO.unpack_from(data)
        if (magic, version) != (MAGIC, VERSION):
            return Verdict.WRONG_VERSION
        if not hmac.compare_digest(data[_HELLO.size :], _signature(data[: _HELLO.size], secret)):
            return Verdict.WRONG_SECRET
        return cls(stream, connection, resumes, route.rstrip(b"\0").decode(errors="replace"))


def _signature(fields: bytes, secret: str) -> bytes:
    return hmac.digest(secret.encode(errors="surrogateescape"), b"gradkv tunnel" + fields, "sha256")


class Segment(NamedTuple):
    """A part of the stream. Empty data marks its end."""

    number: int
    data: bytes

    def encode(self) -> bytes:
        return _HEADER.pack(_SEGMENT, self.number, len(self.data)) + self.data


class Ack(NamedTuple):
    """An acknowledgement, which also serves as the heartbeat.

    All segments before `consumed` were passed on, and those in `received` have arrived since the last `Ack`.
    `connections`: how many its sender wants the stream to have.
    `share`: the bytes per second that its receiver may send; 0 for no limit.
    """

    consumed: int
    connections: int
    received: tuple[int, ...] = ()
    share: int = 0

    def encode(self) -> bytes:
        payload = struct.pack(f"!{2 + len(self.received)}Q", self.connections, self.share, *self.received)
        return _HEADER.pack(_ACK, self.consumed, len(payload)) + payload


Frame: TypeAlias = Segment | Ack
MAX_RECEIVED = MAX_SEGMENT // 8 - 2
"""The most segments that one `Ack` can list."""


class FrameReader:
    """Splits the bytes of one connection into frames. The next one needs at least `missing` more bytes."""

    def __init__(self) -> None:
        self.missing = _HEADER.size
        self._buffer = b""

    def feed(self, data: bytes) -> list[Frame]:
        """Raises ProtocolError for a frame of an unknown kind or an impossible length."""
        buffer = self._buffer + data
        start = 0
        frames: list[Frame] = []
        while (end := start + _HEADER.size) <= len(buffer):
            kind, number, length = _HEADER.unpack_from(buffer, start)
            is_ack = kind == _ACK and length >= 16 and length % 8 == 0
            if length > MAX_SEGMENT or not (kind == _SEGMENT or is_ack):
                raise ProtocolError(f"a frame of kind {kind} with {length} bytes is not part of the tunnel's protocol")
            if (end := end + length) > len(buffer):
                break
            if is_ack:
                connections, share, *received = struct.unpack_from(f"!{length // 8}Q", buffer, end - length)
                frames.append(Ack(number, connections, tuple(received), share))
            else:
                frames.append(Segment(number, buffer[end - length : end]))
            start = end
        self._buffer = buffer[start:]
        self.missing = end - len(buffer)
        return frames
