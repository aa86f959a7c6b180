"""Accuracy curves of small models, whose workers take turns in one process.

A setting with a `pull` codec trains with a real server, because only servers encode pulls. The others use a `device`
store, which is faster.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from multiprocessing import get_context
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import kvstore
from scripts.published.models import LanguageModel, mlp, summed_gradients
from scripts.published.stores import device_store, stores_with_server
from scripts.training.data import CLASSES, load_images
from scripts.training.model import shards

WORKERS = 4
LENGTH, TRAIN_SEQUENCES, TEST_SEQUENCES = 32, 1024, 512


class Data(NamedTuple):
    inputs: Tensor
    labels: Tensor


@dataclass(frozen=True)
class Task:
    """`data`: from a seed to the training and test set. `batch`: per worker. `rate`: suits uncompressed training."""

    model: Callable[[], Any]
    data: Callable[[int], tuple[Data, Data]]
    batch: int
    rate: float
    momentum: float = 0.0


@dataclass(frozen=True)
class Setting:
    """`warm`: the number of uncompressed epochs at the start.

    `pulls_sums`: the optimizer runs on the workers, which pull sums of gradients instead of weights.
    """

    label: str
    compression: Mapping[str, str] | None = None
    warm: int = 0
    pulls_sums: bool = False


class Curves(NamedTuple):
    """`accuracies`: test accuracy in %, by seed and epoch. `bits`: pushed per element, over the whole training."""

    accuracies: NDArray[np.float64]
    bits: float


def _digits(seed: int) -> tuple[Data, Data]:
    images = load_images("digits", seed)
    train, test = map(torch.tensor, images.scaled())
    return Data(train, torch.tensor(images.train_labels).long()), Data(test, torch.tensor(images.test_labels).long())


def _manual(seed: int) -> tuple[Data, Data]:
    """Return random pieces of the language reference that comes with Python, labelled with each next character."""
    text = " ".join(" ".join(dict.fromkeys(topics.values())).split()).encode("ascii", "ignore")
    pieces = torch.tensor(list(text)).unfold(0, LENGTH + 1, LENGTH)
    pieces = pieces[np.random.default_rng(seed).permutation(len(pieces))]
    train, test = pieces[:TRAIN_SEQUENCES], pieces[-TEST_SEQUENCES:]
    return Data(train[:, :-1], train[:, 1:]), Data(test[:, :-1], test[:, 1:])


TASKS = {
    "MLP": Task(lambda: mlp((64, 256, 256, CLASSES)), _digits, batch=32, rate=0.1),
    "LSTM": Task(lambda: LanguageModel(128, 64, 1), _manual, batch=16, rate=4.0),
}
TASKS["MLP with momentum"] = replace(TASKS["MLP"], momentum=0.9)
TASKS["LSTM with momentum"] = replace(TASKS["LSTM"], rate=2.0, momentum=0.9)


def train(task_name: str, setting: Setting, seed: int, epochs: int) -> tuple[list[float], float]:
    """Return the test accuracy after each epoch, and the bits pushed per element. A seed fixes weights and batches."""
    task = TASKS[task_name]
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    model, (data, test) = task.model(), task.data(seed)
    keys, weights = list(model.state_dict()), list(model.state_dict().values())
    batch, accuracies = WORKERS * task.batch, []
    rescale = 1 / data.labels[:batch].numel()
    sgd: dict[str, Any] = {"learning_rate": task.rate, "momentum": task.momentum, "rescale_grad": rescale}
    compression = dict(setting.compression or {})

    with stores_with_server(WORKERS) if "pull" in compression else device_store() as job, kvstore.create() as local:
        # A `local` store stands for the workers' optimizer, so that the update rule is the same in both places.
        if setting.pulls_sums:
            local.set_optimizer("sgd", **sgd)
            local.init(keys, weights)
        else:
            job.each(lambda store: store.set_optimizer("sgd", **sgd))
        job.each(lambda store: store.init(keys, weights))
        pulled = [torch.empty_like(weight) for weight in weights] if setting.pulls_sums else weights

        for epoch in range(epochs):
            if compression and epoch == setting.warm:
                job.each(lambda store: store.set_gradient_compression(compression))
            ranks = [shards(len(data.labels), batch, rank, WORKERS, seed, epoch) for rank in range(WORKERS)]
            for parts in zip(*ranks, strict=True):
                by_worker = [summed_gradients(model, data.inputs[part], data.labels[part]) for part in parts]
                job.pushpull(keys, by_worker, out=pulled)
                if setting.pulls_sums:
                    local.pushpull(keys, pulled, out=weights)
            with torch.no_grad():
                accuracies.append(100 * float((model(test.inputs).argmax(-1) == test.labels).float().mean()))
        total = job.stores[0].stats()["total"]
    return accuracies, 32 * total["sent_bytes"] / total["raw_bytes"]


def train_all(
    tasks: Sequence[str], settings: Sequence[Setting], seeds: int, epochs: int
) -> dict[str, dict[str, Curves]]:
    """Return the curves by task and label. The runs are spread over the cores."""
    with ProcessPoolExecutor(min(len(os.sched_getaffinity(0)), 8), get_context("spawn")) as pool:

        def start(task: str, setting: Setting) -> list[Any]:
            return [pool.submit(train, task, setting, seed, epochs) for seed in range(seeds)]

        started = {task: {setting.label: start(task, setting) for setting in settings} for task in tasks}
        return {
            task: {label: _gather([run.result() for run in runs]) for label, runs in by_label.items()}
            for task, by_label in started.items()
        }


def _gather(runs: Sequence[tuple[list[float], float]]) -> Curves:
    return Curves(np.array([accuracies for accuracies, _ in runs]), float(np.mean([bits for _, bits in runs])))
