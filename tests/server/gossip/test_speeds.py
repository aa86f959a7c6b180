"""The book of speeds: what is believed of reports, who measures whom, which links count as fast."""

from __future__ import annotations

import math
from collections.abc import Sequence

import networkx
import numpy as np
import pytest
from numpy.typing import NDArray

from kvstore.server.gossip.speeds import (
    MAX_BYTES_PER_SECOND,
    PROBE_EVERY,
    RETRY_AFTER,
    STALE_AFTER,
    SpeedBook,
    choose_threshold,
)


def new_book(count: int) -> SpeedBook:
    book = SpeedBook(0)
    for rank in range(count):
        book.join(rank)
    return book


def tell(book: SpeedBook, speed: float, round: int = 1, *, back: float | None = None) -> float:
    """Report a speed from 0 to 1, and `back` from 1 to 0; return what is known then."""
    book.report(0, 1, speed, round)
    if back is not None:
        book.report(1, 0, back, round)
    return float(book.matrix([0, 1], round)[0, 1])


def uniform(count: int, seed: int) -> NDArray[np.float64]:
    upper = np.triu(5e6 - np.random.default_rng(seed).uniform(0, 5e6, (count, count)), 1)
    return np.asarray(upper + upper.T)


def test_a_link_is_unknown_until_somebody_tells() -> None:
    book = new_book(3)
    unknown = book.matrix([2, 0, 1], 5)
    assert np.array_equal(np.isnan(unknown), ~np.eye(3, dtype=bool)) and np.diag(unknown).tolist() == [0, 0, 0]
    book.report(2, 1, 7.0, 5)
    assert book.matrix([2, 0, 1], 5)[[0, 2], [2, 0]].tolist() == [7, 7], (
        "one end's word must do until the other's comes"
    )


def test_the_slower_direction_counts_and_claims_are_cut() -> None:
    assert tell(new_book(2), 9, back=4) == 4
    assert tell(new_book(2), 4, back=1e300) == 4
    assert tell(new_book(2), 1e300) == MAX_BYTES_PER_SECOND


def test_an_outlier_changes_nothing_and_a_lasting_change_is_taken_up_slowly() -> None:
    book = new_book(2)
    for _ in range(5):
        assert tell(book, 10) == 10
    assert tell(book, 1000) == 10 and tell(book, 0.001) == 10
    steps = [tell(book, 20) for _ in range(20)]
    assert [*steps[:3], steps[-1]] == pytest.approx([10, 13, 15.1, 20], rel=0.01)


def test_unreachable_workers_are_tried_again_later_after_each_failure() -> None:
    book, round = new_book(2), 10
    tell(book, 10)
    for times in (1, 2, 4, 8):
        assert tell(book, 0, round) == 0
        assert book.matrix([0, 1], round + times * RETRY_AFTER)[0, 1] == 0
        round += times * RETRY_AFTER + 1
        assert np.isnan(book.matrix([0, 1], round)[0, 1])
    assert tell(book, 6, round) == 6, "speeds of before the failure must not count"
    assert tell(book, 0, round) == 0 and np.isnan(book.matrix([0, 1], round + RETRY_AFTER + 1)[0, 1])


def test_old_speeds_are_forgotten() -> None:
    book = new_book(2)
    tell(book, 10, 7)
    assert book.matrix([0, 1], 7 + STALE_AFTER)[0, 1] == 10
    assert np.isnan(book.matrix([0, 1], 8 + STALE_AFTER)[0, 1])


def test_nothing_is_kept_of_workers_that_left_or_never_were() -> None:
    book = new_book(2)
    tell(book, 10)
    book.leave(1)
    for reporter, other in ((0, 1), (1, 0), (0, 99), (-1, 0), (0, 0)):
        book.report(reporter, other, 5, 1)
    book.join(2)
    assert np.isnan(book.matrix([0, 2], 1)[0, 1]), "a joiner took over the speeds of a lost worker"
    for rank in range(3, 40):
        book.join(rank)
    book.report(39, 0, 3, 1)
    assert book.matrix([0, 39], 1)[0, 1] == 3


