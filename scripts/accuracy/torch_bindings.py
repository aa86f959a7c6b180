"""Trains digits through every PyTorch binding and by one process on the joint batches, and compares.

    python scripts/accuracy/torch_bindings.py --seeds 5    # 2 workers, 2 servers

Ends with 1 if weights differ by more than 1e-5 after 20 raw steps, or if 2bit is 2 points or more below one process.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import click
import torch
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
import kvstore
from kvstore.bindings.torch import DistributedOptimizer, Module, Trainer, codec_hook, comm_hook
from scripts.training.data import load_images
from scripts.training.model import shards

BATCH, FIRST = 64, 20
SGD: dict[str, Any] = {"lr": 0.2, "momentum": 0.5}
TWO_BIT = {"type": "2bit", "threshold": 0.05}
ONE_PROCESS = "one process"

type Batches = list[tuple[Any, Any]]
type Fit = Callable[[Batches], None]


class Networks(torch.nn.Module):
    """An independent 64-128-10 network for each seed, in stacked parameters, so that one exchange serves them all.

    SGD and these codecs treat each element on its own, so every network trains as it would alone.
    """

    def __init__(self, seeds: int) -> None:
        super().__init__()
        by_seed = []
        for seed in range(seeds):
            torch.manual_seed(seed)
            by_seed.append([*torch.nn.Linear(64, 128).parameters(), *torch.nn.Linear(128, 10).parameters()])
        stacked = [torch.nn.Parameter(torch.stack(same)) for same in zip(*by_seed, strict=True)]
        self.hidden, self.hidden_bias, self.output, self.output_bias = stacked

    def forward(self, images: Any) -> Any:
        """(samples, seeds, pixels) -> (samples, classes, seeds)"""
        hidden = torch.baddbmm(self.hidden_bias[..., None], self.hidden, images.permute(1, 2, 0)).relu()
        return torch.baddbmm(self.output_bias[..., None], self.output, hidden).permute(2, 1, 0)


def loss(outputs: Any, labels: Any) -> Any:
    """The sum of the networks' mean losses."""
    return cross_entropy(outputs, labels, reduction="sum") / len(labels)


class Data:
    """Each seed's split of the digits, and a worker's batches of each epoch. Tensors begin with (samples, seeds)."""

    def __init__(self, seeds: int, epochs: int, rank: int, workers: int) -> None:
        splits = [load_images("digits", seed) for seed in range(seeds)]
        images = side_by_side(split.scaled()[0] for split in splits)
        labels = side_by_side(split.train_labels for split in splits).long()
        self.seeds = seeds
        self.test_images = side_by_side(split.scaled()[1] for split in splits)
        self.test_labels = side_by_side(split.test_labels for split in splits)
        self.epochs: list[Batches] = []
        columns = torch.arange(seeds)
        for epoch in range(epochs):
            orders = [shards(len(images), BATCH, rank, workers, seed, epoch) for seed in range(seeds)]
            steps = map(side_by_side, zip(*orders, strict=True))
            self.epochs.append([(images[rows, columns], labels[rows, columns]) for rows in steps])


def side_by_side(arrays: Iterable[Any]) -> Any:
    return torch.stack([torch.from_numpy(array) for array in arrays], dim=1)


def loop(net: Any, optimizer: Any) -> Fit:
    def fit(batches: Batches) -> None:
        for images, labels in batches:
            net.zero_grad()
            loss(net(images), labels).backward()
            optimizer.step()

    return fit


def by_module(net: Any, kv: Any, params: Any) -> Fit:
    """Without what `fit` shows."""
    module = Module(net, loss, kv, params, torch.optim.SGD, SGD)

    def fit(batches: Batches) -> None:
        with contextlib.redirect_stdout(io.StringIO()):
            module.fit(batches)

    return fit


def by_ddp(net: Any, hook: Any) -> Fit:
    ddp = DistributedDataParallel(net)
    ddp.register_comm_hook(None, hook)
    return loop(ddp, torch.optim.SGD(ddp.parameters(), **SGD))


