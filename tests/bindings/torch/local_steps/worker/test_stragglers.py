"""Machines of different speeds under the defaults of `sync_every="auto"`: real rounds, in simulated time."""

import random
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec import structs

from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.distributed.store import DistStore
from kvstore.errors import MismatchError
from kvstore.local_steps import engine
from kvstore.local_steps.rounds.fragment import Fragment
from kvstore.local_steps.time_split import Flight
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.timing.test_balance import Clock

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.local_steps import steps  # noqa: E402

pytestmark = pytest.mark.slow

EXCHANGE = 0.2


@pytest.fixture
def clock(monkeypatch):
    """A round's result arrives `EXCHANGE` seconds after its last push."""
    clock, pushes = Clock(), defaultdict(list)
    start_round, wait = Fragment.start_round, Fragment.wait

    def timed_start(fragment, weights, step, *args, **kwargs):
        fragment.pushed = step, clock.now
        pushes[step].append(clock.now)
        start_round(fragment, weights, step, *args, **kwargs)

    def timed_wait(fragment):
        wait(fragment)
        step, began = fragment.pushed
        seconds = max(pushes[step]) + EXCHANGE - began
        fragment.pending.stopwatch.flight = lambda: Flight(seconds, seconds - EXCHANGE)
        clock.now = max(clock.now, began + seconds)

    monkeypatch.setattr(engine, "time", clock)
    monkeypatch.setattr(steps, "time", clock)
    monkeypatch.setattr(Fragment, "start_round", timed_start)
    monkeypatch.setattr(Fragment, "wait", timed_wait)
    return clock


class Machine:
    """A step takes `seconds`, and one sample. `times`, `lengths` and `machines` are by the step count after it."""

    def __init__(self, store, clock, seconds, size=600, epochs=1, jitter=0.0, interval=10**6, **settings):
        self.clock, self.seconds, self.epochs, self.jitter = clock, seconds, epochs, jitter
        self.seen, self.times, self.lengths, self.machines, self.epoch_ends = [], {}, {}, {}, []
        self.random = random.Random(store.rank)
        self.net = torch.nn.Linear(1, 1)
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
                self.clock.now += self.seconds * (1 + self.random.uniform(-self.jitter, self.jitter))
                now = self.clock.now
                self.net.owner.fill_(local.kvstore.rank)
                self.net.bias.grad = torch.ones(1)
                self.optimizer.step()
                local.step()
                self.times[local.steps], self.lengths[local.steps] = now, local.sync_every
                self.machines[local.steps] = local.scaling.machines
                if local.steps >= until:
                    return self
            self.epoch_ends.append(local.steps)
        local.finish()
        self.ended = self.clock.now
        return self


def run(make_job, clock, seconds, **settings):
    return make_job(len(seconds), 1).parallel(lambda kv: Machine(kv, clock, seconds[kv.rank], **settings).train())


def throughput(machines, begin, end):
    return sum(begin < time <= end for machine in machines for time in machine.times.values()) / (end - begin)


def assert_complete(machines, size=600, epochs=1):
    seen = Counter(index for machine in machines for index in machine.seen)
    assert len(seen) == size and min(seen.values()) >= epochs
    assert seen.total() <= 1.05 * epochs * size
    assert len({(machine.local.steps, machine.net.bias.item()) for machine in machines}) == 1


@pytest.mark.parametrize("slow_rank", [0, 1])
@pytest.mark.parametrize(("seconds", "length", "own_steps"), [(1.5, 3, 2), (2, 3, 1), (6, 9, 1), (10, 15, 1)])
def test_a_slow_second_machine_adds_to_the_throughput(make_job, clock, caplog, slow_rank, seconds, length, own_steps):
    machines = run(make_job, clock, [seconds, 1] if slow_rank == 0 else [1, seconds])
    fast = machines[1 - slow_rank]
    assert fast.lengths[200] == length
    assert [one.local.kvstore.participation.takes_fewer_steps for one in (fast, machines[slow_rank])] == [False, True]
    assert fast.machines[200] == pytest.approx(1 + own_steps / length)
    assert throughput(machines, 150, 330) == pytest.approx(1 + own_steps / length, rel=0.01)
    assert fast.ended < 600 / 0.95, "including the first rounds, in which no speeds are known"
    assert_complete(machines)
    assert "ended its loop" not in caplog.text and "standby" not in caplog.text