def check_probes(asked: dict[int, int], members: Sequence[int]) -> None:
    assert set(asked) <= set(members) and all(asked[other] == rank != other for rank, other in asked.items())


@pytest.mark.parametrize("count", [2, 3, 8, 9, 32])
def test_new_workers_measure_all_links_one_at_a_time(count: int) -> None:
    book = new_book(count)
    for round in range(1, count + 5):
        asked = book.probes(range(count), round)
        check_probes(asked, range(count))
        for rank, other in asked.items():
            book.report(rank, other, 1, round)
    assert not np.isnan(book.matrix(range(count), round)).any()
    assert all(book.probes(range(count), later) == {} for later in range(round + 1, round + 100))
    book.join(count)
    met = [book.probes(range(count + 1), round)]
    assert met[0].keys() >= {count} and len(met[0]) == 2, "only the joiner has links to measure"


def test_many_workers_measure_some_links_only() -> None:
    count, probes = 200, 0
    book = new_book(count)
    for round in range(1, PROBE_EVERY):
        asked = book.probes(range(count), round)
        check_probes(asked, range(count))
        probes += len(asked)
        for rank, other in asked.items():
            book.report(rank, other, 1, round)
    assert probes / count == pytest.approx(2 * math.ceil(math.log2(count)), abs=1)
    graph = networkx.from_numpy_array(np.nan_to_num(book.matrix(range(count), round)))
    assert networkx.is_connected(graph)


def test_who_has_not_reported_yet_is_not_asked_again_at_once() -> None:
    book = new_book(4)
    first = book.probes(range(4), 1)
    assert len(first) == 4 and book.probes(range(4), 2) == {}
    book.report(0, first[0], 5, 2)
    book.report(first[0], 0, 5, 2)
    assert book.probes(range(4), 3) == {}, "the two have no other worker that is free"
    assert len(book.probes(range(4), 1 + PROBE_EVERY)) == 4


def test_forgotten_links_are_measured_now_and_then() -> None:
    book = new_book(2)
    tell(book, 10, back=10)
    first = 2 + STALE_AFTER
    rounds = [round for round in range(first, first + 2 * PROBE_EVERY) if book.probes([0, 1], round)]
    assert [round % PROBE_EVERY for round in rounds] == [0, 0]


def test_a_given_threshold_is_in_megabytes() -> None:
    assert choose_threshold(2.5, uniform(4, 0)) == 2.5e6


@pytest.mark.parametrize("seed", range(5))
def test_automatic_threshold_is_the_highest_that_keeps_degrees_and_connection(seed: int) -> None:
    count, needed = 32, 8
    speeds = uniform(count, seed)

    def suffices(threshold: float) -> bool:
        fast = speeds > threshold
        return bool((fast.sum(axis=0) >= needed).all() and networkx.is_connected(networkx.from_numpy_array(fast)))

    threshold = choose_threshold("auto", speeds)
    assert suffices(threshold) and not suffices(np.nextafter(threshold, np.inf))


def test_automatic_threshold_keeps_groups_connected() -> None:
    labels = np.repeat([0, 1], 10)
    speeds = np.where(labels[:, None] == labels, 5e6, 1e6) * ~np.eye(20, dtype=bool)
    assert choose_threshold("auto", speeds) == np.nextafter(1e6, 0)
    assert choose_threshold("auto", np.where(speeds == 1e6, 0, speeds)) == np.nextafter(5e6, 0)


def test_automatic_threshold_with_little_known() -> None:
    unknown = np.where(np.eye(6, dtype=bool), 0, np.nan)
    assert choose_threshold("auto", unknown) == 0
    unknown[0, 1] = unknown[1, 0] = 3e6
    assert choose_threshold("auto", unknown) == np.nextafter(3e6, 0), "a joiner must not spoil it"
    assert choose_threshold("auto", np.zeros((1, 1))) == choose_threshold("auto", np.zeros((0, 0))) == 0
