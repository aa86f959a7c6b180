"""The stored form of a job's description."""

import pytest

from kvstore.errors import CheckpointError
from kvstore.group.description import Part, Subject, decode, encode, report

FORMAT_1 = (
    '{"format":1,"parts":{"model configuration":{"settings":{"r":"8"}},"frozen model":{"weights":{"w":[0.5,-1.0]}},'
    '"data":{"samples":{"sample":[7,1.0]}},"optimizer":{"by_size":{"1 processes":{"scheduler: T_max":"50"}}}}}'
)


def test_format_1_opens():
    parts = decode(FORMAT_1)
    assert parts.keys() == set(Subject) and encode(parts) == FORMAT_1
    text = report(Subject.DATA, "rank 1", Part(samples={"sample": [8, 1.01]}), "the job", parts[Subject.DATA])
    assert text == "the data of rank 1 differs from that of the job: it has another sample in 1 of 2 compared samples"


def test_a_later_format_is_refused_and_an_earlier_checkpoint_has_none():
    assert decode("") == {}
    with pytest.raises(CheckpointError, match="upgrade gradkv"):
        decode(FORMAT_1.replace('"format":1', '"format":2'))


def test_only_the_first_differences_are_listed():
    own, other = (Part(settings=dict.fromkeys("abcdef", value)) for value in "12")
    assert report(Subject.DATA, "rank 1", own, "the job", other).split("; ")[4:] == ["and 2 more"]
