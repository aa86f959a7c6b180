"""`save_checkpoint` and `load_checkpoint` in jobs whose workers are threads, each with a directory of its own."""

import logging
import shutil
import threading
from pathlib import Path
from unittest.mock import Mock, patch

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import CheckpointError, ClosedError, ConfigError
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps  # noqa: E402
from kvstore.bindings.torch.local_steps.checkpoint import completeness as checkpoint_check  # noqa: E402

pytestmark = pytest.mark.slow

GOLDEN = Path(__file__).with_name("checkpoint_v1")


class Run:
    """A model with buffers, and data that differs by rank. It uses no random generator, which threads would share."""

    def __init__(self, store, width=40, frozen=False, **settings):
        nn = torch.nn
        self.net = nn.Sequential(nn.Linear(30, width, bias=False), nn.BatchNorm1d(width), nn.Linear(width, 1))
        for weight in self.net.parameters():
            weight.data.copy_(torch.arange(weight.numel()).sin().view_as(weight) / 4)
        self.optimizer = torch.optim.Adam(self.net.parameters(), 0.01)
        self.net[0].requires_grad_(not frozen)
        settings = {"sync_every": 4, "compression_params": None} | settings
        self.local = LocalSteps(self.net, kvstore=store, optimizer=self.optimizer, **settings)

    def train(self, until):
        while self.local.steps < until:
            inputs = (torch.arange(240) * (1 + self.local.steps + 20 * self.local.replica)).cos().view(8, 30)
            self.net(inputs).sub(inputs[:, :1]).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.local.step()
        return self

    def values(self):
        return [value.tolist() for value in self.net.state_dict().values()]


@pytest.mark.parametrize(
    "settings",
    [
        {"compression_params": {"type": "auto"}, "outer_momentum": 0.9, "delay": 3, "fragments": 2},
        {"compression_params": {"type": "2bit", "threshold": 0.01}},
        {"compression_params": {"type": "ef21"}},
    ],
)
@pytest.mark.costly
def test_a_new_job_continues_bit_for_bit(make_job, tmp_path, settings):
    def first(store):
        run = Run(store, **settings).train(6)
        run.local.save_checkpoint(tmp_path / f"saved{store.rank}", run.optimizer)
        run.train(13).local.finish()
        return run.values()

    def second(store):
        run = Run(store, **settings)
        run.local.load_checkpoint((tmp_path / f"saved{store.rank}").rename(tmp_path / f"{store.rank}"), run.optimizer)
        run.train(13).local.finish()
        return run.values()

    whole = make_job(2, 1).parallel(first)
    assert whole[0] == whole[1]
    assert make_job(2, 2).parallel(second) == whole


def test_a_missing_or_foreign_file_is_an_error_on_all_ranks_unless_allowed(make_job, tmp_path, caplog):
    def work(store):
        run = Run(store).train(5)
        run.local.save_checkpoint(tmp_path / "earlier", run.optimizer)
        saved = run.train(6).values()
        if store.rank == 0:  # it does not wait for the other
            run.local.save_checkpoint(tmp_path / "alone", run.optimizer)
        later = run.train(9).values()
        for reason in "cannot be read", "belongs to another checkpoint":
            with pytest.raises(CheckpointError, match=rf"local_steps\.1\.0\.safetensors {reason}"):
                run.local.load_checkpoint(tmp_path / "alone", run.optimizer)
            if store.rank == 1:
                shutil.copy(tmp_path / "earlier/local_steps.1.0.safetensors", tmp_path / "alone")
        with pytest.raises(CheckpointError, match="pass the same objects"):
            run.local.load_checkpoint(tmp_path / "earlier")
        assert (run.values(), run.local.steps) == (later, 9)
        run.local.load_checkpoint(tmp_path / "alone", run.optimizer, strict=False)
        return saved, run.values(), run.local.steps

    with caplog.at_level(logging.WARNING):
        (saved, *first), (other, *second) = make_job(2, 1).parallel(work)
    assert first == second == [saved, 6] and other != saved
    assert caplog.text.count("all replicas continue from") == 1


