"""Small keys that are summed together get the answers and the state of keys that are summed one by one."""

import numpy as np
import pytest

from kvstore.compression.kernels.reference.twobit import packed_size
from kvstore.network.messages import Awaited, ChunkEntry, Pull, Push, PushEntry, ReadState
from kvstore.server.shard import fusion, push_pull
from kvstore.server.shard.stored import JOINT
from kvstore.shared_types import Failure
from kvstore.values.update_terms import UpdateTerms

SIZES = {f"k{number}": 1 + 5 * number for number in range(12)}


def new_shard(make_shard, optimizer=False, **facts):
    shard = make_shard()
    for key, size in SIZES.items():
        shard.assign(key, np.ones(size, np.float32), **facts)
        for rank in (0, 1):
            shard.declare(rank, key, (size,), **facts)
    if optimizer:
        shard.set_optimizer(0, "adam", wd=0.1, lr_mult={"k3": 0, "k1*": 2})
    return shard


def push(shard, rank, pushes):
    entries, frames = zip(*pushes, strict=True)
    return shard.send(rank, Push(sequence=shard.next(), rank=rank, entries=list(entries)), *frames)


def ones(number=1, keys=SIZES):
    return [(PushEntry(key, 0, number, "none"), np.ones(SIZES[key], np.float32)) for key in keys]


def random_push(random, key, number, codec, terms):
    fault = random.random()
    if fault < 0.01:
        return PushEntry(key, 0, number, "none", failure=Failure("NonFiniteError", "NaN")), b""
    if codec == "none" or fault < 0.03:
        return PushEntry(key, 0, number, "none", terms=terms), random.standard_normal(SIZES[key], np.float32)
    threshold = -1.0 if fault < 0.04 else float(random.choice([0.3, 0.3, 0.3, 0.5]))
    frame = random.bytes(packed_size(SIZES[key]) + (fault > 0.99))
    return PushEntry(key, 0, number, "2bit", {"threshold": threshold}, terms=terms), frame


def random_program(shard, seed):
    """Rounds with skipped keys, several orders, repeated messages and bad pushes. Returns all that can be seen."""
    random, rounds, seen = np.random.default_rng(seed), dict.fromkeys(SIZES, 0), []
    for _ in range(12):
        keys = [key for key in SIZES if random.random() < 0.9]
        codec = random.choice(["none", "2bit"])
        for key in keys:
            rounds[key] += 1
        for rank in random.permutation(2).tolist():
            terms = UpdateTerms(0, 0.5 + rank) if random.random() < 0.3 else None
            pushes = [random_push(random, str(key), rounds[key], codec, terms) for key in random.permutation(keys)]
            cut = int(random.choice([0, 0, 2]))
            for some in filter(None, [pushes[:cut], pushes[cut:], pushes[cut:] * (random.random() < 0.1)]):
                seen.append(sorted(push(shard, rank, some)))
            seen += [shard.pull(rank, key, rounds[key], aborts_after=rounds[key] - 1) for key in keys[:4]]
            if random.random() < 0.1:
                shard.tick(shard.now + 1.5)
    for stored in shard.shard.stored.values():
        chunk = stored.chunks[0]
        state = {name: array.tobytes() for name, array in (chunk.state or {}).items()}
        seen.append((stored.status(), chunk.value.tobytes(), state, chunk.step, chunk.version, chunk.done[JOINT]))
    return seen


@pytest.fixture
def fused(monkeypatch):
    """The number of keys of each sum that was taken together."""
    sizes, apply = [], fusion._apply_together
    monkeypatch.setattr(fusion, "_apply_together", lambda rounds: sizes.append(len(rounds)) or apply(rounds))
    return sizes


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("settings", [{}, {"optimizer": True}, {"average": True}])
def test_random_rounds_equal_those_of_single_keys(make_shard, monkeypatch, fused, settings, seed):
    together = random_program(new_shard(make_shard, **settings), seed)
    assert max(fused) > 4
    fused.clear()
    monkeypatch.setattr(push_pull, "LEAST_KEYS", 1000)
    assert together == random_program(new_shard(make_shard, **settings), seed)
    assert not fused


def test_a_list_is_one_sum_whose_parts_share_no_memory(make_shard, fused):
    shard = new_shard(make_shard)
    push(shard, 1, ones())
    assert shard.pull(1, "k0", 1) == []
    assert "w1 k0@1 [2.0]" in push(shard, 0, ones(keys=reversed(SIZES)))
    assert fused == [len(SIZES)]
    assert all(stored.chunks[0].value.flags.owndata for stored in shard.shard.stored.values())


def test_a_timeout_names_only_the_worker_that_has_not_pushed(make_shard):
    shard = new_shard(make_shard)
    push(shard, 1, ones())
    shard.pull(1, "k0", 1, timeout=0.1)
    (failure,) = [line for line in shard.tick(shard.now + 0.2) if "failed" in line]
    assert "is missing the push of worker 0 (" in failure


def test_a_checkpoint_after_a_loss_has_the_held_pushes(make_shard):
    shard = new_shard(make_shard)
    push(shard, 0, [(entry, 7 * values) for entry, values in ones()])
    shard.gone(1)
    shard.send(0, ReadState(sequence=shard.next(), rank=0, key="k0", chunk=0, round=1, timeout=1.0))
    assert shard.shard.stored["k0"].chunks[0].value.tolist() == [7]


def test_a_worker_is_told_once_that_a_pull_waits_for_it(make_shard):
    shard = new_shard(make_shard)
    push(shard, 1, ones())
    entries = [ChunkEntry(key, 0, 1, 1) for key in SIZES]
    shard.send(1, Pull(sequence=shard.next(), rank=1, entries=entries, timeout=10.0))
    notices = [[(sent.to, sent.message) for sent in shard.shard.tick(shard.now + later)] for later in (4, 6, 7)]
    assert notices == [[], [("w0", Awaited(rank=1, key="k0"))], []]
