"""Trains through servers with one worker on the pretend device and one on the CPU, and counts the former's copies."""
# ruff: noqa: T201

import contextlib
import os
import tempfile
from pathlib import Path

import pytest
import torch

import kvstore
from kvstore.bindings.torch import DistributedOptimizer
from tests.kvstore.conftest import Job
from tests.simulator import pretend

SHAPES = {"w": (300, 400), "b": (400,), "v": (400, 100), "c": (100,)}
ELEMENTS = 160_500


def gradients(kv, device, round):
    generator = torch.Generator().manual_seed(10 * round + kv.rank)
    found = [torch.randn(shape[::-1], generator=generator).t() for shape in SHAPES.values()]  # not contiguous
    if round == 5:  # against the first assumption of `auto`
        found[0][::3] = 0
    return [gradient.to(device if kv.rank else "cpu") for gradient in found]


def exchange(job, device, round):
    """Return rank 1's sums."""
    sums = job.parallel(lambda kv: kv.pushpull(list(SHAPES), gradients(kv, device, round)))[1]
    return torch.cat([part.reshape(-1) for part in sums])


def train(kv, device):
    layer = torch.nn.Linear(300, 400)
    torch.nn.init.constant_(layer.weight, 0.01), torch.nn.init.zeros_(layer.bias)
    layer.to(device if kv.rank else "cpu")
    inner = torch.optim.SGD(layer.parameters(), 0.01, foreach=False)
    optimizer = DistributedOptimizer(inner, layer.named_parameters(), kv, compression_params={"type": "auto"})
    with pretend.counting() as counts:
        for round in range(2):
            optimizer.zero_grad()
            output = layer(gradients(kv, device, round)[0].t())
            (output * output).mean().backward()
            optimizer.step()
    return layer.weight.detach().cpu(), counts.bytes_to_host


def run(device, setting):
    """Return the sums of some rounds, with a checkpoint and a refused push between them, and one push's counts."""
    with contextlib.closing(Job()) as job, tempfile.TemporaryDirectory() as folder:
        job.start(2, 1, "dist_sync", {"timeout": 60.0, "transport": "tcp"}, False)
        job.parallel(lambda kv: kv.set_gradient_compression(setting))
        job.parallel(lambda kv: kv.init(list(SHAPES), [torch.zeros(shape) for shape in SHAPES.values()]))
        sums = [exchange(job, device, round) for round in (1, 2)]
        job.parallel(lambda kv: kv.save(Path(folder) / "checkpoint"))
        with pretend.counting() as counts:
            sums.append(exchange(job, device, 3))
        job.parallel(lambda kv: kv.load(Path(folder) / "checkpoint"))
        sums.append(exchange(job, device, 3))
        with pytest.raises(kvstore.NonFiniteError, match="key 'w'"):
            job.parallel(lambda kv: kv.pushpull(list(SHAPES), [x * torch.inf for x in gradients(kv, device, 4)]))
        sums.append(exchange(job, device, 5))
    return torch.stack(sums), counts


def main():
    device = pretend.install()
    for setting in ({"type": "auto"}, {"type": "2bit"}):
        sums, counts = run(device, setting)
        print(
            f"a push of {4 * ELEMENTS} bytes with {setting['type']}: {counts.operations.total()} operations, "
            f"{counts.bytes_to_host} bytes to the host in {len(counts.to_host)} copies"
        )
        assert len(counts.to_host) == 1
        assert counts.bytes_to_host < 4 * ELEMENTS / 14
        assert not counts.operations["_local_scalar_dense"]
        assert torch.equal(sums, run("cpu", setting)[0])

    trained = []
    for kernels in ("auto", "numba"):
        os.environ["KVSTORE_KERNELS"] = kernels
        with contextlib.closing(Job()) as job:
            job.start(2, 1, "dist_sync", {"timeout": 60.0, "transport": "tcp"}, False)
            trained.append(job.parallel(lambda kv: train(kv, device))[1])
    (weights, few), (weights_by_host, many) = trained
    print(f"two steps of DistributedOptimizer: {few} bytes to the host, {many} with KVSTORE_KERNELS=numba")
    assert torch.equal(weights, weights_by_host)
    assert few < many / 12


if __name__ == "__main__":
    main()
