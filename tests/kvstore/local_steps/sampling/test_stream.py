"""The ledger of a stream, on seeded schedules of workers and shards whose lengths only the readers find out."""

import random
from collections import Counter

import numpy as np
import pytest

import kvstore
from kvstore.errors import ConfigError
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.sampling.plan import Planner, ProgressPlan, ThroughputReport
from kvstore.local_steps.sampling.stream import EMPTY, LENGTH, ShardCount, StreamLedger, StreamReader
from kvstore.local_steps.settings import Settings
from tests.kvstore.local_steps.schedules import new_schedule


class Job:
    """`counted` has the samples of counted rounds as (epoch, shard, offset). Padding is in epoch -1."""

    def __init__(self, lengths, slots, speeds, prefetch=0, in_flight=0, width=1):
        self.width = width
        self.lengths, self.speeds, self.prefetch, self.in_flight = lengths, dict(speeds), prefetch, in_flight
        self.ledger = StreamLedger.new(len(lengths), 0, slots).dealt_by(speeds)
        self.readers = {rank: StreamReader.new(self.ledger, rank) for rank in speeds}
        self.uncounted = {rank: [] for rank in speeds}
        self.counted, self.epochs, self.table = Counter(), [], None
        self.positions, self.skipped = {}, 0

    def train(self, rank, count):
        def exists(sample):
            shard, (epoch, offset) = sample[0], divmod(sample[1], LENGTH)
            if self.positions.get((rank, shard, epoch), 0) != offset:
                self.skipped += offset
            self.positions[rank, shard, epoch] = offset + 1
            return offset < self.lengths[shard]

        reader = self.readers[rank]
        reader.read_until(count + self.prefetch, exists, self.width)
        self.uncounted[rank] += [(cursor // LENGTH, shard, cursor % LENGTH) for shard, cursor in reader.drawn[:count]]
        reader.train(count)

    def join(self, rank, speed):
        """A joiner knows nothing but the last table."""
        ledger = StreamLedger.new(self.ledger.size, 0, self.ledger.workers).after(self.table)
        self.readers[rank], self.speeds[rank], self.uncounted[rank] = StreamReader.new(ledger, rank), speed, []

    def round(self, excluded=()):
        self.table = np.zeros(self.ledger.table_shape, np.int64)
        for rank, reader in self.readers.items():
            self.train(rank, self.speeds[rank] - self.in_flight)
            row = reader.row(self.in_flight / self.speeds[rank])
            if rank not in excluded:
                self.table[rank] = row
                self.counted.update(self.uncounted[rank])
            self.uncounted[rank] = []
            self.train(rank, self.in_flight)
        self.ledger = self.ledger.after(self.table)
        self.epochs.append(self.ledger.epochs_at(0))
        for rank, reader in self.readers.items():
            reader.adopt(self.ledger)
            if rank in excluded:
                reader.discard_progress()
                self.uncounted[rank] = []

    def run(self, epochs, one_round=None):
        while self.ledger.epoch < epochs:
            (one_round or self.round)()
            assert len(self.epochs) < 2000
        for epoch in range(epochs):
            expected = {(epoch, shard, offset) for shard, n in enumerate(self.lengths) for offset in range(n)}
            assert {sample for sample in self.counted if sample[0] == epoch} == expected
        assert self.epochs == sorted(self.epochs)
        return self

    @property
    def padding(self):
        return sum(count for (epoch, _, _), count in self.counted.items() if epoch < 0)

    @property
    def repeated(self):
        return sum(count - 1 for (epoch, _, _), count in self.counted.items() if epoch >= 0)


@pytest.mark.parametrize("seed", range(11))
@pytest.mark.parametrize(
    ("prefetch", "in_flight", "faults"), [(0, 0, True), (0, 2, True), (6, 0, False), (6, 2, False)]
)
@pytest.mark.parametrize("width", [1, 10])
def test_every_sample_counts_once_in_each_epoch(seed, prefetch, in_flight, faults, width):
    rng = random.Random(seed)
    lengths = [rng.choice([0, 1, 7, 16, 50, 200]) for _ in range(rng.randrange(24, 60))]
    job = Job(lengths, 6, {0: 4, 1: 16, 2: 8}, prefetch, in_flight, width)

    def disturbed_round():
        job.round(rng.sample(sorted(job.readers), faults and len(job.readers) > 1 and rng.random() < 0.3))
        rank = rng.randrange(12)
        if rank in job.readers and len(job.readers) > 1:
            del job.readers[rank]
        elif rank < 6 and rank not in job.readers:
            job.join(rank, rng.choice([4, 16]))

    job.run(2, disturbed_round)
    assert job.repeated == 0


@pytest.mark.parametrize("in_flight", [0, 3])
@pytest.mark.parametrize("slots", [1, 4, 8])
def test_a_worker_reads_the_shards_of_vacant_slots_before_it_repeats_any(slots, in_flight):
    lengths = [40 + 7 * shard for shard in range(16)]
    job = Job(lengths, slots, {0: 8}, in_flight=in_flight).run(1)
    assert [epoch for epoch, _, _ in job.counted][: sum(lengths)] == [0] * sum(lengths)
    assert job.skipped == 0


@pytest.mark.parametrize("in_flight", [0, 2])
@pytest.mark.parametrize("seed", range(5))
def test_replicas_of_different_speeds_repeat_nothing_until_the_last_shards_are_taken(seed, in_flight):
    rng = random.Random(seed)
    job = Job([rng.randrange(100, 300) for _ in range(30)], 6, {0: 4, 1: 8, 2: 32}, in_flight=in_flight)
    while not any(epoch for epoch, _, _ in job.counted):
        job.round()
    unfinished = sum(cursor < LENGTH for cursor in job.ledger.cursors)
    assert unfinished <= 4, "each of the two others has the shard that it reads, and its next one"
    assert job.skipped == 0


@pytest.mark.parametrize(("prefetch", "in_flight"), [(0, 0), (30, 0), (0, 20), (30, 20)])
@pytest.mark.parametrize(("shards", "slots", "mixed"), [(4, 2, 2), (16, 2, 8), (16, 4, 6), (64, 4, 10)])
def test_mixed_shards_stay_with_their_reader(shards, slots, mixed, prefetch, in_flight):
    job = Job([1000] * shards, slots, {0: 40, 1: 40}, prefetch, in_flight, width=10)
    for _ in range(20):
        job.round()
    assert Counter(rank for rank, _, _ in job.positions) == {0: mixed, 1: mixed}
    assert job.skipped == 0


@pytest.mark.parametrize(("prefetch", "in_flight"), [(0, 0), (30, 0), (30, 4)])
def test_a_fast_joiner_takes_over_mixed_shards(prefetch, in_flight):
    """Otherwise it would read its own several times until the epoch ends."""
    job = Job([400] * 12, 2, {0: 16}, prefetch, in_flight, width=10)
    job.round()
    job.join(1, 48)
    assert job.run(1).repeated == 0
    assert job.counted.total() < 1.25 * 12 * 400


def test_a_job_that_has_read_one_shard_at_a_time_continues_by_mixing():
    job = Job([100] * 16, 3, {0: 16, 1: 8}, prefetch=4)
    for _ in range(10):
        job.round()
    job.width = 10
    assert job.run(2).repeated == 0


def test_only_the_shard_of_a_lost_worker_is_opened_in_the_middle():
    job = Job([400] * 12, 3, {0: 16, 1: 4, 2: 8})
    for _ in range(10):
        job.round()
    del job.readers[0]
    while not any(epoch for epoch, _, _ in job.counted):
        job.round()
    assert job.skipped == 160


@pytest.mark.parametrize("in_flight", [0, 2])
@pytest.mark.parametrize("lengths", [[1] * 8, [3, 0, 0, 0, 0, 0, 0, 90], [0] * 7 + [5]])
@pytest.mark.parametrize("width", [1, 10])
def test_a_stream_smaller_than_a_round_is_read_whole(lengths, in_flight, width):
    assert Job(lengths, 4, {0: 8, 2: 8}, 3, in_flight, width).run(5).repeated == 0


def test_a_replica_with_only_empty_shards_pads_for_one_round():
    lengths = [50] * 12
    for shard, owner in enumerate(Job(lengths, 2, {0: 8, 1: 8}).ledger.owners):
        lengths[shard] *= owner
    job = Job(lengths, 2, {0: 8, 1: 8}).run(3)
    assert (job.padding, job.repeated) == (8, 0)


def test_an_absent_rank_gets_no_shard_that_is_known_to_be_empty():
    job = Job([0, 30] * 8, 4, {0: 8}).run(2)
    for rank in (1, 2, 3):
        job.join(rank, 8)
    assert job.run(4).padding == 0


def test_a_joiner_has_enough_short_shards_for_its_first_round():
    job = Job([5] * 256, 4, {0: 100})
    job.round()
    job.join(2, 100)
    job.round()
    assert len({(shard, offset) for _, shard, offset in job.counted}) == job.counted.total() == 300


def test_a_stream_without_samples_is_an_error():
    with pytest.raises(ConfigError, match="all shards of the stream are empty"):
        Job([0] * 4, 2, {0: 4}).round()


def test_a_plan_with_more_steps_continues_from_the_samples_that_were_trained_on():
    ledger = StreamLedger(2, 0, 1, 5, [3 * LENGTH, EMPTY], [0, 0], ProgressPlan(0, 0, 50, 200, 50, 40))
    assert Planner(None, 80, 10).at_start(ledger, {0: ThroughputReport(50, 40, 0, 60)}).plan == ProgressPlan(
        50, 200, 80, 320, 80, 40
    )


def test_format_3_of_the_saved_state_is_read():
    plan = '{"start":0,"start_samples":0,"end":9,"end_samples":9,"initial_steps":9,"throughput":4}'
    cursors = "[1073741824,2,0,140736414613504]"
    ledger = f'{{"size":4,"seed":7,"workers":1,"version":1,"cursors":{cursors},"owners":[0,0,0,0],"plan":{plan}}}'
    reader = (
        f'"rank":0,"cursors":{cursors},"drawn":[[1,2],[2,0]],"ahead":[],"next":{{"0":1073741824,"1":1073741824,"2":1}},'
        '"skip":[],"current":2,"speed":0,"ends":[[1,3]],"ended":1,"last":2,"padding":null'
    )
    state = f'{{"format":3,"ledger":{ledger},"reader":{{"ledger":{ledger},{reader}}}}}'
    piggyback = LedgerPiggyback(kvstore.create("device"), ShardCount(4), 7, new_schedule(Settings(10)))
    piggyback.load_state(state)
    assert piggyback.state(False) == state.replace('"last":2', '"mixed":[]')
    piggyback.reader.read_until(4, lambda sample: sample != (2, 2))
    assert piggyback.reader.drawn == [(1, 2), (2, 0), (2, 1), (0, LENGTH)]
    piggyback.reader.train(4)
    assert piggyback.reader.cursors == [LENGTH + 1, LENGTH, LENGTH, EMPTY]

    for saved in (state, state.replace('"last":2', '"mixed":[2]')):
        piggyback.load_state(saved)
        piggyback.reader.read_until(12, lambda sample: sample[1] % LENGTH < 3, width=10)
        assert piggyback.reader.drawn[:4] == [(1, 2), (2, 0), (2, 1), (2, 2)]
        assert len(set(piggyback.reader.drawn)) == 12


def test_the_state_of_a_dataset_with_as_many_samples_is_not_taken_for_a_stream_s(caplog):
    indexed = LedgerPiggyback(kvstore.create("device"), 4, 0, new_schedule(Settings(10)))
    stream = LedgerPiggyback(kvstore.create("device"), ShardCount(4), 0, new_schedule(Settings(10)))
    stream.load_state(indexed.state(False))
    assert type(stream.reader) is StreamReader and "no state for a stream of 4 shards" in caplog.text
