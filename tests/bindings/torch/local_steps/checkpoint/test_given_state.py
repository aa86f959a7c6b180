"""Checkpoints have the optimizers and buffers that `LocalSteps` was given, and an unsaved scheduler is refused."""

import copy
from pathlib import Path

import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, named, resume_text
from kvstore.errors import CheckpointError, ConfigError
from tests.kvstore.conftest import NO_WAITS, wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow


class Run:
    """Trains a model with BatchNorm by two Adams, at a decaying rate. `way` says how the script sets that up."""

    def __init__(self, store, way="nothing", **settings):
        self.store = store
        self.net = torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
        for weight in self.net.parameters():
            weight.data.fill_(0.5)
        # Optimizers of other tensors leave a checkpoint without their state, as gradkv 0.10 wrote it.
        trained = copy.deepcopy(self.net) if way == "unsaved" else self.net
        self.optimizers = first, second = [torch.optim.Adam(layer.parameters(), 0.1) for layer in trained]
        given = {"added": first, "not given": (), "unsaved": ()}.get(way, self.optimizers)
        self.local = LocalSteps(self.net, 2, store, optimizer=given, **settings)
        if way == "added":
            self.local.add_optimizer(second)

        self.scheduler = torch.optim.lr_scheduler.StepLR(first, 1, 0.9) if "scheduler" in way else None
        registered = {"scheduler": [self.scheduler], "scheduler and optimizer": [first, self.scheduler]}
        self.local.register_state(*registered.get(way, ()))

    def train(self, until):
        while (step := self.local.steps) < until:
            if self.scheduler is None:
                group = self.optimizers[0].param_groups[0]
                group.update(initial_lr=0.1, lr=0.1 * 0.9**step)
            self.net.zero_grad()
            self.net((torch.arange(32) * (1 + step + 20 * self.store.rank)).cos().view(8, 4)).square().mean().backward()
            for stepping in filter(None, [*self.optimizers, self.scheduler, self.local]):
                stepping.step()
            wait_for_snapshot(self.store)
        return self

    def values(self):
        return {name: value.tolist() for name, value in self.net.state_dict().items()}


@pytest.mark.parametrize(
    ("way", "settings"),
    [
        ("nothing", {}),
        ("nothing", {"sync_frozen": False}),
        ("added", {}),
        ("not given", {}),
        ("scheduler", {}),
        ("scheduler and optimizer", {}),
    ],
)
def test_a_resumed_job_ends_as_the_undisturbed_one(make_job, tmp_path, caplog, way, settings):
    def work(store):
        run = Run(store, way, **settings)
        return run.local.steps, run.train(9).values()

    undisturbed = make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=3, timings=NO_WAITS).parallel(work)
    caplog.clear()
    resumed = make_job(2, resume=resume_text(latest_whole(tmp_path)), timings=NO_WAITS).parallel(work)
    assert resumed == [(6, values) for _, values in undisturbed]
    assert all(message.startswith("auto_scale ") for message in caplog.messages)


def test_an_optimizer_that_is_also_registered_is_saved_once(make_job):
    def work(store):
        run = Run(store, "scheduler and optimizer").train(1)
        names = store.checkpoints.registry.optimizers()
        return len(names), sum("Adam" in name for name in names), run.local.steps

    assert make_job().parallel(work) == [(2, 1, 1)]


@pytest.mark.parametrize("call", ["save_checkpoint", "kvstore"])
def test_the_scripts_own_checkpoints_have_the_optimizers(make_job, tmp_path, call):
    def save(store):
        run = Run(store).train(3)
        (store.save if call == "kvstore" else run.local.save_checkpoint)(tmp_path / "saved")
        return run.train(7).values()

    def load(store):
        run = Run(store)
        (store.load if call == "kvstore" else run.local.load_checkpoint)(tmp_path / "saved")
        return run.train(7).values()

    assert make_job(2).parallel(save) == make_job(2).parallel(load)


def test_the_stored_entries_of_given_optimizers_load():
    """`save_checkpoint` wrote the files after three steps of a `Run` on the store "device"."""
    run = Run(kvstore.create("device"))
    run.local.load_checkpoint(Path(__file__).with_name("given_optimizers"))
    assert [int(state["step"]) for optimizer in run.optimizers for state in optimizer.state.values()] == [3] * 4


@pytest.mark.parametrize("workers", [1, 2])
def test_files_without_the_optimizers_load(make_job, tmp_path, workers):
    def load(store):
        run = Run(store)
        run.local.load_checkpoint(tmp_path)
        return run.local.steps, len(run.optimizers[0].state)

    make_job().parallel(lambda store: Run(store, "unsaved").train(3).local.save_checkpoint(tmp_path))
    assert make_job(workers).parallel(load) == [(3, 0)] * workers


def test_a_periodic_checkpoint_without_the_optimizers_resumes_only_if_it_is_named(make_job, tmp_path, caplog):
    make_job(checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(lambda store: Run(store, "unsaved").train(9))
    (error,) = make_job(resume=resume_text(latest_whole(tmp_path))).errors(lambda store: Run(store).train(9))
    assert isinstance(error, CheckpointError) and "no state for the optimizer" in str(error)

    job = make_job(resume=named(resume_text(latest_whole(tmp_path))))
    assert job.parallel(lambda store: Run(store).train(9).local.stats()["rounds"]) == [4]
    assert caplog.text.count("optimizer starts without state") == 1


def test_an_unregistered_scheduler_is_refused_in_the_first_step(make_job, tmp_path):
    def work(store):
        run = Run(store, "unregistered scheduler")
        with pytest.raises(ConfigError, match=r"register_state\(scheduler\)"):
            run.train(1)
        return run.local.steps

    assert make_job(2, checkpoint_dir=str(tmp_path)).parallel(work) == [0, 0]


@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_it_is_accepted_if_the_job_never_resumes_from_periodic_checkpoints(make_job, tmp_path, has_checkpoints):
    def work(store):
        return Run(store, "unregistered scheduler", auto_resume=not has_checkpoints).train(3).local.steps

    assert make_job(**{"checkpoint_dir": str(tmp_path)} if has_checkpoints else {}).parallel(work) == [3]
