"""A step that ends midway on one rank, by Ctrl-C for example: all ranks go on in step, with the same model."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock, patch

import pytest

from kvstore.errors import ConfigError, KVStoreError, NonFiniteError
from kvstore.runtime.handle import Handle

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer  # noqa: E402
from kvstore.bindings.torch.optimizer import exchange  # noqa: E402

pytestmark = pytest.mark.slow


class Training:
    """`ranks` trains the same model on two ranks; rank 0 runs in the main thread, which is where Ctrl-C arrives."""

    def __init__(self, job: Any, regression: Any) -> None:
        self.passes: int | None = 1
        self.job = job
        self.regression = regression

    def ranks(self, interrupted: Callable[[Any, Any], None], batch: int = 1) -> list[Any]:
        """`interrupted(net, optimizer)` stands for this batch of rank 0. Returns both models and rank 1's errors."""
        errors: list[KVStoreError] = []

        def train(store: Any) -> Any:
            net = self.regression.model()
            sgd = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
            optimizer = DistributedOptimizer(sgd, net.named_parameters(), store, None, self.passes)
            for step in range(4):
                optimizer.zero_grad()
                if store.rank == 0 and step == batch:
                    with pytest.raises(KeyboardInterrupt):
                        interrupted(net, optimizer)
                    continue
                self.regression.loss(net, step, store.rank).backward()
                try:
                    optimizer.step()
                except KVStoreError as error:
                    errors.append(error)
            return net

        with ThreadPoolExecutor(1) as pool:
            other = pool.submit(train, self.job.stores[1])
            return [train(self.job.stores[0]), other.result(), errors]


@pytest.fixture
def training(make_job: Any, regression: Any, monkeypatch: pytest.MonkeyPatch) -> Training:
    monkeypatch.setattr(
        "kvstore.bindings.torch.optimizer.exchange.MIN_FUSED_ELEMENTS", 1
    )  # each gradient leaves at once
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MAX_FUSED", 1)
    return Training(make_job(2, 1), regression)


def test_ctrl_c_between_two_gradients_aborts_the_step_on_all_ranks(training: Training) -> None:
    """The other ranks went on with zeros in place of what lacked, and this one without the step."""

    def interrupted(net: Any, optimizer: Any) -> None:
        def interrupt(gradient: Any) -> None:
            signal.raise_signal(signal.SIGINT)

        hook = net[0].bias.register_hook(interrupt)
        try:
            training.regression.loss(net, 1, 0).backward()
        finally:
            hook.remove()

    first, second, errors = training.ranks(interrupted)
    training.regression.check([first], second, 0.0)
    assert [(error.rank, error.round) for error in errors] == [(0, 2)]
    assert "rank 0 computed gradients, but did not call step" in str(errors[0])


def test_ctrl_c_after_the_last_gradient(training: Training, caplog: pytest.LogCaptureFixture) -> None:
    """Where it is raised if the gradients are computed on a GPU: the others made that step, this rank did not."""
    caplog.set_level("INFO", "kvstore")

    def interrupted(net: Any, optimizer: Any) -> None:
        training.regression.loss(net, 1, 0).backward()
        signal.raise_signal(signal.SIGINT)

    first, second, errors = training.ranks(interrupted)
    training.regression.check([first], second, 0.0)
    assert not errors
    assert "rank 0 did not call step after its last backward pass, but other ranks did" in caplog.text


def test_ctrl_c_while_a_gradient_is_pushed(training: Training, monkeypatch: pytest.MonkeyPatch) -> None:
    """'backward was interrupted', said every later zero_grad, and the other rank waited until its timeout."""

    def interrupted(net: Any, optimizer: Any) -> None:
        push = optimizer.kvstore._calls.feed

        def feed(*args: Any) -> None:
            monkeypatch.setattr(optimizer.kvstore._calls, "feed", push)
            signal.raise_signal(signal.SIGINT)
            push(*args)

        monkeypatch.setattr(optimizer.kvstore._calls, "feed", feed)
        training.regression.loss(net, 1, 0).backward()

    first, second, errors = training.ranks(interrupted)
    training.regression.check([first], second, 0.0)
    assert [(error.rank, error.round) for error in errors] == [(0, 2)]


