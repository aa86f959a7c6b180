"""Machines of different speeds under the defaults of `sync_every="auto"`: real rounds, in modelled time."""

import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec import structs

from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.distributed.store import DistStore
from kvstore.errors import MismatchError
from kvstore.values.throughput import speedup_of
from tests.kvstore.conftest import LARGE_SIZE, LARGE_STEP, wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow

EXCHANGE = 0.2


def timings(seconds, **more):
    """A step takes so many seconds on each rank. A round's result arrives `EXCHANGE` seconds after its last push."""
    return {"step": seconds, "latency": EXCHANGE} | more


class Machine:
    """A step takes one sample. `times`, `lengths` and `machines` are by the step count after it."""

    def __init__(self, store, size=600, epochs=1, interval=10**6, **settings):
        self.epochs = epochs
        self.seen, self.times, self.lengths, self.machines, self.epoch_ends = [], {}, {}, {}, []
        self.net = torch.nn.ParameterDict({"weight": torch.zeros(1), "bias": torch.zeros(1)})
        self.net.register_buffer("owner", torch.zeros(()))
        self.optimizer = torch.optim.AdamW(self.net.parameters(), 0.01)
        settings = {"sync_every": "auto", "compression_params": None} | settings
        self.local = LocalSteps(self.net, kvstore=store, optimizer=self.optimizer, **settings)
        self.local.register_state(self.optimizer)
        self.loader = self.local.share_data(torch.utils.data.DataLoader(range(size)), epochs=epochs)
        if interval:
            self.local.add_interval(interval)

    def train(self, until=float("inf")):
        local = self.local
        for _ in range(self.epochs):
            for batch in self.loader:
                self.seen += batch.tolist()
                before = local.stats()
                self.net.owner.fill_(local.kvstore.rank)
                self.net.bias.grad = torch.ones(1)
                self.optimizer.step()
                local.step()
                after = local.stats()  # the step has ended before any wait for a round
                waited = after["total"]["wait_seconds"] - before["total"]["wait_seconds"]
                self.times[local.steps], self.lengths[local.steps] = after["seconds"] - waited, local.sync_every
                self.machines[local.steps] = local.scaling.machines
                if local.steps >= until:
                    return self
            self.epoch_ends.append(local.steps)
        local.finish()
        self.ended = local.stats()["seconds"]
        return self


def run(make_job, seconds, jitter=0.0, **settings):
    job = make_job(len(seconds), 1, timings=timings(seconds, jitter=jitter))
    return job.parallel(lambda store: Machine(store, **settings).train())


def throughput(machines, begin, end):
    return sum(begin < at <= end for machine in machines for at in machine.times.values()) / (end - begin)


def assert_reports_multiple(machines, first_step=0, lost_samples=0):
    """The fastest machine takes one sample in a second."""
    samples = sum(len(machine.seen) for machine in machines) - lost_samples
    seconds = max(getattr(machine, "ended", 0) for machine in machines)
    measured = [machine.local.kvstore.participation.throughput for machine in machines]
    low, high, _, witness = speedup_of(measured)
    assert low == high == pytest.approx(samples / seconds, rel=0.005) and witness.first_step == first_step


def assert_complete(machines, size=600, epochs=1):
    seen = Counter(index for machine in machines for index in machine.seen)
    assert len(seen) == size and min(seen.values()) >= epochs
    assert seen.total() <= 1.05 * epochs * size
    assert len({(machine.local.steps, machine.net.bias.item()) for machine in machines}) == 1


@pytest.mark.parametrize("slow_rank", [0, 1])
@pytest.mark.parametrize(("seconds", "length", "own_steps"), [(1.5, 3, 2), (2, 3, 1), (6, 9, 1), (10, 15, 1)])
@pytest.mark.costly
def test_a_slow_second_machine_adds_to_the_throughput(make_job, caplog, slow_rank, seconds, length, own_steps):
    machines = run(make_job, [seconds, 1] if slow_rank == 0 else [1, seconds])
    fast = machines[1 - slow_rank]
    assert fast.lengths[200] == length
    assert [one.local.kvstore.participation.takes_fewer_steps for one in (fast, machines[slow_rank])] == [False, True]
    assert fast.machines[200] == pytest.approx(1 + own_steps / length)
    assert throughput(machines, 150, 330) == pytest.approx(1 + own_steps / length, rel=0.01)
    assert fast.ended < 600 / 0.95, "including the first rounds, in which no speeds are known"
    assert_reports_multiple(machines)
    assert_complete(machines)
    assert "ended its loop" not in caplog.text and "standby" not in caplog.text


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.costly
def test_any_mix_of_machines_sees_all_samples_and_outruns_its_fastest(make_job, caplog, seed):
    rng = random.Random(seed)
    seconds = rng.sample([1, *rng.choices([1, 1.2, 2, 3, 5, 12], k=3)], 4)
    machines = run(make_job, seconds, size=400, epochs=2, jitter=0.1)
    assert_complete(machines, 400, 2)
    assert throughput(machines, 110, 200) > 0.95 * seconds.count(1)
    assert "ended its loop" not in caplog.text


