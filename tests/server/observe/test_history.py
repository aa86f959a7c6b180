"""What is said of a job: how fast it is, and which worker holds the others back or contributes nothing."""

from __future__ import annotations

import pytest
from msgspec import structs

from kvstore.network.messages import ProcessStatus
from kvstore.network.report import Report
from kvstore.server.observe.history import PACE, JobHistory, Remark
from kvstore.server.observe.progress import ProgressReporter
from kvstore.shared_types import Role
from tests.server.observe.job import history, report, status, worker


def test_pace_bytes_and_curves() -> None:
    job = history()
    assert (job.round, job.pace, job.contributors) == pytest.approx((120, 120.0, 3))
    assert job.bytes_per_second(2) == pytest.approx((2e6, 4e6))
    assert job.round_times[4] == 118 and sum(job.round_times) == 118, "half a second each; before the first is no round"
    assert job.curves[PACE].points[-1].mean == pytest.approx(120.0)
    assert job.curves["loss"].points[1][:2] == (1.0, 0.5)
    assert job.remarks() == []


def test_the_fastest_worker_is_no_straggler_to_balanced_ones():
    job = history(slow=True)
    for rank in (0, 2):
        job.reports[rank] = structs.replace(job.reports[rank], takes_fewer_steps=True)
    assert job.remarks() == []


@pytest.mark.parametrize(("link_share", "cause"), [(0.35, "slow link"), (0.05, "straggler")])
def test_slow_uploads_are_a_slow_link_unless_that_has_been_much_faster(link_share, cause):
    job = JobHistory()
    for second in range(61):
        slow = report(second, second, 0.5 * second, push_seconds=0.4 * second, link_seconds=link_share * second)
        job.add(status(worker(0, report(second, second, 0.5 * second)), worker(1, slow)), second)
    assert job.remarks() == [Remark(1, f"{cause}; the others wait 40 % of their time for it")]


def test_each_joiner_is_announced_once_when_it_begins_to_train():
    job, progress, lines = JobHistory(), ProgressReporter(), []
    for second, step in enumerate([None, 0, 0, None, 12, 12]):
        job.add(status(worker(0, report(second, 1)), worker(1, report(second, 1, first_step=step))), second)
        lines += progress.lines(job)
    assert lines == ["worker 1 begins to train at step 0", "worker 1 begins to train at step 12"]


def test_the_worker_that_the_others_wait_for_is_named() -> None:
    assert history(slow=True).remarks() == [Remark(1, "straggler; the others wait 50 % of their time for it")]


@pytest.mark.parametrize(
    ("last", "after", "text"),
    [
        (worker(1, report(60, 120), "lost", 40.0), 1, "lost; last heartbeat 40 s ago"),
        (worker(1, report(60, 120), age=12.0), 1, "no heartbeat for 12 s"),
        (worker(1, report(61, 122, only_zeros=True)), 1, "contributes nothing: its gradients are all zero"),
        (worker(1, report(70, 121)), 10, "the others have waited 9 s for its push of round 122"),
        (worker(1, report(61, 121)), 1, None),
        (worker(1, None), 1, None),
        (worker(1, report(60, 120), "left", 40.0), 1, None),
    ],
)
def test_workers_that_do_not_take_part_are_named(last: ProcessStatus, after: int, text: str | None) -> None:
    job = history()
    for second in (1, after):
        others = (worker(rank, report(60 + second, 122)) for rank in (0, 2))
        job.add(status(*others, last), 160.0 + second)
    assert job.remarks() == ([] if text is None else [Remark(1, text)])


def test_a_worker_is_missed_in_slow_rounds_and_before_its_first() -> None:
    """Rounds take 20 s; worker 1 has not pushed anything yet."""
    job = history()
    for round in range(1, 5):
        others = [worker(rank, report(60 + 20 * round, 120 + round)) for rank in (0, 2)]
        job.add(status(*others, worker(3, report(60 + 20 * round, 0))), 160.0 + 20 * round)
    assert [remark.rank for remark in job.remarks()] == []
    job.add(status(*others, worker(3, report(150, 0))), 160.0 + 80 + 70)
    assert job.remarks() == [Remark(3, "the others have waited 70 s for its push of round 124")]


def test_an_asynchronous_worker_that_pushes_nothing_is_named() -> None:
    job = history()
    server = worker(0, Report(staleness=[(1, 5)]))
    server = structs.replace(server, role=Role.SERVER)
    for second in range(1, 62):
        moving = worker(0, report(60 + second, 120 + 2 * second))
        job.add(status(moving, worker(1, report(60 + second, 120)), server), 160.0 + second)
    assert job.remarks() == [Remark(1, "contributes nothing: no push for 61 s")]
