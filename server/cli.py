"""The `gradkv` command, also named `kvstore-server`, and its subcommands that run a job.

Each subcommand reads its options and calls one function. Slow imports are inside the subcommands, so that help appears
at once. The subcommands that inspect a job or measure something are in `cli_tools.py`.

The exit code is 0 on success, 1 after a failure, 2 for invalid options or settings, and 128 + n after signal n.
`launch` exits with the code of the first process that failed.
"""

from __future__ import annotations

import getpass
import logging
import os
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from kvstore import __version__
from kvstore.config import (
    ENVIRONMENT,
    LEVELS,
    REQUIRED,
    REQUIRED_FOR_GOSSIP,
    Config,
    environment_of,
    read_config,
    role_in,
)
from kvstore.errors import ConfigError, KVStoreError
from kvstore.server.cli_tools import COMMANDS, IMPORTS, ROOT, Amount, set_up_log, together
from kvstore.server.process import imports_without_gc
from kvstore.server.tables import command_name, remark
from kvstore.shared_types import Role
from kvstore.units import SECONDS

INTERRUPTED = 130
"""The exit code after Ctrl-C: 128 plus the number of SIGINT."""
SETTINGS = {"max_content_width": 80, "help_option_names": ["-h", "--help"]}
BEFORE_COMMAND = {**SETTINGS, "allow_interspersed_args": False}
"""Click's settings for `launch` and `join`: options after the first argument belong to the user's command."""
TOKEN = "KVSTORE_TOKEN"
"""The environment variable from which `gradkv join -` reads the token."""
PORT = click.IntRange(0, 65535)
LAUNCH_GROUPS = {
    "Everyday options": (
        "--workers",
        "--remote-workers",
        "--max-workers",
        "--host",
        "--checkpoint-dir",
        "--gpus-per-worker",
        "--servers",
        "--local-steps",
        "--local-steps-option",
    ),
    "Checkpoints and failures": (
        "--resume",
        "--checkpoint-every",
        "--max-restarts",
        "--min-workers",
        "--timeout",
        "--grace",
    ),
    "Starting workers over ssh": ("--hosts", "--hostfile", "--ssh-command", "--remote-python", "--remote-dir"),
    "Network": ("--port", "--interface", "--transport", "--insecure"),
    "Environment": ("--env", "--worker-env", "--server-env", "--import"),
    "Output": ("--dashboard", "--log", "--no-prefix", "--no-token"),
}
"""The headings of `gradkv launch --help`, each with its options."""


