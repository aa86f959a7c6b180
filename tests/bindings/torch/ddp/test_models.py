"""Whatever DDP takes, with both hooks, against DDP without a hook: one job of three processes."""

from __future__ import annotations

import copy
import pickle
from pathlib import Path

import pytest

import kvstore
from kvstore.errors import ConfigError, NotSupportedError, ParameterError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import codec_hook, comm_hook  # noqa: E402
from kvstore.bindings.torch.ddp.buckets import ParameterNames  # noqa: E402

pytestmark = pytest.mark.slow

FOLDER = RANK = None  # the prelude of every worker's script sets them


def odd_model(unused=False):
    """Parameters of every dtype and layout; the gradient of each is random, and its first row is zero."""
    import torch

    class Odd(torch.nn.Module):
        def __init__(self):
            super().__init__()
            complex_types = () if torch.__version__ < "2.8" else ("complex64",)  # there, DDP fails on them over gloo
            for dtype in ("float32", "bfloat16", "float16", "float64", *complex_types):
                setattr(self, f"of_{dtype}", torch.nn.Parameter(torch.ones(40, 64, dtype=getattr(torch, dtype))))
            self.kernel = torch.nn.Parameter(torch.ones(32, 8, 3, 3).to(memory_format=torch.channels_last))
            self.transposed = torch.nn.Parameter(torch.ones(64, 40).T)
            self.gaps = torch.nn.Parameter(torch.ones(40, 128)[:, ::2])
            self.empty = torch.nn.Parameter(torch.ones(0, 3))
            self.number = torch.nn.Parameter(torch.ones(()))
            self.frozen = torch.nn.Parameter(torch.ones(5), requires_grad=False)
            self.embedding = torch.nn.Parameter(torch.ones(40, 64))
            self.head = self.embedding
            self.sometimes = torch.nn.Parameter(torch.ones(40, 64))

        def forward(self, step):
            generator, loss = torch.Generator().manual_seed(10 * step + RANK), torch.zeros(())
            for name, weight in self.named_parameters(remove_duplicate=False):
                factor = torch.randn(weight.shape, dtype=weight.dtype, generator=generator)
                if weight.dim():
                    factor[:1] = 0
                if not (unused and name == "sometimes" and RANK):
                    loss = loss + (weight * factor).sum().real
            return loss

    return Odd()


def gradients(make_hook, options, steps=3):
    """The gradients of each step, the second of which accumulates two backward passes."""
    import torch

    net = odd_model(options.get("find_unused_parameters", False))
    ddp = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.02, **options)
    if make_hook:
        ddp.register_comm_hook(None, make_hook(net))
    found = []
    for step in range(steps):
        net.zero_grad()
        if step == 1:
            with ddp.no_sync():
                ddp(9).backward()
        ddp(step).backward()
        found.append({name: weight.grad.clone() for name, weight in net.named_parameters() if weight.requires_grad})
    return found


def digest(tensors):
    import hashlib

    return hashlib.sha256(repr([tensor.tolist() for tensor in tensors]).encode()).hexdigest()


def check_models(kv):
    from kvstore.bindings.torch import codec_hook, comm_hook

    hooks = [
        lambda net: codec_hook(model=net, exempt="head"),
        lambda net: comm_hook(kv, {"type": "auto"}, model=net, exempt=["hea?"]),
    ]
    found = []
    for options in ({}, {"gradient_as_bucket_view": True, "static_graph": True}, {"find_unused_parameters": True}):
        exact = gradients(None, options)
        for make_hook in hooks:
            for got, wanted in zip(gradients(make_hook, options), exact, strict=True):
                for name in got.keys() - {"empty"}:
                    error = float((got[name] - wanted[name]).norm() / wanted[name].norm())
                    assert error < 1e-5 if name in ("embedding", "number") else 0.2 < error < 0.65, (name, error)
                    assert name in ("number", "transposed") or not got[name][0].any(), name
                found.append(digest(got.values()))
    return found


def trained(steps, checkpoint=None, setting=None, group=None, noisy=False):
    """Train with Adam, and return a checkpoint. `noisy`: the program issues collectives during backward."""
    import io

    import torch

    from kvstore.bindings.torch import codec_hook

    torch.manual_seed(0)
    net = torch.nn.Sequential(*(torch.nn.Linear(96, 96) for _ in range(4)))
    ddp = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.03, process_group=group)
    parts = {"net": net, "optimizer": torch.optim.Adam(net.parameters()), "hook": codec_hook(group, setting)}
    ddp.register_comm_hook(None, parts["hook"])
    for name, state in (checkpoint or {}).items():
        parts[name].load_state_dict(state)

    def all_reduce(_):
        ones = torch.ones(3)
        torch.distributed.all_reduce(ones)
        assert ones.tolist() == [3, 3, 3]

    for weight in net.parameters() if noisy else ():
        weight.register_hook(all_reduce)
    for step in steps:
        net.zero_grad()
        ddp(torch.randn(8, 96, generator=torch.Generator().manual_seed(10 * step + RANK))).square().mean().backward()
        parts["optimizer"].step()
    file = io.BytesIO()
    torch.save({name: part.state_dict() for name, part in parts.items()}, file)
    return torch.load(io.BytesIO(file.getvalue()))


