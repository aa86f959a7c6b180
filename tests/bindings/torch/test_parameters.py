"""Which tensors of a source are trained, and under which names."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.errors import ParameterError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.model.parameters import Parameters, named_tensors  # noqa: E402

pytestmark = pytest.mark.slow


def parameter(*shape: int, trained: bool = True) -> Any:
    return torch.nn.Parameter(torch.zeros(*shape), requires_grad=trained)


def test_a_module_has_trained_and_fixed_tensors_each_once() -> None:
    net = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 3))
    net[2].weight = net[0].weight
    net[2].bias.requires_grad_(False)
    found = Parameters(net)
    assert list(found.tensors) == ["0.weight", "0.bias", "1.weight", "1.bias"]
    assert list(found.frozen) == ["2.bias", "1.running_mean", "1.running_var", "1.num_batches_tracked"]
    assert list(Parameters(net.state_dict(keep_vars=True)).tensors) == list(found.tensors)


def test_names_of_unnamed_tensors_go_on_over_groups() -> None:
    groups = [{"params": [parameter(1), parameter(2)]}, {"params": [parameter(3)]}]
    assert [(name, len(tensor)) for name, tensor in named_tensors(groups)] == [
        ("parameter.0", 1), ("parameter.1", 2), ("parameter.2", 3),
    ]  # fmt: skip
    assert [name for name, _ in named_tensors(parameter(1))] == ["parameter.0"]


def test_no_gradient_is_a_gradient_of_zeros() -> None:
    weight = torch.nn.Parameter(torch.ones(2, 3, 4, 4).to(memory_format=torch.channels_last))
    gradient = Parameters({"w": weight}).gradients()["w"]
    assert gradient is weight.grad
    assert not gradient.any()
    assert gradient.stride() == weight.stride()


def test_sources_that_cannot_be_trained() -> None:
    with pytest.raises(ParameterError, match="got no tensor that requires a gradient"):
        Parameters([parameter(1, trained=False)])
    with pytest.raises(ParameterError, match="w: got a name that occurs twice"):
        Parameters([("w", parameter(1)), ("w", parameter(1))])
    with pytest.raises(ParameterError, match="w: got float"):
        Parameters({"w": 0.5})


def sharded_model():
    return torch.nn.ModuleDict({"dense": torch.nn.Linear(2, 2), "tables": torch.nn.Sequential(torch.nn.BatchNorm1d(2))})


@pytest.mark.parametrize(
    "exclude",
    [
        lambda net: "tables",
        lambda net: ["tab*"],
        lambda net: net["tables"],
        lambda net: [*net["tables"].parameters(), "*.running_*", "tables.0.num_batches_tracked"],
    ],
)
def test_excluded_tensors_are_neither_trained_nor_frozen(exclude):
    net = sharded_model()
    found = Parameters(net, exclude(net))
    assert list(found.tensors) == ["dense.weight", "dense.bias"] and not found.frozen
    assert list(found.excluded) == [name for name in net.state_dict() if name.startswith("tables")]
    assert found.refresh() is None
    net["tables"][0].weight.grad = torch.ones(2)
    assert not found.untracked(torch.optim.SGD(net.parameters()))


def test_tensors_that_ddp_ignores_are_excluded():
    net = sharded_model()
    net._ddp_params_and_buffers_to_ignore = ["dense.bias"]
    wrapper = torch.nn.ModuleDict({"module": net})
    assert list(Parameters(wrapper, "tables.0.bias").excluded) == ["module.dense.bias", "module.tables.0.bias"]
    torch.nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["dense.weight"])
    assert list(Parameters(net.named_parameters()).excluded) == ["dense.weight"]


@pytest.mark.parametrize(
    ("exclude", "text"),
    [
        ("table", "'table', which matches nothing"),
        (torch.nn.Linear(1, 1), "a Linear that is not in the model"),
        ([3], "exclude: got 3"),
        ("*", "all trained parameters"),
    ],
)
def test_a_bad_exclude_is_refused(exclude, text):
    with pytest.raises(ParameterError, match=text):
        Parameters(sharded_model(), exclude)
