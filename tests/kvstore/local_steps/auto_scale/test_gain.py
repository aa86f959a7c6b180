"""The gain of the learning rate, the cosine that it follows, and the warning of a job that falls short."""

import numpy as np
import pytest

from kvstore.local_steps.auto_scale.diversity import Diversity
from kvstore.local_steps.auto_scale.gain import next_gain, persistence
from kvstore.local_steps.auto_scale.rule import scaling_for
from kvstore.local_steps.timing.advice import Advisor
from kvstore.values.contribution import PseudoGradient
from tests.kvstore.local_steps.auto_scale.test_division import AUTO, Job

USUAL, FULL = 1.68, 4.76


@pytest.mark.parametrize(
    ("gain", "diversity", "persists", "following"),
    [
        pytest.param(1, 8, 0, USUAL, id="noise"),
        pytest.param(1, 2.75, 0, 1, id="neutral"),
        pytest.param(1, 1, -0.5, 1 / USUAL, id="overshooting"),
        pytest.param(1, 1, 0.6, 2.5, id="low rate"),
        pytest.param(1.53, 3.5, 0.44, 1.68, id="a denoiser at its best rate"),
        pytest.param(3, 1, 1.001, FULL, id="no further than one machine"),
        pytest.param(4, 4, 0.9, 2.73, id="the merge lengthens too"),
        pytest.param(1.5, 5.9, 0.3, 2.14, id="low rate and noise"),
        pytest.param(3, 2, 0.2, 3, id="holds"),
        pytest.param(3, 2, 0, 2.55, id="decays"),
        pytest.param(1.682, 2.75, 0, 1, id="a usual gain does not hold"),
    ],
)
def test_the_next_gain(gain, diversity, persists, following):
    assert next_gain(gain, 8, 1, diversity, persists, may_raise=True) == pytest.approx(following, abs=0.01)


def test_a_raised_gain_ends_when_the_other_machines_leave():
    assert scaling_for(1, 3, diversity=2, gain=4) == scaling_for(1, 3)


def cosine_of(rounds):
    """`rounds` has each worker's changes by key."""
    workers = [Diversity(rank, len(rounds[0])) for rank in range(len(rounds[0]))]
    for changes in rounds:
        for worker, change in zip(workers, changes, strict=True):
            worker.sample({key: PseudoGradient(one, np.zeros_like(one)) for key, one in change.items()})
        table = sum(worker.before_round() for worker in workers)
        for worker in workers:
            worker.result = table
            worker.keep_direction()
    return worker.cosine()


@pytest.mark.parametrize("cosine", [-0.5, 0, 0.9])
def test_the_cosine_is_that_of_the_means(cosine):
    first, other, noise = 1e-5 * np.random.default_rng(0).standard_normal((3, 200, 64))
    means = first, 3 * (cosine * first + (1 - cosine**2) ** 0.5 * other)
    rounds = [[{"w": mean + noise}, {"w": mean - noise}] for mean in means]
    assert cosine_of(rounds) == pytest.approx(cosine, abs=0.07)
    assert cosine_of(rounds[:1]) is None


def test_large_embeddings_that_only_decay_do_not_set_the_cosine():
    rng, steady = np.random.default_rng(0), dict.fromkeys(["input", "output"], np.ones(200_000))
    assert cosine_of([[steady | {layer: rng.standard_normal(2000) for layer in range(18)}] for _ in range(2)]) < 0.2


@pytest.mark.parametrize("machines", [2, 4, 8])
@pytest.mark.parametrize("length", [3, 12, 30])
def test_adams_momentum_does_not_make_noise_persist(machines, length):
    beta1, moments = 0.9**machines, [0]
    for gradient in np.random.default_rng(0).standard_normal((90, 1024)):
        moments.append(beta1 * moments[-1] + gradient)
    cosine = cosine_of([[{"w": sum(moments[-2 * length : -length])}], [{"w": sum(moments[-length:])}]])
    assert persistence(cosine, beta1, length) == pytest.approx(0, abs=0.15)


