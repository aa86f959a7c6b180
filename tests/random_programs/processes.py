"""Runs a program with real processes under `gradkv launch`. Run as a module, this file is a worker."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import numpy as np

import kvstore
from tests.launched import Commands
from tests.random_programs import third_party
from tests.random_programs.generator import generate
from tests.random_programs.lossless_generator import generate_lossless
from tests.random_programs.program import Program
from tests.random_programs.script import Log, Options, Script
from tests.random_programs.threads import jobs_of

GENERATORS = generate, generate_lossless


def run_in_processes(program: Program, folder: Path) -> list[Log]:
    """Return each rank's log. The program must be what one of the `GENERATORS` makes of its seed, and not elastic."""
    generator = [each(program.seed) for each in GENERATORS].index(program)
    logs = [Log() for _ in range(program.workers)]
    for numbers, servers, settings in jobs_of(program, folder):
        options = ["-n", program.workers, "-s", servers]
        for name in "checkpoint_dir", "checkpoint_every", "resume":
            if value := settings.pop(name, None):
                options += [f"--{name.replace('_', '-')}", value]
        variables = {f"KVSTORE_{name.upper()}": str(value) for name, value in settings.items()}
        variables["KVSTORE_IMPORT"] = third_party.__name__
        command = [sys.executable, "-m", __name__, generator, program.seed, numbers.start, numbers.stop, folder]
        with Commands() as commands:
            commands.start_launcher(options, command, **variables).finish()
        for rank, log in enumerate(logs):
            _read_log(log, folder / f"log-{rank}")
    return logs


def _write_log(log: Log, path: Path) -> None:
    """JSON has only text as names, so mappings are written as lists of pairs. The arrays follow it in their order."""
    contents = {
        "reads": [(number, list(arrays)) for number, arrays in log.reads.items()],
        "errors": list(log.errors.items()),
        "stats": [(number, list(counts.items())) for number, counts in log.stats.items()],
        "failed_pulls": log.failed_pulls,
    }
    with path.open("wb") as file:
        file.write(json.dumps(contents).encode() + b"\n")
        for arrays in log.reads.values():
            for array in arrays.values():
                np.save(file, array)


def _read_log(log: Log, path: Path) -> None:
    """Add the contents of a file to `log`."""
    with path.open("rb") as file:
        contents = json.loads(file.readline())
        log.reads |= {number: {key: np.load(file) for key in keys} for number, keys in contents["reads"]}
    log.errors |= {number: tuple(error) for number, error in contents["errors"]}
    log.stats |= {number: dict(counts) for number, counts in contents["stats"]}
    log.failed_pulls += contents["failed_pulls"]


def _work(generator: int, seed: int, start: int, stop: int, folder: Path) -> None:
    program = GENERATORS[generator](seed)
    kv = kvstore.create("dist_sync", average=program.average)
    rank = kv.rank
    log = Log()
    with log.noting_failed_pulls():
        Script(program, rank, log, folder, Options()).run(range(start, stop), kv)
    _write_log(log, folder / f"log-{rank}")


if __name__ == "__main__":
    _work(*map(int, sys.argv[1:5]), Path(sys.argv[5]))
