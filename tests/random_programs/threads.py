"""Runs a program with a thread for each rank, the scheduler and each server."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from tests.kvstore.conftest import Job
from tests.random_programs import program as p
from tests.random_programs import third_party
from tests.random_programs.program import Program
from tests.random_programs.script import Log, Options, Script

TIMEOUT = 30.0

Serve = Callable[[int, int, dict[str, Any]], AbstractContextManager[dict[str, Any]]]
"""Runs the scheduler and the servers for (workers, servers, settings), and yields the workers' settings."""


@contextlib.contextmanager
def serve_over_tcp(workers: int, servers: int, settings: dict[str, Any]) -> Iterator[dict[str, Any]]:
    with contextlib.closing(Job()) as job:
        yield job.serve(workers, servers, {"transport": "tcp", **settings})


def run_in_threads(program: Program, folder: Path, options: Options, serve: Serve = serve_over_tcp) -> list[Log]:
    """Return each rank's log. `folder` gets the program's checkpoints."""
    logs = [Log() for _ in range(program.workers)]
    for numbers, servers, settings in jobs_of(program, folder):
        if "resume" in settings:  # as a launcher does
            settings["resume"] = resume_text(latest_whole(Path(settings["resume"])))
        with (
            third_party.registered(),
            logs[0].noting_failed_pulls(),
            serve(program.workers, servers, {"timeout": TIMEOUT, **settings}) as found,
        ):
            _run_ranks(program, numbers, found, logs, folder, options)
    return logs


def jobs_of(program: Program, folder: Path) -> list[tuple[range, int, dict[str, Any]]]:
    """Return the steps, the number of servers and the settings of each job: two if the program resumes, else one."""
    for number, (_, action) in enumerate(program.steps):
        if isinstance(action, p.Resume):
            (folder / "periodic").mkdir()
            periodic = str(folder / "periodic")
            resumed = program.settings | {"resume": periodic, "checkpoint_every": 0}
            return [
                (range(number), program.servers, program.settings | {"checkpoint_dir": periodic}),
                (range(number, len(program.steps)), action.servers, resumed),
            ]
    return [(range(len(program.steps)), program.servers, program.settings)]


def _run_ranks(
    program: Program, numbers: range, settings: dict[str, Any], logs: list[Log], folder: Path, options: Options
) -> None:
    """Run one job's workers, and raise the error of the one that failed first."""
    meetings = {
        number: threading.Barrier(len(ranks), timeout=2 * TIMEOUT)
        for number, (ranks, action) in enumerate(program.steps)
        if isinstance(action, p.Meet)
    }

    def run_rank(rank: int) -> None:
        create = partial(kvstore.create, "dist_sync", average=program.average, worker_id=rank, **settings)
        script = Script(program, rank, logs[rank], folder, options, create, lambda number: meetings[number].wait())
        script.run(numbers, create() if rank < settings.get("initial_workers", program.workers) else None)

    with ThreadPoolExecutor(program.workers) as pool:
        try:
            for future in as_completed([pool.submit(run_rank, rank) for rank in range(program.workers)]):
                future.result()
        finally:
            for meeting in meetings.values():
                meeting.abort()
