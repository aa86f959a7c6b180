"""BatchNorm's statistics are pooled over the ranks in every step."""

import pytest

torch = pytest.importorskip("torch")

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402

pytestmark = pytest.mark.slow


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.01)


BINDINGS = {
    "module": lambda model, store: DistributedOptimizer(sgd(model), model, store, "2bit"),
    "named_parameters": lambda model, store: DistributedOptimizer(sgd(model), model.named_parameters(), store),
    "Trainer": lambda model, store: Trainer(model, sgd(model), kvstore=store),
    "store optimizer": lambda model, store: Trainer(model, "sgd", kvstore=store, detect_edits=False),
}


def network(**options):
    return torch.nn.Sequential(torch.nn.BatchNorm1d(2, **options), torch.nn.Linear(2, 1))


def batch(step, rank):
    """Return samples around 0 for rank 0, and around 10 for rank 1."""
    return torch.randn(500, 2, generator=torch.Generator().manual_seed(2 * step + rank)) + 10 * rank


def trained_buffers(model, stepper, rank):
    for step in range(4):
        model.zero_grad()
        model(batch(step, rank)).square().mean().backward()
        stepper.step()
    return torch.cat([buffer.reshape(-1) for buffer in model.buffers()])


@pytest.mark.parametrize(("binding", "momentum"), [*((name, 0.1) for name in BINDINGS), ("module", None)])
def test_all_ranks_get_the_statistics_of_one_process_with_all_batches(make_job, binding, momentum):
    def train(store):
        model = network(momentum=momentum)
        return trained_buffers(model, BINDINGS[binding](model, store), store.rank)

    alone = network(momentum=momentum)
    for step in range(4):
        alone(torch.cat([batch(step, 0), batch(step, 1)]))

    first, second = make_job(2).parallel(train)
    assert torch.equal(first, second)
    torch.testing.assert_close(first, torch.cat([buffer.reshape(-1) for buffer in alone.buffers()]), rtol=2e-3, atol=0)


def test_an_excluded_layer_keeps_its_own_statistics(make_job):
    def train(store):
        model = network(momentum=None)
        return trained_buffers(model, DistributedOptimizer(sgd(model), model, store, exclude=model[0]), store.rank)[0]

    assert make_job(2).parallel(train) == pytest.approx([0, 10], abs=0.1)


def test_a_layer_in_evaluation_mode_keeps_its_exact_statistics(make_job):
    def train(store):
        model = network().eval()
        model[0].running_mean.fill_(0.1)
        return trained_buffers(model, DistributedOptimizer(sgd(model), model, store), store.rank).tolist()

    assert make_job(3).parallel(train) == [torch.tensor([0.1, 0.1, 1, 1, 0]).tolist()] * 3


def test_statistics_that_the_optimizer_cannot_reach_are_refused(make_job):
    def train(store):
        model = network()
        optimizer = DistributedOptimizer(sgd(model), kvstore=store)
        with pytest.raises(ConfigError, match=r"BatchNorm1d layer.*pass the model"):
            model(batch(0, store.rank))

        # Registering the model makes it known, and other normalization layers need no model.
        optimizer.register_state(model)
        other = torch.nn.LayerNorm(2)
        other_optimizer = DistributedOptimizer(sgd(other), kvstore=store)
        other(batch(0, store.rank)).sum().backward()
        other_optimizer.step()
        return trained_buffers(model, optimizer, store.rank).tolist()

    first, second = make_job(2).parallel(train)
    assert first == second
