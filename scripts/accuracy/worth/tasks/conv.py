"""A small convolutional network, trained from scratch on Fashion-MNIST."""

from __future__ import annotations

from torch import Tensor, nn

from scripts.accuracy.convolutional import convolutional
from scripts.accuracy.worth.common.fashion import images
from scripts.accuracy.worth.task import Task


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = convolutional()

    def forward(self, pixel_values: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": nn.functional.cross_entropy(self.layers(pixel_values), labels)}


def centered(pixels: Tensor) -> Tensor:
    return pixels - 0.3


def load() -> Task:
    return Task(Classifier(), images("train", 51_200, centered), images("t10k", 10_000, centered), rate=3e-3, batch=32)
