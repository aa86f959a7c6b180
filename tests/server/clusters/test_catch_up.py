"""Workers that join or are late catch up while rounds continue; on simulated time."""

from __future__ import annotations

import math
import random
import zlib
from collections import Counter, defaultdict

import numpy as np
import pytest

from kvstore.compression.policy import RAW
from kvstore.distributed.destination import Destination, pull_parts
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import PullPart
from kvstore.distributed.pushes import DensePush, abort_parts, push_parts
from kvstore.distributed.settings import to_all_servers
from kvstore.distributed.startup.assign import declarations
from kvstore.distributed.startup.catch_up import position_of, steps_to_catch_up
from kvstore.errors import JoinError, NonFiniteError
from kvstore.network.messages import Exited
from kvstore.network.messages.participation import AnnouncePosition
from kvstore.runtime.state_machine import SCHEDULER
from kvstore.shared_types import Role
from kvstore.values.contribution import Contribution, Magnitude
from tests.simulator.network import Faults

CHUNK, ROUND = 512, 2.0
"""Elements of a chunk, and seconds of a round's local steps."""


class Job:
    """A key 'w' under the outer optimizer. `weights` has, by round, the checksums of what workers started from."""

    def __init__(self, make_cluster, rounds, chunks=4, deadline=None, **settings):
        self.cluster = cluster = make_cluster(
            chunk_elements=CHUNK, message_bytes=4 * CHUNK, credit_bytes=4 * CHUNK, **settings
        )
        self.simulator, self.rounds, self.deadline = cluster.simulator, rounds, deadline
        self.raw_bytes = 4 * CHUNK * chunks
        cluster.set_optimizer("diloco", learning_rate=1.0, momentum=0.0)
        cluster.set_compression({"type": "2bit", "pull": "eden"})
        cluster.init("w", np.ones(CHUNK * chunks, np.float32))
        self.weights, self.ended_at, self.largest_history = defaultdict(set), {}, 0
        self.trainers = [Trainer(self, worker) for worker in cluster.workers]

    def join(self, rank, **link):
        self.trainers.append(Trainer(self, self.cluster.add_joiner(f"joiner-{len(self.trainers)}", rank), **link))
        return self.trainers[-1]

    def remove(self, trainer, leaves):
        """End a process. Its launcher reports it, and frees the slot of one that `leaves`."""
        incarnation = trainer.member.incarnation
        message = Exited(
            role=Role.WORKER, rank=trainer.rank, code=0 if leaves else -9, incarnation=incarnation, vacates=leaves
        )
        self.simulator.kill(trainer.worker.name)
        self.simulator.call(SCHEDULER, lambda machine: machine.receive("launcher", message, (), self.simulator.now))
        trainer.ended = trainer.removed = True

    def run(self):
        self.cluster.run_until(lambda: all(trainer.ended for trainer in self.trainers), 3000.0, "the end of training")
        assert all(len(checksums) == 1 for checksums in self.weights.values()), "workers started from different bits"

    @property
    def chunks(self):
        shards = [self.simulator.machine(name).shard for name in self.cluster.servers]
        return [chunk for shard in shards for chunk in shard.stored["w"].chunks.values()]

    def durations(self):
        """The seconds from each round's end to the next one's."""
        return np.diff([self.ended_at[number] for number in sorted(self.ended_at)])


