"""DDP, computed by one process with all workers' batches. Batch normalization thus acts as `SyncBatchNorm`."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from transformers import TrainingArguments

from scripts.accuracy.worth.methods import alone
from scripts.accuracy.worth.task import Task

WARMUP = 0.05
"""The share of its steps in which DDP warms up. Its scaled rate is too high for the first ones."""


def train(task: Task, arguments: dict[str, Any], workers: int, scale_beta1: bool, points: int = 0) -> dict[str, Any]:
    """`scale_beta1` keeps Adam's momentum as long, in samples, as on one machine."""
    arguments = {"warmup_steps": WARMUP} | task.arguments | arguments
    if "max_steps" in arguments:
        arguments["max_steps"] //= workers
    if scale_beta1:
        arguments["adam_beta1"] = arguments.get("adam_beta1", TrainingArguments.adam_beta1) ** workers
    task = replace(task, rate=task.rate * math.sqrt(workers), batch=task.batch * workers)
    return alone.train(task, arguments, points=points)
