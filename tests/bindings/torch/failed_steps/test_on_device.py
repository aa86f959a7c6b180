"""Models on a GPU: which thread writes to it, and the guard against changing gradients too early."""

import subprocess

import pytest

from tests.cuda.machines import need_gpus

pytestmark = pytest.mark.gpu

PROGRAM = """
import contextlib, pytest, torch, kvstore
from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, Trainer, comm_hook
from tests.cuda.threads import watch_new_threads
from tests.kvstore.conftest import Job

device, threads_on_gpu = torch.device("cuda"), watch_new_threads()
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
groups = [torch.distributed.new_group([0]) for _ in range(2)]
job, second_job = Job(), Job()
for each in (job, second_job):
    each.start(2, 1, "dist_sync", {"timeout": 60.0, "transport": "tcp"}, False)


def model(where):
    net = torch.nn.Sequential(*(torch.nn.Linear(300, 300, bias=False) for _ in range(3)))
    for seed, weight in enumerate(net.parameters()):
        weight.data.normal_(0, 0.05, generator=torch.Generator().manual_seed(seed))
    return net.to(where), torch.optim.SGD(net.parameters(), 0.1, foreach=False)


def backward(net, kv):
    inputs = torch.randn(4, 300, generator=torch.Generator().manual_seed(kv.rank))
    output = net(inputs.to(next(net.parameters()).device))
    (output * output).sum().backward()


def clip(net):
    torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0, foreach=False)


def weights(net):
    return torch.stack([weight.detach().cpu() for weight in net.parameters()])


def train(kv, where):
    torch.autograd.set_multithreading_enabled(False)  # the ranks must not share autograd's thread
    net, inner = model(where)
    optimizer = DistributedOptimizer(inner, net.named_parameters(), kv)
    for _ in range(2):
        optimizer.zero_grad()
        backward(net, kv)
        clip(net)
        optimizer.step()

    optimizer = DistributedOptimizer(inner, net.named_parameters(), kv, backward_passes_per_step=None)
    optimizer.zero_grad()
    backward(net, kv)
    clip(net)
    with pytest.raises(kvstore.ConfigError, match="call synchronize"):
        optimizer.step()
    optimizer.zero_grad()

    optimizer = DistributedOptimizer(inner, net.named_parameters(), kv)
    # The first means have arrived by then, and this call must not pass for a change of the gradients.
    net[0].weight.register_hook(lambda _: kv.barrier())
    backward(net, kv)
    optimizer.step()
    return weights(net)


def train_by_others(kv, where):
    net, inner = model(where)
    trainer = Trainer(net.named_parameters(), inner, kvstore=kv)
    backward(net, kv)
    trainer.step()
    local = LocalSteps(net, optimizer=inner, sync_every=1, kvstore=second_job.stores[kv.rank])
    clip(net)
    inner.step()
    local.step()
    return weights(net)


def train_by_hook(kv, where, **options):
    # Each rank has a process group of its own, so only the store averages. The ranks must not share autograd's thread.
    torch.autograd.set_multithreading_enabled(False)
    net, optimizer = model(where)
    if "find_unused_parameters" in options:
        net.register_parameter("front", torch.nn.Parameter(torch.zeros(300, 300, device=where)))
    ddp = torch.nn.parallel.DistributedDataParallel(net, process_group=groups[kv.rank], bucket_cap_mb=0.1, **options)
    ddp.register_comm_hook(None, comm_hook(kv))
    for _ in range(3):
        optimizer.zero_grad()
        backward(ddp, kv)
        clip(net)
        optimizer.step()
    return weights(net)


with contextlib.closing(job), contextlib.closing(second_job):
    first, second = job.parallel(lambda kv: train(kv, device))
    assert torch.equal(first, second) and not torch.equal(first, weights(model("cpu")[0]))
    torch.testing.assert_close(first, job.parallel(lambda kv: train(kv, "cpu"))[0], rtol=1e-3, atol=1e-5)
    first, second = job.parallel(lambda kv: train_by_others(kv, device))
    assert torch.equal(first, second)
    first, second = job.parallel(lambda kv: train_by_hook(kv, device))
    expected, _ = job.parallel(lambda kv: train_by_hook(kv, "cpu"))
    assert torch.equal(first, second)
    torch.testing.assert_close(first, expected, rtol=1e-3, atol=1e-5)
    skipping = {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}
    for options in ({"static_graph": True}, skipping):
        for found in job.parallel(lambda kv: train_by_hook(kv, device, **options)):
            torch.testing.assert_close(found[-3:], first)
    ours = {kv._thread._thread.name for kv in job.stores}
    assert threads_on_gpu and not ours & threads_on_gpu

with kvstore.create("device") as kv:  # it writes the sums during backward
    train(kv, device)
torch.distributed.destroy_process_group()
"""


def test_the_guard_works_and_the_stores_thread_stays_off_the_device(preloaded, tmp_path, pytestconfig):
    need_gpus(1)
    program = tmp_path / "program.py"
    program.write_text(f"import sys; sys.path.insert(0, {str(pytestconfig.rootpath)!r})\n{PROGRAM}")
    result = subprocess.run([*preloaded, str(program)], capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stderr