class Trainer:
    """The loop of `LocalSteps`. `stalls` has extra seconds by round, `garbage` the factor of a pseudo-gradient.

    `download` is the rounds that the link needs for the uncompressed model.
    """

    rounds_adapt = False

    def __init__(self, job, worker, download=0.0):
        self.job, self.worker, self.rank, self.download = job, worker, worker.rank, download
        self.member = job.simulator.machine(worker.name).member
        self.stalls, self.garbage, self.pushed, self.entries = {}, {}, [], []
        self.position, self.error, self.ended, self.removed = None, None, False, False
        self._program = self._train()
        job.simulator.clock.after(0.0, self._go_on)

    def _go_on(self, operation=None):
        if self.ended:
            return
        if operation is not None and operation.error is not None:
            raise operation.error
        try:
            step = next(self._program)
        except (StopIteration, JoinError) as end:
            self.ended, self.error = True, end if isinstance(end, JoinError) else None
            return
        clock = self.job.simulator.clock
        if isinstance(step, float):
            clock.after(step, self._go_on)
        else:
            started = self.worker.submit("a step", step)
            started.handle.add_done_callback(lambda _: clock.after(0.0, self._go_on, started))

    def _over_the_link(self, step):
        """Take a step of a catch-up. Chunks are fetched one by one, so they come from different rounds."""
        if isinstance(step, float) or not self.download or not isinstance(step[0], PullPart):
            yield step
            return
        for pull in step:
            before = self.key.counters.pulled_bytes
            yield [pull]
            yield (self.key.counters.pulled_bytes - before) / self.job.raw_bytes * self.download * ROUND

    def _train(self):
        job, worker = self.job, self.worker
        while job.cluster.session(worker.name) is None:
            yield 0.1
        if joins := self.member.incarnation > 0:
            like = job.cluster.workers[0].keys["w"]
            worker.keys["w"] = DistKey(
                "w", like.template, CHUNK, like.num_servers, self.rank, first=like.first, epoch=1, entered=False
            )
            worker.keys["w"].choose_receiver(job.cluster.workers[0].policy)
            yield declarations([worker.keys["w"]], self.member.incarnation)
        self.key = key = worker.keys["w"]
        destination = Destination(key, [])
        self.weights = destination.flat
        yield from self._over_the_link(pull_parts([destination], 0))
        if not joins:
            yield self._announcement([])
        while True:
            if not key.entered or key.receiver.late:
                yield from self._catch_up(destination, joins)
            job.weights[key.round].add(zlib.crc32(self.weights))
            job.ended_at.setdefault(key.round, job.simulator.now)
            job.largest_history = max(job.largest_history, *(chunk.history.nbytes for chunk in job.chunks))
            if key.round >= job.rounds:
                return
            yield ROUND + self.stalls.get(key.round + 1, 0.0)
            yield [*self._announcement(["w"]), *self._push(), *pull_parts([destination], 0)]

    def _catch_up(self, destination, joins):
        steps = steps_to_catch_up(
            [destination],
            self.position,
            self.member.incarnation,
            lambda: self.job.simulator.now,
            joins,
            self.rounds_adapt,
        )
        while True:
            try:
                step = next(steps)
            except StopIteration as end:
                self.position = end.value
                break
            yield from self._over_the_link(step)
        assert self.position.step == 10 * self.key.round
        self.entries.append(self.key.round)

    def _announcement(self, starting):
        step = 10 * (self.key.round + len(starting))
        self.position = position_of([self.key], starting, self.position, step)
        message = AnnouncePosition(sequence=0, rank=self.rank, position=self.position, deadline=self.job.deadline)
        return to_all_servers(self.key.num_servers, message)

    def _push(self):
        key, number = self.key, self.key.round + 1
        self.pushed.append(number)
        gradient = np.random.default_rng([self.rank, number]).standard_normal(key.elements, np.float32)
        gradient *= self.garbage.get(number, 1.0)
        key.contribution = Contribution(Magnitude(float(np.linalg.norm(gradient)), 10, 10.0))
        if not key.contribution.magnitude.finite:
            key.round = number
            return abort_parts([key], 0, NonFiniteError("NaN", key="w", rank=self.rank), key.contribution.magnitude)
        push = DensePush(key, key.encoder.prepare(gradient, RAW, number))
        key.round = number
        return [part for batch in push_parts([push], None, 0) for part in batch]