class GroupedCommand(click.Command):
    """A click command whose help lists its options under headings.

    `groups` maps each heading to the long names of its options, in display order. All remaining options are listed
    under "Other options".
    """

    def __init__(self, *args: Any, groups: Mapping[str, Sequence[str]], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.groups = groups

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the help's options in one section per heading. Arguments and hidden options are omitted."""
        # Collect each option's row of the help, by the option's longest name.
        records = {}
        for parameter in self.get_params(ctx):
            record = parameter.get_help_record(ctx)
            if record is not None and isinstance(parameter, click.Option):
                records[max(parameter.opts, key=len)] = record

        # Each heading takes its rows out of `records`, which leaves the other options.
        sections = {heading: [records.pop(name) for name in names] for heading, names in self.groups.items()}
        sections["Other options"] = list(records.values())

        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl(rows)


class ErrorReportingGroup(click.Group):
    """A group of commands that turns every error into one readable message and an exit code."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand, print any error to stderr, and exit with the code that the subcommand returns.

        A `ConfigError` exits with 2, Ctrl-C with 130, and any other exception with 1. Click's own exceptions propagate,
        and so do unexpected ones if debug logging is on.
        """
        try:
            message = ""
            exit_code = super().invoke(ctx) or 0
        except ConfigError as error:
            message = str(error)
            exit_code = 2
        except KVStoreError as error:
            message = str(error)
            exit_code = 1
        except click.ClickException, click.exceptions.Exit, click.Abort:
            raise
        except KeyboardInterrupt:
            message = "interrupted"
            exit_code = INTERRUPTED
        except Exception as error:
            if logging.getLogger().isEnabledFor(logging.DEBUG):
                raise
            message = f"{type(error).__name__}: {error} (set KVSTORE_LOG=debug for a traceback)"
            exit_code = 1

        if message:
            click.echo(remark(message), err=True)
        ctx.exit(exit_code)


# These options are named after the fields of `Config`, which validates the values. An option that is not given is None,
# and the setting is then read from the environment.
_MEMBER = together(
    click.option(
        "-n", "--workers", "num_workers", metavar="N", help="Number of workers in the job; required [DMLC_NUM_WORKER]."
    ),
    click.option(
        "-s",
        "--servers",
        "num_servers",
        metavar="N",
        help="Number of parameter servers in the job; required, except in a gossip job [DMLC_NUM_SERVER].",
    ),
    ROOT,
    click.option(
        "--host",
        "bind_host",
        metavar="HOST",
        help="Address to listen on [KVSTORE_BIND_HOST].  [default: the address at which other processes reach this "
        "one]",
    ),
    click.option(
        "--interface",
        metavar="NAME",
        help="Network interface through which other machines reach this one, such as eth0 [DMLC_INTERFACE].  [default: "
        "chosen automatically]",
    ),
)
_TUNING = together(
    click.option(
        "--insecure",
        is_flag=True,
        default=None,
        help="Accept connections from other machines without a shared secret (KVSTORE_SECRET), so that anyone can "
        "connect [KVSTORE_INSECURE].",
    ),
    click.option(
        "--transport",
        metavar="auto|tcp|ipc",
        help="Transport between processes on the same machine; auto uses ipc [KVSTORE_TRANSPORT].  [default: auto]",
    ),
    click.option(
        "--timeout",
        metavar="DURATION",
        help="Time after which a push, pull or other operation fails if no transfer makes progress, such as 90s or "
        "5min [KVSTORE_TIMEOUT].  [default: 60s]",
    ),
    click.option("--log", metavar="LEVEL", help=f"Log level: {', '.join(LEVELS)} [KVSTORE_LOG].  [default: warning]"),
)
_READY_FD = click.option(
    "--ready-fd",
    type=int,
    hidden=True,
    help="File descriptor to which the process writes its endpoint once it listens. The launcher sets it.",
)
_GPUS = click.option(
    "--gpus-per-worker",
    type=click.IntRange(0),
    default=0,
    metavar="N",
    help="Give each worker N GPUs of its own, numbered from cuda:0.  [default: all GPUs are visible]",
)
_SSH = together(
    click.option(
        "-H",
        "--hosts",
        multiple=True,
        metavar="[USER@]HOST[:SLOTS],...",
        help="Start the workers on these hosts over ssh, up to SLOTS on each; localhost needs no ssh.",
    ),
    click.option("--hostfile", metavar="FILE", help="Read the hosts from FILE, one per line: HOST [slots=N]."),
    click.option(
        "--ssh-command",
        metavar="COMMAND",
        help="Command that connects to the hosts, with its options, such as 'ssh -p 2222'.  [default: ssh]",
    ),
    click.option(
        "--remote-python",
        metavar="PATH",
        help="Python interpreter on the hosts, with gradkv installed.  [default: the same path as on this machine]",
    ),
    click.option(
        "--remote-dir",
        metavar="DIR",
        help="Working directory on the hosts.  [default: the same path as on this machine]",
    ),
)


@click.group(cls=ErrorReportingGroup, invoke_without_command=True, context_settings=SETTINGS)
@click.version_option(__version__, prog_name=command_name())
@click.pass_context
def cli(ctx: click.Context) -> int:
    """Launch and monitor distributed training with gradient compression.

    \b
    gradkv launch -n 2 -s 1 -- python train.py

    A job has workers that run your script, parameter servers that aggregate the workers' updates, and a scheduler that
    tracks them all. `gradkv COMMAND --help` describes a command. There, a name in brackets, such as [KVSTORE_LOG], is
    the environment variable that sets the same option.

    Without a command, gradkv runs a scheduler or a server, as DMLC_ROLE says. With DMLC_NUM_SERVER=0, the scheduler
    coordinates a gossip job, in which pairs of workers average their weights.

    \b
    For tab completion, add this to ~/.bashrc (for zsh, use zsh_source):
    eval "$(_GRADKV_COMPLETE=bash_source gradkv)"
    """
    if ctx.invoked_subcommand is not None:
        return 0

    # Without a subcommand, `DMLC_ROLE` says which process to run. A worker is the user's script, so it gets the help.
    role = role_in(os.environ)
    if role in ("", Role.WORKER):
        click.echo(ctx.get_help(), err=True)
        return 2
    if role not in tuple(Role):
        raise ConfigError(f"DMLC_ROLE is {role!r}; allowed: {', '.join(Role)}")

    if role == Role.SERVER:
        return _run_server(read_config(), ())

    # A job without servers is a gossip job.
    gossip = os.environ.get(ENVIRONMENT["num_servers"], "").strip() == "0"
    return _run_scheduler(read_config(required=REQUIRED_FOR_GOSSIP if gossip else REQUIRED))


@cli.command()
@_MEMBER
@click.option("--port", metavar="PORT", help="Port to listen on, 0 for any; the same as --root-port.")
@_TUNING
@click.option(
    "--gossip",
    is_flag=True,
    help="Coordinate a gossip job, in which pairs of workers average their weights without servers.",
)
@click.option(
    "--journal",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="With --gossip, record the job's state in FILE, so that a restarted scheduler can resume the job.",
)
@click.option(
    "--dashboard",
    metavar="PORT|off",
    help="Port of the web dashboard and of Prometheus' /metrics, on localhost [KVSTORE_DASHBOARD].  [default: off]",
)
@_READY_FD
def scheduler(port: str | None, gossip: bool, journal: Path | None, ready_fd: int | None, **settings: Any) -> int:
    """Run the scheduler, which tracks a job's processes.

    Workers and servers connect to the scheduler to find each other. `gradkv launch` starts it for you, so use this
    command only to start a job's processes by hand. --root-uri defaults to 127.0.0.1.
    """
    settings["root_port"] = settings["root_port"] or port
    settings["root_uri"] = settings["root_uri"] or os.environ.get("DMLC_PS_ROOT_URI") or "127.0.0.1"
    if gossip:
        settings["num_servers"] = 0
    elif journal is not None:
        raise ConfigError("--journal requires --gossip")

    config = read_config(role=Role.SCHEDULER, required=REQUIRED_FOR_GOSSIP if gossip else REQUIRED, **settings)
    return _run_scheduler(config, ready_fd, journal)


@cli.command()
@_MEMBER
@click.option(
    "--port",
    metavar="PORT|FIRST-LAST",
    help="Port or port range to listen on, such as 9100-9110 [KVSTORE_PORT].  [default: any free port]",
)
@_TUNING
@IMPORTS
@_READY_FD
def server(imports: tuple[str, ...], ready_fd: int | None, **settings: Any) -> int:
    """Run a parameter server, which aggregates gradients.

    The server connects to the scheduler at --root-uri and --root-port. `gradkv launch` starts servers for you, so use
    this command only to start a job's processes by hand.
    """
    return _run_server(read_config(role=Role.SERVER, **settings), imports, ready_fd)


@cli.command(cls=GroupedCommand, groups=LAUNCH_GROUPS, context_settings=BEFORE_COMMAND)
@click.option(
    "-n",
    "--workers",
    type=int,
    metavar="N",
    help="Number of workers, each of which runs COMMAND. Required, except with --hosts or --hostfile, where the "
    "default is one worker per slot.",
)
@_SSH
@click.option(
    "--remote-workers",
    metavar="N",
    help="How many of the -n workers you start on other machines, with the `gradkv join` command that launch "
    "prints [KVSTORE_REMOTE_WORKERS].  [default: 0]",
)
@_GPUS
@click.option(
    "-s",
    "--servers",
    type=int,
    metavar="N",
    help="Number of parameter servers, all on this machine.  [default: 1; a gossip job has none]",
)
@click.option(
    "--local-steps",
    is_flag=True,
    help="Make the Hugging Face Trainer in COMMAND use local steps (DiLoCo): workers divide the data, and "
    "synchronize only every few optimizer steps.",
)
@click.option(
    "--local-steps-option",
    multiple=True,
    metavar="NAME=VALUE",
    help="Keyword argument for the LocalStepsCallback that --local-steps adds to the Trainer, such as "
    "sync_every=50 or auto_scale=false; repeatable.",
)
@click.option(
    "--gossip",
    is_flag=True,
    help="Run a gossip job, in which pairs of workers average their weights without servers. COMMAND must call "
    "kvstore.create('dist_gossip').",
)
@click.option(
    "--host",
    metavar="HOST[:PORT]",
    help="Address at which other machines reach this one. Behind NAT (a router, a cloud or a container), give the "
    "public address and the port that is forwarded to --port. With --hosts, workers then connect directly "
    "instead of through ssh.  [default: 127.0.0.1; with --remote-workers, the address of the default route]",
)
@click.option(
    "--port",
    type=PORT,
    default=0,
    metavar="PORT",
    help="TCP port to listen on. It is the only port that remote workers need to reach.  [default: the port in "
    "--host, else any free port]",
)
@click.option(
    "--interface",
    metavar="NAME",
    help="Network interface through which other machines reach this one, such as eth0 [DMLC_INTERFACE].  [default: "
    "chosen automatically]",
)
@_TUNING
@IMPORTS
@click.option(
    "-x",
    "--env",
    multiple=True,
    metavar="NAME[=VALUE]",
    help="Set an environment variable for all processes of the job; NAME alone passes on its current value. "
    "Repeatable.",
)
@click.option("--worker-env", multiple=True, metavar="NAME[=VALUE]", help="Like --env, but only for workers.")
@click.option("--server-env", multiple=True, metavar="NAME[=VALUE]", help="Like --env, but only for servers.")
@click.option(
    "--grace",
    type=Amount(SECONDS, "duration"),
    help="Time that workers get to save and exit after a signal or a failure, such as 30s or 2min [KVSTORE_GRACE].  "
    "[default: twice --timeout after a signal, --timeout after a failure]",
)
@click.option(
    "--min-workers",
    metavar="N",
    help="Continue without failed workers while at least N are left [KVSTORE_MIN_WORKERS].  "
    "[default: a failure ends the job; 1 with --max-restarts or --max-workers]",
)
@click.option(
    "--max-workers",
    metavar="N",
    help="Make the job elastic: it starts with -n workers, and others may join (with `gradkv join`) and leave, up "
    "to N workers at a time. Needs --local-steps, or a script that uses local steps [KVSTORE_MAX_WORKERS].  "
    "[default: not elastic]",
)
@click.option(
    "--max-restarts",
    metavar="N",
    help="Recover from up to N failures. A failed worker or scheduler is replaced; after a failed server, the job "
    "restarts from its last checkpoint [KVSTORE_MAX_RESTARTS].  [default: 0]",
)
@click.option(
    "--checkpoint-dir",
    metavar="DIR",
    help="Write periodic checkpoints to DIR in the background. If DIR already holds a checkpoint, resume from it "
    "[KVSTORE_CHECKPOINT_DIR].",
)
@click.option(
    "--checkpoint-every",
    metavar="N",
    help="Write a checkpoint every N rounds. A round is one synchronization of the workers "
    "[KVSTORE_CHECKPOINT_EVERY].  [default: every 2 s to 15 min, depending on the model's size]",
)
@click.option(
    "--resume",
    metavar="PATH",
    help="Resume from a file saved by kv.save, or from the last checkpoint in a directory; fail if there is none. "
    "The script may have other initial weights or data than that checkpoint, which is never deleted. New checkpoints "
    "go to that directory too, unless --checkpoint-dir is given [KVSTORE_RESUME].",
)
@click.option(
    "--dashboard",
    metavar="PORT|off",
    help="Port of the web dashboard and of Prometheus' /metrics, on localhost [KVSTORE_DASHBOARD].  [default: any "
    "free port]",
)
@click.option(
    "--no-token",
    is_flag=True,
    help="Keep the job's secret out of logs: print the join command with this machine's address instead of the "
    "token. All machines then need the same KVSTORE_SECRET.",
)
@click.option("--no-prefix", is_flag=True, help="Do not prefix output lines with the process name.")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="COMMAND...")
def launch(**options: Any) -> int:
    """Run a whole job, on this machine or over ssh.

    Starts a scheduler, servers, and workers that run COMMAND:

    \b
    gradkv launch -n 4 -s 2 -- python train.py
    gradkv launch -H localhost:2,b:2 -- python train.py
    gradkv launch --local-steps -n 1 --max-workers 8 -- trl sft --config a.yaml

    Exits with the code of the first process that failed, and leaves nothing running. With --min-workers or
    --max-restarts, and in a gossip job, training continues without failed workers. A failed worker of `gradkv join`
    affects the exit code only if it makes a local process fail, or if no worker succeeds. With --max-workers, the exit
    code is 0 if the training finished.
    """
    with imports_without_gc():
        from kvstore.server.launch.launch import launch as run

    _guard_against_log_file_errors()
    return run(options)


