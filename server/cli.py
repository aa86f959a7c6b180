"""The command `kvstore-server`: reads options, makes a Config or a Plan, calls one function.

Exit codes: 0 well, 1 something failed, 2 wrong options or settings, 128 + n ended by signal n; `launch` passes on the
code of the first process that failed. Imports that take time stand in the commands, so that help appears at once.
"""

from __future__ import annotations

import contextlib
import getpass
import logging
import os
import re
import secrets
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from kvstore import __version__
from kvstore.config import ENVIRONMENT, LEVELS, REQUIRED, REQUIRED_FOR_GOSSIP, Config, environment_of, read_config
from kvstore.errors import ConfigError, KVStoreError
from kvstore.server.cli_tools import COMMANDS, IMPORTS, ROOT, set_up_log, together
from kvstore.server.tables import remark
from kvstore.terms import Role

INTERRUPTED = 130
SETTINGS = {"max_content_width": 80}
BEFORE_COMMAND = {**SETTINGS, "allow_interspersed_args": False}
"""Options after the first argument belong to the command that is to run."""
TOKEN = "KVSTORE_TOKEN"
PORT = click.IntRange(0, 65535)


class Commands(click.Group):
    """A group of commands that turns every error into one readable message and an exit code."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, which returns its exit code; see the module's text."""
        try:
            text, code = "", super().invoke(ctx) or 0
        except ConfigError as error:
            text, code = str(error), 2
        except KVStoreError as error:
            text, code = str(error), 1
        except (click.ClickException, click.exceptions.Exit, click.Abort):
            raise
        except KeyboardInterrupt:
            text, code = "interrupted", INTERRUPTED
        except Exception as error:
            if logging.getLogger().isEnabledFor(logging.DEBUG):
                raise
            text, code = f"{type(error).__name__}: {error} (KVSTORE_LOG=debug shows where)", 1
        if text:
            click.echo(remark(text), err=True)
        ctx.exit(code)


# Options carry the names of Config's fields; None leaves a setting to the environment. Config checks the values.
_MEMBER = together(
    click.option("-n", "--workers", "num_workers", metavar="N", help="Workers in the job [DMLC_NUM_WORKER]."),
    click.option("-s", "--servers", "num_servers", metavar="N", help="Servers in the job [DMLC_NUM_SERVER]."),
    ROOT,
    click.option("--host", "bind_host", metavar="HOST", help="Address to listen on [KVSTORE_BIND_HOST]."),
    click.option("--interface", metavar="NAME", help="Network interface to use [DMLC_INTERFACE]."),
)
_TUNING = together(
    click.option(
        "--insecure", is_flag=True, default=None, help="Let everybody in, without a secret [KVSTORE_INSECURE]."
    ),
    click.option("--transport", metavar="auto|tcp|ipc", help="Between processes of one host [KVSTORE_TRANSPORT]."),
    click.option("--timeout", metavar="SECONDS", help="Deadline of every operation [KVSTORE_TIMEOUT]."),
    click.option("--log", metavar="LEVEL", help=f"{', '.join(LEVELS)} [KVSTORE_LOG]."),
)
_GPUS = click.option(
    "--gpus-per-worker", type=click.IntRange(0), default=0, metavar="N",
    help="Each worker sees N GPUs of its own, as cuda:0 and up  [default: every worker sees all]",
)  # fmt: skip


@click.group(cls=Commands, invoke_without_command=True, context_settings=SETTINGS)
@click.version_option(__version__, prog_name="kvstore-server")
@click.pass_context
def cli(ctx: click.Context) -> int:
    """Run and watch jobs of the key-value store.

    \b
    kvstore-server launch -n 2 -s 1 -- python train.py

    Without a command, the role is read from DMLC_ROLE (scheduler or server). With no servers (DMLC_NUM_SERVER=0) the
    scheduler coordinates a gossip job.

    \b
    Completion by the tab key, in ~/.bashrc (in ~/.zshrc: zsh_source):
    eval "$(_KVSTORE_SERVER_COMPLETE=bash_source kvstore-server)"
    """
    if ctx.invoked_subcommand is not None:
        return 0
    role = os.environ.get("DMLC_ROLE", "")
    if role in ("", Role.WORKER):
        click.echo(ctx.get_help(), err=True)
        return 2
    if role not in tuple(Role):
        raise ConfigError(f"DMLC_ROLE is {role!r}; allowed are {', '.join(Role)}")
    if role == Role.SERVER:
        return _run_server(read_config(), ())
    gossip = os.environ.get(ENVIRONMENT["num_servers"]) == "0"
    return _run_scheduler(read_config(required=REQUIRED_FOR_GOSSIP if gossip else REQUIRED))


