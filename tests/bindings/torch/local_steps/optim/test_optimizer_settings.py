"""A resume changes no setting of the optimizer that the script has not changed, and all machines have the same."""

import re

import pytest

from kvstore.checkpoint.finished import mark_finished
from kvstore.checkpoint.periodic import latest_whole, named, resume_text
from kvstore.errors import CheckpointError, MismatchError, ParameterError
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.checkpoint.serialize import other_optimizer, serialize  # noqa: E402
from kvstore.bindings.torch.local_steps.optim.hooks import Action, _Hooked  # noqa: E402
from tests.whole_job import other_package  # noqa: E402

pytestmark = pytest.mark.slow

STEPS = 40


class Script:
    """`seen` has the rate and beta1 after each optimizer step, by the step count before it."""

    def __init__(self, store, rate=0.01, kind=torch.optim.AdamW, steps=STEPS):
        torch.manual_seed(0)
        self.net, self.seen = torch.nn.Linear(2, 2), {}
        self.optimizer = kind(self.net.parameters(), lr=rate, weight_decay=0.0)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.95)
        self.local = LocalSteps(self.net, kvstore=store, optimizer=self.optimizer, sync_every=4, auto_scale=True)
        data = torch.utils.data.DataLoader(torch.ones(64, 2))
        self.loader = self.local.share_data(data, steps=steps, scheduler=self.scheduler)

    def train(self, until=None):
        for batch in self.loader:
            self.net(batch).sum().backward()
            self.optimizer.step()
            [group] = self.optimizer.param_groups
            self.seen[self.local.steps] = group["lr"], group["betas"][0]
            self.local.step()
            self.scheduler.step()  # so a checkpoint copies it again, within the next optimizer step
            if self.local.steps == until:
                wait_for_snapshot(self.local.kvstore)
                return self
        self.local.finish()
        return self

    def assert_settings(self, rate):
        assert self.seen and list(self.seen.values()) == [(pytest.approx(rate * 0.95**step), 0.9) for step in self.seen]


@pytest.fixture
def job(make_job, tmp_path):
    def start(workers=2, is_named=False):
        resume = resume_text(latest_whole(tmp_path)) if list(tmp_path.glob("round-*")) else ""
        return make_job(
            workers, 1, checkpoint_dir=str(tmp_path), checkpoint_every=1, resume=named(resume) if is_named else resume
        )

    return start


def test_two_resumes_change_nothing(job):
    for until in (10, 22, None):
        for script in job().parallel(lambda store, until=until: Script(store).train(until)):
            script.assert_settings(0.01)
    assert min(script.seen) > 12


def scale_before_copying(hooked, optimizer, *arguments):
    hooked.scaler.before_update(optimizer, arguments)
    if late_changes := hooked.observers.get(Action.LATE_CHANGES):
        late_changes.before_step(optimizer)


@pytest.mark.parametrize("resumes", [0, 1])
@pytest.mark.costly
def test_the_scaled_values_in_a_checkpoint_of_0_6_0_are_repaired(job, monkeypatch, resumes):
    """That release let later hooks see them. Its own resumes then moved them into the optimizer's entry."""
    with monkeypatch.context() as old:
        old.setattr(_Hooked, "inner_pre_hook", scale_before_copying)
        old.setattr("kvstore.bindings.torch.checkpoint.serialize.optimizer_in", lambda stateful: None)
        old.setattr("kvstore.bindings.torch.checkpoint.registered._scaled_settings", lambda group: {})
        old.setattr("kvstore.bindings.torch.local_steps.optim.optimizer_settings._is_power", lambda *_: False)
        for until in (10, 22)[: resumes + 1]:
            script, _ = job().parallel(lambda store, until=until: Script(store).train(until))
        assert script.seen[until - 1][1] == pytest.approx(0.81 if resumes else 0.9)
    for script in job().parallel(lambda store: Script(store).train()):
        script.assert_settings(0.01)


def test_the_scripts_new_rate_applies_on_all_machines_if_the_checkpoint_is_named(job, caplog):
    caplog.set_level("DEBUG", "kvstore")
    job().parallel(lambda store: Script(store).train(10))
    for until in (22, None):
        for script in job(3, is_named=until == 22).parallel(
            lambda store, until=until: Script(store, 0.03).train(until)
        ):
            script.assert_settings(0.03)
    assert "differs between machines" not in caplog.text