def factors(job, rates):
    """Return the factor after each round of equal updates. All workers must have the same."""
    found = []
    for rate in rates:
        job.round(agree=True, rate=rate)
        (scaling,) = {schedule.scaling for schedule in job.schedules}
        found.append(round(scaling.lr_factor, 2))
    return found


def test_a_low_rate_is_raised_except_while_the_script_raises_it():
    assert factors(Job(8, 1), [1e-4, 2e-4, 2e-4, 1e-4, 2e-4]) == [1, USUAL, FULL, FULL, USUAL]


def momenta(job, signs):
    """Return the outer momentum and the power of beta1 after each round of equal updates."""
    found = []
    for sign in signs:
        job.round(agree=True, sign=sign, rate=1e-4)
        (scaling,) = {schedule.scaling for schedule in job.schedules}
        found.append((round(scaling.outer_momentum, 2), scaling.beta1_power))
    return found


def test_a_job_that_overshoots_gets_no_outer_momentum_and_keeps_more_of_adams():
    assert momenta(Job(8, 1), [1, -1, 1, -1]) == [(0, 4)] * 4


def test_the_outer_momentum_ends_with_the_gain_but_beta1_does_not_rise_again():
    job = Job(8, 1)
    assert momenta(job, [1, 1]) == [(0, 4), (0.41, 8)]
    assert momenta(job, [-1, 1] * 5)[-1] == (0, 8)
    assert job.schedules[0].work(3).gain == pytest.approx(1 / USUAL, abs=0.01)


def test_noise_sets_the_gain_after_the_first_round():
    job = Job(8, 1)
    job.round(agree=False)
    assert job.schedules[0].scaling.lr_factor == 1.682


def test_an_unknown_rate_is_not_raised():
    assert factors(Job(8, 1), [np.nan] * 3) == [1, USUAL, USUAL]


def test_a_job_that_lacks_no_steps_is_not_raised():
    job = Job(8, 1)
    for schedule in job.schedules:
        schedule.auto.keeps_steps = True
    assert factors(job, [1e-4] * 3) == [1, USUAL, USUAL]


def test_joiners_get_the_gain_and_the_direction():
    job = Job(4, 1)
    assert factors(job, [1e-4] * 2) == [1, 2.83]
    for _ in range(4):
        job.join()
    assert job.schedules[-1].scaling == job.schedules[0].scaling
    assert factors(job, [1e-4]) == [FULL]


def warnings(job, rounds, agree=True, turns=False):
    """Return the rounds after which the job warns, and its warning at the end."""
    advisor, found = Advisor(job.schedules[0], AUTO), []
    advisor.last_step = 3 * rounds
    for number in range(rounds):
        job.round(agree, sign=(-1) ** (number * turns), rate=1e-4)
        if "may be worse" in (advisor.after_round(8) or ""):
            found.append(number)
    return found, advisor.shortfall()


def test_a_job_that_overshoots_warns_once_it_cannot_catch_up():
    rounds, closing = warnings(Job(8, 1), 30, turns=True)
    assert rounds == [7]
    assert "only 8 % of the size that would compensate" in closing and "more gradient accumulation" in closing


def test_a_short_run_warns():
    assert "may be worse" in warnings(Job(8, 1), 2)[1]


def test_another_optimizer_warns_in_the_first_round():
    job = Job(8, 1)
    for schedule in job.schedules:
        schedule.auto_scale.inner_obstacle = "the inner optimizer is SGD"
    rounds, closing = warnings(job, 30)
    assert rounds == [0] and closing.endswith("let auto_scale apply: the inner optimizer is SGD")


@pytest.mark.parametrize(("accumulation", "agree", "turns"), [(1, True, False), (1, False, False), (8, True, True)])
def test_a_job_that_makes_up_for_its_steps_is_silent(accumulation, agree, turns):
    assert warnings(Job(8, accumulation), 30, agree, turns) == ([], None)
