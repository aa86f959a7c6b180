"""`LocalStepsCallback` under `gradkv launch` and `join`, on machines that have a process group and a disk each."""

import json
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.launched import Commands, finish_all, reserved_port, torchrun

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("lightning"), reason="pip install '.[lightning]' in a clone"),
]
SCRIPT = str(Path(__file__).with_name("machine.py"))
SIZE = 120
SHARED = {"callback": {"share_data": True}}
OWN = {"callback": {"share_data": False}}
TWO = "-n 2 --remote-workers 1"


class Job:
    """A machine fits once with `options`, or once for each of `runs`, which add to the options."""

    def __init__(self, commands, python):
        self.commands, self.python = commands, python

    def script(self, name, processes, runs, options):
        python = self.python if processes == 1 else torchrun(self.python, processes)
        return [*python, SCRIPT, name, *(json.dumps(options | run) for run in runs)]

    def launch(self, flags, processes, runs=({},), **options):
        port = self.commands.enter_context(reserved_port())
        flags = ["--host", f"127.0.0.1:{port}", *flags.split()]
        self.launcher = self.commands.start_launcher(flags, self.script("first", processes, runs, options))
        self.token = self.launcher.token

    def join(self, processes, runs=({},), **options):
        self.joiner = self.commands.start_joiner(self.token, self.script("other", processes, runs, options))

    def fail(self):
        """The launcher's exit code is that of whichever process fails first."""
        assert self.launcher.wait() > 0, self.launcher.printed

    def finish(self):
        finish_all([self.launcher, self.joiner])
        return self.reports(0)

    def reports(self, run):
        """Return the reports of both machines, whose processes must have ended with one model at one step."""
        reports = []
        for name in ("first", "other"):
            paths = sorted(Path(name).glob(f"run{run}.rank*.json"))
            reports.append([json.loads(path.read_text()) for path in paths])
            for path in paths:
                path.unlink()
        first, other = reports
        for report in first + other:
            assert (report["weights"], report["end"][1]) == (first[0]["weights"], first[0]["end"][1])
        return first, other


@pytest.fixture
def job(tmp_path, monkeypatch, preloaded):
    monkeypatch.chdir(tmp_path)
    with Commands() as commands:
        commands.LIMIT = 280
        yield Job(commands, preloaded)


def by_step(report, field):
    return {row["step"]: row[field] for row in report["steps"]}


def assert_follows(joiner, first):
    """From its second step on, since the first is discarded, the joiner has the job's epoch and rate."""
    rows = joiner["steps"][1:]
    assert rows
    for row in rows:
        assert row["epoch"] == by_step(first, "epoch")[row["step"]]
        assert row["lr"] == pytest.approx(by_step(first, "lr")[row["step"]])


def test_a_larger_machine_joins_and_the_job_ends_with_its_epochs(job):
    options = SHARED | {"trainer": {"max_epochs": 6}, "improves": True}
    job.launch("-n 1 --max-workers 2", 1, waits_at=4, **options)
    job.launcher.expect("waits for a joiner")
    job.join(2, joins=True, **options)
    (first,), other = job.finish()
    assert first["estimate"] == other[0]["estimate"] == 180 > first["end"][1]
    assert first["last_estimate"] == other[0]["last_estimate"] == other[1]["last_estimate"] == first["end"][1]
    assert first["end"] == other[0]["end"] and first["end"][0] == 6
    assert_follows(other[0], first)
    assert 0 < first["steps"][-1]["lr"] < 0.01 / 30
    rows = first["steps"] + other[0]["steps"][1:] + other[1]["steps"][1:]
    seen = Counter(sample for row in rows for sample in row["samples"])
    assert min(seen[sample] for sample in range(SIZE)) >= 6 and seen.total() < 7 * SIZE
    assert [epoch for epoch, _ in first["validated"]] == list(range(6))
    assert {path.stem for path in Path("first").glob("*.ckpt")} == {str(step) for _, step in first["validated"]}
    assert Path("other", f"{first['end'][1]}.ckpt").exists()


def test_the_data_is_divided_by_default(job):
    job.launch(TWO, 1, trainer={"max_epochs": 1})
    job.join(2, trainer={"max_epochs": 1})
    first, other = job.finish()
    seen = [sample for report in first + other for row in report["steps"] for sample in row["samples"]]
    assert sorted(seen) == list(range(SIZE))


