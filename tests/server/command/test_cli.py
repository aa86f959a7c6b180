"""The command: options become settings, errors become one readable message and an exit code."""

from __future__ import annotations

import json
import logging
import os
import re
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import click
import pytest
from click.testing import CliRunner, Result

from kvstore import __version__
from kvstore.checkpoint.format import Checkpoint, write_checkpoint
from kvstore.checkpoint.periodic import PeriodicCheckpoint, write_part
from kvstore.config import ENVIRONMENT, MAX_POSITIVE_SETTING, Config, TransportName
from kvstore.errors import KVStoreError
from kvstore.launchers.resume import find_starting_point
from kvstore.server import cli as cli_module
from kvstore.server.cli import cli
from kvstore.server.launch.plan import LaunchPlan
from kvstore.shared_types import Role

pytestmark = pytest.mark.fresh_processes

JOB = {"DMLC_PS_ROOT_URI": "127.0.0.1", "DMLC_PS_ROOT_PORT": "4711", "DMLC_NUM_WORKER": "2", "DMLC_NUM_SERVER": "1"}


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ENVIRONMENT.values():
        monkeypatch.delenv(variable, raising=False)


def run(*arguments: str, **environment: str) -> Result:
    return CliRunner().invoke(cli, arguments, env=environment)


def clean(result: Result, code: int) -> str:
    """The one message of a failed command, without a traceback."""
    assert result.exit_code == code, (result.output, result.exception)
    assert isinstance(result.exception, SystemExit)
    assert "Traceback" not in result.output
    return result.stderr


