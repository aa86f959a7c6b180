"""Loops over many small keys: prefetched pulls, the advice for a slow loop, and ranks that wait for each other."""

import gc
import tracemalloc

import numpy as np
import pytest

from kvstore import RowSparse
from kvstore.distributed import plan, prefetch
from kvstore.distributed.exchange import RoundSubmitter
from kvstore.errors import ArrayError, NonFiniteError, OperationTimeoutError, ParameterError

pytestmark = pytest.mark.slow

KEYS = list(range(20))
ONES = np.ones(300, np.float32)


def one_by_one(store, factor=1.0, pulled=KEYS):
    for key in KEYS:
        store.push(key, ONES * factor)
    return [store.pull(key)[0] for key in pulled]


def await_prefetch(store):
    for started in list(store._traffic._prefetcher._started.values()):
        assert started.arrival.join(30)


@pytest.fixture
def job(make_job):
    """Two workers that have pushed and pulled the keys one by one, twice, so that their next round is prefetched."""
    job = make_job(2, 2)
    job.parallel(lambda store: (store.init(KEYS, [ONES] * len(KEYS)), one_by_one(store), one_by_one(store)))
    return job


def push_all_and_pull_one(store, factor):
    assert one_by_one(store, factor, KEYS[:1]) == [2 * factor]
    await_prefetch(store)


def test_later_pulls_of_a_loop_need_no_round_trip(job, monkeypatch):
    job.parallel(lambda store: push_all_and_pull_one(store, 3))
    monkeypatch.delattr(RoundSubmitter, "pull")
    assert [job.stores[0].pull(key)[0] for key in KEYS[1:]] == [6] * 19
    total = job.stores[0].stats()["total"]
    assert (total["pulls"], total["pulled_bytes"]) == (60, 60 * ONES.nbytes)


def test_keys_that_a_worker_does_not_pull_are_not_fetched(job):
    job.parallel(lambda store: [push_all_and_pull_one(store, factor) for factor in range(5)])
    assert job.stores[0].stats()["keys"][7]["pulled_bytes"] == 3 * ONES.nbytes  # pulled twice, and prefetched once


def in_a_new_order(store, step):
    order = np.random.default_rng(step).permutation(KEYS).tolist()
    one_by_one(store, pulled=order)


def after_a_set_value(store, step):
    store.barrier()  # A value that is set amid the other rank's pulls would end their run, and pause prefetching.
    if store.rank:
        store.set_value(3, ONES)
    store.barrier()
    one_by_one(store)


def with_a_large_key_between(store, step):
    store.push("large", np.ones(300_000, np.float32))
    one_by_one(store, pulled=[*KEYS[:10], "large", *KEYS[10:]])


@pytest.mark.parametrize(
    ("loop", "trips"), [(in_a_new_order, 1), (after_a_set_value, 1), (with_a_large_key_between, 2)]
)
def test_these_loops_need_no_round_trip_for_each_key(job, monkeypatch, loop, trips):
    job.parallel(lambda store: (store.init("large", np.ones(300_000, np.float32)), loop(store, 0)))
    started, pull = [], RoundSubmitter.pull
    monkeypatch.setattr(RoundSubmitter, "pull", lambda *call: started.append(call[1][0].rank) or pull(*call))
    job.parallel(lambda store: [loop(store, step) for step in range(1, 4)])
    assert started.count(0) == 3 * trips


def test_prefetching_returns_some_rounds_after_a_step_that_wasted_it(job, monkeypatch):
    monkeypatch.setattr(prefetch, "PAUSE_ROUNDS", 4)

    def is_prefetched(store):
        one_by_one(store, pulled=KEYS[:1])
        found = bool(store._traffic._prefetcher._started)
        assert [store.pull(key)[0] for key in KEYS[1:]] == [2] * 19
        return found

    job.parallel(lambda store: push_all_and_pull_one(store, 3))
    assert job.parallel(lambda store: [is_prefetched(store) for _ in range(5)]) == [[False] * 3 + [True] * 2] * 2


def test_a_value_that_is_set_is_not_hidden_by_a_prefetched_one(job):
    job.parallel(lambda store: push_all_and_pull_one(store, 3))
    job.stores[1].set_value(5, ONES * 9)
    job.parallel(lambda store: store.barrier())
    assert job.parallel(lambda store: store.pull(5)[0]) == [9, 9]