BINDINGS: Mapping[str, Callable[..., Fit]] = {
    "`Trainer`": lambda net, kv, params: loop(net, Trainer(net, torch.optim.SGD, SGD, kv, params)),
    "`Module`": by_module,
    "`DistributedOptimizer`": lambda net, kv, params: loop(
        net, DistributedOptimizer(torch.optim.SGD(net.parameters(), **SGD), net.named_parameters(), kv, params)
    ),
    "DDP with `comm_hook`": lambda net, kv, params: by_ddp(net, comm_hook(kv, params)),
    "DDP with `codec_hook`": lambda net, kv, params: by_ddp(net, codec_hook(params or {"type": "fp16"})),
}
"""name -> (net, store, compression) -> what trains the net on batches. `codec_hook` has no raw form: 16 bits there."""


def train(make: Callable[[Any], Fit], data: Data) -> tuple[list[float], Any]:
    """For each seed the test accuracy in percent, and a row with the weights after the first 20 steps."""
    net = Networks(data.seeds)
    fit = make(net)
    early = None
    for batches in data.epochs:
        fit(batches[:FIRST])
        if early is None:
            early = torch.cat([weight.detach().flatten(1) for weight in net.parameters()], dim=1)
        fit(batches[FIRST:])
    with torch.no_grad():
        is_right = net(data.test_images).argmax(1) == data.test_labels
    return (100 * is_right.float().mean(0)).tolist(), early


def work(path: Path, seeds: int, epochs: int) -> None:
    """One worker of the job; rank 0 writes {binding: [[raw, 2bit, difference] of each seed]}."""
    torch.set_num_threads(1)
    kv = kvstore.create("dist_sync")
    rendezvous = f"file://{path}.rendezvous"
    torch.distributed.init_process_group("gloo", init_method=rendezvous, rank=kv.rank, world_size=kv.num_workers)
    joint, own = Data(seeds, epochs, rank=0, workers=1), Data(seeds, epochs, kv.rank, kv.num_workers)
    alone, wanted = train(lambda net: loop(net, torch.optim.SGD(net.parameters(), **SGD)), joint)
    found = {ONE_PROCESS: [(accuracy, accuracy, 0.0) for accuracy in alone]}
    for name, binding in BINDINGS.items():
        raw, early = train(partial(binding, kv=kv, params=None), own)
        compressed, _ = train(partial(binding, kv=kv, params=TWO_BIT), own)
        differences = (early - wanted).abs().amax(1).tolist()
        found[name] = list(zip(raw, compressed, differences, strict=True))
    if kv.rank == 0:
        path.write_text(json.dumps(found))
    torch.distributed.destroy_process_group()
    kv.close()


def row(name: str, results: list[list[float]]) -> str:
    raw, compressed = ([result[place] for result in results] for place in (0, 1))
    texts = [
        f"{statistics.fmean(runs):.2f} ± {statistics.stdev(runs) if len(runs) > 1 else 0:.2f}"
        for runs in (raw, compressed)
    ]
    if name == ONE_PROCESS:
        return f"| {name} | {texts[0]} | | |"
    return f"| {name} | {texts[0]} | {texts[1]} | {max(result[2] for result in results):.1e} |"


@click.command(help=__doc__)
@click.option("--seeds", type=click.IntRange(1), default=5, show_default=True)
@click.option("--epochs", type=click.IntRange(1), default=20, show_default=True)
@click.option("--result", type=click.Path(path_type=Path), hidden=True)
@click.option("--python", multiple=True, default=[sys.executable], hidden=True)  # the command that runs a worker
def main(seeds: int, epochs: int, result: Path | None, python: tuple[str, ...]) -> None:
    if result is not None:
        work(result, seeds, epochs)
        return
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "result.json")
        program = [*python, __file__, "--seeds", str(seeds), "--epochs", str(epochs), "--result", str(path)]
        launch = [sys.executable, "-m", "kvstore.server", "launch", "-n", "2", "-s", "2", "--", *program]
        subprocess.run(launch, check=True, env={**os.environ, "OMP_NUM_THREADS": "1"})
        found = json.loads(path.read_text())
    for name, results in found.items():
        print(row(name, results))
    alone = statistics.fmean(result[0] for result in found.pop(ONE_PROCESS))
    bad = [name for name, results in found.items() if statistics.fmean(result[1] for result in results) <= alone - 2]
    bad += [
        name for name, results in found.items() if "codec" not in name and max(result[2] for result in results) > 1e-5
    ]
    print(f"too far from one process: {', '.join(bad) or 'none'}")
    sys.exit(bool(bad))


if __name__ == "__main__":
    main()
