"""Row-sparse keys in jobs of several workers and servers, which run in threads."""

from __future__ import annotations

import numpy as np
import pytest

import kvstore
from kvstore import ConfigError, MismatchError, NonFiniteError, RowSparse, SeededTable
from kvstore.optimizer.spec import OPTIMIZERS, Optimizer
from tests.kvstore.values.rows.tables import column, counting, ones, rows

pytestmark = pytest.mark.slow

PUSHES = [(4, 1), (1, 2), (4, 3)], {1: -2, 5: 8}


def test_a_round_sums_the_union_of_all_workers_rows(make_job):
    def work(kv):
        kv.init("t", rows({}, (6, 2)) if kv.rank else counting())
        assert column(kv.row_sparse_pull("t", row_ids=[2 + kv.rank])) == {2 + kv.rank: 2 + kv.rank}
        assert column(kv.pushpull("t", rows(PUSHES[kv.rank], (6, 2)))) == {1: 0, 4: 4, 5: 8}
        assert column(kv.pull("t")) == [0, 0, 0, 0, 4, 8]

        kv.init({"counts": rows({}, dtype=np.int8), "flags": rows({}, dtype=bool)})
        sums = kv.pushpull({"counts": rows({1: 100}, dtype=np.int8), "flags": rows({kv.rank: 1, 2: 1}, dtype=bool)})
        assert list(map(column, sums.values())) == [{1: -56}, {0: True, 1: True, 2: True}]

        kv.set_optimizer("sgd", learning_rate=1, rescale_grad=0.5, clip_gradient=1)
        kv.init("e", ones())
        kv.push("e", rows({0: 1.5}))
        assert column(kv.pull("e")) == [0, 1, 1]

        kv.set_optimizer("test", rescale_grad=2)
        for dtype in ("float32", "float16"):
            kv.init(dtype, ones((2, 3), dtype))
            for n in (1, 2, 3):
                kv.push(dtype, rows({kv.rank: kv.rank + 1}, (2, 3), dtype))
                assert column(kv.row_sparse_pull(dtype, row_ids=[0, 1])) == {0: 1 + 2 * n, 1: 1 + 4 * n}

        for call in (kv.broadcast, kv.init):
            if kv.rank or call == kv.broadcast:
                with pytest.raises(MismatchError, match="row-sparse"):
                    call("mixed", ones().values if kv.rank else ones())
            else:
                call("mixed", ones())

    make_job(2, 2).parallel(work)


def test_rows_that_only_one_worker_pushed_are_not_sent_back_to_it(make_job):
    """Rank 1's row 4 is sent, because the sum turns its -0.0 into 0.0."""
    pushes, dtypes = [{0: -0.0, 1: np.nan, 2: 1}, {2: 2, 3: 0.1, 4: -0.0}], ("float32", "bfloat16")

    def train(kv, ranks):
        kv.init({dtype: rows({}, (6, 2), dtype) for dtype in dtypes})
        sums = kv.pushpull({dtype: [rows(pushes[rank], (6, 2), dtype) for rank in ranks] for dtype in dtypes})
        return [(column(found).keys(), found.values.tobytes()) for found in sums.values()]

    job, expected = make_job(2, 2), train(kvstore.create("local"), [0, 1])
    assert job.parallel(lambda kv: train(kv, [kv.rank])) == [expected] * 2
    for dtype, row_bytes in zip(dtypes, (12, 8), strict=True):
        assert [kv.stats()["keys"][dtype]["pulled_bytes"] / row_bytes for kv in job.stores] == [3, 4]


def test_a_worker_without_rows_counts_in_the_average_and_aborted_rounds_are_reported(make_job):
    def work(kv):
        kv.set_gradient_compression({"type": "2bit"})
        kv.init({"t": counting(), "dense": np.zeros(4, np.float32)})
        assert column(kv.pushpull("t", rows(PUSHES[kv.rank], (6, 2)))) == {1: 0, 4: 2, 5: 4}
        assert column(kv.pushpull("t", rows({} if kv.rank else PUSHES[0], (6, 2)))) == {1: 1, 4: 2}
        step = {"t": rows({0: 1}, (6, 2)), "dense": np.full(4, np.nan if kv.rank else 0, np.float32)}
        with pytest.raises(NonFiniteError):
            kv.push(step)
            kv.row_sparse_pull("t", row_ids=[])
        assert column(kv.pull("t")) == [0, 1, 0, 0, 2, 0]
        assert column(kv.pushpull("t", rows({}, (6, 2)))) == {}
        assert not kv.pull("t").any() and kv.round == 4

    make_job(2, 2, average=True).parallel(work)


