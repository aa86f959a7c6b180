"""The description of one training run. It imports no framework, so a report of cached runs needs none."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

PACKAGE = "scripts.accuracy.worth"


@dataclass(frozen=True)
class Run:
    """`task` and `method` name files in `tasks/` and `methods/`.

    `rate_factor` multiplies the task's learning rate, and `arguments` override `TrainingArguments`. `options` are
    passed to the method's function `train`. With `merges_batches`, a step's accumulated batches become one.
    """

    task: str
    seed: int = 0
    rate_factor: float = 1.0
    arguments: dict[str, Any] = field(default_factory=dict)
    method: str = "alone"
    options: dict[str, Any] = field(default_factory=dict)
    merges_batches: bool = False

    @property
    def task_module(self) -> str:
        return f"{PACKAGE}.tasks.{self.task}"

    @property
    def method_module(self) -> str:
        return f"{PACKAGE}.methods.{self.method}"
