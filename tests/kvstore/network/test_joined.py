"""Small payload frames travel as one."""

import numpy as np
import pytest

from kvstore.network.joined import MARK, MAX_MEAN_FRAME_BYTES, MIN_JOINED_FRAMES, joined, separated

LIMIT = 4 << 20
MESSAGE = [
    b"header",
    b"",
    np.arange(3, dtype=np.float32).data,
    *(bytes([size]) * size for size in range(MIN_JOINED_FRAMES)),
]


def test_frames_of_any_size_come_back():
    sent = joined(MESSAGE, LIMIT)
    assert len(sent) == 2
    assert list(map(bytes, separated(list(sent), 100))) == list(map(bytes, MESSAGE))


@pytest.mark.parametrize(
    ("payloads", "limit"),
    [
        ([b"x"] * (MIN_JOINED_FRAMES - 1), LIMIT),
        ([bytes(MAX_MEAN_FRAME_BYTES + 1)] * 20, LIMIT),
        ([bytes(100)] * 20, 1999),
    ],
)
def test_few_frames_large_ones_and_more_than_a_frame_holds_stay_apart(payloads, limit):
    message = [b"header", *payloads]
    assert joined(message, limit) is message
    assert separated(message, 100) is message


def test_a_corrupt_message_is_left_to_be_refused():
    first, data = joined(MESSAGE, LIMIT)
    for message in [first, data[:-1]], [first, data + b"x"], [first[: len(MARK) + 9], data], [MARK, b""]:
        assert separated(message, 100) is message
    assert separated([first, data], len(MESSAGE) - 1) == [first, data]
