"""The host memory and disk space that a job of local steps takes.

    python scripts/bench/memory.py [--millions 50] [--dtype bfloat16] [--only delay]

The first machine and a joined one train with AdamW, on this computer's CPU. Memory is the peak of the anonymous
resident memory, beyond that after a warm-up with a tiny model. That leaves out the message buffers which a worker
shares with a server on its host. All figures are bytes per trained parameter.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

CASES: dict[str, dict[str, Any]] = {
    "no checkpoints": {"checkpoints": False, "delay": 1, "fragments": 1},
    "no delay": {"checkpoints": True, "delay": 0, "fragments": 1},
    "delay": {"checkpoints": True, "delay": 1, "fragments": 1},
    "fragments": {"checkpoints": True, "delay": 1, "fragments": 3},
}
GRADKV = [sys.executable, "-m", "kvstore.server"]
ROUND, ROUNDS, TIMEOUT = 6, 5, 400


class Peaks(threading.Thread):
    """Samples each function twenty times a second."""

    def __init__(self, functions: dict[str, Callable[[], int]]) -> None:
        super().__init__(daemon=True)
        self._functions, self._ended = functions, threading.Event()
        self._first = {name: function() for name, function in functions.items()}
        self._largest = dict(self._first)

    def run(self) -> None:
        while not self._ended.wait(0.05):
            self._largest = {name: max(self._largest[name], function()) for name, function in self._functions.items()}

    def growth(self) -> dict[str, int]:
        self._ended.set()
        self.join()
        return {name: largest - self._first[name] for name, largest in self._largest.items()}


def resident(processes: Iterable[int]) -> int:
    text = "".join(Path(f"/proc/{process}/status").read_text() for process in processes)
    return 1024 * sum(map(int, re.findall(r"RssAnon:\s+(\d+)", text)))


def disk_usage(folder: Path) -> int:
    with suppress(OSError):  # a file was removed meanwhile
        opened = [path.stat() for path in Path("/proc/self/fd").iterdir() if _is_in(path, folder)]
        unnamed = sum(file.st_size for file in opened if not file.st_nlink)
        return unnamed + sum(path.stat().st_size for path in folder.rglob("*"))
    return 0


def _is_in(link: Path, folder: Path) -> bool:
    return link.exists() and link.readlink().is_relative_to(folder)


def train(case: str, millions: int, dtype: str, folder: str) -> None:
    import torch

    import kvstore
    from kvstore.bindings.torch import LocalSteps

    def model_and_optimizer(tensors: int, width: int) -> tuple[Any, Any]:
        model = torch.nn.ParameterList(torch.zeros(width, width, dtype=getattr(torch, dtype)) for _ in range(tensors))
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        for parameter in model:
            parameter.grad = torch.randn_like(parameter)
        optimizer.step()
        return model, optimizer

    def run(model: Any, optimizer: Any, rounds: int) -> Any:
        settings = {name: CASES[case][name] for name in ("delay", "fragments")}
        local = LocalSteps(model, kvstore=store, optimizer=optimizer, sync_every=ROUND, auto_scale=True, **settings)
        local.register_state(optimizer)
        for _ in range(rounds * ROUND + 2):
            optimizer.step()
            local.step()
        local.finish()
        return local

    store = kvstore.create("dist_sync")
    torch.manual_seed(store.rank)
    run(*model_and_optimizer(3, 128), rounds=1).close()
    model, optimizer = model_and_optimizer(millions, 1000)
    name = "joined" if store.rank else "first"
    functions = {f"{name} worker": lambda: resident([os.getpid()]), f"{name} disk": lambda: disk_usage(Path(folder))}
    if store.rank == 0:
        launcher = int(Path(folder).with_name("launcher").read_text())
        children = " ".join(path.read_text() for path in Path(f"/proc/{launcher}/task").glob("*/children"))
        functions["servers"] = lambda: resident({launcher, *map(int, children.split())} - {os.getpid()})
    peaks = Peaks(functions)
    peaks.start()
    store.barrier()
    run(model, optimizer, ROUNDS)
    print("MEASURED", json.dumps({name: size / millions / 1e6 for name, size in peaks.growth().items()}), flush=True)


def measure(case: str, millions: int, dtype: str, python: Sequence[str] = (sys.executable,)) -> dict[str, float]:
    """Run one job. `python` is the command that runs its workers."""
    with tempfile.TemporaryDirectory() as folder:
        options = ["-n", "2", "--remote-workers", "1", "--host", "127.0.0.1", "--dashboard", "off"]
        if CASES[case]["checkpoints"]:
            options += ["--checkpoint-dir", f"{folder}/saved", "--checkpoint-every", "2"]
        worker = [*python, __file__, "--only", case, "--millions", str(millions), "--dtype", dtype, "--worker"]
        variables = os.environ | {"KVSTORE_STATE_DIR": f"{folder}/state", "OMP_NUM_THREADS": "1"}
        pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        command = [*GRADKV, "launch", *options, "--", *worker, f"{folder}/saved"]
        with subprocess.Popen(command, env=variables, **pipes) as launcher:
            try:
                assert launcher.stdout is not None
                Path(folder, "launcher").write_text(str(launcher.pid))
                token = next(found[0] for line in launcher.stdout if (found := re.search(r"gradkv\d+_\S+", line)))
                command = [*GRADKV, "join", token, "--", *worker, f"{folder}/state"]
                variables["KVSTORE_TRANSPORT"] = "tcp"
                output = subprocess.run(command, env=variables, timeout=TIMEOUT, check=False, **pipes).stdout
                output += launcher.communicate(timeout=TIMEOUT)[0]
            finally:
                launcher.terminate()
    reports = re.findall(r"MEASURED (\{.*\})", output)
    if len(reports) != 2:
        raise click.ClickException(f"the job has failed:\n{output}")
    return {name: size for report in reports for name, size in json.loads(report).items()}


@click.command(context_settings={"show_default": True})
@click.option("--millions", type=click.IntRange(3), default=24, help="Trained parameters.")
@click.option("--dtype", type=click.Choice(["float32", "bfloat16"]), default="float32")
@click.option("--only", type=click.Choice(list(CASES)), multiple=True)
@click.option("--worker", hidden=True)
def main(millions: int, dtype: str, only: tuple[str, ...], worker: str | None) -> None:
    if worker:
        train(only[0], millions, dtype, worker)
        return
    for case in only or CASES:
        print(f"{case}: " + ", ".join(f"{name} {size:.1f}" for name, size in measure(case, millions, dtype).items()))


if __name__ == "__main__":
    main()
