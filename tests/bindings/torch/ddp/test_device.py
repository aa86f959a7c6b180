"""`codec_hook` on the pretend device, in three processes, with every kind of process group."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

import torch.distributed as dist  # noqa: E402

from kvstore.bindings.torch import codec_hook  # noqa: E402
from kvstore.bindings.torch.ddp import reducer  # noqa: E402
from kvstore.bindings.torch.ddp.buckets import Names  # noqa: E402
from kvstore.bindings.torch.ddp.channel import Channel  # noqa: E402
from kvstore.compression.policy import warm_up  # noqa: E402
from kvstore.errors import NonFiniteError  # noqa: E402
from tests.simulator import pretend  # noqa: E402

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
    """Stands in for ProcessGroupNCCL: it takes tensors of the device only."""

    class Options:
        pass

    def __init__(self, store, rank, size, options):
        self.gloo = dist.ProcessGroupGloo(store, rank, size, options._timeout)
        self.rank, self.size, self.abort = self.gloo.rank, self.gloo.size, self.gloo.abort

    def alltoall_base(self, received, sent, *rest):
        assert received.device.type == sent.device.type == pretend.NAME
        return self.gloo.alltoall_base(pretend._on_host(received), pretend._on_host(sent), *rest)


def run(device, hook, steps=(0,), shapes=SHAPES, dtype=torch.float32, poison=False, group=None):
    """Return the last step's mean gradients on the host, and what the hook's thread did in that step."""
    net = Weights(shapes, device, dtype)
    ddp = torch.nn.parallel.DistributedDataParallel(net, process_group=group)
    inside = []

    def counted(state, bucket):
        with pretend.counting() as counts:
            future = hook(state, bucket)
            hook._reducer._thread.submit(int).result()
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


def check_crossings(device):
    shapes = [(300, 256), (256,)]
    n, rows = 300 * 256 + 256, 300
    wanted, _ = run("cpu", codec_hook(), shapes=shapes)
    with device_only("gloo"):
        got, counts = run(device, codec_hook(), shapes=shapes)
    assert torch.equal(got, wanted)
    assert n / 8 < counts.bytes_to_host < n / 2.5  # of the 4 n bytes of the gradient
    with device_only("nccl"):
        got, counts = run(device, codec_hook(), shapes=shapes)
        assert torch.equal(got, wanted)
        assert counts.bytes_to_host < 4 * rows  # which rows are zero, and the sizes that follow from that
        for name in ("eden", "2bit"):
            _, counts = run(device, codec_hook({"type": name}), [0, 1], shapes)
            assert counts.to_host == [], name
        few, many = (run(device, codec_hook(), [0], [(64, 128), (64,)] * count)[1].operations for count in (24, 48))
        assert many.total() == few.total()


def main(folder):
    torch.set_num_threads(1)
    for name in ("auto", "2bit", "fp16"):  # once, for all three processes
        warm_up(reducer.parse_policy({"type": name}))
    rank = next((rank for rank in (1, 2) if os.fork() == 0), 0)
    device = pretend.install()
    both = f"cpu:gloo,{pretend.NAME}:gloo"
    dist.init_process_group(both, init_method=f"file://{folder}/met", rank=rank, world_size=3)
    check_results(device, dist.new_group(backend="cpu:gloo"))
    check_crossings(device)
    dist.destroy_process_group()
    for _ in range(0 if rank else 2):
        assert os.wait()[1] == 0


def test_gradients_are_encoded_on_their_device(tmp_path, preloaded):
    environment = {name: value for name, value in os.environ.items() if name != "KVSTORE_KERNELS"}
    program = tmp_path / "program.py"
    program.write_text(
        f"import runpy, sys; sys.path.insert(0, {str(Path(__file__).parents[4])!r})\n"
        f"runpy.run_path({__file__!r}, run_name='__main__')"
    )
    command = [*preloaded, str(program), str(tmp_path)]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=200, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_the_thread_waits_for_backward_and_the_caller_for_the_thread(monkeypatch):
    """The calls that order CUDA streams, seen by a stand-in for `torch.cuda`."""
    cuda = mock.MagicMock()
    monkeypatch.setattr(reducer, "_stream_module", lambda _: cuda)
    own, flat = reducer.Reducer(reducer.parse_policy(AUTO), 0, 1), torch.ones(5)
    own.connect_by(lambda: Channel(cuda.connect(), flat.device))
    cuda.connect.return_value = mock.Mock(rank=lambda: 0, size=lambda: 1)
    own.submit(flat, [Names().gradient("w", (5,), flat)]).result()
    assert [name for name, _, _ in cuda.mock_calls] == [
        "current_stream", "current_stream().record_event", "set_device", "Stream", "Stream().wait_event",
        "stream", "stream().__enter__", "connect", "stream().__exit__", "Stream().synchronize",
    ]  # fmt: skip
    cuda.Stream().wait_event.assert_called_once_with(cuda.current_stream().record_event())


if __name__ == "__main__":
    main(sys.argv[1])
