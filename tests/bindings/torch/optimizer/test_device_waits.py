"""How often `DistributedOptimizer` waits for the pretend device in a step, with a model of many matrices."""

import json
import subprocess

import pytest

from tests.simulator.pretend_support import skip_without_pretend_device

PROGRAM = """
import contextlib, json, threading, numpy, torch
import kvstore.bindings.torch.store, kvstore.compression.batched.pushes, kvstore.compression.kernels.torch.eden
from kvstore.bindings.torch import DistributedOptimizer
from tests.kvstore.conftest import Job
from tests.simulator import pretend

device, here = pretend.install(), threading.local()
kvstore.bindings.torch.store.node_name = lambda: here.machine
kvstore.bindings.torch.exchange.FUSED = kvstore.compression.batched.pushes.SLAB = 64 * 128  # as if matrices were large
kvstore.compression.kernels.torch.eden.upload = lambda array, device, dtype=None: torch.from_numpy(
    numpy.ascontiguousarray(array, dtype)
).to(device, non_blocking=True)  # as it does on CUDA


def prepare(kv, machines, where, compression):
    here.machine = machines[kv.rank]
    weights = torch.nn.ParameterList(torch.zeros(64, 128, device=where) for _ in range(16))
    generator = torch.Generator().manual_seed(kv.rank)
    inputs = [torch.randn(64, 128, generator=generator).to(where) for _ in weights]
    optimizer = DistributedOptimizer(torch.optim.SGD(weights, 1.0, foreach=False), weights, kv, compression)

    def step():
        torch.autograd.set_multithreading_enabled(False)  # the ranks must not share autograd's thread
        optimizer.zero_grad()
        torch.autograd.backward(list(weights), inputs)
        optimizer.step()

    return weights, step


def train(machines, where, compression):
    with contextlib.closing(Job()) as job:
        job.start(len(machines), 1, "dist_sync", {"timeout": 100.0, "transport": "tcp"}, False)
        ranks = job.parallel(lambda kv: prepare(kv, machines, where, compression))
        for kv in job.stores:
            kv.expect_identical_pushes()  # that check waits once, at the start
        job.parallel(lambda kv: ranks[kv.rank][1]())
        with pretend.counting() as counts:
            job.parallel(lambda kv: ranks[kv.rank][1]())
        assert not any(name.startswith("gradkv peer") for name in counts.threads)
        assert not counts.threads & {kv._thread._thread.name for kv in job.stores}
    first, *others = (torch.stack([weight.detach().cpu() for weight in weights]) for weights, _ in ranks)
    assert all(torch.equal(first, other) for other in others)
    return first, counts.syncs


found = {}
for machines in ("a", "aab"):
    exact, _ = train(machines, "cpu", None)
    for codec in (None, "auto"):
        weights, waits = train(machines, device, codec)
        found[f"{machines} {codec}"] = waits, float((weights - exact).norm() / exact.norm())
print(json.dumps(found))
"""


def test_the_number_of_waits_does_not_grow_with_the_number_of_matrices(preloaded, tmp_path, pytestconfig):
    """A rank waits in each of four calls, and once to detect edits. An owner that encodes waits again in each call."""
    skip_without_pretend_device()
    program = tmp_path / "program.py"
    program.write_text(f"import sys; sys.path.insert(0, {str(pytestconfig.rootpath)!r})\n{PROGRAM}")
    result = subprocess.run([*preloaded, str(program)], capture_output=True, text=True, timeout=200, check=False)
    assert result.returncode == 0, result.stderr
    close = pytest.approx(0.4, abs=0.2)
    found = json.loads(result.stdout)
    waits, error = found.pop("aab auto")
    assert 3 * 5 < waits <= 3 * 5 + 2 * 4 and error == close
    assert found == {"a None": [4, 0], "a auto": [4, close], "aab None": [3 * 5, 0]}
