"""`ServerEmbedding` against `torch.nn.Embedding` in one process."""

import copy
import io
import threading

import pytest

import kvstore
from kvstore.errors import ArrayError, ConfigError, ParameterError, UnknownNameError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch import nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from kvstore.bindings.torch import DistributedOptimizer, ServerEmbedding, ServerEmbeddingBag, Trainer  # noqa: E402
from tests.kvstore.conftest import wait_for_snapshot  # noqa: E402

pytestmark = pytest.mark.slow

IDS = torch.randint(12, (8, 4, 3), generator=torch.Generator().manual_seed(0))
ALL = torch.arange(12)
EPSILON = 1e-3
"""With a smaller one, Adam magnifies the rounding of gradients that nearly cancel."""


def initial(seed, padded=False):
    table = torch.from_numpy(kvstore.SeededTable((12, 4), seed=seed).to_dense())
    table[0] *= not padded
    return table


def model(store=None):
    """Without a store, the same model of PyTorch's layers."""
    if store is None:
        users = nn.Embedding.from_pretrained(initial(1), freeze=False, sparse=True)
        items = nn.EmbeddingBag.from_pretrained(initial(2, padded=True), freeze=False, sparse=True, padding_idx=0)
    else:
        users = ServerEmbedding(12, 4, "adam", {"learning_rate": 0.1, "epsilon": EPSILON}, seed=1, kvstore=store)
        items = ServerEmbeddingBag(12, 4, "sgd", {"learning_rate": 0.1}, seed=2, padding_idx=0, kvstore=store)
    head = nn.Linear(4, 1, bias=False)
    nn.init.constant_(head.weight, 0.5)
    return nn.ModuleDict({"users": users, "items_": items, "head": head})


def loss(net, batch, rank):
    """Two lookups in one table; rank 1 skips the other table in odd batches."""
    ids = IDS[batch, rank::2]
    hidden = net.users(ids[:, 0]) * net.users(ids[:, 1])
    return net.head(hidden if rank and batch % 2 else hidden + net.items_(ids)).square().mean()


def weights(net):
    with torch.no_grad():
        return torch.cat([net.users(ALL), net.items_(ALL[:, None]), net.head.weight])


def trained_alone(steps):
    """`steps` has the batches of each step."""
    net = model()
    dense = torch.optim.SGD([net.items_.weight, net.head.weight], 0.1)
    sparse = torch.optim.SparseAdam(net.users.parameters(), 0.1, eps=EPSILON)
    for batches in steps:
        net.zero_grad()
        sum(loss(net, batch, rank) / 2 for batch in batches for rank in range(2)).backward()
        dense.step()
        sparse.step()
    return weights(net)


@pytest.mark.parametrize("binding", ["DistributedOptimizer", "averaging store", "Trainer", "Trainer on the servers"])
def test_two_workers_train_as_one_process(make_job, binding):
    steps = [[0], [1], [2, 3, 4], [5]]

    def work(store):
        net = model(store)
        if binding.startswith("Trainer"):  # it divides by 4 below, so the loss is doubled
            trainer = Trainer(net, "sgd" if "servers" in binding else torch.optim.SGD, {"lr": 0.1}, store)
            step, factor = lambda: trainer.step(4), 2
        else:
            step, factor = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), net, store, None, None).step, 1
        for batches in steps:
            net.zero_grad()
            for batch in batches:
                (factor * loss(net, batch, store.rank)).backward()
            if store.rank == 0:  # evaluation on one rank takes no part in the rounds
                weights(net)
                loss(net, 7, 0)
            step()
        assert store.round == len(steps)
        return weights(net)

    first, second = make_job(2, 2, average=binding == "averaging store").parallel(work)
    assert torch.equal(first, second)
    torch.testing.assert_close(first, trained_alone(steps))


def test_no_worker_gets_the_table_and_dense_layers_are_compressed(make_job):
    """All bytes to and from a worker, from the start, are a small fraction of the table's 25.6 MB."""

    def work(store):
        net = nn.Sequential(ServerEmbedding(100_000, 64, "sgd", name="items", kvstore=store), nn.Linear(64, 64))
        optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), net, store, {"type": "2bit"})
        for step in range(3):
            optimizer.zero_grad()
            net(torch.arange(100).repeat(2) * 999 + step + store.rank).square().mean().backward()
            optimizer.step()
        assert sum(tensor.numel() for tensor in net.state_dict().values()) == 65 * 64
        return store.stats()

    for stats in make_job(2, 2).parallel(work):
        table, dense = stats["keys"]["table/items"], stats["keys"]["1.weight"]
        assert table["sent_bytes"] == 3 * 100 * (4 + 4 * 64)
        assert 3 * 100 * 4 * 64 <= table["pulled_bytes"] <= table["sent_bytes"]
        assert dense["sent_bytes"] < dense["raw_bytes"] / 10


