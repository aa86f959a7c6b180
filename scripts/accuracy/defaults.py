"""Trains two small models with every codec's default parameters and three optimizers, and prints the points lost.

    python scripts/accuracy/defaults.py
    python scripts/accuracy/defaults.py --codec randomk,ratio=0.01 --task digits

One model classifies scikit-learn's digits, and the other predicts the next character of Python's language reference.
Four workers train in a `device` store, which encodes and sums as servers do. A cell is the test accuracy minus that of
uncompressed training, as a mean over the seeds. The exit code is 1 if an accepted pair loses more than five points.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import click
import numpy as np
from numpy.typing import NDArray

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
import kvstore
from scripts.training.data import load_images
from scripts.training.model import accuracy, loss_and_gradients, new_weights

WORKERS, BATCH, STEPS = 4, 16, 300
"""`BATCH` is the number of samples of one worker in one step."""
MOST_POINTS_LOST = 5
CONTEXT, LETTERS = 3, 32
"""The text model reads `CONTEXT` characters. Of its `LETTERS` classes, the last stands for all rare ones."""

CODECS = ["auto", *(str(name) for name in kvstore.CompressionType if name != "none")]
OPTIMIZERS: Mapping[str, tuple[str, dict[str, Any]]] = {
    "SGD": ("sgd", {"learning_rate": 0.3}),
    "momentum": ("sgd", {"learning_rate": 0.1, "momentum": 0.9}),
    "Adam": ("adam", {"learning_rate": 0.003}),
}


class Task(NamedTuple):
    """A classification task, and the width of the hidden layer that learns it."""

    train_inputs: NDArray[Any]
    train_labels: NDArray[Any]
    test_inputs: NDArray[Any]
    test_labels: NDArray[Any]
    hidden: int = 128


@cache
def digits() -> Task:
    """Return scikit-learn's digits, of 64 pixels each."""
    images = load_images("digits", seed=0)
    train, test = images.scaled()
    return Task(train, images.train_labels, test, images.test_labels)


@cache
def text() -> Task:
    """Return characters of Python's language reference as labels, with the preceding ones as one-hot inputs."""
    characters = np.frombuffer(" ".join(" ".join(topics.values()).lower().split()).encode(), np.uint8)
    frequency_rank = np.argsort(np.argsort(-np.bincount(characters), kind="stable"))
    letters = np.minimum(frequency_rank[characters], LETTERS - 1)

    starts = np.random.default_rng(0).permutation(len(letters) - CONTEXT)[:24_000]
    inputs = np.eye(LETTERS, dtype=np.float32)[letters[starts[:, None] + np.arange(CONTEXT)]].reshape(len(starts), -1)
    labels = letters[starts + CONTEXT]
    return Task(inputs[4000:], labels[4000:], inputs[:4000], labels[:4000])


TASKS: Mapping[str, Callable[[], Task]] = {"digits": digits, "text": text}


@cache
def train(task_name: str, codec: str | None, optimizer: str, seed: int) -> float:
    """Train one model, and return its test accuracy in percent, or 0 if its gradients overflow.

    Raises ConfigError if the store refuses the codec.
    """
    task = TASKS[task_name]()
    weights = new_weights(task.train_inputs.shape[1], task.hidden, int(task.train_labels.max()) + 1, seed)
    keys, values = list(weights), list(weights.values())
    batches = np.random.default_rng(seed).integers(len(task.train_labels), size=(STEPS, WORKERS, BATCH))
    name, settings = OPTIMIZERS[optimizer]

    with kvstore.create("device") as store, np.errstate(all="ignore"):
        if codec is not None:
            store.set_gradient_compression(codec)
        store.set_optimizer(name, rescale_grad=1 / WORKERS / BATCH, **settings)
        store.init(keys, values)
        for rows in batches:
            _, gradients = loss_and_gradients(weights, task.train_inputs[rows], task.train_labels[rows])
            try:
                store.pushpull(keys, [list(gradients[key]) for key in keys], out=values)
            except kvstore.NonFiniteError:
                return 0.0
        return 100 * accuracy(weights, task.test_inputs, task.test_labels)


def mean_accuracy(task: str, codec: str | None, optimizer: str, seeds: range) -> float:
    """Return the test accuracy in percent, averaged over the seeds."""
    return statistics.fmean(train(task, codec, optimizer, seed) for seed in seeds)


def points_gained(task: str, codec: str, optimizer: str, seeds: range) -> float | None:
    """Return the accuracy with the codec minus that without, or None if the store refuses the codec."""
    try:
        return mean_accuracy(task, codec, optimizer, seeds) - mean_accuracy(task, None, optimizer, seeds)
    except kvstore.ConfigError:
        return None


@click.command(help=__doc__)
@click.option("--codec", "codecs", multiple=True, default=CODECS, help="A setting to train. Default: every codec.")
@click.option("--task", "tasks", multiple=True, type=click.Choice(list(TASKS)), default=list(TASKS))
@click.option("--seeds", "num_seeds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--first-seed", type=click.IntRange(0), default=0, show_default=True)
def main(codecs: tuple[str, ...], tasks: tuple[str, ...], num_seeds: int, first_seed: int) -> None:
    seeds = range(first_seed, first_seed + num_seeds)
    columns = [(task, optimizer) for task in tasks for optimizer in OPTIMIZERS]
    print("| codec |" + "".join(f" {task}, {optimizer} |" for task, optimizer in columns))
    print("|---|" + "--:|" * len(columns))
    uncompressed = [mean_accuracy(task, None, optimizer, seeds) for task, optimizer in columns]
    print("| uncompressed, % |" + "".join(f" {value:.1f} |" for value in uncompressed), flush=True)

    worst = 0.0
    for codec in codecs:
        row = [points_gained(task, codec, optimizer, seeds) for task, optimizer in columns]
        cells = ["refused" if points is None else f"{points:+.1f}" for points in row]
        print("| " + " | ".join([f"`{codec}`", *cells]) + " |", flush=True)
        worst = min([worst, *(points for points in row if points is not None)])
    sys.exit(worst < -MOST_POINTS_LOST)


if __name__ == "__main__":
    main()
