"""Changing a gradient that is in flight raises an error. Their other cases are in test_optimizer.py."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from kvstore.errors import ConfigError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.utils.checkpoint import checkpoint  # noqa: E402

from kvstore.bindings.torch import DistributedOptimizer  # noqa: E402
from kvstore.bindings.torch.optimizer.exchange import MIN_FUSED_ELEMENTS  # noqa: E402

pytestmark = pytest.mark.slow


def sgd(parameters: Any) -> Any:
    return torch.optim.SGD(parameters, 0.1, momentum=0.9)


def test_a_gradient_that_a_hook_changes_in_flight_is_an_error(regression: Any) -> None:
    """The mean would take the place of what was clipped, or not, by chance."""
    net = regression.model()
    optimizer = DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), "device")
    before = net[0].weight.detach().clone()
    net[2].bias.register_post_accumulate_grad_hook(lambda weight: weight.grad.clamp_(-1e-6, 1e-6) is None or None)
    regression.loss(net, 0).backward()
    with pytest.raises(ConfigError, match=r"'2\.bias' was modified before it was averaged"):
        optimizer.step()
    with pytest.raises(ConfigError, match=r"call synchronize\(\) first"), optimizer.skip_synchronize():
        optimizer.step()
    assert torch.equal(net[0].weight, before)


def test_a_layer_that_is_used_in_two_reentrant_checkpoints_needs_two_passes() -> None:
    def backward(passes: int) -> Any:
        layer = torch.nn.Linear(1, 1, bias=False)
        optimizer = DistributedOptimizer(sgd(layer.parameters()), layer, "device", None, passes)
        inputs = torch.ones(1, requires_grad=True)
        sum(checkpoint(layer, inputs, use_reentrant=True) for _ in range(2)).backward()
        optimizer.step()
        return layer.weight.grad.item()

    with pytest.raises(
        ConfigError, match=r"'weight' was computed 2 times.*backward_passes_per_step=2.*reentrant=False"
    ):
        backward(1)
    assert backward(2) == 2


def test_gradients_may_lie_in_one_buffer() -> None:
    net, buffer = torch.nn.Linear(3, 2), torch.zeros(8)
    net.weight.grad, net.bias.grad = buffer[:6].view(2, 3), buffer[6:]
    optimizer = DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), "device")
    net(torch.ones(1, 3)).sum().backward()
    optimizer.step()
    assert buffer.tolist() == [1.0] * 8


def test_gradients_of_another_device_that_come_while_some_are_encoded(
    regression: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Autograd runs a thread per device; here the second one does all of its work while the first is in the store."""
    first, second = (torch.nn.Parameter(torch.ones(size)) for size in (MIN_FUSED_ELEMENTS, 10))
    optimizer = DistributedOptimizer(torch.optim.SGD([first, second], 1.0), None, "device")
    exchange, calls = optimizer.kvstore.pushpull_async, []

    def on_the_other_device() -> None:
        second.grad = torch.ones(10)
        with monkeypatch.context() as patch:  # it belongs to the first thread's backward pass
            patch.setattr("kvstore.bindings.torch.optimizer.exchange.after_backward", lambda _: None)
            optimizer._stepping.exchange._accumulated("parameter.1")

    def encode(key: Any, value: Any, out: Any, priority: int) -> Any:
        calls.append(key)
        if len(calls) == 1:
            other = threading.Thread(target=on_the_other_device)
            other.start()
            other.join()
        return exchange(key, value, out=out, priority=priority)

    monkeypatch.setattr(optimizer.kvstore, "pushpull_async", encode)
    first.sum().backward()
    optimizer.step()
    assert calls == [["parameter.0"], ["parameter.1"]]
    assert not first.any()
    assert not second.any()


@pytest.mark.parametrize(
    ("limit", "batches"),
    [(1000, [1, 3, 12, 16, 16, 12, 3, 1]), (10, [1, 3, 10, 10, 10, 10, 10, 8, 2])],
)
def test_batches_are_small_at_both_ends_of_each_backward_pass(
    limit: int, batches: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sizes count gradients of `MIN_FUSED_ELEMENTS`. A batch waits for at most `limit`, or a quarter of the 64."""
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MAX_FUSED", limit * MIN_FUSED_ELEMENTS)
    weights = [torch.nn.Parameter(torch.zeros(MIN_FUSED_ELEMENTS)) for _ in range(64)]
    optimizer = DistributedOptimizer(torch.optim.SGD(weights, 1.0), None, "device")
    exchange, sizes = optimizer.kvstore.pushpull_async, []

    def counted(key: Any, value: Any, out: Any, priority: int) -> Any:
        sizes.append(len(key))
        return exchange(key, value, out=out, priority=priority)

    monkeypatch.setattr(optimizer.kvstore, "pushpull_async", counted)
    for _ in range(2):
        optimizer.zero_grad()
        sum(weight.sum() for weight in weights).backward()
        optimizer.step()

    assert sizes == batches * 2
    assert all((weight == -2).all() for weight in weights)


@pytest.mark.parametrize("codec", ["auto", "2bit"])
def test_the_size_of_batches_changes_no_bit(codec: str, make_job: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def train(store: Any) -> Any:
        generator = torch.Generator().manual_seed(store.rank)
        weights = [torch.nn.Parameter(torch.zeros(shape)) for shape in [(256, 256), (256,), (16, 64)] * 16]
        optimizer = DistributedOptimizer(sgd(weights), None, store, {"type": codec})
        for _ in range(3):
            optimizer.zero_grad()
            torch.autograd.backward(weights, [torch.randn(weight.shape, generator=generator) for weight in weights])
            optimizer.step()
        return torch.cat([weight.detach().flatten() for weight in weights])

    in_large_batches, _ = make_job(2, 2).parallel(train)
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MAX_FUSED", MIN_FUSED_ELEMENTS)
    in_small_batches, _ = make_job(2, 2).parallel(train)

    assert in_large_batches.any()
    assert torch.equal(in_large_batches, in_small_batches)
