"""The plan of a job, on seeded schedules of workers that differ in size, join and leave."""

import math
import random
from unittest.mock import Mock

import msgspec
import pytest

import kvstore
from kvstore.local_steps.sampling.ledger import MAX_WORKERS, Goal, Ledger
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.sampling.plan import Planner, ThroughputReport
from kvstore.local_steps.sampling.progress import ProgressPlan
from kvstore.local_steps.sampling.reader import SampleReader
from kvstore.local_steps.settings import Settings
from kvstore.values.tally import Tally
from tests.kvstore.local_steps.sampling.planned_job import Job, Worker
from tests.kvstore.local_steps.schedules import new_schedule

SLOTS, EVERY = 6, 10


def test_an_undisturbed_job_takes_the_steps_of_a_distributed_sampler():
    job = Job(2560, {0: 4, 1: 4}, epochs=3).run()
    assert job.step == job.plan.initial_steps == 3 * 2560 // 8
    assert job.progress == [8 * step for step in range(job.step)]
    assert set(job.counted.values()) == {3}


@pytest.mark.parametrize(("size", "per_step"), [(200, 32), (333, 8), (1000, 32)])
@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize(("every", "delay", "prefetch"), [(3, 1, 0), (6, 2, 16), (10, 0, 0), (100, 33, 0)])
def test_three_epochs_are_three_beside_vacant_slots(size, per_step, workers, every, delay, prefetch):
    job = Job(size, dict.fromkeys(range(workers), per_step), 3, slots=8, every=every, delay=delay, prefetch=prefetch)
    assert job.plan.end == job.run().step == math.ceil(3 * size / (workers * per_step))
    assert len(job.counted) == size and min(job.counted.values()) == 3


def test_workers_end_together_although_a_shard_lasts_for_many_steps():
    job = Job(10_240, {0: 2, 1: 2, 2: 2}, epochs=1, every=30, delay=10).run()
    assert (len(job.counted), job.step) == (10_240, math.ceil(10_240 / 6))


@pytest.mark.parametrize("speeds", [(10, 3), (10, 1, 7, 3, 3, 5)])
@pytest.mark.parametrize("size", [200, 970, 1000, 1040])
def test_stragglers_repeat_less_than_a_step_each(speeds, size):
    job = Job(size, dict.fromkeys(range(len(speeds)), 8), 3, every=6, delay=2, speeds=dict(enumerate(speeds))).run()
    assert len(job.counted) == size and min(job.counted.values()) == 3
    assert job.counted.total() < 3 * size + 8 * len(speeds)


@pytest.mark.parametrize("speed", [10, 37, 55])
def test_a_straggler_s_throughput_is_not_rounded_up(speed):
    job = Job(100, {0: 1, 1: 1}, 2, every=42, delay=1, speeds={0: 100, 1: speed}).run()
    assert len(job.counted) == 100 and min(job.counted.values()) == 2


def test_joiners_without_a_shard_read_varied_samples_of_their_own():
    job = Job(200, {0: 32}, epochs=3, slots=8, every=3)
    workers = job.workers[0], Worker(job, 1, 32), Worker(job, 2, 32)
    first, one, other = (set(map(worker.data.reader.index, range(32))) for worker in workers)
    assert len(first | one) == len(first | other) == 64 and one != other


@pytest.mark.parametrize("seed", range(20))
def test_joiners_repeat_only_a_few_steps_however_late_they_come(seed):
    rng = random.Random(seed)
    size, epochs, joiners = rng.randrange(200, 500), rng.choice([0.8, 1, 2]), range(1, rng.choice([2, 4, 6]))
    job = Job(size, {0: 2}, epochs=epochs, every=20, delay=rng.choice([0, 6]))
    joined_at = rng.choice(range(0, job.plan.end, 20)[-4:])

    def join():
        for rank in joiners if job.step == joined_at else ():
            job.join(rank, 2)

    join()
    job.run(join)
    assert len(job.counted) >= min(epochs, 1) * size - 2 * len(job.workers)
    assert job.counted.total() <= epochs * size + (2 + job.delay) * 2 * len(job.workers)


