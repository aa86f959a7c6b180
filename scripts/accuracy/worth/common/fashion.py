"""Fashion-MNIST from Debian's package. The demo's reader imports gradkv, which baselines must not depend on."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from pathlib import Path

import torch
from torch import Tensor

from scripts.accuracy.worth.task import Sample

FOLDER = Path("/usr/share/datasets/fashion-mnist")


def images(part: str, count: int, transform: Callable[[Tensor], Tensor]) -> list[Sample]:
    """Return the first samples of `train` or `t10k`. `transform` gets their pixels: (count, 28, 28), from 0 to 1."""
    if not FOLDER.exists():
        raise SystemExit("the image tasks need Fashion-MNIST: apt install dataset-fashion-mnist")
    pixels = _read(f"{part}-images-idx3-ubyte.gz", header=16, size=count * 28 * 28).view(count, 28, 28) / 255
    labels = _read(f"{part}-labels-idx1-ubyte.gz", header=8, size=count).long()
    return [{"pixel_values": image, "labels": label} for image, label in zip(transform(pixels), labels, strict=True)]


def _read(name: str, header: int, size: int) -> Tensor:
    with gzip.open(FOLDER / name) as file:
        file.seek(header)
        return torch.frombuffer(bytearray(file.read(size)), dtype=torch.uint8)
