"""Compares compressed and uncompressed gradients on models trained with Adam or Muon, in runs of equal seeds.

    python scripts/accuracy/adam.py                                  # auto, on the tasks with Adam
    python scripts/accuracy/adam.py --task scratch-muon --task fine-tune-muon
    python scripts/accuracy/adam.py --task scratch --way servers --codec eden,pull=eden

The workers take turns in one process. With `servers`, each gradient is encoded and decoded, and so is their sum.
With `hook`, the gradients pass through the compressed all-reduce of `codec_hook`, whose ranks are threads.
"""

from __future__ import annotations

import statistics
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
from torch import Tensor

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.bindings.torch.ddp.buckets import ParameterNames
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer, parse_policy
from kvstore.compression.codecs.none import NoneParams
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.registry import codec_fields, parse_params
from scripts.accuracy import both_ways
from scripts.accuracy.language import language_task
from scripts.accuracy.optimizers import adamw, muon

type Gradients = Mapping[str, Tensor]
STEPS = {"fine-tune": 60, "scratch": 300, "convolutions": 1500}
STEPS |= {f"{name}-muon": STEPS[name] for name in ("fine-tune", "scratch")}
WAYS = ("uncompressed", "servers", "hook")
SERVER = -1


class Servers:
    """Averages gradients as a store does: each worker's push is encoded, and so is the mean that all of them pull."""

    def __init__(self, compression: Mapping[str, Any] | None) -> None:
        self.push = NoneParams() if compression is None else parse_params(compression)
        self.pull = NoneParams() if self.push.pull == "none" else self.push.pull
        self.encoders: dict[tuple[int, str], KeyEncoder] = {}
        self.sent: Counter[int] = Counter()

    @property
    def bytes_sent(self) -> int:
        return self.sent[0]

    def mean(self, gradients: Sequence[Gradients], step: int) -> Gradients:
        means = {}
        for name in gradients[0]:
            first, *others = (self._send(own[name], name, rank, step) for rank, own in enumerate(gradients))
            for other in others:
                first += other
            means[name] = self._send(first.div_(len(gradients)), name, SERVER, step)
        return means

    def _send(self, tensor: Tensor, name: str, rank: int, step: int) -> Tensor:
        params, x = self.pull if rank == SERVER else self.push, tensor.numpy()
        if params.type == "none":
            self.sent[rank] += x.nbytes
            return tensor
        if (rank, name) not in self.encoders:
            self.encoders[rank, name] = KeyEncoder(name, x.size, x.dtype, rank=rank, shape=x.shape)
        encoder, decoded = self.encoders[rank, name], np.zeros(x.size, np.float32)
        for chunk in encoder.encode(encoder.prepare(x, params, step)):
            chunk.add_to(decoded, encoder, rank, step)
            self.sent[rank] += chunk.nbytes
        return torch.from_numpy(decoded).view_as(tensor)


class Hook:
    """Averages gradients as `codec_hook` does, in one bucket."""

    def __init__(self, compression: Mapping[str, Any], workers: int) -> None:
        store = torch.distributed.HashStore()

        def connect(rank: int) -> CollectiveChannel:
            return CollectiveChannel(torch.distributed.ProcessGroupGloo(store, rank, workers, timedelta(minutes=5)))

        self.reducers = [Reducer(parse_policy(compression), rank, workers) for rank in range(workers)]
        for rank, reducer in enumerate(self.reducers):
            reducer.connect_by(partial(connect, rank))

    @property
    def bytes_sent(self) -> int:
        return self.reducers[0].bytes_sent

    def mean(self, gradients: Sequence[Gradients], step: int) -> Gradients:
        buckets = [torch.cat([gradient.flatten() for gradient in own.values()]) for own in gradients]
        layout = [
            ParameterNames().gradient(name, gradient.shape, buckets[0]) for name, gradient in gradients[0].items()
        ]
        for job in [reducer.submit(bucket, layout) for reducer, bucket in zip(self.reducers, buckets, strict=True)]:
            job.result()
        parts = buckets[0].split([gradient.n for gradient in layout])
        return {gradient.name: part.view(gradient.shape) for gradient, part in zip(layout, parts, strict=True)}


