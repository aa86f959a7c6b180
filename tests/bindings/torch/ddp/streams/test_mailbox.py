"""The framing of messages on streams, and the ends of exchanges, on simulated time."""

import math
import struct

import pytest

from kvstore.errors import OperationTimeoutError, PayloadError, PeerLostError

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.ddp.streams.mailbox import Mailbox

pytestmark = pytest.mark.slow


def framed(tag, data):
    return struct.pack("<QQ", tag, len(data)) + data


def written(mailbox, peer, most=1000, now=0):
    found = b""
    while data := mailbox.unsent(peer):
        found += data[:most]
        mailbox.sent(peer, len(data[:most]), now)
    return found


def begin(mailbox, tag, now=0):
    mailbox.begin(tag, {1: memoryview(b"to one"), 2: memoryview(b"")}, 10, now)


@pytest.mark.parametrize("size", [1, 7, 16, 1000])
def test_messages_are_matched_by_tag_however_the_bytes_are_split(size):
    mailbox = Mailbox(0, [1, 2], 60)
    begin(mailbox, 5)
    assert (written(mailbox, 1, size), written(mailbox, 2, size)) == (framed(5, b"to one"), framed(5, b""))
    for peer, data in {1: framed(6, b"early") + framed(5, b""), 2: framed(5, b"0123456789") + framed(6, b"x")}.items():
        assert mailbox.take_outcomes() == {}
        for start in range(0, len(data), size):
            mailbox.received(peer, data[start : start + size], 0)
    assert mailbox.take_outcomes() == {5: {1: b"", 2: b"0123456789"}}
    begin(mailbox, 6)
    written(mailbox, 2, size)
    assert mailbox.take_outcomes() == {}, "a rank that exited now would not have sent its message to rank 1"
    written(mailbox, 1, size)
    assert mailbox.take_outcomes() == {6: {1: b"early", 2: b"x"}}
    assert mailbox.deadline == math.inf


@pytest.mark.parametrize("early", [False, True])
@pytest.mark.parametrize(("length", "data"), [(11, bytes(11)), (2**63, b"")])
def test_a_message_that_is_too_long_is_refused_by_its_header(early, length, data):
    mailbox = Mailbox(0, [1, 2], 60)
    steps = [lambda: begin(mailbox, 0), lambda: mailbox.received(2, struct.pack("<QQ", 0, length) + data, 0)]
    for step in reversed(steps) if early else steps:
        step()
    error = mailbox.take_outcomes()[0]
    assert (type(error), error.rank) == (PayloadError, 2)
    assert f"announces {length} bytes, but the maximum is 10" in str(error)


def test_the_end_of_a_stream_fails_only_the_exchanges_that_lack_its_message():
    mailbox = Mailbox(0, [1, 2], 60)
    begin(mailbox, 0)
    begin(mailbox, 1)
    mailbox.received(1, framed(0, b"last") + framed(1, b"cut")[:-1], 0)
    mailbox.ended(1)
    begin(mailbox, 2)
    failed = {tag: (type(error), error.rank) for tag, error in mailbox.take_outcomes().items()}
    assert failed == {1: (PeerLostError, 1), 2: (PeerLostError, 1)}
    written(mailbox, 2)
    mailbox.received(2, framed(0, b"slow"), 0)
    assert mailbox.take_outcomes() == {0: {1: b"last", 2: b"slow"}}


def test_each_byte_extends_the_timeout():
    mailbox = Mailbox(0, [1, 2], 60)
    mailbox.tick(1000)
    begin(mailbox, 0, now=1000)
    begin(mailbox, 1, now=1000)
    assert mailbox.deadline == 1060
    written(mailbox, 1, now=1050)
    written(mailbox, 2, now=1050)
    assert mailbox.deadline == 1110
    mailbox.received(1, framed(0, b"here"), 1060)
    mailbox.received(2, b"\0", 1100)
    mailbox.tick(1159)
    assert mailbox.take_outcomes() == {}
    mailbox.tick(1160)
    errors = mailbox.take_outcomes()
    assert {tag: type(error) for tag, error in errors.items()} == {0: OperationTimeoutError, 1: OperationTimeoutError}
    assert str(errors[0]).endswith("It waited 60 s for rank 2.")
