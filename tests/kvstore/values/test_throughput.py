"""The multiple of the fastest machine's throughput, and its limits, from known step times."""

import pytest

from kvstore.values.throughput import StepKind, ThroughputMeter, describe_throughput

WHOLE = StepKind(8)
HALF_OF_THE_PASSES = StepKind(4, parts=2)
QUARTER_OF_THE_BATCH = StepKind(2, parts=4, batch_share=1 / 4)
TIMES = "times that of the fastest machine alone"
RANGE = f"{TIMES}, depending on the time that split batches save"


def measure(steps, job_samples, wait=0.0):
    """Each step is its kind and its seconds. The job had 1000 samples before."""
    meter, now = ThroughputMeter(), 0.0
    for step, (kind, seconds) in enumerate(steps):
        now += seconds
        meter.note_step(step, kind, seconds, now)
        meter.note_round(1000 + step)
    meter.note_finish(1000 + job_samples, now + wait)
    meter.note_finish(1000 + job_samples, now + 500)
    return meter.read()


def said(*workers):
    return "; ".join(describe_throughput(workers, 0)).removeprefix("the throughput was ")


def test_waiting_counts_and_the_start_up_does_not():
    assert said(measure([(WHOLE, 60)] + [(WHOLE, 1)] * 9, 8 * 40, wait=6)) == f"2.5 {TIMES}"


def test_one_machine_would_evaluate_no_more_often():
    assert said(measure([(WHOLE, 1)] * 9 + [(WHOLE, 11)], 8 * 40)) == f"2.5 {TIMES}"  # 40 + 10 seconds against 20


def test_the_extra_optimizer_steps_of_a_division_are_no_gain():
    steps = [(StepKind(4), 5)] * 5 + [(StepKind(1, parts=4), 2)] * 20
    assert said(measure(steps, 160)) == f"3.1 {TIMES}"  # 200 seconds against 65


def test_workers_that_share_a_processor_gain_nothing():
    assert said(measure([(WHOLE._replace(is_alone=True), 1)] * 5 + [(WHOLE, 2)] * 20, 8 * 45)) == f"1.0 {TIMES}"


def test_a_few_steps_give_no_figure():
    assert said(measure([(WHOLE, 1)] * 4, 64)) == ""


@pytest.mark.parametrize(
    ("kind", "gain"),
    [
        (HALF_OF_THE_PASSES, f"at most 2.0 {TIMES}"),
        (QUARTER_OF_THE_BATCH, f"1.0 to 4.0 {RANGE}"),
        (StepKind(2, parts=4, batch_share=1 / 2), f"2.0 to 4.0 {RANGE}"),
    ],
    ids=["fewer passes", "smaller passes", "both"],
)
def test_without_a_whole_step_only_bounds_are_known(kind, gain):
    assert said(measure([(kind, 1)] * 20, 8 * 20)) == gain


@pytest.mark.parametrize(
    ("seconds", "gain"),
    [
        (1, f"1.0 {TIMES}; more machines would gain little, because dividing the steps hardly made them shorter"),
        (1 / 4, f"2.5 {TIMES}"),
    ],
    ids=["at the floor", "above it"],
)
def test_a_machine_that_began_alone_knows_the_whole_step(seconds, gain):
    first = measure([(WHOLE, 1)] * 5 + [(QUARTER_OF_THE_BATCH, seconds)] * 20, 8 * 25)
    joiner = measure([(QUARTER_OF_THE_BATCH, seconds)] * 20, 8 * 20)
    assert said(joiner, first) == gain


def test_a_stragglers_whole_step_says_nothing_about_a_fast_machine():
    straggler = measure([(WHOLE, 40)] * 5, 0)
    assert said(straggler, measure([(QUARTER_OF_THE_BATCH, 1)] * 20, 8 * 20)) == f"1.0 to 4.0 {RANGE}"


def test_a_job_says_that_its_steps_cannot_be_divided_further():
    assert "would enlarge the batch" in said(measure([(StepKind(1, is_smallest=True), 1)] * 20, 40))


@pytest.mark.parametrize(("other_steps", "is_limited"), [(10, True), (20, False)])
def test_rounds_limit_a_job_only_if_all_machines_wait(other_steps, is_limited):
    workers = [measure([(WHOLE, 1)] * steps, 8 * 30, wait=30 - steps) for steps in (10, other_steps)]
    assert ("most of the time on rounds" in said(*workers)) == is_limited
