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


@pytest.mark.real_clock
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
        place = "The model is only where your command has saved it, on the machines that trained"
        assert command.finish().endswith(f"gradkv: the job has succeeded. {place}\n")


@pytest.mark.parametrize("options", ["--local-steps --max-workers 3 --max-restarts 1", "--max-workers 3"])
def test_a_second_stage_is_refused_on_both_machines(commands, options):
    stage = shlex.join([sys.executable, "-c", TAKES_PART])
    script = ["sh", "-c", f"{stage} && {stage}"]
    launcher = commands.start_launcher(f"-n 2 --remote-workers 1 --host 127.0.0.1 {options}".split(), script)
    for command in (commands.start_joiner(launcher.token, script), launcher):
        assert "Launch each stage" in command.finish(1)
        assert not re.search(CONFUSING, command.printed.partition("Traceback")[2])


def test_quoted_commands_run_on_both_machines(commands):
    quoted = [shlex.join([sys.executable, "-c", TAKES_PART])]
    launcher = commands.start_launcher(["-n", "2", "--remote-workers", "1", "--host", "127.0.0.1"], quoted)
    commands.start_joiner(launcher.token, quoted).finish()
    assert launcher.finish().endswith("gradkv: the job has succeeded\n")


SECOND_STORE = """
import sys, kvstore
def again():
    try:
        kvstore.create(sys.argv[1])
    except kvstore.JoinError as error:
        print(error)
kv = kvstore.create(sys.argv[1])
again()
kv.barrier()
kv.close()
if sys.argv[2:]:
    again()
"""


@pytest.mark.parametrize(
    ("options", "arguments"),
    [("", "dist_sync after-close"), ("--min-workers 1", "dist_sync"), ("--gossip", "dist_gossip")],
)
def test_a_second_store_is_refused_with_the_cause_and_the_first_works(commands, options, arguments):
    name, *after_close = arguments.split()
    command = [sys.executable, "-c", SECOND_STORE, name, *after_close]
    printed = commands.start_launcher(["-n", "1", *options.split()], command).finish()
    assert f"this process already has a {name!r} store, as worker 0" in printed
    assert ("until it closed its store" in printed) == bool(after_close)


def test_a_module_that_servers_cannot_import_ends_the_job_without_waiting_for_the_workers(commands):
    options = ["-n", "1", "--import", "absent.py", "--timeout", "1h"]
    printed = commands.start_launcher(options, [sys.executable, "-c", TAKES_PART]).finish(2)
    assert "--import absent.py: there is no file" in printed
    assert "server 0 exited with code 2 before the job had started" in printed


OWN_CODEC = """
import kvstore
from kvstore.compression import codec, registry
from kvstore.compression.codecs.none import NoneCodec
class Params(codec.Params, frozen=True, tag="mine"): pass
class Mine(NoneCodec): params_type = Params
registry.register("mine", Mine)
kvstore.create("dist_sync").set_gradient_compression("mine")
"""


def test_a_forgotten_import_is_named(commands):
    printed = commands.start_launcher(["-n", "1"], [sys.executable, "-c", OWN_CODEC]).finish(1)
    assert re.search("unknown compression type 'mine'.*--import MODULE", printed)


@pytest.mark.real_clock
def test_a_scheduler_that_was_started_by_hand_exits_after_the_others_have_given_up(commands):
    job = ["-n", "2", "-s", "1", "--root-uri", "127.0.0.1"]
    timeouts = {"KVSTORE_JOIN_TIMEOUT": "1", "KVSTORE_HEARTBEAT": "0.2"}
    scheduler = commands.start(*GRADKV, "scheduler", *job, "--port", "0", **timeouts)
    port = scheduler.expect(r"listens at tcp://127.0.0.1:(\d+)")[1]
    commands.start(*GRADKV, "server", *job, "--root-port", port, **timeouts).finish(1)
    assert re.search(r"\(0 of 2 workers registered; missing: workers 0.*none came back within 1 s", scheduler.finish(1))


FAILS = """
import sys, numpy as np, kvstore
kv = kvstore.create("dist_sync")
weights = {"w": np.zeros(4, np.float32)}
local = kvstore.LocalSteps(kv, weights, sync_every=2, compression_params=None)
assert kv.rank or sys.argv[1] != "first step", "out of memory"
while local.steps < 4:
    local.step(weights)
local.finish(weights)
raise OSError("the disk is full")
"""


@pytest.mark.parametrize(
    ("moment", "cause", "verdict"),
    [
        ("first step", "worker 0 ended before the first round", "a worker that the job needs has failed"),
        ("saving", "the disk is full", "the training has finished, but the scripts have failed after it"),
    ],
)
def test_an_elastic_job_whose_scripts_fail_ends_without_a_timeout(commands, moment, cause, verdict):
    script = [sys.executable, "-c", FAILS, moment]
    options = "-n 2 --remote-workers 1 --max-workers 3 --host 127.0.0.1 --timeout 1h"
    launcher = commands.start_launcher(options.split(), script)
    joiner = commands.start_joiner(launcher.token, script)
    assert launcher.wait() > 0 and verdict in launcher.printed
    assert joiner.wait() > 0 and cause in joiner.printed
