"""Loads a run's task, and trains it with the run's method."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import lru_cache
from importlib import import_module
from typing import Any

import torch
import transformers

from scripts.accuracy.worth.run import Run
from scripts.accuracy.worth.task import Task


def execute(run: Run) -> dict[str, Any]:
    task = load_task(run.task_module, run.seed)
    task = replace(task, rate=task.rate * run.rate_factor)
    if run.merges_batches:
        batch = task.batch * task.arguments.get("gradient_accumulation_steps", 1)
        task = replace(task, batch=batch, arguments=task.arguments | {"gradient_accumulation_steps": 1})
    method = import_module(run.method_module)
    before = _cpu_seconds()
    result = method.train(task, run.arguments | {"seed": run.seed}, **run.options)
    return {**result, "cpu_seconds": round(_cpu_seconds() - before, 1)}


@lru_cache(maxsize=3)
def load_task(module: str, seed: int) -> Task:
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # its threads would not survive a fork
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    load = import_module(module).load
    transformers.set_seed(seed)
    task: Task = load()
    return task


def _cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system