def test_a_resumed_job_with_other_servers_continues_the_training(make_job, tmp_path):
    def work(store, batches, resumes):
        net = model(store)
        optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), net, store)
        if resumes:
            store.load(tmp_path / "saved")
        for batch in batches:
            optimizer.zero_grad()
            loss(net, batch, store.rank).backward()
            optimizer.step()
        if not resumes:
            store.save(tmp_path / "saved")
        return weights(net)

    make_job(2, 2).parallel(lambda store: work(store, [0, 1], False))
    for found in make_job(2, 1).parallel(lambda store: work(store, [2, 3], True)):
        torch.testing.assert_close(found, trained_alone([[0], [1], [2], [3]]))


def train_until(rounds, store="dist_sync", kills=False):
    """Return the first round and the weights. Initial values are random, and all workers have the same batches."""
    import os
    from pathlib import Path

    import torch

    from kvstore.bindings.torch import DistributedOptimizer, ServerEmbedding

    table = ServerEmbedding(7, 2, "adam", {"learning_rate": 0.1}, kvstore=store)
    net, kv = torch.nn.Sequential(table, torch.nn.Linear(2, 1)), table.kvstore
    optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1, momentum=0.5), net, kv)
    first = kv.round
    while kv.round < rounds:
        if kv.round == 1:
            table.set_learning_rate(0.05)
        if kills and (kv.rank, kv.round) == (1, 4) and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), 9)
        optimizer.zero_grad()
        net(torch.tensor([0, kv.round, kv.round + 1])).square().sum().backward()
        optimizer.step()
    return [first, table(torch.arange(7)).tolist(), net[1].weight.tolist()]


def test_a_periodic_checkpoint_outlasts_other_servers_and_a_killed_worker(make_job, run_job, preloaded, tmp_path):
    (folder := tmp_path / "checkpoints").mkdir()
    (store,) = make_job(1, 2, checkpoint_dir=str(folder), checkpoint_every=3).stores
    _, *expected = train_until(5, store)
    wait_for_snapshot(store)
    options = ["--resume", str(folder), "--max-restarts", "1", "--checkpoint-every", "100"]
    job = run_job(train_until, 2, 1, args={"rounds": 5, "kills": True}, options=options, python=preloaded)
    assert job.ok() == [[3, *expected]] * 2 and "restarting the job" in job.output


def test_a_new_learning_rate_does_not_apply_to_a_slower_workers_last_step(make_job):
    job = make_job(2, 2)
    fast, slow = job.parallel(lambda kv: ServerEmbedding(4, 1, "sgd", {"learning_rate": 1.0}, init_std=0, kvstore=kv))
    for table in (fast, slow):
        table(torch.arange(4)).sum().backward()
    waits_or_is_done, pull = threading.Event(), fast.kvstore.row_sparse_pull
    fast.kvstore.row_sparse_pull = lambda *args, **kwargs: waits_or_is_done.set() or pull(*args, **kwargs)

    def work(store):
        table = slow if store.rank else fast
        assert table is fast or waits_or_is_done.wait(30)
        table.step()
        table.set_learning_rate(0.25)
        waits_or_is_done.set()
        table.zero_grad()
        table(torch.tensor([0])).sum().backward()
        table.step()
        return rows(table)

    assert job.parallel(work) == [[-1.25, -1, -1, -1]] * 2


@pytest.fixture
def table():
    """Rows of zeros, which a step decreases by their gradient."""
    return ServerEmbedding(4, 1, "sgd", {"learning_rate": 1.0}, init_std=0, kvstore="local")


def rows(table):
    return table(torch.arange(4)).flatten().tolist()


def test_only_gradients_that_pytorch_would_keep_are_pushed(table):
    optimizer = torch.optim.SGD(table.parameters(), 0.1)
    table(torch.tensor([0])).sum().backward()
    table.zero_grad()
    torch.autograd.grad(table(torch.tensor([1])).sum(), [table.anchor])
    twice = table(torch.tensor([2])).sum()
    twice.backward(retain_graph=True)
    twice.backward(inputs=[table.anchor])
    optimizer.step()
    assert rows(table) == [0, 0, -2, 0]
    table(torch.tensor([0])).sum().backward()
    optimizer.zero_grad()
    optimizer.step()
    table.requires_grad_(False)
    assert not table(torch.tensor([0])).requires_grad
    optimizer.step()
    assert (rows(table), table.kvstore.round) == ([0, 0, -2, 0], 2)


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_closure_with_activation_checkpointing(table, reentrant):
    def closure():
        factor = table(torch.tensor([0])) + 3
        checkpoint(lambda x: x * (table(torch.tensor([1])) + 2), factor, use_reentrant=reentrant).sum().backward()

    torch.optim.SGD(table.parameters(), 0.1).step(closure)
    assert rows(table) == [-2, -3, 0, 0]


