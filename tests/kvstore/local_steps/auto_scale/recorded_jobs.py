"""Simulated jobs whose every decision about rounds and scaling is recorded in `recorded_jobs.jsonl`.

A job follows a seeded script of joins, departures, stragglers, missed tables, link changes and resumes. It drives each
worker's `Schedule` as the engine does, without a store. The record has what is sent, stored or applied, so it does not
depend on how the rule is written. Only a deliberate change of the rule may change these lines.

    python -m tests.kvstore.local_steps.auto_scale.recorded_jobs > recorded_jobs.jsonl
"""

import hashlib
import json
import random

import numpy as np

from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.outer.optimizer import AUTO_SCALED_DEFAULT
from kvstore.local_steps.rounds.assignment import Split
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.time_split import RoundTiming
from kvstore.optimizer.spec import create_optimizer
from kvstore.values.contribution import PseudoGradient
from kvstore.values.work import ChunkPushes
from tests.kvstore.local_steps.schedules import deliver, initial_rows, new_schedule, pulled_by, receive, summed_reports

SLOTS = 8
ROUNDS = 36
SEEDS = range(8)
COLUMNS = 26
"""The recorded columns of a `WorkerReport`. A field that is added at its end shows only if it changes a decision."""
SIZES = {"embedding": 3000, "matrix": 900, "head": 500, "bias": 40}

SETTINGS = (
    Settings("auto", "auto", balance=True),
    Settings("auto", "auto", fragments=1),
    Settings(6, 0),
    Settings(12, "auto"),
)


