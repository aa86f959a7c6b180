"""`DistributedOptimizer` against one process that sees all workers' batches."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.errors import ConfigError, ParameterError
from kvstore.runtime.handle import Handle

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.slow


def sgd(parameters: Any, lr: float = 0.1) -> Any:
    return torch.optim.SGD(parameters, lr, momentum=0.9)


def test_same_weights_as_one_process_whatever_ranks_start_with(make_job: Any, regression: Any) -> None:
    def train(store: Any) -> Any:
        net = regression.model(seed=store.rank)
        optimizer = DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), store)
        for batch in range(20):
            optimizer.zero_grad()
            regression.loss(net, batch, store.rank).backward()
            optimizer.step()
        return net

    regression.check(make_job(2, 2).parallel(train), regression.trained_alone(sgd))


def test_gradients_of_several_passes_leave_once_together(
    make_job: Any, regression: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Four ranks' worth of passes on two ranks; a scheduler, a plain store that averages, and unnamed parameters."""
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MIN_FUSED_ELEMENTS", 1)
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MAX_FUSED", 1)

    def schedule(optimizer: Any) -> Any:
        return torch.optim.lr_scheduler.StepLR(optimizer, 3, gamma=0.5)

    def train(store: Any) -> Any:
        net = regression.model(seed=store.rank)
        optimizer = DistributedOptimizer(sgd(net.parameters()), None, store, backward_passes_per_step=2)
        scheduler = schedule(optimizer)
        for batch in range(0, 20, 2):
            optimizer.zero_grad()
            for micro_batch in (batch, batch + 1):
                (regression.loss(net, micro_batch, store.rank) / 2).backward()
                pushes = store.stats()["keys"]["parameter.3"]["pushes"]
                assert pushes == batch // 2 + micro_batch - batch
            optimizer.step()
            scheduler.step()
        assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1 / 8)
        return net

    alone = regression.model()
    optimizer = sgd(alone.parameters())
    scheduler = schedule(optimizer)
    for batch in range(0, 20, 2):
        optimizer.zero_grad()
        ((regression.loss(alone, batch) + regression.loss(alone, batch + 1)) / 2).backward()
        optimizer.step()
        scheduler.step()
    regression.check(make_job(2, 1, average=True).parallel(train), alone)


@pytest.mark.parametrize("passes", [1, 2])
def test_clipping_and_accumulation_need_no_further_call(make_job: Any, regression: Any, passes: int) -> None:
    """With 1, each of the two passes of a step is averaged, as under DDP without no_sync."""

    def steps(net: Any, optimizer: Any, rank: int | None) -> Any:
        for batch in range(0, 6, 2):
            optimizer.zero_grad()
            regression.loss(net, batch, rank).backward()
            regression.loss(net, batch + 1, rank).backward()
            assert torch.nn.utils.clip_grad_norm_(net.parameters(), 0.1) > 0.1
            optimizer.step()
        return net

    def train(store: Any) -> Any:
        net = regression.model(store.rank)
        steps(net, DistributedOptimizer(sgd(net.parameters()), net, store, None, passes), store.rank)
        assert store.round == 6 // passes
        return net

    alone = regression.model()
    regression.check(make_job(2, 1).parallel(train), steps(alone, sgd(alone.parameters()), None))


def test_two_optimizers_on_one_model_whose_gradients_come_in_different_orders(make_job: Any) -> None:
    def train(store: Any) -> Any:
        weights = [torch.nn.Parameter(torch.zeros(1)) for _ in range(2)]
        optimizers = [DistributedOptimizer(torch.optim.SGD([weight], 1.0), None, store) for weight in weights]
        first, second = weights[:: -1 if store.rank else 1]
        (first * 2 + second * 4).backward()
        gradients = [weight.grad.item() for weight in weights]
        for optimizer in optimizers:
            optimizer.step()
        return gradients

    assert make_job(2, 1).parallel(train) == [[3, 3]] * 2


def test_a_parameter_that_no_rank_uses_is_left_alone(make_job: Any) -> None:
    """Expert 0 is used by all ranks, expert 1 by one, and expert 2 only in the first step."""

    def train(store: Any) -> Any:
        experts = torch.nn.ParameterList(torch.ones(1) for _ in range(3))
        optimizer = DistributedOptimizer(torch.optim.SGD(experts, 0.25, weight_decay=1.0), experts, store)
        for used in ([0, 1, 2], [0, store.rank]):
            optimizer.zero_grad()
            sum(experts[number] for number in set(used)).backward()
            optimizer.step()
        return [expert.item() for expert in experts], experts[2].grad

    assert make_job(2, 1).parallel(train) == [([0.125, 0.25, 0.5], None)] * 2


