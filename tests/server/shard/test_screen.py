"""The verdict on a round's pseudo-gradients, and what a server holds until it is known."""

import numpy as np
import pytest

from kvstore.compression.codec import Context
from kvstore.compression.codecs.none import NoneCodec
from kvstore.server.shard.aggregate import Aggregate, Encoded
from kvstore.server.shard.screen import Screen
from kvstore.values.magnitude import Magnitude


def screen_of(norms, steps=None, workers=None):
    screen = Screen(workers or len(norms))
    for rank, norm in enumerate(norms):
        screen.add(rank, Magnitude(norm, steps[rank] if steps else 100, 30.0))
    return screen


@pytest.mark.parametrize(
    ("norms", "steps", "faulty"),
    [
        ([1, 1, 30], None, set()),
        ([1, 1, 31], None, {2}),
        ([1, 1e9], None, set()),
        ([0, 0, 1], None, set()),
        ([0, 1, 1, 1e3], None, {3}),
        ([1e-9, 1, 1], None, set()),
        ([1, 1, 1, 1e3, 1e6], None, {3, 4}),
        ([1, 1, 500], [1, 1, 500], set()),  # the norm grows with the steps
        ([1, 1, 1], [500, 500, 1], set()),  # or it does not
        ([1, 1, 1e5], [1, 1, 500], {2}),
    ],
)
def test_the_verdict(norms, steps, faulty):
    assert screen_of(norms, steps).faulty() == faulty


@pytest.mark.parametrize("seed", range(20))
def test_a_push_that_was_safe_never_turns_out_faulty(seed):
    rng = np.random.default_rng(seed)
    norms = (10.0 ** rng.integers(0, 5, 64) * rng.integers(0, 3, 64)).tolist()
    norms[rng.integers(64)] = 1e9
    safe = set()
    for arrived in range(1, 65):
        screen = screen_of(norms[:arrived], workers=64)
        safe |= {rank for rank in range(arrived) if screen.is_safe(rank)}
        assert not safe & screen.faulty()
    assert safe and screen.faulty()


def test_healthy_pushes_are_summed_once_half_of_them_are_there():
    aggregate, held = Aggregate(np.dtype("f4")), []
    aggregate.screen = Screen(8)
    for rank in range(8):
        context = Context("w", 4, 0, 0, rank=rank, dtype=np.dtype("f4"))
        aggregate.screen.add(rank, Magnitude(1.0 + rank, 10, 30.0))
        aggregate.add(Encoded(NoneCodec(), NoneCodec().encode(np.ones(4, "f4"), None, context)[0], context))
        held.append(len(aggregate._held))
    assert held == [1, 2, 3, 0, 0, 0, 0, 0] and aggregate.finish().tolist() == [8] * 4