class Job:
    def __init__(self, seed):
        self.random = random.Random(100 * seed + 3)
        self.noise = np.random.RandomState(seed)  # Unlike the newer generators, it is promised never to change.
        self.settings = SETTINGS[seed % len(SETTINGS)]
        self.accumulation = (8, 1, 8, 3, 1, 8, 1, 16)[seed % 8]

        self.now = 0.0
        self.direction = self.draw_update()
        self.rate = 1e-5
        self.speeds = [self.random.choice([1, 1, 1, 0.8, 0.4, 0.1]) if rank else 1 for rank in range(SLOTS)]
        self.change_conditions()
        self.start(self.random.choice([2, 3, 4, 8, 8]), step=0, checkpoint=None)

    def draw_update(self):
        return self.noise.standard_normal(sum(SIZES.values()))

    def change_conditions(self):
        self.exchange_seconds = self.random.choice([0.2, 0.6, 2, 5, 12])
        self.overhead_seconds = self.random.choice([0.01, 0.1, 0.5])
        self.shared = self.random.choice([0, 0.3, 0.7, 3])
        self.persistence = self.random.choice([-0.8, 0, 0.5, 0.95, 0.95])

    def new_schedule(self, rank, machines, step):
        facts = {"script_step": StepSize(self.accumulation), "split": Split(5, 0.4)}
        facts["job_runs_loop"] = bool(self.settings.balance)  # This allows standby.
        schedule = new_schedule(self.settings, rank, SLOTS, self.now, machines=machines, **facts)
        schedule.move_to(step)
        return schedule

    def start(self, machines, step, checkpoint, own_state=None):
        """Begin or resume the job. `own_state` is what a script's checkpoint has, in addition to the store's."""
        self.schedules = {rank: self.new_schedule(rank, machines, step) for rank in range(machines)}
        for schedule in self.schedules.values():
            auto = schedule.auto
            schedule.tables.rows.table[:] = initial_rows(schedule, checkpoint)
            schedule.after_round(with_speeds=False)
            auto.start_division(machines, StepSize(self.accumulation))
            if own_state is not None:
                auto.load_state(own_state or None)
                schedule.follow_agreement(schedule.result())

    def join(self):
        first = self.schedules[0]
        rank = min(set(range(SLOTS)) - set(self.schedules))
        schedule = self.new_schedule(rank, 1, first.steps)
        receive(schedule, pulled_by(first))
        if self.random.random() < 0.3:
            schedule.reconfigure(script_step=StepSize(max(self.accumulation // 2, 1)))
        self.schedules[rank] = schedule

    def train(self, rank, schedule, end, seconds, common):
        """Take one worker's steps up to the step count `end`, and return the `Work` of its push."""
        schedule.update_fragments()
        steps_before = schedule.time.own_steps
        while schedule.steps < end:
            schedule.is_idle = not schedule.own_steps
            schedule.count_step()
        schedule.move_to(end)
        own_steps = schedule.time.own_steps - steps_before

        trained = min(own_steps / schedule.parts_at(end - 1) / self.speeds[rank], seconds)
        schedule.time.block(self.now + trained)
        schedule.time.note_wait(seconds - trained)
        schedule.time.unblock(self.now + seconds + self.overhead_seconds)

        schedule.note_optimizer(self.rate, 0.9)
        update = 1e-3 * (common + self.draw_update()) * bool(own_steps)
        arrays = np.split(update, np.cumsum(list(SIZES.values()))[:-1])
        gradients = {key: PseudoGradient(one, np.zeros_like(one)) for key, one in zip(SIZES, arrays, strict=True)}
        schedule.tables.direction.sample(gradients, schedule.auto.direction)
        return schedule.work(own_steps)

    def round(self, may_miss):
        """Run one round, and return its line of the record."""
        first = self.schedules[0]
        end = first.grid.next_start(first.steps)
        seconds = (end - first.steps) / first.parts_at(first.steps)
        self.rate *= 1.5 if self.random.random() < 0.15 else 0.98
        self.direction = self.persistence * self.direction + (1 - self.persistence**2) ** 0.5 * self.draw_update()
        common = self.shared * self.direction
        work = [self.train(rank, schedule, end, seconds, common) for rank, schedule in self.schedules.items()]
        self.now += seconds + self.overhead_seconds

        tables = summed_reports(self.schedules.values())
        deliver(first, tables)
        self.state_in_flight = first.auto.state_after(first.result()) or ""

        for rank, schedule in self.schedules.items():
            if not (rank and may_miss and self.random.random() < 0.03):
                receive(schedule, tables)
            flight = self.exchange_seconds * self.random.uniform(0.9, 1.2) / schedule.fragments
            schedule.note_round(RoundTiming(flight, 0.1 * flight, 0.5 * flight))
        if self.random.random() < 0.05:
            for schedule in self.schedules.values():
                schedule.auto.keep_parts()

        saved = next(iter(first.auto.user_state().values()), "{}")
        exchange = first.balancer and first.exchange
        flights = {rank: cost.flight for rank, cost in first.auto.costs.items()}
        rest = saved, self.state_in_flight, tables[-1][:, :COLUMNS].tolist(), exchange, flights
        return {
            "step": end,
            "saved": json.loads(saved).get("agreement"),
            "scaling": list(first.scaling),
            "server": server_step(work),
            "delay": first.delay_at(end),
            "rest": hashlib.sha256(repr(rest).encode()).hexdigest()[:12],
        }

    def run(self):
        for _ in range(ROUNDS):
            event = self.random.random()
            first = self.schedules[0]
            line = self.round(may_miss=event > 0.3)

            if event < 0.08 and len(self.schedules) < SLOTS:
                self.join()
                line["then"] = "join"
            elif 0.08 < event < 0.13 and len(self.schedules) > 1:
                del self.schedules[max(self.schedules)]
                line["then"] = "leave"
            elif 0.13 < event < 0.19:
                checkpoint = next(iter(first.auto.user_state().values()), None)
                own_state = self.state_in_flight if event < 0.16 else None
                self.start(self.random.choice([2, 4, 7, 8]), first.steps, checkpoint, own_state)
                line["then"] = "resume"
            elif event > 0.85:
                self.change_conditions()
            yield line


def server_step(work):
    """Return the first step of a server's outer optimizer for pseudo-gradients of 1, which shows its momentum."""
    pushes = ChunkPushes(slice(0, 1), len(work), [1.0] * len(work), work)
    optimizer = create_optimizer(AUTO_SCALED_DEFAULT).for_round([pushes])
    value, _ = optimizer.checked_update("w", (1,), 0, np.zeros(1), np.ones(1), None, 1)
    return -value.item()


def record(seed):
    return [{"seed": seed, **line} for line in Job(seed).run()]


if __name__ == "__main__":
    for seed in SEEDS:
        for line in record(seed):
            print(json.dumps(line, separators=(",", ":")))  # noqa: T201
