"""The tasks of `outer.py`: models, data and inner optimizers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from scripts.accuracy.both_ways import convolutional, images
from scripts.accuracy.language import LanguageTask, language_task
from scripts.accuracy.optimizers import adamw, muon, sgd

FINE_TUNING_RATE = 7e-5
"""The inner learning rate; the task's own is too high for the batch of a single worker."""


@dataclass(frozen=True)
class Task:
    """`backward` takes a model and indices of training examples, of which there are `examples`."""

    make: Callable[[], Any]
    backward: Callable[[Any, Tensor], None]
    held_out_loss: Callable[[Any], float]
    examples: int
    batch: int
    rate: float
    optimizers: Callable[[Any, float], list[Any]] = adamw

    def batches(self, seed: int, rank: int) -> Iterator[Tensor]:
        """Yield one worker's batches of indices, without end."""
        generator = torch.Generator().manual_seed(1000 * seed + rank)
        while True:
            yield torch.randint(self.examples, (self.batch,), generator=generator)


def _language(task: LanguageTask) -> Task:
    def backward(model: Any, indices: Tensor) -> None:
        """Write out the gradient of the cross-entropy: on a CPU, `log_softmax` would take a third of a step."""
        tokens = task.train[indices]
        logits, targets = model(tokens[:, :-1], use_cache=False).logits, tokens[:, 1:, None]
        gradient = logits.detach().softmax(2).scatter_add_(2, targets, torch.full(targets.shape, -1.0))
        logits.backward(gradient.div_(targets.numel()))

    return Task(task.make, backward, task.held_out_loss, len(task.train), task.batch, task.rate)


def _scratch() -> Task:
    return _language(language_task("scratch"))


def _lora() -> Task:
    import peft

    task, config = _language(language_task("fine-tune")), peft.LoraConfig(r=8, target_modules="all-linear")
    return replace(task, make=lambda: peft.get_peft_model(task.make(), config), rate=2e-3)


def _distilgpt2() -> Task:
    task = _language(language_task("distilgpt2"))
    return replace(task, rate=1e-4)


def _convolutional() -> Task:
    (inputs, targets), (test_inputs, test_targets) = images("fashion-mnist", 0, square=True)

    def backward(model: Any, indices: Tensor) -> None:
        cross_entropy(model(inputs[indices]), targets[indices]).backward()

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch is not read by mypy
    def held_out_loss(model: Any) -> float:
        return float(cross_entropy(model(test_inputs), test_targets))

    return Task(convolutional, backward, held_out_loss, len(inputs), batch=32, rate=3e-3)


TASKS: dict[str, Callable[[], Task]] = {
    "scratch": _scratch,
    "scratch-sgd": lambda: replace(_scratch(), optimizers=sgd, rate=0.1),
    "scratch-muon": lambda: replace(_scratch(), optimizers=muon),
    "fine-tune": lambda: replace(_language(language_task("fine-tune")), rate=FINE_TUNING_RATE),
    "lora": _lora,
    "distilgpt2": _distilgpt2,
    "conv": _convolutional,
}


@cache
def load_task(name: str) -> Task:
    return TASKS[name]()