def test_the_scripts_new_rate_outlasts_a_scheduler_that_is_registered_last(job):
    """The Trainer registers in this order."""

    def train(store, rate, until):
        net = torch.nn.Linear(2, 2)
        optimizer = torch.optim.AdamW(net.parameters(), lr=rate)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5)
        local = LocalSteps(net, kvstore=store, optimizer=optimizer, sync_every=4)
        local.register_state(optimizer)
        loader = local.share_data(torch.utils.data.DataLoader(torch.ones(64, 2)), steps=until)
        local.register_state(scheduler)
        for batch in loader:
            net(batch).sum().backward()
            optimizer.step()
            scheduler.step()
            local.step()
            wait_for_snapshot(store)
        local.finish()
        return optimizer.param_groups[0]["lr"]

    job(1).parallel(lambda store: train(store, 0.02, 12))
    assert job(1, is_named=True).parallel(lambda store: train(store, 0.06, 20)) == [0.03]


def test_the_saved_rate_holds_on_a_new_machine_too(job, caplog, monkeypatch):
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    caplog.set_level("DEBUG", "kvstore")
    job().parallel(lambda store: Script(store).train(10))
    for script in job(3).parallel(lambda store: Script(store, rate=0.03).train()):
        script.assert_settings(0.01)
    assert caplog.text.count("takes the settings of the job's checkpoint: lr=0.01 in place of 0.03") == 1
    assert "differs between machines" not in caplog.text


def test_an_intended_difference_stays_and_is_named(job, caplog, monkeypatch):
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    caplog.set_level("DEBUG", "kvstore")
    for until in (14, None):
        scripts = job().parallel(lambda store, until=until: Script(store, rate=0.01 * (1 + store.rank)).train(until))
        scripts[0].assert_settings(0.01)
        scripts[1].assert_settings(0.02)
    assert "the learning rate differs between machines: in step 8, worker 1 has" in caplog.text


@pytest.mark.parametrize("kind", [other_package.AdamW, torch.optim.NAdam])
def test_another_optimizer_starts_without_state_and_with_its_own_rate(job, caplog, kind):
    job().parallel(lambda store: Script(store).train(10))
    for error in job().errors(lambda store: Script(store, 0.03, kind)):
        assert isinstance(error, CheckpointError) and "--resume" in str(error)
    caplog.set_level("INFO", "kvstore")
    for script in job(is_named=True).parallel(lambda store: Script(store, 0.03, kind).train()):
        script.assert_settings(0.03)
        assert min(script.seen) > 0
    assert "which starts without state: the checkpoint of round" in caplog.text
    assert "contains the state of torch.AdamW" in caplog.text


def test_state_of_0_6_0_is_told_from_that_of_bitsandbytes(monkeypatch):
    bitsandbytes = pytest.importorskip("bitsandbytes", reason="pip install '.[test-8bit]' in a clone")
    monkeypatch.setattr("kvstore.bindings.torch.checkpoint.serialize.kind_of", lambda optimizer: "")
    weights = torch.nn.Parameter(torch.ones(8))
    weights.grad = torch.ones(8)
    optimizers = [torch.optim.AdamW([weights]), bitsandbytes.optim.AdamW([weights])]
    for saving in optimizers:
        saving.step()
        old = serialize(saving).tobytes().replace(b'"optimizer"', b'"unrelated"')
        for loading in optimizers:
            assert other_optimizer(loading, old) == (None if loading is saving else "another optimizer")


def test_a_finished_job_refuses_other_settings_unless_its_checkpoint_is_named(job, tmp_path, caplog):
    job(1).parallel(lambda store: Script(store).train(STEPS - 2))
    mark_finished(tmp_path, [latest_whole(tmp_path).job])
    [error] = job(1).errors(lambda store: Script(store, rate=0.03).train())
    assert isinstance(error, MismatchError) and re.search("lr=0.03, not 0.01.*That training has finished", str(error))
    [extended] = job(1, is_named=True).parallel(lambda store: Script(store, rate=0.03, steps=2 * STEPS).train())
    extended.assert_settings(0.03)


def test_a_loss_that_rises_is_reported_and_a_wrong_one_is_refused(make_job, caplog):
    def train(store):
        script = Script(store, steps=80)
        with pytest.raises(ParameterError, match=r"loss.*one element"):
            script.local.record_loss(torch.ones(2))
        for _ in script.loader:
            script.local.record_loss(torch.tensor(1.0 + max(script.local.steps - 40, 0) / 40, requires_grad=True))
            script.local.step()
        script.local.finish()

    make_job(2).parallel(train)
    assert len(re.findall(r"the training loss ends at 1.88\d, well above its best, 1 after", caplog.text)) == 1
