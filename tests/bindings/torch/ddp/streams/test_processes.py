"""DDP and FSDP2 over streams and relays, in real processes that take each other for distant."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

import torch.distributed as dist  # noqa: E402

from kvstore.bindings.torch import average_shards, codec_hook  # noqa: E402
from kvstore.bindings.torch.ddp import fsdp  # noqa: E402
from kvstore.bindings.torch.ddp.streams import connect  # noqa: E402
from kvstore.bindings.torch.ddp.streams.channel import StreamChannel  # noqa: E402
from kvstore.errors import MismatchError, PeerLostError  # noqa: E402

pytestmark = pytest.mark.slow


@contextmanager
def distant():
    """Channels that are opened in this block use streams."""
    changes = {"_CONNECT_SECONDS": 60, "host_fingerprint": lambda: str(os.getpid())}
    with mock.patch.dict(os.environ, KVSTORE_TIMINGS='{"round_trip": 0.2}'), mock.patch.multiple(connect, **changes):
        yield


def identical(ones, others):
    pairs = zip(ones, others, strict=True)
    return all(torch.equal(one.flatten().view(torch.uint8), other.flatten().view(torch.uint8)) for one, other in pairs)


def trained(rank, hook):
    """Several buckets and a sparse gradient; the last rank runs out of data."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Embedding(50, 64, sparse=True), *(torch.nn.Linear(64, 64) for _ in range(6)))
    ddp = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.02)
    ddp.register_comm_hook(None, hook)
    torch.manual_seed(rank)
    with ddp.join():
        for _ in range(4 - rank // 2):
            net.zero_grad()
            ddp(torch.randint(50, (8,))).square().mean().backward()
            with torch.no_grad():
                for weight in net.parameters():
                    weight.sub_(weight.grad)
    return ddp


def check_ddp(rank):
    near = trained(rank, codec_hook())
    with distant():
        far = trained(rank, hook := codec_hook())
    assert isinstance(hook._reducer._channel, StreamChannel)
    assert identical(near.parameters(), far.parameters())
    dist.barrier()
    if rank == 2:
        os._exit(0)
    far.zero_grad()
    with pytest.raises(PeerLostError, match=r"Rank [012] has exited or failed"):
        far(torch.tensor([1])).sum().backward()


def sharded(rank, mesh, policy, width=33):
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    net = torch.nn.Sequential(*(torch.nn.Linear(size, other) for size, other in [(64, 65), (65, width), (width, 64)]))
    net[0].bias.requires_grad_(False)
    net[1].weight.data += rank // 2  # of the weights, only these differ between the machines
    for module in (net[1], net[2], net):
        fully_shard(module, mesh=mesh["devices"], mp_policy=policy)
    return net, average_shards(net, mesh["machines"].get_group(), {"type": "2bit", "threshold": 0.01})


def shard_gradients(rank, net):
    """Those of passes that accumulate in each of FSDP2's ways, and those that it shows to a hook."""
    torch.manual_seed(rank)
    found = [weight.detach().to_local().clone() for weight in net.parameters()]

    def backward():
        net(torch.randn(4, 64)).square().mean().backward()
        found.extend(weight.grad.to_local().clone() for weight in net.parameters() if weight.grad is not None)

    for switch in (net.set_requires_all_reduce, net.set_requires_gradient_sync):
        net.zero_grad()
        for on in (False, True, True):
            switch(on)
            backward()
    net[2].weight.register_post_accumulate_grad_hook(lambda weight: found.append(weight.grad.to_local().clone()))
    if hasattr(net[1], "set_force_sum_reduction_for_comms"):
        net[1].set_force_sum_reduction_for_comms(True)
    else:  # in PyTorch 2.7, make backward wait for this module in another way
        net[1].weight.register_post_accumulate_grad_hook(lambda weight: None)
    backward()
    return found


def check_fsdp(rank):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import MixedPrecisionPolicy

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("machines", "devices"))
    for dtype, late in ((None, 4 * 3 + 1), (torch.bfloat16, 4 * 3 + 1), (torch.float16, 0)):
        policy = MixedPrecisionPolicy(reduce_dtype=dtype)
        with mock.patch.object(fsdp, "_add_to_gradients", wraps=fsdp._add_to_gradients) as added:
            with mock.patch.object(fsdp._ShardHook, "_can_add_later", return_value=False):
                wanted = shard_gradients(rank, sharded(rank, mesh, policy)[0])
            assert identical(shard_gradients(rank, sharded(rank, mesh, policy)[0]), wanted), dtype
            assert added.call_count == late, (dtype, added.call_count)
            added.reset_mock()
            with distant():
                net, _ = sharded(rank, mesh, policy)
            assert identical(shard_gradients(rank, net), wanted), dtype
            assert added.call_count == late, (dtype, added.call_count)
    with distant(), pytest.raises(MismatchError, match="different names, dtypes or shapes in average_shards"):
        sharded(rank, mesh, policy, width=33 + 2 * (rank // 2))


def main(folder, check, count):
    rank = next((rank for rank in range(1, count) if os.fork() == 0), 0)
    torch.set_num_threads(1)  # after the fork: see "Tests" in CONTRIBUTING.md
    dist.init_process_group("gloo", init_method=f"file://{folder}/met", rank=rank, world_size=count)
    globals()[check](rank)
    dist.destroy_process_group()
    for _ in range(0 if rank else count - 1):
        assert os.wait()[1] == 0


@pytest.mark.parametrize(("check", "count"), [("check_ddp", 3), ("check_fsdp", 4)])
def test_streams_give_the_bits_of_collectives(check, count, tmp_path, preloaded):
    environment = {**os.environ, "MASTER_ADDR": "127.0.0.1", "KVSTORE_KERNELS": "numpy", "KVSTORE_DEAD_AFTER": "60"}
    program = tmp_path / "program.py"
    program.write_text(
        f"import runpy, sys; sys.path.insert(0, {str(Path(__file__).parents[5])!r})\n"
        f"runpy.run_path({__file__!r}, run_name='__main__')"
    )
    command = [*preloaded, str(program), str(tmp_path), check, str(count)]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=200, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
