"""`codec_hook` on the pretend device, in three processes, with every kind of process group."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import ClassVar
from unittest import mock

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

import torch.distributed as dist  # noqa: E402
from torch.multiprocessing.reductions import StorageWeakRef  # noqa: E402

from kvstore.bindings.torch import codec_hook  # noqa: E402
from kvstore.bindings.torch.ddp import connect, reducer  # noqa: E402
from kvstore.bindings.torch.ddp.buckets import Names  # noqa: E402
from kvstore.bindings.torch.ddp.channel import Channel  # noqa: E402
from kvstore.bindings.torch.ddp.device import Batches  # noqa: E402
from kvstore.bindings.torch.ddp.plan import Plan  # noqa: E402
from kvstore.compression.batched import batch  # noqa: E402
from kvstore.compression.policy import warm_up  # noqa: E402
from kvstore.errors import NonFiniteError  # noqa: E402
from tests.simulator import pretend  # noqa: E402
from tests.simulator.pretend_support import skip_without_pretend_device  # noqa: E402

AUTO = {"type": "auto"}
SHAPES = [(120, 128), (120,), (16, 8, 3, 3)]


class Weights(torch.nn.Module):
    """Its gradients are what it is called with."""

    def __init__(self, shapes, device, dtype):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros(shape, dtype=dtype).to(device) for shape in shapes)

    def forward(self, gradients):
        return sum((weight * gradient).sum() for weight, gradient in zip(self.weights, gradients, strict=True))


class Nccl:
    """Stands in for ProcessGroupNCCL: it takes tensors of the device only, and notes which thread calls it."""

    calls: ClassVar = []

    class Options:
        pass

    def __init__(self, store, rank, size, options):
        self.gloo = dist.ProcessGroupGloo(store, rank, size, options._timeout)
        self.rank, self.size, self.abort, self.shutdown = self.gloo.rank, self.gloo.size, mock.Mock(), mock.Mock()

    def alltoall_base(self, received, sent, *rest):
        assert received.device.type == sent.device.type == pretend.NAME
        self.calls.append(("hook", threading.current_thread().name))
        return self.gloo.alltoall_base(pretend._on_host(received), pretend._on_host(sent), *rest)


def run(device, hook, steps=(0,), shapes=SHAPES, dtype=torch.float32, poison=False, group=None):
    """Return the last step's mean gradients on the host, and what the hook's thread did in that step."""
    net = Weights(shapes, device, dtype)
    ddp = torch.nn.parallel.DistributedDataParallel(net, process_group=group)
    inside = []

    def counted(state, bucket):
        with pretend.counting() as counts:
            future = hook(state, bucket)
            with suppress(RuntimeError, NonFiniteError):  # backward raises it
                future.wait()
        inside.append(counts)
        return future

    ddp.register_comm_hook(None, counted)
    for step in steps:
        generator = torch.Generator().manual_seed(10 * step + dist.get_rank())
        gradients = [torch.randn(shape, generator=generator).to(dtype) for shape in shapes]
        gradients[0][::3] = 0
        if poison and dist.get_rank() == 1:
            gradients[-1].view(-1)[5] = torch.inf
        net.zero_grad()
        ddp([gradient.to(device) for gradient in gradients]).backward()
    return torch.cat([weight.grad.cpu().flatten() for weight in net.weights]), inside[-1]


def check_results(device, host_only):
    """A device gives the host's bits, whether it encodes or hands the bucket over, and so does a mix of both."""
    cases = {"auto": torch.bfloat16, "eden": torch.float16, "balanced": torch.float64, "fp16": torch.float32}
    for name, dtype in cases.items():
        wanted, _ = run("cpu", codec_hook({"type": name}), dtype=dtype)
        assert torch.equal(run(device, codec_hook({"type": name}), dtype=dtype)[0], wanted), name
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


@contextmanager
def device_only(backend):
    """Let the default group pass for one without a backend for the CPU, which the pretend device cannot have."""
    config = mock.patch.object(dist, "get_backend_config", lambda _: f"{pretend.NAME}:{backend}")
    watching = mock.patch.object(dist, "broadcast", wraps=dist.broadcast)
    with config, mock.patch.object(dist, "ProcessGroupNCCL", Nccl, create=True), watching as broadcast:
        yield
    assert {call.args[0].device.type for call in broadcast.mock_calls} == {pretend.NAME}


