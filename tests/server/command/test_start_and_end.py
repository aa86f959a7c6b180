"""With real processes: a slow start, a script's second stage, and the last lines on both machines."""

from __future__ import annotations

import os
import re
import shlex
import sys

import pytest
from click.testing import CliRunner

from kvstore.server.cli import cli
from tests.launched import GRADKV, Commands

pytestmark = pytest.mark.slow

TAKES_PART = "import kvstore; kv = kvstore.create('dist_sync'); kv.barrier(); kv.close()"
CONFUSING = r"lost|restart|replace|for a joiner|waiting for workers|firewall|succeeded|server 0"


@pytest.fixture
def commands():
    with Commands() as commands:
        yield commands


def test_a_worker_waits_beyond_the_join_timeout_for_a_command_that_is_starting(commands, tmp_path):
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    program = f"import os; os.environ['DMLC_WORKER_ID'] == '1' and open('{gate}').read(); {TAKES_PART}"
    launcher = commands.start_launcher(["-n", "2"], [sys.executable, "-c", program], KVSTORE_JOIN_TIMEOUT="2")
    launcher.expect("waiting to join the job: the command of worker 1 is still starting")  # after 3 s
    gate.write_text("")
    assert launcher.finish().endswith("gradkv: the job has succeeded\n")


def test_the_first_hint_of_status_works_and_both_machines_report_success(commands):
    launcher, token = commands.launch("--host 127.0.0.1 --local-steps", TAKES_PART)
    hint = re.search(r"^  gradkv join TOKEN -- gradkv (\w+)$", CliRunner().invoke(cli, ["status"]).stderr, re.M)
    commands.start_joiner(token, [*GRADKV, hint[1]]).finish()
    for command in (commands.join("", token, TAKES_PART), launcher):
        assert command.finish().endswith("gradkv: the job has succeeded\n")


@pytest.mark.parametrize("options", ["--local-steps --max-workers 3 --max-restarts 1", "--max-workers 3"])
def test_a_second_stage_is_refused_on_both_machines(commands, options):
    stage = shlex.join([sys.executable, "-c", TAKES_PART])
    script = ["sh", "-c", f"{stage} && {stage}"]
    launcher = commands.start_launcher(f"-n 2 --remote-workers 1 --host 127.0.0.1 {options}".split(), script)
    for command in (commands.start_joiner(launcher.token, script), launcher):
        assert "Launch each stage" in command.finish(1)
        assert not re.search(CONFUSING, command.printed.partition("Traceback")[2])
