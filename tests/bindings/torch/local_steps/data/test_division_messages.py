"""What a job of plain loops says about dividing its accumulation."""

import pytest

from tests.bindings.torch.local_steps.data.test_divide_accumulation import PINNED, TIMINGS, Loop, each_length

pytestmark = pytest.mark.slow


def train(make_job, accumulations, timings=TIMINGS, **settings):
    job = make_job(len(accumulations), 1, timings=timings)
    return job.parallel(lambda store: Loop(store, accumulation=accumulations[store.rank], **settings).train())


@each_length
@pytest.mark.parametrize("accumulations", [(8, 1), (1, 8)])
@pytest.mark.costly
def test_a_machine_without_accumulation_stops_the_division(make_job, caplog, accumulations, rounds):
    loops = train(make_job, accumulations, rounds=rounds, epochs=0.3)
    assert [loop.batches for loop in loops] == [[batches] for batches in accumulations]
    assert "they divide" not in caplog.text


def test_the_job_says_that_it_divides_once_that_machine_has_left(make_job, caplog):
    def work(store):
        if store.rank < 2:
            return Loop(store).train().batches
        Loop(store, accumulation=1).train(until=21)
        return store.close()

    assert make_job(3, 1, min_workers=1).parallel(work) == [[4, 2], [4, 2], None]
    assert caplog.text.count("they divide") == 1


def test_the_smallest_accumulation_limits_the_parts(make_job):
    assert train(make_job, (6, 2, 6), epochs=0.3)[0].batches == [3]


def test_a_machine_that_is_too_slow_ends_the_division(make_job):
    first, _ = train(make_job, (4, 4), {"step": [1, 6]}, rounds=PINNED | {"balance": True})
    assert first.batches == [2, 4]
