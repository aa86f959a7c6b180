"""BatchNorm's statistics are pooled over the ranks in every step."""

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch")

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402

pytestmark = pytest.mark.slow


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.01)


BINDINGS = {
    "module": lambda model, store: DistributedOptimizer(sgd(model), model, store, "2bit"),
    "generator": lambda model, store: DistributedOptimizer(sgd(model), model.named_parameters(), store),
    "Trainer of a generator": lambda model, store: Trainer(model.parameters(), sgd(model), kvstore=store),
    "registered": lambda model, store: registered(model, DistributedOptimizer(sgd(model), kvstore=store)),
    "registered with a Trainer": lambda model, store: registered(model, WITHOUT_MODEL["Trainer"](model, store)),
    "Trainer": lambda model, store: Trainer(model, sgd(model), kvstore=store),
    "store optimizer": lambda model, store: Trainer(model, "sgd", kvstore=store, detect_edits=False),
}
WITHOUT_MODEL = {
    "optimizer": lambda model, store: DistributedOptimizer(sgd(model), kvstore=store),
    "named_parameters": lambda model, store: DistributedOptimizer(sgd(model), dict(model.named_parameters()), store),
    "Trainer": lambda model, store: Trainer(list(model.parameters()), sgd(model), kvstore=store),
    "store optimizer": lambda model, store: Trainer(list(model.parameters()), "sgd", kvstore=store),
}


def registered(model, binding):
    binding.register_state(model)
    return binding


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


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize(
    "binding", ["Trainer", "Trainer of a generator", "store optimizer", "registered with a Trainer"]
)
def test_a_trainer_resumes_with_exactly_the_statistics_of_its_checkpoint(make_job, tmp_path, binding, workers):
    def train(store):
        model = network()
        for weight in model.parameters():
            torch.nn.init.ones_(weight)
        trainer = BINDINGS[binding](model, store)
        first_round = store.round

        while store.round < 7:
            model.zero_grad()
            model(batch(store.round, store.rank)).square().mean().backward()
            trainer.step()
            wait_for_snapshot(store)
        return first_round, [buffer.tolist() for buffer in model.buffers()]

    (_, uninterrupted), *_ = make_job(workers, checkpoint_dir=str(tmp_path), checkpoint_every=4).parallel(train)
    resumed = make_job(workers, resume=resume_text(latest_whole(tmp_path))).parallel(train)
    assert resumed == [(4, uninterrupted)] * workers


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


@pytest.mark.parametrize("affine", [True, False])
@pytest.mark.parametrize("binding", WITHOUT_MODEL)
def test_statistics_that_the_binding_cannot_reach_are_refused(make_job, binding, affine):
    def train(store):
        model = network(affine=affine)
        with pytest.raises(ConfigError, match=r"buffers of a BatchNorm1d.*pass the model"):
            trained_buffers(model, WITHOUT_MODEL[binding](model, store), store.rank)
        return model[0].num_batches_tracked.item()

    assert make_job(2).parallel(train) == [1, 1]


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # PyTorch reads it after a graph break.
@pytest.mark.parametrize("has_statistics", [False, True])
def test_compiled_code_is_refused_only_with_statistics(make_job, tmp_path, has_statistics):
    def train(store):
        model = network(track_running_stats=has_statistics)
        optimizer = WITHOUT_MODEL["named_parameters"](model, store)
        loss = torch.compile(lambda inputs: model(inputs).sum(), backend="eager", fullgraph=not has_statistics)
        loss(batch(0, 0)).backward()
        optimizer.step()

    (error,) = make_job(1, checkpoint_dir=str(tmp_path)).errors(train)
    assert ("pass the model" in str(error)) if has_statistics else (error is None)


@pytest.mark.parametrize("binding", WITHOUT_MODEL)
def test_statistics_need_no_model_until_they_change(make_job, binding):
    def train(store):
        model = network().eval()
        stepper = WITHOUT_MODEL[binding](model, store)
        network()(batch(0, 0))  # Another model's statistics do not matter.
        assert trained_buffers(model, stepper, store.rank).tolist() == [0, 0, 1, 1, 0]
        with pytest.raises(ConfigError, match="pass the model"):
            trained_buffers(model.train(), stepper, store.rank)

    make_job(2).parallel(train)


@pytest.mark.parametrize("has_checkpoints", [False, True])
@pytest.mark.parametrize("increment", [0, 1])
def test_another_buffer_needs_the_model_only_if_checkpoints_would_lose_its_changes(
    make_job, tmp_path, increment, has_checkpoints
):
    def count(model, inputs):
        model.calls.data += increment

    def train(store):
        model = torch.nn.Linear(2, 1)
        model.register_buffer("calls", torch.zeros(1))
        model.register_forward_pre_hook(count)
        return trained_buffers(model, WITHOUT_MODEL["named_parameters"](model, store), store.rank).item()

    job = make_job(2, **({"checkpoint_dir": str(tmp_path)} if has_checkpoints else {}))
    if increment and has_checkpoints:
        assert all("buffers of a Linear" in str(error) for error in job.errors(train))
    else:
        assert job.parallel(train) == [4 * increment] * 2
