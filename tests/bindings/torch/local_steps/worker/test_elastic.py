"""PyTorch in a job with `--max-workers`: resuming with other workers, and what such a job refuses."""

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ConfigError
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer, ElasticSampler, LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture
def elastic(make_job):
    return lambda workers, **settings: make_job(3, 1, max_workers=3, initial_workers=workers, min_workers=1, **settings)


def train(store, until):
    """Return the step that it began at, Adam's step count then, the schedule's last step, and the final weights."""
    model = torch.nn.Linear(4, 3)
    optimizer = torch.optim.Adam(model.parameters())
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    local = LocalSteps(model, 4, store, compression_params=None, optimizer=optimizer)
    local.register_state(optimizer, schedule)
    began = local.steps, int(optimizer.state[model.bias].get("step", 0))
    while local.steps < until:
        optimizer.zero_grad()
        model(torch.full((2, 4), 1.0 + store.rank)).square().sum().backward()
        optimizer.step()
        schedule.step()
        local.step()
        wait_for_snapshot(store)
    local.finish()
    return *began, schedule.last_epoch, model.weight.tolist()


@pytest.mark.parametrize("has_files", [True, False])
def test_resumed_worker_without_a_file_borrows_or_restarts_its_optimizer(elastic, tmp_path, caplog, has_files):
    settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 2}
    elastic(1, **settings).parallel(lambda store: train(store, 12))
    for file in () if has_files else tmp_path.glob("*.worker-*"):
        file.unlink()
    resumed = elastic(2, resume=resume_text(latest_whole(tmp_path)), **settings)
    first, second = resumed.parallel(lambda store: train(store, 16))
    assert first == second and second[:3] == (8, 8 * has_files, 16)
    outcome = "loads the state of Adam from worker 0's" if has_files else "starts without the state of Adam"
    assert f"worker 1 joins the training, and {outcome}" in caplog.text


def test_model_that_only_the_workers_hold_is_refused(elastic):
    model, (store,) = torch.nn.Linear(4, 3), elastic(1).stores
    with pytest.raises(ConfigError, match="use LocalSteps, or launch without --max-workers"):
        DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model.named_parameters(), store)


def test_num_workers_counts_slots(elastic):
    job = elastic(2)
    job.parallel(lambda store: train(store, 4))
    assert [(store.num_workers, store.workers) for store in 2 * job.stores] == [(3, (0, 1))] * 4


def five_steps(store, read, has_sampler=False):
    local = LocalSteps(torch.nn.Linear(4, 3), 2, store, optimizer=())
    read(local)
    indices = iter(ElasticSampler(range(100), local, samples_per_step=1) if has_sampler else range(100))
    for _ in range(5):
        next(indices)
        local.step()
    return local.steps


@pytest.mark.parametrize("read", [lambda local: local.num_replicas, lambda local: local.kvstore.num_workers])
def test_a_script_that_may_shard_over_vacant_slots_is_refused(elastic, read):
    def work(store):
        with pytest.raises(ConfigError, match=r"vacant slots.*share_data.*len\(kv.workers\).*kv.num_slots"):
            five_steps(store, read)

    elastic(2).parallel(work)


@pytest.mark.parametrize(
    ("workers", "name", "has_sampler"), [(2, "num_slots", False), (2, "num_replicas", True), (3, "num_replicas", False)]
)
def test_other_scripts_train_without_a_warning(elastic, caplog, workers, name, has_sampler):
    steps = elastic(workers).parallel(lambda store: five_steps(store, lambda local: getattr(local, name), has_sampler))
    assert steps == [5] * workers
    assert not [record for record in caplog.records if record.levelname == "WARNING"]
