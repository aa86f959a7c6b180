"""`answers` with the batches and `max_steps` of many notebooks."""

from __future__ import annotations

from dataclasses import replace

from scripts.accuracy.worth.task import Task
from scripts.accuracy.worth.tasks import answers


def load() -> Task:
    arguments = {"gradient_accumulation_steps": 4, "max_steps": 300, "warmup_steps": 5, "weight_decay": 0.01}
    return replace(answers.load(), batch=2, arguments=arguments)
