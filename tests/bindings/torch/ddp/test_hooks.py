"""Hooks for DistributedDataParallel: in a job of real processes against one process."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import pytest

import kvstore
from kvstore.errors import NotSupportedError, ParameterError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import codec_hook, comm_hook  # noqa: E402

pytestmark = pytest.mark.slow

if TYPE_CHECKING:  # of the prelude that every worker's script begins with
    from pathlib import Path

    FOLDER: Path = None  # type: ignore[assignment]


def model(seed: int) -> Any:
    """Large enough for several buckets of 0.1 MB; one layer is not used."""
    import torch

    torch.manual_seed(seed)
    layers = [torch.nn.Linear(20, 200), torch.nn.Tanh(), torch.nn.Linear(200, 200), torch.nn.Linear(200, 1)]

    class Partly(torch.nn.Module):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.unused = torch.nn.Linear(2, 2)
            self.used = torch.nn.Sequential(*layers)

        def forward(self, inputs: Any) -> Any:
            return self.used(inputs)

    return Partly()


def train(net: Any, rank: int | None, poison: int = -1) -> None:
    """20 steps of SGD on batches of 8 samples, of which a rank takes every second one; rank 1 has a NaN at `poison`."""
    import torch

    generator = torch.Generator().manual_seed(1)
    optimizer = torch.optim.SGD(net.parameters(), 0.002, momentum=0.9)
    for step in range(20):
        inputs = torch.randn(8, 20, generator=generator)
        part = slice(None) if rank is None else slice(rank, None, 2)
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(net(inputs[part]), inputs.sum(1, keepdim=True)[part])
        (loss * float("nan") if (step, rank) == (poison, 1) else loss).backward()
        optimizer.step()


def scales(net: Any, rank: int) -> list[float]:
    """Those of a GradScaler over 4 steps, of which the second has infinity on rank 1 alone; then all weights' sum."""
    import torch

    optimizer, scaler = torch.optim.SGD(net.parameters(), 0.01), torch.amp.GradScaler("cpu", init_scale=4.0)
    found = []
    for step in range(4):
        optimizer.zero_grad()
        loss = net(torch.full((2, 20), float(rank))).mean()
        scaler.scale(loss * float("inf") if (step, rank) == (1, 1) else loss).backward()
        scaler.step(optimizer)
        scaler.update()
        found.append(scaler.get_scale())
    return [*found, float(sum(weight.detach().double().sum() for weight in net.parameters()))]


def hooked() -> dict[str, Any]:
    import torch
    from torch.nn.parallel import DistributedDataParallel

    from kvstore.bindings.torch import codec_hook, comm_hook

    torch.set_num_threads(1)
    kv = kvstore.create("dist_sync")
    rendezvous = f"file://{FOLDER}/rendezvous"
    torch.distributed.init_process_group("gloo", init_method=rendezvous, rank=kv.rank, world_size=kv.num_workers)
    two_bit = {"type": "2bit", "threshold": 0.05}
    alone = model(0)
    train(alone, None)
    found: dict[str, Any] = {}
    hooks: dict[str, Any] = {
        "comm": lambda: comm_hook(kv), "comm 2bit": lambda: comm_hook(kv, two_bit),
        "codec fp16": lambda: codec_hook({"type": "fp16"}), "codec 2bit": lambda: codec_hook(two_bit),
    }  # fmt: skip
    for name, make in hooks.items():
        net = model(kv.rank)
        ddp = DistributedDataParallel(net, bucket_cap_mb=0.1, find_unused_parameters=True)
        ddp.register_comm_hook(None, make())
        train(ddp, kv.rank)
        pairs = zip(net.used.parameters(), alone.used.parameters(), strict=True)
        error = max(float((parameter - other).detach().abs().max()) for parameter, other in pairs)
        found[name] = {
            "error": error,
            "weights": [float(parameter.detach().double().sum()) for parameter in net.parameters()],
        }
    strict = {**two_bit, "on_nonfinite": "refuse"}
    refusing: dict[str, Any] = {"codec 2bit": lambda: codec_hook(strict), "comm 2bit": lambda: comm_hook(kv, strict)}
    for name in refusing:
        ddp = DistributedDataParallel(model(kv.rank).used)
        ddp.register_comm_hook(None, hooks[name]())
        found[f"{name} scaled"] = scales(ddp, kv.rank)
        ddp = DistributedDataParallel(model(kv.rank).used)
        ddp.register_comm_hook(None, refusing[name]())
        try:
            train(ddp, kv.rank, poison=5)
        except (RuntimeError, kvstore.KVStoreError) as error:
            found[f"{name} poisoned"] = str(error)
    torch.distributed.destroy_process_group()
    return found


def test_hooks_average_as_one_process_does(run_job: Any, preloaded: list[str]) -> None:
    first, second = run_job(hooked, uses=[model, train, scales], python=preloaded).ok()
    assert first["comm"]["error"] < 1e-5
    assert first["codec fp16"]["error"] < 1e-2
    for name in ("comm", "comm 2bit", "codec fp16", "codec 2bit"):
        assert first[name]["weights"] == second[name]["weights"], name
    for name in ("comm 2bit", "codec 2bit"):
        assert first[name]["error"] > 1e-3, "nothing was compressed"
        assert first[f"{name} scaled"] == second[f"{name} scaled"]
        assert first[f"{name} scaled"][:4] == [4, 2, 2, 2], "all ranks skip the step, and go on"
        assert math.isfinite(first[f"{name} scaled"][4])
        assert "rank 1" in first[f"{name} poisoned"]
        assert "NaN" in second[f"{name} poisoned"]


@pytest.mark.parametrize("factory", [codec_hook, comm_hook])
def test_a_hook_without_parentheses_is_refused_with_the_remedy(factory) -> None:
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
        with pytest.raises(ParameterError, match=rf"register_comm_hook\(None, {factory.__name__}\(\.\.\.\)\)"):
            ddp.register_comm_hook(None, factory)
        ddp.register_comm_hook(None, codec_hook())
    finally:
        torch.distributed.destroy_process_group()


def test_codecs_whose_sums_servers_keep_are_refused() -> None:
    with pytest.raises(ParameterError, match="compression_params: got ef21, expected another codec, or comm_hook"):
        codec_hook({"type": "ef21"})
    with pytest.raises(ParameterError, match="compression_params: got None, expected a codec"):
        codec_hook(None)  # type: ignore[arg-type]


def test_exempt_parameters_need_a_codec():
    with pytest.raises(ParameterError, match="since `exempt` is given"):
        comm_hook("device", None, model=torch.nn.Linear(1, 1), exempt="bias")


def test_a_bucket_with_padding_is_refused():
    bucket = Mock(buffer=lambda: torch.zeros(4), parameters=lambda: [torch.zeros(3)])
    with pytest.raises(NotSupportedError, match="the bucket size of 4 does not match"):
        codec_hook()(None, bucket)
