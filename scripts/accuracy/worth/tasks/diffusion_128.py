"""A diffusion loss, from scratch: predict the noise on Fashion-MNIST at 14 x 14 pixels. A step has 128 pictures."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from scripts.accuracy.worth.common.fashion import images
from scripts.accuracy.worth.task import REAL_JOB, Sample, Task, mean_loss

PIXELS = 14 * 14
WIDTH = 256


class Denoiser(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(PIXELS + 1, WIDTH), nn.Linear(WIDTH, PIXELS)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.SiLU(), nn.Linear(WIDTH, WIDTH))
            for _ in range(2)
        )

    def forward(self, pixel_values: Tensor) -> dict[str, Tensor]:
        """As in diffusers' scripts, the noise comes from the global generator."""
        level, noise = torch.rand(len(pixel_values), 1), torch.randn_like(pixel_values)
        hidden = self.first(torch.cat([(1 - level).sqrt() * pixel_values + level.sqrt() * noise, level], dim=1))
        for block in self.blocks:
            hidden = hidden + block(hidden)
        return {"loss": nn.functional.mse_loss(self.last(hidden), noise)}


def pictures(part: str, count: int) -> list[Sample]:
    labelled = images(part, count, lambda pixels: nn.functional.avg_pool2d(2 * pixels - 1, 2).flatten(1))
    return [{"pixel_values": sample["pixel_values"]} for sample in labelled]


def loss_with_fixed_noise(trainer: Any, samples: list[Sample]) -> float:
    torch.manual_seed(0)
    return mean_loss(trainer, samples)


def load() -> Task:
    training, held_out = pictures("train", 59_392), pictures("t10k", 4096)
    return Task(Denoiser(), training, held_out, rate=7e-3, batch=16, arguments=REAL_JOB, loss=loss_with_fixed_noise)