def _port_or_off(context: click.Context, option: click.Parameter, value: str) -> int | None:
    if value != "off" and not (value.isdecimal() and int(value) < 1 << 16):
        raise click.BadParameter(f"{value!r} is neither a port, 0 to 65535, nor off")
    return None if value == "off" else int(value)


@cli.command()
@_MEMBER
@click.option("--port", metavar="PORT", help="The same as --root-port: where this scheduler listens; 0 for any.")
@_TUNING
@click.option("--gossip", is_flag=True, help="Coordinate the workers of a gossip job, which has no servers.")
@click.option(
    "--journal", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
    help="With --gossip: keep here what a scheduler started again needs to go on with the job.",
)  # fmt: skip
@click.option(
    "--page", default="off", metavar="PORT|off", callback=_port_or_off, help="Show the job at this port of 127.0.0.1."
)
@click.option("--ready-fd", type=int, hidden=True, help="Write the endpoint to this descriptor when listening.")
def scheduler(
    port: str | None, gossip: bool, journal: Path | None, page: int | None, ready_fd: int | None, **settings: Any
) -> int:
    """Run the scheduler, which brings a job together."""
    settings["root_port"] = settings["root_port"] or port
    settings["root_uri"] = settings["root_uri"] or os.environ.get("DMLC_PS_ROOT_URI") or "127.0.0.1"
    if gossip:
        settings["num_servers"] = 0
    elif journal is not None:
        raise ConfigError("--journal is for gossip jobs: give --gossip too")
    config = read_config(role=Role.SCHEDULER, required=REQUIRED_FOR_GOSSIP if gossip else REQUIRED, **settings)
    return _run_scheduler(config, ready_fd, journal, page)


@cli.command()
@_MEMBER
@click.option("--port", metavar="PORT|FIRST-LAST", help="Port to listen on, the first free one [KVSTORE_PORT].")
@_TUNING
@IMPORTS
def server(imports: tuple[str, ...], **settings: Any) -> int:
    """Run a server, which holds values and sums gradients."""
    return _run_server(read_config(role=Role.SERVER, **settings), imports)


