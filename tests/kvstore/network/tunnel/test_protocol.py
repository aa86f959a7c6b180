"""The tunnel's handshake and frames."""

import struct

import pytest

from kvstore.errors import ProtocolError
from kvstore.network.tunnel.protocol import (
    HELLO_BYTES,
    MAX_SEGMENT,
    FrameReader,
    Hello,
    HelloVerdict,
    StreamAck,
    StreamSegment,
)

HELLO = Hello(bytes(range(16)), 7, True, "server")


def test_a_hello_is_read_with_the_same_secret_only():
    data = HELLO.encode("one secret")
    assert len(data) == HELLO_BYTES
    assert Hello.decode(data, "one secret") == HELLO
    assert Hello.decode(data, "another") is HelloVerdict.WRONG_SECRET


def test_no_byte_of_a_hello_can_be_changed():
    data = HELLO.encode("secret")
    verdicts = [Hello.decode(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :], "secret") for at in range(len(data))]
    assert verdicts == [HelloVerdict.WRONG_VERSION] * 7 + [HelloVerdict.WRONG_SECRET] * (len(data) - 7)


def test_the_answer_of_another_program_is_no_verdict():
    assert [HelloVerdict.decode(verdict.encode()) for verdict in HelloVerdict] == list(HelloVerdict)
    assert HelloVerdict.decode(b"HTTP/1.") is None


@pytest.mark.parametrize("step", [1, 5, 13, 1000])
def test_frames_are_found_however_the_bytes_arrive(step):
    frames = [
        StreamSegment(0, b"abc"),
        StreamAck(3, 8, (4, 6)),
        StreamSegment(2**40, bytes(100)),
        StreamAck(0, 1),
        StreamSegment(5, b""),
    ]
    data, reader = b"".join(frame.encode() for frame in frames), FrameReader()
    assert [frame for at in range(0, len(data), step) for frame in reader.feed(data[at : at + step])] == frames


def test_the_reader_never_waits_for_more_than_the_frame_lacks():
    data, reader = StreamSegment(0, bytes(100)).encode(), FrameReader()
    missing = []
    for byte in data[:-1]:
        assert reader.feed(bytes([byte])) == []
        missing.append(reader.missing)
    assert missing == [*range(12, 0, -1), *range(100, 0, -1)]


@pytest.mark.parametrize(("kind", "length"), [(2, 8), (0, MAX_SEGMENT + 1), (1, 0), (1, 12)])
def test_an_impossible_frame_is_refused_by_its_header(kind, length):
    with pytest.raises(ProtocolError, match=f"kind {kind} with {length} bytes"):
        FrameReader().feed(struct.pack("!BQI", kind, 0, length))
