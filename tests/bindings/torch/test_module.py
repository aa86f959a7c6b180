"""`Module`: fit, score, predict."""

from __future__ import annotations

import io
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from rich.console import Console

from kvstore.errors import ParameterError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import Module  # noqa: E402

pytestmark = pytest.mark.slow

MSE = torch.nn.functional.mse_loss


def sgd(parameters: Any) -> Any:
    return torch.optim.SGD(parameters, 0.1, momentum=0.9)


@pytest.mark.gate
@pytest.mark.parametrize(("optimizer", "average"), [("torch", False), ("torch", True), ("servers", False)])
def test_fit_gives_the_weights_of_one_process(
    make_job: Any, regression: Any, optimizer: str, average: bool, capfd: Any
) -> None:
    def train(store: Any) -> Any:
        net = regression.model(seed=store.rank)
        rate = "lr" if optimizer == "torch" else "learning_rate"
        rule = torch.optim.SGD if optimizer == "torch" else "sgd"
        module = Module(net, MSE, store, None, rule, {rate: 0.1, "momentum": 0.9})
        part = slice(store.rank, None, 2)
        module.fit([(regression.inputs[i, part], regression.targets[i, part]) for i in range(10)])
        module.fit([(regression.inputs[i, part], regression.targets[i, part]) for i in range(10, 20)])
        return net

    regression.check(make_job(2, 2, average=average).parallel(train), regression.trained_alone(sgd))
    lines = capfd.readouterr().out.splitlines()
    assert len(lines) == 2
    assert all(re.fullmatch(r"epoch 1/1  loss \d\.\d{4}  \d\.\d s", line) for line in lines)


def test_a_second_fit_goes_on_from_weights_loaded_in_between(regression: Any) -> None:
    net, loaded = regression.model(), regression.model(seed=3)
    module = Module(net, MSE, "device", None, "sgd", {"learning_rate": 0.0})
    batches = [(regression.inputs[0], regression.targets[0])]
    module.fit(batches)
    net.load_state_dict(loaded.state_dict())
    module.fit(batches)
    regression.check([net], loaded, 0.0)


def test_batches_of_any_size_and_number_count_as_joined(make_job: Any, regression: Any) -> None:
    """One rank has 5 batches of 6 samples, the other 3 of 2."""

    def train(store: Any) -> Any:
        net = regression.model()
        module = Module(net, MSE, store, None, sgd(net.parameters()))
        part, count = (slice(0, 6), 5) if store.rank == 0 else (slice(6, 8), 3)
        module.fit(((regression.inputs[i, part], regression.targets[i, part]) for i in range(count)), epochs=1)
        return net

    alone = regression.model()
    optimizer = sgd(alone.parameters())
    for batch in range(5):
        part = slice(0, 8 if batch < 3 else 6)
        optimizer.zero_grad()
        MSE(alone(regression.inputs[batch, part]), regression.targets[batch, part]).backward()
        optimizer.step()
    regression.check(make_job(2, 1).parallel(train), alone)


def test_score_and_predict_leave_the_network_as_it_is() -> None:
    net = torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.Linear(2, 2, bias=False))
    net[1].weight.data = torch.eye(2)
    module = Module(net, torch.nn.CrossEntropyLoss(), "device")
    images, labels = torch.tensor([[2.0, 1.0], [1.0, 3.0], [5.0, 4.0]]), torch.tensor([0, 1, 1])
    batches = [(images[:2], labels[:2]), (images[2:], labels[2:])]
    assert module.score(batches) == pytest.approx(2 / 3)
    assert module.score(batches, module.loss) == pytest.approx(float(module.loss(images, labels)), rel=1e-5)
    assert module.score([(images, torch.eye(3)[:, :2])]) == pytest.approx(
        float(module.loss(images, torch.eye(3)[:, :2])), rel=1e-5
    )
    assert torch.equal(module.predict(batches), images)
    assert torch.equal(module.predict(images), images)
    assert torch.equal(module.predict([images[:1], images[1:]]), images)
    assert net.training
    assert net[1].weight.grad is None
    with pytest.raises(ParameterError, match=r"loader: got a batch of \(Tensor\), expected batches of tensors"):
        module.fit([images])


def test_bad_arguments_are_named() -> None:
    net = torch.nn.Linear(2, 2)
    wrong: list[tuple[Any, Any, str]] = [("net", MSE, "got str, function"), (net, "mse", "got Linear, str")]
    for model, loss, text in wrong:
        with pytest.raises(ParameterError, match=text):
            Module(model, loss, "device")
    with pytest.raises(ParameterError, match="epochs: got 0, expected an integer >= 1"):
        Module(net, MSE, "device").fit([], 0)


def test_fit_tells_the_sampler_each_epoch_and_scores(capsys: Any) -> None:
    class Sampler:
        def __init__(self) -> None:
            self.epochs: list[int] = []

        def __iter__(self) -> Iterator[int]:
            return iter(range(4))

        def __len__(self) -> int:
            return 4

        def set_epoch(self, epoch: int) -> None:
            self.epochs.append(epoch)

    sampler = Sampler()
    data = torch.utils.data.TensorDataset(torch.eye(4), torch.arange(4))
    loader = torch.utils.data.DataLoader(data, batch_size=2, sampler=sampler)
    module = Module(torch.nn.Linear(4, 4), torch.nn.CrossEntropyLoss(), "device", None, torch.optim.Adam, {"lr": 0.5})
    module.fit(loader, 10, validation=loader)
    module.fit(loader, 1)
    assert sampler.epochs == list(range(11))
    lines = capsys.readouterr().out.splitlines()
    assert "epoch 10/10  loss 0.0" in lines[9]
    assert "score 1.0000" in lines[9]
    assert "score" not in lines[10]


