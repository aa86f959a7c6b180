"""What the launcher sends to ssh and the remote machine. Pure.

The remote command is only `exec sh`, which every login shell understands. All else goes to standard input: a script
that starts `remote.py`, and once that is `READY`, a `Task` for each worker and an empty line every `HEARTBEAT` seconds.
"""

from __future__ import annotations

import json
import math
import shlex
from dataclasses import asdict, dataclass

from kvstore.server.launch.processes.output import counted
from kvstore.server.launch.ssh.attempts import Attempts, Cause
from kvstore.server.observe.web import LOOPBACK

LOGGED_IN = "gradkv has logged in"
READY = "gradkv is ready, version "
HEARTBEAT = 1.0
SSH_FAILED = 255
"""ssh's exit code for its own errors, including a lost connection."""
NO_DIRECTORY, NO_PYTHON = 97, 98  # exit codes of the script


@dataclass(frozen=True, kw_only=True)
class Task:
    """A worker that `remote.py` runs.

    forwarded_port: the loopback port that leads to the launcher; 0 to connect to the token's address.
    variables: override the remote environment. defaults: do not.
    silence_limit: seconds without a heartbeat after which the worker is killed.
    grace: seconds that it still gets then, if its host is shutting down.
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
        """Return one line. `json` keeps the surrogates that stand for undecodable bytes; msgspec rejects them."""
        return json.dumps(asdict(self)).encode() + b"\n"


@dataclass(frozen=True, kw_only=True)
class Login:
    """How to start gradkv on a host.

    ssh: the program and the user's options, which take precedence over ours.
    python, directory: on the host; `~/` is the home directory there. python_path: its PYTHONPATH, unless empty.
    forwards: the job's traffic goes through ssh.
    silence_limit: seconds after which a silent connection counts as lost.
    """

    ssh: tuple[str, ...] = ("ssh",)
    python: str
    directory: str
    python_path: str = ""
    forwards: bool = True
    silence_limit: float

    def argv(self, destination: str, port: int, may_prompt: bool = False) -> list[str]:
        """Return the ssh command. `port`: that of the launcher's gateway."""
        interval = math.ceil(self.silence_limit / 8)
        options = [
            "RemoteCommand=none",
            "ControlMaster=no",  # a master connection would outlive the job
            f"ServerAliveInterval={interval}",
            f"ServerAliveCountMax={math.ceil(self.silence_limit / interval)}",
            "ExitOnForwardFailure=no",  # the user's own forwardings fail if another connection has them
            "LogLevel=INFO",  # at which ssh says why it failed, and which port sshd chose
            *([] if may_prompt else ["BatchMode=yes"]),
        ]
        forwarding = []
        if self.forwards:
            options += ["ControlPath=none", "ClearAllForwardings=no"]  # an existing master would keep the forwarding
            forwarding = ["-R", f"{LOOPBACK}:0:{LOOPBACK}:{port}"]
        return [*self.ssh, "-T", *(f"-o{option}" for option in options), *forwarding, "--", destination, "exec sh"]

    @property
    def script(self) -> str:
        """The input of `sh`. It is one compound command, so that `sh` has read all of it when Python starts."""
        python = _path(self.python)
        export = f"export PYTHONPATH={shlex.quote(self.python_path)}; " if self.python_path else ""
        return (
            f"{{ echo {LOGGED_IN}; cd -- {_path(self.directory)} 2>/dev/null || exit {NO_DIRECTORY}; "
            f"command -v {python} >/dev/null || exit {NO_PYTHON}; "
            f"{export}exec {python} -m kvstore.server.launch.ssh.remote; }}\n"
        )

    def diagnose(self, destination: str, code: int, cause: Cause, line: str, attempts: Attempts) -> str:
        """Return the cause and the remedy, if ssh exited before a worker had joined. `line`: ssh's own words."""
        if code == NO_DIRECTORY:
            return f"it has no directory {self.directory}. Copy the program to that path, or pass --remote-dir DIR"
        install = "Install the same version of gradkv at that path, or pass --remote-python PATH"
        if code == NO_PYTHON:
            return f"it has no {self.python}. {install}"
        said = f" ({line})" if line else ""
        if cause is Cause.PROXY_CLOSED:
            said = " behind its jump host or ProxyCommand, which may itself have failed"
        if cause.is_drop:
            return (
                f"its ssh connection was dropped {counted(attempts.failures, 'time')} during the login{said}. sshd "
                "does that while too many logins are pending (MaxStartups), and after failed logins from this address "
                f"(PerSourcePenalties): see its log. --timeout allows more than {attempts.patience:g} s for retries"
            )
        if code == SSH_FAILED or code < 0:
            how = " without a prompt" if cause is Cause.NEEDS_PROMPT and not attempts.prompts else ""
            return f"ssh failed{said}. Check that `{shlex.join([*self.ssh, destination, 'true'])}` works{how}"
        return f"{self.python} cannot run gradkv there (exit code {code}). {install}"


def _path(text: str) -> str:
    """Quote a path for `sh`, except for a leading `~`."""
    first, slash, rest = text.partition("/")
    return '"$HOME"' + shlex.quote(slash + rest) if first == "~" else shlex.quote(text)