@pytest.mark.parametrize("settings", [{}, {"delay": 3, "fragments": 2}])
@pytest.mark.parametrize(
    ("steps", "warning"),
    [((5, 5), None), ((5, None), "replica 1 did not"), ((None, 4), "replica 0 did not"), ((5, 6), "replica 0 did not")],
)
@pytest.mark.costly
def test_an_incomplete_checkpoint_is_reported_after_the_next_round(
    make_job, tmp_path, caplog, settings, steps, warning
):
    def work(store):
        run = Run(store, **settings)
        if steps[store.rank]:
            run.train(steps[store.rank]).local.save_checkpoint(tmp_path / f"{store.rank}", run.optimizer)
        run.train(11)

    make_job(2, 1).parallel(work)
    assert caplog.text.count("is incomplete") == (warning is not None)
    assert warning is None or warning in caplog.text


@pytest.mark.parametrize("settings", [{}, {"delay": 1, "fragments": 2}])
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.costly
def test_the_first_replica_may_load_what_another_has_saved(make_job, tmp_path, settings, workers):
    def first(store):
        run = Run(store, **settings).train(6)
        run.local.save_checkpoint(tmp_path / f"{store.rank}", run.optimizer, strict=False)
        saved = run.values()
        run.local.finish()
        return saved

    def second(store):
        run, directory = Run(store, **settings), tmp_path / ("absent" if store.rank else "1")
        with pytest.raises(CheckpointError, match=r"local_steps\.0\.0"):
            run.local.load_checkpoint(directory, run.optimizer)
        run.local.load_checkpoint(directory, run.optimizer, strict=False)
        assert store.pull("2.bias").tolist() == run.net[2].bias.tolist()  # which a joiner would get
        loaded = run.values(), run.local.steps, run.optimizer.state[run.net[2].bias]["step"].item()
        run.train(13).local.finish()
        return loaded, run.values()

    saved = make_job(2, 1).parallel(first)[1]
    results = make_job(workers, 1).parallel(second)
    assert results == [((saved, 6, 6), results[0][1])] * workers


def test_saving_waits_for_no_other_replica(make_job, tmp_path, caplog):
    saved = threading.Event()

    def work(store):
        run = Run(store).train(5)
        assert store.rank == 0 or saved.wait(60)
        run.local.save_checkpoint(tmp_path, run.optimizer)
        run.train(7)
        saved.set()
        run.local.finish()

    make_job(2, 1).parallel(work)
    assert "incomplete" not in caplog.text


@pytest.mark.parametrize("end", ["close", "exit"])
def test_an_incomplete_checkpoint_after_the_last_round_is_reported(make_job, tmp_path, caplog, monkeypatch, end):
    at_exit = []
    monkeypatch.setattr(checkpoint_check, "AtExit", lambda close: (at_exit.append(close), Mock())[1])
    monkeypatch.setattr(checkpoint_check, "EXIT_TIMEOUT_SECONDS", 25.0)  # the next test is about missing it
    caplog.set_level("DEBUG", "kvstore")  # shows why a check was not made

    def work(store):
        run = Run(store).train(3)
        run.local.finish()
        if store.rank == 0:
            run.local.save_checkpoint(tmp_path, run.optimizer)
        if end == "close":
            run.local.close()
        elif store.rank == 0:
            at_exit[0](False)
        else:
            store.close()

    make_job(2, 1).parallel(work)
    assert f"{tmp_path} is incomplete: replica 1 did not save" in caplog.text


def test_a_replica_that_exits_long_before_another_reports_no_missing_part(make_job, tmp_path, caplog, monkeypatch):
    at_exit, has_exited = {}, threading.Event()
    monkeypatch.setattr(checkpoint_check, "EXIT_TIMEOUT_SECONDS", 0.5)
    monkeypatch.setattr(
        checkpoint_check, "AtExit", lambda close: (at_exit.update({threading.get_ident(): close}), Mock())[1]
    )

    def work(store):
        run = Run(store).train(4)
        run.local.save_checkpoint(tmp_path, run.optimizer)
        assert store.rank == 1 or has_exited.wait(60)
        at_exit[threading.get_ident()](False)
        store.close()
        has_exited.set()

    make_job(2, 1).parallel(work)
    assert "incomplete" not in caplog.text


def test_a_vacant_slot_is_not_a_missing_part(make_job, tmp_path, caplog):
    def work(store):
        run = Run(store).train(2)
        run.local.save_checkpoint(tmp_path, run.optimizer)
        run.train(4).local.save_checkpoint(tmp_path, run.optimizer)
        run.local.close()

    make_job(3, 1, max_workers=3, initial_workers=2, min_workers=1).parallel(work)
    assert "incomplete" not in caplog.text


