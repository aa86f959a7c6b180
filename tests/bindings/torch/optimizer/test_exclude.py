"""Parameters that belong to one rank, and settings on which the ranks must agree."""

from functools import partial

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import MismatchError, ParameterError
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch import nn  # noqa: E402

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402

pytestmark = pytest.mark.slow


def sharded(rank):
    """Rank r has r + 1 tables of its own, in front of a shared vector."""
    tables = nn.ParameterList(torch.full((3 + rank,), 10.0 + rank) for _ in range(rank + 1))
    return nn.ModuleDict({"tables": tables, "dense": nn.ParameterList([torch.full((2,), float(rank))])})


def train(net, optimizer, rank, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        sum(weight.sum() * (rank + 1) for weight in net.parameters()).backward()
        optimizer.step()
    return [weight.unique().item() for weight in net.parameters()]


def wrapped(net, store, **options):
    return DistributedOptimizer(torch.optim.SGD(net.parameters(), 1.0, momentum=0.5), net, store, **options)


@pytest.mark.parametrize("how", ["exclude", "ddp"])
def test_excluded_parameters_are_stepped_but_neither_broadcast_nor_averaged(make_job, how):
    def run(store):
        net = sharded(store.rank)
        if how == "ddp":
            net._ddp_params_and_buffers_to_ignore = ["tables.0", "tables.1"]
        return train(net, wrapped(net, store, exclude="tables" if how == "exclude" else None), store.rank, 1)

    assert make_job(2, 1).parallel(run) == [[9, -1.5], [9, 9, -1.5]]


@pytest.mark.parametrize("way", ["save", "periodic"])
def test_each_rank_resumes_with_its_own_parameters_and_their_momentum(make_job, tmp_path, way):
    def run(store, resumed):
        net = sharded(store.rank)
        optimizer = wrapped(net, store, exclude=net["tables"])
        if not resumed:
            train(net, optimizer, store.rank, 3)
        if way == "save":
            (store.load if resumed else store.save)(tmp_path / "saved")
        weights = train(net, optimizer, store.rank, 2)
        wait_for_snapshot(store)
        return weights

    periodic = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 3} if way == "periodic" else {}
    whole = make_job(2, 1, **periodic).parallel(partial(run, resumed=False))
    resume = {"resume": resume_text(latest_whole(tmp_path))} if periodic else {}
    assert make_job(2, 1, **resume).parallel(partial(run, resumed=True)) == whole


def test_a_trainer_refuses_parameters_that_ddp_ignores():
    net = sharded(0)
    net._ddp_params_and_buffers_to_ignore = ["tables.0"]
    with pytest.raises(ParameterError, match=r"'tables\.0', which DistributedDataParallel ignores"):
        Trainer(net, torch.optim.SGD)


@pytest.mark.parametrize(
    ("binding", "setting", "text"),
    [
        (wrapped, {"compression_params": {"type": "fp16"}}, "compression_params.type=fp16"),
        (wrapped, {"exclude": "tables"}, "exclude=leaves 1 parameters to average"),
        (wrapped, {"hierarchical": False}, "hierarchical=false"),
        (lambda net, store, **more: Trainer(net, "sgd", None, store, **more), {"detect_edits": False}, "edits=false"),
    ],
)
def test_different_settings_are_refused_by_name_and_value(make_job, binding, setting, text):
    for error in make_job(2, 1).errors(lambda store: binding(sharded(0), store, **(setting if store.rank else {}))):
        assert isinstance(error, MismatchError)
        assert text in str(error)
