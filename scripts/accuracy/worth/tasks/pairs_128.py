"""A held-out task with a contrastive loss: match the halves of Fashion-MNIST's pictures. A step has 128."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from scripts.accuracy.worth.common.fashion import images
from scripts.accuracy.worth.task import REAL_JOB, Task

TEMPERATURE = 0.05


class TwoTowers(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.towers = nn.ModuleList(
            nn.Sequential(nn.Linear(14 * 28, 128), nn.LayerNorm(128), nn.GELU(), nn.Linear(128, 32)) for _ in range(2)
        )

    def forward(self, pixel_values: Tensor, labels: Tensor) -> dict[str, Tensor]:
        """The other pictures of a batch are the negatives."""
        halves = zip(self.towers, pixel_values.unbind(1), strict=True)
        upper, lower = (nn.functional.normalize(tower(half)) for tower, half in halves)
        return {"loss": nn.functional.cross_entropy(upper @ lower.T / TEMPERATURE, torch.arange(len(labels)))}


def halves(pixels: Tensor) -> Tensor:
    return (pixels - 0.3).view(len(pixels), 2, -1)


def load() -> Task:
    training, held_out = images("train", 59_392, halves), images("t10k", 10_000, halves)
    return Task(TwoTowers(), training, held_out, rate=2e-3, batch=16, arguments=REAL_JOB)