def test_a_joiner_without_shared_data_takes_the_jobs_step_and_epoch(job):
    options = OWN | {"trainer": {"max_epochs": 4}, "interval": "epoch"}
    job.launch("-n 1 --max-workers 2", 1, waits_at=34, **options)
    job.launcher.expect("waits for a joiner")
    job.join(1, joins=True, **options)
    (first,), (other,) = job.finish()
    assert first["end"] == other["end"] == [4, 120]
    assert_follows(other, first)
    assert other["validated"][-1] == first["validated"][-1] == [3, 120]


def test_the_first_machines_checkpoint_decides_where_all_resume(job):
    options = SHARED | {"trainer": {"max_epochs": 3}}
    job.launch(TWO, 2, **options)
    job.join(1, **options)
    (whole, _), _ = job.finish()
    assert whole["validated"] == [[0, 10], [1, 20], [2, 30]]

    own_paths = ("other/10.ckpt", None, "other/30.ckpt")
    job.launch(TWO, 2, [{"ckpt_path": "first/10.ckpt"}] * 3 + [{}], **options)
    job.join(1, [{"ckpt_path": own} for own in (*own_paths, "other/20.ckpt")], **options)
    finish_all([job.launcher, job.joiner])
    for run, own in enumerate(own_paths):
        (first, _), (other,) = job.reports(run)
        assert first["steps"][0]["step"] == 10 and first["end"][0] == 3
        assert (first["weights"] == whole["weights"]) == (own == "other/10.ckpt")
        assert by_step(other, "lr") == pytest.approx(by_step(first, "lr"))
        assert by_step(other, "lr")[10] == pytest.approx(by_step(whole, "lr")[10])
        assert other["first_optimizer_step"] == 10

    _, (other,) = job.reports(3)  # only the other machine has a checkpoint
    assert by_step(other, "lr") == pytest.approx(by_step(whole, "lr"))
    assert other["first_optimizer_step"] == 0


def test_manual_optimization_and_weight_averaging_resume_on_a_machine_without_a_checkpoint(job):
    options = OWN | {"manual": True, "averages": True, "trainer": {"max_epochs": 2}}
    job.launch(TWO, 1, **options)
    job.join(1, **options)
    job.finish()
    job.launch(TWO, 1, ckpt_path="first/60.ckpt", **options)
    job.join(1, **options)
    (first,), (other,) = job.finish()
    assert by_step(other, "lr") == by_step(first, "lr") == dict.fromkeys(range(30, 60), 0.005)


@pytest.mark.parametrize("share_data", [True, False])
def test_a_periodic_checkpoint_resumes(job, share_data):
    options = {"callback": {"share_data": share_data}, "trainer": {"max_steps": 40}}
    flags = f"{TWO} --checkpoint-dir saved --checkpoint-every 1"
    job.launch(flags, 1, fails_at=25, **options)
    job.join(1, **options)
    job.launcher.expect("RuntimeError: pre-empted")
    job.fail()
    job.joiner.process.terminate()
    job.joiner.process.wait()

    job.launch(flags, 1, **options)
    job.join(1, **options)
    (first,), (other,) = job.finish()
    start = first["steps"][0]["step"]
    assert 0 < start == first["first_optimizer_step"] < 25
    for report in (first, other):
        assert by_step(report, "lr") == pytest.approx({step: 0.01 * (1 - step / 40) for step in range(start, 40)})
        assert by_step(report, "epoch") == {step: step // (15 if share_data else 30) for step in range(start, 40)}


@pytest.mark.parametrize("flags", [TWO, f"{TWO} --max-workers 3"])
def test_early_stopping_on_one_machine_stops_all_at_the_next_round(job, flags):
    options = OWN | {"trainer": {"max_steps": 60, "val_check_interval": 5}}
    job.launch(flags, 1, improves=True, **options)
    job.join(2, improves=False, **options)
    (first,), _ = job.finish()
    assert first["end"][1] == 12


def test_replicas_may_take_different_numbers_of_steps(job, monkeypatch):
    monkeypatch.setenv("KVSTORE_TIMINGS", '{"step": [1, 2]}')
    settings = [{"balance": True}, {"round_deadline": 60, "delay": 1}]
    runs = [{"callback": {"share_data": True, **setting}} for setting in settings]
    job.launch(TWO, 1, runs, trainer={"max_epochs": 3})
    job.join(2, runs, trainer={"max_epochs": 3})
    for (first,), other in (job.finish(), job.reports(1)):
        assert first["end"][0] == other[0]["end"][0] == 3


def test_epochs_of_different_lengths_are_refused(job):
    job.launch(TWO, 1, trainer={"max_epochs": 1}, **OWN)
    job.join(2, trainer={"max_epochs": 1}, **OWN)
    job.launcher.expect("would stop at step 30, .* pass share_data=True")
    job.fail()
    assert not Path("started").exists()
