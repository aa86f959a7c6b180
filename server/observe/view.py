"""What people are shown of a job, on the page and on the terminal. Pure."""

from __future__ import annotations

from collections import Counter
from statistics import fmean

import msgspec

from kvstore.network.messages.gossip import GossipStatus
from kvstore.network.report import KeyGroup
from kvstore.server.observe.history import History, Point, Remark
from kvstore.server.observe.shares import Spent
from kvstore.shared_types import Role


class WorkerView(msgspec.Struct, array_like=True, frozen=True):
    """One worker. `age`: seconds since its last heartbeat. `spent`: None while that is not known.
    `sent`, `received`: bytes per second."""

    rank: int
    state: str
    host: str
    age: float
    round: int
    spent: Spent | None
    sent: float
    received: float


class Traffic(msgspec.Struct, frozen=True):
    """Bytes of all workers in one direction since the start, and what they would have been uncompressed."""

    bytes: int
    raw: int


class View(msgspec.Struct, frozen=True):
    """A job as it is now.

    `pace` is in rounds a minute. `lost` is the share of their time that workers spend on communication, including
    encoding, and `waiting` the share in which they wait for stragglers; both are None while unknown. `alerts` describes
    logged values that are not finite, and faulty workers.

    `expected` is the number of workers that the job should have. `codecs` begins with the one that sent the most bytes.
    `groups` has figures for groups of keys, which one worker reports for all.
    """

    job: str
    seconds: float
    round: int
    pace: float
    lost: float | None
    expected: int
    servers: int
    workers: list[WorkerView]
    remarks: list[Remark]
    pushed: Traffic
    pulled: Traffic
    codecs: list[str]
    groups: list[KeyGroup]
    curves: dict[str, list[Point]]
    gossip: GossipStatus | None
    waiting: float | None = None
    alerts: list[str] = []


def view_of(history: History) -> View:
    status = history.status
    shares = history.spent()
    workers = [
        WorkerView(
            worker.rank,
            worker.state,
            worker.host,
            round(worker.age, 1),
            worker.report.round if worker.report else 0,
            shares.get(worker.rank),
            *history.bytes_per_second(worker.rank),
        )
        for worker in sorted(history.workers, key=lambda worker: worker.rank)
        if worker.state != "vacant"
    ]
    reports = history.reports.values()
    codecs: Counter[str] = Counter()
    for report in reports:
        codecs.update(report.sent)
    return View(
        job=status.job,
        seconds=history.now - history.began,
        round=history.round,
        pace=history.pace,
        lost=fmean(share.encoding + share.wire for share in shares.values()) if shares else None,
        waiting=fmean(share.waiting for share in shares.values()) if shares else None,
        alerts=history.alerts(),
        expected=status.num_workers - sum(worker.state == "vacant" for worker in history.workers),
        workers=workers,
        remarks=history.remarks(),
        servers=sum(process.role is Role.SERVER for process in status.processes),
        pushed=Traffic(sum(report.sent_bytes for report in reports), sum(report.raw_bytes for report in reports)),
        pulled=Traffic(
            sum(report.pulled_bytes for report in reports), sum(report.raw_pulled_bytes for report in reports)
        ),
        codecs=[codec for codec, _ in codecs.most_common()],
        groups=next((report.groups for report in reports if report.groups), []),
        curves={name: curve.points for name, curve in history.curves.items()},
        gossip=status.gossip,
    )
