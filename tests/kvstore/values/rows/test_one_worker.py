"""Row-sparse keys as one worker sees them, in a local store and on servers."""

from __future__ import annotations

import numpy as np
import pytest

import kvstore
from kvstore import ArrayError, ConfigError, NotSupportedError, ParameterError, RowSparse, SeededTable
from kvstore.distributed.rows.parts import destination_of
from kvstore.errors import ProtocolError, ServerError
from kvstore.network.messages import ValueEntry
from kvstore.optimizer.spec import OptimizerParams, make_spec
from kvstore.optimizer.table import Table
from kvstore.values.rows import Rows
from tests.kvstore.distributed.checkpoint.test_checkpoint import ByNorm
from tests.kvstore.values.rows.tables import column, counting, ones, rows

pytestmark = pytest.mark.slow


def test_each_requested_row_is_returned_once_and_a_dense_out_keeps_its_other_rows(kv):
    kv.init({"t": counting(), "e": rows({2: 5})})
    found = kv.row_sparse_pull("t", row_ids=np.array([[4, 1], [4, 0]], np.uint8))
    assert (found.indices.tolist(), found.values.tolist()) == ([0, 1, 4], [[0, 0], [1, 10], [4, 40]])
    out = np.full((6, 2), 7, np.float32)
    assert kv.row_sparse_pull("t", out, [[4, 1], [4, 0]]) is out
    assert column(out) == [0, 1, 7, 7, 4, 7]
    nothing = kv.row_sparse_pull_async("t", row_ids=[]).wait(30)
    assert (nothing.indices.shape, nothing.values.shape) == ((0,), (0, 2))
    for ids in ([[5], [2, 0]], {"e": [2, 0], "t": [5]}):
        assert list(map(column, kv.row_sparse_pull(["t", "e"], row_ids=ids))) == [{5: 5}, {0: 0, 2: 5}]


def test_bad_arguments_change_nothing_of_any_key_of_the_call(kv):
    kv.init({"good": ones(), "t": counting(), "dense": np.zeros((3, 1), np.float32)})
    for ids in ([6], [-1], [1.0], [True], [2, True], np.array([2**63 + 1], np.uint64), ["1"], None):
        with pytest.raises(ArrayError, match=r"key 't'.*row id"):
            kv.push({"good": rows({0: 2}), "t": RowSparse(ids, np.ones((1, 2), np.float32), (6, 2))})
        with pytest.raises(ArrayError, match=r"key 't'.*row id"):
            kv.row_sparse_pull(["good", "t"], row_ids=[[0], ids])
    for wrong in (rows({0: 1}, (7, 2)), rows({0: 1}, (6, 2), np.float64), RowSparse([0, 1], [[1, 2]], (6, 2))):
        with pytest.raises(ArrayError, match="key 't'"):
            kv.pushpull({"good": rows({0: 2}), "t": wrong})
    with pytest.raises(ArrayError, match=r"row_ids has the keys \['good'\]"):
        kv.row_sparse_pull(["good", "t"], row_ids={"good": [0]})
    with pytest.raises(ArrayError, match="is sparse"):
        kv.pushpull("good", rows({0: 2}), out=ones())
    with pytest.raises(NotSupportedError, match="sparse"):
        kv.set_value("good", ones())
    with pytest.raises(NotSupportedError, match="from_dense"):
        kv.row_sparse_pull("dense", row_ids=[0])
    for shape in ((), (3, 0), (3, 2**18 + 1), (2**32 + 1, 1)):
        with pytest.raises(NotSupportedError, match="cannot be row-sparse"):
            kv.init("new", SeededTable(shape))
    assert kv.round == 0
    assert (column(kv.pull("good")), column(kv.pull("t"))) == ([1, 1, 1], [0, 1, 2, 3, 4, 5])


def test_ids_beyond_the_precision_of_float32_are_exact(kv):
    shape = (16777220, 1)
    kv.init("t", rows({}, shape))
    kv.push("t", rows({16777217: 1, 16777219: 2}, shape))
    assert column(kv.row_sparse_pull("t", row_ids=range(16777216, 16777220)).values) == [0, 1, 0, 2]


def test_without_an_optimizer_the_sum_replaces_the_whole_value(kv):
    kv.init("t", counting())
    devices = [rows([(4, 1), (1, 2), (4, 3)], (6, 2)), rows({1: -2, 5: 8}, (6, 2))]
    assert column(kv.pushpull({"t": devices})["t"]) == {1: 0, 4: 4, 5: 8}
    assert column(kv.pull("t")) == [0, 0, 0, 0, 4, 8]
    assert column(kv.pushpull("t", rows({0: 3}, (6, 2)), out=np.ones((6, 2), np.float32))) == [3, 0, 0, 0, 0, 0]
    assert column(kv.pushpull("t", np.full((6, 2), 2, np.float32))) == [2] * 6
    assert column(kv.pushpull("t", RowSparse([], [], (6, 2)))) == {}
    assert not kv.pull("t").any()
    kv.set_value("t", counting().values)
    assert column(kv.row_sparse_pull("t", row_ids=[3])) == {3: 3}