@cli.command(context_settings=BEFORE_COMMAND)
@click.option("-n", "--workers", type=int, required=True, help="How many workers run COMMAND.")
@click.option(
    "--elsewhere", type=click.IntRange(0), default=0, metavar="N",
    help="How many of them are started on other machines, by the command `join` that is printed.",
)  # fmt: skip
@_GPUS
@click.option("-s", "--servers", type=int, help="How many servers  [default: 1; a gossip job has none]")
@click.option("--gossip", is_flag=True, help="The workers exchange models with each other: create('dist_gossip').")
@click.option(
    "--host", help="Address of this machine the job uses  [default: 127.0.0.1, with --elsewhere the outward one]"
)
@click.option("--port", type=PORT, default=0, help="Of the scheduler; --elsewhere takes the next too  [default: any]")
@click.option("--interface", metavar="NAME", help="Network interface to use [DMLC_INTERFACE].")
@_TUNING
@IMPORTS
@click.option("--env", multiple=True, metavar="NAME[=VALUE]", help="Variable for all processes; repeatable.")
@click.option("--worker-env", multiple=True, metavar="NAME[=VALUE]", help="Variable for workers only.")
@click.option("--server-env", multiple=True, metavar="NAME[=VALUE]", help="Variable for servers only.")
@click.option(
    "--grace", type=click.FloatRange(0), metavar="SECONDS",
    help="What the others get to save and end after one failed or a signal came  [default: as --timeout]",
)  # fmt: skip
@click.option(
    "--min-workers", type=click.IntRange(0), default=0, metavar="N",
    help="Go on without workers that fail, while at least N are left  [default: the job ends, or 1 with --restarts]",
)  # fmt: skip
@click.option(
    "--restarts", type=click.IntRange(0), default=0, metavar="N",
    help="Replace workers that fail, and the scheduler, N times in all; workers that join late get the values of now. "
    "When a server dies, the whole job starts again from its last snapshot: one of the N too.",
)  # fmt: skip
@click.option("--snapshot-dir", metavar="DIR", help="The job writes its state there, while training goes on.")
@click.option(
    "--snapshot-every", type=click.IntRange(1), metavar="N",
    help="Rounds from one snapshot to the next  [default: every 2 to 30 s, by the size of the model]",
)  # fmt: skip
@click.option("--resume", metavar="DIR", help="Go on from the last snapshot in DIR, and write the next ones there.")
@click.option(
    "--page", default="0", metavar="PORT|off", callback=_port_or_off,
    help="Port of 127.0.0.1 where the job shows itself  [default: any free one]",
)  # fmt: skip
@click.option("--no-prefix", is_flag=True, help="Do not name the writer of every line of output.")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="COMMAND...")
def launch(**options: Any) -> int:
    """Run a whole job on this machine.

    It has a scheduler, servers, and workers that run COMMAND:

    \b
    kvstore-server launch -n 4 -s 2 -- python train.py

    Ends with the exit code of the first process that failed; leaves nothing running. With --min-workers or --restarts,
    and in a gossip job, the others go on without workers that failed. A worker that fails on another machine counts
    only if a process here fails for lack of it, or if no worker ends well.
    """
    from kvstore.network.addresses import outward_host
    from kvstore.server.launch.gpus import Gpus, find_gpus
    from kvstore.server.launch.launcher import launch as run
    from kvstore.server.launch.plan import SET_BY_LAUNCHER, Plan, variables
    from kvstore.server.observe.web import LOOPBACK, Address

    chosen = {name: options[name] for name in ("interface", "insecure", "transport", "timeout", "log")}
    env = {**environment_of(**chosen), **variables(options["env"], os.environ)}
    environment = {name: value for name, value in {**os.environ, **env}.items() if name not in SET_BY_LAUNCHER}
    config = read_config(environment, required=())  # wrong settings are told before anything runs
    set_up_log(config)
    elsewhere = options["elsewhere"]
    if elsewhere and not (config.secret or config.insecure):
        env[ENVIRONMENT["secret"]] = secrets.token_urlsafe(16)
    plan = Plan(
        command=options["command"], workers=options["workers"], gossip=options["gossip"], elsewhere=elsewhere,
        min_workers=options["min_workers"], restarts=options["restarts"],
        servers=int(not options["gossip"]) if options["servers"] is None else options["servers"],
        host=options["host"] or (outward_host(config) if elsewhere else LOOPBACK),
        port=options["port"], imports=options["imports"], env=env,
        worker_env=variables(options["worker_env"], os.environ),
        server_env=variables(options["server_env"], os.environ),
        grace=config.timeout if options["grace"] is None else options["grace"],
        notice=config.dead_after + 2 * config.heartbeat, prefixed=not options["no_prefix"],
    )  # fmt: skip
    here, each = plan.workers - elsewhere, options["gpus_per_worker"]
    gpus = find_gpus({**environment, **plan.worker_env}, each) if here else Gpus(per_worker=each)
    plan = replace(plan, gpus=gpus)
    for text in filter(None, (plan.remark(os.environ), gpus.remark(here))):
        click.echo(remark(text), err=True)
    with contextlib.ExitStack() as until_the_end:
        if options["page"] is not None:
            page = until_the_end.enter_context(Address.at(options["page"]))
            click.echo(remark(f"watch the job at {page.url}"), err=True)
            plan = replace(plan, page=page)
        chosen = {name: options[name] for name in ("snapshot_dir", "snapshot_every", "resume")}
        if not plan.restarts and set(chosen.values()) == {None}:
            return run(plan)
        from kvstore.server.launch.snapshots import run_with_snapshots  # needs NumPy

        return run_with_snapshots(run, plan, *chosen.values())


