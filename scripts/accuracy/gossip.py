"""Trains a classifier on workers that exchange parts of their models, and prints the table of docs/measured/gossip.md.

    OPENBLAS_NUM_THREADS=1 python scripts/accuracy/gossip.py --seeds 5
    OPENBLAS_NUM_THREADS=1 python scripts/accuracy/gossip.py --data fashion-mnist

Beside it: synchronous SGD, where every worker sends its whole gradient and gets the whole model; and workers that
exchange nothing. All workers are trained at once in this process, whose matrices are so small that one thread is best;
pairs, selected elements and averages are those of a job. Traffic is what a worker sends and receives. Ends with 1 if,
with data alike on all workers, the mean model of gossip with c = 100 is more than a point below synchronous SGD or took
more than 1/80 of its traffic.
"""

from __future__ import annotations

import itertools
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import click
import numpy as np
from numpy.typing import NDArray

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.gossip.mask import masks
from kvstore.gossip.settings import GossipSettings
from kvstore.server.measure.gossip import Scheme, exchanges, mix, uniform
from scripts.training.data import CLASSES, FASHION_MNIST, Images, load_images
from scripts.training.model import Weights, accuracy, loss_and_gradients, new_weights

WORKERS, BATCH, RATE, ROUNDS = 8, 32, 0.1, 3000
ELEMENTS = 50_000
"""The hidden layer is so large that the model has at least as many."""

PARITY, TRAFFIC = 0.01, 80
SYNCHRONOUS, ALONE = "synchronous SGD", "no exchange"
GOSSIP = {"gossip, c = 100": 100, "gossip, c = 10": 10}
EXCHANGES = [SYNCHRONOUS, *GOSSIP, ALONE]
ALIKE, TWO_CLASSES = SPLITS = ["alike", "two classes each"]
"""How images are dealt to workers."""
DATA = ["digits", "fashion-mnist"]


def weights_in(flat: NDArray[np.float32], model: Weights) -> Weights:
    """The weights of many models, of the shapes of `model`, as views of `flat`: (models, elements)."""
    parts = np.split(flat, np.cumsum([value.size for value in model.values()])[:-1], axis=1)
    return {key: part.reshape(-1, *model[key].shape) for key, part in zip(model, parts, strict=True)}


class Result(NamedTuple):
    """Accuracies of the mean of all models and, on average, of a worker's own; a worker's traffic in MB."""

    mean: float
    single: float
    megabytes: float


def row(data: str, split: str, name: str, results: list[Result]) -> str:
    """One line of the table, from all seeds, as Markdown."""
    means = [result.mean for result in results]
    spread = f" ± {100 * statistics.stdev(means):.2f}" if len(means) > 1 else ""
    mean, single = 100 * statistics.fmean(means), 100 * statistics.fmean(result.single for result in results)
    figures = f"{mean:.2f}{spread} | {single:.2f} | {results[0].megabytes:.1f}"
    return f"| {data}, {WORKERS} workers | {split} | {name} | {figures} |"


def train(name: str, images: Images, split: str, rounds: int, seed: int) -> Result:
    """Train the way that `name` says: one of `GOSSIP`, SYNCHRONOUS or ALONE."""
    pixels = images.train_images.shape[1]
    hidden = -(-ELEMENTS // (pixels + CLASSES))
    model = new_weights(pixels, hidden, CLASSES, seed)
    start = np.concatenate([value.ravel() for value in model.values()])
    models = np.tile(start, (1 if name == SYNCHRONOUS else WORKERS, 1))
    weights = weights_in(models, model)
    settings = GossipSettings(c=GOSSIP.get(name, 1), dense_below=0, seed=seed)
    partners = exchanges(Scheme.ADAPTIVE, uniform(WORKERS, seed), settings, rounds)
    values = 2 * start.size * rounds if name == SYNCHRONOUS else 0
    for round, (batch, labels) in enumerate(batches(images, split, rounds, seed), 1):
        samples = labels.size // len(models)
        _, gradients = loss_and_gradients(weights, batch.reshape(-1, samples, pixels), labels.reshape(-1, samples))
        for key, gradient in gradients.items():
            weights[key] -= np.float32(RATE / samples) * gradient
        if name in GOSSIP:
            selected = masks(seed, round, [start.size], settings.c)[0]
            mix(models, next(partners)[0], selected)
            values += 2 * selected.size
    mean = weights_in(models.mean(axis=0, keepdims=True), model)
    _, test = images.scaled()
    return Result(
        accuracy(mean, test, images.test_labels), accuracy(weights, test, images.test_labels), 4 * values / 1e6
    )


def batches(images: Images, split: str, rounds: int, seed: int) -> Iterator[tuple[Any, Any]]:
    """Each worker's samples of each round, from its own share: (workers, samples, pixels) and (workers, samples)."""
    rng = np.random.default_rng(seed)
    order = rng.permutation(len(images.train_labels))
    if split == TWO_CLASSES:
        order = order[np.argsort(images.train_labels[order], kind="stable")]
    pieces = np.array_split(order, 2 * WORKERS)
    dealt = rng.permutation(2 * WORKERS).reshape(WORKERS, 2)
    shares = [np.concatenate([pieces[piece] for piece in pair]) for pair in dealt]
    (train, _), labels = images.scaled(), images.train_labels
    for _ in range(rounds):
        taken = np.stack([share[rng.integers(len(share), size=BATCH)] for share in shares])
        yield train[taken], labels[taken]


@click.command(help=__doc__)
@click.option("--seeds", type=click.IntRange(1), default=1, show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=ROUNDS, show_default=True)
@click.option("--data", type=click.Choice(DATA), help="Default: Fashion-MNIST where installed, else digits.")
@click.option("--dealt", "splits", multiple=True, type=click.Choice(SPLITS), help="How images are; default: both ways.")
@click.option("--exchange", "names", multiple=True, type=click.Choice(EXCHANGES), help="Rows to train; default: all.")
def main(seeds: int, rounds: int, data: str | None, splits: tuple[str, ...], names: tuple[str, ...]) -> None:
    data = data or ("fashion-mnist" if FASHION_MNIST.is_dir() else "digits")
    found: dict[tuple[str, str], tuple[float, float]] = {}
    for split, name in itertools.product(splits or SPLITS, names or EXCHANGES):
        results = [train(name, load_images(data, seed), split, rounds, seed) for seed in range(seeds)]
        found[split, name] = statistics.fmean(result.mean for result in results), results[0].megabytes
        print(row(data, split, name, results), flush=True)
    if {(ALIKE, SYNCHRONOUS), (ALIKE, EXCHANGES[1])} <= found.keys():
        (synchronous, all_bytes), (gossip, its_bytes) = found[ALIKE, SYNCHRONOUS], found[ALIKE, EXCHANGES[1]]
        print(
            f"{EXCHANGES[1]}: {100 * (gossip - synchronous):+.2f} points, 1/{all_bytes / its_bytes:.0f} of the traffic"
        )
        sys.exit(gossip < synchronous - PARITY or all_bytes / its_bytes < TRAFFIC)


if __name__ == "__main__":
    main()
