"""`divide_batch` in plain loops, whose machines take smaller batches than the script's."""

import json
import threading
from collections import Counter
from contextlib import closing
from itertools import groupby
from pathlib import Path

import msgspec
import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.distributed.store import DistStore
from kvstore.errors import ParameterError
from tests.bindings.torch.local_steps.test_trajectories import LocalSteps, torch
from tests.kvstore.conftest import wait_for_snapshot
from tests.launched import GRADKV, run_to_end

pytestmark = pytest.mark.slow

SIZE = 480
DataLoader = torch.utils.data.DataLoader


class Loop:
    """`steps` has the batches of each step, and `rates` the script's learning rate, which falls linearly from 1."""

    def __init__(self, store, batch_size=12, accumulation=1, splits=True, num_workers=0, balance=None):
        self.weight = torch.nn.Parameter(torch.zeros(8))
        self.steps, self.rates = [], []
        self.optimizer = torch.optim.Adam([self.weight], lr=1.0)
        steps_alone = SIZE // (batch_size * accumulation)
        self.scheduler = torch.optim.lr_scheduler.LinearLR(self.optimizer, 1.0, 0.0, steps_alone)
        settings = {"sync_every": 6, "delay": 2, "balance": balance}
        self.local = LocalSteps([("weight", self.weight)], kvstore=store, optimizer=self.optimizer, **settings)
        self.loader = self.local.share_data(
            DataLoader(range(SIZE), batch_size, num_workers=num_workers),
            epochs=1,
            scheduler=self.scheduler,
            accumulation_steps=accumulation,
            divide_accumulation=True,
            divide_batch=splits,
        )

    def train(self, until=None, own_count=None, after_step=lambda: None):
        batches = []
        for batch in self.loader:
            assert len(batch) == self.loader.batch_size
            batches.append(batch.tolist())
            if len(batches) < (own_count or self.loader.accumulation_steps):
                continue
            self.weight.grad = torch.ones(8)
            self.optimizer.step()
            self.rates.append(self.optimizer.param_groups[0]["lr"])
            self.steps.append(batches)
            batches = []
            self.scheduler.step()
            self.local.step()
            after_step()
            if self.local.steps == until:
                return self
        self.local.finish()
        return self

    @property
    def sizes(self):
        return sizes_of(self.steps)


def sizes_of(steps):
    """Return the number of batches and their size, for each run of equal steps."""
    return [size for size, _ in groupby((len(step), len(step[0])) for step in steps)]


def assert_one_epoch(*runs, surplus=0):
    """Assert that the steps of all `runs` have each sample, and at most `surplus` more that fill the last step."""
    times = Counter(sample for steps in runs for step in steps for batch in step for sample in batch)
    assert len(times) == SIZE and times.total() - SIZE <= surplus


@pytest.mark.parametrize(("accumulation", "batch_size", "own"), [(1, 12, (1, 3)), (3, 8, (1, 6)), (6, 4, (2, 3))])
def test_four_machines_take_the_scripts_steps(make_job, caplog, accumulation, batch_size, own):
    loops = make_job(4, 1).parallel(lambda store: Loop(store, batch_size, accumulation).train())

    steps = SIZE // (accumulation * batch_size)
    assert [(loop.sizes, len(loop.steps)) for loop in loops] == [([own], steps)] * 4
    assert loops[0].rates == pytest.approx([1 - step / steps for step in range(steps)])
    assert_one_epoch(*(loop.steps for loop in loops))
    assert caplog.text.count(f"step of {accumulation} x {batch_size} samples") == 1
    assert f"each takes an optimizer step after {own[0]} x {own[1]}." in caplog.text


def test_a_loop_keeps_whole_batches_unless_it_opts_in(make_job):
    assert make_job(2, 1).parallel(lambda store: Loop(store, splits=False).train().sizes) == [[(1, 12)]] * 2


@pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*use of fork")
@pytest.mark.parametrize("num_workers", [0, 1])
def test_the_batch_grows_when_a_machine_leaves(make_job, num_workers):
    def work(store):
        if store.rank < 2:
            return Loop(store, num_workers=num_workers).train()
        loop = Loop(store).train(until=8)
        store.close()
        del loop.steps[6:]  # No round has counted them.
        return loop

    loops = make_job(3, 1, min_workers=1).parallel(work)
    assert [loop.sizes for loop in loops[:2]] == [[(1, 4), (1, 6)]] * 2
    assert_one_epoch(*(loop.steps for loop in loops), surplus=11)


