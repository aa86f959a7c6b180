"""Output of many processes: whole prefixed lines, bounded, and a writer that cannot be blocked for ever."""

from __future__ import annotations

import os
import random
import threading

import pytest

from kvstore.server.launch.processes.output import (
    MAX_LINE_BYTES,
    REDRAW_IN_FILE,
    LinePrefixer,
    ProcessSlot,
    Sink,
    prefix,
)
from kvstore.shared_types import Role


@pytest.mark.parametrize(
    ("pieces", "shown"),
    [
        ([b"a\nb\n"], b"> a\n> b\n"),
        ([b"a", b"b", b"\n"], b"> ab\n"),
        ([b"a\n\nb\n"], b"> a\n> \n> b\n"),
        ([b"last"], b"> last\n"),
        ([], b""),
        ([b"\xff\x00\xfe\n"], b"> \xff\x00\xfe\n"),
        ([b"dos\r\n"], b"> dos\n"),
        ([b"dos\r", b"\n"], b"> dos\n"),
        ([b"\xe2\x82", b"\xac\n"], b"> \xe2\x82\xac\n"),
    ],
)
def test_lines(pieces: list[bytes], shown: bytes) -> None:
    lines = LinePrefixer(b"> ")
    assert b"".join([lines.feed(piece, 0.0) for piece in pieces]) + lines.flush() == shown
    assert lines.flush() == b""


def test_lines_do_not_depend_on_how_the_bytes_arrive() -> None:
    seed = random.randrange(1 << 30)
    print("seed", seed)  # noqa: T201
    chance = random.Random(seed)
    text = bytes(chance.choice(b"ab\n") for _ in range(2000))
    at_once, cut = LinePrefixer(b"> "), LinePrefixer(b"> ")
    expected = at_once.feed(text, 0.0) + at_once.flush()
    found, position = b"", 0
    while position < len(text):
        size = chance.randrange(1, 20)
        found += cut.feed(text[position : position + size], 0.0)
        position += size
    assert found + cut.flush() == expected


@pytest.mark.parametrize("newline", [b"\n", b""])
def test_huge_line_is_shown_in_pieces(newline: bytes) -> None:
    lines = LinePrefixer(b"> ")
    shown, held = b"", 0
    for _ in range(40):
        shown += lines.feed(b"x" * 10_000, 0.0)
        held = max(held, len(lines._rest))
    shown += lines.feed(newline, 0.0) + lines.flush()
    pieces = shown.split(b"\n")[:-1]
    assert held <= MAX_LINE_BYTES
    assert all(piece.startswith(b"> ") and len(piece) <= MAX_LINE_BYTES + 2 for piece in pieces)
    assert b"".join(piece[2:] for piece in pieces) == b"x" * 400_000


def test_huge_line_in_one_piece() -> None:
    lines = LinePrefixer(b"> ")
    pieces = lines.feed(b"y" * (2 * MAX_LINE_BYTES + 5) + b"\n", 0.0).split(b"\n")[:-1]
    assert [len(piece) - 2 for piece in pieces] == [MAX_LINE_BYTES, MAX_LINE_BYTES, 5]


def test_a_terminal_shows_the_latest_state_of_a_bar_also_after_a_message() -> None:
    lines = LinePrefixer(b"> ", in_place=True)
    assert b"> 0/9" in lines.feed(b"\r0/9", 0.0)
    assert b"> 1/9" in lines.feed(b"\r1/9", 60.0)
    message, bar = lines.feed(b"\r   \rheard\n\r1/9", 60.1).split(b"\n")
    assert message == b"\x1b[K> heard" and b"> 1/9" in bar


