"""A held-out task: ResNet-18, pretrained on ImageNet, with a new head for Fashion-MNIST at 28 x 28 pixels."""

from __future__ import annotations

import transformers
from torch import Tensor

from scripts.accuracy.worth.common.fashion import images
from scripts.accuracy.worth.task import Task


def normalized(pixels: Tensor) -> Tensor:
    return ((pixels - 0.286) / 0.353).unsqueeze(1).expand(-1, 3, -1, -1)


def load() -> Task:
    model = transformers.AutoModelForImageClassification.from_pretrained(
        "microsoft/resnet-18", num_labels=10, ignore_mismatched_sizes=True
    )
    return Task(model, images("train", 7680, normalized), images("t10k", 2048, normalized), rate=2e-4, batch=16)
