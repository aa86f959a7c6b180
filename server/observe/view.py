"""The summary of a job that the dashboard and the terminal display.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import Counter
from statistics import fmean

import msgspec

from kvstore.network.messages.gossip import GossipStatus
from kvstore.network.report import KeyGroup
from kvstore.server.observe.history import JobHistory, Point, Remark
from kvstore.server.observe.shares import TimeShares
from kvstore.shared_types import Role


class WorkerView(msgspec.Struct, array_like=True, frozen=True):
    """One worker's row in a `JobView`.

    Attributes:
        age: The seconds since its last heartbeat.
        spent: How it has recently divided its time, or None while that is unknown.
        sent: The bytes per second that it has recently sent.
        received: The bytes per second that it has recently received.
    """

    rank: int
    state: str
    host: str
    age: float
    round: int
    spent: TimeShares | None
    sent: float
    received: float


class TrafficTotals(msgspec.Struct, frozen=True):
    """The bytes that all workers have transferred in one direction since the start, and their uncompressed size."""

    bytes: int
    raw: int


class JobView(msgspec.Struct, frozen=True):
    """A snapshot of a job for display, which the dashboard receives as JSON.

    Attributes:
        seconds: The time since the job was first observed.
        pace: The recent rounds per minute.
        lost: The fraction of their time that workers spend on communication, including encoding, or None while unknown.
        expected: The number of workers that the job should have.
        codecs: The codecs in use, beginning with the one that has sent the most bytes.
        groups: Figures for groups of keys, which one worker reports for all.
        waiting: The fraction of their time that workers wait for stragglers, or None while unknown.
        alerts: Messages about logged values that are not finite, and about faulty workers.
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
    pushed: TrafficTotals
    pulled: TrafficTotals
    codecs: list[str]
    groups: list[KeyGroup]
    curves: dict[str, list[Point]]
    gossip: GossipStatus | None
    waiting: float | None = None
    alerts: list[str] = []


def view_of(history: JobHistory) -> JobView:
    """Return the `JobView` of the job's current state in `history`. Vacant slots are omitted."""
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
    bytes_by_codec: Counter[str] = Counter()
    for report in reports:
        bytes_by_codec.update(report.sent)

    return JobView(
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
        pushed=TrafficTotals(sum(report.sent_bytes for report in reports), sum(report.raw_bytes for report in reports)),
        pulled=TrafficTotals(
            sum(report.pulled_bytes for report in reports), sum(report.raw_pulled_bytes for report in reports)
        ),
        codecs=[codec for codec, _ in bytes_by_codec.most_common()],
        groups=next((report.groups for report in reports if report.groups), []),
        curves={name: curve.points for name, curve in history.curves.items()},
        gossip=status.gossip,
    )