@cli.command(context_settings=BEFORE_COMMAND)
@_GPUS
@click.option(
    "--address",
    metavar="HOST[:PORT]",
    help="Connect here instead of the address in the token, for example to the local end of `ssh -L`.",
)
@click.option(
    "--proxy",
    metavar="URL",
    help="Connect through a SOCKS5 proxy, given as socks5://[USER:PASSWORD@]HOST:PORT [KVSTORE_PROXY].",
)
@click.option(
    "--no-local-checkpoints",
    is_flag=True,
    help="With local steps, keep no copy of the job's checkpoints on this machine. It then cannot take over the "
    "job if the first machine is lost [KVSTORE_LOCAL_CHECKPOINTS=0].",
)
@click.argument("token")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="COMMAND...")
def join(
    token: str,
    command: tuple[str, ...],
    gpus_per_worker: int,
    address: str | None,
    proxy: str | None,
    no_local_checkpoints: bool,
) -> int:
    """Run COMMAND as a remote worker of a job.

    TOKEN holds the job's address and secret. `gradkv launch` prints it on the job's first machine, if given
    --remote-workers or --max-workers.

    \b
    gradkv join TOKEN -- python train.py
    gradkv join TOKEN -- gradkv status
    gradkv join --address 127.0.0.1:9091 TOKEN -- python train.py

    If the job has --max-restarts, COMMAND is restarted when it fails, and when the whole job restarts. If the job has a
    fixed port and --checkpoint-dir, COMMAND is also restarted after a reboot of the first machine. In a job with
    --max-workers, Ctrl-C makes this worker leave at once. With local steps, this machine keeps checkpoints in
    KVSTORE_STATE_DIR, and can take over the job if the first machine is lost.

    If all machines have the same KVSTORE_SECRET, the first machine's address can replace the token. `join` then waits
    for that machine to come up, for 15 minutes or KVSTORE_JOIN_TIMEOUT:

    \b
    gradkv join 203.0.113.7:9091 -- python train.py

    Anyone with the token can read and modify the job, and other users of this machine may see it in the process list.
    Pass - instead to read it from KVSTORE_TOKEN or, if that is not set, from standard input:

    \b
    gradkv join - -- python train.py < token.txt
    """
    from kvstore.server.launch.command import hint_for, split_command
    from kvstore.server.launch.remote.token import read_token

    # Click passes everything after the token on as the command, so catch a request for help or a misplaced option.
    if command[:1] in (("-h",), ("--help",)):
        click.echo(click.get_current_context().get_help())
        return 0
    join_options = ("--address", "--proxy", "--gpus-per-worker", "--no-local-checkpoints")
    if command and command[0].partition("=")[0] in join_options:
        raise ConfigError(
            f"options go before the token: gradkv join {command[0].partition('=')[0]} ... TOKEN -- COMMAND"
        )

    if command[:1] == ("--",):
        command = command[1:]
    if not command:
        raise ConfigError("no command to run as a worker: gradkv join TOKEN -- python train.py")

    # Text that contains a token is never parsed as an address, because the error message would repeat the secret.
    is_address = ":" in token and not re.search(r"gradkv\d+_", token)
    job_settings = {} if is_address else read_token(_read_token() if token == "-" else token)

    command = split_command(command)
    if shutil.which(command[0]) is None:
        raise ConfigError(f"cannot run {command[0]!r}: not found, or not executable{hint_for(command)}")

    # Restart this process with the token in the environment, to remove it from the process list.
    if token != "-" and not is_address and token in sys.orig_argv:
        os.execve(
            sys.executable,
            [sys.executable, *("-" if word == token else word for word in sys.orig_argv[1:])],
            {**os.environ, TOKEN: token},
        )

    with imports_without_gc():
        from kvstore.server.launch.plan import joined_environment
        from kvstore.server.launch.remote.address import split_address

    # Collect the settings for reaching the job. `--address` comes last, so it overrides the other address.
    route_settings = environment_of(proxy=proxy)
    for text, name in ((token if is_address else None, "the first machine's address"), (address, "--address")):
        host, port = split_address(text, name) if text else (None, 0)
        route_settings |= environment_of(root_uri=host, root_port=port or None)

    # With only an address, get the job's token from the first machine.
    if is_address:
        from kvstore.server.launch.remote.fetch_token import fetch_token

        job_settings = read_token(fetch_token(joined_environment(route_settings, os.environ)))

    job_settings |= route_settings
    job_settings |= environment_of(local_checkpoints=False if no_local_checkpoints else None)
    environment = joined_environment(job_settings, os.environ)

    # `status` and `check` need only the job's environment, and must not take a worker's slot.
    if re.search(r"(kvstore[-.]server|gradkv) (status|check)\b", " ".join(command)):
        os.execvpe(command[0], command, environment)

    with imports_without_gc():
        from kvstore.server.launch.processes.gpus import find_gpus
        from kvstore.server.launch.remote.join import join as run

    _guard_against_log_file_errors()
    return run(command, environment, find_gpus(environment, gpus_per_worker), is_address)


