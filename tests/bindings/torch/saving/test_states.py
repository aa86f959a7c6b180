"""Optimizer states in files and from rank 0 to all: everything comes back, and what does not fit changes nothing."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.errors import CheckpointError, ParameterError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from safetensors.torch import save_file  # noqa: E402

from kvstore.bindings.torch import (  # noqa: E402
    DistributedOptimizer,
    LocalSteps,
    broadcast_optimizer_state,
    broadcast_parameters,
)
from kvstore.bindings.torch.checkpoint.serialize import load_states, save_states  # noqa: E402

pytestmark = pytest.mark.slow


def stepped(rule: Any, *sizes: int, **params: Any) -> Any:
    """An optimizer of two groups that has made a step."""
    weights = [torch.nn.Parameter(torch.full((size,), 2.0)) for size in sizes]
    optimizer = rule([{"params": weights[:1]}, {"params": weights[1:], "lr": 0.5}], **params)
    sum((weight**2).sum() for weight in weights).backward()
    optimizer.step()
    return optimizer


def flat(value: Any) -> Any:
    """Lists for tuples and tensors, so that states can be compared."""
    if isinstance(value, dict):
        return {name: flat(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [flat(item) for item in value]
    return value.tolist() if hasattr(value, "tolist") else value


@pytest.mark.parametrize("params", [{"lr": 0.1}, {"lr": torch.tensor(0.1), "betas": (0.5, 0.6), "amsgrad": True}])
def test_everything_comes_back(params: Any, tmp_path: Path) -> None:
    saved, other = stepped(torch.optim.Adam, 3, 4, **params), stepped(torch.optim.Adam, 3, 4)
    save_states(saved, tmp_path / "states")
    load_states(other, tmp_path / "states")
    assert flat(other.state_dict()) == flat(saved.state_dict())
    assert [path.name for path in tmp_path.iterdir()] == ["states"]


RULES = sorted(
    name for name, rule in vars(torch.optim).items() if isinstance(rule, type) and rule is not torch.optim.Optimizer
)


@pytest.mark.parametrize("name", RULES)
def test_every_optimizer_of_pytorch_goes_on_as_if_it_had_not_stopped(name: str, tmp_path: Path) -> None:
    """Its settings come back too, of the same types."""
    sparse = name == "SparseAdam"

    def start(weight: Any) -> tuple[Any, Any]:
        table = torch.nn.Embedding.from_pretrained(weight.clone(), freeze=False, sparse=sparse)
        return table.weight, getattr(torch.optim, name)([table.weight], lr=0.01)

    def steps(parameter: Any, optimizer: Any) -> Any:
        def closure() -> Any:
            optimizer.zero_grad()
            rows = torch.nn.functional.embedding(torch.arange(4), parameter, sparse=sparse)
            loss = (rows**4).sum() + rows.sum().sin()
            loss.backward()
            return loss

        for _ in range(3):
            optimizer.step(closure)
        return parameter.detach()

    first, saved = start(torch.arange(12.0).reshape(4, 3) / 10)
    half = steps(first, saved).clone()
    save_states(saved, tmp_path / "states")
    second, loaded = start(half)
    load_states(loaded, tmp_path / "states")
    assert repr(loaded.state_dict()["param_groups"]) == repr(saved.state_dict()["param_groups"])
    assert torch.equal(steps(second, loaded), steps(first, saved))


def test_ranks_may_write_the_same_file_at_the_same_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """While one rank's file is half done, another one writes all of its own."""
    optimizer, write = stepped(torch.optim.Adam, 3, 4), Path.write_bytes

    def interrupted(path: Path, data: bytes) -> int:
        monkeypatch.undo()
        written = write(path, data)
        save_states(optimizer, tmp_path / "states")
        return written

    monkeypatch.setattr(Path, "write_bytes", interrupted)
    save_states(optimizer, tmp_path / "states")
    load_states(optimizer, tmp_path / "states")
    assert [path.name for path in tmp_path.iterdir()] == ["states"]


@pytest.mark.parametrize(
    ("other", "text"),
    [
        ((torch.optim.SGD, 3, 4), "not the state of a SGD optimizer"),
        ((torch.optim.Adam, 3, 5), r"parameter 1 had shape \(4,\), but now has \(5,\)"),
        ((torch.optim.Adam, 3, 4, 4), "does not match"),
    ],
)
def test_a_foreign_state_changes_nothing(other: Any, text: str, tmp_path: Path) -> None:
    save_states(stepped(torch.optim.Adam, 3, 4, lr=0.1), tmp_path / "states")
    optimizer = stepped(*other)
    before = flat(optimizer.state_dict())
    with pytest.raises(CheckpointError, match=text):
        load_states(optimizer, tmp_path / "states")
    assert flat(optimizer.state_dict()) == before


def test_registered_state_that_does_not_match_is_named_by_its_class(tmp_path: Path) -> None:
    def make(outputs):
        net, kv = torch.nn.Linear(3, 2), kvstore.create("device")
        local = LocalSteps(net, kvstore=kv, optimizer=())
        local.register_state(torch.optim.Adam(torch.nn.Linear(3, outputs).parameters()))
        return local, kv

    _first, kv = make(4)
    kv.save(tmp_path / "saved")
    _second, kv = make(5)
    with pytest.raises(CheckpointError, match=r"^the entry for Adam in .*saved .*parameter 0 had shape \(4, 3\)"):
        kv.load(tmp_path / "saved")


