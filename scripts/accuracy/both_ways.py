"""Trains with raw gradients and with `{'type': 'auto'}`, and shows the difference.

    python scripts/accuracy/both_ways.py                              # 4 workers, 1 server; every task and method
    python scripts/accuracy/both_ways.py --task digits --method Adam --seeds 1

The two runs of a pair differ in nothing but the compression. Learning rates were chosen for raw gradients. `text` is
the source of Python's standard library, byte by byte; its last tenth is for testing. Fashion-MNIST needs Debian's
package dataset-fashion-mnist.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
import kvstore
from kvstore.bindings.torch import DistributedOptimizer, LocalSteps
from kvstore.compression.registry import codec_fields
from scripts.accuracy.convolutional import convolutional
from scripts.training.data import load_images

type Examples = tuple[Tensor, Tensor]
"""Inputs and targets: images and their classes, or sequences of bytes and the bytes that follow."""
BATCH = 32
LOCAL_EVERY = 50


class Attention(nn.Module):
    """A transformer of two layers that predicts the next of 128 characters: 84,000 parameters."""

    def __init__(self, width: int = 64, length: int = 64) -> None:
        super().__init__()
        self.characters, self.positions = nn.Embedding(128, width), nn.Embedding(length, width)
        layer = nn.TransformerEncoderLayer(width, 4, 2 * width, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(width, 128)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(length), persistent=False)

    def forward(self, text: Tensor) -> Tensor:
        """Logits of shape (batch, length, 128)."""
        hidden = self.characters(text) + self.positions.weight
        scores: torch.Tensor = self.head(self.layers(hidden, mask=self.mask, is_causal=True))
        return scores


def perceptron(pixels: int) -> nn.Module:
    return nn.Sequential(nn.Linear(pixels, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10))


def next_character() -> nn.Module:
    """Predicts a character from the 16 before it: 343,000 parameters."""
    return nn.Sequential(nn.Embedding(128, 16), nn.Flatten(), nn.Linear(256, 890), nn.Tanh(), nn.Linear(890, 128))


def images(name: str, seed: int, square: bool = False) -> tuple[Examples, Examples]:
    found = load_images(name, seed)
    train, test = (torch.from_numpy(part) - 0.3 for part in found.scaled())
    if square:
        train, test = (part.reshape(-1, 28, 28) for part in (train, test))
    labels = (torch.tensor(part).long() for part in (found.train_labels, found.test_labels))
    return (train, next(labels)), (test, next(labels))


def text(length: int, last_only: bool) -> tuple[Examples, Examples]:
    """Sequences of characters and, for each or for the last alone, the one that follows."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    joined = b"".join(file.read_bytes() for file in files)
    characters = torch.from_numpy(np.minimum(np.frombuffer(joined, np.uint8), 127).astype(np.int64))
    starts = range(0, len(characters) - length - 1, length // 4)
    sequences = torch.stack([characters[start : start + length + 1] for start in starts])
    examples = sequences[:, :-1], sequences[:, -1] if last_only else sequences[:, 1:]
    cut = len(sequences) * 9 // 10
    return (examples[0][:cut], examples[1][:cut]), (examples[0][cut:][:4000], examples[1][cut:][:4000])


@dataclass(frozen=True)
class Task:
    """What to train, for how many steps, and the learning rate of each method."""

    model: Callable[[], nn.Module]
    examples: Callable[[int], tuple[Examples, Examples]]
    steps: int
    rates: Mapping[str, float]


TASKS = {
    "digits": Task(lambda: perceptron(64), lambda seed: images("digits", seed), 600, {"momentum": 0.05, "Adam": 1e-3}),
    "Fashion-MNIST": Task(
        lambda: perceptron(784), lambda seed: images("fashion-mnist", seed), 1500, {"momentum": 0.02, "Adam": 5e-4}
    ),
    "convolutions": Task(
        convolutional, lambda seed: images("fashion-mnist", seed, square=True), 1500, {"momentum": 0.02, "Adam": 1e-3}
    ),
    "transformer": Task(Attention, lambda seed: text(64, last_only=False), 1000, {"momentum": 0.1, "Adam": 2e-3}),
    "language model": Task(next_character, lambda seed: text(16, last_only=True), 3000, {"local steps": 1e-3}),
}


def work(task: Task, method: str, compression: Any, seed: int) -> dict[str, float]:
    """Be one worker: train, and return the test set's accuracy in per cent, its loss, and the bytes moved."""
    torch.set_num_threads(1)
    (inputs, targets), (test_inputs, test_targets) = task.examples(seed)
    torch.manual_seed(seed)
    model, rate = task.model(), task.rates[method]
    with kvstore.create("dist_sync") as store:
        local = None
        optimizer: Any
        if method == "local steps":
            optimizer = torch.optim.AdamW(model.parameters(), rate)
            local = LocalSteps(model, LOCAL_EVERY, store, compression, optimizer=optimizer)
        else:
            parameters = model.parameters()
            inner = (
                torch.optim.SGD(parameters, rate, 0.9) if method == "momentum" else torch.optim.Adam(parameters, rate)
            )
            optimizer = DistributedOptimizer(inner, model.named_parameters(), store, compression)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, task.steps)
        for batch in batches(len(inputs), task.steps, seed, store.rank, store.num_workers):
            optimizer.zero_grad()
            cross_entropy(model(inputs[batch]).flatten(0, -2), targets[batch].flatten()).backward()
            optimizer.step()
            if local is not None:
                local.step()
            schedule.step()
        if local is not None:
            local.finish()
        moved = store.stats()["total"]
    with torch.no_grad():
        logits, wanted = model(test_inputs).flatten(0, -2), test_targets.flatten()
        accuracy = 100 * (logits.argmax(1) == wanted).float().mean().item()
        loss = cross_entropy(logits, wanted).item()
    return {"accuracy": accuracy, "loss": loss, "sent": moved["sent_bytes"], "pulled": moved["pulled_bytes"]}


