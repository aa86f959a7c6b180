"""`share_data` with samplers that do more than shuffle."""

import itertools
import random
from collections import Counter

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import MismatchError, ParameterError
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler  # noqa: E402

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.local_steps.data.batches import InOrder, SharedBatches  # noqa: E402

pytestmark = pytest.mark.slow
DATA = range(1200)


class Sampler:
    def __init__(self, batches, generator=None):
        self.batches, self.generator, self.epoch = batches, generator, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 300

    def __iter__(self):
        return iter(self.batches(self))


def loader_of(batches, generator=None):
    return DataLoader(DATA, batch_sampler=Sampler(batches, generator))


def by_parity(sampler):
    """Batches of three even or six odd numbers."""
    order = sampler.generator.permutation(DATA)
    return [*order[order % 2 == 0].reshape(-1, 3), *order[order % 2 == 1].reshape(-1, 6)]


def in_order(batch_size):
    return DataLoader(DATA, batch_sampler=BatchSampler(SequentialSampler(DATA), batch_size, drop_last=False))


def start(loader, store=None, **settings):
    local = LocalSteps(torch.nn.Linear(1, 1), 5, store or kvstore.create("device"), None, optimizer=(), **settings)
    return local, local.share_data(loader, epochs=2)


def train(local, loader, steps=None):
    seen = []
    for batch in itertools.islice(loader.batches(), steps):
        seen.append(tuple(batch.tolist()))
        local.step()
    return seen


@pytest.mark.parametrize("settings", [{}, {"delay": 2}])
@pytest.mark.costly
def test_each_batch_of_each_epoch_is_trained_although_a_worker_is_lost(make_job, settings):
    def work(store):
        local, loader = start(loader_of(by_parity, np.random.default_rng(store.rank)), store, **settings)
        if store.rank == 0:
            seen = train(local, loader, 23)
            store._leave(failed=True)
            return seen[:20]
        seen = train(local, loader)
        local.finish()
        return seen

    seen = Counter(itertools.chain(*make_job(3, min_workers=1).parallel(work)))
    batches = SharedBatches(loader_of(by_parity, np.random.default_rng(9)), seed=0)
    expected = {tuple(batches.at(epoch, position)) for epoch in range(2) for position in range(300)}
    assert len(expected) == 600 and {seen[batch] for batch in expected} == {1}
    assert seen.total() <= 610 and all(len({index % 2 for index in batch}) == 1 for batch in seen)


def test_one_worker_keeps_a_fixed_order_and_its_short_last_batch():
    assert train(*start(in_order(7))) == 2 * [tuple(DATA[first : first + 7]) for first in DATA[::7]]


@pytest.mark.costly
def test_workers_beside_vacant_slots_follow_a_fixed_order_roughly(make_job):
    job = make_job(4, max_workers=4, initial_workers=2, min_workers=1)
    for seen in job.parallel(lambda store: train(*start(in_order(1), store), steps=580)):
        assert np.corrcoef(np.ravel(seen), range(580))[0, 1] > 0.9


@pytest.mark.costly
def test_a_loader_that_prefetches_whole_epochs_still_trains_for_two(make_job):
    def work(store):
        batches = BatchSampler(SequentialSampler(DATA), 10, drop_last=False)
        # A fork from this thread would hang as it frees process groups that earlier tests left in the main thread.
        workers = {"num_workers": 1, "multiprocessing_context": "spawn", "timeout": 300}
        return train(*start(DataLoader(DATA, batch_sampler=batches, prefetch_factor=256, **workers), store))

    (seen,) = make_job(8, max_workers=8, initial_workers=1, min_workers=1).parallel(work)
    assert len(set(seen)) == 120 and 240 <= len(seen) <= 250


def test_an_unshuffled_loader_is_still_shuffled_as_a_shuffled_one():
    class Subclass(BatchSampler):
        pass

    shuffled = train(*start(DataLoader(DATA, 4, shuffle=True)), 3)
    assert train(*start(DataLoader(DATA, 4)), 3) == shuffled != train(*start(in_order(4)), 3)
    assert train(*start(DataLoader(DATA, batch_sampler=Subclass(RandomSampler(DATA), 4, False))), 3) == shuffled


@pytest.mark.parametrize(
    ("order", "generator"),
    [
        (lambda _: torch.randperm(1200), None),
        (lambda _: np.random.permutation(1200), None),
        (lambda _: random.sample(DATA, 1200), None),
        (lambda sampler: np.roll(DATA, sampler.epoch), None),
        (lambda sampler: torch.randperm(1200, generator=sampler.generator), torch.Generator()),
        (lambda sampler: sampler.generator.permutation(1200), np.random.RandomState(0)),
        (lambda sampler: sampler.generator.sample(DATA, 1200), random.Random(0)),
    ],
)
def test_a_joiner_builds_the_same_epoch_without_the_earlier_ones(order, generator):
    loader = DataLoader(DATA, 4, sampler=Sampler(order, generator))
    state, first = torch.get_rng_state(), SharedBatches(loader, seed=3)
    epochs = [tuple(first.at(epoch, 9)) for epoch in range(3)]
    assert torch.equal(state, torch.get_rng_state())
    list(loader.sampler)
    assert tuple(SharedBatches(loader, seed=3).at(2, 9)) == epochs[2] and len(set(epochs)) == 3