def test_a_scaler_that_the_table_was_not_given_is_refused(table):
    optimizer = torch.optim.SGD(table.parameters(), 0.0)
    with torch.autocast("cpu", torch.float16):
        table(torch.tensor([0])).sum().backward()
    optimizer.step()  # Without a scaler, autocast is right.

    scaler = torch.amp.GradScaler("cpu")
    with torch.autocast("cpu", torch.float16):
        scaler.scale(table(torch.tensor([0])).sum()).backward()
    with pytest.raises(ConfigError, match="pass it as scaler="):
        scaler.step(optimizer)
    assert rows(table) == [-1, 0, 0, 0]


def test_a_table_that_never_steps_is_refused(table, monkeypatch):
    monkeypatch.setattr("kvstore.bindings.torch.sparse.embedding.MAX_PASSES_WITHOUT_STEP", 2)

    def backward():
        sum(table(torch.tensor([row])).sum() for row in range(4)).backward()

    backward()
    backward()
    table.step()
    backward()
    backward()
    with pytest.raises(ConfigError, match="collects gradients but does not step"):
        backward()


def test_a_scaler_is_undone_and_an_overflow_never_reaches_the_table(table):
    table.scaler = scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    weight = nn.Parameter(torch.ones(()))
    optimizer = torch.optim.SGD([*table.parameters(), weight], 0.0)
    for of_rows, of_weight in (([1.0, 1.0], torch.inf), ([2.0, torch.inf], 1.0)):
        optimizer.zero_grad()
        scaler.scale(table(torch.tensor([0, 1])).flatten() @ torch.tensor(of_rows) + weight * of_weight).backward()
        scaler.step(optimizer)
        scaler.update()
    assert rows(table) == [-2, 0, 0, 0]


def test_a_step_by_hand_with_another_rate_output_type_and_anchor(table):
    rows(table)
    table.load_state_dict({"anchor": torch.empty(0, dtype=torch.bfloat16)}, assign=True)
    table.set_learning_rate(0.25)
    assert table(torch.empty(0, 3, dtype=torch.int32)).shape == (0, 3, 1)
    for _ in range(2):
        found = table(torch.tensor(3, dtype=torch.int32))
        found.sum().backward()
    table.step()
    assert (found.dtype, rows(table)) == (torch.bfloat16, [0, 0, 0, -0.5])


@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")  # dynamo reads it at every graph break
def test_copies_and_a_compiled_module(table):
    other = copy.deepcopy(table)
    torch.compile(table, backend="eager")(torch.tensor([1])).sum().backward()
    table.step()
    other.step()
    assert rows(other) == rows(table) == [0, -1, 0, 0]
    assert table.kvstore.round == 1
    torch.save(table, file := io.BytesIO())
    file.seek(0)
    with pytest.raises(ConfigError, match="was unpickled and has no table"):
        rows(torch.load(file, weights_only=False))


@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_bags_with_offsets(mode):
    ours = ServerEmbeddingBag(12, 4, "sgd", seed=1, mode=mode, include_last_offset=True, kvstore="local")
    theirs = nn.EmbeddingBag.from_pretrained(initial(1), mode=mode, include_last_offset=True)
    arguments = torch.tensor([7, 3, 7, 11]), torch.tensor([0, 3, 3, 4]), torch.rand(4) if mode == "sum" else None
    torch.testing.assert_close(ours(*arguments), theirs(*arguments))


def test_tables_differ_unless_they_are_given_one_seed():
    first, second = (ServerEmbedding(4, 1, "sgd", kvstore="local") for _ in range(2))
    assert rows(first) != rows(second)


def test_bad_arguments_are_named(table):
    for ids, text in (([4], "row id 4 is out of range"), ([-1], "row id -1"), ([1.0], "got torch.float32")):
        with pytest.raises(ArrayError, match=text):
            table(torch.tensor(ids))
    wrong = {
        "num_embeddings": 0, "embedding_dim": 1.5, "padding_idx": 4, "optimizer": torch.optim.SGD, "mode": "min",
        "optimizer_params": 0.1, "scaler": 2.0, "name": "0", "init_std": -1,
    }  # fmt: skip
    good = {"num_embeddings": 4, "embedding_dim": 1, "optimizer": "sgd", "kvstore": table.kvstore}
    for name, value in wrong.items():
        with pytest.raises(ParameterError, match=f"{name}: got"):
            ServerEmbeddingBag(**{**good, name: value})
    with pytest.raises(UnknownNameError, match="adagrad"):
        ServerEmbedding(**{**good, "optimizer": "adagrd"})
    assert ServerEmbedding(**good).key == "table/1", "a refused table leaves nothing behind"
