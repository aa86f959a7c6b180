"""How often `DistributedOptimizer` waits for the GPU in a step, with a model of many matrices."""

import json
import subprocess

import pytest

from tests.cuda.machines import need_counters

pytestmark = pytest.mark.gpu

PROGRAM = """
import contextlib, json, threading, torch
import kvstore.bindings.torch.communication.store, kvstore.compression.batched.pushes
from kvstore.bindings.torch import DistributedOptimizer
from scripts.tools.fake_cuda import counters
from tests.cuda.threads import watch_new_threads
from tests.kvstore.conftest import Job

device, here, threads_on_gpu = torch.device("cuda"), threading.local(), watch_new_threads()
kvstore.bindings.torch.communication.store.node_name = lambda: here.machine
# As if matrices were large:
kvstore.bindings.torch.optimizer.exchange.MIN_FUSED_ELEMENTS = kvstore.compression.batched.pushes.SLAB = 64 * 128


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
        before = counters.read()
        job.parallel(lambda kv: ranks[kv.rank][1]())
        counts = counters.read().since(before)
        assert not any(name.startswith("gradkv peer") for name in threads_on_gpu)
        assert not threads_on_gpu & {kv._thread._thread.name for kv in job.stores}
    first, *others = (torch.stack([weight.detach().cpu() for weight in weights]) for weights, _ in ranks)
    assert all(torch.equal(first, other) for other in others)
    return first, counts.waits


found = {}
for machines in ("a", "aab"):
    exact, _ = train(machines, "cpu", None)
    for codec in (None, "auto"):
        weights, waits = train(machines, device, codec)
        found[f"{machines} {codec}"] = waits, float((weights - exact).norm() / exact.norm())
assert threads_on_gpu
print(json.dumps(found))
"""


def test_the_number_of_waits_does_not_grow_with_the_number_of_matrices(preloaded, tmp_path, pytestconfig):
    """A rank waits in each of four calls, and once to detect edits. An owner that encodes waits again in each call."""
    need_counters()
    program = tmp_path / "program.py"
    program.write_text(f"import sys; sys.path.insert(0, {str(pytestconfig.rootpath)!r})\n{PROGRAM}")
    result = subprocess.run([*preloaded, str(program)], capture_output=True, text=True, timeout=200, check=False)
    assert result.returncode == 0, result.stderr
    close = pytest.approx(0.4, abs=0.2)
    found = json.loads(result.stdout)
    waits, error = found.pop("aab auto")
    assert 3 * 5 < waits <= 3 * 5 + 2 * 4 and error == close
    assert found == {"a None": [4, 0], "a auto": [4, close], "aab None": [3 * 5, 0]}
