"""`LocalSteps.share_data` in jobs of threads: the samples, the end of the job and the learning rate."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby, islice
from unittest.mock import Mock

import pytest
from msgspec import structs

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.distributed.store import DistStore
from kvstore.errors import ConfigError, MismatchError, ParameterError
from kvstore.local_steps.resume import catch_up
from kvstore.local_steps.sampling.plan import Planner
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.optim import lr_scheduler  # noqa: E402
from torch.utils.data import DataLoader, RandomSampler  # noqa: E402

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

SIZE, EVERY = 512, 4


class Script:
    """`seen` and `rates` are by step. The schedule computes each rate from the last one, and ends at 0."""

    def __init__(self, store, batch_size=4, epochs=2, accumulation=1, every=EVERY, **settings):
        self.net, self.epochs, self.accumulation = torch.nn.Linear(1, 1), epochs, accumulation
        self.seen, self.rates, self.epoch_ends, self.lengths = {}, {}, [], []
        self.optimizer = torch.optim.SGD(self.net.parameters(), 1.0)
        loader = DataLoader(range(SIZE), batch_size, shuffle=True)
        self.schedule = lr_scheduler.LinearLR(self.optimizer, 1.0, 0.0, epochs * len(loader) // accumulation)
        self.local = LocalSteps(self.net, every, store, None, optimizer=self.optimizer, **settings)
        self.loader = self.local.share_data(
            loader, epochs=epochs, scheduler=self.schedule, accumulation_steps=accumulation
        )

    def train(self, until=None):
        for _ in range(self.epochs):
            for number, batch in enumerate(self.loader, 1):
                self.seen.setdefault(self.local.steps, []).extend(batch.tolist())
                if number % self.accumulation == 0:
                    self.step()
                    if self.local.steps == until:
                        return self
            self.epoch_ends.append(self.local.steps)
        self.local.finish()
        return self

    def step(self):
        self.net.bias.grad = torch.ones(1)
        self.optimizer.step()
        self.rates[self.local.steps] = self.optimizer.param_groups[0]["lr"]
        self.schedule.step()
        self.local.step()
        self.lengths.append(self.local.sync_every)
        if self.local.kvstore.checkpoints.periodic:
            wait_for_snapshot(self.local.kvstore)


def counts(*steps):
    return Counter(index for some in steps for step in some for index in step)


def before(step, by_step):
    return [value for number, value in by_step.items() if number < step]


def test_replicas_of_different_sizes_see_each_sample_once_per_epoch(make_job):
    small, large = make_job(2).parallel(lambda store: Script(store, 2, accumulation=1 + 2 * store.rank).train())
    assert counts(small.seen.values(), large.seen.values()) == dict.fromkeys(range(SIZE), 2)
    assert small.epoch_ends == large.epoch_ends == [64, 128]


@pytest.mark.parametrize("balance", [False, True])
@pytest.mark.parametrize(
    ("latencies", "lengths"),
    [
        ({0: 1, 20: 8, 60: 2}, [30, 15, 9, 6]),
        ({0: 8, 40: 3, 180: 16}, [30, 15, 9, 60]),
        ({0: 2, 150: 24}, [6, 90]),
    ],
)
@pytest.mark.costly
def test_every_sample_is_seen_while_the_rounds_change_their_length(make_job, latencies, lengths, balance):
    """The `latencies` are in steps. The first slow rounds split the model, and then the job goes through `lengths`."""
    changes = {step: {"latency": 10 * steps} for step, steps in latencies.items()}
    job = make_job(2, timings={"step": [20, 10] if balance else 10, "changes": changes})
    small, large = job.parallel(lambda kv: Script(kv, 1 + 2 * kv.rank, every="auto", balance=balance).train())
    assert [length for length, _ in groupby(large.lengths)][-len(lengths) :] == lengths
    seen = counts(small.seen.values(), large.seen.values())
    assert len(seen) == SIZE and min(seen.values()) >= 2
    assert small.local.steps == large.local.steps and small.net.bias == large.net.bias
    if balance:  # the job ends only with a round's result, so it may overshoot by that round and its delay
        assert seen.total() <= 2 * SIZE + (1 + 3) * (max(lengths) * 4 // 3 + 1)
    else:
        assert min(seen.values()) == 2
        assert small.rates == pytest.approx(large.rates, abs=1 / 341), "a step of the shorter schedule"
        assert seen.total() < 2.3 * SIZE


def test_the_schedule_is_stretched_over_the_job(make_job):
    for script in make_job(2).parallel(lambda store: Script(store).train()):
        assert list(script.rates.values()) == pytest.approx([1 - step / 128 for step in range(128)])


@pytest.mark.parametrize("settings", [{}, {"delay": 2, "fragments": 2}])
@pytest.mark.costly
def test_the_others_take_more_steps_for_a_lost_worker(make_job, settings):
    def train(store):
        script = Script(store, **settings).train(until=22 if store.rank == 0 else None)
        if store.rank == 0:
            store._leave(failed=True)
        return script

    lost, one, other = make_job(3, min_workers=1).parallel(train)
    seen = counts(before(20, lost.seen), one.seen.values(), other.seen.values())
    assert len(seen) == SIZE and min(seen.values()) == 2 and seen.total() < 2 * SIZE + 8 * EVERY
    assert one.rates == other.rates and one.loader.initial_steps == 86 < one.local.steps
    rates = list(one.rates.values())
    assert rates == sorted(rates, reverse=True) and 0 < rates[-1] < 0.02


@pytest.mark.parametrize("settings", [{}, {"delay": 2}, {"delay": "auto", "every": 8}])
@pytest.mark.costly
def test_a_joiner_skips_the_past_epochs_and_has_the_rates_of_the_others(make_job, settings):
    job = make_job(2, min_workers=2, timings={"step": 1})  # the automatic delay is shorter than the plan assumes
    first, _ = job.parallel(lambda store: Script(store, **settings).train(until=82))
    joiner = Script(replace(job, 1), **settings)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(Script.train, [first, joiner]))
    counted = dict(islice(joiner.rates.items(), 1, None))  # its first step only catches up
    assert len(counted) > 30 and counted == pytest.approx({step: first.rates[step] for step in counted})
    assert joiner.epoch_ends == [first.local.steps] * 2
    assert joiner.net.bias.tolist() == first.net.bias.tolist()


def late_joiner(make_job, monkeypatch, pool, **settings):
    """Return the job, its first worker in the last round of an epoch, and a joiner that has begun to wait."""
    job = make_job(2, max_workers=2, initial_workers=1, min_workers=1, timings={"step": 1}, **settings)
    first = Script(job.stores[0], epochs=1, every=50).train(until=110)
    job.stores.append(DistStore("dist_sync", structs.replace(job.config, worker_id=1)))
    joiner = Script(job.stores[1], epochs=1, every=50)

    is_waiting = threading.Event()
    monkeypatch.setattr(catch_up, "inform", lambda text, *_: "waits for the final model" in text and is_waiting.set())
    training = pool.submit(joiner.train)
    assert is_waiting.wait(60)
    return job, first, training


def test_a_joiner_that_is_too_late_gets_the_final_model_and_repeats_nothing(make_job, monkeypatch):
    with ThreadPoolExecutor(1) as pool:
        _, first, training = late_joiner(make_job, monkeypatch, pool)
        first.train()
        joiner = training.result()
    assert len(joiner.seen) == 1, "only the step that catches up"
    assert joiner.local.kvstore.participation.tally == first.local.kvstore.participation.tally
    assert first.local.kvstore.participation.tally.trained == SIZE
    assert (joiner.local.steps, joiner.net.bias.tolist()) == (128, first.net.bias.tolist())


def test_a_joiner_that_is_too_late_enters_if_the_other_worker_is_lost(make_job, monkeypatch):
    with ThreadPoolExecutor(1) as pool:
        job, _, training = late_joiner(make_job, monkeypatch, pool, heartbeat=0.05)
        job.stores[0]._leave(failed=True)
        joiner = training.result()
    assert set(joiner.seen) >= set(range(100, 128))


def test_a_scheduler_of_epochs_is_refused(make_job):
    def train(store):
        script = Script(store)
        script.schedule = Mock()  # so the loop never steps the real one within the epoch
        with pytest.raises(ConfigError, match=r"LinearLR with every optimizer step.*0 of its first 8.*register_state"):
            script.train()
        return script.local.steps

    assert make_job(2).parallel(train) == [8, 8]


@pytest.mark.parametrize("stepped", [range(3, 200), range(6)], ids=["after a GradScaler's skips", "in a warm-up"])
def test_a_script_may_step_its_scheduler_in_only_some_steps(make_job, stepped):
    def train(store):
        script = Script(store)
        step = script.schedule.step
        script.schedule = Mock(step=lambda: script.local.steps in stepped and step())
        return script.train()

    for script in make_job(2).parallel(train):
        assert list(script.rates.values()) == pytest.approx([1 - step / 128 for step in range(128)])


def test_a_job_resumes_with_fewer_workers_at_its_rate(make_job, tmp_path):
    def job(workers, **resume):
        settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 5, "min_workers": 1}
        return make_job(3, max_workers=3, initial_workers=workers, **settings, **resume)

    earlier = job(2).parallel(lambda store: Script(store).train(until=90))
    for file in tmp_path.glob("*.worker-*"):
        file.unlink()
    (resumed,) = job(1, resume=resume_text(latest_whole(tmp_path))).parallel(lambda store: Script(store).train())
    assert min(resumed.rates) == 80 and resumed.rates[80] == pytest.approx(earlier[0].rates[80])
    seen = counts(*(before(80, script.seen) for script in earlier), resumed.seen.values())
    assert seen == dict.fromkeys(range(SIZE), 2)
    assert 0 < resumed.rates[resumed.local.steps - 1] < 0.01


@pytest.mark.costly
def test_a_checkpoint_continues_with_the_same_batches_and_rates(make_job, tmp_path):
    def save(store):
        script = Script(store).train(until=70)
        script.local.save_checkpoint(tmp_path)
        return script.train()

    def load(store):
        script = Script(store)
        script.local.load_checkpoint(tmp_path)
        return script.train()

    for whole, resumed in zip(make_job(2).parallel(save), make_job(2).parallel(load), strict=True):
        assert resumed.seen == {step: whole.seen[step] for step in range(70, 128)}
        assert resumed.rates == {step: whole.rates[step] for step in range(70, 128)}


def test_with_balance_the_job_still_ends_when_the_data_has_been_seen(make_job):
    scripts = make_job(2, timings={"step": [1, 1.5]}).parallel(lambda store: Script(store, balance=True).train())
    assert len(counts(*(script.seen.values() for script in scripts))) == SIZE
    assert scripts[0].net.bias.tolist() == scripts[1].net.bias.tolist()


def test_stragglers_of_different_speeds_have_the_same_rates(make_job, monkeypatch):
    """The fastest worker is lost, so no other's step precedes a round directly."""

    def train(store):
        script = Script(store, balance=True).train(until=10 if store.rank == 0 else None)
        if store.rank == 0:
            store._leave(failed=True)
        return script

    starts = []
    after_round = Planner.after_round

    def record_start(*arguments):
        ledger = after_round(*arguments)
        starts.append(ledger.plan.start)
        return ledger

    monkeypatch.setattr(Planner, "after_round", record_start)
    _, one, other = make_job(3, min_workers=1, timings={"step": [1, 2, 4]}).parallel(train)
    assert 12 in starts and all(start % EVERY == 0 for start in starts)
    assert other.rates == pytest.approx({step: one.rates[step] for step in other.rates})


