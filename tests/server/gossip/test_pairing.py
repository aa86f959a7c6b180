"""What the coordinator remembers of links, and when the preferred speed is chosen again."""

from __future__ import annotations

import numpy as np

from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages.gossip import Outcome, RoundEnd, Speed
from kvstore.server.gossip.matching import THRESHOLD_EVERY, PairingPlanner
from kvstore.server.measure.gossip import uniform

MEMBERS = [0, 1, 2, 3]
FAST = {(0, 1), (1, 2), (2, 3), (3, 0)}


def ends(round: int, factor: float = 1) -> list[RoundEnd]:
    """Workers in a ring of fast links; across it they are slow."""
    found = []
    for rank in MEMBERS:
        others = [other for other in MEMBERS if other != rank]
        speeds = [Speed(other, factor * (9e6 if {(rank, other), (other, rank)} & FAST else 1e6)) for other in others]
        found.append(RoundEnd(rank=rank, round=round, outcome=Outcome.DONE, speeds=speeds))
    return found


def test_pairs_use_fast_links_once_they_are_known() -> None:
    pairings = PairingPlanner(GossipSettings(b_thres=2.0))
    for rank in MEMBERS:
        pairings.join(rank, 0)
        pairings.join(rank, 0)  # nothing happens
    pairings.plan(1, MEMBERS)
    pairings.report(ends(1), 1)
    assert pairings.threshold == 2e6
    for round in range(2, 12):
        pairs = pairings.plan(round, MEMBERS).pairs
        assert len(pairs) == 2
        assert all({pair, pair[::-1]} & FAST for pair in pairs)


def test_threshold_is_chosen_again_now_and_then() -> None:
    pairings = PairingPlanner(GossipSettings())
    for rank in MEMBERS:
        pairings.join(rank, 0)
    pairings.plan(1, MEMBERS)
    pairings.report(ends(1), 1)
    pairings.plan(2, MEMBERS)
    before = pairings.threshold
    assert before > 0, "what was measured counts at once"
    pairings.report(ends(2, 0.5), 2)
    for round in range(3, THRESHOLD_EVERY):
        pairings.plan(round, MEMBERS)
        assert pairings.threshold == before
    pairings.plan(THRESHOLD_EVERY, MEMBERS)
    assert pairings.threshold < before
    pairings.leave(3)
    pairings.leave(3)
    pairings.plan(THRESHOLD_EVERY + 1, MEMBERS[:3])
    assert pairings.threshold != before


def test_a_job_soon_leaves_slow_links_alone() -> None:
    """Of 32 workers, each measures another one per round; all 31 links are known after as many rounds."""
    members, slow = range(32), []
    for seed in range(8):
        speeds, pairings = uniform(32, seed) * 1e6, PairingPlanner(GossipSettings(seed=seed))
        for rank in members:
            pairings.join(rank, 0)
        for round in range(1, 32):
            plan = pairings.plan(round, members)
            met = [*plan.pairs, *(pair[::-1] for pair in plan.pairs), *plan.probes.items()]
            found = [
                RoundEnd(
                    rank=rank, round=round, outcome=Outcome.DONE, speeds=[Speed(other, float(speeds[rank, other]))]
                )
                for rank, other in met
            ]
            pairings.report(found, round)
            slow.append(min(speeds[pair] for pair in plan.pairs) < 1e6)
    assert np.mean(slow) < 0.2, f"rounds of {np.mean(slow):.0%} had a link below 1 MB/s"
