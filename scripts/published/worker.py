"""A worker that trains a large model on random data, and prints the seconds and bytes of each step.

kvstore-server launch -n 2 -- python -m scripts.published.worker MLP --compression '{"type": "2bit"}'
"""

from __future__ import annotations

import json
import time
from typing import Any

import click
import torch
from torch import Tensor

import kvstore
from scripts.bench.network import traffic
from scripts.published.models import LanguageModel, mlp, summed_gradients

MLP_WIDTHS = (300, 1500, 1500, 1500, 1500, 3000, 10)
"""The MLP of MXNet's pull request 8662: 11.7 million parameters, or 47 MB."""
WORDS, LSTM_WIDTH, LSTM_LAYERS = 10_000, 200, 2
"""A word-level language model of 4.7 million parameters, or 19 MB."""
SAMPLES, SEQUENCES, LENGTH = 256, 32, 35
"""A worker's batch: samples for the MLP, and sequences of words for the LSTM."""
RATE, MOMENTUM = 0.01, 0.9


def random_batch(model: str) -> tuple[Tensor, Tensor]:
    if model == "MLP":
        return torch.randn(SAMPLES, MLP_WIDTHS[0]), torch.randint(MLP_WIDTHS[-1], (SAMPLES,))
    words = torch.randint(WORDS, (SEQUENCES, LENGTH + 1))
    return words[:, :-1], words[:, 1:]


@click.command(help=__doc__)
@click.argument("model", type=click.Choice(["MLP", "LSTM"]))
@click.option("--compression", help="The argument of set_gradient_compression, as JSON.")
@click.option("--momentum", type=click.Choice(["servers", "workers"]), help="Where. Default: plain SGD on the servers.")
@click.option("--full-pulls", is_flag=True, help="Turn lossless pulls off, so that pulls are uncompressed as in MXNet.")
@click.option("--steps", type=click.IntRange(1), default=5, show_default=True)
def main(model: str, compression: str | None, momentum: str | None, full_pulls: bool, steps: int) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    network = mlp(MLP_WIDTHS) if model == "MLP" else LanguageModel(WORDS, LSTM_WIDTH, LSTM_LAYERS)
    keys, weights = list(network.state_dict()), list(network.state_dict().values())
    with kvstore.create("dist_sync", lossless_pulls=not full_pulls) as kv:
        torch.manual_seed(1 + kv.rank)
        rescale = 1 / (kv.num_workers * random_batch(model)[1].numel())
        if compression:
            kv.set_gradient_compression(json.loads(compression))
        if momentum == "workers":
            velocities = [torch.zeros_like(weight) for weight in weights]
        else:
            kv.set_optimizer("sgd", learning_rate=RATE, momentum=MOMENTUM if momentum else 0.0, rescale_grad=rescale)
        kv.init(keys, weights)
        elements = sum(weight.numel() for weight in weights)
        measured: list[dict[str, Any]] = []
        for _ in range(steps):
            start, before = time.perf_counter(), traffic()
            gradients = summed_gradients(network, *random_batch(model))
            compute = time.perf_counter() - start
            kv.pushpull(keys, gradients, out=gradients if momentum == "workers" else weights)
            if momentum == "workers":
                for weight, velocity, total in zip(weights, velocities, gradients, strict=True):
                    weight.sub_(velocity.mul_(MOMENTUM).add_(total), alpha=RATE * rescale)
            received, sent = (now - then for now, then in zip(traffic(), before, strict=True))
            seconds = time.perf_counter() - start
            bits = 8 * received / elements
            measured.append({"seconds": seconds, "compute": compute, "sent": sent, "received": received, "bits": bits})
        print("steps:", json.dumps(measured), flush=True)


if __name__ == "__main__":
    main()