@pytest.mark.parametrize(("joined_at", "trains", "end"), [(0, True, 100), (100, True, 150), (180, False, 200)])
def test_a_joiner_trains_only_if_it_shortens_the_job(joined_at, trains, end):
    job = Job(400, {0: 2}, epochs=1, every=20)

    def join():
        if job.step == joined_at:
            job.join(1, 2)

    join()
    job.run(join)
    assert job.counted == dict.fromkeys(range(400), 1)
    assert (1 in job.workers, job.step) == (trains, end)


def test_a_joiner_that_was_too_late_enters_when_a_worker_is_lost():
    job = Job(400, {0: 2, 1: 2}, epochs=1, every=40)
    for worker in job.workers.values():
        worker.train_until(40)
    job.step = 40
    job.round()
    joiner = Worker(job, 2, 8).data
    assert joiner.is_too_late_to_join()
    del job.workers[1]
    assert not joiner.is_too_late_to_join()


@pytest.mark.parametrize("count", [0, 1, 150, 700, 5000])
def test_skipping_ahead_passes_the_samples_that_draws_would_give(count):
    job = Job(2000, {0: 4, 1: 4}, epochs=2)
    drawing, skipping = (SampleReader.new(job.workers[0].ledger, 0) for _ in range(2))
    drawing.draw_until(count)
    assert skipping.skip_ahead(count) == drawing.next


def test_a_job_that_resumes_with_fewer_workers_takes_over_their_samples_at_once():
    job = Job(200, {0: 8, 1: 8}, epochs=1)
    for worker in job.workers.values():
        worker.train_until(EVERY)
    job.round()
    job.step, job.saved = EVERY, job.workers[0].data.state(False)
    job.start({0: 8})
    assert job.run().counted == dict.fromkeys(range(200), 1)


def test_a_checkpoint_beyond_the_epochs_that_are_asked_for_is_refused():
    job = Job(200, {0: 32}, epochs=3).run()
    Planner(3, None, EVERY).check_not_passed(job.workers[0].ledger, job.step)
    with pytest.raises(kvstore.ConfigError, match="trained for 3 epochs, but this run asks for only 2:"):
        Planner(2, None, EVERY).check_not_passed(job.workers[0].ledger, job.step)


def test_vacant_slots_get_no_share_of_a_job_that_is_shorter_than_a_round():
    job = Job(60, {0: 4, 3: 8}, epochs=1).run()
    assert len(job.counted) == 60
    assert job.step == 5


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize(("delay", "prefetch"), [(0, 0), (0, 8), (3, 0), (3, 8)])
def test_a_job_whose_workers_change_ends_when_the_data_has_been_seen(seed, delay, prefetch):
    rng = random.Random(seed)
    size, epochs = rng.randrange(2000, 6000), rng.choice([1, 2, 3])
    job = Job(size, {0: 4, 1: 8, 2: 4}, epochs=epochs, delay=delay, prefetch=prefetch)

    def change():
        plan = Worker(job, 0, 4).ledger.plan  # that of the round in flight, as a joiner gets it
        if plan.end - job.step <= EVERY + delay:  # a worker that is lost in the last round takes its samples along
            return
        rank = rng.randrange(SLOTS)
        if rank not in job.workers:
            job.join(rank, rng.choice([4, 8]))
        elif len(job.workers) > 1:
            del job.workers[rank]

    job.run(change)
    assert len(job.counted) == size and min(job.counted.values()) == epochs
    assert job.counted.total() < epochs * size + 2 * EVERY * 8 * SLOTS
    assert job.progress == sorted(job.progress) and job.progress[-1] > 0.98 * epochs * size


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("delay", [0, 3])
def test_speeds_may_change_until_the_last_plan(seed, delay):
    rng = random.Random(seed)
    job = Job(3000, {0: 4, 1: 8, 2: 4}, epochs=2, delay=delay, speeds={0: 8, 1: 8, 2: 8})
    job.run(lambda: job.speeds.update({rank: rng.randint(1, 8) for rank in job.speeds}))
    assert len(job.counted) == 3000 and min(job.counted.values()) == 2
    assert job.counted.total() < 6000 + 2 * EVERY * 8 * 3 and job.progress[-1] > 0.98 * 6000