def train_language(name: str, seed: int, workers: int, exchange: Servers | Hook) -> tuple[float, Any]:
    """Return the held-out loss and the model. The rate warms up for a tenth of the steps, then decays to a tenth."""
    task, steps = language_task(name.removesuffix("-muon")), STEPS[name]
    model, batches = task.model(seed), [task.batches(seed, rank) for rank in range(workers)]
    optimizers = (muon if name.endswith("-muon") else adamw)(model, task.rate)
    schedules = [
        torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(10 * (step + 1) / steps, 1 - 0.9 * step / steps))
        for optimizer in optimizers
    ]
    for step in range(1, steps + 1):
        set_gradients(model, (model(batch, labels=batch).loss for batch in map(next, batches)), exchange, step)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for optimizer, schedule in zip(optimizers, schedules, strict=True):
            optimizer.step()
            schedule.step()
    return task.held_out_loss(model), model


def train_images(name: str, seed: int, workers: int, exchange: Servers | Hook) -> tuple[float, Any]:
    """Return the test accuracy in per cent and the model."""
    task, steps = both_ways.TASKS[name], STEPS[name]
    (inputs, labels), (test_inputs, test_labels) = task.examples(seed)
    torch.manual_seed(seed)
    model = task.model()
    optimizer = torch.optim.Adam(model.parameters(), task.rates["Adam"])
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    batches = [both_ways.batches(len(inputs), steps, seed, rank, workers) for rank in range(workers)]
    for step in range(1, steps + 1):
        losses = (torch.nn.functional.cross_entropy(model(inputs[rows]), labels[rows]) for rows in map(next, batches))
        set_gradients(model, losses, exchange, step)
        optimizer.step()
        schedule.step()
    with torch.no_grad():
        return 100 * float((model(test_inputs).argmax(1) == test_labels).float().mean()), model


def set_gradients(model: Any, losses: Iterator[Tensor], exchange: Servers | Hook, step: int) -> None:
    """Give the model the mean gradient of the workers' losses."""
    names, parameters = zip(*model.named_parameters(), strict=True)
    gradients = [dict(zip(names, torch.autograd.grad(loss, parameters), strict=True)) for loss in losses]
    for parameter, mean in zip(parameters, exchange.mean(gradients, step).values(), strict=True):
        parameter.grad = mean


@click.command(help=__doc__)
@click.option("--task", "tasks", multiple=True, default=list(STEPS)[:3], type=click.Choice(list(STEPS)))
@click.option("--way", "ways", multiple=True, default=WAYS, type=click.Choice(WAYS))
@click.option("--codec", default="auto", show_default=True, help="TYPE[,NAME=VALUE...]")
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--workers", type=click.IntRange(1), default=4, show_default=True)
def main(tasks: tuple[str, ...], ways: tuple[str, ...], codec: str, seeds: int, workers: int) -> None:
    print("| task | way | held-out loss or accuracy, by seed | mean | bits sent per parameter |\n|---|---|---|---|---|")
    for name in tasks:
        train = train_images if name == "convolutions" else train_language
        for way in ways:
            scores, bits = [], []
            for seed in range(seeds):
                setting = {**codec_fields(codec), "seed": seed}
                exchange = Hook(setting, workers) if way == "hook" else Servers(setting if way == "servers" else None)
                score, model = train(name, seed, workers, exchange)
                scores.append(score)
                bits.append(8 * exchange.bytes_sent / STEPS[name] / sum(map(torch.numel, model.parameters())))
            listed = ", ".join(f"{score:.3f}" for score in scores)
            print(
                f"| {name} | {way} | {listed} | {statistics.fmean(scores):.3f} | {statistics.fmean(bits):.2f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
