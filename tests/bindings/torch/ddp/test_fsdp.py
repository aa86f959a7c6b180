"""Two machines with two devices each: FSDP2 within them, our codecs between them. Processes over gloo stand for all."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import average_shards  # noqa: E402
from kvstore.errors import NotSupportedError, ParameterError  # noqa: E402
from tests.launched import run_to_end  # noqa: E402

pytestmark = pytest.mark.slow

DEVICES = """
import json, os, sys
from datetime import timedelta
from unittest import mock
import pytest
import torch
import torch._dynamo  # which optimizers import: here once for all processes
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from kvstore.bindings.torch import LocalSteps, average_shards
from kvstore.bindings.torch.ddp.reduce import channel as channels
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel
from kvstore.errors import ConfigError, NotSupportedError, ParameterError

def model(seed):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(6, 33), torch.nn.Tanh(), torch.nn.Linear(33, 1))

def train(net, part):
    optimizer = torch.optim.SGD(net.parameters(), 0.05, momentum=0.9)
    generator = torch.Generator().manual_seed(1)
    for step in range(10):
        inputs = torch.randn(8, 6, generator=generator)
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(net(inputs[part]), inputs[part].sum(1, keepdim=True)).backward()
        optimizer.step()

def sharded(codec={"type": "auto"}, **options):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Embedding(101, 64), torch.nn.Linear(64, 63), torch.nn.Linear(63, 64))
    net.ignored = torch.nn.Parameter(torch.full((3,), float(rank)))
    net[2].unused = torch.nn.Parameter(torch.ones(4))
    net[1].bias.requires_grad_(False)
    fully_shard(net[2], mesh=mesh["devices"])
    fully_shard(net, mesh=mesh["devices"], ignored_params={net.ignored})
    return net, average_shards(net, mesh["machines"].get_group(), codec, **options)

def gradients(net, batches=1, switch=None):
    net.zero_grad()
    for batch in range(batches):
        if switch:
            getattr(net, switch)(batch == batches - 1)
        net(torch.tensor([rank, 60 + batch])).square().sum().backward()
    return [net[layer].weight.grad.full_tensor() for layer in range(3)]

def check_options():
    net, state = sharded()
    assert net.ignored.tolist() == [rank] * 3
    first, saved = gradients(net), state.state_dict()
    assert first[0].any(1).nonzero().flatten().tolist() == [0, 1, 2, 3, 60], "rows without a gradient stay zero"
    other, resumed = sharded()
    resumed.load_state_dict(saved)
    second = gradients(other)
    assert all(map(torch.equal, gradients(net), second)) and not torch.equal(first[1], second[1])
    found = []
    for switch in ("set_requires_gradient_sync", "set_requires_all_reduce"):
        net, state = sharded({"type": "eden"}, exempt="0.*")
        found.append((gradients(net, 3, switch), state.bytes_sent))
    (wanted, sent), (got, also_sent) = found
    assert sent == also_sent and sent > 0
    torch.testing.assert_close(got[0], wanted[0])
    assert got[0].any(1).sum() == 7 and got[1].ne(0).all()
    assert all((one - other).norm() < 0.05 * other.norm() for one, other in zip(got, wanted))

def stack(over, **options):
    net = torch.nn.Sequential(*model(0), torch.nn.Linear(1, 5))
    for module in (net[0], net[2], net):
        fully_shard(module, mesh=over, **options)
    return net

def stack_gradients(net):
    net.zero_grad()
    for last in (False, True):
        net.set_requires_all_reduce(last)
        net(torch.arange(6.0) * (rank + last)).square().sum().backward()
    return torch.cat([weight.grad.full_tensor().flatten() for weight in net.parameters()])

def check_hsdp():
    between = mesh["machines"].get_group()
    # The divisor of PyTorch 2.7 needs NCCL.
    for divisor in (None, 8.0) if hasattr(FSDPModule, "set_gradient_divide_factor") else (None,):
        native, net = stack(mesh), stack(mesh, reshard_after_forward=True)
        for module in (native[0], net[0]) if divisor else ():
            module.set_force_sum_reduction_for_comms(True)
            module.set_gradient_divide_factor(divisor)
        wanted, state = stack_gradients(native), average_shards(net, exempt="*")
        before = between._get_sequence_number_for_group()
        torch.testing.assert_close(stack_gradients(net), wanted)
        assert between._get_sequence_number_for_group() == before, "HSDP's own all-reduce ran"
        assert 0 < state.stats()["total"]["raw_bytes"] < state.bytes_sent
    for over, group in ((mesh["devices"], None), (mesh, mesh["devices"].get_group())):
        with pytest.raises(ParameterError, match="process_group"):
            average_shards(stack(over), group)

