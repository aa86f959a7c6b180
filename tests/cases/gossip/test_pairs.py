"""What users of other systems ran into (R56): pairs by bad measurements, partners that select different elements."""

from __future__ import annotations

import networkx
import numpy as np
import pytest

from kvstore.gossip.mask import masks
from kvstore.server.gossip.matching import Matcher
from kvstore.server.gossip.speeds import SpeedBook, choose_threshold


@pytest.mark.parametrize("measured", [True, False])
def test_bad_measurements_still_give_valid_pairs_on_good_links(measured: bool) -> None:
    peers, rounds = 6, 500
    book, matcher = SpeedBook(56), Matcher(56, 20)
    for rank in range(peers):
        book.join(rank)
        matcher.join(rank, 0)
    for worker in range(peers if measured else 0):
        for other in set(range(peers)) - {worker}:
            speed = {(0, 1): 0.01e6, (2, 3): 0.0, (5, 0): 2e6}.get((worker, other), 4e6)
            if {worker, other} != {4, 5}:  # this link was never measured
                book.report(worker, other, speed, 0)
    used = dict.fromkeys([(0, 1), (2, 3), (4, 5)], 0)
    met = []
    for round in range(1, rounds + 1):
        if measured:
            book.report(2, 3, 0, round)
        speeds = book.matrix(range(peers), round)
        pairing = matcher.pair(round, range(peers), speeds, choose_threshold("auto", speeds))
        assert sorted(rank for pair in pairing.pairs for rank in pair) == list(range(peers)) and not pairing.partitioned
        for pair in pairing.pairs:
            used[pair] = used.get(pair, 0) + 1
        met.append(pairing.pairs)
        assert round < 50 or networkx.is_connected(networkx.Graph([pair for pairs in met[-50:] for pair in pairs]))
    at_random = rounds / (peers - 1)
    if measured:
        assert used[0, 1] < at_random / 4 and used[2, 3] == 0
    else:
        assert all(at_random / 2 < times < at_random * 2 for times in used.values())


def test_partners_select_alike_rounds_differ_and_everything_is_exchanged() -> None:
    elements, c = 10_000, 20
    drawn = [masks(56, round, [elements], c)[0] for round in range(1, 10 * c + 1)]
    assert all(np.array_equal(mask, masks(56, round, [elements], c)[0]) for round, mask in enumerate(drawn, 1))
    assert len({mask.tobytes() for mask in drawn}) == len(drawn)
    assert len(np.unique(np.concatenate(drawn))) >= 0.99 * elements
