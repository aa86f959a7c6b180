"""Layers that are frozen during training: neither the outer momentum nor compression moves them."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402
from tests.bindings.torch.saving.edited import RATE, model  # noqa: E402

pytestmark = pytest.mark.slow

EVERY = 4


class Run:
    def __init__(self, store, dtype=torch.float32, frozen=False, **settings):
        self.net, self.rank, self.dtype = model().to(dtype), store.rank, dtype
        self.net[2].requires_grad_(not frozen)
        self.optimizer = torch.optim.SGD(self.net.parameters(), RATE)
        self.local = LocalSteps(self.net, EVERY, store, optimizer=self.optimizer, **{"outer_momentum": 0.9, **settings})

    def train(self, steps):
        """Return the weights of the layer that the tests freeze, and of the next."""
        for _ in range(steps):
            generator = torch.Generator().manual_seed(self.local.steps + 1000 * self.rank)
            inputs = torch.randn(8, 5, generator=generator).to(self.dtype)
            self.net.zero_grad()
            (self.net(inputs) - inputs.sum(1, keepdim=True).sin()).square().mean().backward()
            self.optimizer.step()
            self.local.step()
        return [torch.nn.utils.parameters_to_vector(self.net[place].parameters()).detach() for place in (2, 3)]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    "settings", [{}, {"compression_params": None}, {"outer_momentum": None}, {"outer_merge": "spectral"}, {"delay": 1}]
)
@pytest.mark.costly
def test_a_layer_frozen_at_the_end_of_a_round_keeps_its_weights(make_job, dtype, settings):
    def train(store):
        run, assigned, set_value = Run(store, dtype, **settings), [], store.set_value
        store.set_value = lambda keys, *args, **options: (assigned.append(keys), set_value(keys, *args, **options))
        run.train(3 * EVERY)
        run.net[2].requires_grad_(False)
        frozen, trained = run.train(settings.get("delay", 0))
        for _ in range(3 * EVERY):
            assert torch.equal(run.train(1)[0], frozen)
        assert not torch.equal(run.train(0)[1], trained)
        return assigned

    assert make_job(2, 1).parallel(train) == [[["2.bias", "2.weight"]], []], "it is sent uncompressed only once"


def test_the_last_shorter_round_does_not_move_it(make_job):
    def train(store):
        run = Run(store)
        frozen, _ = run.train(2 * EVERY)
        run.net[2].requires_grad_(False)
        run.train(1)
        run.local.finish()
        assert torch.equal(run.train(0)[0], frozen)

    make_job(2, 1).parallel(train)


@pytest.mark.parametrize("settings", [{}, {"fragments": 2, "delay": 1}])
@pytest.mark.costly
def test_progress_before_freezing_is_averaged_once(make_job, settings):
    def train(store):
        run = Run(store, **settings)
        for _ in range(2):  # it is unfrozen and frozen again
            run.net[2].requires_grad_(True)
            own, _ = run.train(2 * EVERY - 1)
            run.net[2].requires_grad_(False)
            averaged, _ = run.train(EVERY + 1)
            assert not torch.equal(averaged, own)
            assert torch.equal(run.train(2 * EVERY)[0], averaged)
        return averaged

    assert torch.equal(*make_job(2, 1).parallel(train))


@pytest.mark.parametrize("settings", [{}, {"delay": 2, "fragments": 2}])
def test_a_frozen_layer_that_all_ranks_edit_becomes_that_of_rank_0(make_job, settings, caplog):
    caplog.set_level("INFO", "kvstore")

    def train(store):
        run = Run(store, frozen=True, **settings)
        run.train(1)
        run.net[2].load_state_dict(model(1 + store.rank)[2].state_dict())
        run.train(2 * EVERY)
        return run.net[2].weight

    assert all(torch.equal(weight, model(1)[2].weight) for weight in make_job(2, 1).parallel(train))
    assert caplog.text.count("the workers set '2.weight', or other frozen tensors, to different values") == 1


@pytest.mark.parametrize("editor", [0, 1])
def test_an_edit_of_a_frozen_layer_on_one_rank_is_refused_without_an_agreement(make_job, editor):
    def train(store):
        run = Run(store, frozen=True)
        if store.rank == editor:
            run.net[2].load_state_dict(model(1)[2].state_dict())
        run.train(EVERY)

    errors = make_job(2, 1).errors(train)
    assert errors[1 - editor] is None and isinstance(errors[editor], ConfigError)
    assert f"changed the frozen parameter '2.weight', but worker {1 - editor} did not" in str(errors[editor])


def test_without_sync_frozen_each_rank_starts_with_its_own_frozen_layers(make_job, monkeypatch):
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")

    def start(store):
        net = model(store.rank)
        net[2].requires_grad_(False)
        LocalSteps(net, kvstore=store, sync_frozen=False, optimizer=())
        return net

    _, net = make_job(2, 1).parallel(start)
    assert torch.equal(net[2].weight, model(1)[2].weight) and torch.equal(net[3].weight, model(0)[3].weight)


def test_a_frozen_layer_can_be_edited_again_and_again(make_job):
    def train(store):
        run = Run(store, frozen=True, delay=2)
        for seed in (1, 3):
            run.net[2].load_state_dict(model(seed + store.rank)[2].state_dict())
            run.train(2 * EVERY + 2 * (seed == 1))
            assert torch.equal(run.net[2].weight, model(seed)[2].weight)

    make_job(2, 1).parallel(train)


def test_a_vacant_slot_need_not_edit_the_frozen_layer(make_job):
    def train(store):
        run = Run(store, frozen=True)
        run.net[2].load_state_dict(model(1 + store.rank)[2].state_dict())
        run.train(EVERY)
        assert torch.equal(run.net[2].weight, model(1)[2].weight)

    make_job(3, 1, max_workers=3, initial_workers=2, min_workers=1).parallel(train)


def test_an_edit_is_not_equalized_in_a_round_that_a_worker_misses(make_job):
    punctual, _ = make_job(2).parallel(lambda store: Run(store, frozen=True, round_deadline=0.05))
    punctual.net[2].load_state_dict(model(1)[2].state_dict())
    punctual.train(EVERY)
    assert punctual.local.stats()["rounds"] == 1 and torch.equal(punctual.net[2].weight, model(1)[2].weight)


def test_a_restart_undoes_one_ranks_edit_that_a_round_still_carries(make_job):
    def train(store):
        run = Run(store, frozen=True, delay=2)
        if store.rank == 1:
            run.net[2].load_state_dict(model(1)[2].state_dict())
        run.train(EVERY)
        run.local.restart()
        run.train(2 * EVERY)
        assert torch.equal(run.net[2].weight, model()[2].weight)

    make_job(2).parallel(train)
