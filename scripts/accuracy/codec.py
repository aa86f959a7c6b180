"""Trains one classifier with every codec, and prints a table of their accuracies.

    python scripts/accuracy/codec.py
    python scripts/accuracy/codec.py --codecs raw --codecs 'qsgd 4 bit'
    python scripts/accuracy/codec.py --scales --seeds 6 --data digits

The last shows whether 2bit without a threshold suits gradients of any size, under three optimizers.

8 workers are the 8 positions of the list of a `device` store: each position's gradient is encoded with a residual of
its own, decoded and summed, as servers do. Data: Fashion-MNIST where Debian's package of it is installed, else digits.
The accuracy of a seed is the mean of the last five evaluations. Ends with 1 if qsgd of 4 or 8 bits is a point or more
below raw.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click
import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
import kvstore
from scripts.training.data import CLASSES, FASHION_MNIST, Images, load_images
from scripts.training.model import accuracy, loss_and_gradients, new_weights, shards

WORKERS, HIDDEN, BATCH, STEPS, RATE = 8, 64, 256, 600, 0.1
EVALUATIONS, EVERY = 5, 20
PARITY = 0.01
RAW = "raw"

SETTINGS: Mapping[str, dict[str, object]] = {
    RAW: {},
    "auto": {"type": "auto"},
    "2bit": {"type": "2bit"},
    "2bit 0.01": {"type": "2bit", "threshold": 0.01},
    "qsgd 4 bit": {"type": "qsgd", "bits": 4},
    "qsgd 8 bit": {"type": "qsgd", "bits": 8},
    "1bit": {"type": "1bit"},
    "topk 1 %": {"type": "topk", "ratio": 0.01},
    "powersgd rank 2": {"type": "powersgd", "rank": 2},
    "fp16": {"type": "fp16"},
    "bf16": {"type": "bf16"},
    "fp8 e4m3": {"type": "fp8"},
    "int8": {"type": "int8"},
    "natural": {"type": "natural"},
    "terngrad": {"type": "terngrad"},
    "randomk 1 %": {"type": "randomk", "ratio": 0.01},
    "dgc 0.1 %": {"type": "dgc", "stage_rounds": 20},
    "eden 2 bit": {"type": "eden", "bits": 2},
    "drive": {"type": "drive"},
    "ef21 1 %": {"type": "ef21", "ratio": 0.01},
}
"""Rows of the table; `dgc` has a momentum of 0.9, so its learning rate is a tenth."""

OPTIMIZERS: Mapping[str, dict[str, Any]] = {
    "sgd": {"learning_rate": RATE, "momentum": 0.0},
    "sgd, momentum 0.9": {"learning_rate": RATE, "momentum": 0.9},
    "adam": {"learning_rate": 0.001},
}
SCALES = (1.0, 1e-3, 1e3)
"""What gradients are multiplied by; the optimizer takes it back."""


def row(name: str, accuracies: list[float], bits: float, raw: float | None) -> str:
    """One line of the table, as Markdown; `raw`: the accuracy to compare with."""
    mean, spread = statistics.fmean(accuracies), statistics.stdev(accuracies) if len(accuracies) > 1 else 0.0
    difference = "" if raw is None or name == RAW else f"{100 * (mean - raw):+.2f}"
    return f"| {name} | {bits:.{2 + (bits < 0.1)}f} | {100 * mean:.2f} ± {100 * spread:.2f} | {difference} |"


def train(
    images: Images, params: dict[str, object], steps: int, seed: int, optimizer: str = "sgd", scale: float = 1.0
) -> tuple[float, float]:
    """Accuracy (mean of the last evaluations), and bits per element that were pushed."""
    settings = dict(OPTIMIZERS[optimizer])
    if params.get("type") == "dgc":
        settings["learning_rate"] /= 10
    train_images, test = images.scaled()
    weights: dict[str, Any] = new_weights(train_images.shape[1], HIDDEN, CLASSES, seed)
    keys = list(weights)
    with kvstore.create("device") as store:
        if params:
            store.set_gradient_compression(params)
        store.set_optimizer(optimizer.split(",")[0], rescale_grad=1 / WORKERS / scale, **settings)
        store.init(keys, [weights[key] for key in keys])
        found = []
        for step, parts in enumerate(_batches(len(train_images), seed), 1):
            workers = [loss_and_gradients(weights, train_images[part], images.train_labels[part])[1] for part in parts]
            gradients = [[worker[key] * np.float32(scale * WORKERS / BATCH) for worker in workers] for key in keys]
            store.pushpull(keys, gradients, out=[weights[key] for key in keys])
            if step % EVERY == 0 and step > steps - EVALUATIONS * EVERY:
                found.append(accuracy(weights, test, images.test_labels))
            if step == steps:
                break
        total = store.stats()["total"]
        return statistics.fmean(found), 32 * total["sent_bytes"] / total["raw_bytes"]


def _batches(samples: int, seed: int) -> Iterator[list[Any]]:
    """Each worker's samples of one step, epoch after epoch."""
    epoch = 0
    while True:
        ranks = [shards(samples, BATCH, rank, WORKERS, seed, epoch) for rank in range(WORKERS)]
        for parts in zip(*ranks, strict=True):
            yield list(parts)
        epoch += 1


def print_scales(data: str, seeds: int, steps: int) -> None:
    """One row an optimizer, as Markdown: raw, then 2bit with the threshold `auto` at each scale."""
    print("| optimizer | raw |" + "".join(f" 2bit, gradients x {scale:g} |" for scale in SCALES))
    print("|---" * (len(SCALES) + 2) + "|")
    for optimizer in OPTIMIZERS:
        cells = []
        two_bit: dict[str, object] = {"type": "2bit"}
        for params, scale in (({}, 1.0), *((two_bit, scale) for scale in SCALES)):
            runs = [
                train(load_images(data, seed), dict(params), steps, seed, optimizer, scale) for seed in range(seeds)
            ]
            cells.append(f"{100 * statistics.fmean(accuracy for accuracy, _ in runs):.1f}")
        print("| " + " | ".join([optimizer, *cells]) + " |", flush=True)


@click.command(help=__doc__)
@click.option(
    "--codecs", multiple=True, type=click.Choice(list(SETTINGS)), help="Rows to train; default: all there are."
)
@click.option("--seeds", type=click.IntRange(1), default=5, show_default=True)
@click.option("--steps", type=click.IntRange(EVALUATIONS * EVERY), default=STEPS, show_default=True)
@click.option("--data", type=click.Choice(["digits", "fashion-mnist"]), help="Default: Fashion-MNIST where installed.")
@click.option("--scales", is_flag=True, help="Instead: 2bit without a threshold, gradients of three sizes.")
def main(codecs: tuple[str, ...], seeds: int, steps: int, data: str | None, scales: bool) -> None:
    data = data or ("fashion-mnist" if FASHION_MNIST.is_dir() else "digits")
    if scales:
        print_scales(data, seeds, steps)
        return
    means: dict[str, float] = {}
    for name in codecs or SETTINGS:
        runs = [train(load_images(data, seed), dict(SETTINGS[name]), steps, seed) for seed in range(seeds)]
        accuracies = [accuracy for accuracy, _ in runs]
        means[name] = statistics.fmean(accuracies)
        print(row(name, accuracies, runs[-1][1], means.get(RAW)), flush=True)
    worse = [name for name, mean in means.items() if name.startswith("qsgd") and mean < means.get(RAW, 0.0) - PARITY]
    if worse:
        print(f"a point or more below raw: {', '.join(worse)}")
    sys.exit(bool(worse))


if __name__ == "__main__":
    main()