def test_the_batch_shrinks_when_a_machine_joins(make_job):
    job = make_job(2, 1, max_workers=2, initial_workers=1, min_workers=1)
    first, joined, is_admitted = Loop(job.stores[0], batch_size=4), [], threading.Event()

    def join():
        with closing(DistStore("dist_sync", msgspec.structs.replace(job.config, worker_id=1), False)) as store:
            is_admitted.set()
            joined.append(Loop(store, batch_size=4).train())

    joiner = threading.Thread(target=join)

    def after_step():
        if first.local.steps == 7:
            joiner.start()
            assert is_admitted.wait(30)

    first.train(after_step=after_step)
    joiner.join(30)
    assert first.sizes == [(1, 4), (1, 2)] and joined[0].sizes[-1] == (1, 2)
    assert_one_epoch(first.steps, joined[0].steps, surplus=6 * 4)  # A joiner may repeat samples in its first round.


def test_a_straggler_counts_by_its_speed(make_job):
    job = make_job(4, 1, timings={"step": [1, 1, 2, 2]})
    loops = job.parallel(lambda store: Loop(store, balance=True).train())
    assert loops[0].sizes == [(1, 3), (1, 4)]
    assert_one_epoch(*(loop.steps for loop in loops), surplus=15)


def test_a_checkpoint_with_whole_batches_continues_with_split_ones(make_job, tmp_path):
    def save(store):
        return Loop(store, splits=False).train(until=16, after_step=lambda: wait_for_snapshot(store))

    earlier = make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=1).parallel(save)
    later = make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(lambda store: Loop(store).train())

    # The checkpoint's 12 steps of two whole batches are 24 of the script's 40.
    assert later[0].sizes == [(1, 6)]
    assert later[0].rates == pytest.approx([1 - step / 40 for step in range(24, 40)])
    assert_one_epoch(*(loop.steps[:12] for loop in earlier), *(loop.steps for loop in later))


def test_a_loop_that_counts_its_own_batches_gets_whole_ones_again(make_job):
    loops = make_job(4, 1).parallel(lambda store: Loop(store, 4, accumulation=2).train(own_count=2))
    assert loops[0].sizes == [(2, 2), (2, 4)]
    assert_one_epoch(*(loop.steps for loop in loops), surplus=31)


@pytest.mark.costly
def test_replicas_of_two_processes_split_their_batches(tmp_path, preloaded):
    program = str(Path(__file__).with_name("split_replica.py"))
    timings = json.dumps({"step": [1, 2, 2]})
    run_to_end(*GRADKV, "launch", "-n", "3", "--", *preloaded, program, tmp_path, KVSTORE_TIMINGS=timings)

    runs = [json.loads((tmp_path / f"result{rank}").read_text()) for rank in range(6)]
    assert [sizes_of(steps) for steps in runs] == [[(1, 2), (1, 3)]] * 6
    assert_one_epoch(*runs, surplus=17)


@pytest.mark.parametrize(
    ("layer", "sampler", "divides", "cause"),
    [
        (torch.nn.BatchNorm1d, None, None, "a model with BatchNorm"),
        (torch.nn.LayerNorm, [3, 2, 1, 0, 4, 5, 6, 7], None, "sampler chooses the batches"),
        (torch.nn.LayerNorm, None, False, "if divide_accumulation is False"),
    ],
)
def test_a_job_that_cannot_split_refuses_the_setting(layer, sampler, divides, cause):
    local = LocalSteps(layer(2), "auto", kvstore="device", optimizer=())
    loader = DataLoader(range(8), 2, sampler=sampler)
    with pytest.raises(ParameterError, match=f"divide_batch.*{cause}"):
        local.share_data(loader, epochs=1, divide_accumulation=divides, divide_batch=True)
    assert local.share_data(loader, epochs=1, divide_accumulation=divides, divide_batch=None).batch_size == 2