def elastic(make_cluster, rounds, **settings):
    """Two workers in three slots, after their second round."""
    job = Job(make_cluster, rounds, workers=3, max_workers=3, initial_workers=2, min_workers=1, **settings)
    job.simulator.run(2.5 * ROUND)
    return job


@pytest.mark.parametrize("download", [0.1, 3.0, 8.0])
def test_joiner_stops_nobody_although_its_download_takes_many_rounds(make_cluster, download):
    job = elastic(make_cluster, 40)
    joiner = job.join(2, download=download)
    job.run()
    (entered,) = joiner.entries
    assert entered > 2 + download and joiner.pushed == list(range(entered + 1, 41))
    # It lags by the time that its link needs for one update, about a fifteenth of the download.
    assert job.durations().max() < ROUND * (1.1 + 2 * download / 15)
    assert job.durations().sum() < 1.03 * 40 * ROUND
    updates = job.trainers[0].key.counters.pulled_bytes - job.raw_bytes
    assert joiner.key.counters.pulled_bytes <= job.raw_bytes + updates, "no chunk came uncompressed twice"


def test_servers_keep_updates_only_while_a_worker_lacks_them(make_cluster):
    job = elastic(make_cluster, 30)
    one_update = job.largest_history
    job.join(2, download=4.0)
    job.run()
    assert job.largest_history >= 3 * one_update > 0
    assert max(chunk.history.nbytes for chunk in job.chunks) < 1.2 * one_update


def test_joiner_whose_link_is_too_slow_gives_up_and_delays_no_round(make_cluster):
    job = elastic(make_cluster, 200)
    joiner = job.join(2, download=20.0)
    job.run()
    assert "the link of worker 2 is too slow to catch up" in str(joiner.error) and not joiner.pushed
    assert job.durations().max() < 1.1 * ROUND
    assert 2 * CHUNK < job.largest_history < 4 * CHUNK


def test_such_a_joiner_enters_if_the_rounds_adapt_to_its_link(make_cluster):
    job = elastic(make_cluster, 200)
    joiner = job.join(2, download=20.0)
    joiner.rounds_adapt = True
    job.run()
    assert joiner.error is None and joiner.pushed


def test_joiner_ends_with_the_final_weights_if_the_job_finishes_during_its_download(make_cluster):
    job = elastic(make_cluster, 5)
    joiner = job.join(2, download=10.0)
    job.run()
    assert (joiner.entries, joiner.pushed) == ([5], [])
    assert {chunk.round for chunk in job.chunks} == {5}


def test_download_continues_after_an_outage(make_cluster):
    """The connections break while most chunks are still to come."""
    job = elastic(make_cluster, 12, chunks=32, faults=Faults(delay=(0.02, 0.03), silence=0.0))
    joiner = job.join(2)
    job.cluster.run_until(lambda: hasattr(joiner, "key") and joiner.key.counters.pulled_bytes > job.raw_bytes / 4)
    for server in job.cluster.servers:
        job.simulator.cut(joiner.worker.name, server)
        job.simulator.at(job.simulator.now + 2 * ROUND, job.simulator.heal, joiner.worker.name, server)
    job.simulator.run(ROUND)
    assert joiner.key.counters.pulled_bytes < job.raw_bytes / 2
    job.run()
    updates = job.trainers[0].key.counters.pulled_bytes - job.raw_bytes
    assert joiner.pushed and joiner.key.counters.pulled_bytes <= job.raw_bytes + updates


