"""What a worker tells of itself with its heartbeats."""

from __future__ import annotations

import numpy as np

from kvstore.compression.registry import parse_params
from kvstore.config import Config
from kvstore.distributed.key import DistKey
from kvstore.distributed.pushes import DensePush, push_parts
from kvstore.distributed.report import Reporter
from kvstore.distributed.worker import WorkerStateMachine
from kvstore.network.messages import Gone
from kvstore.runtime.member import Member
from kvstore.shared_types import Key, Role
from kvstore.values.arrays import describe
from kvstore.values.participation import Participation
from kvstore.values.progress import LoggedMetrics


def key(name: Key, elements: int = 100) -> DistKey:
    return DistKey(name, describe(np.zeros(elements, np.float32), name), 256, 1, rank=1)


def push(pushed: DistKey, gradient: float, codec: str = "none") -> None:
    array = np.full(pushed.elements, gradient, np.float32)
    prepared = pushed.encoder.prepare(array, parse_params({"type": codec}, top_level=False), pushed.round + 1)
    made = DensePush(pushed, prepared)
    pushed.round = made.round
    list(push_parts([made], None, 0))


def test_counters_of_all_keys_and_groups_of_the_lowest_rank_that_is_there() -> None:
    member = Member(Config(num_workers=2), Role.WORKER, scheduler="tcp://h:1")
    member.rank = 1
    keys, logged = [key("a.weight", 1000), key("a.bias")], LoggedMetrics()
    for pushed, codec in zip(keys, ("int8", "none"), strict=True):
        push(pushed, 1.0, codec)
    reporter = Reporter(lambda: keys, logged, WorkerStateMachine(Config(), member), Participation())
    for loss in (1.0, 2.0):
        logged.add({"loss": loss})
    report = reporter()
    assert report is not None
    assert (report.round, report.raw_bytes, report.logged, report.groups) == (1, 4400, {"loss": 1.5}, [])
    assert report.sent["none"] == 400 and 1000 <= report.sent["int8"] < 1100
    assert not report.only_zeros
    assert reporter() is None, "reports may take a part of the time only"
    member.roster.note_gone(Gone(Role.WORKER, 0, True))
    for pushed in keys:
        push(pushed, 0.0)
    reporter = Reporter(lambda: keys, logged, WorkerStateMachine(Config(), member), Participation())
    report = reporter()
    assert report is not None and report.only_zeros and report.logged == {}
    (group,) = (group for group in report.groups if group.name == "a.weight")
    assert (group.codec, group.elements, group.raw_bytes) == ("none", 1000, 8000)