def test_a_dictionary_is_complete_without_a_process_group(make_job):
    def first(store):
        run = Run(store, outer_momentum=0.9).train(6)
        return run.local.checkpoint_dict(run.optimizer), run.train(9).values()

    def second(store):
        run = Run(store, outer_momentum=0.9)
        run.local.load_checkpoint_dict(states[0], run.optimizer)
        return run.train(9).values()

    states, whole = zip(*make_job(3, 2).parallel(first), strict=True)
    assert tuple(make_job(3, 1).parallel(second)) == whole


def test_a_later_run_with_another_model_resumes_in_a_job_that_never_had_the_first(make_job, tmp_path):
    """The resumed script has frozen a layer that was trained when the checkpoint was saved."""

    def first(store):
        earlier = LocalSteps(torch.nn.Linear(2, 2), kvstore=store, compression_params=None, optimizer=())
        earlier.close()
        with pytest.raises(ClosedError):
            earlier.step()
        with pytest.raises(ConfigError, match="another binding has set an optimizer"):
            DistributedOptimizer(torch.optim.SGD(torch.nn.Linear(2, 2).parameters(), 0.1), None, store)
        run = Run(store, outer_momentum=0.5).train(6)
        run.local.save_checkpoint(tmp_path, run.optimizer)
        return run.train(8).values()

    def second(store):
        LocalSteps(torch.nn.GRUCell(2, 2), kvstore=store, compression_params=None, optimizer=()).close()
        run = Run(store, frozen=True, outer_momentum=0.5)
        run.local.load_checkpoint(tmp_path, run.optimizer)
        run.net.requires_grad_(True)
        return run.train(8).values()

    assert make_job(2, 1).parallel(first) == make_job(2, 1).parallel(second)


def test_one_process_resumes_from_a_dictionary():
    run = Run(kvstore.create("device"), outer_momentum=0.9).train(6)
    state, resumed = run.local.checkpoint_dict(run.optimizer), Run(kvstore.create("device"))
    with pytest.raises(CheckpointError, match="not version 1"):
        resumed.local.load_checkpoint_dict(state | {"version": 2}, resumed.optimizer)
    resumed.local.load_checkpoint_dict(state, resumed.optimizer)
    assert resumed.train(9).values() == run.train(9).values()


def test_files_of_version_1_continue_the_training_that_wrote_them(make_job):
    """`Run(store, width=2, outer_momentum=0.9)` of two workers saved them after six steps."""

    def work(store, resume):
        run = Run(store, width=2, outer_momentum=0.9)
        if resume:
            run.local.load_checkpoint(GOLDEN, run.optimizer)
            assert run.local.steps == 6
        return run.train(9).net[2].state_dict()

    whole, resumed = (make_job(2, 1).parallel(lambda store, r=resume: work(store, r)) for resume in (False, True))
    torch.testing.assert_close(resumed, whole, rtol=0, atol=1e-4)


@pytest.mark.parametrize("how", ["load", "resume", "load_checkpoint"])
@pytest.mark.costly
def test_files_with_the_notice_keys_of_earlier_releases_and_without_the_facts_load(make_job, tmp_path, caplog, how):
    from kvstore.checkpoint.layouts import SavedFile, resume_text_of

    def first(store):
        store.broadcast(["broadcast/notice.0", "broadcast/notice.1"], [np.zeros(8, np.int64)] * 2)
        run = Run(store, outer_momentum=0.9)
        run.local.register_state(run.optimizer)
        run.train(6).local.kvstore.save(tmp_path / "store")
        store.set_value(f"broadcast/notice.{store.rank}", np.ones(8, np.int64))
        run.local.save_checkpoint(tmp_path / "own")
        values = run.train(12).values()
        run.local.close()
        return values

    def second(store):
        run = Run(store, outer_momentum=0.9)
        run.local.register_state(run.optimizer)
        if how == "load":
            store.load(tmp_path / "store")
        elif how == "load_checkpoint":
            run.local.load_checkpoint(tmp_path / "own")
        assert run.local.steps == 6
        return run.train(12).values()

    with patch.object(kvstore.LocalSteps, "attach"):
        whole = make_job(2, 1).parallel(first)
    settings = {"resume": resume_text_of(SavedFile(tmp_path / "store"))} if how == "resume" else {}
    assert make_job(2, 1, **settings).parallel(second) == whole
    assert "notice" not in caplog.text.replace(str(tmp_path), "")


