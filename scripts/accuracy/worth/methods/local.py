"""Local steps: a real job on loopback, whose workers share the data through `LocalStepsCallback`."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

import kvstore
from kvstore.bindings.huggingface import LocalStepsCallback
from kvstore.config import environment_of
from kvstore.launchers.supervised import Share, Supervised
from kvstore.server.launch.plan import new_job
from scripts.accuracy.worth.forked import in_processes
from scripts.accuracy.worth.pace import Pace
from scripts.accuracy.worth.task import Task
from scripts.accuracy.worth.train import evaluate, trained_weights, trainer_of


def train(
    task: Task,
    arguments: dict[str, Any],
    settings: dict[str, Any],
    step_seconds: list[float],
    timings: dict[str, Any] | None = None,
) -> dict[str, Any]:
    """`settings` are the callback's. `step_seconds` has each worker's shortest time for one of the script's steps.

    With `timings`, the job chooses its rounds by that model, whatever its steps take.
    """
    start = trained_weights(task)

    def worker(job: dict[str, Any], rank: int) -> dict[str, Any]:
        os.environ.update(environment_of(worker_id=rank, **job))
        if timings is not None:
            os.environ.update(environment_of(timings=timings))
        with trainer_of(task, arguments) as trainer:
            pace, callback = Pace(step_seconds[rank]), LocalStepsCallback(share_data=True, **settings)
            trainer.add_callback(pace)
            callback.attach(trainer)
            trainer.train()
            result = {"began": pace.began, "ended": time.monotonic(), "steps": pace.steps, "overruns": pace.overruns}
            assert callback.local is not None
            progress = {"rounds": callback.local.stats()["rounds"], "epochs": trainer.state.epoch}
            progress["shortfall"] = callback.local.kvstore.participation.shortfall
            if trainer.args.gradient_accumulation_steps > 1:
                progress["accumulation"] = [(size, len(list(steps))) for size, steps in groupby(pace.batches)]
            callback.local.kvstore.close()
            if rank > 0:  # it has the same parameters
                return result
            return {**result, "job": evaluate(task, trainer, start) | progress}

    with servers(len(step_seconds)) as job:
        workers = in_processes([partial(worker, job, rank) for rank in range(len(step_seconds))])
    seconds = max(own["ended"] for own in workers) - min(own["began"] for own in workers)
    result = workers[0]["job"]
    return {
        **result,
        "samples_per_second": result["epochs"] * len(task.samples) / seconds,
        "own_steps": [own["steps"] for own in workers],
        "overruns": sum(own["overruns"] for own in workers),
    }


@contextmanager
def servers(workers: int) -> Iterator[dict[str, Any]]:
    """Start a scheduler and a server on this machine, and yield the workers' settings."""
    # They must import this tree's gradkv, not an installed one or the working directory's.
    paths = [str(Path(kvstore.__file__).parents[1]), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    os.environ.update(PYTHONPATH=os.pathsep.join(dict.fromkeys(filter(None, paths))), PYTHONSAFEPATH="1")
    settings: dict[str, Any] = {"root_uri": "127.0.0.1", "root_port": 0, "num_workers": workers, "num_servers": 1}
    settings |= {"job": new_job(), "timeout": 600, "dead_after": 300}  # a busy machine is no failure
    supervisor = Supervised(settings, Share(scheduler=True, servers=(0,)), timeout=600)
    try:
        yield settings | supervisor.settings
    finally:
        supervisor.stop()
