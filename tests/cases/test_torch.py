"""What users of other stores ran into with PyTorch, in one job of real processes."""

from __future__ import annotations

from typing import Any

import pytest

import kvstore

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = pytest.mark.slow


def new_net(seed: int, *sizes: int) -> Any:
    from itertools import pairwise

    import torch

    torch.manual_seed(seed)
    layers = [torch.nn.Linear(*pair) for pair in pairwise(sizes)]
    return torch.nn.Sequential(*layers)


def values(net: Any) -> Any:
    """All weights of a model in one list."""
    return [number for weight in net.parameters() for number in weight.detach().flatten().tolist()]


def strides(kv: Any) -> dict[str, Any]:
    """R10: tensors of several layouts, raw and compressed, against their contiguous copies."""
    import torch

    plain = torch.arange(240.0).reshape(2, 5, 4, 6) / 100 - 1
    layouts = {
        "channels_last": plain.to(memory_format=torch.channels_last),
        "transposed": plain.transpose(1, 3).contiguous().transpose(1, 3),
        "every second": plain.repeat_interleave(2, 3)[..., ::2],
    }
    found: dict[str, Any] = {}
    for setting in ("raw", "2bit"):
        if setting == "2bit":
            kv.set_gradient_compression({"type": "2bit", "threshold": 0.5})
        for name, tensor in {"contiguous": plain, **layouts}.items():
            kv.broadcast(f"{name} {setting}", tensor)
            around = torch.full((2, 5, 4, 12), 7.0)
            inside = kv.pushpull(f"{name} {setting}", tensor, out=around[..., ::2])
            found[f"{name} {setting}"] = [inside.flatten().tolist(), float(around[..., 1::2].unique())]
    kv.clear_gradient_compression()
    return found


def trained(kv: Any) -> dict[str, Any]:
    """R12: what two workers' halves of each batch make of a model, and what one process makes of the whole."""
    import torch

    from kvstore.bindings.torch import Trainer

    inputs = torch.randn(20, 8, 5, generator=torch.Generator().manual_seed(2))

    def train(net: Any, trainer: Any, part: slice) -> Any:
        for batch in inputs:
            net.zero_grad()
            ((net(batch[part]) - batch[part].sum(1, keepdim=True)) ** 2).mean().backward()
            trainer.step()
        return values(net)

    net, alone = new_net(kv.rank, 5, 9, 1), new_net(0, 5, 9, 1)
    together = train(net, Trainer(net, torch.optim.SGD, {"lr": 0.05}, kv), slice(kv.rank, None, 2))
    reference = Trainer(alone, torch.optim.SGD, {"lr": 0.05}, kvstore.create("device"))
    return {"together": together, "alone": train(alone, reference, slice(None))}


def several(kv: Any) -> dict[str, Any]:
    """R57: an unused layer, two models with the same names, unnamed groups, tied weights.

    Weights begin at 0 and the rate is 1, so a weight is minus the mean gradient, which is known.
    """
    import torch

    from kvstore.bindings.torch import DistributedOptimizer

    nets = [new_net(0, 2, 2, 2) for _ in range(2)]
    for weight in (weight for net in nets for weight in net.parameters()):
        torch.nn.init.zeros_(weight)
    before = set(kv.stats()["keys"])
    first = DistributedOptimizer(torch.optim.SGD(nets[0].parameters(), 1.0), nets[0].named_parameters(), kv)
    groups = [{"params": layer.parameters()} for layer in nets[1]]
    second = DistributedOptimizer(torch.optim.SGD(groups, 1.0), None, kv)
    tied = new_net(0, 2, 2, 2)
    tied[1].weight = tied[0].weight
    third = DistributedOptimizer(torch.optim.SGD(tied.parameters(), 1.0), tied.named_parameters(), kv)
    used = nets[0] if kv.rank == 0 else nets[0][:1]
    sum(weight.sum() for weight in used.parameters()).backward()
    sum(10 * weight.sum() for weight in nets[1].parameters()).backward()
    sum(100 * weight.sum() for weight in tied.parameters()).backward()
    start = tied[0].weight.detach().clone()
    for optimizer in (second, third, first):
        optimizer.step()
    pushes = {key: counters["pushes"] for key, counters in kv.stats()["keys"].items() if key not in before}
    found = {"first": values(nets[0]), "second": values(nets[1]), "pushes": pushes}
    return {**found, "tied": (tied[1].weight - start).flatten().tolist()}


def all_cases() -> Any:
    import torch

    torch.set_num_threads(1)
    with kvstore.create("dist_sync") as kv:
        return {"r10": strides(kv), "r12": trained(kv), "r57": several(kv)}


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory, preloaded: list[str]) -> Any:
    """What both ranks found in all cases."""
    from tests.cases.conftest import Jobs

    uses = [new_net, values, strides, trained, several]
    return Jobs(tmp_path_factory.mktemp("torch"))(all_cases, uses=uses, python=preloaded).ok()


def test_layouts_of_tensors_play_no_part(found: Any) -> None:
    for rank in found:
        for setting in ("raw", "2bit"):
            expected = rank["r10"][f"contiguous {setting}"]
            assert expected[0][0] == (-2.0 if setting == "raw" else -1.0)
            assert expected[1] == 7.0
            for name in ("channels_last", "transposed", "every second"):
                assert rank["r10"][f"{name} {setting}"] == expected, name


def test_two_workers_are_one_process_with_the_joint_batch(found: Any) -> None:
    first, second = (rank["r12"] for rank in found)
    assert first["together"] == second["together"]
    assert first["together"] == pytest.approx(first["alone"], abs=1e-5)


def test_models_and_optimizers_do_not_meet(found: Any) -> None:
    first, second = (rank["r57"] for rank in found)
    assert first == second
    assert first["first"] == [-1.0] * 6 + [-0.5] * 6, "rank 1 does not use the last layer: it counts as zero there"
    assert first["second"] == [-10.0] * 12
    assert first["tied"] == pytest.approx([-100.0] * 4, rel=1e-5)
    assert len([key for key in first["pushes"] if "flags" not in key]) == 4 + 4 + 3
    assert set(first["pushes"].values()) == {1}
