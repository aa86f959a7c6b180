"""The scenarios of test_sharded.py, for three machines of different kinds. The first shards the model in three."""

import contextlib
import os
import sys
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

import kvstore
from kvstore.bindings.torch import LocalSteps
from tests.bindings.frameworks.scenarios import run_scenarios
from tests.bindings.torch.local_steps.optim.copying_optimizers import MasterSGD
from tests.bindings.torch.local_steps.replica.sharded_replicas import (
    Machine,
    batch,
    flat,
    loss,
    model,
    own_part,
    start,
    update_teacher,
    warnings_logged,
    whole,
    with_teacher,
)

EXACT = {"sync_every": 4, "outer_merge": "mean", "compression_params": None}
MACHINES = 3


def sgd(net):
    return torch.optim.SGD(net.parameters(), 0.02, momentum=0.9)


@contextlib.contextmanager
def training(net, make_optimizer=sgd, **settings):
    optimizer = make_optimizer(net)
    local = start(net, optimizer, **EXACT | settings)
    yield optimizer, local
    local.finish()
    local.close()


@contextlib.contextmanager
def gathered_shapes():
    shapes, full_tensor = [], DTensor.full_tensor

    def recording(tensor):
        shapes.append(tuple(tensor.shape))
        return full_tensor(tensor)

    with mock.patch.object(DTensor, "full_tensor", recording):
        yield shapes


def assign(parameter, values):
    if isinstance(parameter, DTensor):
        values = distribute_tensor(values, parameter.device_mesh, parameter.placements)
    own_part(parameter).copy_(own_part(values))


def load(net, seed):
    for parameter, values in zip(net.parameters(), model(seed).parameters(), strict=True):
        assign(parameter, values.detach())


def assert_one_model(net, name):
    machine.assert_same_on_all(flat(net), name)


def assert_as_without_shards(run):
    """`run(shard)` returns weights. Under DDP the leader has the whole model anyway, so that is the reference."""
    torch.testing.assert_close(run(True), run(False))


def simulated(steps, rounds):
    """Train in one process, with the mean of the replicas after the steps in `rounds`."""
    nets = [model(0) for _ in range(MACHINES)]
    optimizers = [sgd(net) for net in nets]
    for step in range(steps):
        for number, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            loss(net, batch(number, step)).backward()
            optimizer.step()
            optimizer.zero_grad()
        mean = sum(map(flat, nets)) / MACHINES
        for net in nets if step + 1 in rounds else ():
            nn.utils.vector_to_parameters(mean.clone(), net.parameters())
    return flat(nets[0])


def check_machines_of_different_sizes_average_their_weights():
    net = machine.wrap(model(machine.number))
    with training(net) as (optimizer, local):
        assert (local.replica, local.num_replicas, local.replica_size) == (machine.number, MACHINES, machine.size)
        machine.train(net, optimizer, local, 6)
        with torch.no_grad():
            net(torch.ones(1, 6))  # leaves the last layer gathered
        seen = getattr(net, "module", net).seen
        seen += 1 + machine.number + machine.position
        local.finish()
        assert local.stats()["total"]["sent_bytes"] == 2 * 4 * len(flat(net)) and seen == 1
    torch.testing.assert_close(flat(net), simulated(6, rounds=(4, 6)))
    assert_one_model(net, "mean")


def check_delay_and_fragments():
    def run(shard):
        net = machine.wrap(model(0), shard)
        with training(net, delay=1, fragments=2) as (optimizer, local):
            machine.train(net, optimizer, local, 7)
            between_rounds = flat(net)
            local.finish()
        return between_rounds, flat(net)

    assert_as_without_shards(run)


def check_the_automatic_delay():
    net = machine.wrap(model(0))
    with training(net, delay="auto") as (optimizer, local):
        machine.train(net, optimizer, local, 13)
        local.finish()
    assert_one_model(net, "auto")


def check_balance_with_the_default_compression():
    net = machine.wrap(model(0))
    rows = batch(9, 0)
    with training(net, balance=True, compression_params={"type": "auto"}, outer_merge=None) as (optimizer, local):
        machine.train(net, optimizer, local, 12)
        local.finish()
    assert_one_model(net, "balance")
    trained = model(0)
    nn.utils.vector_to_parameters(flat(net), trained.parameters())
    assert loss(trained, rows) < loss(model(0), rows)


def check_a_replica_that_misses_the_deadline_catches_up():
    net = machine.wrap(model(0))
    with training(net, round_deadline=0.2) as (optimizer, local), warnings_logged() as messages:
        machine.train(net, optimizer, local, 1)
        if machine.number == 0:
            machine.wait_for("two rounds")
        machine.train(net, optimizer, local, 8)
        machine.signal("two rounds")
        local.finish()
    if (machine.number, machine.position) == (0, 0):
        assert any("was late for a round" in message for message in messages)
    assert_one_model(net, "deadline")


