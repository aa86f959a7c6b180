#!/usr/bin/env python3
"""Kernel launches, waits for the device and bytes copied, as the fake CUDA runtime counts them.

    scripts/with-fake-cuda python scripts/bench/device_counts.py
    scripts/with-fake-cuda python scripts/bench/device_counts.py --only hook --gpus 8 --machines 3

The model has the parameters of transformer blocks, and each block is one of DDP's buckets. A row shows what gradkv
adds to a training step: for `LocalSteps`, to one that ends a round. The hook's counts are divided by the number of
buckets. Each figure is the largest of all GPUs. Pinned memory is the total, with PyTorch's cache.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import click
import torch
import torch._dynamo  # an optimizer's first step would import it in every rank
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, codec_hook
from scripts.tools.fake_cuda import counters
from scripts.tools.fake_cuda.counters import Counts

WAYS = {
    "hook": "`codec_hook`, a bucket",
    "optimizer": "`DistributedOptimizer`, a step",
    "local": "`LocalSteps`, a round",
}
WARM_UP_STEPS = 2
"""DDP rebuilds its buckets in the second step."""
DEADLINE_SECONDS = 1800


class Job(NamedTuple):
    way: str
    machines: int
    gpus: int
    width: int
    blocks: int
    dtype: str
    codec: str


class Model(nn.Module):
    """Its gradients are random numbers that differ between ranks, and take no time to compute."""

    def __init__(self, job: Job) -> None:
        super().__init__()
        width = job.width
        shapes: list[tuple[int, ...]] = [(width,)] * 4  # two layer norms
        for outputs, inputs in ((3, 1), (1, 1), (4, 1), (1, 4)):
            shapes += [(outputs * width, inputs * width), (outputs * width,)]
        options: dict[str, Any] = {"device": "cuda", "dtype": getattr(torch, job.dtype)}
        self.weights = nn.ParameterList(torch.zeros(shape, **options) for shape in shapes * job.blocks)
        torch.manual_seed(dist.get_rank())
        self.gradients = [torch.randn_like(weight) for weight in self.weights]
        self.nbytes = sum(weight.nbytes for weight in self.weights)

    def forward(self) -> Tensor:
        pairs = zip(self.weights, self.gradients, strict=True)
        return torch.stack([(weight * gradient).sum() for weight, gradient in pairs]).sum()


def training_step(job: Job, model: Model, with_gradkv: bool) -> Callable[[], None]:
    """Return a function that trains one step. Without gradkv, it exchanges nothing."""
    compression = {"type": job.codec}
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.01)
    module: Any = model
    local = None
    if job.way == "hook":
        module = DistributedDataParallel(model, init_sync=False, bucket_cap_mb=model.nbytes / job.blocks / 2**20)
        module.register_comm_hook(None, codec_hook(compression) if with_gradkv else noop_hook)
    elif job.way == "optimizer" and with_gradkv:
        optimizer = DistributedOptimizer(optimizer, model.named_parameters(), "dist_sync", compression)
    elif job.way == "local":
        machine, _ = dist.new_subgroups(job.gpus)
        module = DistributedDataParallel(model, init_sync=False, process_group=machine)
        if with_gradkv:
            local = LocalSteps(module, optimizer=optimizer, sync_every=1, compression_params=compression)

    def step() -> None:
        optimizer.zero_grad()
        module().backward()
        optimizer.step()
        if local is not None:
            local.step()

    return step


def count_step(step: Callable[[], None]) -> Counts:
    for _ in range(WARM_UP_STEPS):
        step()
    before = counters.read()
    step()
    return counters.read().since(before)


def count_in_rank(job: Job) -> dict[str, float]:
    """Return the fields of `Counts`, and `model_bytes`. Every rank of an NCCL process group calls it."""
    baseline = count_step(training_step(job, Model(job), with_gradkv=False))
    model = Model(job)
    added = count_step(training_step(job, model, with_gradkv=True)).since(baseline)
    buckets = job.blocks if job.way == "hook" else 1
    counts = {name: count / buckets for name, count in added._asdict().items()}
    return counts | {"pinned_bytes": counters.read().pinned_bytes, "model_bytes": model.nbytes}


def run_rank(job: Job, rank: int, port: int, folder: Path) -> None:
    """Run as a process of `torchrun --nnodes` would, and write the counts into the folder."""
    signal.alarm(DEADLINE_SECONDS)
    machine, local_rank = divmod(rank, job.gpus)
    variables = {
        "TORCHELASTIC_RUN_ID": "counts",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": port,
        "GLOO_SOCKET_IFNAME": "lo",
        "RANK": rank,
        "WORLD_SIZE": job.machines * job.gpus,
        "GROUP_RANK": machine,
        "GROUP_WORLD_SIZE": job.machines,
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": job.gpus,
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(job.gpus))),
        "FAKE_CUDA_DIR": folder,
        "TORCH_NCCL_DUMP_ON_TIMEOUT": 0,  # else ranks poll rank 0's store, and print a trace if it exits first
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    torch.set_num_threads(1)
    torch.cuda.set_device(local_rank)
    dist.init_process_group("nccl")
    (folder / f"{rank}.json").write_text(json.dumps(count_in_rank(job)))
    dist.barrier(device_ids=[local_rank])


def count(job: Job) -> dict[str, float]:
    """Return the largest counts of all ranks. The ranks are forked, which saves each of them PyTorch's import."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    folder = Path(tempfile.mkdtemp(dir=os.environ["FAKE_CUDA_DIR"]))  # `with-fake-cuda` removes it
    running = set()
    for rank in range(job.machines * job.gpus):
        process = os.fork()
        if process == 0:
            run_rank(job, rank, port, folder)
            sys.exit()
        running.add(process)
    while running:
        process, status = os.wait()
        running.discard(process)
        if status:
            for other in running:
                os.kill(other, signal.SIGKILL)
            raise click.ClickException(f"a rank of {job} failed")
    ranks = [json.loads(path.read_text()) for path in folder.glob("*.json")]
    return {name: max(counts[name] for counts in ranks) for name in ranks[0]}