@pytest.mark.parametrize("seed", range(4))
def test_any_mix_of_machines_sees_all_samples_and_outruns_its_fastest(make_job, clock, caplog, seed):
    rng = random.Random(seed)
    seconds = rng.sample([1, *rng.choices([1, 1.2, 2, 3, 5, 12], k=3)], 4)
    machines = run(make_job, clock, seconds, size=400, epochs=2, jitter=0.1)
    assert_complete(machines, 400, 2)
    assert throughput(machines, 110, 200) > 0.95 * seconds.count(1)
    assert "ended its loop" not in caplog.text


@pytest.mark.parametrize(("seconds", "size", "length"), [(1, 600, 39), (4, 600, 9), (1, 60, 9)])
def test_the_long_first_round_of_a_large_model_loses_no_samples(make_job, clock, large_model, seconds, size, length):
    machines = run(make_job, clock, [1, seconds], size=size)
    assert machines[0].lengths[4] == length
    assert {index for machine in machines for index in machine.seen} == set(range(size))
    assert sum(len(machine.seen) for machine in machines) <= size + length


def test_equal_machines_take_every_step(make_job, clock):
    machines = run(make_job, clock, [1, 1.03, 0.98], size=300, jitter=0.03)
    assert all(list(machine.times) == list(range(1, machine.local.steps + 1)) for machine in machines)
    assert_complete(machines, 300)


def test_one_machine_takes_the_steps_that_it_takes_alone(make_job, clock):
    job = make_job(4, 1, max_workers=4, initial_workers=1, min_workers=1)
    (machine,) = job.parallel(lambda store: Machine(store, clock, 1, size=100).train())
    assert set(machine.machines.values()) == {1}
    assert_complete([machine], 100)


@pytest.mark.parametrize("slow_rank", [0, 2])
def test_several_fast_machines_keep_short_rounds_and_a_straggler_stands_by(make_job, clock, caplog, slow_rank):
    machines = run(make_job, clock, [10 if rank == slow_rank else 1 for rank in range(3)])
    assert (machines[1].lengths[200], machines[1].machines[200]) == (3, 2)
    assert throughput(machines, 120, 300) == pytest.approx(2, rel=0.01)
    assert caplog.text.count(f"worker {slow_rank} is on standby: at 10 %") == 1
    assert {machine.net.owner.item() for machine in machines} == {int(slow_rank == 0)}, "a fast machine's buffers"
    assert_complete(machines)


SHORT_ROUNDS = {"sync_every": 3, "delay": 1, "balance": True, "auto_scale": True}


def test_a_machine_on_standby_takes_over_when_the_fast_one_is_lost(make_job, clock):
    def train(store):
        machine = Machine(store, clock, (10, 1)[store.rank], size=200, **SHORT_ROUNDS)
        if store.rank == 0:
            return machine.train()
        machine.train(until=100)
        store._leave(failed=True)
        return machine

    slow, fast = make_job(2, 1, min_workers=1).parallel(train)
    assert not set(range(10, 100)) & set(slow.times) and set(range(106, 180)) <= set(slow.times)
    assert len({*slow.seen, *fast.seen[:99]}) == 200


def test_a_machine_that_was_slow_only_for_a_while_trains_again(make_job, clock):
    def train(store):
        machine = Machine(store, clock, (1, 6)[store.rank], **SHORT_ROUNDS).train(until=20)
        machine.seconds = 1
        return machine.train()

    fast, recovered = make_job(2, 1).parallel(train)
    assert (fast.machines[200], fast.machines[400]) == (1, 2)
    assert_complete([fast, recovered])


def test_an_early_stop_ends_the_standby(make_job, clock):
    def train(store):
        machine = Machine(store, clock, (1, 10)[store.rank], **SHORT_ROUNDS).train(until=50)
        machine.local.finish()
        return machine.local.steps, machine.net.bias.item()

    fast, slow = make_job(2, 1).parallel(train)
    assert fast == slow and fast[0] < 60


