"""Starts the jobs in which machine.py trains, and judges the reports of a run."""

import getpass
import json
import re
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path

import pytest

from tests.launched import VARIABLES, Commands, finish_all, torchrun
from tests.server.command.remote import ssh

SCRIPT = Path(__file__).with_name("machine.py")
RATE = 0.1
TIMINGS = {"step": [1, 2], "exchange": 0.5, "changes": {6: {"exchange": 3}, 12: {"exchange": 0.5}}}
"""All machines after the first have half its speed. Automatic rounds grow at step 15, and shrink before step 48."""


@dataclass
class Run:
    """One training in one loop, which checks that loop's cells in `rows`.

    refused: a pattern of the error with which the run has to end. None: it has to train.
    options: for machine.py.
    """

    loop: str
    rows: list[str]
    refused: str | None = None
    options: dict = field(default_factory=dict)

    @property
    def verdict(self):
        return "works" if self.refused is None else "refused"

    @property
    def steps(self):
        return self.options.get("steps", 24 if "early_stopping" in self.options else 16)


@dataclass
class Job:
    """Its machines make the runs in order.

    start: "torchrun" for one process group, "ssh" for `launch -H`, or "join" for `launch` and `join`.
        "workers" is as "join", but each process of the first machine is a worker.
    sizes: the processes of each machine.
    then: a job that follows in the same folder.
    timings: the job's model of its steps and exchanges.
    """

    start: str
    runs: list[Run]
    flags: str = ""
    sizes: tuple[int, ...] = (1, 1)
    then: Job | None = None
    timings: dict = field(default_factory=TIMINGS.copy)

    @property
    def all_runs(self):
        return self.runs + (self.then.all_runs if self.then else [])

    def check(self, python, folder):
        options = [{"loop": run.loop, "steps": run.steps, **run.options} for run in self.runs]
        (folder / "runs.json").write_text(json.dumps(options))
        with Commands() as commands:
            commands.LIMIT = 500
            machines = getattr(self, f"_start_by_{self.start}")(commands, python, folder)
            output = "\n".join(finish_all(machines))
        failures = []
        for number, run in enumerate(self.runs):
            paths = sorted(folder.glob(f"report.{number}.*"))
            assert len(paths) == sum(self.sizes), output
            reports = [json.loads(path.read_text()) for path in paths]
            try:
                assert_refused(run, reports) if run.refused else assert_trained(run, reports)
            except AssertionError as error:
                failures.append(f"{run}: {error}")
            for path in paths:
                path.unlink()
        assert not failures, "\n\n".join(failures)
        if self.then:
            self.then.check(python, folder)

    @property
    def _variables(self):
        return {"KVSTORE_TIMINGS": json.dumps(self.timings)}

    def _script(self, python, folder, machine):
        if self.sizes[machine] > 1 and self.start != "workers":
            python = torchrun(python, self.sizes[machine])
        return [*python, SCRIPT, folder]

    def _launch(self, commands, python, folder, *options):
        flags = [flag.replace("FOLDER", str(folder)) for flag in self.flags.split()]
        return commands.start_launcher([*options, *flags], self._script(python, folder, 0), **self._variables)

    def _start_by_torchrun(self, commands, python, folder):
        return [commands.start(*self._script(python, folder, 0), **VARIABLES, **self._variables)]

    def _start_by_join(self, commands, python, folder):
        has_joiner = self.runs[0].options.get("joiner")
        workers = "-n 2 --remote-workers 1"
        if has_joiner or len(self.sizes) == 1:
            workers = "-n 1"
        elif self.start == "workers":
            workers = f"-n {sum(self.sizes)} --remote-workers 1"
        launcher = self._launch(commands, python, folder, *workers.split(), "--host", "127.0.0.1")
        if len(self.sizes) == 1:
            return [launcher]
        token = launcher.token
        if has_joiner:
            launcher.expect("waits for a joiner")
        return [launcher, commands.start_joiner(token, self._script(python, folder, 1), MACHINE="remote")]

    _start_by_workers = _start_by_join

    def _start_by_ssh(self, commands, python, folder):
        port = re.search(r"-p (\d+)", " ".join(ssh(commands, folder).process.args))[1]
        client = f"ssh -F none -p {port} -i {folder}/user -o IdentityAgent=none"
        client += f" -o UserKnownHostsFile={folder}/known_hosts"
        hosts = f"localhost,{getpass.getuser()}@127.0.0.1"
        return [self._launch(commands, python, folder, "-H", hosts, "--ssh-command", client, "-x", "PYTHONPATH")]


def assert_refused(run, reports):
    """Every process has the reason, and none has taken a step."""
    for report in reports:
        assert re.search(run.refused, report["error"] or "no error"), report["error"]
        assert not any("rate" in batch for batch in report["batches"]), "the optimizer has taken a step"


def assert_trained(run, reports):
    first, options = reports[0], run.options
    assert [report["error"] for report in reports] == [None] * len(reports), [report["error"] for report in reports]
    assert all(report["weights"] == first["weights"] for report in reports), "the models differ"
    ends = [report["end"] for report in reports]
    if "end" in options and not options.get("same_scores"):  # the first machine stops the others
        assert first["batches"][-1]["step"] + 1 == options["end"], "the first machine has not stopped at once"
        assert (max(ends) == run.steps) == options.get("reaches_last_step", False), f"the last steps are {ends}"
    else:
        assert ends == [options.get("end", run.steps)] * len(reports), f"the last steps are {ends}"
    if options.get("best"):
        assert first["weights"] == first["evaluated"][str(options.get("best_step", 8))], "not the best model"
    if options.get("resumes"):
        assert all(report["batches"][0]["step"] > 0 for report in reports), "the job has started over"
    if "factors" in options:  # Adam without averages moves a sample's weight by the learning rate that it has applied
        for report in reports:
            factors = [batch["update"] / batch["rate"] for batch in report["batches"]]
            assert [factors[0], factors[-1]] == pytest.approx(options["factors"], rel=1e-5), factors
    if options.get("adapts"):
        lengths = [length for length, _ in groupby(batch["round"] for batch in first["batches"])]
        assert lengths[0] < max(lengths) > lengths[-1], f"the rounds have {lengths} steps"
    if options.get("standby"):
        assert len(first["batches"]) <= 6, "the first machine has kept training"
    if "save_steps" in options:
        assert any(str(options["save_steps"]) in name for name in first["saved"]), first["saved"]

    is_uneven = options.get("late") or options.get("settings", {}).get("balance")
    for report in reports:
        batches = report["batches"]
        if options.get("joiner") and not report["is_first"]:
            batches = batches[1:]  # its first step is discarded
            assert batches[0]["step"] > 0
        rates = [batch["rate"] for batch in batches]
        assert rates == pytest.approx([RATE * (1 - batch["step"] / run.steps) for batch in batches]), rates
        if is_uneven and not report["is_first"]:
            assert len(batches) < run.steps, "the straggler has taken every step"
        if not options.get("late"):  # under load, any round may miss a short deadline
            own = _samples([report]) - _samples(other for other in reports if other is not report)
            assert "samples" in options or any(first["weights"][0][sample] for sample in own), "it has not counted"

    if not (options.get("late") or options.get("joiner") or "samples" in options):
        count = sum(len(batch["samples"]) for report in reports for batch in report["batches"])
        assert len(_samples(reports)) == count, "samples were drawn twice within an epoch"


def _samples(reports):
    return {sample for report in reports for batch in report["batches"] for sample in batch["samples"]}
