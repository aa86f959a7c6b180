"""What `launch` says about the first machine's link: that it limits a job, and its traffic."""

import pytest
from msgspec import structs

from kvstore.network.messages import ProcessStatus
from kvstore.network.report import Exchanges, Report
from kvstore.server.observe.history import NO_STATUS, JobHistory
from kvstore.server.observe.progress import ProgressReporter
from kvstore.server.observe.traffic import TrafficNote
from kvstore.shared_types import Role

SIZE = 3_000_000


def warnings(peaks, exchange_seconds, round_seconds, push_seconds=1.6, about="first machine", **fields):
    """`peaks`: each worker's bandwidth in MB/s, or 0 on the first machine."""
    history, progress, lines = JobHistory(), ProgressReporter(), []
    for number in range(1, 12):
        exchanges, now = Exchanges(number, number * exchange_seconds, number * SIZE), number * round_seconds
        pushes = {"push_seconds": number * push_seconds, "sent": {"auto": number * SIZE}, **fields}
        pushes["pulled_bytes"] = number * SIZE // 2
        reports = [Report(now, number, **pushes, exchanges=exchanges, peak_bandwidth=1e6 * peak) for peak in peaks]
        workers = [ProcessStatus(Role.WORKER, rank, "active", 0, "", "", 1, one) for rank, one in enumerate(reports)]
        history.add(structs.replace(NO_STATUS, processes=workers), now)
        lines += progress.lines(history)
    return [line for line in lines if about in line]


def test_it_comes_once_with_the_figures_and_the_remedy():
    (text,) = warnings([0] + [2] * 7, 10, 35)
    assert "7 remote workers share the 16.8 Mbit/s" in text and "10.0 s" in text and "faster link" in text


def test_the_wait_of_balanced_workers_is_not_blamed_on_the_link():
    assert not warnings([0] + [2] * 7, 10, 35, takes_fewer_steps=True)


def test_a_shared_link_that_short_rounds_hide_is_no_fault():
    assert not warnings([0] + [2] * 7, 10, 35, server_link_suffices=True)


def test_the_traffic_is_told_once_if_any_leaves_the_machine():
    (text,) = warnings([0] + [2] * 7, 10, 36, about="traffic")  # 100 rounds per hour
    assert "sends about 0.32 GB per hour, and this one 0.16 GB per hour to each (1.1 GB per hour in all)" in text
    assert "as with sync_every=100, delay='auto', auto_scale='diversity'" in text
    assert not warnings([0, 0], 10, 36, about="traffic")


def test_the_traffic_is_told_again_when_the_rounds_have_become_shorter():
    note, now, said = TrafficNote(), 0, []
    for number, seconds in enumerate([36] * 10 + [12] * 30 + [36] * 10, 1):
        now, size = now + seconds, number * SIZE
        report = Report(now, sent={"auto": size}, pulled_bytes=size, exchanges=Exchanges(number), peak_bandwidth=1e6)
        said.append(note.take(dict.fromkeys(range(1, 8), report)))
    first, second = filter(None, said)
    assert "(2.2 GB per hour in all)" in first and "(6.7 GB per hour in all)" in second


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