for _command in COMMANDS:
    cli.add_command(_command)


def _run_scheduler(config: Config, ready_fd: int | None = None, journal: Path | None = None) -> int:
    """Run the scheduler and its dashboard in this process until the job ends, and return the exit code.

    It also sets up logging. The dashboard listens at the address that the supervisor has handed over, or else on the
    configured port, and is off without either.

    Args:
        config: The job's settings.
        ready_fd: The supervisor's pipe, which receives the scheduler's endpoint. If None, the endpoint is printed.
        journal: The file from which a restarted gossip coordinator resumes the job.
    """
    with imports_without_gc():
        from kvstore.server.observe.web import DASHBOARD_VARIABLE, DashboardAddress, Observer
        from kvstore.server.scheduler.run import run_scheduler

    def ready(endpoint: str) -> None:
        """Report the endpoint at which the scheduler listens: to the supervisor if there is one, else on stdout."""
        if ready_fd is None:
            click.echo(f"scheduler listens at {endpoint}")
        else:
            _tell_launcher(ready_fd, endpoint)

    _guard_against_log_file_errors()
    set_up_log(config)

    # The dashboard uses the address that the supervisor has handed over, or else the configured port.
    address = None
    if handed_over := os.environ.get(DASHBOARD_VARIABLE):
        address = DashboardAddress.inherited(handed_over)
    elif config.dashboard != "" and config.dashboard_port is not None:
        address = DashboardAddress.at(config.dashboard_port)
        click.echo(f"dashboard at {address.url}")

    # With local steps, the observer's lines are prefixed with this program's name.
    prefix = "gradkv: " if config.local_steps else ""
    observer = Observer(address, lambda line: click.echo(prefix + line, err=True))
    return run_scheduler(config, ready, journal, observer, is_supervised=ready_fd is not None)


