"""Embeddings with `sparse=True` under `DistributedOptimizer` and `Trainer`, against one process."""

import pytest

import kvstore
from kvstore.errors import KVStoreError, NotSupportedError, ParameterError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch import nn  # noqa: E402

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402

pytestmark = pytest.mark.slow

IDS = torch.randint(30, (6, 4, 3), generator=torch.Generator().manual_seed(0))
"""Six batches of four bags; the table's last ten rows are never touched."""


def model(seed=0, width=4, tied=False):
    net = nn.ModuleDict({"table": nn.EmbeddingBag(40, width, sparse=True), "head": nn.Linear(width, 40)})
    generator = torch.Generator().manual_seed(seed)
    for weight in net.parameters():
        weight.data.normal_(generator=generator)
    if tied:
        net.head.weight = net.table.weight
    return net


def loss(net, batch, rank=None):
    ids = IDS[batch, slice(None) if rank is None else slice(rank, None, 2)]
    return nn.functional.cross_entropy(net.head(net.table(ids)), ids[:, 0])


def train(net, step, rank=None, batches=range(6)):
    for batch in batches:
        net.zero_grad()
        loss(net, batch, rank).backward()
        step()
    return net


def sgd(net, **options):
    return torch.optim.SGD(net.parameters(), 0.1, **options)


@pytest.mark.parametrize("binding", ["by tensor", "by name", "by module", "Trainer"])
@pytest.mark.parametrize("second", ["padding", "skips"])
def test_all_ranks_get_the_mean_over_the_union_of_rows(make_job, binding, second):
    def work(store):
        net = nn.Embedding.from_pretrained(torch.ones(4, 1), freeze=False, padding_idx=0, sparse=True)
        optimizer = torch.optim.SGD(net.parameters(), 1.0)
        if binding == "Trainer":
            stepper = Trainer(net, optimizer, kvstore=store)
        elif binding == "by module":
            stepper = DistributedOptimizer(optimizer, net, store)
        else:
            declared = [net.weight if binding == "by tensor" else "weight"]
            stepper = DistributedOptimizer(optimizer, net.named_parameters(), store, sparse_parameters=declared)
        if store.rank == 0 or second == "padding":
            net(torch.tensor([[1, 1, 2], [0]][store.rank])).sum().backward()
        stepper.step()
        gradient = net.weight.grad
        assert gradient._indices().tolist() == [[1, 2]]
        assert gradient._values().tolist() == [[1], [0.5]]
        assert gradient.is_coalesced()
        assert net.weight.flatten().tolist() == [1, 0, 0.5, 1]

    make_job(2, 1).parallel(work)


@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
@pytest.mark.parametrize(("name", "average"), [("SGD", False), ("SparseAdam", True), ("Adagrad", False)])
def test_an_optimizer_for_the_table_and_one_for_the_rest_with_accumulation(make_job, regression, name, average):
    def run(net, rank, wrap):
        optimizers = [wrap(getattr(torch.optim, name)(net.table.parameters(), lr=0.1)), wrap(sgd(net.head))]
        for batch in range(0, 6, 2):
            for optimizer in optimizers:
                optimizer.zero_grad(set_to_none=batch != 2)
            loss(net, batch, rank).backward()
            loss(net, batch + 1, rank).backward()
            for optimizer in optimizers:
                optimizer.step()
        return net

    def work(store):
        net = model(store.rank)
        return run(net, store.rank, lambda inner: DistributedOptimizer(inner, net, store, backward_passes_per_step=2))

    regression.check(make_job(2, 2, average=average).parallel(work), run(model(), None, lambda inner: inner))


@pytest.mark.parametrize("binding", [DistributedOptimizer, Trainer])
def test_rows_are_exact_beside_compressed_layers_also_in_a_second_binding(make_job, regression, binding):
    def work(store):
        nets = [model(), model()]
        for net in nets:
            arguments = (sgd(net), net, store) if binding is DistributedOptimizer else (net, sgd(net), None, store)
            train(net, binding(*arguments, {"type": "2bit", "threshold": 0.125}).step, store.rank, [0])
        return nets[1], store.stats()["keys"]

    (first, keys), (second, _) = make_job(2, 2).parallel(work)
    alone = model()
    train(alone, sgd(alone).step, batches=[0])
    regression.check([first, second], first)
    torch.testing.assert_close(first.table.weight, alone.table.weight)
    assert set(first.head.weight.grad.abs().unique().tolist()) == {0, 0.0625, 0.125}
    assert keys["rows/1/table.weight"]["sent_bytes"] == len(IDS[0, ::2].unique()) * (4 + 4 * 4)