@pytest.mark.parametrize("passes", [1, None], ids=["in backward", "in step"])
def test_ctrl_c_while_a_rank_waits_for_the_others(
    training: Training, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, passes: int | None
) -> None:
    """They make that step. This rank makes up for it if it had called `step`; else all take rank 0's state."""
    caplog.set_level("INFO", "kvstore")
    training.passes, wait = passes, Handle.wait

    def interrupt(handle: Handle, timeout: float | None = None) -> Any:
        if threading.current_thread() is threading.main_thread() and timeout is None:  # the other rank is a thread
            monkeypatch.setattr(Handle, "wait", wait)
            raise KeyboardInterrupt
        return wait(handle, timeout)

    def interrupted(net: Any, optimizer: Any) -> None:
        monkeypatch.setattr(Handle, "wait", interrupt)
        training.regression.loss(net, 1, 0).backward()
        optimizer.step()

    first, second, errors = training.ranks(interrupted)
    assert not errors
    training.regression.check([first], second, 0.0)
    assert ("rank 0 did not call step" in caplog.text) == (passes == 1)


def test_ranks_stay_identical_if_one_skips_a_step(make_job: Any, regression: Any) -> None:
    """Rank 1 leaves out two steps after backward, without Ctrl-C. Its momentum is repaired too."""

    def train(store: Any) -> Any:
        net = regression.model()
        optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1, momentum=0.9), net, store)
        for batch in range(5):
            optimizer.zero_grad()
            regression.loss(net, batch, store.rank).backward()
            if store.rank == 0 or batch not in (1, 2):
                optimizer.step()
        return net

    first, second = make_job(2, 1).parallel(train)
    regression.check([first], second, 0.0)


def two_weights(store="device", **options):
    weights = torch.nn.ParameterList(torch.zeros(100) for _ in range(2))
    return weights, DistributedOptimizer(torch.optim.SGD(weights, 1.0), weights, store, **options)


def interrupt_after_the_first_gradient(weights):
    hook = weights[0].register_post_accumulate_grad_hook(lambda _: signal.raise_signal(signal.SIGINT))
    with hook, pytest.raises(KeyboardInterrupt):
        weights[0].sum().backward()


def test_an_interrupted_pass_admits_no_new_group_and_is_completed_before_a_closure():
    weights, optimizer = two_weights()
    interrupt_after_the_first_gradient(weights)
    with pytest.raises(ConfigError, match="add_param_group: gradients are being exchanged"):
        optimizer.add_param_group({"params": torch.zeros(1, requires_grad=True)})
    optimizer.wrapped.step(closure=lambda: sum(weights).sum().backward())
    assert [weight[0].item() for weight in weights] == [-2, -1]


def test_zero_grad_reports_that_the_store_failed_in_an_interrupted_pass(monkeypatch):
    monkeypatch.setattr(exchange, "MIN_FUSED_ELEMENTS", 1)
    monkeypatch.setattr(exchange, "MAX_FUSED", 1)
    weights, optimizer = two_weights()
    monkeypatch.setattr(optimizer.kvstore, "pushpull_async", Mock(side_effect=KVStoreError("out of memory")))
    interrupt_after_the_first_gradient(weights)
    with pytest.raises(KVStoreError, match="out of memory"):
        optimizer.zero_grad()


def test_a_step_that_was_interrupted_just_before_it_sent_can_be_repeated(make_job):
    def train(store):
        weights, optimizer = two_weights(store, backward_passes_per_step=None)
        (sum(weights).sum() * (1 + 2 * store.rank)).backward()
        with patch.object(store, "pushpull_async", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
            optimizer.step()
        optimizer.step()
        return [weight[0].item() for weight in weights]

    assert make_job(2).parallel(train) == [[-2, -2]] * 2


def test_ctrl_c_at_the_end_of_backward_does_not_affect_another_optimizer():
    weights, optimizer = two_weights()
    others, other_optimizer = two_weights(optimizer.kvstore)
    with patch.object(exchange, "at_end_of_pass", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        sum(weights).sum().backward()
    optimizer.zero_grad()
    sum(others).sum().backward()
    other_optimizer.step()
    assert (weights[0].grad, others[0][0].item()) == (None, -1)


def test_an_interrupted_step_that_another_rank_aborts_is_skipped(make_job):
    options = {"compression_params": {"type": "fp16"}, "backward_passes_per_step": None}
    (weights, optimizer), (others, other_optimizer) = make_job(2).parallel(lambda store: two_weights(store, **options))
    sum(weights).sum().backward()
    with patch.object(exchange, "_error_of", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        optimizer.step()
    (sum(others).sum() * torch.nan).backward()
    with pytest.raises(NonFiniteError):
        other_optimizer.step()
    optimizer.zero_grad()
    assert not weights[0].any()
