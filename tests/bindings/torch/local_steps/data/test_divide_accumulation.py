"""`divide_accumulation` in plain loops, in jobs of threads."""

import shutil
from collections import Counter
from contextlib import closing
from itertools import groupby

import numpy as np
import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ParameterError
from kvstore.values.throughput import describe_throughput
from tests.bindings.torch.local_steps.data.test_share_stream import Numbers
from tests.bindings.torch.local_steps.test_trajectories import LocalSteps, torch
from tests.kvstore.conftest import Job, wait_for_snapshot

pytestmark = pytest.mark.slow

SIZE = 1600
PINNED = {"sync_every": 6, "delay": 2}
ADAPTIVE = {"sync_every": "auto"}
TIMINGS = {"step": 1, "exchange": 0.5}
"""With these, automatic rounds settle at 6 steps while the accumulation has 4 parts."""
each_length = pytest.mark.parametrize("rounds", [PINNED, ADAPTIVE], ids=["pinned", "auto"])


class Loop:
    """With `noise`, the machines' gradients are unrelated. `steps` has the samples of each."""

    def __init__(self, store, noise=0.0, accumulation=4, divide=True, optimizer=torch.optim.Adam, rounds=PINNED, **end):
        self.weight, self.noise, self.steps = torch.nn.Parameter(torch.zeros(1000)), noise, []
        self.factors = []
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
            self.factors.append(self.local.scaling.lr_factor)
            if self.local.kvstore.checkpoints.periodic:
                wait_for_snapshot(self.local.kvstore)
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


@each_length
@pytest.mark.parametrize("noise", [0, 100])
def test_the_accumulation_is_divided_whatever_the_machines_agreement(make_job, caplog, noise, rounds):
    loops = make_job(4, 1, timings=TIMINGS).parallel(lambda store: Loop(store, noise, rounds=rounds).train())
    # Pure noise raises the gain to about 1.5 in rounds of 6 steps, and a steady gradient to its limit of 2.52.
    factor = pytest.approx((1.5 if noise else 4 ** (2 / 3)) / 2, rel=0.15 if noise else 1e-6)
    assert loops[0].local.scaling.lr_factor == factor
    assert ("set sync_every=6, delay=2\n" in caplog.text) == (rounds is ADAPTIVE), "the settings that pin the choice"
    assert [loop.batches for loop in loops] == [[1]] * 4
    assert loops[0].loader.initial_steps == SIZE / 8
    seconds_alone = sum(len(step) for loop in loops for step in loop.steps) / 8
    measured = [loop.local.kvstore.participation.throughput for loop in loops]
    speedup = seconds_alone / loops[0].local.stats()["seconds"]
    assert f" {speedup:.1f} times that of the fastest machine alone" in describe_throughput(measured, 0)[0]
    assert_one_epoch(loops)
    assert caplog.text.count("they divide the accumulation of 4 batches, and each takes an optimizer step after 1") == 1


def test_the_smallest_accumulation_limits_the_parts(make_job):
    loops = make_job(4, 1).parallel(lambda store: Loop(store, accumulation=(2, 8)[store.rank % 2]).train())
    assert [loop.batches for loop in loops] == [[1], [4]] * 2
    assert_one_epoch(loops)


@each_length
@pytest.mark.costly
def test_an_optimizer_without_a_rule_keeps_the_accumulation_after_a_restart(make_job, rounds):
    def work(store):
        loop = Loop(store, optimizer=torch.optim.SGD, rounds=rounds)
        loop.local.restart(20)
        return loop.train().batches

    assert make_job(2, 1, timings=TIMINGS).parallel(work) == [[4], [4]]


@pytest.mark.parametrize("settings", [{"divide": False}, {"divide": None, "steps": 20}, {"optimizer": torch.optim.SGD}])
@pytest.mark.costly
def test_other_jobs_keep_the_scripts_accumulation(make_job, settings):
    loop, _ = make_job(2, 1, timings=TIMINGS).parallel(lambda store: Loop(store, rounds=ADAPTIVE, **settings).train())
    assert (loop.batches, loop.local.steps) == ([4], settings.get("steps", 100))
    assert not loop.loader.divides_accumulation