@pytest.mark.parametrize("away", [5, 25])
def test_others_pay_the_deadline_once_for_a_late_worker(make_cluster, caplog, away):
    """After 25 rounds the missed updates are larger than the chunks, which then come whole."""
    job = Job(make_cluster, 35, deadline=1.0, workers=3)
    late = job.trainers[1]
    late.stalls[3] = away * ROUND
    job.run()
    assert "worker 1 missed the round deadline of 1 s at step 30" in caplog.text
    durations = job.durations()
    assert ROUND + 1.0 <= durations[2] < ROUND + 2.0 and np.delete(durations, 2).max() < 1.1 * ROUND
    (entered,) = late.entries
    assert entered <= 4 + away and late.pushed == [1, 2, 3, *range(entered + 1, 36)]
    saved = job.trainers[0].key.counters.pulled_bytes - late.key.counters.pulled_bytes
    assert saved > 0 if away == 25 else saved == 0
    assert job.largest_history < 4 * CHUNK


def test_workers_agree_although_servers_decide_differently(make_cluster):
    """One server gets the pushes of worker 1 in time, and the other those of worker 0."""
    job = Job(make_cluster, 12, deadline=0.5, workers=2, faults=Faults(silence=100.0))
    job.simulator.run(2.5 * ROUND)
    for rank, server in enumerate(job.cluster.servers):
        job.simulator.cut(f"worker-{rank}", server)
        job.simulator.at(job.simulator.now + 2 * ROUND, job.simulator.heal, f"worker-{rank}", server)
    job.run()
    assert all(trainer.entries and trainer.pushed[-1] == 12 for trainer in job.trainers)
    assert not any(chunk.failures for chunk in job.chunks)


def disturb(job, rng, happened):
    """Let one thing happen to a random worker, and again a little later."""
    live = [trainer for trainer in job.trainers if not trainer.ended]
    number = max(job.ended_at, default=0) + 2
    if number > job.rounds - 2:
        return
    admitted = [trainer for trainer in live if trainer.member.rank is not None]
    free = sorted(set(range(job.cluster.config.num_workers)) - {trainer.rank for trainer in live})
    event = rng.choice(["join", "join", "leave", "kill", "late", "nan", "huge"])
    trainer = rng.choice(admitted)
    if event == "join" and free:
        job.join(rng.choice(free), download=rng.uniform(0.0, 3.0))
    elif len(admitted) < 8:
        event = "nothing"  # healthy workers must remain the majority
    elif event in ("leave", "kill"):
        job.remove(trainer, leaves=event == "leave")
    elif event == "late":
        trainer.stalls[number] = rng.uniform(0.5, 4) * ROUND
    else:
        trainer.garbage[number] = math.nan if event == "nan" else 1e6
    happened[event] += 1
    job.simulator.clock.after(rng.expovariate(3 / ROUND), disturb, job, rng, happened)


@pytest.mark.parametrize(("slots", "seed"), [(64, 0), (64, 1), *((16, seed) for seed in range(2, 6))])
def test_workers_join_leave_die_are_late_and_send_garbage(make_cluster, slots, seed):
    faults = Faults(delay=(0.005, 0.05), stall=0.002, disconnect=0.002, duplicate=0.002)
    job = Job(
        make_cluster, 14, chunks=2, deadline=1.5, seed=seed, faults=faults, workers=slots, max_workers=slots,
        initial_workers=slots - 4, min_workers=3, heartbeat=2.0, dead_after=20.0,
    )  # fmt: skip
    happened = Counter()
    job.simulator.clock.after(1.5 * ROUND, disturb, job, random.Random(seed), happened)
    job.run()
    assert happened.keys() >= {"join", "leave", "kill", "late", "nan", "huge"}
    survivors = [trainer for trainer in job.trainers if not trainer.removed]
    assert {trainer.error for trainer in survivors} == {None}
    assert {trainer.weights.tobytes() for trainer in survivors} == {
        np.concatenate([chunk.value for chunk in sorted(job.chunks, key=lambda chunk: chunk.index)]).tobytes()
    }
    assert 0 < np.abs(survivors[0].weights - 1).max() < 20, "no garbage has reached the model"
    assert any(trainer.member.incarnation and trainer.pushed for trainer in job.trainers)
    assert 0 < job.largest_history < 4 * CHUNK and not any(chunk.open for chunk in job.chunks)