def _tell_launcher(ready_fd: int | None, endpoint: str) -> None:
    """Write `endpoint` as one line to the supervisor's pipe `ready_fd`, and close it. Do nothing without a pipe."""
    if ready_fd is not None:
        with os.fdopen(ready_fd, "w") as pipe:
            pipe.write(f"{endpoint}\n")


def _run_server(config: Config, imports: tuple[str, ...], ready_fd: int | None = None) -> int:
    """Run a parameter server in this process until the job ends, and return the exit code.

    Raises `ConfigError` if the checkpoint directory holds a complete checkpoint, but `config.resume` is not set.

    Args:
        config: The job's settings.
        imports: Modules that register optimizers or codecs. If empty, `config.modules` is used.
        ready_fd: The supervisor's pipe, which receives the server's endpoint.
    """
    with imports_without_gc():
        from kvstore.server.shard.node import run_server

    _guard_against_log_file_errors()
    set_up_log(config)

    # A manually started job cannot resume, so refuse a directory that already holds a complete checkpoint.
    if config.checkpoint_dir and not config.resume and Path(config.checkpoint_dir).is_dir():
        from kvstore.checkpoint.periodic import complete, parts_in

        if checkpoints := complete(parts_in(Path(config.checkpoint_dir))):
            raise ConfigError(
                f"{config.checkpoint_dir} holds a checkpoint of round {checkpoints[-1].round}, and a job that is "
                "started manually cannot resume: use `gradkv launch`, torchrun, srun or Ray, or an empty directory"
            )

    return run_server(config, imports=imports or config.modules, ready=partial(_tell_launcher, ready_fd))