def check_mixed_gradient_dtypes():
    def mixed():
        net = model(0).bfloat16()
        net[0].bias.grad_dtype = torch.float32  # PyTorch 2.16 moves this gradient to the end of the flat tensor
        return fully_shard(net, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    net = mixed()
    average_shards(net, exempt="*")
    torch.testing.assert_close(stack_gradients(net), stack_gradients(mixed()))

def check_replicas_within_machines():
    replicated = init_device_mesh("cpu", (4, 1), mesh_dim_names=("replicate", "shard"))
    net = stack(replicated)
    state = average_shards(net, exempt="*")
    torch.testing.assert_close(stack_gradients(net), stack_gradients(stack(replicated)))
    assert state.state_dict()["machines"] == [[0, 1], [2, 3]]

def check_backward_goes_on():
    # The second machine begins backward only when the first has reached its first layer.
    net, store = stack(mesh), torch.distributed.FileStore(f"{sys.argv[1]}/events", -1)
    average_shards(net)
    net[0].register_forward_hook(
        lambda _, __, output: output.register_hook(lambda _: store.set(f"reached {rank}", "")) and None
    )
    loss = net(torch.ones(6)).sum()
    if rank >= 2:
        store.wait(["reached 0", "reached 1"], timedelta(seconds=60))
    loss.backward()

def check_broadcast_in_bounded_exchanges():
    net = model(rank // 2)
    fully_shard(net, mesh=mesh)
    sizes, plain = [], CollectiveChannel.exchange
    def counting(channel, tag, messages, *rest):
        sizes.append(sum(map(len, messages)) - len(messages[channel.rank]))
        return plain(channel, tag, messages, *rest)
    small_pieces = mock.patch.multiple(channels, PIECE_BYTES=200, _SHORT_TEXT_BYTES=100)
    with small_pieces, mock.patch.object(CollectiveChannel, "exchange", counting):
        average_shards(net)
    assert max(sizes) <= 200 and torch.equal(net[0].weight.full_tensor(), model(0)[0].weight)

def local_steps(net):
    return LocalSteps(net, optimizer=())

def check_a_backend_that_only_sums_is_refused():
    def summing(output, input, op, group):
        output.fill_(group.size())
    for start in (lambda net: average_shards(net, mesh["machines"].get_group()), local_steps):
        with mock.patch.object(torch.distributed, "reduce_scatter_single", summing, create=True):
            with pytest.raises(NotSupportedError, match="sums the gradients of a replica's 2 processes"):
                start(stack(mesh["devices"]))

def check_a_model_on_the_meta_device_is_refused():
    net = fully_shard(torch.nn.Linear(4, 4, device="meta"), mesh=mesh)
    for start in (average_shards, local_steps):
        with pytest.raises(ConfigError, match="'weight' is on the meta device.*to_empty"):
            start(net)
    average_shards(net.to_empty(device="cpu"))

rank = sum((1 << bit) * (os.fork() == 0) for bit in range(2))
torch.set_num_threads(1)  # after the fork: see "Tests" in CONTRIBUTING.md
os.environ["GROUP_RANK"] = str(rank // 2)
torch.distributed.init_process_group("gloo", init_method=f"file://{sys.argv[1]}/met", rank=rank, world_size=4)
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("machines", "devices"))
alone = model(0)
train(alone, slice(None))
found = {}
for codec in ({"type": "fp16"}, {"type": "auto"}):
    net = model(rank // 2)  # each machine begins with weights of its own
    fully_shard(net[0], mesh=mesh["devices"])
    fully_shard(net, mesh=mesh["devices"])
    average_shards(net, mesh["machines"].get_group(), codec)
    train(net, slice(rank, None, 4))
    weights = [weight.full_tensor().detach() for weight in net.parameters()]
    error = max(float((one - other).abs().max()) for one, other in zip(weights, alone.state_dict().values()))
    found[codec["type"]] = [error, *(float(weight.double().sum()) for weight in weights)]
check_options()
check_hsdp()
check_mixed_gradient_dtypes()
check_a_backend_that_only_sums_is_refused()
check_a_model_on_the_meta_device_is_refused()
check_replicas_within_machines()
check_backward_goes_on()
check_broadcast_in_bounded_exchanges()
with open(f"{sys.argv[1]}/{rank}.json", "w") as file:
    json.dump(found, file)
torch.distributed.destroy_process_group()
for _ in range(2 - rank.bit_length()):
    assert os.wait()[1] == 0
"""


def test_machines_train_as_one_process_does(tmp_path: Path, preloaded: list[str]) -> None:
    program = tmp_path / "devices.py"
    program.write_text(DEVICES)
    run_to_end(*preloaded, program, tmp_path)
    first, *others = (json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(4))
    assert others == [first] * 3, "the weights differ"
    assert first["fp16"][0] < 1e-3 < first["auto"][0], "what one process learns, but for rounding and for compression"


def test_a_model_that_is_not_sharded_is_refused() -> None:
    with pytest.raises(ParameterError, match="got Linear, expected a module that"):
        average_shards(torch.nn.Linear(2, 2), None)


def test_a_model_that_is_only_replicated_is_refused(process_group):
    module = pytest.importorskip("torch.distributed._composable.replicate_with_fsdp")
    process_group(1)
    mesh = torch.distributed.init_device_mesh("cpu", (1,), mesh_dim_names=("replicate",))
    with pytest.raises(ParameterError, match="a module that is only replicated"):
        average_shards(module.replicate(torch.nn.Linear(2, 2), mesh=mesh))


def test_passes_that_train_different_parameters_cannot_be_accumulated(process_group):
    from torch.distributed.fsdp import fully_shard

    process_group(1)
    net = fully_shard(torch.nn.Linear(2, 2), mesh=torch.distributed.init_device_mesh("cpu", (1,)))
    average_shards(net)
    net.set_requires_all_reduce(False)
    net(torch.ones(1, 2)).sum().backward()
    net.forward = lambda inputs: inputs + net.bias
    with pytest.raises(NotSupportedError, match="other parameters than in the last backward pass"):
        net(torch.ones(1, 2)).sum().backward()
