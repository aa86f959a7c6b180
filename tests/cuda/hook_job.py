"""`codec_hook` on GPUs, in three processes, with every kind of process group. Each check runs on all ranks."""

import os
import threading
from contextlib import contextmanager, nullcontext, suppress
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from kvstore.bindings.torch import codec_hook
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer
from kvstore.bindings.torch.ddp.streams.channel import StreamChannel
from kvstore.compression.batched import batch
from kvstore.errors import NonFiniteError
from scripts.tools.fake_cuda import counters
from tests.bindings.torch.ddp.streams.test_processes import distant
from tests.cuda.operators import Operators

AUTO = {"type": "auto"}
SHAPES = [(120, 128), (120,), (16, 8, 3, 3)]
SETTLED = (0, 1, 2)
"""A new bucket with zero rows is encoded twice, and DDP's buckets are new in the first two steps."""


class Weights(torch.nn.Module):
    """Its gradients are what it is called with."""

    def __init__(self, shapes, device, dtype):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros(shape, dtype=dtype).to(device) for shape in shapes)

    def forward(self, gradients):
        return sum((weight * gradient).sum() for weight, gradient in zip(self.weights, gradients, strict=True))


def run(device, hook, steps=(0,), shapes=SHAPES, dtype=torch.float32, poison=False, group=None):
    """Return the last step's mean gradients on the host, and the fake runtime's counts for the hook in that step.

    `poison` puts an infinity into the first step.
    """
    net = Weights(shapes, device, dtype)
    ddp = DistributedDataParallel(net, process_group=group, init_sync=False)
    inside = [None]

    def counted(state, bucket):
        before = counters.read() if counters.is_active() else None
        future = hook(state, bucket)
        with suppress(RuntimeError, NonFiniteError):  # backward raises it
            future.wait()
        if before is not None:
            inside.append(counters.read().since(before))
        return future

    ddp.register_comm_hook(None, counted)
    for step in steps:
        generator = torch.Generator().manual_seed(10 * step + dist.get_rank())
        gradients = [torch.randn(shape, generator=generator).to(dtype) for shape in shapes]
        gradients[0][::3] = 0
        if poison and dist.get_rank() == 1 and step == steps[0]:
            gradients[-1].view(-1)[5] = torch.inf
        net.zero_grad()
        ddp([gradient.to(device) for gradient in gradients]).backward()
    return torch.cat([weight.grad.cpu().flatten() for weight in net.weights]), inside[-1]


@contextmanager
def on_two_machines():
    """Ranks 0 and 2 share a machine."""
    with mock.patch.dict(os.environ, GROUP_RANK=str(dist.get_rank() % 2)):
        yield


@contextmanager
def noting_nccl_calls():
    """Yield a list that gets the thread of each call that the hook makes to NCCL."""
    calls, all_to_all = [], CollectiveChannel.all_to_all

    def noted(channel, *arguments):
        if isinstance(channel.backend, dist.ProcessGroupNCCL):
            calls.append(("hook", threading.get_ident()))
        return all_to_all(channel, *arguments)

    with mock.patch.object(CollectiveChannel, "all_to_all", noted):
        yield calls


def check_results(device):
    """A device gives the host's bits, whether it encodes or hands the bucket over, and so does a mix of both."""
    cases = {"auto": torch.bfloat16, "eden": torch.float16, "balanced": torch.float64, "fp16": torch.float32}
    for name, dtype in cases.items():
        wanted, _ = run("cpu", codec_hook({"type": name}), dtype=dtype)
        assert torch.equal(run(device, codec_hook({"type": name}), dtype=dtype)[0], wanted), name
    # PyTorch 2.16 binds the default group to a GPU, and then fails to create a group that has no backend for it.
    world = dist.group.WORLD
    bound_device, world.bound_device_id = world.bound_device_id, None
    host_only = dist.new_group(backend="cpu:gloo")
    world.bound_device_id = bound_device
    wanted, _ = run("cpu", codec_hook())
    assert torch.equal(run(device, codec_hook(AUTO, host_only))[0], wanted)
    assert torch.equal(run(device if dist.get_rank() else "cpu", codec_hook(AUTO, host_only))[0], wanted)
    pair = dist.new_group([0, 1])
    if dist.get_rank() < 2:
        assert torch.equal(*(run(where, codec_hook(AUTO, pair), group=pair)[0] for where in (device, "cpu")))
    for first, second in ((device, "cpu"), ("cpu", device)):
        before, resumed = codec_hook({"type": "2bit"}), codec_hook({"type": "2bit"})
        run(first, before, steps=[0])
        resumed.load_state_dict(before.state_dict())
        assert torch.equal(run(second, resumed, steps=[1])[0], run("cpu", codec_hook({"type": "2bit"}), [0, 1])[0])
    assert not run(device, codec_hook(), poison=True)[0].isfinite().all()
    with pytest.raises(NonFiniteError, match="the gradient of rank 1"):
        run(device, codec_hook({**AUTO, "on_nonfinite": "refuse"}), poison=True)


def check_encoding_again(device):
    """An encoding that is dropped, for its zero rows or its infinity, leaves nothing in the residuals."""
    feedback = {**AUTO, "scaled": True}
    assert torch.equal(*(run(where, codec_hook(feedback), [0, 1])[0] for where in (device, "cpu")))
    run(device, hook := codec_hook({"type": "2bit"}), poison=True)
    residuals = hook._reducer._memory.residuals.values()
    assert residuals and all(residual.isfinite().all() for residual in residuals)


