"""The prices that a worker states for lossless pulls, from made-up times."""

from __future__ import annotations

import pytest

from kvstore.distributed.pull_costs import (
    CPU_WEIGHT,
    FIRST_ROUNDS,
    HANDLING_SECONDS,
    PROHIBITIVE,
    TRIAL_ANSWERS,
    LinkTimer,
    Prices,
    PullCosts,
)

MB, ELEMENTS = 1_000_000, 250_000
OFFSET = -5000.0
"""The server's clock minus the worker's."""


class Link:
    """Delivers rounds of four messages to a timer, after an acknowledgement and a wait for other workers."""

    def __init__(self, timer, rate, latency=0.02):
        self.timer, self.rate, self.latency, self.now = timer, rate, latency, 0.0

    def round(self, size=MB, wait=0.0, stall=0.0, work=0.0):
        self.timer.note_message("server", self.now + OFFSET, self.now + self.latency)
        sent = self.now + wait
        arrived = handled = sent + self.latency + stall
        for chunk in range(4):
            arrived += size / self.rate
            handled = max(arrived, handled)
            self.timer.note_values("server", sent + OFFSET, handled, [chunk], size, MB)
            self.timer.note_work(work)
            handled += work
        self.now = handled


@pytest.mark.parametrize("rate", [1.25e7, 1.25e9])
@pytest.mark.parametrize("wait", [0.0, 0.5])
def test_the_rate_excludes_latency_and_the_wait_for_other_workers(rate, wait):
    link = Link(LinkTimer(), rate)
    link.round(wait=wait)
    link.round(wait=wait)
    assert 1 / link.timer.seconds_per_byte == pytest.approx(rate, rel=0.02)


def test_a_stall_is_ignored_but_a_slower_link_is_not():
    link = Link(LinkTimer(), 1e9)
    for stall in (0, 1, 1, 0):
        link.round(stall=stall)
    assert 1 / link.timer.seconds_per_byte == pytest.approx(1e9, rel=0.01)

    link.rate = 1e7
    for _ in range(5):
        link.round()
    assert 1 / link.timer.seconds_per_byte == pytest.approx(1e7, rel=0.01)


def test_short_answers_and_other_pulls_say_nothing_about_the_link():
    link = Link(LinkTimer(), 1e7)
    link.round()
    link.rate = 1e12  # a rate limiter lets bursts pass
    for _ in range(8):
        link.round(size=1000)
        link.timer.note_values("server", link.now + OFFSET, link.now + link.latency, [], 4, 4)
    assert 1 / link.timer.seconds_per_byte == pytest.approx(1e7, rel=0.01)


def test_a_busy_worker_does_not_blame_the_link():
    link = Link(LinkTimer(), 1e9)
    for _ in range(2):
        link.round(work=0.1)
    assert 1 / link.timer.seconds_per_byte >= 0.99e9


def test_clocks_that_drift_apart_do_not_slow_the_link():
    timer = LinkTimer()
    for now in range(0, 36_000, 60):
        stamp = now * (1 - 5e-5)
        timer.note_message("server", stamp, now)
        timer.note_values("server", stamp, now + 0.001, [0], MB, MB)
    assert 1 / timer.seconds_per_byte == pytest.approx(1e9, rel=0.01)


def timed_costs(rate, first_seconds=0.002, plain_rounds=FIRST_ROUNDS):
    """Return costs whose trial is over: two decodes take 2 ms together, and the rest of an answer 3 ms."""
    costs = PullCosts()
    link = Link(costs.link, rate)
    for _ in range(plain_rounds):
        link.round()
    link.round(size=1000)
    for seconds in [first_seconds] + [0.002] * (TRIAL_ANSWERS - 1):
        assert costs.prices("kind", ELEMENTS, 2) == Prices(0, 0)
        costs.note_work("kind", ELEMENTS, 2, seconds, 0.003)
    return costs


@pytest.mark.parametrize(("rate", "worth"), [(1e7, 1.01e7), (5e8, 1e9)])
def test_prices_are_the_bytes_that_the_link_carries_during_the_work(rate, worth):
    prices = timed_costs(rate, first_seconds=0.5).prices("kind", ELEMENTS, 3)
    expected = CPU_WEIGHT * 0.001 * worth, CPU_WEIGHT * (0.003 + HANDLING_SECONDS) * worth
    assert prices == pytest.approx(expected, rel=0.01)


def test_no_work_pays_on_a_link_that_is_as_fast_as_the_cpu_copies():
    assert timed_costs(1.25e9).prices("kind", ELEMENTS, 3) == Prices(PROHIBITIVE, PROHIBITIVE)


def test_a_very_slow_decoder_ends_its_trial_early():
    costs = timed_costs(1e8)
    for _ in range(2):
        assert costs.prices("slow", ELEMENTS, 3) == Prices(0, 0)
        costs.note_work("slow", ELEMENTS, 1, 3.0, 0.0)
    assert costs.prices("slow", ELEMENTS, 3).decode > 100 * MB


@pytest.mark.parametrize(("rate", "plain_rounds", "is_enough"), [(1e7, 0, False), (1e7, 1, True), (1e8, 2, False)])
def test_a_link_that_was_hardly_timed_gets_uncompressed_pulls(rate, plain_rounds, is_enough):
    prices = timed_costs(rate, plain_rounds=plain_rounds).prices("kind", ELEMENTS, 3)
    assert (prices is not None) == is_enough


@pytest.mark.parametrize(("rate", "times_link_again"), [(1e8, True), (1e6, False)])
def test_measurements_are_repeated_seldom(rate, times_link_again):
    costs, free, plain = timed_costs(rate), [], []
    for number in range(3, 10_000):
        prices = costs.prices("kind", ELEMENTS, number)
        if prices is None:
            plain.append(number)
        elif prices == Prices(0, 0):
            free.append(number)
            costs.note_work("kind", ELEMENTS, 2, 0.002, 0.003)
    assert 0 < len(free) < 50 and free[0] < 100
    assert bool(plain) == times_link_again and len(plain) < 10