def test_repeated_ids_are_summed_in_the_order_given(kv):
    rng = np.random.default_rng(0)
    ids, values = rng.integers(0, 3, 200), (rng.normal(size=(200, 1)) * 10.0 ** rng.integers(0, 6, (200, 1)))
    expected = np.zeros((3, 1), np.float32)
    for row, value in zip(ids, values.astype(np.float32), strict=True):
        expected[row] += value
    kv.init("e", ones())
    assert np.array_equal(kv.pushpull("e", RowSparse(ids, values.astype(np.float32), (3, 1))).values, expected)


SGD = {"optimizer": "sgd", "learning_rate": 0.5, "wd": 0.5}
ADAM = {"optimizer": "adam", "learning_rate": 0.1, "beta1": 0.5, "beta2": 0.75}
UPDATES = [
    (SGD, [{0: 1, 1: 0}], [0.25, 0.75, 1]),
    (SGD | {"lazy_update": False}, [{0: 1, 1: 0}], [0.25, 0.75, 0.75]),
    (SGD | {"momentum": 0.5}, [{0: 1}, {1: 1}, {0: 1}], [-0.6875, 0.25, 1]),
    (SGD | {"momentum": 0.5, "lazy_update": False}, [{0: 1}, {1: 1}, {0: 1}], [-0.859375, -0.453125, 0.171875]),
    (ADAM, [{0: 2}, {}, {1: 2}], pytest.approx([0.9, 0.9131034, 1], abs=1e-6)),
    ({"optimizer": "adagrad", "learning_rate": 0.5}, [[(0, 1), (0, 2)], {0: 4}], pytest.approx([0.1, 1, 1], abs=1e-6)),
]


def test_optimizers_update_the_pushed_rows_only(kv):
    for key, (optimizer, pushes, expected) in enumerate(UPDATES):
        kv.set_optimizer(**optimizer)
        kv.init(key, ones())
        for pushed in pushes:
            result = column(kv.pushpull(key, rows(pushed)))
        value = column(kv.pull(key))
        assert value == expected, optimizer
        assert result == {row: value[row] for row in (range(3) if "lazy_update" in optimizer else dict(pushed))}


def test_a_sparse_push_to_a_dense_key_is_an_ordinary_push(kv):
    kv.set_optimizer(**SGD)
    kv.init("dense", np.ones((3, 1), np.float32))
    assert column(kv.pushpull("dense", rows({0: 1, 1: 0}))) == [0.25, 0.75, 0.75]


def test_a_key_with_its_own_optimizer_is_independent_of_the_others(kv):
    kv.init({"own": ones(), "other": ones(), "dense": np.ones((3, 1), np.float32)})
    kv.set_optimizer("sgd", keys=["own"], learning_rate=0.5, momentum=0.5)
    step = {"own": rows({0: 1}), "other": rows({0: 4}), "dense": rows({0: 4})}
    assert list(map(column, kv.pushpull(step).values())) == [{0: 0.5}, {0: 4}, [4, 0, 0]]
    kv.set_optimizer("sgd", learning_rate=1)  # keeps the momentum of 'own'
    kv.set_learning_rate(0.25, keys="own")
    kv.set_learning_rate(0.5)
    assert list(map(column, kv.pushpull(step).values())) == [{0: 0}, {0: 2}, [2, 0, 0]]
    with pytest.raises(NotSupportedError, match="'dense' is dense"):
        kv.set_optimizer("sgd", keys=["own", "dense"])
    with pytest.raises(ConfigError, match="'other' has no optimizer of its own"):
        kv.set_learning_rate(0.1, keys=["other"])


def test_rows_are_never_compressed(kv):
    shape, two_bits = (100_000, 16), {"type": "2bit", "threshold": 0.5}
    kv.set_gradient_compression(two_bits)
    kv.init("t", rows({}, shape))
    pushed = dict.fromkeys(range(0, 100_000, 1000), 0.25)
    assert column(kv.pushpull("t", rows(pushed, shape))) == pushed
    assert kv.stats()["keys"]["t"]["sent_bytes"] == 100 * (4 + 64)
    for setting in ((two_bits, {"t*": two_bits}), ({"type": "topk", "ratio": 0.1, "momentum": 0.9}, None)):
        with pytest.raises(ParameterError, match="'t', which is row-sparse"):
            kv.set_gradient_compression(*setting)
    kv.set_gradient_compression(two_bits, {"later": two_bits})
    with pytest.raises(ParameterError, match="'later', which is row-sparse"):
        kv.init("later", ones())


