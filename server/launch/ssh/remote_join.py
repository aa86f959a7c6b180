"""Runs `gradkv join` for the `SshTask` on stdin, for as long as `remote.py` keeps that pipe open."""

from __future__ import annotations

import errno
import gc
import json
import os
import socket
import sys
import threading
from pathlib import Path

import click

from kvstore.config import ENVIRONMENT, environment_of
from kvstore.errors import ConfigError, KVStoreError
from kvstore.server.launch.plan import joined_environment, thread_limits
from kvstore.server.launch.processes.gpus import find_gpus
from kvstore.server.launch.remote.join import join
from kvstore.server.launch.remote.token import read_token
from kvstore.server.launch.ssh.login import SSH_FAILED, SshTask
from kvstore.server.observe.web import LOOPBACK
from kvstore.server.tables import remark


def main() -> int:
    """Read a `SshTask` from stdin, run `join` for it, and return the exit code.

    The process exits at once when stdin closes. A `KVStoreError` is printed, and gives exit code 2 for a `ConfigError`
    and otherwise 1.
    """
    # An incomplete line means that `remote.py` has ended.
    line = sys.stdin.buffer.readline()
    if not line.endswith(b"\n"):
        return SSH_FAILED
    task = SshTask(**json.loads(line))

    threading.Thread(target=_exit_without_launcher, args=(os.dup(0),), daemon=True).start()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # A worker that reads its input must not block.

    try:
        if task.forwarded_port:
            _check_is_private(task.forwarded_port)
        environment = _environment(task)
        return join(task.command, environment, find_gpus(environment, task.gpus_per_worker))
    except KVStoreError as error:
        click.echo(remark(str(error)), err=True)
        return 2 if isinstance(error, ConfigError) else 1


def _environment(task: SshTask) -> dict[str, str]:
    """Return the worker's environment, made from the host's, the task's variables and the token.

    The task's `variables` override the host's, which override the task's `defaults` and the thread limits.
    `joined_environment` adds the token's settings and the ranks.

    ssh activates no virtual environment, so this Python's directory goes first in PATH. With a forwarded port, the
    worker connects to that port without a proxy.
    """
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])
    inherited = {**thread_limits(task.local_workers), **task.defaults, **os.environ, "PATH": path, **task.variables}
    job = read_token(task.token) | environment_of(worker_id=task.rank, local_rank=task.local_rank)
    if task.forwarded_port:
        job |= environment_of(root_uri=LOOPBACK, root_port=task.forwarded_port)
        inherited.pop(ENVIRONMENT["proxy"], None)
    return joined_environment(job, inherited)


def _check_is_private(port: int) -> None:
    """Raise `ConfigError` if sshd has opened the forwarded `port` on all addresses, not only on loopback.

    In that case the port is also taken on 127.0.0.2, which is how it is detected.
    """
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.2", port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise ConfigError(
                    "sshd would open the job's port to the network, because it has `GatewayPorts yes`. Change that to "
                    "`clientspecified`, or pass --host ADDRESS to connect without ssh's forwarding"
                ) from error


def _exit_without_launcher(pipe: int) -> None:
    """Block until `pipe` closes, and then exit the process immediately.

    The guard process of `join` then kills the worker and its descendants.
    """
    try:
        os.read(pipe, 1)
    finally:
        os._exit(SSH_FAILED)


if __name__ == "__main__":
    # Skip the garbage collection of all modules at exit.
    gc.freeze()
    sys.exit(main())
