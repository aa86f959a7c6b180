"""`auto_scale` in jobs of threads. `checkpoints/` has those of `Regression` on three workers, at step 6.

gradkv 0.5.0 wrote `unscaled`. `scaled` has the outer optimizer's parameter `auto_scale`, and its momentum.
"""

import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import MismatchError, ParameterError
from kvstore.local_steps.auto_scale.rule import Scaling
from tests.bindings.torch.local_steps.test_trajectories import (
    FAST_LINK,
    LocalSteps,
    Regression,
    recorded,
    torch,
    trajectory,
)
from tests.kvstore.local_steps.resume.test_catch_up import replace

pytestmark = pytest.mark.slow

AUTO = {"sync_every": "auto", "delay": 0}
CHECKPOINTS = Path(__file__).with_name("checkpoints")


@pytest.fixture
def make_job(make_job):
    """Automatic rounds have 3 steps. Those of a checkpoint keep their 6 steps until after step 18."""
    return partial(make_job, timings=FAST_LINK)


def run(job, **settings):
    return job.parallel(lambda store: trajectory(store, **settings))[0]


def by_hand(make_job, factors, **settings):
    """Return the weights of three workers, whose script applies the rule with these factors of the learning rate."""

    def train(store):
        optimizer = partial(torch.optim.AdamW, betas=(0.9**3, 0.999))
        script = Regression(store, optimizer, outer_merge="scaled", outer_momentum=1 - 3 ** (-1 / 3), **settings)
        for step, factor in enumerate(factors, 1):
            script.optimizer.param_groups[0]["lr"] = 0.05 * factor
            weights = script.train(step)
        return weights

    return make_job(3, 1).parallel(train)[0]


def factors_and_weights(script, until=18):
    """Train, and return the factor of the learning rate in each step, and the last weights."""
    factors = []
    while script.local.steps < until:
        factors.append(script.local.scaling.lr_factor)
        weights = script.train(script.local.steps + 1)
    return factors, weights


@pytest.mark.parametrize("timing", [{"sync_every": 6}, {"sync_every": 3, "delay": 1}], ids=["blocking", "delayed"])
def test_it_equals_the_rule_applied_by_hand(make_job, caplog, timing):
    job = make_job(3, 2)
    factors, found = job.parallel(lambda store: factors_and_weights(Regression(store, auto_scale=True, **timing)))[0]
    assert factors[0] == 1 and max(factors) == pytest.approx(3 ** (2 / 3), abs=1e-3)
    assert caplog.text.count("auto_scale for 3 machines, counted by speed: learning rate up to x 2.08") == 1
    np.testing.assert_allclose(found, by_hand(make_job, factors, **timing), rtol=1e-9)


@pytest.mark.parametrize("step", [3, 4, 7])
def test_a_job_that_returns_to_a_checkpoint_repeats_its_gains(make_job, tmp_path, step):
    def work(store):
        script = Regression(store, sync_every=3, delay=2)
        script.train(step)
        script.local.save_checkpoint(tmp_path)
        first = factors_and_weights(script)
        script.local.load_checkpoint(tmp_path)
        return first, factors_and_weights(script)

    first, second = make_job(3, 1).parallel(work)[0]
    assert first == second and len(set(first[0])) > 1


@pytest.mark.parametrize("auto_scale", [None, True, "diversity"])
def test_automatic_rounds_turn_on_the_same_rule_as_fixed_ones(make_job, auto_scale):
    found = run(make_job(3, 2), **AUTO)
    np.testing.assert_allclose(found, run(make_job(3, 1), sync_every=3, auto_scale=auto_scale), rtol=1e-9)
    assert found[-1] != pytest.approx(run(make_job(3, 1), sync_every=3, auto_scale=False)[-1], rel=1e-3)


def test_one_setting_turns_it_off(make_job, caplog):
    found = run(make_job(3, 1), sync_every="auto", auto_scale=False)
    np.testing.assert_allclose(found, recorded("default, delayed"), rtol=1e-9)
    assert "auto_scale" not in caplog.text


def test_one_machine_trains_as_it_does_alone(make_job):
    found = run(make_job(8, 1, max_workers=8, initial_workers=1, min_workers=1), **AUTO)
    np.testing.assert_allclose(found, trajectory("device", sync_every=1000), rtol=1e-12)


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, torch.optim.Adamax])
def test_other_optimizers_train_without_it_and_the_job_says_so(make_job, caplog, optimizer):
    train = partial(run, optimizer=optimizer, **AUTO)
    assert train(make_job(2, 1)) == train(make_job(2, 1), auto_scale=False)
    assert caplog.text.count(f"covers Adam and AdamW, but the inner optimizer is {optimizer.__name__}") == 1


def test_an_optimizer_that_is_added_later_counts(make_job):
    def machines(store):
        net = torch.nn.Linear(1, 1)
        optimizer, local = torch.optim.Adam(net.parameters()), LocalSteps(net, "auto", store, optimizer=())
        before = local.scaling.machines
        local.add_optimizer(optimizer)
        return before, local.scaling.machines

    assert make_job(2, 1).parallel(machines) == [(1, 2)] * 2