def test_broadcast_resets_the_state_and_may_change_the_storage_type(kv):
    kv.set_optimizer("sgd", learning_rate=1, momentum=0.5)
    kv.init("w", np.zeros((3, 1), np.float32))
    for value in (rows({1: 2}), rows({1: 2}), np.float32([[0], [2], [0]]), rows({1: 2})):
        assert column(kv.broadcast("w", value)) == [0, 2, 0]
        kv.push("w", rows({1: 1}))
        assert column(kv.pull("w")) == [0, 1, 0]
    assert kv.broadcast("w", SeededTable((5, 1), "zeros")) is None
    assert column(kv.row_sparse_pull("w", row_ids=[1, 4])) == {1: 0, 4: 0}


def test_a_seeded_table_has_the_values_of_to_dense(kv):
    tables = {
        "normal": SeededTable((7001, 2, 5), scale=0.5, seed=3),
        "uniform": SeededTable((301, 7), "uniform", 2, like=np.empty(0, np.float16)),
    }
    kv.init(tables)
    for name, table in tables.items():
        assert kv.stats()["keys"][name]["sent_bytes"] == 0
        ids = [0, 1, table.shape[0] - 2, table.shape[0] - 1]
        assert kv.row_sparse_pull(name, row_ids=ids).values.tobytes() == table.to_dense()[ids].tobytes()


def test_seeded_tables_have_their_distribution():
    normal = SeededTable((20_000, 10), scale=0.5, seed=3).to_dense()
    assert (normal.mean(), normal.std()) == pytest.approx((0, 0.5), abs=0.01)
    assert len(np.unique(normal, axis=0)) == len(normal)
    assert not np.array_equal(normal[:5], SeededTable((5, 10), scale=0.5, seed=4).to_dense())
    uniform = SeededTable((20_000, 10), "uniform", 2).to_dense()
    assert (uniform.min(), uniform.mean(), uniform.max()) == pytest.approx((-2, 0, 2), abs=0.02)
    for wrong in ({"distribution": "gauss"}, {"scale": -1}, {"scale": float("nan")}, {"seed": -1}, {"seed": 0.5}):
        with pytest.raises(ParameterError, match=next(iter(wrong))):
            SeededTable((3, 1), **wrong)
    with pytest.raises(ArrayError, match="floating-point"):
        SeededTable((3, 1), like=np.empty(0, np.int32))


def test_an_updater_gets_the_dense_sum():
    kv = kvstore.create("local")
    kv.init("e", ones())
    kv.set_updater(lambda key, gradient, value: np.add(value, gradient + 1, out=value))
    assert column(kv.pushpull("e", rows({1: 3}))) == {0: 2, 1: 5, 2: 2}


def test_torch_coo_tensors_are_row_sparse_values():
    torch = pytest.importorskip("torch")
    kv = kvstore.create("local")
    kv.init("t", torch.ones(4, 2, dtype=torch.bfloat16).to_sparse(1))
    gradient = torch.sparse_coo_tensor(
        [[3, 1, 3]], torch.ones(3, 2, dtype=torch.bfloat16), (4, 2), check_invariants=True
    )
    result = kv.pushpull("t", gradient)
    assert column(result) == {1: 1, 3: 2} and result.values.dtype == torch.bfloat16
    assert torch.equal(result.to_dense(), gradient.to_dense()) and not gradient.is_coalesced()
    out = torch.full((4, 2), 7, dtype=torch.bfloat16)
    assert column(kv.row_sparse_pull("t", out, torch.tensor([0, 3]))) == [0, 7, 7, 2]
    assert column(kv.pushpull("t", torch.zeros_like(out).to_sparse())) == {}
    with pytest.raises(NotSupportedError, match=r"to_sparse\(1\)"):
        kv.push("t", out.to_sparse())


def test_sparse_values_show_their_arguments():
    zeros = SeededTable((2, 1), "zeros")
    assert repr(zeros) == "SeededTable((2, 1), 'zeros', scale=1.0, seed=0)" and column(zeros.to_dense()) == [0, 0]
    assert repr(RowSparse([1], [[2.0]], (3, 1))) == "RowSparse(indices=[1], values=[[2.0]], shape=(3, 1))"


@pytest.mark.parametrize("shape", [3, (-1, 2), (1e6, 2)])
def test_a_shape_consists_of_sizes(shape):
    with pytest.raises(ArrayError, match="shape must be a tuple of integers"):
        SeededTable(shape)


def test_an_answer_with_too_few_rows_is_refused(make_job):
    (kv,) = make_job().stores
    kv.init("t", counting())
    (pull,) = destination_of(kv._keys["t"], []).pulls(0)
    with pytest.raises(ProtocolError, match="sent 2 elements for 6 rows of 2"):
        pull.take(ValueEntry(pull.entry, 1), bytes(8))


def test_a_rule_for_whole_arrays_refuses_a_part_of_a_table():
    table = Table("t", SeededTable((4, 1)).template, parts=2)
    with pytest.raises(ServerError, match="needs all rows of key 't' on one server"):
        table.update(ByNorm(OptimizerParams(), make_spec("test")), Rows(np.array([0]), np.ones((1, 1), np.float32)), 1)
