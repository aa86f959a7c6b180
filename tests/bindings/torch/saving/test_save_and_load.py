"""`save`, `load` and `--resume` carry the state that a binding registered, in either layout."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

import kvstore
from kvstore.errors import CheckpointError
from kvstore.launchers.resume import find_starting_point
from tests.kvstore.conftest import NO_WAITS, wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

pytestmark = pytest.mark.slow

VERSION_2 = Path(__file__).parents[3] / "kvstore/old_files/golden/registered/version2.ckpt"


def train(kv, way, save=None, load=None, width=8):
    """Train to step 11, saving after step 7. Return the first step, the user's state then, and the weights."""
    from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, Trainer

    net = torch.nn.Sequential(torch.nn.Linear(8, width), torch.nn.Linear(width, 1))
    for weight in net.parameters():
        torch.nn.init.normal_(weight, generator=torch.Generator().manual_seed(0))
    net[1].bias.requires_grad_(False)
    adam = torch.optim.Adam([weight for weight in net.parameters() if weight.requires_grad], lr=0.01)
    schedule = torch.optim.lr_scheduler.LinearLR(adam, 1.0, 0.1, 11)
    if way == "LocalSteps":
        binding = LocalSteps(net, sync_every=2, kvstore=kv, outer_momentum=0.5, optimizer=adam)
        binding.register_state(adam, schedule)
        steps = [adam.step, schedule.step, binding.step]
    elif way == "store's optimizer":
        binding = Trainer(net, "sgd", {"momentum": 0.9, "learning_rate": 0.01}, kv)
        steps = [partial(binding.step, 8)]
    else:
        named = net.named_parameters()
        binding = Trainer(net, adam, kvstore=kv) if way == "Trainer" else DistributedOptimizer(adam, named, kv)
        binding.register_state(schedule)
        steps = [binding.step, schedule.step]
    if load:
        kv.load(load)
    first, state = getattr(binding, "steps", kv.round), kv.user_state
    for number in range(first, 11):
        net.zero_grad()
        net(
            torch.randn(4, 8, generator=torch.Generator().manual_seed(10 * number + kv.rank))
        ).square().mean().backward()
        for step in steps:
            step()
        kv.user_state = {"step": number + 1}
        if kv.type == "dist_sync":
            wait_for_snapshot(kv)
        if save and number + 1 == 7:
            kv.save(save)
    return first, state, [weight.tolist() for weight in net.parameters()]


@pytest.mark.parametrize("way", ["DistributedOptimizer", "Trainer", "store's optimizer", "LocalSteps"])
@pytest.mark.costly
def test_load_and_resume_continue_bit_for_bit_from_either_layout(make_job, tmp_path, way, caplog):
    file, directory, work = tmp_path / "saved", tmp_path / "periodic", partial(train, way=way)
    make_job = partial(make_job, timings=NO_WAITS)
    directory.mkdir()
    every = 3 if way == "LocalSteps" else 6
    undisturbed = make_job(2, 2, checkpoint_dir=str(directory), checkpoint_every=every).parallel(
        partial(work, save=file)
    )
    weights = [result[-1] for result in undisturbed]
    caplog.clear()
    expected = [(7, {"step": 7}, own) for own in weights]
    assert make_job(2).parallel(partial(work, load=file)) == expected
    assert make_job(2, resume=find_starting_point("", str(file)).resume).parallel(work) == expected
    loaded = make_job(2).parallel(partial(work, load=directory))
    assert [(first, own) for first, _, own in loaded] == [(6, own) for own in weights]
    assert not caplog.messages


@pytest.mark.parametrize("way", ["Trainer", "LocalSteps"])
def test_a_local_store_saves_registered_state(tmp_path, way):
    *_, weights = train(kvstore.create("device"), way, save=tmp_path / "saved")
    assert train(kvstore.create("device"), way, load=tmp_path / "saved") == (7, {"step": 7}, weights)


def test_a_new_rank_is_told_what_it_lacks(make_job, tmp_path, caplog):
    make_job().parallel(partial(train, way="LocalSteps", save=tmp_path / "saved"))
    results = make_job(2).parallel(partial(train, way="LocalSteps", load=tmp_path / "saved"))
    assert [first for first, *_ in results] == [7, 6]
    assert "has no state of Adam, LinearLR for worker 1" in caplog.text


def test_state_that_does_not_fit_changes_nothing(make_job, tmp_path):
    from kvstore.bindings.torch import DistributedOptimizer

    def work(kv, rule, value):
        weight = torch.full((3,), value, requires_grad=True)
        binding = DistributedOptimizer(rule([weight], lr=0.1), kvstore=kv)
        if rule is torch.optim.SGD:
            return kv.save(tmp_path / "saved")
        with pytest.raises(CheckpointError, match="is not the state of a Adam"):
            binding.kvstore.load(tmp_path / "saved")
        return weight.tolist()

    make_job().parallel(partial(work, rule=torch.optim.SGD, value=1.0))
    assert make_job(2).parallel(partial(work, rule=torch.optim.Adam, value=2.0)) == [[2, 2, 2]] * 2


def test_each_rank_gets_its_own_state_back_beside_a_replicated_model(make_job, tmp_path):
    from kvstore.bindings.torch import DistributedOptimizer
    from kvstore.bindings.torch.checkpoint.registered import NamedTensors

    def work(kv, value):
        weight, own = torch.ones(3, requires_grad=True), torch.tensor(value + kv.rank)
        optimizer = DistributedOptimizer(torch.optim.SGD([weight], lr=0.1), kvstore=kv)
        optimizer._stepping.registered_state.add_per_rank("own", NamedTensors(lambda: {"own": own}))
        while kv.round < 3:
            weight.sum().backward()
            optimizer.step()
            wait_for_snapshot(kv)
        kv.save(tmp_path / "saved")
        return own.item()

    (directory := tmp_path / "periodic").mkdir()
    make_job(2, checkpoint_dir=str(directory), checkpoint_every=2).parallel(partial(work, value=10))
    for path in (tmp_path / "saved", directory):
        assert make_job(2, resume=find_starting_point("", str(path)).resume).parallel(partial(work, value=0)) == [
            10,
            11,
        ]


def test_a_file_of_version_2_opens(make_job):
    """It holds step 7 of `train` on one worker."""
    ((*_, expected),) = make_job().parallel(partial(train, way="DistributedOptimizer"))
    ((first, state, weights),) = make_job().parallel(partial(train, way="DistributedOptimizer", load=VERSION_2))
    assert (first, state) == (7, {"step": 7})
    torch.testing.assert_close(weights, expected, rtol=1e-4, atol=1e-5)