def test_progress_bar_shows_now_and_then() -> None:
    lines = LinePrefixer(b"> ")
    assert lines.feed(b"\r10%", 0.0) == b""
    assert lines.feed(b"\r20%", 0.1) == b"> 10%\n"
    assert lines.feed(b"\r30%\r40%", 10.0) == b""
    assert lines.feed(b"\r50%", 0.2 + REDRAW_IN_FILE) == b"> 40%\n"
    assert lines.feed(b"\r100%\n", 0.3 + REDRAW_IN_FILE) == b"> 100%\n"


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("size", [1, 7, 1000])
def test_a_nested_bar_leaves_no_lines(in_place: bool, size: int) -> None:
    """What tqdm writes for an evaluation, with a message in its middle."""
    outer, inner, erased = b"\r 40%|# | 4/10 [00:01]", b"\n\r 50%|# | 1/2 [00:00]\x1b[A", b"\r    \n\r    \r\x1b[A\r"
    text = outer + inner + inner + erased + b"heard\n\n" + outer + inner + b"\n\r   \x1b[A\r100%|##| 10/10 [00:02]\n"
    lines = LinePrefixer(b"> ", in_place)
    lines.feed(b"\rfirst\rsecond", 0.0)
    shown = b"".join(lines.feed(text[start : start + size], 0.0) for start in range(0, len(text), size))
    screen = [line.rpartition(b"\r")[2].removeprefix(b"\x1b[K") for line in shown.split(b"\n")]
    assert screen == [b"> heard", b"> ", b"> 100%|##| 10/10 [00:02]", b""] and b"\x1b[A" not in shown


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("size", [1, 7, 1000])
@pytest.mark.parametrize("newline", [b"\n", b"\r\n"])
@pytest.mark.parametrize("then", ["a message", "the next bar", "a nested bar"])
def test_a_bar_that_is_closed_early_keeps_its_last_state(in_place, size, newline, then):
    """Five epochs show their loss only in a tqdm bar, which a `break` ends at 90 %."""
    first, text, expected = b"\r  0%|  | 0/10 [00:00]", b"", []
    for epoch in range(5):
        last = b" 90%%|# | 9/10 [00:01, loss=%d]" % epoch
        text += (b"\n" + first + b"\x1b[A" if epoch and then == "a nested bar" else first) + b"\r" + last + b"\n"
        expected.append(b"> " + last)
        if then == "a message":
            text += b"saving\n"
            expected.append(b"> saving")
    text, lines = text.replace(b"\n", newline), LinePrefixer(b"> ", in_place)
    lines.feed(b"\rfirst\rsecond", 0.0)
    shown = b"".join(lines.feed(text[start : start + size], 0.0) for start in range(0, len(text), size))
    assert shown.count(b"\n") == len(expected) - (then != "a message")
    screen = [line.rpartition(b"\r")[2].removeprefix(b"\x1b[K") for line in (shown + lines.flush()).split(b"\n")]
    assert screen == [*expected, b""]


def test_prefix() -> None:
    assert prefix(ProcessSlot(Role.WORKER, 3), colour=False) == b"worker 3 | "
    assert prefix(ProcessSlot(Role.SCHEDULER, 0), colour=False) == b"scheduler | "
    coloured = {
        prefix(ProcessSlot(role, rank), colour=True) for role in (Role.WORKER, Role.SERVER) for rank in range(4)
    }
    assert len({text.partition(b"m")[0] for text in coloured}) == 8, "two processes share a colour"
    assert all(text.endswith(b"\x1b[0m") for text in coloured)


def test_sink_gives_up_when_interrupted() -> None:
    reading, writing = os.pipe()
    sink = Sink(writing)
    sink.interrupted = lambda: True
    try:
        sink.write(b"x" * (1 << 22))  # no reader: more than a pipe takes
        assert sink.broken
    finally:
        os.close(reading)
        os.close(writing)


def test_sink_waits_for_a_slow_reader() -> None:
    reading, writing = os.pipe()
    sink, data = Sink(writing), random.randbytes(1 << 20)

    def write() -> None:
        sink.write(data)
        os.close(writing)

    thread = threading.Thread(target=write)
    thread.start()
    with os.fdopen(reading, "rb") as reader:
        assert reader.read() == data
    thread.join()
    assert not sink.broken


def test_sink_without_reader_is_broken() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    sink = Sink(writing)
    sink.write(b"x")
    os.close(writing)
    assert sink.broken
    sink.write(b"y")  # the descriptor is closed: nothing may be written any more


def test_colour_is_for_terminals(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal, other = os.openpty()
    try:
        monkeypatch.delenv("NO_COLOR", raising=False)
        assert Sink(other).colour
        monkeypatch.setenv("NO_COLOR", "1")
        assert not Sink(other).colour
    finally:
        os.close(terminal)
        os.close(other)
