"""A script that divides the data itself is refused if that would drop samples or train them twice."""

import weakref

import pytest

from kvstore.config import ALLOW_SAME_BATCHES
from kvstore.errors import ConfigError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Subset  # noqa: E402

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

DATA = torch.randn(64, 16, generator=torch.Generator().manual_seed(0))
ELASTIC = {"max_workers": 8, "initial_workers": 1, "min_workers": 1}


@pytest.fixture(autouse=True)
def refuse_same_batches(monkeypatch):
    monkeypatch.delenv(ALLOW_SAME_BATCHES, raising=False)


def train(store, batches, loss_weight=1.0, prepare=lambda local, batches: batches, **settings):
    """Train on `batches`, finish, and return the number of samples."""
    net = torch.nn.Linear(16, 4)
    optimizer = torch.optim.AdamW(net.parameters())
    local = LocalSteps(net, kvstore=store, optimizer=optimizer, **settings)
    samples = 0
    for batch in prepare(local, batches):
        (loss_weight * net(batch).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        local.step()
        samples += len(batch)
    local.finish()
    return samples


@pytest.mark.parametrize(
    "settings",
    [
        {"sync_every": 100},
        {"sync_every": 1},
        {"sync_every": 4, "delay": 1, "fragments": 2},
        {"sync_every": 7, "delay": 3},
    ],
    ids=["one round", "every step", "delayed", "in flight at the end"],
)
def test_all_workers_refuse_a_job_in_which_two_have_the_same_batches(make_job, settings):
    def work(store):
        with pytest.raises(ConfigError, match=r"workers 0, 2 sent identical updates.*share_data"):
            train(store, (DATA + store.rank % 2).split(8), **settings)

    make_job(3).parallel(work)


@pytest.mark.parametrize(
    "program",
    [
        lambda store: train(store, DATA[store.rank :: 2].split(4)),
        lambda store: train(store, [DATA[:4], DATA[4:8], *DATA[8 + 24 * store.rank :][:24].split(4)]),
        lambda store: train(store, DATA[:32].split(4), loss_weight=0.0),
        lambda store: train(store, [torch.ones(4, 16)] * 8, prepare=lambda local, batches: declared(store, batches)),
        lambda store: train(store, DataLoader(DATA, 4), prepare=lambda local, own: local.share_data(own, epochs=1)),
    ],
    ids=["own shards", "two common batches", "only weight decay", "declared", "shared"],
)
def test_workers_with_their_own_batches_train(make_job, program):
    assert make_job(2).parallel(program) == [32, 32]


def declared(store, batches):
    store.expect_identical_pushes()
    return batches


def test_the_variable_allows_the_same_batches(make_job, monkeypatch):
    monkeypatch.setenv(ALLOW_SAME_BATCHES, "1")
    assert make_job(2).parallel(lambda store: train(store, DATA.split(8))) == [64, 64]


@pytest.mark.parametrize(
    "batches",
    [
        DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 8, 0)),
        DataLoader(DATA, batch_sampler=BatchSampler(DistributedSampler(DATA, 8, 0), 4, drop_last=False)),
        (DATA[[index]] for sampler in [DistributedSampler(DATA, 8, 0)] for index in sampler),
    ],
    ids=["sampler", "batch sampler", "no loader"],
)
def test_an_elastic_job_refuses_fixed_shards(make_job, batches):
    [store] = make_job(8, 1, **ELASTIC).stores
    with pytest.raises(ConfigError, match=r"one of 8 fixed shards.*local\.share_data"):
        train(store, batches)


@pytest.mark.parametrize(
    "shard",
    [
        lambda kv: DataLoader(Subset(DATA, range(kv.rank, 64, kv.num_workers)), 4, shuffle=True),
        lambda kv: DataLoader(DATA, 4, sampler=list(range(kv.rank, 64, kv.num_workers))),
        lambda kv: DATA[kv.rank :: kv.num_workers].split(4),
    ],
    ids=["subset", "indices", "slice"],
)
def test_an_elastic_job_refuses_shards_by_num_workers(make_job, shard):
    [store] = make_job(8, 1, **ELASTIC).stores
    with pytest.raises(ConfigError, match=r"vacant slots.*local\.share_data"):
        train(store, shard(store))


@pytest.mark.parametrize(
    ("loader", "is_shared"),
    [
        (DataLoader(DATA, 4, shuffle=True), False),
        (DataLoader(Subset(DATA, range(64)), 4, sampler=DistributedSampler(DATA, 1, 0)), False),
        (DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 8, 0)), True),
    ],
    ids=["own data", "sharded within the replica", "shared"],
)
def test_an_elastic_job_trains_on_a_whole_dataset(make_job, loader, is_shared):
    [store] = make_job(8, 1, **ELASTIC).stores
    assert train(store, loader, prepare=lambda local, own: local.share_data(own, epochs=1) if is_shared else own) == 64


def test_a_fixed_set_of_workers_may_shard_by_rank(make_job):
    def work(store):
        return train(store, DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 2, store.rank)))

    assert make_job(2).parallel(work) == [32, 32]


def test_an_elastic_worker_keeps_no_loader_before_its_first_step(make_job):
    """A loader may refer to a whole model, and a worker that only evaluates never takes a step."""
    [store] = make_job(8, 1, **ELASTIC).stores
    net = torch.nn.Linear(16, 4)
    local = LocalSteps(net, kvstore=store, optimizer=torch.optim.AdamW(net.parameters()))
    loader = DataLoader(DATA, 4)
    assert len(list(loader)) == 16

    watched = weakref.ref(loader)
    del loader
    assert watched() is None
    local.finish()