@pytest.mark.parametrize(("seconds", "size", "length"), [(1, 600, 39), (4, 600, 9), (1, 60, 9)])
@pytest.mark.costly
def test_the_long_first_round_of_a_large_model_loses_no_samples(make_job, seconds, size, length):
    large = {"parameters": LARGE_SIZE, "step": [LARGE_STEP, seconds * LARGE_STEP], "latency": EXCHANGE * LARGE_STEP}
    machines = make_job(2, 1, timings=large).parallel(lambda store: Machine(store, size).train())
    assert machines[0].lengths[4] == length
    assert {index for machine in machines for index in machine.seen} == set(range(size))
    assert sum(len(machine.seen) for machine in machines) <= size + length


@pytest.mark.costly
def test_equal_machines_take_every_step(make_job):
    machines = run(make_job, [1, 1.03, 0.98], size=300, jitter=0.03)
    assert all(list(machine.times) == list(range(1, machine.local.steps + 1)) for machine in machines)
    assert_complete(machines, 300)


def test_one_machine_takes_the_steps_that_it_takes_alone(make_job):
    job = make_job(4, 1, max_workers=4, initial_workers=1, min_workers=1, timings=timings(1))
    (machine,) = job.parallel(lambda store: Machine(store, size=100).train())
    assert set(machine.machines.values()) == {1}
    assert_complete([machine], 100)


@pytest.mark.parametrize("slow_rank", [0, 2])
@pytest.mark.costly
def test_several_fast_machines_keep_short_rounds_and_a_straggler_stands_by(make_job, caplog, slow_rank):
    machines = run(make_job, [10 if rank == slow_rank else 1 for rank in range(3)])
    assert (machines[1].lengths[200], machines[1].machines[200]) == (3, 2)
    assert throughput(machines, 120, 300) == pytest.approx(2, rel=0.01)
    assert caplog.text.count(f"worker {slow_rank} is on standby: at 10 %") == 1
    assert {machine.net.owner.item() for machine in machines} == {int(slow_rank == 0)}, "a fast machine's buffers"
    assert_complete(machines)


SHORT_ROUNDS = {"sync_every": 3, "delay": 1, "balance": True, "auto_scale": True}


def test_a_machine_on_standby_takes_over_when_the_fast_one_is_lost(make_job):
    def train(store):
        machine = Machine(store, size=200, **SHORT_ROUNDS)
        if store.rank == 0:
            return machine.train()
        machine.train(until=100)
        store._leave(failed=True)
        return machine

    slow, fast = make_job(2, 1, min_workers=1, timings=timings([10, 1])).parallel(train)
    assert not set(range(10, 100)) & set(slow.times) and set(range(106, 180)) <= set(slow.times)
    assert len({*slow.seen, *fast.seen[:99]}) == 200
    assert_reports_multiple([slow, fast], lost_samples=1)


@pytest.mark.costly
def test_a_machine_that_was_slow_only_for_a_while_trains_again(make_job):
    job = make_job(2, 1, timings=timings([1, 6], changes={20: {"step": 1}}))
    fast, recovered = job.parallel(lambda store: Machine(store, **SHORT_ROUNDS).train())
    assert (fast.machines[200], fast.machines[400]) == (1, 2)
    assert_complete([fast, recovered])


@pytest.mark.parametrize("settings", [{}, SHORT_ROUNDS], ids=["auto", "fixed"])
@pytest.mark.costly
def test_a_machine_whose_first_steps_were_slow_soon_takes_every_step(make_job, settings):
    job = make_job(2, 1, timings=timings([1, 200], changes={4: {"step": 1}}))
    fast, compiled = job.parallel(lambda store: Machine(store, size=200, **settings).train())
    assert set(range(9, 100)) <= set(compiled.times) and set(fast.lengths.values()) == {3}
    assert_complete([fast, compiled], 200)


def test_an_early_stop_ends_the_standby(make_job):
    def train(store):
        machine = Machine(store, **SHORT_ROUNDS).train(until=50)
        machine.local.finish()
        return machine.local.steps, machine.net.bias.item()

    fast, slow = make_job(2, 1, timings=timings([1, 10])).parallel(train)
    assert fast == slow and fast[0] < 60


