"""A held-out recipe for an image classifier: the first half of a pretrained ResNet-18 learns Fashion-MNIST."""

from __future__ import annotations

import transformers

from scripts.accuracy.worth.common.fashion import images
from scripts.accuracy.worth.task import Task, classification
from scripts.accuracy.worth.tasks.resnet import normalized


def load() -> Task:
    model = transformers.AutoModelForImageClassification.from_pretrained(
        "microsoft/resnet-18", num_labels=10, depths=[2, 2], hidden_sizes=[64, 128], ignore_mismatched_sizes=True
    )
    training, held_out = images("train", 7680, normalized), images("t10k", 2048, normalized)
    return Task(model, training, held_out, rate=2e-4, batch=16, metrics=classification)
