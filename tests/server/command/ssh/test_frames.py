"""The frames in which the workers of a host share ssh's output."""

import select

import pytest

from kvstore.server.launch.ssh.frames import ERR, MAX_FRAME_DATA_BYTES, OUT, OutputFrame, split_frame


@pytest.mark.parametrize("data", [b"a", b"ab", b"abc", bytes(range(256)), OutputFrame(1, OUT, b"nested").encode()])
def test_any_data_arrives_unchanged_also_after_the_text_of_a_login_script(data):
    frame = OutputFrame(12, ERR, data)
    line, rest = (b"no newline" + frame.encode()).split(b"\n")
    assert (split_frame(line), rest) == ((b"no newline", frame), b"")


@pytest.mark.parametrize("line", [b"Welcome", b"@gradkv 1 0 YWJjZ", b"@gradkv 1 7 YWJj"])
def test_other_lines_and_broken_frames_are_text(line):
    assert split_frame(line) == (line, None)


def test_a_pipe_takes_the_longest_frame_in_one_piece():
    assert len(OutputFrame(4095, OUT, bytes(MAX_FRAME_DATA_BYTES)).encode()) <= max(select.PIPE_BUF, 4096)