@pytest.mark.parametrize("loop", ["in turn", "pushpull", "handles"])
def test_a_value_that_is_set_shows_after_the_next_round_of_any_key(job, loop):
    job.parallel(lambda store: push_all_and_pull_one(store, 3))
    job.stores[1].set_value(5, ONES * 9)
    job.parallel(lambda store: LOOPS[loop](store, [0]))
    assert job.stores[0].pull(5)[0] == 9


def test_a_prefetched_value_is_not_that_of_the_next_round(job):
    job.parallel(lambda store: push_all_and_pull_one(store, 3))
    assert job.parallel(lambda store: one_by_one(store, 4)) == [[8] * 20] * 2


def test_a_prefetch_that_waits_for_another_worker_holds_nothing_up(job):
    def work(store):
        if store.rank == 0:
            one_by_one(store, pulled=[0])
            store.push(1, ONES * 5)
            store.barrier()
        else:
            store.push(0, ONES)
            store.barrier()
            store.push(1, ONES)
            store.push(1, ONES)
        return store.pull(1)[0]

    assert job.parallel(work) == [6, 6]


def test_an_aborted_round_is_raised_by_the_pull_of_its_own_key(job):
    def work(store):
        store.set_gradient_compression({"type": "2bit", "threshold": 1})
        failed = []
        for key in KEYS:
            try:
                store.push(key, ONES * (np.nan if (store.rank, key) == (1, 7) else 1))
            except NonFiniteError:
                failed.append(key)
        for key in KEYS:
            try:
                assert store.pull(key)[0] == 2
            except NonFiniteError:
                failed.append(key)
        return failed, one_by_one(store)

    assert job.parallel(work) == [([7], [2] * 20)] * 2


def test_an_asynchronous_store_prefetches_nothing(make_job):
    (store,) = make_job(1, 1, store="dist_async").stores
    store.init(KEYS, [ONES] * len(KEYS))
    store.set_optimizer("sgd")
    one_by_one(store)
    one_by_one(store)
    one_by_one(store, pulled=[0])
    assert not store._traffic._prefetcher._started


@pytest.mark.parametrize("compression", [None, {"type": "2bit", "threshold": 0.5}, {"type": "2bit"}])
def test_lists_give_the_values_counts_and_checkpoints_of_single_keys(make_job, monkeypatch, compression, tmp_path):
    def work(store):
        if compression:
            store.set_gradient_compression(compression)
        store.set_optimizer("sgd", momentum=0.9, lr_mult={"3": 0.0}, schedule={"name": "cosine", "max_update": 9})
        keys, random, seen = list(range(300)), np.random.default_rng(store.rank), []
        outs = [np.zeros((2, 1 + key % 7), np.float32) for key in keys]
        store.init(keys, outs)
        for number in range(4):
            some = keys[number % 2 :: 1 + number % 2]
            store.pushpull(
                some, [random.standard_normal(outs[k].shape, np.float32) for k in some], [outs[k] for k in some]
            )
            seen.append([out.tobytes() for out in outs])
            store.save(tmp_path / "saved")
            store.load(tmp_path / "saved")
        counts = store.stats()["total"]
        return seen, {name: count for name, count in counts.items() if "seconds" not in name}

    in_buckets = make_job(2, 2).parallel(work)
    monkeypatch.setattr(plan, "_fits_bucket", lambda key: False)
    monkeypatch.setattr("kvstore.server.shard.buckets.MIN_SINGLE_PUSHES", 10_000)
    assert in_buckets == make_job(2, 2).parallel(work)


@pytest.mark.parametrize("keys", [range(3), np.arange(3), np.arange(3, dtype=np.uint8)])
def test_a_range_or_an_array_of_integers_lists_keys(make_job, keys):
    (store,) = make_job(1, 1).stores
    store.init(keys, [ONES] * 3)
    store.push(keys, [ONES, ONES * 2, ONES * 3])
    assert [value[0] for value in store.pull(keys)] == [1, 2, 3]
    assert [(type(key), key) for key in store.keys()] == [(int, 0), (int, 1), (int, 2)]  # noqa: SIM118


@pytest.mark.parametrize("alike", [True, 1.0])
def test_a_cached_plan_does_not_accept_what_only_equals_a_key(make_job, alike):
    (store,) = make_job(1, 1).stores
    store.init([0, 1], [ONES, ONES])
    store.pushpull([0, 1], [ONES, ONES])
    store.pushpull(1, ONES)
    with pytest.raises(ParameterError, match="key"):
        store.push([0, alike], [ONES, ONES])
    with pytest.raises(ParameterError, match="key"):
        store.push(alike, ONES)