def test_a_gradient_that_is_assigned_after_backward_is_averaged(make_job: Any) -> None:
    def train(store: Any) -> Any:
        weights = torch.nn.ParameterList(torch.zeros(1) for _ in range(2))
        optimizer = DistributedOptimizer(torch.optim.SGD(weights, 1.0), weights, store)
        (weights[0] * store.rank).backward()
        weights[1].grad = torch.full((1,), 4.0 * store.rank)
        optimizer.step()
        return [weight.item() for weight in weights]

    assert make_job(2, 1).parallel(train) == [[-0.5, -2]] * 2


def test_gradients_leave_during_backward_the_front_layers_with_priority(
    regression: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sent(fused: int) -> list[tuple[list[str], int]]:
        """(keys, priority) of each call, and where the first layer's gradient came."""
        monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MIN_FUSED_ELEMENTS", fused)
        monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MAX_FUSED", fused)
        net = regression.model()
        calls: list[tuple[list[str], int]] = []
        net[0].weight.register_post_accumulate_grad_hook(lambda _: calls.append(([], 0)))
        optimizer = DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), "device")
        exchange = optimizer.kvstore.pushpull_async

        def noted(key: Any, value: Any, out: Any, priority: int) -> Any:
            calls.append((sorted(key), priority))
            return exchange(key, value, out, priority)

        monkeypatch.setattr(optimizer.kvstore, "pushpull_async", noted)
        regression.loss(net, 0).backward()
        calls.append(([], 1))
        optimizer.step()
        return calls

    one_by_one = sent(1)
    assert {key[0]: priority for key, priority in one_by_one if key} == {
        "0.weight": 0, "0.bias": -1, "2.weight": -2, "2.bias": -3,
    }  # fmt: skip
    assert {key[0] for key, _ in one_by_one[: one_by_one.index(([], 0))]} >= {"2.weight", "2.bias"}
    assert one_by_one[-1] == ([], 1), "nothing is left for step"
    assert sent(17) == [(["2.bias", "2.weight"], -2), ([], 0), (["0.bias", "0.weight"], 0), ([], 1)]


def test_an_error_is_raised_once_all_exchanges_have_ended(regression: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MIN_FUSED_ELEMENTS", 1)
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MAX_FUSED", 1)
    awaited: list[Handle] = []

    class Failing(Handle):
        def wait(self, timeout: float | None = None) -> Any:
            awaited.append(self)
            raise RuntimeError("out of memory")

    net = regression.model()
    optimizer = DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), "device")
    monkeypatch.setattr(optimizer.kvstore, "pushpull_async", lambda *_, **__: Failing("pushpull"))
    regression.loss(net, 0).backward()
    with pytest.raises(RuntimeError, match="out of memory"):
        optimizer.step()
    assert len(set(awaited)) == 4


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float64"])
def test_means_of_any_type_and_memory_format(make_job: Any, dtype: str) -> None:
    """The gradient of rank r is (r + 1) times the same: the mean of two is 1.5 times that, exactly."""

    def exchange(store: Any) -> None:
        weights = torch.arange(-24, 24).reshape(2, 4, 3, 2).to(getattr(torch, dtype))
        for laid_out in (weights, weights.to(memory_format=torch.channels_last), weights.transpose(0, 3)):
            parameter = torch.nn.Parameter(torch.zeros_like(laid_out))
            optimizer = DistributedOptimizer(torch.optim.SGD([parameter], 1.0), None, store)
            (parameter * laid_out * (store.rank + 1)).sum().backward()
            optimizer.synchronize()
            assert parameter.grad.dtype == laid_out.dtype
            assert parameter.grad.stride() == parameter.stride() == laid_out.stride()
            assert torch.equal(parameter.grad, laid_out * 1.5)
            optimizer.step()
            assert torch.equal(parameter, laid_out * -1.5)

    make_job(2, 2).parallel(exchange)