def batches(count: int, steps: int, seed: int, rank: int, workers: int) -> Iterator[Tensor]:
    """This worker's examples of each step, drawn from its own part of them all."""
    mine = torch.randperm(count, generator=torch.Generator().manual_seed(seed))[rank::workers]
    choice = torch.Generator().manual_seed(1000 * seed + rank)
    for _ in range(steps):
        yield mine[torch.randint(len(mine), (BATCH,), generator=choice)]


def run(workers: int, *options: str) -> dict[str, float]:
    """Run one job; what its first worker found."""
    launch = [sys.executable, "-m", "kvstore.server", "launch", "-n", str(workers), "-s", "1", "--"]
    program = [sys.executable, __file__, "--worker", *options]
    done = subprocess.run([*launch, *program], stdout=subprocess.PIPE, env={**os.environ, "OMP_NUM_THREADS": "1"})
    lines = [line[line.index("{") :] for line in done.stdout.decode().splitlines() if '"accuracy"' in line]
    if done.returncode or not lines:
        raise SystemExit(f"a worker failed ({' '.join(options)}); see above")
    found: dict[str, float] = json.loads(lines[0])
    return found


def with_error(values: list[float], digits: int) -> str:
    error = statistics.stdev(values) / len(values) ** 0.5 if len(values) > 1 else 0.0
    return f"{statistics.fmean(values):+.{digits}f} ± {error:.{digits}f}"


@click.command(help=__doc__)
@click.option("--task", "tasks", multiple=True, type=click.Choice(list(TASKS)), help="Of all tasks, these.")
@click.option("--method", "methods", multiple=True, type=click.Choice(["momentum", "Adam", "local steps"]))
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--workers", type=click.IntRange(2), default=4, show_default=True)
@click.option("--codec", default="auto", show_default=True, help="In place of auto, such as auto,bits=2.")
@click.option("--worker", "run_as", type=(str, str, str, int), hidden=True)
def main(
    tasks: tuple[str, ...], methods: tuple[str, ...], seeds: int, workers: int, codec: str,
    run_as: tuple[str, str, str, int] | None,
) -> None:  # fmt: skip
    if run_as is not None:
        task, method, compression, seed = run_as
        chosen = None if compression == "raw" else codec_fields(compression)
        found = work(TASKS[task], method, chosen, seed)
        print(json.dumps(found), flush=True)
        return
    columns = ("task", "method", "raw", f"{codec} - raw, points", "loss, %", "fewer bytes")
    table = Table(*columns, title=f"{workers} workers, {seeds} seeds")
    for name in tasks or TASKS:
        for method in methods or TASKS[name].rates:
            if method not in TASKS[name].rates:
                continue
            pairs = [[run(workers, name, method, way, str(seed)) for way in ("raw", codec)] for seed in range(seeds)]
            bytes_each_way = [[pair[0][way] / pair[1][way] for pair in pairs] for way in ("sent", "pulled")]
            table.add_row(
                name, method, f"{statistics.fmean(raw['accuracy'] for raw, _ in pairs):.2f} %",
                with_error([auto["accuracy"] - raw["accuracy"] for raw, auto in pairs], 2),
                with_error([100 * (auto["loss"] / raw["loss"] - 1) for raw, auto in pairs], 2),
                " / ".join(f"{statistics.fmean(ratios):.1f}" for ratios in bytes_each_way),
            )  # fmt: skip
            Console(stderr=True).print(f"{name}, {method}: done")
    Console().print(table)


if __name__ == "__main__":
    main()