@pytest.mark.parametrize(
    ("auto_scale", "batches", "factor"),
    [(False, 4, 1), *((value, 2, 2 ** (1 / 6)) for value in (None, True, "diversity"))],
)
def test_a_fixed_length_divides_by_default_unless_auto_scale_is_off(make_job, auto_scale, batches, factor):
    rounds = PINNED | {"auto_scale": auto_scale}
    loop, _ = make_job(2, 1).parallel(lambda store: Loop(store, divide=None, rounds=rounds).train(until=20))
    assert (loop.batches, loop.local.scaling.lr_factor) == ([batches], pytest.approx(factor, abs=1e-3))


def test_one_machine_trains_as_it_does_alone(make_job):
    [store] = make_job(8, 1, max_workers=8, initial_workers=1, min_workers=1).stores
    in_job, alone = Loop(store).train(), Loop("device").train()
    assert in_job.batches == [4]
    torch.testing.assert_close(in_job.weight, alone.weight, rtol=0.02, atol=0)  # its rounds are compressed


def test_steps_stand_for_one_machines_data(make_job):
    loops = make_job(4, 1).parallel(lambda store: Loop(store, noise=100, steps=120).train())
    assert 0 <= sum(len(step) for loop in loops for step in loop.steps) - 120 * 8 < 4 * 8
    assert loops[0].loader.initial_steps == 120 == loops[0].local.steps


def test_a_loop_that_counts_its_own_batches_keeps_them(make_job, caplog):
    loops = make_job(2, 1).parallel(lambda store: Loop(store).train(own_count=4))
    assert loops[0].batches == [4] and "takes no optimizer step after 2 of its 4 accumulated batches" in caplog.text
    assert_one_epoch(loops)


@pytest.fixture(scope="module")
def divided_checkpoint(tmp_path_factory):
    """The folder of a checkpoint of four machines that divide their accumulation. Each test loads its own copy."""
    folder = tmp_path_factory.mktemp("divided")

    def save(store):
        loop = Loop(store, noise=100).train(until=21)
        loop.local.save_checkpoint(folder)
        return loop.loader.accumulation_steps

    with closing(Job()) as job:
        job.start(4, 1, "dist_sync", {"timeout": 30.0, "transport": "tcp"}, average=False)
        assert job.parallel(save) == [1] * 4
    return folder


@each_length
@pytest.mark.parametrize(("machines", "batches"), [(4, 1), (2, 2), (1, 4)])
@pytest.mark.costly
def test_a_resumed_job_keeps_the_scripts_batch(make_job, divided_checkpoint, tmp_path, machines, batches, rounds):
    def load(store):
        loop = Loop(store, rounds=rounds)
        loop.local.load_checkpoint(tmp_path)
        return loop.loader.accumulation_steps, loop.loader.initial_steps

    shutil.copytree(divided_checkpoint, tmp_path, dirs_exist_ok=True)
    assert make_job(machines, 1).parallel(load) == [(batches, SIZE / 8)] * machines


@pytest.mark.parametrize("until", [7, 8, 13, 18, 30])
@pytest.mark.costly
def test_a_pinned_job_resumes_bit_for_bit(make_job, tmp_path, until):
    def save(store):
        loop = Loop(store, noise=100).train(until=until)
        loop.local.save_checkpoint(tmp_path)
        return loop.train()

    def load(store):
        loop = Loop(store, noise=100)
        loop.local.load_checkpoint(tmp_path)
        return loop.train()

    for whole, later in zip(make_job(4, 1).parallel(save), make_job(4, 1).parallel(load), strict=True):
        assert later.steps == whole.steps[until:] and torch.equal(later.weight, whole.weight)


@pytest.mark.parametrize("until", [8, 11, 12, 15])
@pytest.mark.costly
def test_a_raised_rate_resumes_bit_for_bit(make_job, tmp_path, until):
    def save(store):
        loop = Loop(store, noise=2, accumulation=1).train(until=until)
        loop.local.save_checkpoint(tmp_path)
        return loop.train(until=26)

    def load(store):
        loop = Loop(store, noise=2, accumulation=1)
        loop.local.load_checkpoint(tmp_path)
        return loop.train(until=26)

    whole, later = (make_job(3, 1).parallel(work)[0] for work in (save, load))
    assert whole.local.scaling.lr_factor > 1.8 and torch.equal(later.weight, whole.weight)


@pytest.mark.costly
def test_at_a_low_rate_four_machines_go_as_far_as_one(make_job):
    loop, *_ = make_job(4, 1).parallel(lambda store: Loop(store, accumulation=1, steps=400).train())
    assert loop.local.steps == 100 and 0.85 < -loop.weight.mean().item() / (400 * 0.01) < 1


