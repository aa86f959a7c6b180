"""The hooks and DistributedOptimizer under torchrun with four ranks that pass for two machines, on CPUs and GPUs."""

import pytest

from tests.cuda.machines import under_torchrun
from tests.launched import run_program

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

pytestmark = pytest.mark.slow

PROGRAM = """
import os
import kvstore, pytest, torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from kvstore.bindings.torch import DistributedOptimizer, average_shards, codec_hook, comm_hook

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
kv = kvstore.create("dist_sync")
os.environ["GROUP_RANK"] = str(2 * rank // size)
if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")

def model():
    torch.manual_seed(0)
    norm = torch.nn.SyncBatchNorm if DEVICE == "cuda" else torch.nn.LayerNorm  # the former needs a GPU
    layers = [layer for _ in range(3) for layer in (torch.nn.Linear(128, 128, bias=False), norm(128))]
    return torch.nn.Sequential(*layers).to(DEVICE)

def gradients(net, whole=lambda gradient: gradient, step_after=lambda: None):
    for step in range(3):
        torch.manual_seed(10 * step + rank)
        net.zero_grad()
        (net(torch.randn(64, 128).to(DEVICE)) * torch.randn(64, 128).to(DEVICE)).sum().backward()
        step_after()
    return torch.cat([whole(weight.grad).flatten() for weight in net.parameters()])

def check(found):
    first = found.clone()
    dist.broadcast(first, 0)
    assert torch.equal(found, first), "the ranks differ"
    assert 0.2 < (found - wanted).norm() / wanted.norm() < 0.6

def check_bits(own):
    sent = torch.tensor([own], device=DEVICE)
    dist.all_reduce(sent)
    assert 2 < 8 * int(sent) / (2 * 3 * len(wanted)) < 3, "bits per element that leave a machine"

wanted = gradients(torch.nn.parallel.DistributedDataParallel(model()))
ddp, hook = torch.nn.parallel.DistributedDataParallel(model(), bucket_cap_mb=0.05), codec_hook()
ddp.register_comm_hook(None, hook)
check(gradients(ddp))
check_bits(hook.bytes_sent)

pushed = lambda: kv.stats()["total"]["sent_bytes"]
with pytest.raises(kvstore.MismatchError, match="bits"):
    comm_hook(kv, {"type": "auto", "bits": 2 + (rank == 1)})
ddp, before = torch.nn.parallel.DistributedDataParallel(model(), bucket_cap_mb=0.05), pushed()
ddp.register_comm_hook(None, comm_hook(kv, {"type": "auto"}))
check(gradients(ddp))
check_bits(pushed() - before)

net = model()
optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.0), net, kv, {"type": "auto"})
check(gradients(net, step_after=optimizer.step))

net, mesh = model(), init_device_mesh(DEVICE, (2, size // 2), mesh_dim_names=("machines", "devices"))
for module in (net[0], net[2], net):
    fully_shard(module, mesh=mesh)
average_shards(net)
check(gradients(net, lambda gradient: gradient.full_tensor()))
dist.destroy_process_group()
"""


def test_two_machines_on_cpus(tmp_path, preloaded):
    (program := tmp_path / "program.py").write_text(f"DEVICE = 'cpu'\n{PROGRAM}")
    run_program("torchrun --nproc-per-node 4 train.py", program, preloaded)


@pytest.mark.gpu
@pytest.mark.parametrize("ranks", [2, 4])
def test_two_machines_on_gpus(ranks, tmp_path, preloaded):
    (program := tmp_path / "program.py").write_text(f"DEVICE = 'cuda'\n{PROGRAM}")
    under_torchrun(preloaded, program, tmp_path, gpus=ranks // 2)
