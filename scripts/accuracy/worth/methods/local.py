"""Local steps: a real job on loopback, whose workers share the data through `LocalStepsCallback`."""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Any

from transformers import TrainerCallback

from kvstore.bindings.huggingface import LocalStepsCallback
from kvstore.config import environment_of
from kvstore.timings import PASS_FLOOR_SECONDS
from scripts.accuracy.worth.forked import in_processes
from scripts.accuracy.worth.pace import Pace, describe
from scripts.accuracy.worth.servers import TIMEOUT, servers
from scripts.accuracy.worth.task import Task
from scripts.accuracy.worth.train import evaluate, trained_weights, trainer_of


class Interrupted(Exception):
    """Ends a worker's training as a crash would, without a last round or a checkpoint."""


class FromStep(TrainerCallback):  # type: ignore[misc]  # transformers is not read by mypy
    """Calls `action` after each step from this one on. A straggler's step count skips values."""

    def __init__(self, step: int, action: Callable[[], None]) -> None:
        self._step, self._action = step, action

    def on_step_end(self, args: Any, state: Any, *_: Any, **others: Any) -> None:
        if state.global_step >= self._step:
            self._action()


def interrupt() -> None:
    raise Interrupted


def train(
    task: Task,
    arguments: dict[str, Any],
    settings: dict[str, Any],
    step_seconds: list[float],
    timings: dict[str, Any] | None = None,
    join_at: int = 0,
    resume_at: int = 0,
    floor: float = PASS_FLOOR_SECONDS,
) -> dict[str, Any]:
    """`settings` are the callback's. `step_seconds` has each worker's shortest time for one of the script's steps.

    With `timings`, the job chooses its rounds by that model, whatever its steps take. Half of the workers join after
    the step `join_at`. After the step `resume_at` the job fails, and new processes resume it from its checkpoint.
    `floor` is the least time of a pass in the typical job, for both the timings and the padding.
    """
    start, count = trained_weights(task), len(step_seconds)
    initial_workers = count - count // 2 if join_at else count
    may_join = multiprocessing.get_context("fork").Event()

    def worker(job: dict[str, Any], rank: int, event: FromStep) -> dict[str, Any]:
        os.environ.update(environment_of(worker_id=rank, **job))
        if timings is not None:
            os.environ.update(environment_of(timings=timings | {"floor": floor}))
        with trainer_of(task, arguments) as trainer, suppress(Interrupted):
            pace, callback = Pace(step_seconds[rank], trainer, floor), LocalStepsCallback(share_data=True, **settings)
            trainer.add_callback(pace)
            trainer.add_callback(event)
            if rank >= initial_workers and not may_join.wait(TIMEOUT):
                raise TimeoutError(f"worker {rank} cannot join: the job has not reached step {join_at} in {TIMEOUT} s")
            callback.attach(trainer)
            trainer.train()
            result = {"began": pace.began, "ended": time.monotonic(), "overruns": pace.overruns}
            result["steps"] = len(pace.sizes)
            assert callback.local is not None
            progress = {"rounds": callback.local.stats()["rounds"], "epochs": trainer.state.epoch}
            progress["shortfall"] = callback.local.kvstore.participation.shortfall
            progress["batches"] = [(describe(size), len(list(steps))) for size, steps in groupby(pace.sizes)]
            progress["efficiency"] = pace.efficiency
            callback.local.kvstore.close()
            if rank > 0:  # it has the same parameters
                return result
            return {**result, "job": evaluate(task, trainer, start) | progress}
        return {}

    def attempt(event: FromStep, job_settings: dict[str, Any]) -> list[dict[str, Any]]:
        with servers(count, **job_settings) as job:
            return in_processes([partial(worker, job, rank, event) for rank in range(count)])

    with tempfile.TemporaryDirectory() as folder:
        job_settings: dict[str, Any] = {}
        if join_at:
            job_settings = {"max_workers": count, "initial_workers": initial_workers, "min_workers": 1}
        elif resume_at:
            job_settings = {"checkpoint_dir": folder, "checkpoint_every": 1}
            if any(attempt(FromStep(resume_at, interrupt), job_settings)):
                raise SystemExit(f"--resume-at: the job has ended before step {resume_at}; give an earlier one")
        workers = attempt(FromStep(join_at, may_join.set), job_settings)
    seconds = max(own["ended"] for own in workers) - min(own["began"] for own in workers)
    result = workers[0]["job"]
    return {
        **result,
        "samples_per_second": result["epochs"] * len(task.samples) / seconds,
        "own_steps": [own["steps"] for own in workers],
        "overruns": sum(own["overruns"] for own in workers),
    }
