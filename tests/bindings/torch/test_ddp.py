"""Hooks for DistributedDataParallel: in a job of real processes against one process, and how buckets are encoded."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

import kvstore
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import codec_class, known_names
from kvstore.errors import NonFiniteError, ParameterError, PayloadError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import codec_hook  # noqa: E402
from kvstore.bindings.torch.ddp import GroupCodecs  # noqa: E402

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
        ddp = DistributedDataParallel(torch.nn.Embedding(9, 4, sparse=True))
        ddp.register_comm_hook(None, hooks[name]())
        try:
            ddp(torch.tensor([1])).sum().backward()
        except kvstore.KVStoreError as error:
            found[f"{name} sparse"] = str(error)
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
        assert "parameter of shape (9, 4) has a sparse gradient" in first[f"{name} sparse"]


SETTINGS: dict[str, dict[str, Any]] = {
    "sparseloco": {"decay": 1},
    "2bit": {"threshold": 3},
    "topk": {"ratio": 0.1},
    "randomk": {"ratio": 0.1},
}
UNFIT = ("none", "topsum", "dgc")  # not a codec, for one worker, with momentum
CODECS = [name for name in known_names() if name not in UNFIT and not codec_class(name).accumulates]


def ranks(**params: Any) -> list[GroupCodecs]:
    return [GroupCodecs(CompressionPolicy.parse(params), rank) for rank in range(2)]


def mean(codecs: list[GroupCodecs], gradients: list[dict[str, Any]]) -> dict[str, Any]:
    encoded = [codec.encode(gradient) for codec, gradient in zip(codecs, gradients, strict=True)]
    return codecs[0].mean([np.frombuffer(message, np.uint8) for message in encoded], gradients[0])


def test_what_2bit_leaves_unsent_comes_later() -> None:
    codecs = ranks(type="2bit", threshold=0.5)
    gradients = [{"w": torch.tensor([[0.3, 0.6], [-0.7, 0.0]])}, {"w": torch.tensor([[0.3, 0.0], [-0.7, 0.1]])}]
    assert mean(codecs, gradients)["w"].tolist() == [0.0, 0.25, -0.5, 0.0]
    assert mean(codecs, gradients)["w"].tolist() == [0.5, 0.25, -0.5, 0.0]


@pytest.mark.parametrize("name", CODECS)
def test_every_codec_gives_the_mean_in_the_long_run(name: str) -> None:
    """Of 200 rounds of the same gradients, for a matrix and a strided one in half precision."""
    codecs = ranks(type=name, **SETTINGS.get(name, {}))
    generator = torch.Generator().manual_seed(3)
    matrices = [torch.randn(24, 40, generator=generator) for _ in range(2)]
    gradients = [{"a": matrix, "b": matrix.bfloat16().T} for matrix in matrices]
    total: dict[str, Any] = {"a": 0.0, "b": 0.0}
    for _ in range(200):
        for key, value in mean(codecs, gradients).items():
            total[key] = total[key] + torch.from_numpy(value)
    for key in total:
        wanted = (gradients[0][key].float() + gradients[1][key].float()) / 2
        error = (total[key] / 200).view_as(wanted) - wanted
        assert float(error.norm() / wanted.norm()) < 0.2, key


def test_nan_is_refused_and_changes_nothing() -> None:
    codecs = ranks(type="2bit", threshold=0.5)[0]
    with pytest.raises(NonFiniteError, match="key 'w', rank 0"):
        codecs.encode({"v": torch.ones(3), "w": torch.tensor([1.0, float("nan")])})
    assert codecs.rounds.total() == 0


def test_damaged_bytes_are_refused() -> None:
    codecs = ranks(type="2bit", threshold=0.5)[0]
    message = np.frombuffer(codecs.encode({"w": torch.ones(100)}), np.uint8)
    with pytest.raises(PayloadError):
        codecs.mean([message[:-3]], {"w": torch.ones(100)})


def test_codecs_whose_sums_servers_keep_are_refused() -> None:
    with pytest.raises(ParameterError, match="compression_params: got ef21, allowed is another codec, or comm_hook"):
        codec_hook({"type": "ef21"})
    with pytest.raises(ParameterError, match="compression_params: got None, allowed is a codec"):
        codec_hook(None)  # type: ignore[arg-type]