def check_training():
    import torch

    found = []
    for setting in ({"type": "auto"}, {"type": "2bit"}):
        whole = digest(trained(range(4), None, setting)["net"].values())
        for stop in (1, 2):
            assert (
                digest(trained(range(stop, 4), trained(range(stop), None, setting), setting)["net"].values()) == whole
            )
        assert digest(trained(range(4), None, setting, noisy=True)["net"].values()) == whole
        found.append(whole)
    pair = torch.distributed.new_group([1, 2])
    return found, digest(trained(range(2), None, {"type": "auto"}, pair)["net"].values()) if RANK else None


def check_join(hook):
    """Rank r has r + 2 batches; a rank that has run out counts as zero."""
    import torch

    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1, bias=False))
    ddp.register_comm_hook(None, hook)
    found = []
    with ddp.join():
        for _ in range(RANK + 2):
            ddp.zero_grad()
            ddp(torch.full((3,), 3.0)).sum().backward()
            found.append(ddp.module.weight.grad[0, 0].item())
    assert found == [3, 3, 2, 1][: RANK + 2]
    assert hook.bytes_sent > 0


def check_backward_goes_on():
    """Rank 0 reaches its first layer before the others have begun. Then rank 2 ends without a word."""
    import gc

    import torch

    from kvstore.bindings.torch import codec_hook

    net = torch.nn.Sequential(*(torch.nn.Linear(96, 96) for _ in range(4)))
    ddp = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.03)
    ddp.register_comm_hook(None, codec_hook())
    ddp(torch.ones(96)).sum().backward()
    loss = ddp(torch.ones(96)).sum()
    if RANK:
        wait_for("reached")  # noqa: F821
    else:
        net[0].weight.register_hook(lambda _: tell("reached"))  # noqa: F821
    loss.backward()
    loss = ddp(torch.ones(96)).sum()
    if RANK == 2:
        del ddp, loss
        gc.collect()  # closes the hook's connections
        return None
    return caught(loss.backward)[0]  # noqa: F821


def worker():
    import torch

    from kvstore.bindings.torch import codec_hook

    torch.set_num_threads(1)
    kv, early = kvstore.create("dist_sync"), codec_hook()
    torch.distributed.init_process_group("gloo", init_method=f"file://{FOLDER}/met", rank=RANK, world_size=3)
    check_join(early)
    found = {"models": check_models(kv)}
    found["training"], found["pair"] = check_training()
    found["lost"] = check_backward_goes_on()
    kv.barrier()
    torch.distributed.destroy_process_group()
    return found


def test_whatever_ddp_takes(run_job, preloaded):
    uses = [odd_model, gradients, digest, check_models, trained, check_training, check_join, check_backward_goes_on]
    # One job runs all these checks, so a busy machine would kill it at the default limit while it makes progress.
    found = run_job(worker, workers=3, servers=1, uses=uses, python=preloaded, timeout=300).ok()
    for name in ("models", "training"):
        assert found[0][name] == found[1][name] == found[2][name], name
    assert found[1]["pair"] == found[2]["pair"]
    assert [own["lost"] for own in found] == ["PeerLostError", "PeerLostError", None]


@pytest.mark.parametrize("make", [codec_hook, lambda **given: comm_hook("device", {"type": "auto"}, **given)])
def test_a_pattern_has_to_match(make):
    net = torch.nn.Sequential(torch.nn.Linear(2, 2))
    with pytest.raises(ParameterError, match=r"exempt: got '\*\.bais', expected a pattern .* such as '0.bias'"):
        make(model=net, exempt=["0.weight", "*.bais"])
    with pytest.raises(ParameterError, match="model: got None"):
        make(exempt="*.bias")


def test_what_cannot_be_averaged_is_named():
    names = ParameterNames(torch.nn.Linear(2, 2))
    with pytest.raises(ConfigError, match=r"a parameter of shape \(7,\) that the hook's `model` did not have"):
        names.name(torch.ones(7))
    with pytest.raises(NotSupportedError, match=r"parameter 'w' of shape .* has a gradient of float8_e5m2"):
        names.gradient("w", (3,), torch.empty(3, dtype=torch.float8_e5m2))


def test_the_arguments_may_come_in_either_order():
    setting = {"type": "2bit", "threshold": 0.1}
    hooks = codec_hook(None, setting), codec_hook(setting, None), codec_hook(compression_params=setting)
    assert [hook.state_dict()["codec"] for hook in hooks] == ["2bit"] * 3
    with pytest.raises(ParameterError, match="process_group: got 'gloo'"):
        codec_hook(setting, "gloo")


def test_a_hook_that_release_0_9_has_pickled_loads():
    """The file has `(net, codec_hook("2bit", model=net, exempt="bias"))`, for a `torch.nn.Linear(2, 2)`."""
    net, hook = torch.load(Path(__file__).with_name("hook-0.9.0.pt"), weights_only=False)
    assert hook.state_dict()["codec"] == "2bit"
    assert hook._names.name(net.bias) == "bias"


def test_a_hook_can_be_copied_into_a_spawned_process():
    net = torch.nn.Linear(2, 2)
    hook = codec_hook(model=net, exempt="bias")
    state = hook.state_dict() | {"world_size": 2, "parameters": {"bias": {"shape": [2], "round": 5, "cuts": []}}}
    hook.load_state_dict(state)
    for other, copied in (pickle.loads(pickle.dumps((net, hook))), copy.deepcopy((net, hook))):  # noqa: S301
        assert (copied.__qualname__, copied.state_dict()) == ("codec_hook", state)
        assert copied._names.name(other.bias) == "bias"