@pytest.fixture
def ran(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """What would have run: (Config, ready fd), (Config, imports); both end with code 7."""
    found: list[Any] = []

    def record(config: Config, more: object = None, *others: object) -> int:
        found.append((config, more))
        return 7

    for name in ("_run_scheduler", "_run_server"):
        monkeypatch.setattr(cli_module, name, record)
    return found


@pytest.fixture
def planned(monkeypatch: pytest.MonkeyPatch) -> list[LaunchPlan]:
    """The plan that would have been launched."""
    found: list[LaunchPlan] = []

    def record(plan: LaunchPlan, **_: object) -> int:
        found.append(plan)
        return 7

    monkeypatch.setattr("kvstore.server.launch.supervisor.supervise", record)
    return found


# --- roles ------------------------------------------------------------------------------------------------------------


def test_without_command_the_role_is_read_from_the_environment(ran: list[Any]) -> None:
    assert run(DMLC_ROLE="scheduler", **JOB).exit_code == 7
    assert run(DMLC_ROLE="server", **JOB).exit_code == 7
    assert [(config.role, config.root_port, more) for config, more in ran] == [
        (Role.SCHEDULER, 4711, None),
        (Role.SERVER, 4711, ()),
    ]


@pytest.mark.parametrize("role", ["scheduler", "server"])
def test_missing_settings_are_named_by_flags_that_the_command_has(role, ran):
    text = clean(run(role), 2)
    assert "keyword" not in text and "DMLC_NUM_WORKER" in text
    assert run(role, *(word for flag in re.findall(r"  (--[a-z-]+)", text) for word in (flag, "1"))).exit_code == 7


@pytest.mark.parametrize("role", ["", "worker"])
def test_without_command_and_role_there_is_help(role: str, ran: list[Any]) -> None:
    result = run(DMLC_ROLE=role)
    assert result.exit_code == 2
    assert "Usage: gradkv" in result.stderr or "Usage: cli" in result.stderr
    assert ran == []


def test_unknown_role() -> None:
    assert clean(run(DMLC_ROLE="wroker"), 2) == ("gradkv: DMLC_ROLE is 'wroker'; allowed: scheduler, server, worker\n")


def test_options_of_a_server(ran: list[Any]) -> None:
    options = "-n 3 --servers 2 --root-uri 10.0.0.1 --root-port 9000 --host 0.0.0.0 --port 9100-9110 --interface eth1"
    more = "--insecure --transport tcp --timeout 2.5 --log info --import mine --import yours"
    assert run("server", *options.split(), *more.split()).exit_code == 7
    ((config, imports),) = ran
    assert config == Config(
        role=Role.SERVER, num_workers=3, num_servers=2, root_uri="10.0.0.1", root_port=9000, bind_host="0.0.0.0",
        port="9100-9110", interface="eth1", insecure=True, transport=TransportName.TCP, timeout=2.5, log="info",
    )  # fmt: skip
    assert imports == ("mine", "yours")


def test_options_win_over_the_environment(ran: list[Any]) -> None:
    run("server", "--root-port", "1", KVSTORE_INSECURE="1", **JOB)
    ((config, _),) = ran
    assert (config.root_port, config.num_workers, config.insecure) == (1, 2, True)


def test_scheduler_takes_its_port_by_either_name(ran: list[Any]) -> None:
    for option in ("--port", "--root-port"):
        run("scheduler", "-n", "1", "-s", "1", option, "9000", "--ready-fd", "5")
    assert [(c.role, c.root_uri, c.root_port, fd) for c, fd in ran] == [(Role.SCHEDULER, "127.0.0.1", 9000, 5)] * 2


def test_missing_settings_are_all_named() -> None:
    text = clean(run("server"), 2)
    assert all(variable in text for variable in JOB) and "gradkv launch" in text


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("server", "--root-port", "x"), "DMLC_PS_ROOT_PORT"),
        (("server", "-n", "0"), "DMLC_NUM_WORKER"),
        (("server", "--timeout", "-1"), "KVSTORE_TIMEOUT"),
        (("server", "--transport", "pigeon"), "KVSTORE_TRANSPORT"),
        (("scheduler", "--root-port", "70000"), "DMLC_PS_ROOT_PORT"),
        (("launch", "-n", "1", "--log", "loud", "true"), "KVSTORE_LOG"),
        (("launch", "-n", "1", "--timeout", "soon", "true"), "KVSTORE_TIMEOUT"),
        (("launch", "-n", "0", "true"), "workers is 0"),
        (("launch", "-n", "1", "no-such-command"), "'no-such-command' was not found"),
        (("launch", "-n", "1", "--env", "NO_SUCH_VARIABLE", "true"), "NO_SUCH_VARIABLE"),
        (("launch", "-n", "1"), "launch -n 2 -s 1 -- python train.py"),
        (("status", "--root-port", "1"), "DMLC_PS_ROOT_URI"),
        (("nonsense",), "No such command"),
    ],
)
def test_wrong_settings(arguments: tuple[str, ...], text: str) -> None:
    environment = {} if arguments[0] == "status" else JOB
    assert text in clean(run(*arguments, **environment), 2)


@pytest.mark.parametrize(
    ("error", "code", "text"),
    [
        (KVStoreError("it broke"), 1, "gradkv: it broke\n"),
        (ZeroDivisionError("no"), 1, "gradkv: ZeroDivisionError: no (set KVSTORE_LOG=debug for a traceback)\n"),
        (KeyboardInterrupt(), 130, "gradkv: interrupted\n"),
    ],
)
def test_errors_are_one_line(monkeypatch: pytest.MonkeyPatch, error: BaseException, code: int, text: str) -> None:
    def fail(*_: object) -> int:
        raise error

    monkeypatch.setattr(cli_module, "_run_server", fail)
    assert clean(run("server", **JOB), code) == text


# --- launch -----------------------------------------------------------------------------------------------------------


def test_launch_options(planned: list[LaunchPlan]) -> None:
    options = "-n 3 -s 2 --host localhost --port 9000 --grace 1.5 --no-prefix --import mine --interface lo"
    variables = ["--env", "A=x y", "--env", "HERE", "--worker-env", "B=1", "--server-env", "C=2"]
    settings = "--insecure --timeout 7 --transport ipc --log info"
    command = [sys.executable, "a.py", "--lr", "0.1", "-n", "5", "two words", "*"]
    result = run("launch", *options.split(), *variables, *settings.split(), "--", *command, HERE="here")
    assert result.exit_code == 7, result.output
    (plan,) = planned
    assert (plan.workers, plan.servers, plan.host, plan.port) == (3, 2, "localhost", 9000)
    assert (plan.grace, plan.prefixed, plan.imports, list(plan.command)) == (1.5, False, ("mine",), command)
    assert (plan.worker_env, plan.server_env) == ({"B": "1"}, {"C": "2"})
    assert plan.env == {
        "A": "x y", "HERE": "here", "DMLC_INTERFACE": "lo", "KVSTORE_INSECURE": "1", "KVSTORE_TIMEOUT": "7",
        "KVSTORE_TRANSPORT": "ipc", "KVSTORE_LOG": "info", "KVSTORE_GRACE": "1.5",
    }  # fmt: skip