def test_files_that_are_none(tmp_path: Path) -> None:
    optimizer = stepped(torch.optim.SGD, 3, 4)
    with pytest.raises(CheckpointError, match="missing"):
        load_states(optimizer, tmp_path / "missing")
    (tmp_path / "cut").write_bytes(b"\x10" * 20)
    with pytest.raises(CheckpointError, match="cannot be read"):
        load_states(optimizer, tmp_path / "cut")
    with pytest.raises(CheckpointError, match="nowhere/states cannot be written"):
        save_states(optimizer, tmp_path / "nowhere" / "states")
    optimizer.state[optimizer.param_groups[0]["params"][0]]["odd"] = range(2)
    with pytest.raises(CheckpointError, match="contains a range at /state/0/odd"):
        save_states(optimizer, tmp_path / "states")


@pytest.mark.parametrize("name", ["Adam", "Adafactor"])
def test_a_training_goes_on_from_what_rank_0_alone_has_read(make_job: Any, regression: Any, name: str) -> None:
    def rule(parameters: Any) -> Any:
        return getattr(torch.optim, name)(parameters, 0.01, weight_decay=0.1)

    def train(store: Any) -> Any:
        saved: Any = None
        for part in (range(10), range(10, 20)):
            net = regression.model(seed=store.rank)
            if saved and store.rank == 0:
                net.load_state_dict(saved[0])
            optimizer = DistributedOptimizer(rule(net.parameters()), net.named_parameters(), store)
            if saved and store.rank == 0:
                optimizer.load_state_dict(saved[1])
            broadcast_optimizer_state(optimizer, kvstore=store)
            assert not any("optimizer" in key for key in store.stats()["keys"]), "the store does not keep it"
            for batch in part:
                optimizer.zero_grad()
                regression.loss(net, batch, store.rank).backward()
                optimizer.step()
            saved = net.state_dict(), optimizer.state_dict()
        with pytest.raises(ParameterError, match="root_rank: got 1"):
            broadcast_optimizer_state(optimizer, 1, store)
        return net

    regression.check(make_job(2, 1).parallel(train), regression.trained_alone(rule))


def test_the_state_of_another_kind_of_optimizer_is_refused(make_job: Any, regression: Any) -> None:
    def share(store: Any) -> None:
        net = regression.model()
        rule = torch.optim.Adam if store.rank == 0 else torch.optim.SGD
        optimizer = DistributedOptimizer(rule(net.parameters(), 0.1), net.named_parameters(), store)
        broadcast_optimizer_state(optimizer, kvstore=store)

    first, second = make_job(2, 1).errors(share)
    assert first is None
    assert isinstance(second, CheckpointError)
    assert "not the state of a SGD optimizer" in str(second)


def test_broadcast_gives_all_ranks_the_values_of_the_first(make_job: Any) -> None:
    def share(store: Any) -> Any:
        torch.manual_seed(store.rank)
        net = torch.nn.Sequential(torch.nn.Conv2d(2, 3, 3), torch.nn.BatchNorm2d(3)).to(
            memory_format=torch.channels_last
        )
        net[1].num_batches_tracked += store.rank + 5
        for _ in range(2):  # the keys are used again
            broadcast_parameters(net.state_dict(), root_rank=0, kvstore=store)
        with pytest.raises(ParameterError, match="root_rank: got 1"):
            broadcast_parameters(net.state_dict(), 1, store)
        with pytest.raises(ParameterError, match="x: got str, expected a tensor"):
            broadcast_parameters({"x": "y"}, kvstore=store)
        return net

    first, second = make_job(2, 2).parallel(share)
    assert first[1].num_batches_tracked == second[1].num_batches_tracked == 5
    for parameter, other in zip(first.parameters(), second.parameters(), strict=True):
        assert torch.equal(parameter, other)


def test_the_first_format_loads_and_is_refused_for_other_shapes(tmp_path):
    """tests/resume has a file that the first release wrote. That format has no list of the parameters' shapes."""
    group = {"lr": 0.5, "momentum": 0.9, "dampening": 0, "weight_decay": 0, "nesterov": False, "params": [0]}
    plain = {"name": "SGD", "state": {"0": {"momentum_buffer": {"tensor": "m"}}}, "param_groups": [group]}
    metadata = {"format": "gradkv torch optimizer 1", "plain": json.dumps(plain)}
    save_file({"m": torch.tensor([1.0, 2.0])}, tmp_path / "states", metadata)
    fitting, other = (torch.optim.SGD([torch.nn.Parameter(torch.zeros(size))]) for size in (2, 3))
    load_states(fitting, tmp_path / "states")
    assert fitting.state_dict()["state"][0]["momentum_buffer"].tolist() == [1, 2]
    assert fitting.param_groups[0]["lr"] == 0.5
    with pytest.raises(CheckpointError, match=r"parameter 0 had shape \(2,\), but now has \(3,\)"):
        load_states(other, tmp_path / "states")
