"""Builds the ssh command line and the input that the launcher sends to a remote machine.

The remote command is only `exec sh`, which every login shell understands. Everything else goes to stdin: first a script
that starts `remote.py`, and once that is `READY`, a `SshTask` for each worker and an empty line every `HEARTBEAT`
seconds.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import json
import math
import shlex
from dataclasses import asdict, dataclass

from kvstore.server.launch.processes.output import counted
from kvstore.server.launch.ssh.attempts import LoginAttempts, LoginFailure
from kvstore.server.observe.web import LOOPBACK

# The lines by which the script reports the login, and `remote.py` reports its start.
LOGGED_IN = "gradkv has logged in"
READY = "gradkv is ready, version "
HEARTBEAT = 1.0
"""The seconds between the launcher's heartbeats on ssh's stdin."""
SSH_FAILED = 255
"""ssh's exit code for its own errors, including a lost connection."""

# The script's exit codes for a missing working directory and a missing Python.
NO_DIRECTORY = 97
NO_PYTHON = 98


@dataclass(frozen=True, kw_only=True)
class SshTask:
    """The launcher's request that `remote.py` run one worker on its host.

    Attributes:
        local_workers: The number of workers on the host, among which its cores are divided.
        forwarded_port: The loopback port that leads to the launcher, or 0 to connect to the token's address.
        variables: Environment variables that override the host's.
        defaults: Environment variables that apply only if the host does not set them.
        silence_limit: The seconds without a heartbeat after which the worker is killed.
        grace: The seconds that the worker still gets then, if its host is shutting down.
    """

    token: str
    command: list[str]
    rank: int
    local_rank: int
    local_workers: int
    gpus_per_worker: int
    forwarded_port: int
    variables: dict[str, str]
    defaults: dict[str, str]
    silence_limit: float
    grace: float

    def encode(self) -> bytes:
        """Return the task as one line of JSON.

        This uses `json`, which keeps the surrogates that represent undecodable bytes. msgspec rejects them.
        """
        return json.dumps(asdict(self)).encode() + b"\n"


@dataclass(frozen=True, kw_only=True)
class SshLogin:
    """The settings with which gradkv is started on a host over ssh.

    Attributes:
        ssh: The ssh program and the user's options, which take precedence over ours.
        python: The path of Python on the host. A leading `~/` is the home directory there.
        directory: The working directory on the host, with `~/` likewise.
        python_path: The host's PYTHONPATH, unless it is empty.
        forwards: Whether the job's traffic goes through ssh.
        silence_limit: The seconds after which a silent connection counts as lost.
    """

    ssh: tuple[str, ...] = ("ssh",)
    python: str
    directory: str
    python_path: str = ""
    forwards: bool = True
    silence_limit: float

    def argv(self, destination: str, port: int, may_prompt: bool = False) -> list[str]:
        """Return the ssh command line that runs `sh` on `destination`.

        With `forwards`, a free loopback port there is forwarded to the launcher's gateway at `port`. Unless
        `may_prompt`, ssh runs in batch mode.
        """
        # ssh probes the connection about eight times within `silence_limit`, and gives up if none is answered.
        interval = math.ceil(self.silence_limit / 8)
        options = [
            "RemoteCommand=none",
            "ControlMaster=no",  # A master connection would outlive the job.
            f"ServerAliveInterval={interval}",
            f"ServerAliveCountMax={math.ceil(self.silence_limit / interval)}",
            "ExitOnForwardFailure=no",  # The user's own forwardings fail if another connection has them.
            "LogLevel=INFO",  # At this level, ssh says why it failed, and which port sshd chose.
            *([] if may_prompt else ["BatchMode=yes"]),
        ]

        forwarding = []
        if self.forwards:
            options += ["ControlPath=none", "ClearAllForwardings=no"]  # An existing master would keep the forwarding.
            forwarding = ["-R", f"{LOOPBACK}:0:{LOOPBACK}:{port}"]
        return [*self.ssh, "-T", *(f"-o{option}" for option in options), *forwarding, "--", destination, "exec sh"]

    @property
    def script(self) -> str:
        """The shell script that reports the login, changes to `directory`, and runs `remote.py`.

        It is one compound command, so that `sh` has read all of it from stdin when Python starts.
        """
        python = _path(self.python)
        export = f"export PYTHONPATH={shlex.quote(self.python_path)}; " if self.python_path else ""
        return (
            f"{{ echo {LOGGED_IN}; cd -- {_path(self.directory)} 2>/dev/null || exit {NO_DIRECTORY}; "
            f"command -v {python} >/dev/null || exit {NO_PYTHON}; "
            f"{export}exec {python} -m kvstore.server.launch.ssh.remote; }}\n"
        )

    def diagnose(self, destination: str, code: int, cause: LoginFailure, line: str, attempts: LoginAttempts) -> str:
        """Return a message with the cause and the remedy, after ssh exited with `code` before a worker joined.

        The first match counts: a missing directory, a missing Python, a dropped connection, another failure of ssh, and
        otherwise a Python that cannot run gradkv.

        `line` is ssh's own error message, from which `cause` was derived.
        """
        if code == NO_DIRECTORY:
            return f"it has no directory {self.directory}. Copy the program to that path, or pass --remote-dir DIR"
        install = "Install the same version of gradkv at that path, or pass --remote-python PATH"
        if code == NO_PYTHON:
            return f"it has no {self.python}. {install}"

        detail = f" ({line})" if line else ""
        if cause is LoginFailure.PROXY_CLOSED:
            detail = " behind its jump host or ProxyCommand, which may itself have failed"
        if cause.is_drop:
            return (
                f"its ssh connection was dropped {counted(attempts.failures, 'time')} during the login{detail}. sshd "
                "does that while too many logins are pending (MaxStartups), and after failed logins from this address "
                f"(PerSourcePenalties): see its log. --timeout allows more than {attempts.patience:g} s for retries"
            )
        if code == SSH_FAILED or code < 0:
            condition = " without a prompt" if cause is LoginFailure.NEEDS_PROMPT and not attempts.prompts else ""
            return f"ssh failed{detail}. Check that `{shlex.join([*self.ssh, destination, 'true'])}` works{condition}"
        return f"{self.python} cannot run gradkv there (exit code {code}). {install}"


def _path(text: str) -> str:
    """Quote a path for `sh`. A leading `~` or `~/` becomes "$HOME", which the host's shell expands."""
    first, slash, rest = text.partition("/")
    return '"$HOME"' + shlex.quote(slash + rest) if first == "~" else shlex.quote(text)