def alone():
    return LocalSteps(torch.nn.Linear(1, 1), EVERY, kvstore.create("device"), optimizer=())


def test_with_steps_one_pass_lasts_until_that_step():
    local = alone()
    loader = local.share_data(DataLoader(range(10), 2), steps=13)
    assert len(loader) == 13
    for _ in loader:
        local.step()
    assert (local.steps, loader.epoch, loader.is_done, list(loader)) == (13, 2.6, True, [])


DATA = range(20)


@pytest.mark.parametrize(
    ("loader", "arguments", "text"),
    [
        (DataLoader(DATA), {}, "epochs"),
        (DataLoader(DATA), {"epochs": 1, "steps": 1}, "epochs"),
        (DataLoader(DATA), {"epochs": 0}, "epochs"),
        (DataLoader(DATA), {"steps": 1, "accumulation_steps": 0}, "accumulation_steps"),
        (DataLoader(DATA), {"steps": 1, "scheduler": 0.1}, "scheduler"),
        (DATA, {"steps": 1}, "a torch.utils.data.DataLoader"),
        (DataLoader(DATA, sampler=RandomSampler(DATA, num_samples=40)), {"steps": 1}, "repeat every sample"),
        (DataLoader(DATA, batch_size=None), {"steps": 1}, "give the loader a batch_size"),
        (DataLoader(range(1)), {"steps": 1}, "share_data.* at least 2 samples.* use more data, or lower --max-workers"),
    ],
)
def test_bad_arguments_are_refused_before_anything_changes(loader, arguments, text):
    local = alone()
    with pytest.raises(ParameterError, match=text):
        local.share_data(loader, **arguments)
    assert len(local.share_data(DataLoader(DATA, 2), epochs=1)) == 10


def test_training_on_the_original_loader_is_an_error():
    local = alone()
    local.share_data(DataLoader(DATA), epochs=1)
    with pytest.raises(ConfigError, match="train on the loader that it returns"):
        local.step()


def test_workers_must_agree_on_the_epochs(make_job):
    def start(store):
        with pytest.raises(MismatchError, match="epochs"):
            Script(store, epochs=1 + store.rank)

    make_job(2).parallel(start)
