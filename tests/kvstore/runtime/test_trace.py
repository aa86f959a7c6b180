"""`KVSTORE_TRACE`: what a worker and a server did, as events that lie within each other or side by side."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import pytest

from kvstore.errors import ConfigError
from kvstore.runtime.trace import DECODE, ENCODE, SEND, SUM, Step, Trace, add_to_file, chrome, events_of
from kvstore.shared_types import Role


def test_the_parts_of_a_round_follow_each_other() -> None:
    steps = [
        Step(ENCODE, "a", 1, 1.0, 2.0), Step(ENCODE, "a", 1, 2.0, 3.0), Step(SEND, "a", 1, 2.5, 2.5),
        Step(SEND, "a", 1, 4.0, 4.0), Step(DECODE, "a", 1, 6.0, 6.5), Step(DECODE, "a", 1, 7.0, 8.0),
        Step(ENCODE, "a", 2, 7.5, 9.0), Step(DECODE, "b", 0, 0.1, 0.2),
    ]  # fmt: skip
    assert events_of(steps) == [
        Step("round 1", "a", 1, 1.0, 8.0), Step("encode", "a", 1, 1.0, 3.0), Step("send", "a", 1, 3.0, 4.0),
        Step("wait", "a", 1, 4.0, 6.0), Step("decode", "a", 1, 6.0, 8.0),
        Step("round 2", "a", 2, 8.0, 9.0), Step("encode", "a", 2, 8.0, 9.0),  # it began before the other had ended
    ]  # fmt: skip


def test_sums_in_a_row_are_one() -> None:
    times = [(1.0, 1.1), (1.1005, 1.2), (1.3, 1.4)]
    events = events_of([Step(SUM, "a", 3, start, end) for start, end in times])
    assert events == [Step(SUM, "a", 3, 1.0, 1.2), Step(SUM, "a", 3, 1.3, 1.4)]


def test_processes_of_a_job_share_a_file(tmp_path: Path) -> None:
    path = tmp_path / "job.json.gz"
    path.write_bytes(b"something else")
    for job, rank in (("old", 0), ("new", 0), ("new", 1)):
        add_to_file(path, job, chrome([Step("encode", "a", 7, 1.0, 1.5)], f"worker {rank}", rank, 100.0))
    events = json.loads(gzip.decompress(path.read_bytes()))["traceEvents"]
    assert [event["args"]["name"] for event in events if event["ph"] == "M"] == ["worker 0", "a", "worker 1", "a"]
    assert [event for event in events if event["ph"] == "X"] == [
        {
            "name": "encode",
            "cat": "gradkv",
            "ph": "X",
            "pid": rank,
            "tid": 1,
            "ts": 101e6,
            "dur": 5e5,
            "args": {"round": 7},
        }
        for rank in (0, 1)
    ]


def test_a_trace_keeps_steps_until_it_is_written(tmp_path: Path) -> None:
    trace = Trace(str(tmp_path / "job.json"))
    with trace.step(SUM, "a", 1):
        pass
    trace.write("job", Role.SERVER, 2)
    written = (tmp_path / "job.json").read_text()
    trace.write("job", Role.SERVER, 2)
    assert (tmp_path / "job.json").read_text() == written and '"server 2"' in written


def test_a_file_that_cannot_be_written_is_reported_at_once(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"KVSTORE_TRACE: cannot write .*: No such file or directory"):
        Trace(str(tmp_path / "missing" / "job.json"))


def test_a_full_buffer_and_a_failed_write_are_only_logged(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("kvstore.runtime.trace.MAX_TRACE_STEPS", 2)
    (tmp_path / "removed").mkdir()
    trace = Trace(str(tmp_path / "removed/trace.json"))
    (tmp_path / "removed").rename(tmp_path / "elsewhere")
    for number in (1, 2, 3):
        trace.add(ENCODE, "w", number)
    trace.write("job", Role.WORKER, 0)
    full, failed = caplog.messages
    assert full.endswith("the trace ends at round 2") and failed.startswith("cannot write the trace")