def train(kv, ranks):
    """Rounds of many pieces; a store that stands for several `ranks` pushes their rows as those of devices."""
    kv.set_optimizer("adam", learning_rate=0.1, beta1=0.5, beta2=0.75)
    kv.init({"ones": ones((50, 3)), "seeded": SeededTable((203, 3), seed=1)})
    for pushed in ({20: 2, 21: 2}, {}, {49: 2}):
        kv.push("ones", rows(pushed if 0 in ranks else {}, (50, 3)))
    results = []
    for step in range(3):
        randoms = [np.random.default_rng([step, rank]) for rank in ranks]
        pushes = [RowSparse(r.integers(0, 203, 150), r.random((150, 3), np.float32), (203, 3)) for r in randoms]
        for found in (kv.pushpull("seeded", pushes), kv.row_sparse_pull("seeded", row_ids=range(step, 203, 2))):
            results += [found.indices.tobytes(), found.values.tobytes()]
    return kv.pull("ones"), kv.pull("seeded").tobytes(), results


@pytest.mark.parametrize("servers", [1, 2, 3])
def test_results_have_the_bits_of_a_local_store_with_any_number_of_servers(make_job, servers):
    table, *expected = train(kvstore.create("local"), [0, 1, 2])
    assert column(table) == pytest.approx([{20: 0.9, 21: 0.9, 49: 0.9131034}.get(r, 1) for r in range(50)], abs=1e-6)
    for found, *others in make_job(3, servers, chunk_elements=64).parallel(lambda kv: train(kv, [kv.rank])):
        assert found.tobytes() == table.tobytes() and others == expected


def test_an_asynchronous_push_is_applied_at_once_and_returns_its_own_rows(make_job):
    job = make_job(2, 2, "dist_async")
    job.parallel(lambda kv: kv.init("e", ones()))
    first, second = job.stores
    with pytest.raises(ConfigError, match="requires an optimizer"):
        first.push("e", rows({0: 1}))
    job.parallel(lambda kv: kv.set_optimizer("sgd", keys=["e"], learning_rate=1))
    assert column(first.pushpull("e", rows({0: 1, 1: 1}))) == {0: 0, 1: 0}
    assert column(second.pushpull("e", rows({1: 2}))) == {1: -2}
    assert column(first.row_sparse_pull("e", row_ids=[1, 2])) == {1: -2, 2: 1}
    errors = job.errors(lambda kv: kv.set_optimizer("sgd", keys=["e"], learning_rate=kv.rank))
    assert errors[0] is None and isinstance(errors[1], MismatchError)


class ByPosition(Optimizer):
    """Not elementwise: the step depends on the position in the key and on the chunk's other elements."""

    def create_state(self, n, dtype):
        return {"sum": np.zeros(n, dtype)}

    def update(self, key, shape, offset, value, grad, state, step):
        state["sum"] += grad + grad.sum()
        return value - state["sum"] * np.arange(offset, offset + value.size, dtype=value.dtype)


def test_a_custom_rule_gives_the_bits_of_a_dense_key(make_job, monkeypatch):
    monkeypatch.setitem(OPTIMIZERS, "by_position", ByPosition)
    kv = make_job(1, 2, chunk_elements=64).stores[0]
    kv.init("spread", ones())
    with pytest.raises(ConfigError, match="before init"):
        kv.set_optimizer("by_position")
    kv.set_optimizer("sgd", keys=["spread"])
    kv.set_optimizer("by_position")
    kv.init({"sparse": ones((50, 3)), "dense": ones((50, 3)).values})
    for pushed in ({20: 2, 21: 3}, {49: 1}):
        sparse, dense = kv.pushpull(["sparse", "dense"], [rows(pushed, (50, 3))] * 2)
        assert sparse.values.tobytes() == dense.tobytes() and (dense != 1).any()
