"""The table of a gossip job: who meets whom, and a sign for every link; readable on 80 columns."""

from __future__ import annotations

import re

import pytest

from kvstore.network.messages import ProcessStatus, Status
from kvstore.network.messages.gossip import GossipStatus
from kvstore.server.status.ask import JobStatus
from kvstore.server.status.report import print_status
from kvstore.shared_types import Role


def job(workers: int, gossip: GossipStatus | None) -> JobStatus:
    processes = [ProcessStatus(Role.WORKER, rank, "active", 1.25, "tcp://h:1", "host", 7) for rank in range(workers)]
    return JobStatus(Status(sequence=1, role=Role.SCHEDULER, rank=0, job="j", num_workers=workers, num_servers=0,
                            processes=processes, gossip=gossip), {})  # fmt: skip


def shown(capsys: pytest.CaptureFixture[str], found: JobStatus) -> tuple[list[list[str]], str]:
    print_status(found, keys=False)
    out = capsys.readouterr().out
    return [re.split(r"\s{2,}", line.strip()) for line in out.splitlines() if line[:1].isdigit()], out


def test_pairs_speeds_and_links(capsys: pytest.CaptureFixture[str]) -> None:
    speeds = [[0.0, 5e6, -1.0], [5e6, 0.0, 0.0], [-1.0, 0.0, 0.0]]
    gossip = GossipStatus(7, [(0, 2)], [0, 1, 2], speeds, 5e6, 0.04, 3, 1, True)
    rows, out = shown(capsys, job(4, gossip))
    assert rows == [
        ["0", "active", "1.2 s ago", "2", "?", "-.?"],
        ["1", "active", "1.2 s ago", ".-x"],
        ["2", "active", "1.2 s ago", "0", "?", "?x-"],
        ["3", "active", "1.2 s ago"],
    ]
    assert "Round 7. So far, 3 exchanges failed and 1 one-sided exchanges" in out
    assert "differ by 0.2 (" in out
    assert "faster than 5 MB/s" in out
    assert "PARTITIONED" in out


def test_speed_to_the_peer_is_in_megabytes(capsys: pytest.CaptureFixture[str]) -> None:
    gossip = GossipStatus(1, [(0, 1)], [0, 1], [[0.0, 2.5e6], [2.5e6, 0.0]], 1e6, None, 0, 0)
    rows, out = shown(capsys, job(2, gossip))
    assert rows[0][3:] == ["1", "2.5", "-#"]
    assert "differ by" not in out


@pytest.mark.parametrize("workers", [32, 33, 200])
def test_eighty_columns_are_enough(workers: int, capsys: pytest.CaptureFixture[str]) -> None:
    ranks = list(range(workers))
    speeds = [[0.0 if rank == other else 123.456e6 for other in ranks] for rank in ranks] if workers < 129 else []
    pairs = [(rank, rank + 1) for rank in range(0, workers - 1, 2)]
    rows, out = shown(capsys, job(workers, GossipStatus(123456, pairs, ranks, speeds, 1e6, 1e-9, 12345, 12, False)))
    assert len(rows) == workers
    assert max(len(line) for line in out.splitlines()) <= 80
    assert rows[1][5:] == {32: ["#-" + 30 * "#"], 33: ["32"], 200: []}[workers]


def test_before_the_start_the_processes_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    found = job(1, None)
    _, out = shown(capsys, found)
    assert "worker 0" in out
    assert "Servers" not in out
