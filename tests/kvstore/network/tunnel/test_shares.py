"""A gateway's shares follow what its streams deliver."""

from collections import Counter

import pytest

from kvstore.network.tunnel.shares import SAMPLE, Shares, fair_share


class Link:
    def __init__(self):
        self.shares, self.delivered, self.now = Shares(0.0), Counter(), 0.0

    def carry(self, samples, *rates):
        """Takes and returns MB/s."""
        for _ in range(samples):
            self.now += SAMPLE
            self.delivered.update({stream: int(rate * 1e6 * SAMPLE) for stream, rate in enumerate(rates)})
            shares = self.shares.update({stream: self.delivered[stream] for stream in range(len(rates))}, self.now)
        return [share / 1e6 for share in shares.values()]


@pytest.fixture
def link():
    link = Link()
    link.carry(4, 8, 2, 2)
    assert link.carry(4, 2, 5, 5) == [4, 4, 4]
    return link


@pytest.mark.parametrize(("demands", "share"), [([9, 9, 9], 4), ([2, 9, 9], 5), ([1, 2, 3], 9), ([], 12)])
def test_a_slow_stream_leaves_the_rest_to_the_others(demands, share):
    assert fair_share(12, demands) == share


def test_shares_outlast_a_pause(link):
    assert link.carry(1000, 0.001, 0.001, 0.001) == [4, 4, 4]


def test_a_stream_has_the_whole_link_while_the_others_are_quiet(link):
    assert link.carry(3, 4, 0, 0) == [12, 4, 4]
    assert link.carry(1, 4, 4, 4) == [4, 4, 4]


def test_streams_that_end_leave_their_shares_and_the_last_has_no_limit(link):
    assert link.carry(1, 6, 6) == [6, 6]
    assert link.carry(1, 6) == [0]


def test_a_faster_link_lifts_the_limits_until_it_is_measured(link):
    assert link.carry(2, 5, 5, 5) == [0, 0, 0]
    assert link.carry(3, 20, 20, 20) == [20, 20, 20]


def test_a_slower_link_lowers_the_shares(link):
    assert link.carry(40, 2, 2, 2) == [2, 2, 2]
