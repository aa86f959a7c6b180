"""Builds and evaluates a task's Trainer, in the same way for every method."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from transformers import PrinterCallback

from scripts.accuracy.worth.task import Task


@contextmanager
def trainer_of(task: Task, arguments: dict[str, Any]) -> Iterator[Any]:
    """Yield a Trainer for one epoch. `arguments` override its `TrainingArguments`."""
    with tempfile.TemporaryDirectory() as folder:
        defaults = {
            "output_dir": folder,
            "num_train_epochs": 1,
            "learning_rate": task.rate,
            "per_device_train_batch_size": task.batch,
            "save_strategy": "no",
            "use_cpu": True,
            "disable_tqdm": True,
        }
        trainer = task.make_trainer(task.model, task.samples, defaults | task.arguments | arguments)
        trainer.remove_callback(PrinterCallback)
        yield trainer


def trained_weights(task: Task) -> torch.Tensor:
    """Return a flat copy."""
    return torch.cat([weight.detach().flatten() for weight in task.model.parameters() if weight.requires_grad])


def held_out_metrics(task: Task, trainer: Any) -> dict[str, float]:
    trainer.model.eval()
    with torch.no_grad():
        return task.metrics(trainer, task.held_out) if task.metrics else {"loss": task.loss(trainer, task.held_out)}


def evaluate(task: Task, trainer: Any, start: torch.Tensor) -> dict[str, Any]:
    """`start`: the `trained_weights` before training."""
    trainer.model.eval()
    with torch.no_grad():
        result = {"steps": trainer.state.global_step, "distance": float(trained_weights(task).dist(start))}
        result |= held_out_metrics(task, trainer)
        if task.unrelated_loss is not None:
            result["unrelated_loss"] = task.unrelated_loss(trainer.model)
    return result
