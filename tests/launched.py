"""Starts the processes of real jobs, follows their output within a deadline, and ends what is left of them.

`Commands` is for a test that acts while its job runs. `run`, `run_program` and `run_ranks` run a job to its end.
An argument `python` is the command that runs a Python program, usually the fixture `preloaded`.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
GRADKV = [sys.executable, "-m", "kvstore.server"]
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
TOKEN = r"gradkv\d+_\S+"
VARIABLES = {"KVSTORE_KERNELS": "numba", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
"""For small jobs on one host. The fork servers have loaded these kernels."""
TIMINGS = {"KVSTORE_TIMINGS": '{"step": 0.5, "exchange": 1}'}
"""The quick start's job: 25 million parameters at two bits each, over 100 Mbit/s. "auto" chooses rounds of 6 steps."""


class Command:
    """A running program, and what it has printed so far."""

    def __init__(self, process):
        self.process, self.printed = process, ""

    def expect(self, pattern):
        """Read up to the next line that matches; return the match."""
        while line := self.process.stdout.readline():
            self.printed += line
            if found := re.search(pattern, line):
                return found
        raise AssertionError(f"{pattern!r} is not in:\n{self.printed}")

    @cached_property
    def token(self):
        """What a launcher prints for `gradkv join`."""
        return self.expect(TOKEN)[0]

    def press_enter(self):
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def wait(self):
        """Read to the end; return the exit code."""
        self.printed += self.process.stdout.read()
        return self.process.wait()

    def finish(self, code=0):
        assert self.wait() == code, self.printed
        return self.printed


def finish_all(commands):
    """Return the output of each. All must end well."""
    with ThreadPoolExecutor(len(commands)) as readers:  # one whose pipe is full would hold up the others
        codes = list(readers.map(Command.wait, commands))
    outputs = [command.printed for command in commands]
    assert not any(codes), "\n".join([f"exit codes {codes}", *outputs])
    return outputs


class Commands(ExitStack):
    """Starts programs, and kills those that are left at the end, or after `LIMIT` seconds."""

    LIMIT = 110

    def start(self, *words, **variables):
        process = self.enter_context(subprocess.Popen([*map(str, words)], env=os.environ | variables, **PIPES))
        timer = threading.Timer(self.LIMIT, process.kill)
        timer.start()
        self.callback(timer.cancel)
        self.callback(process.kill)
        return Command(process)

    def start_launcher(self, options, command, **variables):
        """Start `gradkv launch`. `options` and `command` are lists of words."""
        return self.start(*GRADKV, "launch", "--dashboard", "off", *options, "--", *command, **VARIABLES | variables)

    def start_joiner(self, token, command, options=(), **variables):
        """Start `gradkv join`. TCP in place of shared memory stands for another machine."""
        variables = VARIABLES | {"KVSTORE_TRANSPORT": "tcp"} | variables
        return self.start(*GRADKV, "join", *options, token, "--", *command, **variables)

    def launch(self, options, program, **variables):
        """Return the launcher of a job with two workers, one of them remote, and its token. `program` is a text."""
        options = ["-n", "2", "--remote-workers", "1", *options.split()]
        launcher = self.start_launcher(options, [sys.executable, "-uc", program], **variables)
        return launcher, launcher.token

    def join(self, options, token, program, **variables):
        """Start the remote worker of `launch`."""
        return self.start_joiner(token, [sys.executable, "-uc", program], options.split(), **variables)


def run_to_end(*words, timeout=240, **variables):
    """Return the output of any command, which gets `VARIABLES` and must end well."""
    with Commands() as commands:
        commands.LIMIT = timeout
        return commands.start(*words, **VARIABLES | variables).finish()


def torchrun(python, processes):
    """Return the command that runs a Python program in a process group on this machine."""
    options = ["--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", str(processes), "--no-python"]
    return [*python, "-m", "torch.distributed.run", *options, *python]


def run(*command: str, timeout: float = 300, kernels: str = "numba", folder: Path = ROOT, **variables: str) -> str:
    """The output of a script that starts a job in `folder`; it has to end well, within `timeout` seconds.

    `kernels`: with "auto", tensors on a GPU are encoded there.
    """
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("DMLC_", "KVSTORE_"))}
    environment |= {"KVSTORE_ALLOW_SAME_BATCHES": "1"} | variables
    process = subprocess.Popen(
        [sys.executable, *command], cwd=folder, text=True,
        env={**environment, "OMP_NUM_THREADS": "1", "KVSTORE_KERNELS": kernels, "KVSTORE_JOIN_TIMEOUT": "200"},
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
    )  # fmt: skip
    try:
        output, _ = process.communicate(timeout=timeout)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGTERM)  # the launcher then ends the rest of its job
            process.wait()
    assert process.returncode == 0, output
    return output


def run_program(line: str, program: Path, python: list[str], *given: str, **options: Any) -> str:
    """The output of a program that a page calls train.py, started as `line` there says; options are those of `run`."""
    name, *arguments, last = shlex.split(line)
    assert last == "train.py"
    if name == "torchrun":
        launch = [*python[1:], "-m", "torch.distributed.run", "--standalone", *arguments, "--no-python"]
    else:
        assert name in ("gradkv", "kvstore-server") and arguments.pop() == "python"
        launch = ["-m", "kvstore.server", *arguments]
    return run(*launch, *python, str(program), *given, **options)


def run_ranks(command, folder, ranks=2, timeout=240, variables=lambda rank: {}, exit_code=0):
    """Run the ranks of a process group, with the variables that torchrun sets but without its agent.

    Return each rank's output. All must end with `exit_code`. `variables` gives a rank further ones.
    """
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port(), "WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks}
    logs, processes = [folder / f"rank{rank}.log" for rank in range(ranks)], []
    try:
        for rank, log in enumerate(logs):
            own = VARIABLES | shared | {"RANK": rank, "LOCAL_RANK": rank} | variables(rank)
            environment = os.environ | {name: str(value) for name, value in own.items()}
            with log.open("w") as output:
                options = {"env": environment, "stdout": output, "stderr": subprocess.STDOUT}
                processes.append(subprocess.Popen([*map(str, command)], **options))
        deadline = time.monotonic() + timeout
        while (running := [process for process in processes if process.poll() is None]) and time.monotonic() < deadline:
            if any(process.returncode for process in processes):  # the others may wait for it in vain
                deadline = min(deadline, time.monotonic() + 10)
            with suppress(subprocess.TimeoutExpired):
                running[0].wait(1)
        codes = [process.returncode for process in processes]
    finally:
        for process in processes:
            process.terminate()
            process.wait()
    outputs = [log.read_text() for log in logs]
    assert codes == [exit_code] * ranks, "\n".join([f"exit codes {codes}", *outputs])
    return outputs


def free_port():
    """A port that the kernel gives to nobody else for a minute: one in TIME_WAIT, which SO_REUSEADDR can still bind."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
        listener.accept()[0].close()
        return listener.getsockname()[1]


@contextmanager
def reserved_port():
    """Yield a loopback port that refuses connections until a program listens on it, and that no other test gets."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]