def test_a_launch_with_remote_workers_listens_for_them(
    planned: list[LaunchPlan], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a secret of its own, unless the user has set one or wants none."""
    monkeypatch.setattr("kvstore.network.addresses.outward_host", lambda config: {"eth7": "10.7.0.1"}[config.interface])
    start = ["launch", "-n", "2", "--remote-workers", "1", "--interface", "eth7"]
    for options in ([], ["--host", "10.0.0.1"], ["--insecure"], ["--env", "KVSTORE_SECRET=chosen by the user"]):
        run(*start, *options, sys.executable)
    run(*start, sys.executable, KVSTORE_SECRET="inherited by all processes")
    assert [plan.public.host for plan in planned] == ["10.7.0.1", "10.0.0.1", *["10.7.0.1"] * 3]
    first, second, *others = (plan.env.get("KVSTORE_SECRET") for plan in planned)
    assert first and second and first != second and len(first) > 20
    assert others == [None, "chosen by the user", None]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--host 127.0.0.2 --port 9091", ("127.0.0.2", 9091, "127.0.0.2", 9091)),
        ("--host 203.0.113.7:9091", ("203.0.113.7", 9091, "", 9091)),
        ("--host [2001:db8::7]:40122 --port 9091", ("2001:db8::7", 40122, "", 9091)),
        ("--host 203.0.113.7:80 --env KVSTORE_BIND_HOST=127.0.0.2", ("203.0.113.7", 80, "127.0.0.2", 80)),
        ("--host 0.0.0.0:80 --env DMLC_NODE_HOST=203.0.113.7", ("203.0.113.7", 80, "0.0.0.0", 80)),
        ("--port 9091 --env DMLC_NODE_HOST=203.0.113.7", ("203.0.113.7", 9091, "", 9091)),
    ],
)
def test_what_remote_workers_dial_and_where_launch_listens(planned, options, expected):
    run("launch", "-n", "2", "--remote-workers", "1", *options.split(), sys.executable)
    ((host, public),) = [(plan.host, plan.public) for plan in planned]
    assert (host, (public.host, public.dialed_port, public.listen_host, public.listen_port)) == ("127.0.0.1", expected)


def test_a_port_in_the_host_of_a_local_job(planned):
    run("launch", "-n", "1", "--host", "localhost:9091", sys.executable)
    assert [(plan.host, plan.port) for plan in planned] == [("localhost", 9091)]
    result = run("launch", "-n", "1", "--host", "localhost:9091", "--port", "80", sys.executable)
    assert "a mapped port needs --remote-workers" in clean(result, 2)


def test_calls_outlast_the_outages_that_a_job_with_remote_workers_survives(planned):
    start = ["launch", "-n", "2", "--remote-workers", "1", "--host", "127.0.0.1"]
    results = [
        run(*start, sys.executable),
        run(*start, sys.executable, KVSTORE_DEAD_AFTER="5min"),
        run(*start, "--timeout", "60", sys.executable, KVSTORE_DEAD_AFTER="5min"),
    ]
    assert [plan.env.get("KVSTORE_TIMEOUT") for plan in planned] == [None, "600.0", "60"]
    assert ["raise --timeout" in result.stderr for result in results] == [False, False, True]


def test_a_launch_within_a_job_does_not_inherit_its_remote_workers(planned):
    run("launch", "-n", "2", sys.executable, KVSTORE_JOB="outer", KVSTORE_REMOTE_WORKERS="1")
    assert [plan.remote_workers for plan in planned] == [0]


def test_the_dashboard_is_on_unless_turned_off(planned: list[LaunchPlan]) -> None:
    run("launch", "-n", "1", sys.executable)
    run("launch", "-n", "1", "--dashboard", "off", sys.executable, KVSTORE_DASHBOARD="9000")
    assert "KVSTORE_DASHBOARD" in clean(run("launch", "-n", "1", "--dashboard", "http", sys.executable), 2)
    assert [plan.dashboard for plan in planned] == [0, None]


@pytest.mark.parametrize("option", ["--env", "--worker-env", "--server-env"])
def test_a_wrong_number_of_threads_is_refused_before_the_start(planned: list[LaunchPlan], option: str) -> None:
    refused = clean(run("launch", "-n", "1", option, "KVSTORE_THREADS=two", sys.executable), 2)
    assert "KVSTORE_THREADS='two'" in refused and not planned


def test_a_dashboard_port_in_use_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        assert f"127.0.0.1:{port}" in clean(run("launch", "-n", "1", "--dashboard", port, sys.executable), 2)


@pytest.mark.parametrize(
    ("flag", "value"),
    [
        ("--dashboard", "9000"),
        ("--remote-workers", "1"),
        ("--max-restarts", "2"),
        ("--checkpoint-dir", "."),
        ("--checkpoint-every", "7"),
        ("--resume", "."),
        ("--import", "mine"),
        ("--min-workers", "1"),
    ],
)
def test_a_flag_and_its_variable_mean_the_same(flag, value, planned, tmp_path) -> None:
    start = ["launch", "-n", "2", "--insecure", "--host", "127.0.0.1"]
    start += [] if value == "." else ["--checkpoint-dir", str(tmp_path)]
    run(*start, sys.executable)
    run(*start, flag, value, sys.executable)
    run(*start, sys.executable, **{f"KVSTORE_{flag[2:].upper().replace('-', '_')}": value})
    default, by_flag, by_variable = (replace(plan, job="") for plan in planned)
    assert by_flag == by_variable != default


@pytest.mark.parametrize("separator", [[], ["--"]])
def test_an_unknown_flag_is_not_taken_for_the_command(planned, separator) -> None:
    refused = clean(run("launch", "-n", "1", "--snapshot-dir", "saved", *separator, sys.executable), 2)
    assert "No such option" in refused and "--snapshot-dir" in refused and not planned


@pytest.mark.parametrize(
    "command",
    [
        "launch -n 1 true",
        "scheduler -n 1 -s 1 --root-port 0",
        "server -n 1 -s 1 --root-uri 127.0.0.1 --root-port {port}",
        "join 127.0.0.1:{port} -- true",
    ],
)
def test_a_snapshot_variable_stops_each_command(command, planned, ran) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        words = command.format(port=listener.getsockname()[1]).split()
        refused = clean(run(*words, KVSTORE_SNAPSHOT_DIR="saved", KVSTORE_JOIN_TIMEOUT="1"), 2)
    assert "rename it to KVSTORE_CHECKPOINT_DIR" in refused and not planned and not ran


@pytest.mark.parametrize("option", ["--env", "--worker-env", "--server-env"])
def test_a_snapshot_variable_in_an_option_is_refused_before_the_start(planned, option) -> None:
    refused = clean(run("launch", "-n", "1", option, "KVSTORE_SNAPSHOT_EVERY=5", sys.executable), 2)
    assert "rename it to KVSTORE_CHECKPOINT_EVERY" in refused and not planned


def test_checkpoint_options_that_would_do_nothing_are_refused() -> None:
    assert "--resume is for jobs with servers" in clean(
        run("launch", "-n", "2", "--gossip", "--resume", "a", "true"), 2
    )
    assert "needs a --checkpoint-dir" in clean(run("launch", "-n", "2", "--checkpoint-every", "5", "true"), 2)


@pytest.mark.parametrize(("code", "kept"), [(0, False), (130, False), (1, True)])
def test_temporary_checkpoints_are_kept_only_after_a_failure(code, kept, tmp_path, monkeypatch) -> None:
    def job(plan: LaunchPlan, **_: object) -> int:
        write_part(PeriodicCheckpoint(Path(plan.checkpoint_dir), 100, "00000000", 1), 0, [], {}, {})
        return code

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("kvstore.server.launch.supervisor.supervise", job)
    result = run("launch", "-n", "1", "--max-restarts", "1", "true")
    hints = [f"gradkv: --resume {path} resumes from round 100\n" for path in tmp_path.iterdir()]
    assert (result.exit_code, len(hints), result.stderr) == (code, kept, "".join(hints))


@pytest.mark.parametrize("code", [1, 143])
@pytest.mark.parametrize(("damaged", "expected"), [("nothing", 2), ("worker-0", 1), ("server-0-of-1", 1)])
def test_the_closing_line_names_the_round_that_a_resume_takes(damaged, expected, code, tmp_path, monkeypatch) -> None:
    for number in (1, 2):
        checkpoint = PeriodicCheckpoint(tmp_path, number, "00000000", 1)
        write_part(checkpoint, 0, [], {}, {})
        write_checkpoint(checkpoint.worker_file(0), Checkpoint())
    for file in tmp_path.glob(f"round-2.*.{damaged}"):
        file.write_bytes(file.read_bytes()[:-1])
    monkeypatch.setattr("kvstore.server.launch.supervisor.supervise", lambda plan, **_: code)
    result = run("launch", "-n", "1", "--checkpoint-dir", str(tmp_path), "true")
    assert result.stderr.endswith(f"resumes from round {expected}\n")
    assert f"of round {expected} " in find_starting_point(str(tmp_path), "").description


def test_a_server_started_by_hand_refuses_the_checkpoints_of_another_job(tmp_path: Path) -> None:
    write_part(PeriodicCheckpoint(tmp_path, 100, "00000000", 1), 0, [], {}, {})
    assert "holds a checkpoint of round 100" in clean(run("server", **JOB, KVSTORE_CHECKPOINT_DIR=str(tmp_path)), 2)


def test_a_launch_that_may_start_again_leaves_no_folder(
    planned: list[LaunchPlan], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert "was not found" in clean(run("launch", "-n", "1", "--max-restarts", "1", "no-such-command"), 2)
    assert not planned and not list(tmp_path.iterdir())
    assert run("launch", "-n", "1", "--max-restarts", "1", sys.executable).exit_code == 7
    assert Path(planned[0].checkpoint_dir).parent == tmp_path and not list(tmp_path.iterdir())


def test_launch_needs_no_dashes_before_the_command(planned: list[LaunchPlan]) -> None:
    run("launch", "-n", "1", sys.executable, "-n", "--help", DMLC_ROLE="nonsense of an outer job")
    assert planned[0].command == (sys.executable, "-n", "--help")
    assert (planned[0].servers, planned[0].port, planned[0].env) == (1, 0, {})


def test_survivors_may_take_as_long_as_an_operation_to_save(planned: list[LaunchPlan]) -> None:
    run("launch", "-n", "1", sys.executable)
    run("launch", "-n", "1", "--timeout", "300", sys.executable)
    assert [plan.grace for plan in planned] == [60.0, 300.0]


def test_launch_grants_the_time_in_which_a_dead_scheduler_is_noticed(planned: list[LaunchPlan]) -> None:
    run("launch", "-n", "1", sys.executable)
    run("launch", "-n", "1", "--env", "KVSTORE_DEAD_AFTER=3", sys.executable, KVSTORE_HEARTBEAT="0.5")
    assert [plan.notice for plan in planned] == [32.0, 4.0]


# --- tools ------------------------------------------------------------------------------------------------------------


def test_codecs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    result = run("codecs")
    assert result.exit_code == 0 and "2bit" in result.output and "threshold" in result.output
    assert "no_such_module" in clean(run("codecs", "--import", "no_such_module"), 2)


def test_the_version_is_told() -> None:
    assert run("--version").output == f"gradkv, version {__version__}\n"


def test_the_help_lists_the_public_commands() -> None:
    assert sorted(name for name, command in cli.commands.items() if not command.hidden) == [
        *("bench-codec", "check", "codecs", "doctor", "export", "join", "launch", "plan", "scheduler", "server"),
        *("simulate-gossip", "status"),
    ]


@pytest.mark.parametrize("name", cli.commands)
def test_no_summary_is_cut_off_and_every_option_has_help(name: str) -> None:
    command = cli.commands[name]
    summary = (command.help or "").partition("\n")[0]
    overview = CliRunner().invoke(cli, ["--help"], terminal_width=78).output  # click's width in 80 columns
    assert summary.endswith(".") and (command.hidden or f" {summary}\n" in overview)
    assert [option.name for option in command.params if isinstance(option, click.Option) and not option.help] == []

    result = run(name, "--help")
    assert result.exit_code == 0
    assert re.findall(r"^  [A-Z]+(?:\.\.\.)?$", result.output, re.MULTILINE) == [], "an argument is listed as an option"


def test_the_help_of_launch_lists_each_option_once_and_the_everyday_ones_first() -> None:
    output = run("launch", "--help").output
    listed = re.findall(r"^  (?:-\w, )?(--[\w-]+)", output.partition("Everyday options:")[2], re.MULTILINE)
    options = [option for option in cli.commands["launch"].params if isinstance(option, click.Option)]
    assert sorted(listed) == sorted(["--help", *(option.opts[-1] for option in options if not option.hidden)])
    assert listed[:5] == ["--workers", "--remote-workers", "--max-workers", "--host", "--checkpoint-dir"]
    assert listed[-2:] == ["--gossip", "--help"] and "Starting workers over ssh:" in output


@pytest.mark.slow
def test_help_launcher_and_scheduler_load_nothing_heavy() -> None:
    code = (
        "import sys; from kvstore.server.cli import cli; cli(['launch', '--help'], standalone_mode=False);"
        "import kvstore.server.launch.launch;"
        "loaded = sys.modules.keys() & {'zmq', 'numba', 'rich', 'safetensors'};"
        "loaded |= sys.modules.keys() & {'kvstore.store', 'kvstore.server.launch.ssh.workers'};"
        "import kvstore.server.scheduler.run;"
        "print(sorted(loaded | sys.modules.keys() & {'numpy'}))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "[]"


@pytest.fixture
def scheduler() -> Iterator[tuple[str, str]]:
    """Host and port of a running scheduler of 1 worker and 1 server, which have not come."""
    command = [sys.executable, "-m", "kvstore.server", "scheduler", "-n", "1", "-s", "1", "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line.startswith("scheduler listens at tcp://127.0.0.1:")
        yield "127.0.0.1", line.strip().rpartition(":")[2]
        process.terminate()
        assert process.wait(20) == 143


@pytest.mark.slow
def test_status_and_check_of_a_real_scheduler(scheduler: tuple[str, str]) -> None:
    host, port = scheduler
    shown = run("status", "--root-uri", host, "--root-port", port)
    assert shown.exit_code == 0 and "1 server " in shown.output and "missing" in shown.output
    found = json.loads(run("status", "--json", DMLC_PS_ROOT_URI=host, DMLC_PS_ROOT_PORT=port).output)
    assert found["scheduler"]["num_workers"] == 1
    checked = run("check", "--root-uri", host, "--root-port", port)
    assert checked.exit_code == 1
    assert [line[:16] for line in checked.output.splitlines() if line[0] != " "] == [
        "ok   scheduler: ", "FAIL server 0: h", "FAIL worker 0: h",
    ]  # fmt: skip


@pytest.mark.parametrize("command", ["status", "check"])
def test_which_job_is_asked_for(command: str) -> None:
    message = clean(run(command), 2)
    assert all(word in message for word in ("--root-uri", "--root-port", "DMLC_PS_ROOT_URI", "scheduler at"))


def test_status_without_scheduler() -> None:
    text = clean(run("status", "--root-uri", "127.0.0.1", "--root-port", "1", "--timeout", "0.2"), 1)
    assert "no answer from tcp://127.0.0.1:1 within 0.2 s" in text


@pytest.mark.slow
def test_occupied_port_is_named(scheduler: tuple[str, str]) -> None:
    command = [sys.executable, "-m", "kvstore.server", "launch", "-n", "1", "--port", scheduler[1], "--", "true"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False, env=dict(os.environ))
    assert done.returncode == 2
    assert scheduler[1] in done.stderr and "Traceback" not in done.stderr
    last = done.stderr.splitlines()[-1]
    assert last == "gradkv: scheduler exited with code 2 before the job had started"


def test_debug_logging_lets_an_unexpected_error_through(monkeypatch, caplog):
    defect = RuntimeError("a defect")
    monkeypatch.setattr(cli_module, "_run_server", mock.Mock(side_effect=defect))
    caplog.set_level(logging.DEBUG)
    assert run("server", **JOB).exception is defect


def test_ctrl_c_outside_a_command_exits_with_130(monkeypatch):
    monkeypatch.setattr(cli_module, "cli", mock.Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(SystemExit, match="130"):
        cli_module.main()


@pytest.mark.slow
def test_a_scheduler_without_a_launcher_serves_its_own_dashboard():
    variables = os.environ | JOB | {"KVSTORE_DASHBOARD": "0", "DMLC_PS_ROOT_URI": "127.0.0.1", "DMLC_PS_ROOT_PORT": "0"}
    command = [sys.executable, "-m", "kvstore.server", "scheduler"]
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as scheduler:
        try:
            url = next(line for line in scheduler.stdout if line.startswith("dashboard at ")).split()[-1]
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as page:
                assert b"<title>" in page.read()
        finally:
            scheduler.kill()


def test_the_grace_period_may_be_infinite(planned):
    run("launch", "-n", "1", "--grace", "inf", "true")
    assert planned[0].grace == MAX_POSITIVE_SETTING


def test_hosts_that_get_no_worker_are_named(planned):
    result = run("launch", "-n", "1", "-H", "localhost,spare", "--ssh-command", "false", "true")
    assert "-n 1 leaves no worker for spare" in result.stderr
    assert planned[0].remote_workers == 0


@pytest.mark.parametrize("words", [[], *([name] for name in cli.commands), ["join", "TOKEN"]], ids=" ".join)
def test_short_help_option(words: list[str]) -> None:
    result = run(*words, "-h")
    assert (result.exit_code, result.output) == (0, run(*words[:1], "--help").output)


@pytest.mark.parametrize(
    ("given", "command"),
    [
        (["sh train.py -h"], ("sh", "train.py", "-h")),
        (["sh -c 'a | b' --lr=1", "c d"], ("sh", "-c", "a | b", "--lr=1", "c d")),
        (["sh", "a b", "-h"], ("sh", "a b", "-h")),
        (["my tools/run", "a"], ("my tools/run", "a")),
    ],
)
def test_a_quoted_command_is_split(planned, given, command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("my tools").mkdir()
    Path("my tools/run").touch(0o755)
    assert run("launch", "-n", "1", *given).exit_code == 7
    assert planned[0].command == command


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ("train.py --lr 1", "did you mean `python train.py --lr 1`?"),
        ("/absent/python train.py", "omit the quotes"),
        ("cd a && sh b", "-- sh -c 'cd a && sh b'"),
        ("A=1 sh b", "-- sh -c 'A=1 sh b'"),
        ('sh "$HOME/b"', "needs a shell"),
        ("sh 'b", "No closing quotation"),
    ],
)
def test_a_quoted_command_that_cannot_run_gets_the_right_advice(given: str, advice: str) -> None:
    assert advice in clean(run("launch", "-n", "1", given), 2)


def test_codecs_says_that_a_store_has_none_by_default() -> None:
    assert "A store compresses nothing until you set a codec" in " ".join(run("codecs").output.split())


@pytest.mark.slow
def test_an_interrupt_in_a_finalizer_prints_no_traceback() -> None:
    program = """
import atexit, signal
from kvstore.server.cli import main
atexit.register(signal.default_int_handler, signal.SIGINT, None)
atexit.register(int, "another error")
main()
"""
    errors = subprocess.run([sys.executable, "-c", program, "--version"], capture_output=True, text=True).stderr
    assert "another error" in errors and "KeyboardInterrupt" not in errors