def test_clipping_as_horovods_users_do(make_job: Any, regression: Any) -> None:
    """Within skip_synchronize a step takes gradients as they are, whoever computed them."""

    def train(store: Any) -> Any:
        net = regression.model()
        optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), 1.0), None, store)
        start = torch.nn.utils.parameters_to_vector(net.parameters()).detach().clone()
        regression.loss(net, 0, store.rank).backward()
        optimizer.synchronize()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 0.01)
        with optimizer.skip_synchronize():
            optimizer.step()
        moved = torch.nn.utils.parameters_to_vector(net.parameters()).detach() - start
        assert float(moved.norm()) == pytest.approx(0.01, rel=1e-3)
        optimizer.zero_grad()
        net[2].bias.grad = torch.full((1,), float(store.rank))
        before = float(net[2].bias.detach())
        with optimizer.skip_synchronize():
            optimizer.step()
        assert float(net[2].bias.detach()) == pytest.approx(before - store.rank)
        return moved

    first, second = make_job(2, 1).parallel(train)
    assert torch.equal(first, second)


@pytest.mark.parametrize("kind", ["SGD", "AdamW"])
def test_auto_takes_two_bits_with_any_optimizer(make_job: Any, kind: str) -> None:
    store = make_job(1, 1).stores[0]
    net = torch.nn.Linear(128, 128, bias=False)
    inner = getattr(torch.optim, kind)(net.parameters(), lr=0.1)
    optimizer = DistributedOptimizer(inner, net.named_parameters(), store, {"type": "auto"})
    net(torch.ones(4, 128)).sum().backward()
    optimizer.step()
    moved = store.stats()["total"]
    assert moved["sent_bytes"] == 128**2 // 4 + 4 * 4 + 260, "codes, scales of blocks, of rows and columns"
    assert moved["pulled_bytes"] > 0


def test_a_closure_computes_the_gradients(make_job: Any, regression: Any) -> None:
    def lbfgs(parameters: Any) -> Any:
        return torch.optim.LBFGS(parameters, lr=0.5, max_iter=3)

    def steps(net: Any, optimizer: Any, rank: int | None) -> Any:
        def closure() -> Any:
            optimizer.zero_grad()
            loss = regression.loss(net, 0, rank)
            loss.backward()
            return loss

        for _ in range(3):
            optimizer.step(closure)
        return net

    def train(store: Any) -> Any:
        net = regression.model(store.rank)
        return steps(net, DistributedOptimizer(lbfgs(net.parameters()), None, store), store.rank)

    alone = regression.model()
    regression.check(make_job(2, 1).parallel(train), steps(alone, lbfgs(alone.parameters()), None), 1e-4)


def test_state_is_that_of_the_optimizer(regression: Any) -> None:
    net = regression.model()
    inner = sgd(net.parameters())
    optimizer = DistributedOptimizer(inner, net.named_parameters(), "device")
    regression.loss(net, 0).backward()
    inner.step()  # whoever calls the wrapped one gets the means too
    assert optimizer.kvstore.stats()["keys"]["0.weight"]["pulls"] == 2  # of its value, then of the mean
    saved = optimizer.state_dict()
    assert torch.equal(saved["state"][0]["momentum_buffer"], optimizer.state[net[0].weight]["momentum_buffer"])
    optimizer.load_state_dict(saved)
    assert optimizer.defaults["lr"] == 0.1
    assert "SGD" in repr(optimizer)
    assert "kvstore='device'" in repr(optimizer)
    with pytest.raises(AttributeError, match="nonsense"):
        _ = optimizer.nonsense


def test_two_networks_that_play_against_each_other(make_job: Any, regression: Any) -> None:
    """Training one computes gradients of the other too, which nobody takes a step with."""

    def play(nets: list[Any], optimizers: list[Any], rank: int | None) -> list[Any]:
        part = slice(None) if rank is None else slice(rank, None, 2)
        for batch in regression.inputs[:10]:
            for turn, optimizer in enumerate(optimizers):
                optimizer.zero_grad()
                made = nets[0](batch[part]) * torch.ones(5)
                loss = nets[1](made).mean()
                (loss if turn else -loss).backward()
                optimizer.step()
        return nets

    def train(store: Any) -> Any:
        nets = [regression.model(seed) for seed in (0, 1)]
        optimizers = [DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), store) for net in nets]
        return play(nets, optimizers, store.rank)

    alone = [regression.model(seed) for seed in (0, 1)]
    expected = play(alone, [sgd(net.parameters()) for net in alone], None)
    for found, wanted in zip(zip(*make_job(2, 2).parallel(train), strict=True), expected, strict=True):
        regression.check(list(found), wanted)


