"""Turns the ssh options of `gradkv launch` into a placement and `SshWorkers`."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvstore.config import ENVIRONMENT, Config, environment_of
from kvstore.errors import ConfigError
from kvstore.network.addresses import is_loopback
from kvstore.runtime.member import silence_limit
from kvstore.server.launch.plan import JOIN_TIMEOUT, LaunchPlan, variables
from kvstore.server.launch.remote.address import split_address
from kvstore.server.launch.ssh.hosts import HostPlacement, HostSlot, parse_hosts, place, read_hostfile

if TYPE_CHECKING:
    from kvstore.server.launch.ssh.workers import SshWorkers

_FORWARDED = ("KVSTORE_KERNELS", "KVSTORE_THREADS", ENVIRONMENT["transport"], "PYTHONPATH")
"""Variables that the hosts get without `--env`, besides the job's settings in the token."""


def placement_of(options: Mapping[str, Any]) -> HostPlacement | None:
    """Return the workers' placement on the hosts of `--hosts` or `--hostfile`, or None if neither is given.

    A single `--hosts` value that names an existing file is read as a host file.

    Raises `ConfigError` if the options contradict each other, or if neither hosts nor `-n` are given.
    """
    hosts = options["hosts"]
    hostfile = options["hostfile"]
    if not hosts and hostfile is None:
        for name in ("ssh_command", "remote_python", "remote_dir"):
            if options[name] is not None:
                raise ConfigError(f"--{name.replace('_', '-')} needs --hosts or --hostfile")
        if options["workers"] is None:
            raise ConfigError("give the number of workers with -n, or their machines with --hosts or --hostfile")
        return None

    if hosts and hostfile is not None:
        raise ConfigError("give either --hosts or --hostfile, not both")
    if options["remote_workers"] is not None:
        raise ConfigError(
            "--remote-workers is for `gradkv join`; omit it, since the hosts say which workers are remote"
        )

    if not hosts:
        return place(read_hostfile(hostfile), options["workers"])
    if len(hosts) == 1 and os.path.isfile(hosts[0]):  # noqa: PTH113 (Path raises if a long list is too long a name)
        return place(read_hostfile(hosts[0]), options["workers"])  # MXNet's launch.py accepts a file here.
    return place(parse_hosts(",".join(hosts)), options["workers"])


def tunnels(options: Mapping[str, Any]) -> bool:
    """Return whether the job's traffic goes through ssh: by default, or if `--host` is a loopback address.

    Gossip workers connect to each other directly, so for them the default is False.
    """
    return is_loopback(split_address(options["host"], "--host")[0]) if options["host"] else not options["gossip"]


def ssh_workers(options: Mapping[str, Any], slots: Sequence[HostSlot], config: Config, plan: LaunchPlan) -> SshWorkers:
    """Return the `SshWorkers` for `slots`, not yet started. Raises `ConfigError` if ssh cannot be run.

    Creating it starts a guard process, but contacts no host. The workers get the `_FORWARDED` variables, overridden by
    `--transport`, `--env` and `--worker-env`. Python and the working directory default to the launcher's own paths.
    """
    # These imports are deferred so that other launches start faster.
    from kvstore.server.launch.ssh.login import SshLogin
    from kvstore.server.launch.ssh.workers import SshWorkers

    # Later sources override earlier ones: the launcher's environment, `--transport`, `--env`, and `--worker-env`.
    forwarded = {name: os.environ[name] for name in _FORWARDED if name in os.environ}
    forwarded |= environment_of(transport=options["transport"]) | variables(options["env"], os.environ)
    forwarded |= plan.worker_env

    login = SshLogin(
        ssh=_ssh_command(options["ssh_command"] or "ssh"),
        python=options["remote_python"] or sys.executable,
        directory=options["remote_dir"] or _working_directory(),
        python_path=forwarded.get("PYTHONPATH", ""),
        forwards=tunnels(options),
        silence_limit=silence_limit(config),
    )
    return SshWorkers(slots, login, forwarded, config.timeout, config.join_timeout or float(JOIN_TIMEOUT))


def _ssh_command(text: str) -> tuple[str, ...]:
    """Split `--ssh-command` into words. Raises `ConfigError` if it is malformed or its program is not found."""
    try:
        words = tuple(shlex.split(text))
    except ValueError as error:
        raise ConfigError(f"--ssh-command {text!r}: {error}") from error
    if not words or shutil.which(words[0]) is None:
        raise ConfigError(f"cannot run {text!r}: install OpenSSH's client, or give its path with --ssh-command")
    return words


def _working_directory() -> str:
    """Return PWD if it is absolute and leads to the working directory, and otherwise `Path.cwd()`.

    PWD keeps symbolic links unresolved, as the user's shell shows them. The links may have other targets on another
    machine.
    """
    shell_path = Path(os.environ.get("PWD", ""))
    return str(shell_path if shell_path.is_absolute() and shell_path.resolve() == Path.cwd() else Path.cwd())
