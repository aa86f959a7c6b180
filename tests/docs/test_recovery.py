"""The guides' commands remove a faulty machine, and go back to an earlier checkpoint."""

import os
import re
import shutil
import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.docs.markdown import BLOCK
from tests.launched import GRADKV, ROOT, TIMINGS, VARIABLES, Commands, finish_all, reserved_port
from tests.server.command.stop.jobs import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("transformers"), reason="it needs transformers")]

TRAIN = [sys.executable, Path(__file__).with_name("recovery_job.py")]
REMOVE = "failures.md", "Remove a faulty machine"
GO_BACK = "checkpoints.md", "Go back to an earlier checkpoint"


def printed_commands(page, heading):
    section = (ROOT / "docs/how_to" / page).read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    return [line for _, language, text, _ in BLOCK.findall(section) if language == "bash" for line in text.splitlines()]


def steps_of(output):
    """Return the learning rate and the sum of the weights after each step."""
    found = re.findall(r"after step (\d+): rate (\S+), weights (\S+)", output)
    return {int(step): (float(rate), float(weights)) for step, rate, weights in found}


def finish(job):
    """Return each machine's output. The job must end with one model, and have trained on all of its data."""
    outputs = finish_all(job)
    assert re.search(r"the job has succeeded: 40\d samples trained.* 400 asked for", outputs[0]), outputs[0]
    assert len({re.search("ends with (.*)", output)[1] for output in outputs}) == 1
    return outputs


class Machines:
    """Each has a number, and a directory that stands for its disk. Machine 0 is the first machine."""

    def __init__(self, commands, root):
        self.commands, self.root, self.port = commands, root, commands.enter_context(reserved_port())

    def disk(self, machine):
        (folder := self.root / str(machine)).mkdir(exist_ok=True)
        return folder

    def gradkv(self, machine, *arguments):
        variables = VARIABLES | TIMINGS | {"KVSTORE_STATE_DIR": str(self.disk(machine) / "state")}
        return self.commands.start("env", "--chdir", self.disk(machine), *GRADKV, *arguments, **variables)

    def shell(self, line):
        return subprocess.run(["sh", "-c", line], cwd=self.disk(0), check=False).returncode

    def launch(self, line, machines=2):
        """Run a page's `launch` on loopback, and its `join` on the other machines. Return all these commands."""
        found = re.fullmatch(r" *gradkv launch (.*) -- python train\.py(.*)", line.replace("9091", str(self.port)))
        options, command = found[1].split(), ["--", *TRAIN, *found[2].split()]
        first = self.gradkv(0, "launch", "--host", "127.0.0.1", "--dashboard", "off", *options, *command)
        return [first, *(self.gradkv(machine, "join", first.token, *command) for machine in range(1, machines))]

    def train_until(self, *steps, machines=2, options=""):
        """Start a job that pauses after each of these steps, and return it at its first pause."""
        for machine in range(machines):
            for step in steps:
                os.mkfifo(self.disk(machine) / f"pause-{step}")
        options += f" -n {machines} --remote-workers {machines - 1} --checkpoint-dir saved"
        job = self.launch(f"gradkv launch --local-steps {options} -- python train.py", machines)
        for command in job:
            command.expect("pauses")
        return job

    def release(self, machine, step):
        (self.disk(machine) / f"pause-{step}").write_text("")

    def stop(self, job):
        job[0].process.terminate()
        job[0].finish(143)
        for pipe in self.root.glob("*/pause-*"):
            pipe.unlink()


@pytest.fixture
def machines(tmp_path, monkeypatch, forked_trainers):
    monkeypatch.delenv("KVSTORE_SECRET", raising=False)
    with Commands() as commands:
        commands.LIMIT = 280
        yield Machines(commands, tmp_path)


def test_the_job_continues_if_the_owner_stops_a_machine(machines):
    first, faulty = machines.train_until(22, options="--max-workers 4")
    faulty.process.send_signal(signal.SIGINT)
    assert "worker 1 has left the job" in faulty.finish(130)
    machines.release(0, 22)
    finish([first])


def test_a_new_secret_keeps_a_machine_out_and_the_others_resume(machines):
    remove_secret, launch = printed_commands(*REMOVE)
    old = machines.train_until(22, machines=3, options="--max-workers 4 --port 9091")
    machines.stop(old)
    assert machines.shell(remove_secret) == 0
    job = machines.launch(launch)
    for join in (*old[1:], machines.gradkv(2, "join", old[0].token, "--", *TRAIN)):
        assert join.wait() == 1 and "Ask for the `join` command of its current run" in join.printed, join.printed
    assert [min(steps_of(output)) for output in finish(job)] == [18, 18]


def test_going_back_to_a_checkpoint_of_the_trainer(machines):
    launch, _, _ = printed_commands(*GO_BACK)
    old = machines.train_until(58)
    machines.stop(old)
    for before, output in zip(old, finish(machines.launch(launch)), strict=True):
        assert min(steps_of(output)) == 20 and steps_of(output)[20] == pytest.approx(steps_of(before.printed)[20])


@pytest.mark.parametrize("options", ["", "--max-workers 4"], ids=["fixed", "elastic"])
def test_going_back_to_a_copy_of_the_directory(machines, options):
    _, copy, launch = printed_commands(*GO_BACK)
    old = machines.train_until(22, 58, options=f"{options} --checkpoint-every 1")
    kept = machines.disk(0) / "kept"

    def has_copied():
        shutil.rmtree(kept, ignore_errors=True)
        return machines.shell(copy) == 0 and any(kept.glob("round-*.server-*")) and any(kept.glob("round-*.worker-0"))

    until(has_copied)
    for path in kept.glob("*.worker-1"):  # a real machine 1 could not have written into the directory
        path.unlink()
    files = {path: path.read_bytes() for path in kept.iterdir()}
    for machine in (0, 1):
        machines.release(machine, 22)
    for command in old:
        command.expect("pauses")
    machines.stop(old)

    first, second = map(steps_of, finish(machines.launch(launch.replace("-n 2", f"-n 2 {options}"))))
    step = min(first)
    assert 0 < step == min(second) < 22 and first[step] == second[step]
    assert first[step][0] == pytest.approx(steps_of(old[0].printed)[step][0])
    assert {path: path.read_bytes() for path in kept.iterdir()} == files