def test_the_latest_optimizer_has_the_gradients(regression: Any) -> None:
    net = regression.model()
    old, new = (DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), "device") for _ in range(2))
    regression.loss(net, 0).backward()
    with pytest.raises(
        ConfigError, match=r"newer DistributedOptimizer has taken over parameter '0\.weight': step that one"
    ):
        old.step()
    new.step()
    assert [optimizer.kvstore.stats()["keys"]["0.bias"]["pushes"] for optimizer in (old, new)] == [0, 1]


def test_frozen_layers_start_with_the_values_of_rank_0(make_job: Any, regression: Any) -> None:
    """Frozen by `requires_grad`, or because the optimizer does not have them."""

    def train(store: Any) -> Any:
        nets = [regression.model(seed=store.rank), regression.model(seed=store.rank)]
        nets[0][0].requires_grad_(False)
        DistributedOptimizer(sgd(nets[0].parameters()), nets[0].named_parameters(), store)
        DistributedOptimizer(sgd(nets[1][2].parameters()), nets[1].named_parameters(), store)
        return nets

    for net in [net for nets in make_job(2, 1).parallel(train) for net in nets]:
        regression.check([net], regression.model(seed=0), 0.0)


def test_a_layer_frozen_on_one_rank_alone_stays_identical_on_all(make_job: Any, regression: Any) -> None:
    def train(store: Any) -> Any:
        net = regression.model()
        optimizer = DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), store)
        for batch in range(4):
            net[0].requires_grad_(batch < 2 or store.rank == 0)
            optimizer.zero_grad()
            regression.loss(net, batch, store.rank).backward()
            optimizer.step()
        return net

    nets = make_job(2, 1).parallel(train)
    regression.check(nets, nets[0])


def test_layers_are_unfrozen_by_wrapping_the_optimizer_again(make_job: Any, regression: Any) -> None:
    def steps(net: Any, inner: Any, wrap: Any, rank: int | None) -> Any:
        net[0].requires_grad_(False)
        optimizer = wrap(inner)
        for batch in range(20):
            if batch in (5, 10):
                net[0].requires_grad_(batch == 5)
            if batch == 5 and rank is not None:
                regression.loss(net, batch, rank).backward()
                with pytest.raises(
                    ConfigError, match=r"'0\.weight' did not require a gradient .* create a new Distributed"
                ):
                    optimizer.step()
                optimizer = wrap(inner)
            optimizer.zero_grad()
            regression.loss(net, batch, rank).backward()
            optimizer.step()
        return net

    def train(store: Any) -> Any:
        net = regression.model(store.rank)
        names = list(net.named_parameters())
        return steps(
            net, sgd(net.parameters()), lambda optimizer: DistributedOptimizer(optimizer, names, store), store.rank
        )

    alone = regression.model()
    regression.check(
        make_job(2, 1).parallel(train), steps(alone, sgd(alone.parameters()), lambda optimizer: optimizer, None)
    )


def test_bad_arguments_are_named(make_job: Any, regression: Any) -> None:
    net = regression.model()
    wrong: list[tuple[type[Exception], str, Any]] = [
        (ParameterError, "optimizer: got str", ("sgd",)),
        (ParameterError, "params: got 5, expected a module", (sgd(net.parameters()), 5)),
        (ParameterError, "scaler: got 2.0", (sgd(net.parameters()), None, "device", None, 1, 2.0)),
        (ParameterError, "optimizer: got DistributedOptimizer",
         (DistributedOptimizer(sgd(net.parameters()), None, "device"),)),
        (ParameterError, "kvstore: got 3", (sgd(net.parameters()), None, 3)),
        (ParameterError, "no name for the optimizer's parameter.0, of shape \\(16, 5\\)",
         (sgd(net.parameters()), list(net.named_parameters())[1:], "device")),
        (ParameterError, "w: got a name that occurs twice",
         (sgd(net.parameters()), [("w", parameter) for parameter in net.parameters()], "device")),
        (ParameterError, "backward_passes_per_step: got 0", (sgd(net.parameters()), None, "device", None, 0)),
        (ParameterError, "threshold", (sgd(net.parameters()), None, "device", {"type": "2bit", "threshold": -1})),
        (ConfigError, "'dist_async' store applies each push immediately",
         (sgd(net.parameters()), None, make_job(1, 1, "dist_async").stores[0])),
    ]  # fmt: skip
    for kind, text, arguments in wrong:
        with pytest.raises(kind, match=text):
            DistributedOptimizer(*arguments)
