"""The pretend device behaves as the tests that count on it expect."""

import subprocess

from tests.simulator.pretend_support import skip_without_pretend_device

PROGRAM = """
import pytest, torch, torch.distributed as dist
from tests.simulator import pretend

device = pretend.install()
with pretend.counting() as counts:
    x = torch.arange(4.0).to(device)
    assert (x.view(2, 2) * 2).sum().item() == 12
    assert x[1:].cpu().tolist() == [1, 2, 3]
assert (counts.bytes_to_device, counts.bytes_to_host, counts.syncs) == (16, 12, 3), counts
assert counts.operations == {"mul": 1, "sum": 1, "_local_scalar_dense": 1}, counts
assert counts.threads == {"MainThread"}
with pytest.raises(TypeError):
    x.numpy()
with pytest.raises(RuntimeError, match="same device"):
    x + torch.ones(4)
with pretend.like_mps(), pytest.raises(TypeError, match="float64"):
    x.double()
assert x.double().sum().item() == 6

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
with pretend.counting() as counts:
    exchanged, gathered = torch.empty_like(x), torch.empty_like(x)
    dist.all_to_all_single(exchanged, x, async_op=True).wait()
    dist.all_gather_into_tensor(gathered, exchanged)
assert (counts.collectives.total(), counts.crossings) == (2, [])
assert gathered.tolist() == [0, 1, 2, 3]

model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).to(device))
model(x).sum().backward()
assert model.module.weight.grad.tolist() == [[0, 1, 2, 3]]
dist.destroy_process_group()
"""


def test_it_computes_counts_refuses_and_communicates(preloaded, tmp_path, pytestconfig):
    skip_without_pretend_device()
    program = tmp_path / "program.py"
    program.write_text(f"import sys; sys.path.insert(0, {str(pytestconfig.rootpath)!r})\n{PROGRAM}")
    result = subprocess.run([*preloaded, str(program)], capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stderr
