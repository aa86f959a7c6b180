"""Scripts with several training runs, in jobs that resume or are joined; real stores, in threads."""

import msgspec
import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, named, resume_text
from kvstore.distributed.store import DistStore
from kvstore.errors import ConfigError, MismatchError
from kvstore.local_steps.resume.run_order import RunRecord
from tests.kvstore.conftest import wait_for_snapshot

pytestmark = pytest.mark.slow

STEPS = 20


class Fold:
    """Each step adds `rate`, and rounds take the plain mean. So a whole run ends at `STEPS * rate`."""

    def __init__(self, store, name, rate=1.0):
        self.weights, self.rate, self.steps_taken = {"w": np.zeros(4, np.float32)}, rate, 0
        self.local = kvstore.LocalSteps(
            store, self.weights, sync_every=4, outer_lr=1, outer_momentum=0, compression_params=None, run_name=name
        )

    def train(self, until=STEPS):
        while self.local.steps < until:
            self.weights["w"] += self.rate
            self.steps_taken += 1
            self.local.step(self.weights)
            wait_for_snapshot(self.local.kvstore)
        return self.steps_taken, float(self.weights["w"][0])


def script(store, runs, last_step=STEPS):
    *whole, last = runs
    return [*(Fold(store, *run).train() for run in whole), Fold(store, *last).train(last_step)]


RUNS = [("a", 1), ("b", 2), ("c", 3)]


@pytest.fixture
def resumed(make_job, tmp_path):
    """Runs a script in two workers, and returns the job that resumes from its last checkpoint."""

    def start(run, is_named=False):
        settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 1}
        make_job(2, **settings).parallel(run)
        resume = resume_text(latest_whole(tmp_path))
        return make_job(2, resume=named(resume) if is_named else resume, **settings)

    return start


def test_version_1_opens():
    record = msgspec.json.decode('{"format":1,"number":2,"name":"b","earlier_names":["a"]}', type=RunRecord)
    assert [record.is_continued_by(name) for name in ("a", "b", "")] == [False, True, False]


def test_the_runs_after_a_resumed_one_begin_at_step_0(resumed):
    job = resumed(lambda store: script(store, RUNS[:1], 13))
    assert job.parallel(lambda store: script(store, RUNS)) == [[(8, 20), (20, 40), (20, 60)]] * 2


def test_a_script_that_skips_its_finished_runs_resumes(resumed):
    job = resumed(lambda store: script(store, RUNS[:2], 13))
    assert job.parallel(lambda store: script(store, RUNS[1:])) == [[(8, 40), (20, 60)]] * 2


@pytest.mark.parametrize("names", ["ab", "aa", [None, None]])
def test_the_first_run_does_not_get_the_checkpoint_of_the_second(resumed, names, monkeypatch):
    runs = list(zip(names, (1, 2), strict=True))
    job = resumed(lambda store: script(store, runs, 13))
    for error in job.errors(lambda store: script(store, runs)):
        assert isinstance(error, MismatchError) and "a later training run of the script (run 2" in str(error)
        assert ("KVSTORE_ALLOW_MISMATCH=1" in str(error)) == (names != "ab")
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    assert job.parallel(lambda store: script(store, runs[1:])) == [[(8, 40)]] * 2


@pytest.mark.parametrize("steps", [0, 8])
def test_only_a_restart_at_step_0_begins_another_run(resumed, steps):
    def restarts(store):
        fold = Fold(store, "a")
        fold.train(8)
        fold.local.restart(fold.weights, steps)
        fold.train(13)

    job = resumed(restarts)
    if steps == 0:
        assert [type(error) for error in job.errors(restarts)] == [MismatchError] * 2
    else:
        assert job.parallel(lambda store: Fold(store, "a").train()) == [(8, 20)] * 2


def test_an_object_that_never_trained_is_no_run(resumed):
    job = resumed(lambda store: (Fold(store, None), Fold(store, None).train(13)))
    assert job.parallel(lambda store: Fold(store, None).train()) == [(8, 20)] * 2


def test_a_run_that_loads_the_file_of_a_later_one_is_still_the_first(resumed, make_job, tmp_path):
    make_job(2).parallel(lambda store: (script(store, RUNS[:2]), store.save(tmp_path / "saved")))

    def loads(store):
        fold = Fold(store, "a")
        store.load(tmp_path / "saved")
        fold.train(13)

    assert resumed(loads).parallel(lambda store: Fold(store, "a").local.steps) == [12, 12]


@pytest.mark.parametrize(
    ("first", "second", "is_named"),
    [
        ("monday", "tuesday", True),
        ("out", "./out/", False),
        ("out/v0-20260105-093000", "out/v1-20260105-114512", False),
        ("outputs/2026-01-05/09-30-00", "outputs/2026-01-06/11-45-12", False),
        ("/scratch/tmpk3j_x9ab", "/scratch/tmp0zq81mmw", False),
        ("/a/working/directory", ".", False),
    ],
)
def test_a_name_may_change_if_it_is_generated_or_the_checkpoint_is_named(resumed, caplog, first, second, is_named):
    job = resumed(lambda store: Fold(store, first).train(13), is_named)
    assert job.parallel(lambda store: Fold(store, second).train()) == [(8, 20)] * 2
    assert not caplog.records


@pytest.mark.parametrize(
    ("first", "second"),
    [("monday", "tuesday"), ("fold-0", "fold-1"), ("20260105/fold-0", "20260105/fold-1"), ("a-20260105", "b-20260106")],
)
def test_another_name_is_refused(resumed, first, second):
    job = resumed(lambda store: Fold(store, first).train(13))
    for error in job.errors(lambda store: Fold(store, second)):
        assert isinstance(error, MismatchError)
        assert f"called {second!r}, but the checkpoint belongs to the run {first!r}" in str(error)


@pytest.fixture
def elastic(make_job):
    job = make_job(2, max_workers=2, initial_workers=1, min_workers=1, heartbeat=0.05)

    def join():
        job.stores.append(DistStore("dist_sync", msgspec.structs.replace(job.config, worker_id=1)))
        return job.stores[1]

    return job.stores[0], join


def test_a_joiner_enters_a_later_run_only_by_its_name(elastic):
    first, join = elastic
    script(first, RUNS[:2], 8)
    joiner = join()
    with pytest.raises(ConfigError, match=r"the job is at a later training run of the script \(run 2, 'b'\)"):
        Fold(joiner, "a")
    assert Fold(joiner, "b").weights["w"][0] == 16


def test_the_job_trains_its_second_run_without_a_joiner(elastic):
    first, join = elastic
    fold = Fold(first, "a")
    fold.train()
    fold.local.finish(fold.weights)
    joined = Fold(join(), "a")
    assert joined.local.finish(joined.weights)["w"][0] == 20
    with pytest.raises(ConfigError, match="cannot begin a second training run"):
        Fold(joined.local.kvstore, "b")
    joined.local.kvstore.close()
    assert Fold(first, "b", 2).train() == (20, 40)


def test_a_joiner_does_not_enter_the_run_that_began_after_its_own(elastic):
    first, join = elastic
    Fold(first, "a").train()
    joined = Fold(join(), "a")
    second = Fold(first, "b", 2)
    second.train()
    second.local.finish(second.weights)
    with pytest.raises(ConfigError, match="later training run"):
        joined.local.finish(joined.weights)
    assert joined.weights["w"][0] == 20