@pytest.mark.parametrize("compression", [None, {"type": "2bit", "threshold": 0.5}])
def test_memory_stays_flat_while_every_round_has_other_keys(make_job, compression):
    """The worker and the server are in this process, so the plans and the held buckets both count."""
    (store,) = make_job(1, 1).stores
    if compression:
        store.set_gradient_compression(compression)
    store.init(range(40), [ONES] * 40)
    random = np.random.default_rng(0)

    def traced_bytes_after(rounds):
        for _ in range(rounds):
            keys = random.choice(40, 6, replace=False)
            store.pushpull(keys, [ONES] * 6)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        before = traced_bytes_after(400)
        after = traced_bytes_after(3600)
    finally:
        tracemalloc.stop()
    assert after - before < 300_000  # a plan takes more than 1,000 bytes, so keeping all would take megabytes


@pytest.mark.parametrize("keys", [["z", "a", "large"], ["large", "z", "a"]])
def test_the_error_names_the_calls_first_key_that_is_not_finite(make_job, keys):
    (store,) = make_job(1, 1).stores
    store.set_gradient_compression({"type": "2bit", "threshold": 1})
    arrays = {key: np.ones(300_000 if key == "large" else 3, np.float32) for key in keys}
    store.init(arrays)
    with pytest.raises(NonFiniteError) as caught:
        store.push({key: array * np.nan for key, array in arrays.items()})
    assert caught.value.key == keys[0]


def test_the_outs_of_a_list_may_be_the_values_of_other_keys(make_job):
    (store,) = make_job(1, 1).stores
    keys = list(range(600))
    arrays = [ONES * key for key in keys]
    store.init(keys, arrays)
    store.pushpull(keys, arrays, out=arrays[::-1])
    assert [array[0] for array in arrays] == keys[::-1]


def test_mistakes_in_a_list_get_the_usual_errors(make_job):
    (store,) = make_job(1, 1).stores
    store.init([0, 1], [ONES, ONES])
    with pytest.raises(ParameterError, match="occurs twice"):
        store.push([0, 0], [ONES, ONES])
    with pytest.raises(ArrayError, match="2 keys, but 1 values"):
        store.push([0, 1], [ONES])
    with pytest.raises(ParameterError, match="cannot be a key"):
        store.push([0, True], [ONES, ONES])
    assert store.round == 0


LOOPS = {
    "in turn": lambda store, keys: [(store.push(key, ONES), store.pull(key, out=ONES.copy())) for key in keys],
    "pushpull": lambda store, keys: [store.pushpull(key, ONES, out=ONES.copy()) for key in keys],
    "handles": lambda store, keys: [one.wait() for one in [store.pushpull_async(key, ONES) for key in keys]],
}


@pytest.mark.real_clock
@pytest.mark.parametrize("servers", [1, 2])
def test_ranks_that_wait_for_each_others_keys_are_told_so(make_job, servers):
    job = make_job(2, servers, timeout=2.0)
    job.parallel(lambda store: store.init([0, 1], [ONES, ONES]))
    errors = job.errors(lambda store: (store.push(store.rank, ONES), store.pull(store.rank, out=ONES.copy())))
    for rank, error in enumerate(errors):
        assert isinstance(error, OperationTimeoutError)
        assert f"wait for each other: worker {1 - rank} pulls key {1 - rank}, which worker {rank} has not" in str(error)


def test_blocking_pulls_of_rows_give_the_results_of_asynchronous_ones(make_job):
    def work(store, blocking):
        random, shape, seen = np.random.default_rng(store.rank), (50, 3), []
        store.init("table", RowSparse.from_dense(np.ones(shape, np.float32)))
        store.set_optimizer("adam")
        for _ in range(40):
            ids, wanted = random.integers(50, size=(2, random.integers(8)))
            store.push("table", RowSparse(ids, random.standard_normal((ids.size, 3), np.float32), shape))
            pull = store.row_sparse_pull if blocking else lambda *a, **k: store.row_sparse_pull_async(*a, **k).wait()
            rows = pull("table", row_ids=wanted)
            seen.append((rows.indices.tolist(), rows.values.tolist()))
        return seen, store.stats()["total"]["pulled_bytes"]

    expected = make_job(2, 3).parallel(lambda store: work(store, blocking=False))
    assert make_job(2, 3).parallel(lambda store: work(store, blocking=True)) == expected
