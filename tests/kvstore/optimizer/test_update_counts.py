"""A schedule follows the largest update count of all keys, on every kind of store."""

from collections import Counter
from contextlib import suppress

import numpy as np
import pytest
from msgspec import structs

import kvstore
from kvstore.distributed.store import DistStore
from kvstore.errors import NonFiniteError
from kvstore.launchers.resume import find_starting_point
from kvstore.values.rows import RowSparse

pytestmark = pytest.mark.slow

ONES = np.ones(512, np.float32)
COUNTING = {"learning_rate": 1024, "schedule": {"name": "constant", "warmup_steps": 1024}}
"""The rate is the update count that the schedule follows."""


@pytest.fixture(params=["device", "dist_sync"])
def on_all_ranks(request, make_job):
    """The first two keys of a job lie on different servers."""
    if request.param == "device":
        return lambda program: program(kvstore.create("device"))
    return make_job(2, 2, average=True).parallel


def start(kv, keys="ab", optimizer="sgd"):
    kv.set_optimizer(optimizer, **COUNTING)
    for key in keys:
        kv.init(key, 0 * ONES)


def rates(kv, keys, steps=1):
    """Push gradients of 1 in one call, and return how far each key has moved in the last step."""
    for _ in range(steps):
        before = kv.pull([*keys])
        after = kv.pushpull([*keys], [np.ones_like(value) for value in before])
    return [np.unique(old - new).item() for old, new in zip(before, after, strict=True)]


@pytest.mark.parametrize("seed", range(3))
def test_random_programs(on_all_ranks, tmp_path, seed):
    def program(kv):
        rng, counts, saved = np.random.default_rng(seed), Counter(), None
        start(kv, "abc")
        kv.set_gradient_compression({"type": "2bit", "threshold": 1})
        for _ in range(100):
            keys = rng.permutation([*"abc"])[: rng.integers(1, 4)].tolist()
            match rng.integers(20):
                case 0:
                    kv.save_optimizer_states(tmp_path / "states")
                    saved = counts.copy()
                case 1 if saved:
                    kv.load_optimizer_states(tmp_path / "states")
                    counts = saved.copy()
                case 2:
                    kv.broadcast(keys[0], ONES)
                    counts[keys[0]] = 0
                case 3 | 4:
                    with suppress(NonFiniteError):
                        kv.pushpull(keys, [ONES if kv.rank else ONES * np.nan for _ in keys])
                case _:
                    counts.update(keys)
                    assert rates(kv, keys) == [max(counts.values())] * len(keys)
                    assert kv.schedule_position() == max(counts.values())

    on_all_ranks(program)


def test_single_pushes_count_in_their_order_as_in_mxnet(on_all_ranks):
    def program(kv):
        start(kv, "abc")
        for key in "bbb" + "abc":
            kv.push(key, ONES)
        assert [-kv.pull(key)[0] for key in "abc"] == [3, 1 + 2 + 3 + 4, 4]

    on_all_ranks(program)


def test_adam_corrects_its_bias_by_the_keys_own_count(on_all_ranks):
    def program(kv):
        start(kv, optimizer="adam")
        rates(kv, "a", 5)
        assert rates(kv, "ba") == pytest.approx([6, 6], rel=1e-4)
        kv.set_optimizer("sgd", **COUNTING)
        assert rates(kv, "b") == [1]

    on_all_ranks(program)


def test_only_the_keys_of_the_stores_optimizer_share_a_count(on_all_ranks):
    def program(kv):
        start(kv, "a")
        kv.init("i", np.zeros(4, np.int32))
        for table in "st":
            kv.init(table, RowSparse.from_dense(np.zeros((4, 2), np.float32)))
        kv.set_optimizer("sgd", keys="t", **COUNTING)
        rates(kv, "it", 3)
        assert rates(kv, "a") == [1]
        rates(kv, "a", 6)
        kv.rescale_gradients(0.5)
        assert rates(kv, "sta") == [8 / 2, 4, 8 / 2]
        assert rates(kv, "sta") == [9 / 2, 5, 9 / 2]

    on_all_ranks(program)


def test_asynchronous_pushes_of_all_workers_count(make_job):
    job = make_job(2, 2, "dist_async")
    job.parallel(start)
    first, second = job.stores
    rates(first, "a", 4)
    rates(second, "a", 10)
    assert rates(first, "ba") == [15, 15]
    rates(second, "a", 10)
    assert rates(first, "ba") == [26, 26]
    assert second.schedule_position() == 26


def test_a_resumed_job_keeps_the_count_without_rank_0(make_job, tmp_path):
    def save(kv):
        start(kv)
        rates(kv, "a", 5)
        kv.save(tmp_path / "saved")

    def resume(kv):
        start(kv, "ba")
        assert rates(kv, "ba") == [6, 6]
        with suppress(MemoryError), kv:
            if kv.rank == 0:
                raise MemoryError
            assert rates(kv, "ba") == [7, 7]

    make_job(2, 1, average=True).parallel(save)
    point = find_starting_point("", str(tmp_path / "saved"))
    make_job(2, 2, average=True, min_workers=1, resume=point.resume).parallel(resume)


def test_lossless_pulls_repeat_the_update_of_a_late_and_rescaled_key(make_job):
    def program(kv):
        start(kv)
        kv.set_gradient_compression({"type": "2bit", "threshold": 1})
        rates(kv, "a", 5)
        rates(kv, "ba", 2)
        kv.rescale_gradients(0.25)
        before = kv.stats()["total"]["pulled_bytes"]
        assert rates(kv, "ba") == [2, 2]
        assert kv.stats()["total"]["pulled_bytes"] - before < ONES.nbytes / 4

    # With modeled timings, a worker takes the shortest form although this link is fast.
    make_job(2, 2, average=True, rate_limit=10_000, timings='{"step": 1}').parallel(program)


def test_unequal_batch_sizes_count_as_their_mean(make_job):
    def program(kv):
        start(kv)
        kv.rescale_gradients(1 / (2, 6)[kv.rank])
        return rates(kv, "a")

    assert make_job(2).parallel(program) == [[2 / 4]] * 2


@pytest.mark.parametrize("kind", ["dist_sync", "dist_async"])
def test_a_replacement_learns_the_counts(make_job, kind):
    job = make_job(2, 2, kind, average=True, min_workers=1)
    job.parallel(start)
    job.stores[1]._leave(failed=True)
    rates(job.stores[0], "a", 5)
    job.stores[1] = new = DistStore(kind, structs.replace(job.config, worker_id=1), average=True)
    start(new)
    assert new.schedule_position() == 5
    rates(job.stores[0], "ba", 2)
    new.push([*"ba"], [ONES, ONES])
    assert new.schedule_position() == 8
