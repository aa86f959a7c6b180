"""A task: a model with its data and hyperparameters. Each file in `tasks/` returns one from its function `load`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import torch
from transformers import Trainer, TrainingArguments

Sample = dict[str, Any]

REAL_JOB = {"gradient_accumulation_steps": 8, "warmup_steps": 0.1, "lr_scheduler_type": "cosine", "weight_decay": 0.01}
"""The `TrainingArguments` of most published fine-tuning recipes."""


def plain_trainer(model: Any, samples: list[Sample], arguments: dict[str, Any]) -> Any:
    return Trainer(model, TrainingArguments(**arguments), train_dataset=samples)


def mean_loss(trainer: Any, samples: list[Sample]) -> float:
    loader = torch.utils.data.DataLoader(cast(torch.utils.data.Dataset[Sample], samples), batch_size=16)
    losses = [trainer.model(**batch)["loss"] for batch in loader]
    return float(torch.stack(losses).mean())


def classification(trainer: Any, samples: list[Sample]) -> dict[str, float]:
    batch = torch.utils.data.default_collate(samples)
    output = trainer.model(**batch)
    is_right = output.logits.argmax(1) == batch["labels"]
    return {"loss": float(output.loss), "accuracy": 100 * float(is_right.float().mean())}


@dataclass(frozen=True)
class Task:
    """`rate`, `batch` and the further `TrainingArguments` are one machine's.

    `unrelated_loss` takes the trained model, and measures forgetting. `metrics` replaces `loss`, and returns the
    recipe's own metrics beside it.
    """

    model: Any
    samples: list[Sample]
    held_out: list[Sample]
    rate: float
    batch: int
    arguments: dict[str, Any] = field(default_factory=dict)
    make_trainer: Callable[[Any, list[Sample], dict[str, Any]], Any] = plain_trainer
    loss: Callable[[Any, list[Sample]], float] = mean_loss
    unrelated_loss: Callable[[Any], float] | None = None
    metrics: Callable[[Any, list[Sample]], dict[str, float]] | None = None


def split(samples: Sequence[Sample], training: int, held_out: int) -> tuple[list[Sample], list[Sample]]:
    """Return so many training samples and held-out ones. They are the same for every seed."""
    order = torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))
    shuffled = [samples[index] for index in order]
    return shuffled[held_out : held_out + training], shuffled[:held_out]