def _guard_against_log_file_errors() -> None:
    """Route stdout and stderr through pipes if they are files, so that a write error cannot end the job.

    The pipes last until the command ends. Only commands that run a job call this. The output of the others is their
    result, so they must fail if it is lost.
    """
    from kvstore.server.launch.processes.log_file import piped_log_files

    click.get_current_context().find_root().with_resource(piped_log_files())


def _read_token() -> str:
    """Return the join token from `KVSTORE_TOKEN`, or else from stdin, with a hidden prompt on a terminal.

    Without a terminal, all of stdin is read. The text is returned as it is, neither stripped nor parsed.
    """
    if TOKEN in os.environ:
        return os.environ[TOKEN]
    return getpass.getpass("token: ") if sys.stdin.isatty() else sys.stdin.read()


def _report_unless_interrupt(unraisable: sys.UnraisableHookArgs) -> None:
    """Report an unraisable exception as Python does, unless it is a `KeyboardInterrupt`.

    A SIGINT may reach an exiting process inside a finalizer, where Python would print a traceback.
    """
    if not issubclass(unraisable.exc_type, KeyboardInterrupt):
        sys.__unraisablehook__(unraisable)


def main() -> None:
    """Run the `gradkv` command line and exit with its code. This is the console script's entry point.

    It first installs a hook that hides a `KeyboardInterrupt` in finalizers, and opens the null device on any closed
    standard stream. Ctrl-C exits with 130.
    """
    sys.unraisablehook = _report_unless_interrupt

    # Fill any closed standard streams (descriptors 0 to 2, closed as by `<&-`) with the null device. Otherwise the next
    # file that is opened would take such a descriptor, and be lost to child processes.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(descriptor)

    try:
        cli(prog_name=command_name())
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