@pytest.mark.parametrize(("size", "prefetch"), [(400, 64), (1024, 64), (2000, 256)])
def test_prefetching_many_rounds_ahead_does_not_lengthen_the_job(size, prefetch):
    job = Job(size, {0: 1}, epochs=2, delay=3, prefetch=prefetch)
    job.run(lambda: 1 in job.workers or job.join(1, 1))
    assert len(job.counted) == size and min(job.counted.values()) == 2
    assert job.counted.total() <= 2 * size + 4 * EVERY


def test_a_partial_epoch_covers_the_whole_ones():
    job = Job(2000, {0: 4, 1: 8}, epochs=1.5).run()
    assert len(job.counted) == 2000 and 3000 <= job.counted.total() < 3000 + 12


def test_a_number_of_steps_does_not_follow_the_workers():
    job = Job(2000, {0: 4}, steps=35)
    job.run(lambda: job.join(len(job.workers), 4))
    assert job.step == job.plan.initial_steps == 35


def test_a_resumed_job_keeps_its_plan_unless_its_workers_or_its_epochs_differ():
    saved = ProgressPlan(start=50, start_samples=400, end=125, end_samples=1000, initial_steps=125, throughput=80)
    ledger = msgspec.structs.replace(Ledger.new(1000, 0, 2), cursors=[2] * 200 + [0] * 56, plan=saved)

    def resume(epochs, throughput):
        return Planner(epochs, None, EVERY).at_start(ledger, {0: ThroughputReport(50, throughput, 0, 60)}).plan

    assert resume(1, 80) is saved
    assert resume(1, 40) == ProgressPlan(50, 400, 200, 1000, 125, 40)
    assert resume(2, 80) == ProgressPlan(50, 400, 250, 2000, 250, 80)


def test_format_2_of_the_saved_state_is_read():
    earlier = '{"start":0,"start_samples":0,"end":9,"end_samples":8,"initial_steps":9,"throughput":4}'
    fields = f'"start":5,"start_samples":3,"end":7,"end_samples":8,"initial_steps":9,"throughput":6,"earlier":{earlier}'
    ledger = f'{{"size":4,"seed":0,"workers":1,"version":1,"cursors":[1,1,1,0],"owners":[0,0,0,0],"plan":{{{fields}}}}}'
    piggyback = LedgerPiggyback(kvstore.create("device"), 4, 0, new_schedule(Settings(10)))
    piggyback.load_state(f'{{"format":2,"ledger":{ledger}}}')
    assert piggyback.reader.ledger.plan == ProgressPlan(5, 3, 7, 8, 9, 6, ProgressPlan(0, 0, 9, 8, 9, 4))
    assert piggyback.state(False).startswith(f'{{"format":2,"ledger":{ledger}')


def test_format_4_of_the_saved_state_is_read():
    plan = '{"start":0,"start_samples":0,"end":9,"end_samples":8,"initial_steps":9,"throughput":4}'
    fields = '"size":4,"seed":0,"workers":1,"version":1,"cursors":[1,1,1,0],"owners":[0,0,0,0]'
    state = f'{{"format":4,"ledger":{{{fields},"plan":{plan},"goal":{{"epochs":2,"tapering":32}}}}'
    piggyback = LedgerPiggyback(kvstore.create("device"), 4, 0, new_schedule(Settings(10)))
    piggyback.load_state(state + "}")
    assert piggyback.reader.ledger.goal == Goal(2, 32)
    assert piggyback.state(False).startswith(state)


def test_progress_is_constant_outside_of_a_plan():
    assert [ProgressPlan(4, 10, 6, 20, 6, 5).samples_at(step) for step in range(3, 8)] == [10, 10, 15, 20, 20]


