"""When signals end a scheduler or a server."""

import signal

import pytest

from kvstore.server.grace import GracePeriod, cause

TERM, INT, HUP = signal.SIGTERM, signal.SIGINT, signal.SIGHUP


@pytest.mark.parametrize("first", [TERM, HUP])
def test_the_period_runs_from_the_first_signal_however_many_follow(first: int) -> None:
    grace = GracePeriod(30.0, "a server")
    assert not grace.is_over([], False, 0.0)
    assert not grace.is_over([first], True, 100.0)
    assert not grace.is_over([first, TERM, HUP], True, 129.9)
    assert grace.is_over([first, TERM, HUP], True, 130.0)


@pytest.mark.parametrize(("signals", "is_needed"), [([TERM], False), ([INT], True), ([TERM, INT], True)])
def test_it_is_over_at_once_without_workers_or_after_sigint(signals: list[int], is_needed: bool) -> None:
    assert GracePeriod(30.0, "a server").is_over(signals, is_needed, 0.0)


def test_a_long_wait_is_explained_once(caplog: pytest.LogCaptureFixture) -> None:
    grace = GracePeriod(30.0, "a server")
    for now in (0.0, 2.9, 5.0, 6.0):
        grace.is_over([TERM], True, now)
    assert caplog.messages == [
        "a server got SIGTERM; waiting up to 25 s more for the workers to exit (KVSTORE_GRACE). SIGINT ends it now"
    ]


def test_the_two_signals_of_a_supervisor_count_as_sigterm() -> None:
    assert [cause(signals) for signals in ([INT, TERM], [TERM, INT], [INT], [HUP])] == [TERM, TERM, INT, HUP]
