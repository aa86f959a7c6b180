"""`DistributedOptimizer` where a gradient holds NaN or infinity: all ranks leave out the same step."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.errors import NonFiniteError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.slow


def sgd(parameters: Any) -> Any:
    return torch.optim.SGD(parameters, 0.1, momentum=0.9)


@pytest.mark.parametrize("compression", [None, {"type": "2bit", "threshold": 0.01}])
def test_infinity_on_one_rank_lets_a_grad_scaler_skip_the_step_on_all(
    make_job: Any, regression: Any, compression: dict[str, Any] | None
) -> None:
    def train(store: Any) -> Any:
        net = regression.model()
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=5)
        used_scaler = None if compression is None else scaler
        optimizer = DistributedOptimizer(
            sgd(net.parameters()), net.named_parameters(), store, compression, 1, used_scaler
        )
        scales = []
        for batch in range(10):
            optimizer.zero_grad()
            loss = regression.loss(net, batch, store.rank)
            scaler.scale(loss * float("inf") if (batch, store.rank) == (3, 1) else loss).backward()
            if batch == 5:  # as PyTorch's documentation clips
                scaler.unscale_(optimizer)
                torch.nn.utils.clip_grad_norm_(net.parameters(), 1e9)
            scaler.step(optimizer)
            scaler.update()
            scales.append(scaler.get_scale())
        return net, scales

    (first, scales), (second, others) = make_job(2, 2).parallel(train)
    assert scales == others == [1024] * 3 + [512] * 5 + [1024] * 2
    regression.check([first, second], first)
    if compression is None:
        alone = regression.model()
        optimizer = sgd(alone.parameters())
        for batch in (0, 1, 2, 4, 5, 6, 7, 8, 9):
            optimizer.zero_grad()
            regression.loss(alone, batch).backward()
            optimizer.step()
        regression.check([first], alone)


def test_all_ranks_leave_out_the_step_of_a_refused_gradient(make_job: Any, regression: Any) -> None:
    """Each hears of it in `step`, and all go on with the next one."""

    def train(store: Any) -> Any:
        net = regression.model()
        optimizer = DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), store, {"type": "fp16"})
        errors = []
        for batch in range(5):
            optimizer.zero_grad()
            loss = regression.loss(net, batch, store.rank)
            (loss * float("nan") if (batch, store.rank) == (2, 1) else loss).backward()
            try:
                optimizer.step()
            except NonFiniteError as error:
                errors.append((batch, str(error)))
        return net, errors

    (first, seen), (second, refused) = make_job(2, 2).parallel(train)
    for ((batch, text),) in (seen, refused):
        assert batch == 2
        assert "rank 1: " in text
        assert "DistributedOptimizer(..., scaler=scaler)" in text
    alone = regression.model()
    optimizer = sgd(alone.parameters())
    for batch in (0, 1, 3, 4):
        optimizer.zero_grad()
        regression.loss(alone, batch).backward()
        optimizer.step()
    regression.check([first, second], alone, 1e-3)


def test_one_process_goes_on_after_a_refused_gradient(regression: Any) -> None:
    """Nobody else has made that step, or not."""
    net = regression.model()
    two_bit = {"type": "2bit", "threshold": 0.01}
    optimizer = DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), "device", two_bit)
    refused = []
    for batch in range(5):
        optimizer.zero_grad()
        loss = regression.loss(net, batch)
        (loss * float("nan") if batch == 2 else loss).backward()
        try:
            optimizer.step()
        except NonFiniteError:
            refused.append(batch)
    assert refused == [2]