def test_a_shorter_epoch_of_packed_batches_is_filled_from_its_start():
    batches = SharedBatches(
        loader_of(lambda sampler: [[[n, n + 9], [n + 18]] for n in range(5 - sampler.epoch)]), seed=0
    )
    assert (batches.size, batches.at(0, 4), batches.at(1, 4)) == (5, [[4, 13], [22]], [[0, 9], [18]])


def test_a_checkpoint_continues_with_the_same_batches(tmp_path):
    local, loader = start(loader_of(by_parity, np.random.default_rng(0)))
    train(local, loader, 333)
    local.save_checkpoint(tmp_path)
    resumed, resumed_loader = start(loader_of(by_parity, np.random.default_rng(1)))
    resumed.load_checkpoint(tmp_path)
    assert train(resumed, resumed_loader) == train(local, loader) != []


def test_a_checkpoint_that_counted_samples_keeps_its_progress_on_request(tmp_path, monkeypatch):
    local, loader = start(DataLoader(DATA, 4))
    train(local, loader, 400)
    local.save_checkpoint(tmp_path)
    resumed, loader = start(in_order(4))
    with pytest.raises(kvstore.CheckpointError, match=r"the checkpoint counts samples.*KVSTORE_ALLOW_MISMATCH=1"):
        resumed.load_checkpoint(tmp_path)

    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    resumed, loader = start(in_order(4))
    resumed.load_checkpoint(tmp_path)
    assert train(resumed, loader) == [tuple(DATA[first : first + 4]) for first in DATA[400::4]]


def test_a_checkpoint_that_counted_samples_continues_after_a_whole_epoch(tmp_path):
    local, loader = start(DataLoader(DATA, 4))
    train(local, loader, 300)
    local.save_checkpoint(tmp_path)
    resumed, loader = start(in_order(4))
    resumed.load_checkpoint(tmp_path)
    assert train(resumed, loader) == [tuple(DATA[first : first + 4]) for first in DATA[::4]]


@pytest.mark.parametrize(
    ("loader", "text"),
    [
        (DataLoader(DATA, sampler=itertools.count()), "with a length"),
        (loader_of(lambda _: itertools.repeat([0])), "ends after an epoch"),
        (loader_of(lambda _: []), "at least one batch"),
        (loader_of(lambda sampler: [[next(sampler.generator)]], itertools.count()), "depends only on set_epoch"),
        (loader_of(lambda _: [[index, index] for index in range(300)]), "repeat every sample"),
        (loader_of(lambda _: [[(0, 224)]]), "integers, not tuple"),
        (in_order(1200), "at least 2 batches"),
    ],
)
def test_a_sampler_that_cannot_be_shared_is_refused(loader, text):
    with pytest.raises(ParameterError, match=text):
        start(loader)


def divisible(batch_size):
    return DataLoader(DATA[:403], batch_sampler=InOrder(SequentialSampler(DATA[:403]), batch_size, drop_last=False))


@pytest.mark.parametrize("sizes", [(4, 8), (8, 3), (7, 1)])
def test_a_sequential_order_allows_other_batch_sizes(make_job, caplog, sizes):
    caplog.set_level("DEBUG", "kvstore")

    def work(store):
        local, loader = start(divisible(sizes[store.rank]), store, delay=1)
        return train(local, loader, 7) + train(local, loader)  # the second iterator begins within a batch

    first, other = make_job(2).parallel(work)
    assert set(first) <= set(map(tuple, divisible(sizes[0]).batch_sampler)) and set(map(len, other)) == {sizes[1]}
    seen = Counter(itertools.chain(*first, *other))
    assert len(seen) == 403 and min(seen.values()) == 2 and seen.total() < 2 * 403 + 2 * sum(sizes)
    assert caplog.text.count(f"regroups into batches of {sizes[1]}") == 1


def test_a_joiner_gets_the_batch_size_of_a_sequential_job(make_job):
    job = make_job(2, min_workers=1)
    job.parallel(lambda store: train(*start(divisible(4), store), 5))
    _, loader = start(divisible(6), replace(job, 1))
    batch = next(iter(loader)).tolist()
    assert len(batch) == 6 and batch[:4] in list(divisible(4).batch_sampler)[10:]


@pytest.mark.costly
def test_a_sequential_job_resumes_with_another_batch_size(make_job, tmp_path):
    (store,) = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=2).stores
    train(*start(divisible(4), store), 12)
    wait_for_snapshot(store)
    (store,) = make_job(resume=resume_text(latest_whole(tmp_path))).stores
    assert train(*start(divisible(3), store), 2) == [(40, 41, 42), (43, 44, 45)]


def test_machines_with_other_batches_are_refused(make_job):
    def work(store):
        with pytest.raises(MismatchError, match="checksum of the batches"):
            start(loader_of(lambda _: np.roll(DATA, store.rank).reshape(-1, 4)), store)

    make_job(2).parallel(work)