def test_a_scheduler_that_the_job_drives_is_scaled_and_keeps_its_values(make_job):
    def train(store):
        script = Regression(store, partial(torch.optim.AdamW, weight_decay=0), sync_every=100, auto_scale=True)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(script.optimizer, 0.5)
        loader = script.local.share_data(torch.utils.data.DataLoader(range(8)), epochs=1, scheduler=scheduler)
        rates = []
        for _ in loader:
            script.weight.grad = -torch.ones_like(script.weight)
            script.optimizer.step()
            rates.append(script.optimizer.param_groups[0]["lr"])
            scheduler.step()
            script.local.step()
        return rates, script.weight.mean().item()

    for rates, moved in make_job(2, 1).parallel(train):
        assert rates == [0.05 / 4**step for step in range(4)]
        assert moved == pytest.approx(sum(rates))


def test_it_follows_a_leave_and_a_join(make_job, caplog):
    job = make_job(2, 1, min_workers=1)
    script = partial(Regression, sync_every=3, auto_scale=True)
    scripts = job.parallel(script)
    job.parallel(lambda store: scripts[store.rank].train(6))
    store = replace(job, 1)
    scripts[0].train(21)
    assert scripts[0].local.scaling == Scaling()
    scripts[1] = script(store)
    scripts[1].train(22)
    job.parallel(lambda store: scripts[store.rank].train(39))
    assert [one.local.scaling.machines for one in scripts] == [2, 2]
    assert [text.split()[2] for text in caplog.messages if text.startswith("auto_scale")] == ["2", "1", "2"]


def resumed(make_job, tmp_path, name, kind, **settings):
    folder = shutil.copytree(CHECKPOINTS / name / kind, tmp_path / kind)

    def train(store):
        script = Regression(store, **AUTO, **settings)
        if kind == "saved":
            script.local.load_checkpoint(folder)
        assert script.local.steps == 6
        return script.local.scaling.machines, script.train(18), store.server_optimizer().params.get("auto_scale")

    resume = {"resume": resume_text(latest_whole(folder))} if kind == "periodic" else {}
    return make_job(3, 1, **resume).parallel(train)[0]


def with_the_gain_from_step_6(make_job, folder):
    """Return the last weights of a job that has the constant factors of the one in `scaled` up to step 6."""

    def constant_factors(machines, *_):
        return Scaling(machines, lr_factor=3**0.25, beta1_power=3, outer_momentum=1 - 3**-0.25)

    def save(store):
        script = Regression(store, sync_every=6, auto_scale=True)
        script.train(6)
        script.local.save_checkpoint(folder)

    def finish(store):
        script = Regression(store, sync_every=6, auto_scale=True)
        script.local.load_checkpoint(folder)
        assert script.local.scaling == pytest.approx((3, 1, 3, 1 - 3 ** (-1 / 3)))
        return script.train(18)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvstore.local_steps.timing.schedule.scaling_for", constant_factors)
        patch.setattr("kvstore.local_steps.outer.optimizer.scaling_for", constant_factors)
        patch.setattr("kvstore.local_steps.auto_scale.direction.Direction.keep_direction", lambda _: None)
        make_job(3, 1).parallel(save)
    return make_job(3, 1).parallel(finish)[0]


@pytest.mark.parametrize("kind", ["periodic", "saved"])
class TestResume:
    def test_an_earlier_checkpoint_keeps_its_results(self, make_job, tmp_path, caplog, kind):
        _, weights, _ = resumed(make_job, tmp_path, "unscaled", kind)
        np.testing.assert_allclose(weights, recorded("scaled, automatic")[-1], rtol=1e-9)
        assert "checkpoint was trained without it" in caplog.text

    def test_a_scaled_checkpoint_continues_its_run_and_gets_a_gain(self, make_job, tmp_path, kind):
        _, weights, _ = resumed(make_job, tmp_path, "scaled", kind)
        np.testing.assert_allclose(weights, with_the_gain_from_step_6(make_job, tmp_path / "new"), rtol=1e-9)
        assert weights != pytest.approx(by_hand(make_job, [1] * 18, sync_every=6), rel=1e-3)

    def test_the_setting_turns_it_on(self, make_job, tmp_path, kind):
        machines, _, on_servers = resumed(make_job, tmp_path, "unscaled", kind, auto_scale=True)
        assert machines == 3 and on_servers

    def test_the_setting_turns_it_off(self, make_job, tmp_path, kind):
        assert resumed(make_job, tmp_path, "scaled", kind, auto_scale=False)[0] == 1


@pytest.mark.parametrize(
    "settings",
    [{"outer_momentum": 0.5}, {"outer_merge": "mean"}, {"compression_params": {"type": "topk"}}, {"auto_scale": 2}],
    ids=str,
)
def test_contradicting_settings_are_refused(settings):
    with pytest.raises(ParameterError, match="auto_scale"):
        LocalSteps(torch.nn.Linear(1, 1), kvstore="device", optimizer=(), **{"auto_scale": True} | settings)


def test_all_workers_need_the_same_setting(make_job):
    errors = make_job(2, 1).errors(lambda store: Regression(store, auto_scale=(None, False)[store.rank], **AUTO))
    assert all(isinstance(error, MismatchError) and "auto_scale" in str(error) for error in errors)
