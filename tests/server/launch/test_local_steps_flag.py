"""`launch --local-steps` outside the Trainer: its options, the workers' environment, and commands without a Trainer."""

import subprocess
import sys

import numpy as np
import pytest
from click.testing import CliRunner

from kvstore.errors import ConfigError
from kvstore.local_steps.launch_options import decode_options, encode_options
from kvstore.server.cli import cli
from kvstore.server.launch.plan import LaunchPlan, joined_environment
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.launch.remote.token import read_token, write_token
from kvstore.server.launch.restart_policy import NO_TRAINER
from kvstore.server.launch.supervision import Dismiss, JobPhase
from kvstore.shared_types import Role
from tests.kvstore.conftest import make_job
from tests.server.launch.remote.test_remote_ends import NOT_STARTED, W0, W1, remote_exit, supervised

__all__ = ["make_job"]


def plan(**fields):
    return LaunchPlan(**{"command": ("true",), "workers": 2, "servers": 1, "local_steps": "{}"} | fields)


def test_options_replace_the_automatic_defaults():
    assert decode_options(encode_options([])) == {"sync_every": "auto", "delay": "auto", "share_data": True}
    given = ["sync-every=50", "share_data=False", "outlier_factor=None", 'compression_params={"type":"auto","bits":4}']
    assert decode_options(encode_options(given)) == {
        "sync_every": 50,
        "delay": "auto",
        "share_data": False,
        "outlier_factor": None,
        "compression_params": {"type": "auto", "bits": 4},
    }


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("--local-steps-option delay=0", "needs --local-steps"),
        ("--local-steps --gossip", "omit --gossip"),
        ("--local-steps --local-steps-option balance", "write NAME=VALUE"),
        ("--local-steps --local-steps-option sync_evry=5", "closest first: sync_every"),
        ("--local-steps --local-steps-option sync_every=0", "an integer >= 1, or 'auto'"),
        ("--local-steps --local-steps-option delay=3", "'auto' or 0"),
        ("--local-steps --local-steps-option balance=maybe", "maybe"),
        ("--local-steps --local-steps-option fragments=0", "'fragments' is 0"),
        ("--local-steps --local-steps-option learning_rate=0.1", "no setting 'learning_rate'"),
        ("--local-steps --local-steps-option divide_accumulation=true --local-steps-option outer_lr=1", "outer_*"),
        ("--local-steps --local-steps-option round_deadline=soon", "soon"),
        ("--local-steps --local-steps-option compression_params={type:auto}", "single quotes"),
    ],
)
def test_bad_options_are_refused_before_anything_starts(options, text):
    result = CliRunner().invoke(cli, f"launch -n 1 {options} -- true")
    assert result.exit_code == 2 and text in result.output


@pytest.mark.parametrize("text", ["os", '{"kvstore":"device"}', '{"compression_params":{"type":"this:s"}}'])
def test_a_token_cannot_name_a_module_or_another_store(text):
    with pytest.raises(ConfigError):
        decode_options(text)
    assert "this" not in sys.modules


def test_a_joiner_gets_the_settings_from_the_token_and_the_code_from_its_own_installation():
    worker = plan(local_steps='{"delay":0}').environment(W0, 1, {"PYTHONPATH": "/launcher"})
    job = read_token(write_token(worker))
    joined = joined_environment(job, {"PYTHONPATH": "/joiner"})
    assert "PYTHONPATH" not in job and joined["KVSTORE_LOCAL_STEPS"] == '{"delay":0}'
    assert joined["PYTHONPATH"].endswith("/launch/site:/joiner")


def test_only_workers_under_the_flag_are_patched():
    inherited = {"KVSTORE_LOCAL_STEPS": "{}"}
    for environment in (
        plan(local_steps="").environment(W0, 1, inherited),
        joined_environment({}, inherited),
    ):
        assert not environment.keys() & {"PYTHONPATH", "KVSTORE_LOCAL_STEPS"}
    server = plan().environment(ProcessSlot(Role.SERVER, 0), 1, {})
    assert "PYTHONPATH" not in server and server["KVSTORE_LOCAL_STEPS"] == "{}", "it only words its remedies by it"


@pytest.mark.slow
def test_another_sitecustomize_runs_and_nothing_is_imported_early(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("answer = 42")
    code = "import sys, sitecustomize; print(sitecustomize.answer, 'kvstore' in sys.modules)"
    environment = plan().environment(W0, 1, {"PYTHONPATH": str(tmp_path)})
    assert subprocess.check_output([sys.executable, "-c", code], env=environment, text=True) == "42 False\n"


@pytest.mark.parametrize("fields", [{"workers": 1}, {"remote_workers": 1}, {"remote_workers": 1, "initial": 1}])
def test_a_command_without_a_trainer_fails_the_job(fields):
    supervision = supervised(plan(**fields))
    supervision.update_roster(NOT_STARTED)
    supervision.exited(Exit(W0, 0), 1.0)
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 1)
    assert supervision.closing_message == f"worker 0 exited {NO_TRAINER}"


def test_a_joiner_without_a_trainer_fails_alone():
    supervision, exit = supervised(plan(remote_workers=1)), remote_exit(W1, 0)
    supervision.update_roster(NOT_STARTED)
    assert Dismiss(exit, f"worker 1 exited {NO_TRAINER}", 1) in supervision.exited(exit, 1.0)
    assert supervision.phase is JobPhase.RUNNING


@pytest.mark.slow
def test_a_script_that_uses_the_store_without_a_trainer_is_refused(make_job):
    def start(store):
        with pytest.raises(ConfigError, match="launch it without --local-steps"):
            store.init("w", np.zeros(1, np.float32))

    make_job(1, local_steps="{}").parallel(start)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "level", "is_shown"),
    [("KeyboardInterrupt", "", False), ("KeyboardInterrupt", "debug", True), ("ValueError", "", True)],
)
def test_a_tool_prints_no_traceback_for_ctrl_c(error, level, is_shown):
    environment = plan().environment(W0, 1, {"KVSTORE_LOG": level})
    done = subprocess.run([sys.executable, "-c", f"raise {error}"], env=environment, capture_output=True, check=False)
    assert done.returncode != 0 and (b"Traceback" in done.stderr) == is_shown