@contextmanager
def on_two_machines():
    """Ranks 0 and 2 share a machine."""
    with mock.patch.dict(os.environ, GROUP_RANK=str(dist.get_rank() % 2)):
        yield


def check_crossings(device):
    shapes = [(300, 256), (256,)]
    n = 300 * 256 + 256
    wanted, _ = run("cpu", codec_hook(), shapes=shapes)
    for backend in ("gloo", "nccl"):
        with device_only(backend):
            got, counts = run(device, codec_hook(), shapes=shapes)
        assert torch.equal(got, wanted)
        assert n / 8 < counts.bytes_to_host < n / 2.5  # of the 4 n bytes of the gradient
    assert not Nccl.calls, "on one machine, all exchanges are in the background"
    few, many = (run(device, codec_hook(), [0], [(64, 128), (64,)] * count)[1].operations for count in (24, 48))
    assert many.total() == few.total()


def check_machines(device):
    with on_two_machines():
        wanted, _ = run("cpu", codec_hook())
        with device_only("nccl"):
            got, counts = run(device, codec_hook())
            poisoned, _ = run(device, codec_hook(), poison=True)
    assert torch.equal(got, wanted)
    assert counts.bytes_to_host < len(got) / 2, "the sum within the machine stays on the device"
    assert poisoned.isnan().all()


class AllReducesInBackward(torch.autograd.Function):
    """As SyncBatchNorm does."""

    @staticmethod
    def forward(_, inputs):
        return inputs.clone()

    @staticmethod
    def backward(_, gradient):
        Nccl.calls.append(("user", threading.current_thread().name))
        dist.all_reduce(torch.zeros(1))
        return gradient


