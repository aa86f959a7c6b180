"""A script of MXNet's shape with one import changed gives what MXNet gives; and the module's own few functions."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import kvstore.bindings.mxnet_like as mx
from kvstore.errors import ArrayError, NotSupportedError, ParameterError, UnknownNameError
from scripts.peers import mxnet_programs

SCRIPT = Path(__file__).parents[2] / "scripts" / "peers" / "mxnet_kvstore.py"
THEIRS, OURS = "import mxnet as mx\n", "import kvstore.bindings.mxnet_like as mx\n"

# What MXNet 1.9.1 prints, recorded after scripts/peers/setup_mxnet by
#   .venv-mxnet/bin/python scripts/peers/mxnet_kvstore.py local
#   scripts/peers/launch_mxnet 2 2 .venv-mxnet/bin/python scripts/peers/mxnet_kvstore.py dist_sync
LOCAL = """\
rank 0, init: 2.0000 2.0000
rank 0, push replaces: 8.0000 8.0000
rank 0, sum of four devices: 4.0000 4.0000
rank 0, updater: 6.0000 6.0000
rank 0, several keys: 9.0000 9.0000
rank 0, pushpull into its value: 21.0000 21.0000
rank 0, optimizer: 8.3890 8.3890
"""
DIST_SYNC = """\
rank 0, weights after 50 rounds: 1.9500 -3.0500 0.5000 0.0000 1.2500
rank 1, weights after 50 rounds: 1.9500 -3.0500 0.5000 0.0000 1.2500
"""
# The same for scripts/peers/mxnet_row_sparse.py.
ROW_SPARSE = """\
unsorted float ids: row_sparse [0, 1, 3] 0.0000 1.0000 0.0000 3.0000
one list of ids for two devices: row_sparse [2] 0.0000 0.0000 2.0000 0.0000
ids for each device: row_sparse [3] 0.0000 0.0000 0.0000 3.0000
sum of two devices: row_sparse [0, 1, 2, 3] 2.0000 3.0000 2.0000 2.0000
push replaces: row_sparse [0, 1, 2, 3] 0.0000 1.0000 0.0000 0.0000
sgd, lazy_update=True: row_sparse [0, 1, 2, 3] 1.0000 0.2500 0.7500 -1.2500
sgd, lazy_update=False: row_sparse [0, 1, 2, 3] 0.5625 0.1875 0.5625 -1.4375
adam, lazy_update=True: row_sparse [0, 1, 2, 3] 1.0000 0.5000 0.5000 0.6279
adam, lazy_update=False: row_sparse [0, 1, 2, 3] 0.0339 0.1083 0.0339 0.0913
"""
LAUNCH = ["-m", "kvstore.server", "launch", "-n", "2", "-s", "2", "--no-prefix", "--", sys.executable]


@pytest.mark.gate
@pytest.mark.slow
@pytest.mark.parametrize(("store", "launch", "recorded"), [("local", [], LOCAL), ("dist_sync", LAUNCH, DIST_SYNC)])
def test_a_script_for_mxnet_runs_with_one_import_changed(
    tmp_path: Path, store: str, launch: list[str], recorded: str
) -> None:
    text = SCRIPT.read_text()
    before, after = text.split(THEIRS)
    (tmp_path / "script.py").write_text(before + OURS + after)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("DMLC_", "KVSTORE_"))}
    done = subprocess.run(
        [sys.executable, *launch, str(tmp_path / "script.py"), store], capture_output=True, text=True, check=False,
        env={**environment, "KVSTORE_KERNELS": "numpy", "KVSTORE_TIMEOUT": "40"}, timeout=100,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == sorted(recorded.splitlines())


def test_arrays_are_float32_unless_told_otherwise() -> None:
    assert mx.nd.array([1, 2]).dtype == mx.nd.array(np.arange(2)).dtype == mx.nd.ones((2,)).dtype == np.float32
    double = mx.nd.zeros((2, 3), mx.cpu(1), dtype="float64")
    assert (mx.nd.array(double).dtype, double.shape) == (np.float64, (2, 3))
    copied = double.asnumpy()
    copied += 1
    assert type(copied) is np.ndarray
    assert double.sum() == 0


def test_what_is_missing_is_told() -> None:
    store = mx.kv.create()
    store.init("w", mx.nd.zeros((1,)))
    with pytest.raises(TypeError, match="need `out`"):
        store.pull("w")
    with pytest.raises(NotSupportedError, match="CuPy"):
        mx.nd.ones((1,), mx.gpu(0))
    with pytest.raises(UnknownNameError, match="unknown optimizer 'Ftrl'"):
        mx.optimizer.Ftrl()
    with pytest.raises(ParameterError, match="no parameter 'lazy'"):
        mx.optimizer.SGD(lazy=True)


def test_an_element_is_an_array_of_shape_1_as_in_mxnet() -> None:
    a = mx.nd.array([[1, 2], [3, 4]])
    element = a[0][1]
    assert element.asnumpy().tolist() == [2]
    assert (element.asscalar(), a[1, 0].asscalar(), float(element), f"{element:.1f}") == (2, 3, 2.0, "2.0")
    element[:] = 9
    assert a.asnumpy().tolist() == [[1, 9], [3, 4]]
    assert (str(a), repr(a), int(element)) == (str(a.asnumpy()), repr(a.asnumpy()), 9)
    assert [element.asscalar() for element in a[1]] == [3, 4]
    with pytest.raises(ValueError, match=r"2 elements, shape \(2,\)"):
        a[0].asscalar()


def test_schedules_are_given_as_in_mxnet() -> None:
    halved = mx.lr_scheduler.FactorScheduler(2, factor=0.5, base_lr=0.4)
    store = mx.kv.create()
    store.init("w", mx.nd.zeros((1,)))
    store.set_optimizer(mx.optimizer.SGD(lr_scheduler=halved))
    for _ in range(3):
        store.push("w", mx.nd.ones((1,)))
    value = mx.nd.zeros((1,))
    store.pull("w", out=value)
    assert value.asscalar() == pytest.approx(-1.0)  # 0.4 + 0.4 + 0.2


@pytest.mark.parametrize(
    ("name", "given", "schedule", "rate"),
    [
        ("adam", None, mx.lr_scheduler.CosineScheduler(10, base_lr=2e-5), 2e-5),
        ("sgd", 0.3, mx.lr_scheduler.PolyScheduler(10, 0.3), 0.3),
        ("sgd", 0.3, mx.lr_scheduler.FactorScheduler(2), 0.3),
        ("adam", None, mx.lr_scheduler.CosineScheduler(10), 0.01),
        ("sgd", 0.3, mx.lr_scheduler.CosineScheduler(10), 0.3),
        ("sgd", 0.3, mx.lr_scheduler.CosineScheduler(10, 0.01), 0.01),
        ("adam", None, mx.lr_scheduler.FactorScheduler(2, base_lr=0.4), 0.001),
        ("sgd", 0.3, mx.lr_scheduler.FactorScheduler(2, 1, 0, 0.1, 4), 0.3),
    ],
)
def test_of_two_rates_one_applies(name, given, schedule, rate):
    assert mx.optimizer.create(name, learning_rate=given, lr_scheduler=schedule).params["learning_rate"] == rate


def test_a_warm_up_to_another_rate_continues_from_a_file(tmp_path):
    first, second, value = mx.kv.create(), mx.kv.create(), mx.nd.zeros((1,))
    schedule = mx.lr_scheduler.FactorScheduler(9, base_lr=0.4, warmup_steps=4)
    for store in (first, second):
        store.init(0, value)
    first.set_optimizer(mx.optimizer.SGD(learning_rate=1, lr_scheduler=schedule))
    first.push(0, mx.nd.ones((1,)))
    first.save_optimizer_states(tmp_path / "states", True)
    second.load_optimizer_states(tmp_path / "states")
    second.pushpull(0, mx.nd.ones((1,)), value)
    assert value.asscalar() == pytest.approx(-0.2)


def test_random_programs_give_mxnets_recorded_results():
    with np.load(Path(__file__).with_name("mxnet_programs.npz")) as file:
        labels, values = json.loads(str(file["labels"])), file["values"]
    own_labels, own_values = mxnet_programs.run(mx)
    assert own_labels == labels
    owners = np.repeat([label for label, _ in labels], [size for _, size in labels])
    assert sorted(set(owners[~np.isclose(own_values, values, rtol=1e-4, atol=1e-6)])) == []


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda: mx.optimizer.NAG(0.9, True), TypeError, r"NAG takes 1 positional arguments \(momentum\), but got 2"),
        (lambda: mx.optimizer.Adam(0.1, learning_rate=0.2), TypeError, "'learning_rate' both by position"),
        (lambda: mx.lr_scheduler.CosineScheduler(9, 1, 0, 2, 0, "linear", 1), TypeError, "takes 6 positional"),
        (lambda: mx.nd.sparse.row_sparse_array(mx.nd.ones((2, 2)), (3, 2)), ArrayError, r"gives \(2, 2\)"),
        (lambda: mx.nd.full((2,), 1, out=mx.nd.ones((3, 2))), ArrayError, r"out has the shape \(3, 2\)"),
        (lambda: mx.nd.array([1], source_array=[2]), TypeError, "needs its values exactly once"),
    ],
)
def test_no_argument_is_dropped(call, error, text):
    with pytest.raises(error, match=text):
        call()


def test_numpy_still_takes_the_arrays():
    a, counts = mx.nd.array([1, 2, 3]), mx.nd.array([1, 2], dtype="int32")
    assert a[(a > 1) * (a < 3)].tolist() == a[(a > 1) & (a < 3)].tolist() == [2]
    assert (np.mean(counts).asscalar(), np.var(counts).asscalar(), np.sum(a, where=a > 1).asscalar()) == (1.5, 0.25, 5)
    assert (counts * 0.5).tolist() == (counts / np.array([2, 2])).tolist() == [0.5, 1]
    assert (mx.nd.array([64], dtype="uint8") / 256).tolist() == [0.25]
    assert (a[(a < 2) + (a > 2)].tolist(), a[(a > 2) * 1].tolist()) == ([1, 3], [1, 1, 2])
    scores, labels = mx.nd.array([[1, 9], [8, 2], [3, 7], [6, 4]]), mx.nd.array([1, 0, 1, 1])
    assert ((scores.argmax(axis=1) == labels).sum() / 4).asscalar() == 0.75
    assert np.round(mx.nd.array([17, 26], dtype="int32"), -1).tolist() == [20, 30]
    assert [part.asnumpy().tolist() for part in divmod(a, 2)] == [[0, 1, 1], [1, 0, 1]]
    np.add.at(a, [0, 0], 1)
    plain = np.ones(3)
    plain += a
    assert type(plain) is np.ndarray and plain.tolist() == [4, 3, 4]


def test_row_sparse_calls_print_what_mxnet_prints(capsys):
    before, after = SCRIPT.with_name("mxnet_row_sparse.py").read_text().split(THEIRS)
    exec(before + OURS + after, {})
    assert capsys.readouterr().out == ROW_SPARSE


@pytest.mark.slow
def test_row_sparse_calls_through_servers(make_job):
    def work(store):
        kv, out = mx.KVStore(store), mx.nd.sparse.row_sparse_array((3, 2))
        kv.init(9, mx.nd.ones((3, 2)).tostype("row_sparse"))
        kv.set_optimizer(mx.optimizer.create("test", rescale_grad=2))
        kv.push(9, mx.nd.sparse.row_sparse_array(([[kv.rank + 1] * 2], [kv.rank]), shape=(3, 2)))
        kv.row_sparse_pull(9, out=out, row_ids=mx.nd.array([1 - kv.rank]))
        rows = out.asnumpy()[:, 0].tolist()
        kv.pull(9, out=out, ignore_sparse=False)
        return rows, out.tostype("default")[:, 0].tolist()

    assert make_job(2, 1).parallel(work) == [([0, 5, 0], [3, 5, 1]), ([3, 0, 0], [3, 5, 1])]


def test_row_ids_that_may_be_rounded_and_unsuitable_outs_are_refused():
    kv, out = mx.kv.create(), mx.nd.sparse.zeros("row_sparse", (3, 2))
    kv.init("w", mx.nd.sparse.row_sparse_array(np.ones((3, 2), np.float32)))
    for ids in (mx.nd.array([0.5]), mx.nd.array([2**24 + 1]), mx.nd.array([2049], dtype="float16")):
        with pytest.raises(ArrayError, match="create the ids with dtype='int64'"):
            kv.row_sparse_pull("w", out, row_ids=ids)
    wrong = {
        "got no arrays of row_ids": (out, None),
        "got 2 arrays of row_ids for 1": (out, [[0], [1]]),
        "is dense": (mx.nd.zeros((3, 2)), [0]),
        r"has shape \(4, 2\)": (mx.nd.sparse.zeros("row_sparse", (4, 2)), [0]),
    }
    for text, (target, ids) in wrong.items():
        with pytest.raises(ArrayError, match=text):
            kv.row_sparse_pull("w", target, row_ids=ids)
    with pytest.raises(ArrayError, match="sparse"):
        kv.pull("w", out)
    with pytest.raises(NotSupportedError, match="'csr'"):
        out.tostype("csr")
    assert not out.indices.size


def test_copies_share_no_memory_with_their_source():
    dense, target = mx.nd.array([[0], [2], [0]]), mx.nd.ones((3, 1))
    sparse = dense.tostype("row_sparse")
    assert dense.copyto(target) is target and dense.as_in_context(mx.cpu(1)) is dense
    copies = [target, dense.tostype("default"), sparse.tostype("row_sparse"), mx.nd.sparse.row_sparse_array(sparse)]
    dense[:] = sparse.data[:] = 7
    sparse.indices[:] = 0
    assert sparse.asnumpy().tolist() == [[7], [0], [0]]
    assert [copy.asnumpy().tolist() for copy in copies] == [[[0], [2], [0]]] * 4


def test_broadcast_and_a_pull_of_several_keys_fill_dense_outs():
    kv, outs = mx.kv.create(), [mx.nd.zeros((1,)), mx.nd.zeros((1,))]
    kv.broadcast(["a", "b"], [mx.nd.array([1]), mx.nd.array([2])], outs)
    assert list(map(int, outs)) == [1, 2]
    kv.pull(["b", "a"], outs, ignore_sparse=False)
    assert list(map(int, outs)) == [2, 1]
    with pytest.raises(ArrayError, match="2 keys need a list of 2 entries as out"):
        kv.pull(["a", "b"], outs[0], ignore_sparse=False)
