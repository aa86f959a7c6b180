"""Runs Python programs in processes that begin with PyTorch and what else takes long to import.

Imports cost each process of a job up to ten seconds of processor time, far more than a short training. Here one process
does them once, when the first program comes, and forks for each. `python` gives the command that takes Python's place:
it hands over its arguments, variables, folder, streams and namespaces, and ends as the program does.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import importlib
import json
import os
import re
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

SEED = "GRADKV_TEST_SEED"
"""The variable by which tests/conftest.py passes the run's seed to other processes."""
GC_THRESHOLD = 50_000
"""New objects between two garbage collections. With Python's default, imports and simulations collect all the time."""
ALWAYS = (
    "pytest",
    "sklearn.datasets",
    "torch._dynamo",  # by the first step of an optimizer
    "torch.distributed.checkpoint.state_dict",
    "torch.distributed.fsdp",
    "torch.distributed.optim",
    "torch.distributed.run",
    "kvstore.bindings.torch",
    "kvstore.distributed.store",
    "kvstore.compression.kernels.cpu.dense",  # and numba with it; KVSTORE_KERNELS is read later
)
ON_DEMAND = {
    "import peft; from transformers import AutoTokenizer, Trainer": r"transformers|huggingface|accelerate|peft",
    "import lightning": r"lightning",
}
"""Imports that few programs need, each done once the first program comes whose import lines match its pattern."""
NAMESPACES = [Path("/proc/self/ns", kind) for kind in ("net", "uts", "mnt") if Path("/proc/self/ns", kind).exists()]


@contextmanager
def python(folder: Path) -> Iterator[list[str]]:
    """The command that runs a program, or `-m` and a module, while the block lasts; `folder` is for its socket."""
    path = str(folder / "socket")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        command = [sys.executable, __file__, str(listener.fileno())]
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        server = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], env=environment)
    with server:  # it ends when its input does
        yield [sys.executable, "-I", "-S", __file__, path]