@pytest.mark.costly
def test_a_job_that_takes_all_steps_does_not_raise_a_low_rate(make_job):
    settings = {"divide": None, "rounds": PINNED | {"auto_scale": "diversity"}, "steps": 24}
    loop, _ = make_job(2, 1).parallel(lambda store: Loop(store, **settings).train())
    assert loop.local.scaling.lr_factor == 1


def test_a_job_that_was_saved_during_its_first_round_stays_divided(make_job, tmp_path):
    def load(store):
        loop = Loop(store, rounds=ADAPTIVE)
        loop.local.load_checkpoint(tmp_path)
        return loop.train(until=12).batches

    job = make_job(4, 1, timings=TIMINGS)
    job.parallel(lambda store: Loop(store, rounds=ADAPTIVE).train(until=3).local.save_checkpoint(tmp_path))
    assert make_job(4, 1, timings=TIMINGS).parallel(load) == [[1]] * 4


@each_length
@pytest.mark.costly
def test_a_pinned_job_continues_a_periodic_checkpoint(make_job, tmp_path, rounds):
    """After "auto", its rounds begin at the multiples of its own length."""
    settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 1, "timings": TIMINGS}
    earlier = make_job(4, 1, **settings).parallel(lambda store: Loop(store, 100, rounds=rounds).train(until=40))

    def resume(store):
        loop = Loop(store, 100, rounds={"sync_every": 7, "delay": 2})
        began, batches = loop.local.steps, loop.loader.accumulation_steps
        assert began > 30 and batches == 1 and loop.local.next_round % 7 == 0
        assert loop.local.scaling.lr_factor == earlier[store.rank].factors[: began + 2][-1] != 1, "that round's result"
        loop.steps += earlier[store.rank].steps[:began]
        return loop.train()

    assert_one_epoch(make_job(4, 1, resume=resume_text(latest_whole(tmp_path)), **settings).parallel(resume))


@pytest.mark.costly
def test_the_outer_momentum_of_a_pinned_job_survives_a_periodic_checkpoint(make_job, tmp_path):
    rounds = {"sync_every": 6, "compression_params": None}
    job = make_job(4, 1, checkpoint_dir=str(tmp_path), checkpoint_every=1)
    job.parallel(lambda store: Loop(store, 100, rounds=rounds).train(until=20))
    resuming = make_job(4, 1, resume=resume_text(latest_whole(tmp_path)))
    whole, later = (one.parallel(lambda kv: Loop(kv, 100, rounds=rounds).train()) for one in (make_job(4, 1), resuming))
    assert 0 < len(later[0].steps) < len(whole[0].steps) and torch.equal(later[0].weight, whole[0].weight)


@each_length
def test_a_machine_that_keeps_its_accumulation_stops_the_division(make_job, rounds):
    job = make_job(2, 1, timings=TIMINGS)
    loops = job.parallel(lambda store: Loop(store, divide=store.rank == 0, rounds=rounds).train())
    assert [loop.batches for loop in loops] == [[4], [4]]
    assert_one_epoch(loops)


@pytest.mark.parametrize(
    ("settings", "dataset", "cause"),
    [
        ({"sync_every": 3, "auto_scale": False}, range(8), "with auto_scale=False"),
        ({"sync_every": 3, "outer_momentum": 0.5}, range(8), "with outer_momentum"),
        ({"sync_every": 3, "compression_params": "2bit"}, range(8), "with a codec with error feedback"),
        ({"auto_scale": False}, range(8), "with auto_scale=False"),
        ({"outer_lr": 0.5}, range(8), "with outer_lr"),
        ({}, None, "allowed"),
    ],
)
def test_a_job_that_cannot_divide_refuses_the_setting(settings, dataset, cause):
    local = LocalSteps(torch.nn.Linear(1, 1), kvstore="device", optimizer=(), **{"sync_every": "auto"} | settings)
    loader = torch.utils.data.DataLoader(dataset or Numbers(range(4), 4, []))
    with pytest.raises(ParameterError, match=f"divide_accumulation.*{cause}"):
        local.share_data(loader, steps=4, accumulation_steps=2, divide_accumulation=True)


def test_auto_scale_is_refused_with_an_outer_setting():
    with pytest.raises(ParameterError, match=r"'auto_scale' is 'diversity'.*outer_\* settings"):
        LocalSteps(torch.nn.Linear(1, 1), 3, "device", optimizer=(), auto_scale="diversity", outer_lr=0.7)