def check_a_faulty_replica_resets_the_optimizer_of_every_shard():
    net = machine.wrap(model(0))
    with training(net) as (optimizer, local):
        machine.train(net, optimizer, local, 3)
        machine.step(net, optimizer, local, scale=float("nan") if machine.number == 0 else 1.0)
        assert local.times_left_out == (machine.number == 0) and bool(optimizer.state) == (machine.number > 0)
        machine.train(net, optimizer, local, 8)
        assert local.times_left_out == (machine.number == 0)
    assert_one_model(net, "faulty")


def check_rounds_gather_only_the_trained_parameters():
    net = model(machine.number)
    net[0].requires_grad_(False)
    net = machine.wrap(net)
    with training(net) as (optimizer, local):
        torch.testing.assert_close(flat(net), flat(model(0)))
        machine.train(net, optimizer, local, 1)
        with gathered_shapes() as between_rounds:
            machine.train(net, optimizer, local, 3)
        with gathered_shapes() as in_round:
            machine.train(net, optimizer, local, 4)
        with gathered_shapes() as at_end:
            local.finish()
    assert between_rounds == []
    bucket = (machine.size * (35 + 1),)  # the last layer has one row, to which each shard is padded
    assert in_round == at_end == ([bucket] if machine.kind == "fsdp" and machine.size > 1 else [])


def check_loaded_weights_replace_the_global_ones():
    """Only the first machine loads. Averaging would leave a third of the change."""

    def run(shard):
        net, found = machine.wrap(model(0), shard), []
        with training(net) as (optimizer, local):
            machine.train(net, optimizer, local, 5)
            if machine.number == 0:
                load(net, 1)
            machine.train(net, optimizer, local, 8)
            found.append(flat(net))
            machine.train(net, optimizer, local, 10)
            if machine.number == 0:
                load(net, 2)  # no optimizer step follows
            local.finish()
            found.append(flat(net))
        return found

    assert_as_without_shards(run)


def check_an_edit_of_one_shard_is_noticed():
    net = machine.wrap(model(0))
    weight = next(net.parameters())
    with training(net, lambda net: torch.optim.SGD(net.parameters(), 0.0)) as (optimizer, local):
        machine.train(net, optimizer, local, 2)
        if (machine.number, machine.position) == (0, 2):
            own_part(weight)[-1] = 5.0
        machine.train(net, optimizer, local, 4)
    assert whole(weight)[-1].tolist() == [5.0] * 6


def check_set_weights_and_restart_without_detection():
    net = machine.wrap(model(0))
    with training(net, detect_edits=False) as (_, local):
        load(net, 1 + machine.number)
        local.set_weights()
        for _ in range(4):
            local.step()
        assert torch.equal(flat(net), flat(model(1)))
        load(net, 5 + machine.number)
        local.restart()
        assert torch.equal(flat(net), flat(model(5)))


def check_frozen_parameters_are_edited_and_unfrozen():
    inner = model(0)
    inner[0].requires_grad_(False)
    net = machine.wrap(inner)
    with training(net) as (optimizer, local):
        machine.train(net, optimizer, local, 1)
        assign(inner[0].bias, torch.full((35,), 1.0 + machine.number))
        machine.train(net, optimizer, local, 4)
        assert whole(inner[0].bias).tolist() == [1.0] * 35

        machine.train(net, optimizer, local, 8)
        if machine.number == 0:
            assign(inner[0].bias, torch.full((35,), 7.0))
        local.finish()
        assert whole(inner[0].bias).tolist() == [7.0] * 35

        inner[0].requires_grad_(True)
        local.step()
        assign(inner[0].bias, torch.full((35,), 3.0 * machine.number))  # no optimizer has stepped it: this is training
        local.finish()
        assert whole(inner[0].bias).tolist() == pytest.approx([3.0] * 35)


def check_other_placements_and_ignored_parameters():
    inner = model(machine.number)
    options = {"shard_placement_fn": lambda tensor: Shard(1) if tensor.shape == (35, 6) else None}
    net = machine.wrap(inner, ignored_params={inner[2].bias}, **options)
    with training(net) as (optimizer, local):
        assert torch.equal(flat(net), flat(model(0)))
        machine.train(net, optimizer, local, 4)
    assert_one_model(net, "placements")