def check_streams(device):
    wanted, _ = run("cpu", codec_hook())
    with distant():
        got, _ = run(device, hook := codec_hook())
    assert isinstance(hook._reducer._channel, StreamChannel)
    assert hook._reducer._batches._batches, "the device did not encode"
    assert torch.equal(got, wanted)


def operators_of_a_bucket(device, shapes):
    """Return how many operators launch kernels in the hook's thread."""
    operators, advance = Operators(), Reducer._advance

    def watched(reducer, job):
        with operators:
            advance(reducer, job)

    with mock.patch.object(Reducer, "_advance", watched):
        run(device, codec_hook(), shapes=shapes)
    return len(operators.nonzero("launches"))


def check_crossings(device):
    shapes = [(300, 256), (256,)]
    n = 300 * 256 + 256
    wanted, _ = run("cpu", codec_hook(), SETTLED, shapes)
    for backend in ("cuda:gloo", "nccl"):
        group = dist.new_group(backend=backend)
        with noting_nccl_calls() as calls:
            got, counts = run(device, codec_hook(AUTO, group), SETTLED, shapes, group=group)
        assert torch.equal(got, wanted)
        assert counts is None or n / 8 < counts.bytes_to_host < n / 2.5  # of the 4 n bytes of the gradient
        assert not calls, "on one machine, all exchanges are in the background"
    if counters.is_active():
        few, many = (operators_of_a_bucket(device, [(64, 128), (64,)] * count) for count in (24, 48))
        assert few == many > 0


def check_machines(device):
    group = dist.new_group(backend="nccl")
    with on_two_machines():
        wanted, _ = run("cpu", codec_hook(), SETTLED)
        got, counts = run(device, codec_hook(AUTO, group), SETTLED, group=group)
        poisoned, _ = run(device, codec_hook(AUTO, group), poison=True, group=group)
    assert torch.equal(got, wanted)
    assert counts is None or counts.bytes_to_host < len(got) / 2, "the sum within the machine stays on the device"
    assert poisoned.isnan().all()


class AllReducesInBackward(torch.autograd.Function):
    """As SyncBatchNorm does."""

    @staticmethod
    def forward(context, inputs, group, calls):
        context.group, context.calls = group, calls
        return inputs.clone()

    @staticmethod
    def backward(context, gradient):
        context.calls.append(("user", threading.get_ident()))
        dist.all_reduce(gradient.new_zeros(1), group=context.group)
        return gradient, None, None


class Normalized(torch.nn.Module):
    def __init__(self, group, calls):
        super().__init__()
        self.group, self.calls = group, calls
        self.unused = torch.nn.Linear(64, 64, bias=False)  # its bucket is the last, and is skipped
        self.layers = torch.nn.ModuleList(torch.nn.Linear(64, 64, bias=False) for _ in range(3))

    def forward(self, inputs):
        for layer in self.layers:
            inputs = AllReducesInBackward.apply(layer(inputs), self.group, self.calls)
        return inputs


def check_order_of_nccl_calls(device):
    """Only backward's thread uses NCCL, so its order is that of the graph."""
    group = dist.new_group(backend="nccl")
    skipping = {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}
    with on_two_machines(), noting_nccl_calls() as calls:
        ddp = DistributedDataParallel(
            Normalized(group, calls).to(device), process_group=group, bucket_cap_mb=0.01, **skipping
        )
        ddp.register_comm_hook(None, codec_hook(AUTO, group))
        for _ in range(2):
            calls.clear()
            ddp(torch.full((2, 64), 1.0 + dist.get_rank(), device=device)).sum().backward()
    assert [caller for caller, _ in calls] == ["user", "hook"] * 3, calls
    assert len({thread for _, thread in calls}) == 1


def peak_scratch_bytes(device, group, matrices):
    """The most bytes that the hook has on the device at once, in DDP's first step, whose one bucket is the model.

    What it keeps is not counted: the tables of each layout.
    """
    hook, peaks = codec_hook(AUTO, group), []

    def watched(state, bucket):
        torch.cuda.reset_peak_memory_stats()
        future = hook(state, bucket)
        future.wait()
        peaks.append(torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated())
        return future

    ddp = DistributedDataParallel(Weights([(128, 128)] * matrices, device, torch.float32), process_group=group)
    ddp.register_comm_hook(None, watched)
    with mock.patch.object(batch, "SLAB", 2**14):
        ddp([torch.randn(128, 128).to(device)] * matrices).backward()
    (peak,) = peaks
    return peak


def check_scratch_memory(device):
    for layout in (nullcontext, on_two_machines):
        with layout():
            group = dist.new_group(backend="nccl")
            small, large = (peak_scratch_bytes(device, group, matrices) for matrices in (4, 16))
        assert 0 < large < 1.25 * small, (small, large)


def main():
    del os.environ["KVSTORE_KERNELS"]
    os.environ["KVSTORE_DEAD_AFTER"] = "60"
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("cpu:gloo,cuda:nccl")
    for name, check in list(globals().items()):
        if name.startswith("check_"):
            check(device)
    dist.barrier()
    dist.destroy_process_group()


main()