def hand_over(path: str, arguments: list[str]) -> int:
    """Have a program run; its exit code."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(path)
        request = json.dumps([arguments, dict(os.environ), str(Path.cwd())]).encode()
        namespaces = [os.open(namespace, os.O_RDONLY) for namespace in NAMESPACES]
        socket.send_fds(connection, [len(request).to_bytes(4, "big")], [0, 1, 2, *namespaces])
        connection.sendall(request)
        return int.from_bytes(connection.recv(1) or b"\1", "big")


def preload(program: Path) -> None:
    """Import `ALWAYS`, and what `ON_DEMAND` has for this one."""
    known = len(sys.modules)
    for name in ALWAYS:
        importlib.import_module(name)
    text = program.read_text() if program.suffix == ".py" and program.is_file() else ""
    for statement, pattern in ON_DEMAND.items():
        if re.search(rf"^\s*(from|import) .*({pattern})", text, re.MULTILINE):
            with suppress(ImportError):  # the program then says what it lacks
                exec(statement, {})
    if len(sys.modules) > known:
        import inspect

        # torchrun inspects its stack again and again. Each frame of an unknown file costs a search of all modules.
        inspect.stack(0)
        inspect.modulesbyfile["<frozen runpy>"] = "runpy"


def serve(listener: socket.socket) -> list[str]:
    """Fork a process for each program that is handed over. Returns in that process, with the arguments."""
    sys.path[0] = str(Path(__file__).parents[1])  # beside this file is a folder `kvstore` too
    gc.disable()  # imports make next to no garbage
    while True:
        if sys.stdin in select.select([listener, sys.stdin], [], [])[0]:
            os._exit(0)
        connection, _ = listener.accept()
        size, files, _, _ = socket.recv_fds(connection, 4, 3 + len(NAMESPACES))
        try:
            with connection.makefile("rb") as incoming:
                arguments, variables, folder = json.loads(incoming.read(int.from_bytes(size, "big")))
        except (OSError, ValueError):  # who asked was killed
            _close(connection, files)
            continue
        preload(Path(folder, arguments[0]))
        gc.freeze()  # else each program's collections would walk, and so copy, all that was imported
        if os.fork() == 0:
            gc.set_threshold(GC_THRESHOLD)
            gc.enable()
            break
        _close(connection, files)
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
    listener.close()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # also if pytest was started with it ignored
    if program := os.fork():
        for file in (0, 1, 2, *files):
            os.close(file)
        status = os.waitstatus_to_exitcode(os.waitpid(program, 0)[1])
        with suppress(OSError):  # who asked was killed
            connection.sendall((status & 255).to_bytes(1, "big"))
        os._exit(0)
    fcntl.fcntl(connection, fcntl.F_SETOWN, os.getpid())  # SIGIO ends this process with the one that asked
    fcntl.fcntl(connection, fcntl.F_SETFL, fcntl.fcntl(connection, fcntl.F_GETFL) | os.O_ASYNC)
    _enter(files[3:])
    if select.select([connection], [], [], 0)[0]:  # who asked was killed before that
        os._exit(1)
    connection.detach()
    for place, file in enumerate(files[:3]):
        os.dup2(file, place)
        os.close(file)
    os.environ.clear()
    os.environ.update(variables)
    os.chdir(folder)
    return list(arguments)


def _enter(namespaces: list[int]) -> None:
    """Move to the network, host name and mounts of the process that asked, where they differ."""
    differing = [
        file for file, own in zip(namespaces, NAMESPACES, strict=True) if os.fstat(file).st_ino != own.stat().st_ino
    ]
    for file in differing:
        if ctypes.CDLL(None, use_errno=True).setns(file, 0):
            raise OSError(ctypes.get_errno(), "cannot enter a namespace")
        tempfile.tempdir = None  # the one that the imports found may not exist there
    for file in namespaces:
        os.close(file)


def _close(connection: socket.socket, files: list[int]) -> None:
    connection.close()
    for file in files:
        os.close(file)


def run(arguments: list[str]) -> Any:
    """Run a program as `python` does. Returns its names, which have to live until the process ends.

    That is once the program's own exit handlers are done: to clear away PyTorch takes half a second of processor time.
    """
    code: int | None = None  # so far; a Ctrl-C ends the process as usual

    @atexit.register  # before all others, hence called last
    def end() -> None:
        if code is not None:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code)

    try:
        names = _run(arguments)
        code = 0
    except SystemExit as ended:
        code = ended.code if isinstance(ended.code, int) else int(ended.code is not None)
        raise
    except Exception:
        code = 1
        raise
    return names


def _let_fsdp2_run_on_cpus(torch: Any) -> None:
    """Add what PyTorch 2.7 has only for GPUs: events, and `ReduceOp.AVG`, which gloo refuses or takes for a sum."""
    dist = torch.distributed
    torch.cpu.Stream.record_event = lambda stream: torch.cpu.Event()
    torch.accelerator.current_stream = torch.cpu.current_stream

    def averaging(collective: Any) -> Any:
        def call(*args: Any, **options: Any) -> Any:
            if "op" not in options or options["op"] != dist.ReduceOp.AVG:
                return collective(*args, **options)
            collective(*args, **options | {"op": dist.ReduceOp.SUM})
            (args[0] if args else options["output"]).div_(dist.get_world_size(options.get("group")))
            return None

        return call

    dist.all_reduce, dist.reduce_scatter_tensor = averaging(dist.all_reduce), averaging(dist.reduce_scatter_tensor)


def _run(arguments: list[str]) -> Any:
    import random

    import numpy as np
    import torch

    seed, rank = int(os.environ.get(SEED, 0)), os.environ.get("DMLC_WORKER_ID") or os.environ.get("RANK")
    random.seed(f"{seed} {rank}")
    np.random.seed(random.getrandbits(32))
    torch.default_generator.manual_seed(seed)
    if lightning := sys.modules.get("lightning.fabric.utilities.rank_zero"):  # it reads the rank when it is imported
        lightning.rank_zero_only.rank = lightning._get_rank() or 0
    if torch.__version__ < "2.8":
        _let_fsdp2_run_on_cpus(torch)
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        return runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    sys.argv = arguments
    sys.path[0] = str(Path(arguments[0]).parent.resolve())
    return runpy.run_path(arguments[0], run_name="__main__")


if __name__ == "__main__":
    if sys.argv[1].isdigit():
        names = run(serve(socket.socket(fileno=int(sys.argv[1]))))
    else:
        sys.exit(hand_over(sys.argv[1], sys.argv[2:]))
