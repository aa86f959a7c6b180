"""Records a learning curve without pausing the training for evaluations."""

from __future__ import annotations

import time
from typing import Any

import torch
from transformers import TrainerCallback

from scripts.accuracy.worth.task import Task
from scripts.accuracy.worth.train import held_out_metrics, trained_weights


class Curve(TrainerCallback):  # type: ignore[misc]  # transformers is not read by mypy
    """Copies the trained weights at the start of each of `points` equal parts of the run. Buffers are not copied."""

    def __init__(self, task: Task, points: int) -> None:
        self._task, self._points = task, points
        self._copies: list[tuple[dict[str, float], torch.Tensor]] = []

    def on_step_begin(self, args: Any, state: Any, *_: Any, **others: Any) -> None:
        copied = len(self._copies)
        if copied < self._points and state.global_step * self._points >= copied * state.max_steps:
            self._copies.append(({"step": state.global_step, "time": time.monotonic()}, trained_weights(self._task)))

    def evaluate(self, trainer: Any) -> list[dict[str, float]]:
        """Return each copy's step, time and held-out metrics. This overwrites the model's weights."""
        parameters = [weight for weight in self._task.model.parameters() if weight.requires_grad]
        points = []
        for moment, weights in self._copies:
            torch.nn.utils.vector_to_parameters(weights, parameters)
            points.append(moment | held_out_metrics(self._task, trainer))
        return points
