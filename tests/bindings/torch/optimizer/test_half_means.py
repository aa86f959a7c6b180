"""The mean of float16 gradients is finite even if their sum is not."""

import pytest

torch = pytest.importorskip("torch")

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402
from kvstore.bindings.torch.communication import store as torch_store  # noqa: E402

pytestmark = pytest.mark.slow


def mean_gradient(store, binding=DistributedOptimizer, codec=None, sparse=False):
    """Return the distinct values of the mean of 40,000 on even ranks and 40,064 on odd ones."""
    model = torch.nn.Embedding(8, 64, sparse=sparse, dtype=torch.float16)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    if binding is Trainer:
        stepper = Trainer(model, optimizer, kvstore=store, compression_params=codec)
    else:
        stepper = DistributedOptimizer(optimizer, model, store, codec)

    model(torch.arange(8)).backward(torch.full((8, 64), 40_000 + 64 * (store.rank % 2), dtype=torch.float16))
    if not sparse:  # SGD cannot add a sparse float16 gradient on the CPU.
        stepper.step()
    gradient = model.weight.grad
    return (gradient.values() if sparse else gradient).unique().tolist()


@pytest.mark.parametrize("binding", [DistributedOptimizer, Trainer])
@pytest.mark.parametrize("codec", [None, "1bit"])
@pytest.mark.parametrize("average", [False, True])
def test_a_dense_mean(make_job, binding, codec, average):
    job = make_job(2, average=average)
    assert job.parallel(lambda store: mean_gradient(store, binding, codec)) == [[40_032]] * 2


def test_a_sparse_mean(make_job):
    assert make_job(2).parallel(lambda store: mean_gradient(store, sparse=True)) == [[40_032]] * 2


def test_a_mean_over_machines_with_several_workers(make_job, monkeypatch):
    find_peers = torch_store.find_peers
    monkeypatch.setattr(torch_store, "find_peers", lambda store, _: find_peers(store, str(store.rank // 2)))
    assert make_job(4).parallel(mean_gradient) == [[40_032]] * 4


def test_allreduce_grads_still_gives_the_sum(make_job):
    def train(store):
        model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float16)
        trainer = Trainer(model, torch.optim.SGD, {"lr": 0.0}, store)
        (model.weight * (1 + store.rank)).sum().backward()
        trainer.allreduce_grads()
        total = model.weight.grad.item()
        trainer.update()
        return total, model.weight.grad.item()

    assert make_job(2).parallel(train) == [(3, 1.5)] * 2