class Normalized(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.unused = torch.nn.Linear(64, 64, bias=False)  # its bucket is the last, and is skipped
        self.layers = torch.nn.ModuleList(torch.nn.Linear(64, 64, bias=False) for _ in range(3))

    def forward(self, inputs):
        for layer in self.layers:
            inputs = AllReducesInBackward.apply(layer(inputs))
        return inputs


def check_order_of_nccl_calls(_):
    """Only backward's thread uses NCCL, so its order is that of the graph.

    DDP needs pinned memory to skip buckets on a device. So the model is on the CPU, and NCCL passes for its backend.
    """
    net = Normalized()
    ddp = torch.nn.parallel.DistributedDataParallel(
        net, bucket_cap_mb=0.01, find_unused_parameters=True, skip_all_reduce_unused_params=True
    )
    ddp.register_comm_hook(None, codec_hook())
    with on_two_machines(), mock.patch.object(dist, "get_backend_config", lambda _: "cpu:nccl"):
        for _ in range(2):
            Nccl.calls.clear()
            ddp(torch.full((2, 64), 1.0 + dist.get_rank())).sum().backward()
    assert [caller for caller, _ in Nccl.calls] == ["user", "hook"] * 3, Nccl.calls
    assert len({thread for _, thread in Nccl.calls}) == 1
    (channel,) = connect._NCCL.values()
    connect._shut_down(channel)
    assert channel.backend.shutdown.call_count == 1
    assert not channel.backend.abort.called


def peak_scratch_bytes(device, matrices):
    """The most bytes that the hook has on the device at once, in DDP's first step, whose one bucket is the model."""
    hook, live, peak, alias = codec_hook(), {}, [0], pretend._alias
    buckets = []

    def tracking(tensor, device_type):
        # A tensor of the device begins as one of the host.
        if tensor.is_cpu and buckets and tensor.untyped_storage().data_ptr() not in buckets:
            for key in [key for key, (ref, _) in live.items() if ref.expired()]:
                del live[key]
            storage = tensor.untyped_storage()
            live.setdefault(storage.data_ptr(), (StorageWeakRef(storage), storage.nbytes()))
            peak[0] = max(peak[0], sum(size for _, size in live.values() if size >= 2**12))
        return alias(tensor, device_type)

    def watched(state, bucket):
        buckets.append(pretend._on_host(bucket.buffer()).untyped_storage().data_ptr())
        future = hook(state, bucket)
        future.wait()
        buckets.clear()
        return future

    ddp = torch.nn.parallel.DistributedDataParallel(Weights([(128, 128)] * matrices, device, torch.float32))
    ddp.register_comm_hook(None, watched)
    with mock.patch.object(pretend, "_alias", tracking), mock.patch.object(batch, "SLAB", 2**14):
        ddp([torch.randn(128, 128).to(device)] * matrices).backward()
    return peak[0]


def check_scratch_memory(device):
    for layout in (nullcontext, on_two_machines):
        with layout(), device_only("nccl"):
            small, large = (peak_scratch_bytes(device, matrices) for matrices in (4, 16))
        assert 0 < large < 1.25 * small, (small, large)


def main(folder):
    torch.set_num_threads(1)
    for name in ("auto", "2bit", "fp16"):  # once, for all three processes
        warm_up(reducer.parse_policy({"type": name}))
    rank = next((rank for rank in (1, 2) if os.fork() == 0), 0)
    device = pretend.install()
    both = f"cpu:gloo,{pretend.NAME}:gloo"
    dist.init_process_group(both, init_method=f"file://{folder}/met", rank=rank, world_size=3)
    check_results(device, dist.new_group(backend="cpu:gloo"))
    for check in (check_crossings, check_machines, check_order_of_nccl_calls, check_scratch_memory):
        check(device)
    dist.destroy_process_group()
    for _ in range(0 if rank else 2):
        assert os.wait()[1] == 0


def test_gradients_are_encoded_on_their_device(tmp_path, preloaded):
    skip_without_pretend_device()
    environment = {name: value for name, value in os.environ.items() if name != "KVSTORE_KERNELS"}
    program = tmp_path / "program.py"
    program.write_text(
        f"import runpy, sys; sys.path.insert(0, {str(Path(__file__).parents[4])!r})\n"
        f"runpy.run_path({__file__!r}, run_name='__main__')"
    )
    command = [*preloaded, str(program), str(tmp_path)]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=200, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_looking_up_batches_is_linear_in_the_model(monkeypatch):
    monkeypatch.setattr("kvstore.bindings.torch.ddp.device.Batch", mock.Mock())
    hashed = []

    class Name(str):
        __slots__ = ()

        def __hash__(self):
            hashed.append(self)
            return super().__hash__()

    def hashes_in_a_step(buckets):
        plan, batches = Plan(reducer.parse_policy(AUTO).default, 2), Batches()
        gradients = [Names().gradient(Name(number), (64, 64), torch.ones(1)) for number in range(buckets)]
        batches.get(plan.next_round(gradients), "cpu")
        for _ in range(3):
            hashed.clear()
            for gradient in gradients:
                batches.get(plan.next_round([gradient]), "cpu")
        assert len(batches._batches) == buckets, "the layout of the first step is dropped"
        return len(hashed)

    assert hashes_in_a_step(40) <= 4.4 * hashes_in_a_step(10)


def test_the_thread_waits_for_backward_and_the_caller_for_the_thread(monkeypatch):
    """The calls that order CUDA streams, seen by a stand-in for `torch.cuda`."""
    cuda = mock.MagicMock()
    monkeypatch.setattr(reducer, "_stream_module", lambda _: cuda)
    own, flat = reducer.Reducer(reducer.parse_policy(AUTO), 0, 1), torch.arange(5.0)
    own.connect_by(lambda: Channel(mock.Mock(rank=lambda: 0, size=lambda: 1)))
    own.submit(flat, [Names().gradient("w", (5,), flat)]).result()
    assert cuda.Stream.call_count == 1
    cuda.reset_mock()
    monkeypatch.setattr(reducer, "all_reduce", lambda *_: cuda.all_reduce() and ())
    own.submit(flat, [Names().gradient("w", (5,), flat)]).result()
    assert [name for name, _, _ in cuda.mock_calls if "bool" not in name] == [
        "current_stream", "current_stream().record_event", "set_device", "Stream().wait_event",
        "stream", "stream().__enter__", "all_reduce", "stream().__exit__", "Stream().synchronize",
    ]  # fmt: skip
    cuda.Stream().wait_event.assert_called_once_with(cuda.current_stream().record_event())


if __name__ == "__main__":
    main(sys.argv[1])
