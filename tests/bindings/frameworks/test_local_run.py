"""`LocalTraining.start` and the `LocalRun` that it returns, with a framework that does nothing itself."""

import pytest

from kvstore.checkpoint.start import Origin
from kvstore.errors import ConfigError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.frameworks.local_training import LocalTraining  # noqa: E402
from tests.bindings.frameworks.bare import BareFramework  # noqa: E402

pytestmark = pytest.mark.slow


class Recording(BareFramework):
    """Records the calls of the set-up, and raises in the one that is named `refusing`."""

    def __init__(self, refusing=None):
        super().__init__(torch.nn.Linear(1, 1))
        self.calls, self.refusing = [], refusing

    def record(self, call):
        self.calls.append(call)
        if call == self.refusing:
            raise ConfigError(f"refused in {call}")

    def prepare(self, run):
        self.record("prepare")

    def share_data(self, run):
        self.record("share_data")

    def resume(self, run, saved_state):
        assert saved_state == {}
        self.record("resume")


@pytest.fixture
def training(make_job):
    return LocalTraining({"kvstore": make_job().stores[0], "sync_every": 2, "compression_params": None})


def test_a_run_is_set_up_in_order_and_closes_the_one_before(training):
    framework = Recording()
    first = training.start(framework)
    assert framework.calls == ["prepare", "share_data", "resume"]
    assert (first.origin, first.is_open) == (Origin.SCRIPT, True)

    second = training.start(Recording())
    assert (first.is_open, second.is_open) == (False, True)


@pytest.mark.parametrize("call", ["prepare", "share_data", "resume"])
def test_a_refused_run_is_reported_to_the_job_and_another_may_follow(training, call):
    with pytest.raises(ConfigError, match=f"refused in {call}"):
        training.start(Recording(refusing=call))
    assert training.settings.kvstore.participation.raised_at is not None
    assert training.start(Recording()).is_open


@pytest.mark.parametrize("change", [lambda run: run.handle.step(), lambda run: run.mark_unfinished()])
def test_a_run_is_unfinished_from_a_change_until_it_finishes(training, change):
    run = training.start(Recording())
    assert not run.is_unfinished
    change(run)
    assert run.is_unfinished
    run.finish()
    assert not run.is_unfinished


def test_a_single_process_has_no_run(caplog):
    framework = Recording()
    assert LocalTraining({}).start(framework) is None
    assert framework.calls == [] and "single process" in caplog.text


def test_a_run_is_published_before_its_set_up_runs_the_scripts_code(training):
    framework = Recording()
    run = training.start(framework, framework.calls.append)
    assert framework.calls == [run, "prepare", "share_data", "resume"]
