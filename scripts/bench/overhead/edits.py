"""What edit detection costs, relative to a step of AdamW and to a whole training step of a small transformer.

    python scripts/bench/overhead/edits.py [--device cuda] [--width 512] [--layers 4] [--tokens 1024]

Steps with and without detection alternate in one process, and their medians are compared. Nothing is communicated, so
the share of a distributed step is smaller. `detect_edits=False` saves this time.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable

import click
import torch

from kvstore.bindings.torch.edits import EditDetector, StepHooks
from kvstore.bindings.torch.model.parameters import Parameters


class Training:
    """A model and its optimizer, with the seconds that each forward and backward pass, and each update, took."""

    def __init__(self, device: torch.device, width: int, layers: int, tokens: int, detect_edits: bool) -> None:
        torch.manual_seed(0)
        blocks = (torch.nn.TransformerEncoderLayer(width, 8, 4 * width, 0.0, batch_first=True) for _ in range(layers))
        self.net = torch.nn.Sequential(*blocks).to(device)
        self._inputs = torch.randn(max(tokens // 128, 1), 128, width, device=device)
        self._optimizer = torch.optim.AdamW(self.net.parameters())
        self._edits = EditDetector(Parameters(self.net), enabled=detect_edits)
        StepHooks(self._edits).add(self._optimizer)
        self.passes: list[float] = []
        self.updates: list[float] = []

    def step(self) -> None:
        self._optimizer.zero_grad()
        self.passes.append(self._seconds(lambda: self.net(self._inputs).square().mean().backward()))
        self.updates.append(self._seconds(self._optimizer.step))

    def _seconds(self, call: Callable[[], object]) -> float:
        started = time.perf_counter()
        call()
        if not self._inputs.is_cpu:
            torch.get_device_module(self._inputs.device).synchronize()
        return time.perf_counter() - started


@click.command(context_settings={"show_default": True})
@click.option("--device", default="cpu")
@click.option("--width", type=click.IntRange(8), default=512)
@click.option("--layers", type=click.IntRange(1), default=4)
@click.option("--tokens", type=click.IntRange(128), default=1024, help="Tokens in a batch.")
@click.option("--repeat", type=click.IntRange(2), default=15)
def main(device: str, width: int, layers: int, tokens: int, repeat: int) -> None:
    on, off = (Training(torch.device(device), width, layers, tokens, detects) for detects in (True, False))
    for _ in range(repeat):
        on.step()
        off.step()
    passes = statistics.median(on.passes[1:] + off.passes[1:])
    detecting, plain = statistics.median(on.updates[1:]), statistics.median(off.updates[1:])
    print(f"{sum(weight.numel() for weight in on.net.parameters()) / 1e6:.1f} million parameters on {device}")
    print(f"AdamW's step: {detecting / plain:.2f} times as long with edit detection")
    print(f"a training step of {tokens} tokens: {(passes + detecting) / (passes + plain):.3f} times as long")


if __name__ == "__main__":
    main()
