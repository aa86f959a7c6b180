"""A job's checkpoints hold all that a binding was given, and a scheduler that they would lack is refused."""

from functools import partial

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ConfigError
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch")

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402

pytestmark = pytest.mark.slow


def network():
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1))
    for weight in model.parameters():
        torch.nn.init.ones_(weight)
    return model


@pytest.mark.parametrize("workers", [1, 2])
def test_buffers_and_a_computed_rate_resume_exactly_without_register_state(make_job, tmp_path, workers):
    def train(store):
        model = network()
        optimizer = DistributedOptimizer(torch.optim.Adam(model.parameters(), 0.1), model, store)
        (group,) = optimizer.param_groups
        group["initial_lr"] = 0.1
        first_round = store.round

        while store.round < 7:
            group["lr"] = group["initial_lr"] / (1 + store.round)
            generator = torch.Generator().manual_seed(10 * store.round + store.rank)
            optimizer.zero_grad()
            model(torch.randn(8, 2, generator=generator)).square().mean().backward()
            optimizer.step()
            wait_for_snapshot(store)
        return first_round, [tensor.tolist() for tensor in model.state_dict().values()]

    (_, uninterrupted), *_ = make_job(workers, checkpoint_dir=str(tmp_path), checkpoint_every=4).parallel(train)
    resumed = make_job(workers, resume=resume_text(latest_whole(tmp_path))).parallel(train)
    assert resumed == [(4, uninterrupted)] * workers


class ScriptState:
    """A script's own object, whose state includes that of a scheduler."""

    def __init__(self, scheduler):
        self.state_dict = lambda: {"parts": [scheduler.state_dict()]}


@pytest.mark.parametrize("scheduled", ["wrapper", "inner", "Trainer"])
@pytest.mark.parametrize("kind", ["StepLR", "ReduceLROnPlateau"])
def test_the_first_step_refuses_a_scheduler_until_it_is_registered(make_job, tmp_path, scheduled, kind):
    create = partial(getattr(torch.optim.lr_scheduler, kind), **{"step_size": 1} if kind == "StepLR" else {})

    def train(store):
        model = network()
        inner = torch.optim.SGD(model.parameters(), 0.1)
        is_trainer = scheduled == "Trainer"
        binding = Trainer(model, inner, kvstore=store) if is_trainer else DistributedOptimizer(inner, model, store)
        scheduler = create(binding if scheduled == "wrapper" else inner)
        binding.register_state(torch.optim.lr_scheduler.StepLR(torch.optim.SGD([torch.ones(1)]), 1))

        model(torch.eye(2)).sum().backward()
        with pytest.raises(ConfigError, match=r"call register_state\(scheduler\)"):
            binding.step()
        assert model[1].bias.item() == 1

        binding.register_state(ScriptState(scheduler) if scheduled == "inner" else scheduler)
        binding.step()
        return model[1].bias.item()

    assert make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=1000).parallel(train) == pytest.approx([0.8] * 2)
