"""The warning that the first machine's link limits a job."""

import pytest
from msgspec import structs

from kvstore.network.messages import ProcessStatus
from kvstore.network.report import Exchanges, Report
from kvstore.server.observe.history import NO_STATUS, History
from kvstore.server.observe.progress import Progress
from kvstore.shared_types import Role

SIZE = 3_000_000


def warnings(peaks, exchange_seconds, round_seconds, push_seconds=1.6, **fields):
    """`peaks`: each worker's bandwidth in MB/s, or 0 on the first machine."""
    history, progress, lines = History(), Progress(), []
    for number in range(1, 12):
        exchanges, now = Exchanges(number, number * exchange_seconds, number * SIZE), number * round_seconds
        pushes = {"push_seconds": number * push_seconds, "sent": {"auto": number * SIZE}, **fields}
        reports = [Report(now, number, **pushes, exchanges=exchanges, peak_bandwidth=1e6 * peak) for peak in peaks]
        workers = [ProcessStatus(Role.WORKER, rank, "active", 0, "", "", 1, one) for rank, one in enumerate(reports)]
        history.add(structs.replace(NO_STATUS, processes=workers), now)
        lines += progress.lines(history)
    return [line for line in lines if "first machine" in line]


def test_it_comes_once_with_the_figures_and_the_remedy():
    (text,) = warnings([0] + [2] * 7, 10, 35)
    assert "7 remote workers share the 16.8 Mbit/s" in text and "10.0 s" in text and "faster link" in text


def test_the_wait_of_balanced_workers_is_not_blamed_on_the_link():
    assert not warnings([0] + [2] * 7, 10, 35, takes_fewer_steps=True)


def test_slow_pushes_show_it_even_if_one_worker_has_never_had_the_link_to_itself():
    assert warnings([0, 3, 3, 1], 4, 12, push_seconds=3)


@pytest.mark.parametrize(
    ("peaks", "exchange_seconds", "round_seconds"),
    [
        pytest.param([0, 2, 2, 0.3], 10, 35, id="one worker's own link is slow"),
        pytest.param([0, 2], 10, 35, id="nobody shares the link"),
        pytest.param([0, 0, 0], 10, 35, id="one machine"),
        pytest.param([0, 20, 20], 1, 3, id="latency"),
        pytest.param([0, 2, 2], 10, 500, id="the link is mostly idle"),
    ],
)
def test_no_false_alarm(peaks, exchange_seconds, round_seconds):
    assert not warnings(peaks, exchange_seconds, round_seconds)