@pytest.mark.parametrize("by_store", [False, True])
def test_a_framework_does_not_resume_from_the_stores_checkpoint_unawares(make_job, tmp_path, by_store):
    from kvstore.checkpoint.layouts import SavedFile, resume_text_of

    def first(store):
        run = Run(store).train(2)
        run.local.save_checkpoint(tmp_path / "own", run.optimizer)
        run.local.kvstore.save(tmp_path / "earlier")
        run.train(4).local.kvstore.save(tmp_path / "store")

    def second(store):
        run = Run(store, auto_resume=False)
        with pytest.raises(ConfigError, match="resumed from a periodic checkpoint at step 4"):
            run.local.step()
        if by_store:
            run.local.kvstore.load(tmp_path / "earlier")
        else:
            run.local.load_checkpoint(tmp_path / "own", run.optimizer)
        return run.train(3).local.steps

    make_job(2, 1).parallel(first)
    assert make_job(2, 1, resume=resume_text_of(SavedFile(tmp_path / "store"))).parallel(second) == [3, 3]


def test_the_next_round_follows_the_stores_own_load(tmp_path):
    run = Run(kvstore.create("device")).train(2)
    run.local.kvstore.save(tmp_path / "store")
    assert run.train(9).local.next_round == 12
    run.local.kvstore.load(tmp_path / "store")
    assert (run.local.steps, run.local.next_round) == (2, 4)


@pytest.mark.parametrize("replaced", [[0], [0, 1]])
def test_replacements_save_a_checkpoint_that_loads(make_job, tmp_path, replaced):
    """A framework saves its own checkpoints in any worker, also after all that began the job are gone."""
    job = make_job(2, min_workers=2)
    runs = job.parallel(lambda store: Run(store).train(4))
    for number, rank in enumerate(replaced):
        runs[rank] = Run(replace(job, rank))
        job.parallel(lambda store, until=8 + 4 * number: runs[store.rank].train(until))
    job.parallel(
        lambda store: runs[store.rank].local.save_checkpoint(tmp_path / str(store.rank), runs[store.rank].optimizer)
    )

    def load(store):
        run = Run(store)
        run.local.load_checkpoint(tmp_path / str(store.rank), run.optimizer)
        return run.local.steps, run.values()

    assert make_job(2).parallel(load) == [(run.local.steps, run.values()) for run in runs]


def test_a_parameter_that_is_excluded_only_when_loading_is_named(tmp_path):
    Run("device").local.save_checkpoint(tmp_path)
    with pytest.raises(CheckpointError, match=r"only one of them trains '2\.bias'\. It is excluded now"):
        Run("device", exclude="2.bias").local.load_checkpoint(tmp_path)


def test_loading_needs_replica_0(make_job, tmp_path):
    job = make_job(2, min_workers=1)
    runs = job.parallel(lambda store: Run(store).train(4))
    job.parallel(lambda store: runs[store.rank].local.save_checkpoint(tmp_path, strict=False))
    job.stores[0]._leave(failed=True)
    with pytest.raises(CheckpointError, match="replica 0 is absent"):
        runs[1].local.load_checkpoint(tmp_path)


def test_a_process_that_fails_exits_without_waiting_for_the_check(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_check, "AtExit", at_exit := Mock())
    store = Mock(workers=[0, 1])
    checkpoint_check.CheckpointCheck(store, Mock()).note_checkpoint(tmp_path, 4, Mock())
    at_exit.call_args.args[0](failed=True)
    assert store.mock_calls == []


def test_the_keys_of_an_earlier_run_cause_no_warning(make_job, tmp_path, caplog):
    slots = {"max_workers": 2, "initial_workers": 1, "min_workers": 1}
    (store,) = make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=1, **slots).stores
    Run(store, run_name="whole").train(4).local.close()
    Run(store, frozen=True, run_name="head").train(5).local.save_checkpoint(tmp_path / "own")
    wait_for_snapshot(store)
    (store,) = make_job(2, resume=resume_text(latest_whole(tmp_path)), **slots).stores
    resumed = Run(store, frozen=True, run_name="head")
    assert resumed.local.steps == 4
    resumed.train(8)
    assert "interrupted" not in caplog.text and "renamed" not in caplog.text
