"""`Trainer` against one process: optimizers of torch and of the store, on workers and servers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.errors import (
    CheckpointError,
    ConfigError,
    KVStoreError,
    NonFiniteError,
    NotSupportedError,
    ParameterError,
    UnknownNameError,
)

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402

pytestmark = pytest.mark.slow


def sgd(parameters: Any) -> Any:
    return torch.optim.SGD(parameters, 0.1, momentum=0.9, weight_decay=0.01)


@pytest.mark.gate
@pytest.mark.parametrize("where", ["worker", "worker, averaging store", "servers"])
@pytest.mark.parametrize("loss", ["mean", "sum"])
def test_same_weights_as_one_process(make_job: Any, regression: Any, where: str, loss: str) -> None:
    def train(store: Any) -> Any:
        net = regression.model(seed=store.rank)
        if where == "servers":
            params = {"learning_rate": 0.1, "momentum": 0.9, "wd": 0.01}
            trainer = Trainer(net, "sgd", params, store, update_on_kvstore=True)
        else:
            trainer = Trainer(net, sgd(net.parameters()), None, store, update_on_kvstore=False)
        for batch in range(20):
            net.zero_grad()
            value = regression.loss(net, batch, store.rank)
            (value * 4 if loss == "sum" else value).backward()  # 4 samples each
            trainer.step(8 if loss == "sum" else None)
        return net

    job = make_job(2, 2, average="averaging" in where)
    regression.check(job.parallel(train), regression.trained_alone(sgd))


def test_buffers_and_frozen_layers_start_with_the_values_of_rank_0(make_job: Any) -> None:
    def start(store: Any) -> Any:
        net = torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3))
        for tensor in net.state_dict().values():
            tensor.fill_(5 + store.rank)
        net[0].requires_grad_(False)
        Trainer(net, torch.optim.SGD, {"lr": 0.1}, store)
        return net

    for net in make_job(2, 1).parallel(start):
        assert all(bool((tensor == 5).all()) for tensor in net.state_dict().values())


@pytest.mark.parametrize("way", ["load_state_dict", "data"])
@pytest.mark.parametrize("where", ["servers", "device"])
def test_weights_loaded_later_are_those_that_training_goes_on_from(
    make_job: Any, regression: Any, way: str, where: str
) -> None:
    """As in one process, with its momentum; the last step clips weights, which changes them in place too."""

    def train(net: Any, step: Any, rank: int | None) -> Any:
        for batch in range(12):
            if batch in (0, 6):
                loaded = regression.model(seed=batch + 1)
                if way == "data":
                    for weight, new in zip(net.parameters(), loaded.parameters(), strict=True):
                        weight.data = new.data
                else:
                    net.load_state_dict(loaded.state_dict())
            net.zero_grad()
            regression.loss(net, batch, rank).backward()
            step()
            with torch.no_grad():
                net[0].weight.clamp_(-0.3, 0.3)
        return net

    def through_store(store: Any) -> Any:
        net = regression.model()
        trainer = Trainer(net, "sgd", {"learning_rate": 0.1, "momentum": 0.9}, store)
        return train(net, trainer.step, None if store.num_workers == 1 else store.rank)

    alone = regression.model()
    expected = train(alone, torch.optim.SGD(alone.parameters(), 0.1, momentum=0.9).step, None)
    nets = make_job(2, 2).parallel(through_store) if where == "servers" else [through_store(kvstore.create("device"))]
    regression.check(nets, expected)


def test_batch_sizes_may_change_where_the_store_updates(make_job: Any, regression: Any) -> None:
    def train(trainer: Any, net: Any, rank: int | None) -> Any:
        for batch, size in enumerate((8, 4, 16)):
            net.zero_grad()
            (regression.loss(net, batch, rank) * 4).backward()
            trainer.step(size)
        return net

    def on_servers(store: Any) -> Any:
        net = regression.model()
        return train(Trainer(net, "sgd", {"learning_rate": 0.1, "momentum": 0.5}, store), net, store.rank)

    alone = regression.model()
    expected = train(Trainer(alone, torch.optim.SGD, {"lr": 0.2, "momentum": 0.5}), alone, None)
    regression.check(make_job(2, 1).parallel(on_servers), expected)


@pytest.mark.parametrize("average", [False, True])
@pytest.mark.parametrize("optimizer", ["sgd", torch.optim.SGD])
def test_unequal_batch_sizes_count_as_their_mean(make_job, regression, optimizer, average):
    def train(store):
        net = regression.model()
        trainer = Trainer(net, optimizer, {"lr": 0.1, "momentum": 0.9}, store)
        for batch, sizes in enumerate([(8, 8), (15, 1), (0.5, 15.5), (8, 8)]):
            net.zero_grad()
            (regression.loss(net, batch, store.rank) * 4).backward()
            trainer.step(sizes[store.rank])
        return net

    alone = regression.model()
    reference = torch.optim.SGD(alone.parameters(), 0.1, momentum=0.9)
    for batch in range(4):
        alone.zero_grad()
        regression.loss(alone, batch).backward()
        reference.step()
    regression.check(make_job(2, 1, average=average).parallel(train), alone)


def test_unequal_sizes_in_update_count_as_their_mean(make_job):
    def train(store):
        weight = torch.nn.Parameter(torch.zeros(1))
        trainer = Trainer([weight], torch.optim.SGD, {"lr": 1}, store)
        (weight * 5).sum().backward()
        trainer.allreduce_grads()
        trainer.update([8, 2][store.rank])
        return weight.item()

    assert make_job(2, 1).parallel(train) == [-2, -2]


def test_the_default_store_is_the_jobs(make_job, monkeypatch):
    weight = torch.nn.Parameter(torch.zeros(1))
    monkeypatch.setattr("kvstore.bindings.torch.communication.store.joined", lambda name: None)
    assert Trainer([weight], "sgd").kvstore.type == "device"

    (store,) = make_job(1).stores
    monkeypatch.setenv("DMLC_NUM_WORKER", "1")
    monkeypatch.setattr("kvstore.bindings.torch.communication.store._OPENED", {})
    monkeypatch.setattr("kvstore.bindings.torch.communication.store.create", {"dist_sync": store}.get)
    assert Trainer([weight], "sgd").kvstore is store


def test_gradients_can_be_clipped_between_sum_and_update(make_job: Any, regression: Any) -> None:
    def train(store: Any) -> tuple[float, float]:
        net = regression.model()
        trainer = Trainer(net, torch.optim.SGD, {"lr": 0.1}, store)
        regression.loss(net, 0, store.rank).backward()
        trainer.allreduce_grads()
        norm = float(torch.nn.utils.clip_grad_norm_(net.parameters(), 0.5))
        before = [weight.detach().clone() for weight in net.parameters()]
        trainer.update(1)
        moved = [weight.detach() - old for weight, old in zip(net.parameters(), before, strict=True)]
        return norm, float(torch.cat([tensor.flatten() for tensor in moved]).norm())

    net = regression.model()
    regression.loss(net, 0).backward()
    expected = 2 * float(torch.cat([weight.grad.flatten() for weight in net.parameters()]).norm())
    assert expected > 0.5
    for norm, moved in make_job(2, 1).parallel(train):
        assert norm == pytest.approx(expected, rel=1e-4)
        assert moved == pytest.approx(0.1 * 0.5, rel=1e-4)


def test_a_grad_scaler_skips_the_same_steps_on_all_ranks(make_job: Any, regression: Any) -> None:
    def train(store: Any) -> Any:
        net = regression.model()
        trainer = Trainer(net, sgd(net.parameters()), None, store)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        for batch in range(6):
            net.zero_grad()
            loss = regression.loss(net, batch, store.rank) / store.num_workers
            scaler.scale(loss * float("inf") if (batch, store.rank) == (5, 1) else loss).backward()
            trainer.allreduce_grads()
            scaler.step(trainer.optimizer)
            scaler.update()
        assert scaler.get_scale() == 512
        return net

    regression.check(make_job(2, 1).parallel(train), regression.trained_alone(sgd, steps=5))


@pytest.mark.parametrize("optimizer", ["sgd", "torch"])
def test_all_ranks_leave_out_the_step_of_a_refused_gradient(make_job: Any, regression: Any, optimizer: str) -> None:
    def train(store: Any) -> Any:
        net = regression.model()
        rule, rate = ("sgd", "learning_rate") if optimizer == "sgd" else (torch.optim.SGD, "lr")
        trainer = Trainer(net, rule, {rate: 0.1}, store, {"type": "fp16"})
        refused = []
        for batch in range(4):
            net.zero_grad()
            loss = regression.loss(net, batch, store.rank)
            (loss * float("nan") if (batch, store.rank) == (1, 0) else loss).backward()
            try:
                trainer.step()
            except NonFiniteError:
                refused.append(batch)
        assert refused == [1]
        return net

    alone = regression.model()
    for batch in (0, 2, 3):
        alone.zero_grad()
        regression.loss(alone, batch).backward()
        torch.optim.SGD(alone.parameters(), 0.1).step()
    regression.check(make_job(2, 1).parallel(train), alone, 1e-3)


@pytest.mark.parametrize(
    ("optimizer", "params"),
    [
        ("adam", {"learning_rate": 0.1}),
        (torch.optim.Adam, {"lr": 0.1}),
        (torch.optim.SGD, {"lr": 0.1, "momentum": 0.9}),
    ],
)
def test_states_are_saved_and_loaded(optimizer: Any, params: Any, regression: Any, tmp_path: Path) -> None:
    """Going on from a saved state is the same as not having stopped."""

    def trained(steps: range, weights: Any, states: Path | None) -> tuple[Any, Any]:
        net = regression.model()
        net.load_state_dict(weights)
        trainer = Trainer(net, optimizer, params)
        if states is not None:
            trainer.load_states(states)
        else:
            assert trainer.learning_rate == 0.1
        trainer.set_learning_rate(0.05)
        assert trainer.learning_rate == 0.05
        for batch in steps:
            net.zero_grad()
            regression.loss(net, batch).backward()
            trainer.step()
        return net, trainer

    start = regression.model().state_dict()
    expected, _ = trained(range(10), start, None)
    half, trainer = trained(range(5), start, None)
    trainer.save_states(tmp_path / "states")
    regression.check([trained(range(5, 10), half.state_dict(), tmp_path / "states")[0]], expected)
    (tmp_path / "states").write_bytes(b"nonsense")
    with pytest.raises(CheckpointError, match="states"):
        trainer.load_states(tmp_path / "states")


def test_the_learning_rate_follows_the_schedule(regression: Any, tmp_path: Path) -> None:
    net = regression.model()
    params = {"learning_rate": 1.0, "schedule": {"name": "factor", "step": 2, "factor": 0.1}}
    trainer = Trainer(net, "sgd", params)
    rates = []
    for batch in range(5):
        net.zero_grad()
        regression.loss(net, batch).backward()
        trainer.step()
        rates.append(trainer.learning_rate)
    assert rates == pytest.approx([1, 1, 0.1, 0.1, 0.01])
    trainer.save_states(tmp_path / "states")
    later = Trainer(net, "sgd", params)
    later.load_states(tmp_path / "states")
    assert later.learning_rate == pytest.approx(0.01)


def test_a_store_of_the_mxnet_like_module_is_as_good(regression: Any) -> None:
    import kvstore.bindings.mxnet_like as mx

    store = mx.kv.create("device")
    net = regression.model()
    trainer = Trainer(net, "sgd", {}, kvstore=store)
    regression.loss(net, 0).backward()
    trainer.step()
    assert trainer.kvstore is store.store


def test_bad_arguments_are_named(regression: Any, make_job: Any) -> None:
    net = regression.model()
    other = torch.optim.SGD([torch.nn.Parameter(torch.zeros(3, 7))], 0.1)
    wrong: list[tuple[type[KVStoreError], str, dict[str, Any]]] = [
        (UnknownNameError, "optimizer: got 'sdg'.*Available: sgd", {"optimizer": "sdg"}),
        (ParameterError, "optimizer: got 3", {"optimizer": 3}),
        (ParameterError, "optimizer: got DistributedOptimizer",
         {"optimizer": DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), None, "device")}),
        (ParameterError, r"parameter of shape \(3, 7\) that is not in params", {"optimizer": other}),
        (ParameterError, "optimizer_params: got .*'learning_rate'", {"optimizer_params": {"learning_rate": 1}}),
        (ParameterError, "learning_rate", {"optimizer": "sgd", "optimizer_params": {"learning_rate": -1}}),
        (ParameterError, "update_on_kvstore: got True", {"update_on_kvstore": True}),
        (NotSupportedError, "compression_params.*'local' store does not compress",
         {"kvstore": "local", "compression_params": {"type": "2bit"}}),
        (UnknownNameError, "2bits", {"compression_params": {"type": "2bits"}}),
        (UnknownNameError, "dist-sync", {"kvstore": "dist-sync"}),
        (ConfigError, "applies each push immediately", {"kvstore": make_job(1, 1, "dist_async").stores[0]}),
        (ParameterError, "params: got no tensor", {"params": []}),
        (ParameterError, "params: got <class .*, expected a module", {"params": torch.optim.SGD}),
        (ParameterError, r"optimizer_params: got \['lr'\]", {"optimizer_params": ["lr"]}),
        (ParameterError, r"parameter.1: got int", {"params": [torch.nn.Parameter(torch.zeros(1)), 2]}),
    ]  # fmt: skip
    for kind, text, changed in wrong:
        with pytest.raises(kind, match=text):
            Trainer(**{"params": net, "optimizer": torch.optim.SGD, **changed})
    trainer = Trainer(net, torch.optim.SGD)
    rate = trainer.set_learning_rate
    calls: list[tuple[Any, Any]] = [(trainer.step, 0), (trainer.update, "x"), (rate, -1), (rate, "fast")]
    for call, wrong_value in calls:
        with pytest.raises(ParameterError, match=f"is {wrong_value!r}, allowed: a finite number"):
            call(wrong_value)
    with pytest.raises(ConfigError, match=r"call step\(batch_size\)"):
        Trainer(net, "sgd").allreduce_grads()


def test_layers_that_are_frozen_or_unfrozen_later(regression: Any) -> None:
    """A frozen one stays as it is, whatever its momentum; an unfrozen one is trained."""
    net = regression.model()
    net[2].requires_grad_(False)
    trainer = Trainer(net, torch.optim.SGD, {"lr": 0.1, "momentum": 0.9})
    regression.loss(net, 0).backward()
    trainer.step()
    net[0].weight.requires_grad_(False)
    weight, bias = net[0].weight.clone(), net[0].bias.clone()
    net.zero_grad()
    regression.loss(net, 1).backward()
    trainer.step()
    assert torch.equal(net[0].weight, weight)
    assert not torch.equal(net[0].bias, bias)
    net[2].requires_grad_(True)
    head = net[2].weight.clone()
    regression.loss(net, 2).backward()
    trainer.step()
    assert not torch.equal(net[2].weight, head)


def test_bindings_share_a_store_but_for_its_optimizer(regression: Any) -> None:
    store = kvstore.create("device")
    Trainer(regression.model(), torch.optim.SGD, {"lr": 0.1}, store)
    with pytest.raises(ConfigError, match="2 bindings share this 'device' store"):
        Trainer(regression.model(), "sgd", {}, store)
    alone = kvstore.create("device")
    Trainer(regression.model(), "sgd", {}, alone)
    with pytest.raises(ConfigError, match="another binding has set an optimizer"):
        Trainer(regression.model(), torch.optim.SGD, {}, alone)


@pytest.mark.parametrize("kind", ["SGD", "AdamW"])
def test_auto_takes_two_bits_with_any_optimizer(make_job: Any, kind: str) -> None:
    store = make_job(1, 1).stores[0]
    net = torch.nn.Linear(128, 128, bias=False)
    trainer = Trainer(net, getattr(torch.optim, kind), {"lr": 0.1}, store, {"type": "auto"})
    net(torch.ones(4, 128)).sum().backward()
    trainer.step()
    assert store.stats()["total"]["sent_bytes"] == 128**2 // 4 + 4 * 4 + 260, (
        "codes, scales of blocks, of rows and columns"
    )


def test_compression_can_be_set_and_removed_between_steps():
    weight = torch.nn.Parameter(torch.zeros(100))
    trainer = Trainer([weight], torch.optim.SGD)
    for params, sent in ({"type": "2bit", "threshold": 0.5}, 0.5), (None, 0.75 + 0.25):  # with the residual
        trainer.set_gradient_compression(params)
        weight.grad = torch.full((100,), 0.75)
        trainer.allreduce_grads()
        assert weight.grad.unique().tolist() == [sent]


def test_a_parameter_that_only_the_optimizer_has_is_refused():
    trainer = Trainer(torch.nn.Linear(1, 1), torch.optim.SGD)
    trainer.optimizer.add_param_group({"params": (added := torch.nn.Parameter(torch.zeros(3)))})
    added.sum().backward()
    with pytest.raises(ConfigError, match=r"new parameter of shape \(3,\) that is not in the Trainer's"):
        trainer.step()


def test_a_parameter_that_is_replaced_keeps_its_momentum():
    net = torch.nn.ParameterList([torch.zeros(1)])
    trainer = Trainer(net, torch.optim.SGD, {"lr": 1.0, "momentum": 0.5})
    for _ in range(2):
        net[0] = torch.nn.Parameter(net[0].detach().clone())
        net[0].backward()
        trainer.step()
    assert net[0].item() == -1 - 1.5


def test_training_continues_from_a_checkpoint_without_an_optimizer(tmp_path):
    plain, weight = kvstore.create("device"), torch.nn.Parameter(torch.zeros(1))
    plain.init("weight", torch.full((1,), 5.0))
    plain.save(tmp_path / "saved")
    trainer = Trainer({"weight": weight}, "sgd", {"learning_rate": 1.0})
    trainer.kvstore.load(tmp_path / "saved")
    assert weight.item() == 5
    weight.backward()
    trainer.step()
    assert weight.item() == 4