@cli.command(context_settings=BEFORE_COMMAND)
@_GPUS
@click.argument("token")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="COMMAND...")
def join(token: str, command: tuple[str, ...], gpus_per_worker: int) -> int:
    """Run COMMAND as a worker of a job on another machine.

    `kvstore-server launch --elsewhere N` prints the TOKEN there. With its --restarts, COMMAND is started again when it
    fails, and when the whole job starts again.

    \b
    kvstore-server join TOKEN -- python train.py
    kvstore-server join TOKEN -- kvstore-server status

    Whoever has the token can read and change the job, and other users of this machine may see it among the arguments
    of this process. With - in its place, it is read from the variable KVSTORE_TOKEN or else from standard input:

    \b
    kvstore-server join - -- python train.py < token.txt
    """
    from kvstore.server.launch.plan import SET_BY_LAUNCHER
    from kvstore.server.launch.token import LAUNCHER_PORT, read_token
    from kvstore.server.process import MALLOC_ENVIRONMENT

    if command[:1] == ("--",):
        command = command[1:]
    if not command:
        raise ConfigError("no command to run as a worker: kvstore-server join TOKEN -- python train.py")
    job = read_token(_read_token() if token == "-" else token)
    if shutil.which(command[0]) is None:
        raise ConfigError(f"cannot run {command[0]!r}: No such file, or it is not executable")
    if token != "-" and token in sys.orig_argv:  # else it would stay in the list of processes
        os.execve(sys.executable, [sys.executable, *("-" if word == token else word for word in sys.orig_argv[1:])],
                  {**os.environ, TOKEN: token})  # fmt: skip
    port = int(job.pop(LAUNCHER_PORT))
    inherited = {name: value for name, value in os.environ.items() if name not in (*SET_BY_LAUNCHER, TOKEN)}
    environment = {**MALLOC_ENVIRONMENT, **inherited, "DMLC_ROLE": "worker", **job}
    if re.search(r"kvstore[-.]server (status|check)\b", " ".join(command)):  # a tool takes no worker's place
        os.execvpe(command[0], command, environment)
    from kvstore.server.launch.gpus import find_gpus
    from kvstore.server.launch.join import join as run

    return run(command, environment, port, find_gpus(environment, gpus_per_worker))


for _command in COMMANDS:
    cli.add_command(_command)


def _run_scheduler(
    config: Config, ready_fd: int | None = None, journal: Path | None = None, page: int | None = None
) -> int:
    from kvstore.server.observe.web import HANDED_OVER, Address, Observer
    from kvstore.server.scheduler.run import run_scheduler

    def ready(endpoint: str) -> None:
        if ready_fd is None:
            click.echo(f"scheduler listens at {endpoint}")
        else:
            with os.fdopen(ready_fd, "w") as pipe:
                pipe.write(f"{endpoint}\n")

    set_up_log(config)
    address = None
    if handed_over := os.environ.get(HANDED_OVER):
        address = Address.inherited(handed_over)
    elif page is not None:
        address = Address.at(page)
        click.echo(f"watch the job at {address.url}")
    return run_scheduler(config, ready, journal, Observer(address, lambda line: click.echo(line, err=True)))


def _run_server(config: Config, imports: tuple[str, ...]) -> int:
    from kvstore.server.shard.node import run_server

    set_up_log(config)
    return run_server(config, imports=imports)


def _read_token() -> str:
    if TOKEN in os.environ:
        return os.environ[TOKEN]
    return getpass.getpass("token: ") if sys.stdin.isatty() else sys.stdin.read()


def main() -> None:
    # Fill standard streams that are closed (descriptors 0 to 2) with the null device.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass  # it was closed, as by `<&-`: what is opened next would take its place, and be lost to children
    os.close(descriptor)
    try:
        cli(prog_name="kvstore-server")
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
