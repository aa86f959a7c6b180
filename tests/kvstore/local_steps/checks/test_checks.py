"""A job's checks of its own claims, on tables that are summed by hand."""

import math
import random

import pytest

from kvstore.errors import CheckpointError
from kvstore.local_steps.checks.loss_curve import decode_first_loss, find_rise
from kvstore.local_steps.checks.pauses import PauseTracker
from kvstore.local_steps.checks.piggyback import JobChecks
from kvstore.values.tally import Tally

ADAM = 0.01, 0.9, 0.999, 0.1


def run(
    rounds, settings=lambda rank, step: ADAM, seconds=lambda rank, step: 1.0, loss=None, strides=(1, 1, 1), updates=None
):
    """Rounds have 6 steps, and every twelfth step is a common one. Return the workers."""
    workers = [JobChecks(rank, 4) for rank in range(len(strides))]
    for start in range(0, 6 * rounds, 6):
        for rank, worker in enumerate(workers):
            for step in range(start, start + 6, strides[rank]):
                if loss is not None:
                    worker.add_loss(loss(step) / 2)
                    worker.add_loss(loss(step) / 2)
                worker.note_step(step, settings(rank, step))
                worker.note_duration(seconds(rank, step), step % 12 == 0, job_seconds=step + 1.0)
            if updates is not None:
                worker.note_update(*updates(start // 6)[rank], outlier_factor=30)
        table = sum(worker.before_round() for worker in workers)
        for worker in workers:
            worker.table[:] = table
            worker.after_round()
            worker.after_round()  # as after a catch-up
    return workers


def warnings_of(workers):
    return [worker.take_warnings() for worker in workers]


@pytest.fixture
def differences(caplog):
    """Run eight rounds, which must give no warning, and return the debug messages."""

    def of(settings, **options):
        caplog.set_level("DEBUG", "kvstore")
        assert not any(warnings_of(run(8, settings, **options)))
        return caplog.messages

    return of


def test_a_schedule_is_no_difference_although_a_straggler_skips_steps(differences):
    assert differences(lambda rank, step: (0.01 * 0.9**step, 0.9, math.nan, 0.0), strides=(3, 1, 2)) == []


@pytest.mark.parametrize(("place", "name"), list(enumerate(["learning rate", "beta1", "beta2", "weight decay"])))
def test_a_differing_setting_is_named_once_with_its_machine(differences, place, name):
    other = [value * 0.99 if index == place else value for index, value in enumerate(ADAM)]
    first, third = differences(lambda rank, step: other if rank == 2 else ADAM)
    assert first.startswith(f"the {name} differs between machines: in step 12, worker 2 has {other[place]:.4g} and")
    assert third.endswith(f"worker 2 has {other[place]:.4g}")


def test_a_stragglers_setting_in_a_later_group_is_compared_too(differences):
    messages = differences(lambda rank, step: (*ADAM, 0.01 + rank, *ADAM[1:]), strides=(1, 3))
    assert messages[0].startswith("the learning rate of parameter group 1 differs")


def test_a_difference_of_one_round_is_not_named(differences):
    assert differences(lambda rank, step: (0.5, *ADAM[1:]) if rank and step < 6 else ADAM) == []


@pytest.mark.parametrize(("pauses", "is_named"), [((3, 9, 3), True), ((9, 9, 9), False), ((0.1, 0.5, 0.1), False)])
def test_a_machine_whose_evaluations_hold_up_the_others_is_named(pauses, is_named):
    workers = run(20, seconds=lambda rank, step: 1.0 + 2 * (rank == 1) + pauses[rank] * (step % 12 == 0))
    named = [[text.partition(":")[0] for text in texts] for texts in warnings_of(workers)]
    expected = ["worker 1 holds up the job with its evaluations or checkpoints"] * is_named
    assert named == [expected, expected, []]


def test_a_loss_that_ends_above_its_best_is_reported_once_by_the_first_worker():
    workers = run(30, loss=lambda step: 3.7 + abs(step - 45) / 250)
    for worker in (*workers, *workers):
        worker.after_finish(None, 0.0)
    [text], *others = warnings_of(workers)
    assert others == [[], []] and "half of it" in text
    assert text.startswith("the training loss ends at 4.202, well above its best, 3.718 after 30 % of this run")


@pytest.mark.parametrize(
    ("norms_and_steps", "faulty"),
    [
        pytest.param([(1, 6), (11, 6)], [1], id="one of two"),
        pytest.param([(11, 6), (1, 6), (0, 0)], [0], id="the first, beside one on standby"),
        pytest.param([(1, 6), (20, 6), (1, 6), (1e300, 6)], [1, 3], id="two of four"),
        pytest.param([(1, 6), (9, 6)], [], id="below the factor"),
        pytest.param([(1, 1), (50, 50)], [], id="a straggler"),
        pytest.param([(1, 1), (2, 50)], [], id="a straggler, beside steps that cancel"),
        pytest.param([(1e-6, 0), (1, 6)], [], id="on standby"),
        pytest.param([(0, 6), (1, 6)], [], id="only skipped steps"),
        pytest.param([(0.01, 6), (1, 6), (1, 6)], [], id="one is smaller"),
    ],
)
def test_a_worker_with_far_larger_updates_is_named_once(norms_and_steps, faulty):
    workers = run(8, strides=[1] * len(norms_and_steps), updates=lambda round: norms_and_steps)
    for rank, texts in enumerate(warnings_of(workers)):
        expected = [f"worker {one} may be faulty: in 3 rounds before step 18" for one in faulty if rank in (0, one)]
        assert [text.partition(",")[0] for text in texts] == expected


def test_large_updates_in_two_rounds_in_a_row_are_not_named():
    workers = run(9, strides=(1, 1), updates=lambda round: [(1, 6), (100 if round % 3 else 1, 6)])
    assert warnings_of(workers) == [[], []]


def test_a_rising_loss_is_put_down_to_the_faulty_worker():
    first, _ = run(30, loss=lambda step: 1 + step / 50, strides=(1, 1), updates=lambda round: [(1, 6), (100, 6)])
    first.after_finish(None, 0.0)
    _, text = first.take_warnings()
    assert "well above its best" in text and "Worker 1 sent" in text and "learning rate" not in text


@pytest.mark.parametrize("rounds", [10, 15, 40, 400])
@pytest.mark.parametrize("curve", [lambda share: 2.0, lambda share: 1 + math.exp(-9 * share), lambda share: 3 - share])
def test_noise_is_rarely_taken_for_a_rise(rounds, curve):
    chance = random.Random(rounds)
    runs = ([curve(one / rounds) + chance.gauss(0, 0.1) for one in range(rounds)] for _ in range(200))
    assert sum(find_rise(losses, losses[0]) is not None for losses in runs) <= 4


def test_a_tiny_loss_that_doubles_is_no_rise():
    assert find_rise([2.0, 0.5, *[0.001] * 14, *[0.002] * 4], first_loss=2.0) is None


@pytest.mark.parametrize(("last", "warnings"), [(0.002, 0), (0.5, 1)])
def test_a_joiner_measures_a_rise_against_the_progress_of_the_whole_job(last, warnings):
    [veteran] = run(1, loss=lambda step: 2.0, strides=(1,))
    joiner = JobChecks(1, 4)

    # The first worker is lost after one round with the joiner.
    for round, loss in enumerate([*[0.001] * 16, *[last] * 4]):
        workers = [joiner] if round else [veteran, joiner]
        for worker in workers:
            worker.add_loss(loss)
            worker.note_step(6 + round, ADAM)
        joiner.table[:] = sum(worker.before_round() for worker in workers)
        joiner.after_round()

    joiner.after_finish(None, 0.0)
    assert len(joiner.take_warnings()) == warnings
    assert joiner.user_state() == veteran.user_state() == {"gradkv/first loss": '{"format":1,"loss":2.0}'}


def test_the_stored_first_loss_opens_unless_it_is_of_a_later_format():
    assert decode_first_loss('{"format":1,"loss":2.5}') == 2.5
    with pytest.raises(CheckpointError, match="upgrade gradkv"):
        decode_first_loss('{"format":2,"loss":2.5}')


@pytest.mark.parametrize(
    ("tally", "warning"),
    [
        (Tally("samples", 1000, 1150, 0, False), None),
        (Tally("samples", 1000, 1400, 0, False), "more than was asked, so some samples were repeated: 1,400 samples"),
        (Tally("samples", 1000, 1010, 100, False), "fallen short: 1,010 samples trained, 1,000 asked for, 100 missed"),
        (Tally("samples", 1000, 400, 600, True), None),
    ],
)
def test_a_marked_excess_or_shortfall_warns(tally, warning):
    [worker] = run(1, strides=(1,))
    worker.after_finish(tally, samples_per_step=32)
    assert [warning in text for text in worker.take_warnings()] == [True] * bool(warning)


def test_a_warning_about_one_worker_does_not_lose_the_pauses_of_another():
    tracker = PauseTracker()
    assert tracker.after_round({0: 0.0, 1: 6.0, 2: 7.0}, job_seconds=20.0) == (1, 6.0)
    assert tracker.after_round({0: 0.0, 1: 0.0, 2: 0.0}, job_seconds=30.0) == (2, 7.0)
