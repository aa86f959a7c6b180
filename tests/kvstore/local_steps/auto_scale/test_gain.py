"""The gain of the learning rate, the cosine that it follows, and the warning of a job that falls short."""

import numpy as np
import pytest

from kvstore.local_steps.auto_scale.direction import Direction
from kvstore.local_steps.auto_scale.rule import next_gain, persistence, scaling_for
from kvstore.local_steps.timing.advice import Advisor
from kvstore.network.packing import Packer
from kvstore.values.contribution import PseudoGradient
from tests.kvstore.local_steps.auto_scale.test_division import Job


@pytest.mark.parametrize(
    ("gain", "persists", "following"),
    [
        pytest.param(1, 0, 1, id="noise"),
        pytest.param(1, 0.1, 1.01, id="a slight persistence hardly counts"),
        pytest.param(1, 0.5, 4 / 3, id="low rate"),
        pytest.param(1, -0.5, 0.8, id="overshooting"),
        pytest.param(3, 0, 2.69, id="a high gain returns to 1"),
        pytest.param(0.6, 0, 0.63, id="so does a low one"),
        pytest.param(3, 1.001, 4, id="no further than one machine"),
        pytest.param(0.6, -1, 0.5, id="no lower than cancels the momentum"),
    ],
)
def test_the_next_gain(gain, persists, following):
    assert next_gain(gain, 8, persists, may_raise=True) == pytest.approx(following, abs=0.01)


@pytest.mark.parametrize("gain", [0.5, 4])
def test_the_gain_ends_when_the_other_machines_leave(gain):
    assert scaling_for(1, 3, gain=gain) == scaling_for(1, 3)


def test_the_table_takes_few_bytes_on_a_far_link():
    tables = [Direction() for _ in range(8)]
    for table, own in zip(tables, 1e-3 * np.random.default_rng(0).normal(1, 2, (8, 1024)), strict=True):
        table.set_coordinates(own, None)
    assert sum(map(len, Packer().pack([b"", sum(table.own for table in tables).tobytes()]))) < 3000


def cosine_of(rounds):
    """`rounds` has each worker's changes by key."""
    workers, last = [Direction() for _ in rounds[0]], None
    for changes in rounds:
        for worker, change in zip(workers, changes, strict=True):
            worker.sample({key: PseudoGradient(one, np.zeros_like(one)) for key, one in change.items()}, last)
        worker.table = sum(worker.before_round() for worker in workers)
        last = worker.keep_direction()
    return worker.cosine()


@pytest.mark.parametrize("cosine", [-0.5, 0, 0.9])
def test_the_cosine_is_that_of_the_means(cosine):
    first, other, noise = 1e-5 * np.random.default_rng(0).standard_normal((3, 200, 64))
    means = first, 3 * (cosine * first + (1 - cosine**2) ** 0.5 * other)
    rounds = [[{"w": mean + noise}, {"w": mean - noise}] for mean in means]
    assert cosine_of(rounds) == pytest.approx(cosine, abs=0.07)
    assert cosine_of(rounds[:1]) is None


def test_a_joiner_may_have_its_keys_in_another_order():
    rng = np.random.default_rng(0)
    change = {"matrix": rng.standard_normal((300, 256)), "bias": rng.standard_normal(700), "empty": np.zeros(0)}
    assert cosine_of([[change, change], [change, dict(reversed(change.items()))]]) == pytest.approx(1, abs=0.01)


def test_weights_that_have_not_moved_have_no_direction():
    assert cosine_of([[{"w": np.array([0, np.nan])}]] * 2) is None


def test_large_embeddings_that_only_decay_do_not_set_the_cosine():
    rng, steady = np.random.default_rng(0), dict.fromkeys(["input", "output"], np.ones(200_000))
    assert cosine_of([[steady | {layer: rng.standard_normal(2000) for layer in range(18)}] for _ in range(2)]) < 0.2