def test_a_first_machine_on_standby_writes_the_checkpoints(make_job, clock, tmp_path):
    def train(store):
        machine = Machine(store, clock, (10, 1)[store.rank], size=200, **SHORT_ROUNDS)
        machine.local.add_interval(110)
        machine.train(until=110)
        wait_for_snapshot(store)
        store.barrier()

    settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 30}
    make_job(2, 1, **settings).parallel(train)
    job = make_job(2, 1, resume=resume_text(latest_whole(tmp_path)), **settings)
    machines = job.parallel(lambda store: Machine(store, clock, 1, size=200, **SHORT_ROUNDS).train())
    assert [min(machine.times) for machine in machines] == [91, 91]
    assert 100 <= sum(len(machine.seen) for machine in machines) <= 115


@pytest.mark.parametrize("settings", [{}, SHORT_ROUNDS], ids=["slow", "on standby"])
def test_a_straggler_visits_intervals_and_the_ends_of_epochs(make_job, clock, settings):
    def train(store):
        machine = Machine(store, clock, (10, 1)[store.rank], size=150, epochs=2, **settings)
        machine.local.add_interval(67)
        return machine.train()

    slow, fast = make_job(2, 1).parallel(train)
    assert {67, 134, 201} <= set(slow.times) and len(slow.times) < 40
    assert slow.epoch_ends == fast.epoch_ends


@pytest.mark.parametrize("settings", [{}, {"delay": 0}, SHORT_ROUNDS], ids=["delayed", "slow", "on standby"])
def test_a_straggler_visits_the_shares_of_the_job(make_job, clock, settings):
    def train(store):
        machine = Machine(store, clock, (10, 1)[store.rank], size=200, **settings)
        count, reached_at = machine.loader.count_intervals(0.1, is_common=True), {}

        def before_update(*arguments):
            reached_at.setdefault(count(), machine.local.steps)

        machine.optimizer.register_step_pre_hook(before_update)
        machine.train()
        return reached_at | {count(): machine.local.steps}

    slow, fast = make_job(2, 1).parallel(train)
    assert list(slow) == list(fast) == list(range(11))
    if settings:  # with a delay, a new plan may arrive within the straggler's step
        assert slow == fast


def test_the_wait_for_a_straggler_is_not_logged_as_communication(make_job, clock):
    def train(store):
        machine = Machine(store, clock, (5, 1)[store.rank], sync_every=2)
        metrics = IntervalMetrics(machine.local, clock.now)
        machine.train(until=12)
        return metrics.read(clock.now)

    slow, fast = make_job(2, 1).parallel(train)
    for logs in (slow, fast):
        assert logs["gradkv/communication_fraction"] == pytest.approx(EXCHANGE / (10 + EXCHANGE))
    assert fast["gradkv/waiting_fraction"] == pytest.approx(8 / (10 + EXCHANGE))


def test_a_slow_joiner_never_takes_a_whole_round_of_steps(make_job, clock):
    job = make_job(4, 1, max_workers=4, initial_workers=1, min_workers=1)
    fast = Machine(job.stores[0], clock, 1, size=1500).train(until=40)
    job.stores.append(DistStore("dist_sync", structs.replace(job.config, worker_id=1)))
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(Machine, job.stores[1], clock, 10, size=1500).result()
        training = pool.submit(slow.train)
        fast.train()
        training.result()
    visited = list(slow.times)
    assert visited[1] - visited[0] >= 3
    assert fast.ended < 1500 and fast.machines[1300] == pytest.approx(16 / 15)
    assert_complete([fast, slow], 1500)


def test_balance_can_be_turned_off_but_only_on_all_machines(make_job, clock):
    fast, slow = run(make_job, clock, [1, 3], size=100, balance=False)
    assert list(fast.times) == list(slow.times)
    errors = make_job(2, 1).errors(lambda store: Machine(store, clock, 1, balance=(None, False)[store.rank]))
    assert all(isinstance(error, MismatchError) and "balance" in str(error) for error in errors)


@pytest.mark.parametrize("silent_ranks", [(0, 1), (0,)])
def test_no_step_is_skipped_until_every_script_has_declared_its_intervals(make_job, clock, caplog, silent_ranks):
    def train(store):
        return Machine(
            store, clock, [1, 3][store.rank], size=100, interval=store.rank not in silent_ranks and 7
        ).train()

    fast, slow = make_job(2, 1).parallel(train)
    assert list(slow.times) == list(fast.times) == list(range(1, 51))
    assert caplog.text.count("the job waits for worker 1, which has 33 % of the fastest machine's speed") == 1