@pytest.mark.costly
def test_a_first_machine_on_standby_writes_the_checkpoints(make_job, tmp_path):
    def train(store):
        machine = Machine(store, size=200, **SHORT_ROUNDS)
        machine.local.add_interval(110)
        machine.train(until=110)
        wait_for_snapshot(store)
        store.barrier()

    settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 30}
    make_job(2, 1, timings=timings([10, 1]), **settings).parallel(train)
    job = make_job(2, 1, resume=resume_text(latest_whole(tmp_path)), timings=timings(1), **settings)
    machines = job.parallel(lambda store: Machine(store, size=200, **SHORT_ROUNDS).train())
    assert [min(machine.times) for machine in machines] == [91, 91]
    assert 100 <= sum(len(machine.seen) for machine in machines) <= 115
    assert_reports_multiple(machines, first_step=90)


@pytest.mark.gate
@pytest.mark.parametrize("settings", [{}, SHORT_ROUNDS], ids=["slow", "on standby"])
def test_a_straggler_visits_intervals_and_the_ends_of_epochs(make_job, settings):
    def train(store):
        machine = Machine(store, size=150, epochs=2, **settings)
        machine.local.add_interval(67)
        return machine.train()

    slow, fast = make_job(2, 1, timings=timings([10, 1])).parallel(train)
    assert {67, 134, 201} <= set(slow.times) and len(slow.times) < 40
    assert slow.epoch_ends == fast.epoch_ends


@pytest.mark.parametrize("settings", [{}, {"delay": 0}, SHORT_ROUNDS], ids=["delayed", "slow", "on standby"])
@pytest.mark.costly
def test_a_straggler_visits_the_shares_of_the_job(make_job, settings):
    def train(store):
        machine = Machine(store, size=200, **settings)
        count, reached_at = machine.loader.count_intervals(0.1, is_common=True), {}

        def before_update(*arguments):
            reached_at.setdefault(count(), machine.local.steps)

        machine.optimizer.register_step_pre_hook(before_update)
        machine.train()
        return reached_at | {count(): machine.local.steps}

    slow, fast = make_job(2, 1, timings=timings([10, 1])).parallel(train)
    assert list(slow) == list(fast) == list(range(11))
    if settings:  # with a delay, a new plan may arrive within the straggler's step
        assert slow == fast


def test_the_wait_for_a_straggler_is_not_logged_as_communication(make_job):
    def train(store):
        machine = Machine(store, sync_every=2)
        metrics = IntervalMetrics(machine.local, time.monotonic())
        machine.train(until=12)
        return metrics.read(time.monotonic())

    slow, fast = make_job(2, 1, timings=timings([5, 1])).parallel(train)
    for logs in (slow, fast):
        assert logs["gradkv/communication_fraction"] == pytest.approx(EXCHANGE / (10 + EXCHANGE), abs=1e-6)
    assert fast["gradkv/waiting_fraction"] == pytest.approx(8 / (10 + EXCHANGE))


@pytest.mark.costly
def test_a_slow_joiner_never_takes_a_whole_round_of_steps(make_job):
    job = make_job(4, 1, max_workers=4, initial_workers=1, min_workers=1, timings=timings([1, 10]))
    fast = Machine(job.stores[0], size=1500).train(until=40)
    job.stores.append(DistStore("dist_sync", structs.replace(job.config, worker_id=1)))
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(Machine, job.stores[1], size=1500).result()
        training = pool.submit(slow.train)
        fast.train()
        training.result()
    visited = list(slow.times)
    assert visited[1] - visited[0] >= 3
    assert fast.ended < 1500 and fast.machines[1300] == pytest.approx(16 / 15)
    assert_complete([fast, slow], 1500)


def test_balance_can_be_turned_off_but_only_on_all_machines(make_job):
    fast, slow = run(make_job, [1, 3], size=100, balance=False)
    assert list(fast.times) == list(slow.times)
    errors = make_job(2, 1).errors(lambda store: Machine(store, balance=(None, False)[store.rank]))
    assert all(isinstance(error, MismatchError) and "balance" in str(error) for error in errors)


@pytest.mark.parametrize("silent_ranks", [(0, 1), (0,)])
def test_no_step_is_skipped_until_every_script_has_declared_its_intervals(make_job, silent_ranks):
    def train(store):
        return Machine(store, size=100, interval=store.rank not in silent_ranks and 7).train()

    fast, slow = make_job(2, 1, timings=timings([1, 3])).parallel(train)
    assert list(slow.times) == list(fast.times) == list(range(1, 51))