def check_checkpoints_resume_bit_for_bit():
    def adam(net):
        return torch.optim.Adam(net.parameters(), 0.01)

    net = machine.wrap(model(0))
    folder = machine.folder / f"disk {machine.number}"
    settings = {"compression_params": {"type": "auto"}, "outer_merge": None, "delay": 2}
    with training(net, adam, **settings) as (optimizer, local):
        local.register_state(getattr(net, "module", net), optimizer)
        machine.train(net, optimizer, local, 5)
        local.save_checkpoint(folder)
        local.kvstore.save(machine.folder / "store")
        machine.train(net, optimizer, local, 10)
        wanted = flat(net)
        for resume in (lambda: local.load_checkpoint(folder), lambda: local.kvstore.load(machine.folder / "store")):
            resume()
            assert local.steps == 5
            machine.train(net, optimizer, local, 10)
            assert torch.equal(flat(net), wanted)


def check_master_weights_follow_in_every_process():
    def run(make_optimizer, **settings):
        net = machine.wrap(model(machine.number))
        folder = machine.folder / f"masters {machine.number} {len(settings)}"
        with training(net, make_optimizer, **settings) as (optimizer, local):
            machine.train(net, optimizer, local, 5)
            local.save_checkpoint(folder, optimizer)
            machine.train(net, optimizer, local, 9)
            wanted = flat(net)
            local.load_checkpoint(folder, optimizer)
            machine.train(net, optimizer, local, 9)
            assert torch.equal(flat(net), wanted)
        return wanted

    with_masters = run(lambda net: MasterSGD(net.parameters(), eager=True), weight_copies="master")
    torch.testing.assert_close(with_masters, run(lambda net: torch.optim.SGD(net.parameters(), 0.02, momentum=0.5)))


def check_teachers_are_saved_and_are_restored_after_a_fault():
    def train(until, faulty=None):
        while local.steps < until:
            machine.step(net, optimizer, local, scale=float("nan") if machine.number == faulty else 1.0)
            apart.weight.data.lerp_(whole(update_teacher(net).weight), 0.5)

    net, apart = machine.wrap(with_teacher(model(0))), model(0)[0]
    folder = machine.folder / f"teacher {machine.number}"
    with training(net, sync_frozen=False) as (optimizer, local):
        local.register_state(optimizer, apart)
        train(5)
        local.save_checkpoint(folder)
        local.kvstore.save(machine.folder / "teachers")
        train(8)
        wanted = torch.cat([flat(net), flat(apart)])
        for load, path in (local.load_checkpoint, folder), (local.kvstore.load, machine.folder / "teachers"):
            load(path)
            train(8)
            assert torch.equal(torch.cat([flat(net), flat(apart)]), wanted)
        for faulty in (0, 1):
            train(local.steps + 4, faulty)
            assert flat(net).isfinite().all() and flat(apart).isfinite().all()
        assert local.times_left_out == (machine.number < 2)
        local.finish()
    assert_one_model(net, "teacher")


def check_a_checkpoint_loads_with_other_shards():
    """The weights do. The optimizer's state does where the model was in one piece, and still is."""
    folder = machine.folder / f"other {machine.number}"
    is_lost = machine.kind == "fsdp" and machine.size > 1
    for saves_shards in (True, False):
        net = machine.wrap(model(0), saves_shards)
        with training(net) as (optimizer, local):
            machine.train(net, optimizer, local, 2)
            local.save_checkpoint(folder, optimizer)
            saved = flat(net)

        net = machine.wrap(model(1), not saves_shards)
        with training(net) as (optimizer, local), warnings_logged() as messages:
            local.load_checkpoint(folder, optimizer)
            assert torch.equal(flat(net), saved) and bool(optimizer.state) != is_lost
            machine.train(net, optimizer, local, 4)
        if machine.position == 0:
            assert any("the state of SGD is not loaded" in message for message in messages) == is_lost
        assert_one_model(net, f"other shards {saves_shards}")


def check_a_mesh_of_some_processes_is_refused():
    if machine.size < 3:
        return
    meshes = [DeviceMesh("cpu", ranks) for ranks in ([0, 1], [2])]
    net = model(0)
    mesh = meshes[machine.position // 2]
    net[0].weight = nn.Parameter(distribute_tensor(net[0].weight.detach(), machine.mesh, [Shard(0)]))
    net[2].weight = nn.Parameter(distribute_tensor(net[2].weight.detach(), mesh, [Shard(0)]))
    with pytest.raises(kvstore.ConfigError, match=r"'2\.weight' is sharded over [12] of the 3 processes"):
        LocalSteps(net, optimizer=(), ddp=())


if __name__ == "__main__":
    machine = Machine(sys.argv[1], int(os.environ["DMLC_WORKER_ID"]))
    run_scenarios(globals())
    machine.leave()
