"""One machine without gradkv."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from scripts.accuracy.worth.curve import Curve
from scripts.accuracy.worth.forked import in_processes
from scripts.accuracy.worth.task import Task
from scripts.accuracy.worth.train import evaluate, trained_weights, trainer_of


def train(task: Task, arguments: dict[str, Any], part: float = 1, points: int = 0) -> dict[str, Any]:
    """Train on 1 / `part` of the data, with a schedule that ends there. The learning curve has `points` points."""
    start, given = trained_weights(task), task.arguments | arguments
    if "max_steps" in task.arguments:
        arguments = arguments | {"max_steps": int(given["max_steps"] / part)}
    elif "num_train_epochs" in task.arguments:  # several epochs on fewer samples would be a weaker baseline
        arguments = arguments | {"num_train_epochs": given["num_train_epochs"] / part}
    else:
        task = replace(task, samples=task.samples[: int(len(task.samples) / part)])

    def machine() -> dict[str, Any]:
        with trainer_of(task, arguments) as trainer:
            trainer.add_callback(curve := Curve(task, points))
            trainer.train()
            return evaluate(task, trainer, start) | {"curve": curve.evaluate(trainer)}

    return in_processes([machine])[0]