@pytest.mark.parametrize("declared", [False, True])
def test_the_gradient_of_tied_weights_stays_dense(make_job, regression, declared):
    """Adam would refuse a sparse one. In the last step only the embedding has a gradient."""

    def run(net, optimizer, rank):
        train(net, optimizer.step, rank)
        net.zero_grad()
        (net.table(IDS[0]).sum() + net.head.bias.sum()).backward()
        if rank is None:
            net.table.weight.grad = net.table.weight.grad.to_dense()
        optimizer.step()
        return net

    def work(store):
        net = model(store.rank, tied=True)
        given = {"named_parameters": net.named_parameters(), "sparse_parameters": "table.weight"}
        options = given if declared else {"named_parameters": net}
        return run(net, DistributedOptimizer(torch.optim.Adam(net.parameters()), kvstore=store, **options), store.rank)

    alone = model(tied=True)
    regression.check(make_job(2, 1).parallel(work), run(alone, torch.optim.Adam(alone.parameters()), None))


def test_an_overflow_and_a_step_that_one_rank_gives_up_are_skipped_by_all(make_job, regression):
    def work(store):
        net, scaler = model(), torch.amp.GradScaler("cpu", init_scale=8.0)
        optimizer = DistributedOptimizer(sgd(net), net, store, scaler=scaler)
        for batch in range(4):
            optimizer.zero_grad()
            if (batch, store.rank) == (2, 0):
                with net.table.weight.register_hook(lambda _: 1 / 0), pytest.raises(ZeroDivisionError):
                    loss(net, batch, 0).backward()
                continue
            scaler.scale(loss(net, batch, store.rank) * (torch.inf if (batch, store.rank) == (1, 1) else 1)).backward()
            if batch != 2:
                scaler.step(optimizer)
                scaler.update()
            else:
                with pytest.raises(KVStoreError, match="rank 0 computed gradients, but did not call step"):
                    optimizer.synchronize()
        return net

    alone = model()
    regression.check(make_job(2, 1).parallel(work), train(alone, sgd(alone).step, batches=[0, 3]))


def test_the_stores_optimizer_updates_touched_rows_and_follows_loaded_weights(make_job, regression):
    def run(net, store, rank):
        trainer = Trainer(net, "sgd", {"learning_rate": 0.1, "momentum": 0.5, "wd": 0.1}, store)
        train(net, trainer.step, rank, range(3))
        assert torch.equal(net.table.weight[30:], model().table.weight[30:]), "weight decay is lazy"
        net.table.load_state_dict(model(5).table.state_dict())
        train(net, trainer.step, rank, range(3, 6))
        assert torch.equal(net.table.weight, store.pull("table.weight"))
        assert torch.equal(net.table.weight[30:], model(5).table.weight[30:])
        return net

    nets = make_job(2, 2).parallel(lambda store: run(model(store.rank), store, store.rank))
    regression.check(nets, run(model(), kvstore.create("device"), None))


def test_an_asynchronous_worker_gets_the_rows_of_the_others(make_job):
    job = make_job(2, 1, "dist_async")
    nets = [nn.Embedding.from_pretrained(torch.ones(3, 1), freeze=False, sparse=True) for _ in range(2)]
    trainers = job.parallel(lambda store: Trainer(nets[store.rank], "sgd", {"learning_rate": 1.0}, store))
    for rank in range(2):
        nets[rank](torch.tensor([rank])).sum().backward()
        trainers[rank].step()
    assert nets[1].weight.flatten().tolist() == [0.5, 0.5, 1]


def test_a_trainer_follows_a_table_that_grows():
    net = model()
    trainer = Trainer(net, torch.optim.SGD, {"lr": 1.0})
    train(net, trainer.step, batches=[0])
    net["table"] = nn.EmbeddingBag.from_pretrained(torch.ones(50, 4), freeze=False, sparse=True)
    net.table(torch.tensor([[49]])).sum().backward()
    trainer.step()
    assert net.table.weight[48:, 0].tolist() == [1, 0]


def test_an_undeclared_sparse_gradient_names_the_argument():
    text = r"'table.weight' has a sparse gradient.* add sparse_parameters=\['table.weight'\]"
    net = model()
    with pytest.raises(NotSupportedError, match=text):
        train(net, Trainer(net.named_parameters(), sgd(net)).step)
    optimizer = DistributedOptimizer(sgd(net), net.named_parameters(), "device")
    with pytest.raises(NotSupportedError, match=text):
        train(net, optimizer.step)


def test_wrong_declarations_are_refused():
    net = model()
    wrong = {"'table'.* such as 'table.weight'": ["table"], "EmbeddingBag": net.table, "an unknown": [torch.ones(2)]}
    for text, declared in wrong.items():
        with pytest.raises(ParameterError, match=f"sparse_parameters: got {text}"):
            Trainer(net, sgd(net), sparse_parameters=declared)