def test_more_workers_than_the_ledger_has_shards_for_are_refused():
    with pytest.raises(kvstore.ParameterError, match=f"at most {MAX_WORKERS} workers"):
        LedgerPiggyback(Mock(num_slots=MAX_WORKERS + 1), 10**6, 0, new_schedule(Settings(10)))


def test_after_an_aborted_round_a_worker_reads_all_its_shards_again():
    piggyback = LedgerPiggyback(kvstore.create("device"), 8, 0, new_schedule(Settings(10)))
    piggyback.before_round()
    piggyback.after_abort()
    assert sorted(map(piggyback.reader.index, range(8))) == list(range(8))


def test_format_5_of_the_saved_state_is_read():
    fields = '"size":4,"seed":0,"workers":1,"version":1,"cursors":[1,1,1,0],"owners":[0,0,0,0]'
    state = f'{{"format":5,"ledger":{{{fields},"keeps_order":true}}'
    piggyback = LedgerPiggyback(kvstore.create("device"), 4, 0, new_schedule(Settings(10)))
    piggyback.load_state(state + "}")
    assert piggyback.reader.index(0, lambda epoch: [10, 11, 12, 13]) in range(10, 14)
    assert piggyback.state(False).startswith(state)


@pytest.mark.parametrize(("size", "prefetch"), [(2000, 0), (300, 64)])
def test_the_tally_counts_what_rounds_have_merged_and_a_joiner_knows_it(size, prefetch):
    job = Job(size, {0: 4}, epochs=1, prefetch=prefetch)
    job.run(lambda: job.step == 20 and job.join(1, 4))
    tallies = {worker.data.tally() for worker in job.workers.values()}
    assert tallies == {Tally("samples", size, job.counted.total(), missed=0, is_stopped=False)}


def test_joiners_do_not_displace_the_samples_of_a_partial_epoch():
    job = Job(900, {0: 8}, epochs=0.8, slots=4, every=12, delay=4, prefetch=96)
    job.run(lambda: job.step == 36 and [job.join(rank, 8) for rank in (1, 2)])
    assert job.counted.total() == len(job.counted) == 720


def test_repeats_in_a_partial_epoch_are_reported_and_do_not_fail_the_job():
    """These workers enter without asking whether they are too late, as those that were late for a round do."""
    job = Job(900, {0: 8}, epochs=0.8, slots=4, every=12, delay=4, prefetch=96)
    job.run(lambda: job.step == 36 and job.workers.update({rank: Worker(job, rank, 8) for rank in (1, 2)}))
    tally = job.workers[0].data.tally()
    assert (job.counted.total(), len(job.counted), tally.falls_short) == (792, 720 - 96, False)
    assert str(tally) == "792 samples trained, 720 asked for; repeats took the place of 96 in the partial last epoch"


@pytest.mark.parametrize(("size", "epochs"), [(800, 1), (1600, 0.5)])
def test_a_worker_that_is_lost_in_the_last_round_makes_the_job_fall_short_and_a_resume_completes_it(size, epochs):
    job = Job(size, {0: 4, 1: 4}, epochs=epochs, slots=2, every=50)

    def lose_worker():
        if job.step == 50:
            del job.workers[1]

    tally = job.run(lose_worker).workers[0].data.tally()
    assert (tally.trained, tally.missed, tally.falls_short) == (600, 200, True)
    job.saved = job.workers[0].data.state(False)
    job.start({0: 4})
    assert job.run().workers[0].data.tally().missed == 0 and len(job.counted) == 800


def test_steps_that_only_workers_on_standby_have_counted_are_missed():
    job = Job(800, {0: 4, 1: 4}, steps=40, slots=2, speeds={0: 1000, 1: 1000})
    job.run()
    data = job.workers[0].data
    assert data.tally() == Tally("steps", 40, 40, 0, is_stopped=False)
    data.table[1] = 0
    data.table[0, -len(ThroughputReport._fields) :] = ThroughputReport(step=50, throughput=0, delay=0, next_plan_at=60)
    data.after_round()
    assert data.tally() == Tally("steps", 40, 30, 10, is_stopped=False)