def table_row(job: Job, counts: dict[str, float]) -> str:
    cells = [WAYS[job.way], str(job.gpus), f"{counts['launches']:.0f}", f"{counts['waits']:.3g}"]
    for name in ("bytes_to_host", "bytes_to_device", "pageable_bytes", "pinned_bytes"):
        cells.append(f"{counts[name] / 1e6:.1f}")
    return f"| {' | '.join(cells)} |"


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--only", type=click.Choice(list(WAYS)), multiple=True, default=list(WAYS), help="May be repeated.")
@click.option("--gpus", type=click.IntRange(1), multiple=True, default=[1, 2, 4, 8], help="Per machine; repeatable.")
@click.option("--machines", type=click.IntRange(2), default=2)
@click.option("--width", type=click.IntRange(1), default=720, help="The default makes a block of 25 MB in float32.")
@click.option("--blocks", type=click.IntRange(1), default=1)
@click.option("--dtype", type=click.Choice(["float32", "bfloat16"]), default="float32")
@click.option("--codec", default="auto")
@click.option("--json", "as_json", is_flag=True, help="Print a line of JSON for each row, with NCCL's counts too.")
def main(only: tuple[str, ...], gpus: tuple[int, ...], as_json: bool, **settings: Any) -> None:
    if not counters.is_active():
        raise click.UsageError("the counters are those of the fake CUDA runtime: run this under scripts/with-fake-cuda")
    if not as_json:
        click.echo(
            "| | GPUs per machine | launches | waits | to the host, MB | to the device | unpinned | pinned memory |"
        )
        click.echo("|---|---:|---:|---:|---:|---:|---:|---:|")
    for way in only:
        for per_machine in gpus:
            job = Job(way, gpus=per_machine, **settings)
            counts = count(job)
            click.echo(json.dumps(job._asdict() | counts) if as_json else table_row(job, counts))


if __name__ == "__main__":
    main()