@pytest.fixture
def shown(regression: Any, monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """What a fit of two epochs with three steps prints."""

    def fit(terminal: bool) -> str:
        file = io.StringIO()
        console = partial(Console, file=file, force_terminal=terminal, width=100, legacy_windows=False)
        monkeypatch.setattr("rich.console.Console", console)
        batches = [(regression.inputs[i], regression.targets[i]) for i in range(3)]
        Module(regression.model(), MSE, "device").fit(batches, 2, validation=batches)
        return file.getvalue()

    return fit


SEEDED = """
import random, torch
torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()  # PyTorch imports more of itself here
random.seed(0)
from kvstore.bindings.torch import Module
from kvstore.runtime.transfer import Transfer, TransferDisplay
assert random.getstate() == random.Random(0).getstate(), "the import"
TransferDisplay("bar").show(Transfer("the download", 0.0, 0.5), "worker 1", 60.0)
assert random.getstate() == random.Random(0).getstate(), "a transfer's bar"
Module(torch.nn.Linear(1, 1), torch.nn.MSELoss(), "device").fit([(torch.ones(1, 1), torch.ones(1, 1))], 1)
assert random.getstate() == random.Random(0).getstate(), "fit"
"""


@pytest.mark.slow
def test_the_import_and_the_progress_bars_draw_no_random_numbers() -> None:
    done = subprocess.run([sys.executable, "-c", SEEDED], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0 and "50%" in done.stderr, done.stderr


def test_plain_lines(shown: Callable[..., str]) -> None:
    lines = shown(terminal=False).splitlines()
    assert len(lines) == 2
    assert re.fullmatch(r"epoch 1/2  loss \d\.\d{4}  score \d\.\d{4}  \d\.\d s", lines[0])


def test_a_bar_with_the_loss_in_a_terminal(shown: Callable[..., str]) -> None:
    text = shown(terminal=True)
    assert re.search(r"epoch 2/2: loss \d\.\d{4}", text)
    assert "3/3" in text


@pytest.mark.parametrize("terminal", [False, True])
def test_other_ranks_are_quiet(terminal: bool, shown: Callable[..., str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.local.store.LocalStore.rank", 1)
    assert shown(terminal) == ""


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, "sgd"])
def test_fit_ends_with_one_model_whose_statistics_are_pooled(make_job: Any, optimizer: Any) -> None:
    """Rank 0 has two samples with mean 1 and variance 2, rank 1 has six with mean 5 and variance 1.2.

    The mean of these variances is 1.4, and the spread of the means adds 3.
    """

    def train(store: Any) -> Any:
        net = torch.nn.Sequential(torch.nn.BatchNorm1d(1, momentum=1.0), torch.nn.Linear(1, 1))
        net.register_buffer("count", torch.tensor(0))
        net.register_buffer("cache", torch.tensor(0), persistent=False)
        module = Module(net, MSE, store, {"type": "2bit", "threshold": 0.5}, optimizer)
        net.count += 7 + store.rank
        net.cache += store.rank
        inputs = torch.tensor([[0.0], [2.0]] if store.rank == 0 else [[4.0], [6.0]] * 3)
        module.fit([(inputs, inputs)], epochs=2)
        return net

    first, second = make_job(2).parallel(train)
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)
    assert (second[0].running_mean.item(), second[0].running_var.item()) == pytest.approx((4.0, 4.4))
    assert (second.count, second.cache) == (7, 1)


def test_its_trainer_takes_the_keywords_of_gluon(tmp_path: Any) -> None:
    trainer = Module(torch.nn.Linear(2, 2), MSE, "device").trainer
    trainer.set_learning_rate(lr=0.25)
    trainer.save_states(fname=tmp_path / "states")
    trainer.set_learning_rate(learning_rate=0.5)
    trainer.load_states(fname=tmp_path / "states")
    assert trainer.learning_rate == 0.25


def test_the_others_end_with_one_model_after_worker_0_is_lost(make_job: Any) -> None:
    def train(store: Any) -> Any:
        def batches() -> Iterator[Any]:
            inputs = torch.tensor([[0.0], [2.0]]) + store.rank
            yield inputs, inputs
            if store.rank == 0:
                raise MemoryError
            yield inputs, inputs

        net = torch.nn.Sequential(torch.nn.BatchNorm1d(1, momentum=1.0), torch.nn.Linear(1, 1))
        with suppress(MemoryError), store:
            Module(net, MSE, store, hierarchical=False).fit(batches())
        return net

    _, second, third = make_job(3, min_workers=1).parallel(train)
    torch.testing.assert_close(second.state_dict(), third.state_dict(), rtol=0, atol=0)
    assert third[0].running_mean.item() == 2.5
