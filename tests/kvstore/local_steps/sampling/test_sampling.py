"""The sampler's ledger on seeded schedules of workers that join, leave, are late and are faulty."""

import random
from collections import Counter

import numpy as np
import pytest

import kvstore
from kvstore.errors import CheckpointError
from kvstore.local_steps.sampling.ledger import Ledger
from kvstore.local_steps.sampling.order import shuffled
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.sampling.reader import SampleReader
from kvstore.local_steps.settings import Settings
from tests.kvstore.local_steps.schedules import new_schedule


class Simulation:
    """`counted` has the samples of counted rounds, as pairs of an epoch and an index."""

    def __init__(self, size, workers, present, prefetch, seed=0):
        self.random, self.prefetch = random.Random(seed), prefetch
        self.ledger = Ledger.new(size, seed, workers)
        self.readers = {rank: SampleReader.new(self.ledger, rank) for rank in present}
        self.speeds = [self.random.choice([4, 8, 32]) for _ in range(workers)]
        self.uncounted = {rank: [] for rank in range(workers)}
        self.counted, self.table = Counter(), np.zeros(self.ledger.table_shape, np.int64)

    def train(self, rank, count):
        reader = self.readers[rank]
        reader.draw_until(count + self.prefetch)
        for place, (shard, cursor) in enumerate(reader.drawn[:count]):
            self.uncounted[rank].append((cursor // self.ledger.length(shard), reader.index(place)))
        reader.train(count)

    def join(self, rank):
        """A joiner knows nothing but the last table."""
        empty = Ledger.new(self.ledger.size, self.ledger.seed, self.ledger.workers)
        self.readers[rank], self.uncounted[rank] = SampleReader.new(empty.after(self.table), rank), []

    def round(self, excluded=(), in_flight=0):
        self.table = np.zeros(self.ledger.table_shape, np.int64)
        for rank, reader in self.readers.items():
            self.train(rank, self.speeds[rank] - in_flight)
            row = reader.row(in_flight / self.speeds[rank])
            if rank not in excluded:
                self.table[rank] = row
                self.counted.update(self.uncounted[rank])
            self.uncounted[rank] = []
            self.train(rank, in_flight)
        self.ledger = self.ledger.after(self.table)
        assert set(self.ledger.owners) == set(range(self.ledger.workers))
        for rank, reader in self.readers.items():
            reader.adopt(self.ledger)
            if rank in excluded:
                reader.discard_progress()
                self.uncounted[rank] = []

    def run(self, epochs, changes=True, faults=False, in_flight=0):
        """Return the number of samples that counted until `epochs` were complete."""
        for _ in range(1000):
            ranks = sorted(self.readers)
            if changes and len(ranks) > 1:
                del self.readers[ranks.pop(self.random.randrange(len(ranks)))]
            self.round(self.random.sample(ranks[1:], len(ranks) // 8) if faults else (), in_flight)
            if changes:
                self.join(self.random.choice([r for r in range(self.ledger.workers) if r not in self.readers]))
            if self.ledger.epoch >= epochs:
                break
        missing = {(epoch, index) for epoch in range(epochs) for index in range(self.ledger.size)} - self.counted.keys()
        assert not missing
        return self.counted.total()

    @property
    def repeated(self):
        return self.counted.total() - len(self.counted)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("prefetch", "in_flight", "faults"), [(0, 0, True), (0, 2, True), (6, 0, False), (6, 2, False)]
)
def test_every_sample_counts_once_in_each_epoch(seed, prefetch, in_flight, faults):
    job = Simulation(10_007, 64, range(0, 64, 1 + seed), prefetch, seed)
    total = job.run(2, faults=faults, in_flight=in_flight)
    assert job.repeated == 0
    assert total < 3 * 10_007, "epochs overlap while the slowest worker completes its shard"


def test_a_fault_repeats_at_most_what_was_prefetched():
    job = Simulation(3000, 8, range(8), prefetch=6)
    for _ in range(5):
        job.round(excluded=[3])
        job.round()
    job.run(1, changes=False)
    assert job.repeated <= 5 * 6


def test_no_sample_repeats_before_the_first_epoch_is_nearly_over():
    job = Simulation(20_000, 16, range(4), prefetch=6)
    while job.counted.total() < 18_000:
        job.round()
        job.join(4 + job.ledger.version % 12)
        job.readers.pop(4 + (job.ledger.version + 6) % 12, None)
    assert {epoch for epoch, _ in job.counted} == {0} and job.repeated == 0


@pytest.mark.parametrize(("size", "prefetch"), [(16, 0), (16, 40), (100, 40), (257, 90)])
def test_a_dataset_smaller_than_a_round_is_read_whole(size, prefetch):
    Simulation(size, 8, range(3), prefetch).run(5, changes=False)


def test_an_old_row_cannot_take_shards_back():
    job = Simulation(1000, 4, range(4), prefetch=4)
    stale = job.readers.pop(3)
    for _ in range(20):
        job.round()
    stale.draw_until(200)
    table = np.zeros(job.ledger.table_shape, np.int64)
    table[0], table[3] = job.readers[0].row(0), stale.row(0)
    after = job.ledger.after(table)
    assert after.cursors == job.ledger.cursors and after.version == 21
    assert all(after.owners[shard] == 0 for shard, _ in job.readers[0].drawn)


def test_a_row_that_arrived_in_part_does_not_count():
    job = Simulation(1000, 2, range(2), prefetch=0)
    job.train(1, 8)
    table = np.zeros(job.ledger.table_shape, np.int64)
    table[0], table[1] = job.readers[0].row(0), job.readers[1].row(0)
    assert sum(job.ledger.after(table).cursors) == 8
    table[1, 128:] = 0
    assert sum(job.ledger.after(table).cursors) == 0


@pytest.mark.parametrize("size", [2, 3, 64, 65, 1000])
def test_each_epoch_is_a_permutation(size):
    assert sorted(shuffled(position, size, 5, 1) for position in range(size)) == list(range(size))


def test_the_order_depends_on_seed_and_epoch_and_never_changes():
    orders = [[shuffled(position, 10**9, *key) for position in range(2)] for key in [(0, 0), (0, 1), (1, 0)]]
    assert orders == [[353064364, 774115991], [815366381, 724247759], [140605338, 605393740]]


def test_format_1_of_the_saved_state_is_read():
    ledger = '{"size":4,"seed":0,"workers":1,"version":1,"cursors":[1,0,0,0],"owners":[0,0,0,0]}'
    reader = '"rank":0,"cursors":[1,1,0,0],"drawn":[[2,0]],"ahead":[],"next":{"0":1,"1":1,"2":1,"3":0},"skip":[]'
    state = f'{{"format":1,"ledger":{ledger},"reader":{{"ledger":{ledger},{reader},"current":null,"speed":1}}}}'
    piggyback = LedgerPiggyback(kvstore.create("local"), 4, 0, new_schedule(Settings(10)))
    piggyback.load_state(state)
    piggyback.reader.draw_until(3)
    assert piggyback.reader.drawn == [(2, 0), (3, 0), (0, 1)]
    with pytest.raises(CheckpointError, match="position in the data"):
        piggyback.load_state(state.replace('"format":1', '"format":6'))