@pytest.mark.parametrize("machines", [2, 4, 8])
@pytest.mark.parametrize("length", [3, 12, 30])
def test_noise_persists_little_despite_adams_momentum_and_never_counts_as_overshooting(machines, length):
    beta1, moments = 0.9**machines, [0]
    for gradient in np.random.default_rng(0).standard_normal((90, 1024)):
        moments.append(beta1 * moments[-1] + gradient)
    cosine = cosine_of([[{"w": sum(moments[-2 * length : -length])}], [{"w": sum(moments[-length:])}]])
    assert -0.05 < persistence(cosine, beta1, length) < 0.25


def factors(job, rates):
    """Return the factor after each round of equal updates. All workers must have the same."""
    found = []
    for rate in rates:
        job.round(agree=True, rate=rate)
        (scaling,) = {schedule.scaling for schedule in job.schedules}
        found.append(round(scaling.lr_factor, 2))
    return found


def test_a_low_rate_is_raised_except_while_the_script_raises_it():
    assert factors(Job(8, 1), [1e-4, 2e-4, 2e-4, 1e-4, 2e-4]) == [1, 1, 4, 4, 1]


def test_a_job_that_keeps_the_scripts_steps_has_a_lower_rate_and_a_lower_limit():
    assert factors(Job(8, 8), [1e-4] * 2) == [0.35, 1.41]


def test_a_job_that_overshoots_lowers_its_rate_also_in_a_warm_up():
    job = Job(8, 1)
    for number in range(1, 4):
        job.round(agree=True, sign=(-1) ** number, rate=number * 1e-4)
    assert job.schedules[0].scaling.lr_factor == pytest.approx(0.5)


def test_an_unknown_rate_is_not_raised():
    assert factors(Job(8, 1), [np.nan] * 3) == [1, 1, 1]


def test_a_job_that_lacks_no_steps_is_not_raised():
    job = Job(8, 1)
    for schedule in job.schedules:
        schedule.reconfigure(keeps_steps=True)
    assert factors(job, [1e-4] * 3) == [1, 1, 1]


def test_joiners_get_the_gain_and_the_direction():
    job = Job(4, 1)
    assert factors(job, [1e-4] * 2) == [1, 2.52]
    for _ in range(4):
        job.join()
    assert job.schedules[-1].scaling == job.schedules[0].scaling
    assert factors(job, [1e-4]) == [4]


def warnings(job, rounds, agree=True, turns=False, ends_by_data=True):
    """Return the rounds after which the job warns, and its warning at the end."""
    advisor, found = Advisor(job.schedules[0]), []
    job.schedules[0].reconfigure(ends_by_data=ends_by_data)
    for number in range(rounds):
        job.round(agree, sign=(-1) ** (number * turns), rate=1e-4)
        if "may be worse" in (advisor.after_round(8, last_step=3 * rounds) or ""):
            found.append(number)
    return found, advisor.shortfall()


@pytest.mark.parametrize(("agree", "turns"), [(True, True), (True, False), (False, False)])
def test_a_job_with_whole_steps_warns_once_it_cannot_catch_up_whatever_its_gain(agree, turns):
    rounds, closing = warnings(Job(8, 1), 30, agree, turns)
    assert rounds == [8]
    assert "only about 12 % as many optimizer steps" in closing and "divide_batch=True" in closing


def test_a_short_run_warns():
    assert "may be worse" in warnings(Job(8, 1), 2)[1]


def test_another_optimizer_warns_in_the_first_round():
    job = Job(8, 1)
    for schedule in job.schedules:
        schedule.reconfigure(inner_obstacle="the inner optimizer is SGD")
    rounds, closing = warnings(job, 30)
    assert rounds == [0] and closing.endswith("let auto_scale apply: the inner optimizer is SGD")


@pytest.mark.parametrize(("machines", "accumulation", "ends_by_data"), [(8, 8, True), (2, 1, True), (8, 1, False)])
def test_a_job_that_lacks_few_steps_or_none_is_silent(machines, accumulation, ends_by_data):
    assert warnings(Job(machines, accumulation), 30, turns=True, ends_by_data=ends_by_data) == ([], None)
