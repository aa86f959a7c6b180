"""`divide_accumulation` in plain loops, in jobs of threads."""

from collections import Counter
from itertools import groupby

import numpy as np
import pytest

from kvstore.errors import ParameterError
from tests.bindings.torch.local_steps.data.test_share_stream import Numbers
from tests.bindings.torch.local_steps.optim.test_auto_scale import AUTO, by_hand, resumed, run
from tests.bindings.torch.local_steps.test_trajectories import LocalSteps, torch

pytestmark = pytest.mark.slow

SIZE = 1600
PINNED = {"sync_every": 6, "delay": 2}


class Loop:
    """With `noise`, the machines' gradients are unrelated. `steps` has the samples of each."""

    def __init__(self, store, noise=0.0, accumulation=4, divide=True, optimizer=torch.optim.Adam, rounds=PINNED, **end):
        self.weight, self.noise, self.steps = torch.nn.Parameter(torch.zeros(1000)), noise, []
        self.optimizer = optimizer([self.weight], lr=0.01)
        self.local = LocalSteps([("weight", self.weight)], kvstore=store, optimizer=self.optimizer, **rounds)
        self.local.register_state(self.optimizer)
        self.loader = self.local.share_data(
            torch.utils.data.DataLoader(range(SIZE), batch_size=2),
            accumulation_steps=accumulation,
            divide_accumulation=divide,
            **end or {"epochs": 1},
        )

    def train(self, until=None, own_count=None):
        samples = []
        for batch in self.loader:
            samples += batch.tolist()
            if len(samples) < 2 * (own_count or self.loader.accumulation_steps):
                continue
            noise = np.random.default_rng(samples[0]).standard_normal(1000, np.float32)
            self.weight.grad = 1 + self.noise * torch.from_numpy(noise)
            self.optimizer.step()
            self.steps.append(samples)
            self.local.step()
            samples = []
            if self.local.steps == until:
                return self
        self.local.finish()
        return self

    @property
    def batches(self):
        return [size // 2 for size, _ in groupby(map(len, self.steps))]


def assert_one_epoch(loops):
    times = Counter(sample for loop in loops for step in loop.steps for sample in step)
    assert len(times) == SIZE and times.total() <= SIZE + 2 * 8 * len(loops)


@pytest.mark.parametrize(("noise", "batches"), [(0, [1]), (100, [1, 2, 4])])
def test_the_accumulation_follows_the_machines_agreement(make_job, caplog, noise, batches):
    loops = make_job(4, 1).parallel(lambda store: Loop(store, noise).train())
    assert [loop.batches for loop in loops] == [batches] * 4
    assert loops[0].loader.initial_steps == SIZE / 8
    assert_one_epoch(loops)
    assert caplog.text.count("they divide the accumulation of 4 batches, and each takes an optimizer step after 1") == 1


def test_the_smallest_accumulation_limits_the_parts(make_job):
    loops = make_job(4, 1).parallel(lambda store: Loop(store, accumulation=(2, 8)[store.rank % 2]).train())
    assert [loop.batches for loop in loops] == [[1], [4]] * 2
    assert_one_epoch(loops)


def test_an_optimizer_without_a_rule_keeps_the_accumulation_after_a_restart(make_job):
    def work(store):
        loop = Loop(store, optimizer=torch.optim.SGD)
        loop.local.restart(20)
        return loop.train().batches

    assert make_job(2, 1).parallel(work) == [[4], [4]]


@pytest.mark.parametrize("settings", [{"divide": False}, {"divide": None, "steps": 20}, {"optimizer": torch.optim.SGD}])
def test_other_jobs_keep_the_scripts_accumulation(make_job, settings):
    loop, _ = make_job(2, 1).parallel(lambda store: Loop(store, **settings).train())
    assert (loop.batches, loop.local.steps) == ([4], settings.get("steps", 100))
    assert not loop.loader.divides_accumulation


def test_one_machine_trains_as_it_does_alone(make_job):
    [store] = make_job(8, 1, max_workers=8, initial_workers=1, min_workers=1).stores
    in_job, alone = Loop(store).train(), Loop("device").train()
    assert in_job.batches == [4]
    torch.testing.assert_close(in_job.weight, alone.weight, rtol=0.02, atol=0)  # its rounds are compressed


def test_steps_stand_for_one_machines_data(make_job):
    loops = make_job(4, 1).parallel(lambda store: Loop(store, noise=100, steps=120).train())
    assert 0 <= sum(len(step) for loop in loops for step in loop.steps) - 120 * 8 < 4 * 8
    assert loops[0].loader.initial_steps == 120 > loops[0].local.steps


def test_a_loop_that_counts_its_own_batches_keeps_them(make_job, caplog):
    loops = make_job(2, 1).parallel(lambda store: Loop(store).train(own_count=4))
    assert loops[0].batches == [4] and "takes no optimizer step after the job's 2 of its 4 batches" in caplog.text
    assert_one_epoch(loops)


@pytest.mark.parametrize(("machines", "batches"), [(4, 2), (2, 4), (1, 4)])
def test_a_resumed_job_keeps_its_batch(make_job, tmp_path, machines, batches):
    def save(store):
        loop = Loop(store, noise=100).train(until=15)
        loop.local.save_checkpoint(tmp_path)
        return loop.loader.accumulation_steps

    def load(store):
        loop = Loop(store)
        loop.local.load_checkpoint(tmp_path)
        return loop.loader.accumulation_steps, loop.loader.initial_steps

    assert make_job(4, 1).parallel(save) == [2] * 4
    assert make_job(machines, 1).parallel(load) == [(batches, SIZE / 8)] * machines


@pytest.mark.parametrize("kind", ["periodic", "saved"])
def test_a_checkpoint_of_an_earlier_release_keeps_its_rule(make_job, tmp_path, kind):
    earlier_rule = by_hand(make_job, **AUTO)[-1]
    assert run(make_job(3, 1), **AUTO)[-1] != pytest.approx(earlier_rule, rel=1e-3)
    np.testing.assert_allclose(resumed(make_job, tmp_path, "scaled", kind)[1], earlier_rule, rtol=1e-9)


@pytest.mark.parametrize(
    ("settings", "dataset"),
    [({"sync_every": 3}, range(8)), ({"auto_scale": False}, range(8)), ({"outer_lr": 0.5}, range(8)), ({}, None)],
)
def test_a_job_that_cannot_divide_refuses_the_setting(settings, dataset):
    local = LocalSteps(torch.nn.Linear(1, 1), kvstore="device", optimizer=(), **{"sync_every": "auto"} | settings)
    loader = torch.utils.data.DataLoader(dataset or Numbers(range(4), 4, []))
    with pytest.raises(ParameterError, match="divide_accumulation"):
        local.share_data(loader, steps=4, accumulation_steps=2, divide_accumulation=True)
