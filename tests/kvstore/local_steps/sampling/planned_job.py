"""A job that shares its data, without a store or a clock: each worker has its real schedule and ledger."""

from collections import Counter
from types import SimpleNamespace

from kvstore.checkpoint.interface import Checkpoints
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.sampling.plan import Planner
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.schedule import AUTO_PERIOD
from kvstore.values.participation import Participation
from tests.kvstore.local_steps.schedules import new_schedule


class Agreed(dict):
    root = 0


class PresentRanks:
    def __init__(self, job):
        self.job = job

    def __iter__(self):
        return iter(self.job.workers)


class Worker:
    def __init__(self, job, rank, per_step):
        def all_gather(value, topic, kind):
            return job.initial_throughputs if kind is int else Agreed({0: value})

        group = SimpleNamespace(check_settings=lambda *_: None, all_gather=all_gather)
        checkpoints = Checkpoints()
        store = SimpleNamespace(rank=rank, num_slots=job.slots, group=group, checkpoints=checkpoints)
        store.participation, store.workers = Participation(), PresentRanks(job)
        timing = Settings(job.every, delay=job.delay, fragments=1, balance=job.speeds is not None)
        self.job, self.per_step, self.uncounted, self.is_pending = job, per_step, [], False
        self.schedule = new_schedule(timing, rank, job.slots, 0.0)
        self.schedule.move_to(job.step)
        self.data = LedgerPiggyback(store, job.size, 0, self.schedule)
        self.data.step = job.step
        if job.table is not None:
            self.receive()
        elif job.saved is not None:
            self.data.load_state(job.saved)
        self.data.start_planning(job.planner, per_step * AUTO_PERIOD)

    @property
    def ledger(self):
        return self.data.reader.ledger

    def train_until(self, step):
        reader, schedule = self.data.reader, self.schedule
        while schedule.steps < min(step, self.ledger.plan.end):
            _, round_ends = schedule.due(0, self.is_pending)
            reader.draw_until(self.per_step + self.job.prefetch)
            self.uncounted += map(reader.index, range(self.per_step))
            reader.train(self.per_step)
            self.data.count_samples(self.per_step)
            schedule.count_step()
            self.waits = round_ends
            if round_ends and self.is_pending:
                self.receive()

    def send(self):
        self.job.counted.update(self.uncounted)
        self.data.step, self.uncounted, self.is_pending = self.schedule.steps, [], True
        return self.data.before_round()

    def receive(self):
        if self.job.speeds is not None:
            self.schedule.tables.speeds.table[:] = [self.job.speeds.get(rank, 0) for rank in range(self.job.slots)]
            self.schedule.after_round()
        self.data.table[:] = self.job.table
        self.data.after_round()
        self.is_pending = False


class Job:
    """`per_step` has the samples in a step of each rank that begins. With their `speeds`, the job balances."""

    def __init__(self, size, per_step, epochs=None, steps=None, *, slots=6, every=10, delay=0, prefetch=0, speeds=None):
        self.size, self.slots, self.every, self.delay = size, slots, every, delay
        self.planner, self.prefetch, self.speeds = Planner(epochs, steps, AUTO_PERIOD), prefetch, speeds
        self.step, self.progress, self.counted, self.saved = 0, [], Counter(), None
        self.start(per_step)

    def start(self, per_step):
        self.table, self.waiting = None, {}
        self.initial_throughputs = {rank: samples * AUTO_PERIOD for rank, samples in per_step.items()}
        self.workers = {rank: Worker(self, rank, samples) for rank, samples in per_step.items()}

    @property
    def plan(self):
        return next(iter(self.workers.values())).ledger.plan

    def join(self, rank, per_step):
        """A joiner that is too late stays in `waiting`, and tries again after each round."""
        joiner = Worker(self, rank, per_step)
        if joiner.data.is_too_late_to_join():
            self.waiting[rank] = per_step
        else:
            self.workers[rank] = joiner
            self.waiting.pop(rank, None)

    def run(self, at_round=lambda: None):
        while self.step < self.plan.end:
            for worker in self.workers.values():
                worker.train_until(self.step + self.every)
            (step,) = {worker.schedule.steps for worker in self.workers.values()}
            self.progress += map(self.plan.samples_at, range(self.step, step))
            self.step = step
            is_last = step == self.plan.end
            self.round()
            assert not is_last or self.plan.end == step, "the last round does not move the end"
            at_round()
            for rank, per_step in list(self.waiting.items()) if not is_last else ():
                self.join(rank, per_step)
        return self

    def round(self):
        workers = list(self.workers.values())
        for worker in workers:
            if worker.is_pending:
                worker.receive()
        assert all(worker.ledger == workers[0].ledger for worker in workers)
        self.table = sum(worker.send() for worker in workers)
        for worker in workers:
            if worker.waits or self.step == self.plan.end:
                worker.receive()
