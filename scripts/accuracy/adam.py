"""Compares compressed and uncompressed gradients on language models trained with AdamW, in pairs of equal seeds.

    python scripts/accuracy/adam.py                                  # auto, on both tasks
    python scripts/accuracy/adam.py --task scratch --codec eden,pull=eden

The workers take turns in one process. Each gradient is encoded and decoded, and so is their sum, as on a server.
"""

from __future__ import annotations

import statistics
import sys
from collections import Counter
from pathlib import Path

import click
import numpy as np
import torch
from torch import Tensor

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.compression.codec import Params
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.registry import parse_params
from kvstore.server.measure.codecs import codec_fields
from scripts.accuracy.language import LanguageTask, language_task

STEPS = {"fine-tune": 60, "scratch": 300}
SERVER = -1


class Links:
    """Encodes and decodes what workers push and what the server sends back, and counts the bytes."""

    def __init__(self, params: Params | None) -> None:
        self.push = params
        self.pull = None if params is None or params.pull == "none" else params.pull
        self.encoders: dict[tuple[int, str], KeyEncoder] = {}
        self.sent: Counter[int] = Counter()

    def send(self, tensor: Tensor, name: str, rank: int, step: int) -> Tensor:
        params, x = self.pull if rank == SERVER else self.push, tensor.numpy()
        if params is None:
            self.sent[rank] += x.nbytes
            return tensor
        if (rank, name) not in self.encoders:
            self.encoders[rank, name] = KeyEncoder(name, x.size, x.dtype, rank=rank, shape=x.shape)
        encoder, decoded = self.encoders[rank, name], np.zeros(x.size, np.float32)
        for chunk in encoder.encode(encoder.prepare(x, params, step)):
            chunk.add_to(decoded, encoder, rank, step)
            self.sent[rank] += chunk.nbytes
        return torch.from_numpy(decoded).view_as(tensor)


def train(task: LanguageTask, steps: int, workers: int, seed: int, codec: str | None) -> tuple[float, float, float]:
    """Return the held-out loss, and the bits per element that a worker pushed and pulled."""
    links = Links(None if codec is None else parse_params({**codec_fields(codec), "seed": seed}))
    model = task.model(seed)
    named = dict(model.named_parameters())
    optimizer, schedule = task.optimizer(model, steps)
    batches = [task.batches(seed, rank) for rank in range(workers)]
    for step in range(1, steps + 1):
        sums: dict[str, Tensor] = {}
        for rank in range(workers):
            batch = next(batches[rank])
            for name, gradient in torch.autograd.grad(model(batch, labels=batch).loss / workers, named).items():
                received = links.send(gradient, name, rank, step)
                sums[name] = sums[name].add_(received) if rank else received
        for name, parameter in named.items():
            parameter.grad = links.send(sums[name], name, SERVER, step)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
    elements = steps * sum(parameter.numel() for parameter in named.values())
    return task.held_out_loss(model), 8 * links.sent[0] / elements, 8 * links.sent[SERVER] / elements


@click.command(help=__doc__)
@click.option("--task", "tasks", multiple=True, default=list(STEPS), type=click.Choice(list(STEPS)))
@click.option("--codec", "codecs", multiple=True, default=["auto"], show_default=True, help="TYPE[,NAME=VALUE...]")
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--workers", type=click.IntRange(1), default=4, show_default=True)
def main(tasks: tuple[str, ...], codecs: tuple[str, ...], seeds: int, workers: int) -> None:
    print("| task | codec | held-out loss, by seed | mean | against uncompressed | bits pushed, pulled |")
    print("|---|---|---|---|---|---|")
    for name in tasks:
        means = []
        for codec in (None, *codecs):
            runs = [train(language_task(name), STEPS[name], workers, seed, codec) for seed in range(seeds)]
            loss, pushed, pulled = map(statistics.fmean, zip(*runs, strict=True))
            means.append(loss)
            print(
                f"| {name} | {codec or 'uncompressed'} | {', '.join(f'{run[0]:.3f}' for run in runs)} | {loss:.3f} "
                f"| {100 * (loss / means[0] - 1):+.2f} % | {pushed:.2f}, {pulled:.2f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
