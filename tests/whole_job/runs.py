"""Runs a draw's command on one machine without gradkv, and as a job on machines with disks of their own."""

import json
import os
import re
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from kvstore.checkpoint.periodic import complete, parts_in
from scripts.tools.spot.driver import GRADKV, NO_LIMIT, POLL_SECONDS
from scripts.tools.spot.history import MACHINE, Gate, History
from scripts.tools.spot.machines import environment, machines
from tests.whole_job.draw import FROM_FRAMEWORK, SLOTS, SLOW_MACHINE, TAKEOVERS

LEAD = 6
"""The gate stands so many steps ahead of the job, so an event's moment does not depend on the computer's load."""
CREEP = 0.1, 2.0
"""The first and the longest interval in seconds at which the gate moves, while a signal or a file is on its way."""
STUCK = 120.0
VARIABLES = {"KVSTORE_DEAD_AFTER": "8", "KVSTORE_DASHBOARD": "off", "PYTHONUNBUFFERED": "1"}


@dataclass
class Run:
    """`first_step`: that of the plain checkpoint. `outputs`: by machine, of those that were there at the end.

    `launchers`: the first machine of each run.
    """

    history: History
    first_step: int
    outputs: dict[int, str]
    launchers: list[int]

    def saves(self):
        return sorted(
            (note for number in set(self.launchers) for note in notes(self.history, "saved", number)
             if self.launchers[note.run] == number),
            key=lambda note: note.step,
        )  # fmt: skip


def notes(history, name, machine=0):
    return [record for record in history.records if name in record.values and record.machine == machine]


def script(command):
    return str(Path(__file__).with_name("published.py" if command.shape else "training.py"))


def run_alone(command, folder, python):
    """Return the history. The script's files stay in the folder."""
    folder.mkdir(exist_ok=True)
    history = History(folder)
    Gate(0, msgspec.to_builtins(command), step=NO_LIMIT).write(folder)
    variables = os.environ | environment(folder) | {MACHINE: "0"}
    program = [*python, script(command)]
    done = subprocess.run(
        program, cwd=folder, env=variables, capture_output=True, text=True, timeout=STUCK, check=False
    )
    assert done.returncode == 0, f"the command fails without gradkv too:\n{done.stderr}"
    history.update()
    return history


def run_job(draw, alone, alone_folder, folder, python):
    folder.mkdir()
    count = 1 + max(draw.machines - 1, *(number for event in draw.events for number in event.machines), 0)
    with machines(count, folder, None, range(count), **VARIABLES) as made:
        return _Driver(draw, folder, made, python).run(alone, alone_folder)


class _Driver:
    def __init__(self, draw, folder, made, python):
        self.draw, self.folder, self.machines, self.python = draw, folder, made, python
        self.command, self.history, self.gate = draw.command, History(folder), Gate(0, {})
        self.present, self.first_step, self.launchers, self.is_ending = set(), 0, [], False
        self.first, self.directory, self.earlier_jobs = 0, "saved", set()

    def run(self, alone, alone_folder):
        if self.draw.start == "plain checkpoint":
            last = self.draw.share * self.command.steps_alone
            saved = [note for note in notes(alone, "saved") if note.step <= last][-1]
            self.first_step, path = saved.step, saved.values["saved"]
            (self.machines[0].work / path).parent.mkdir(exist_ok=True)
            shutil.move(alone_folder / path, self.machines[0].work / path)
            self.command = msgspec.structs.replace(self.command, load=path)
        self.launch(range(self.draw.machines))
        for event in self.draw.events:
            self.wait(event, lambda event=event: self.is_due(event) or self.is_near_the_end())
            self.wait(event, lambda event=event: self.is_ready_for(event) or self.is_near_the_end(), creeps=True)
            if self.is_near_the_end():
                assert event.share >= 0.5, f"the job has nearly ended, and was never ready for {event}"
            else:
                self.cause(event)
        self.wait("the end", lambda: self.history.is_finishing)
        finishers, self.present = sorted(self.present), set()
        self.wait("the exits", lambda: all(self.machines[number].exit_code is not None for number in finishers))
        for number in finishers:
            assert self.machines[number].exit_code == 0, self.describe(number)
        outputs = {number: self.machines[number].output.read_text() for number in finishers}
        return Run(self.history, self.first_step, outputs, self.launchers)

    @property
    def progress(self):
        """In one machine's steps."""
        if self.command.samples:
            return self.first_step + self.history.samples / self.command.per_step
        return self.history.step

    def is_near_the_end(self):
        """Whether the job could end before the gate, or as many steps later, while a signal reaches its workers.

        An event that waits for a round or a checkpoint can be that late. Then no more events follow.
        """
        margin = 2 * LEAD * (len(self.present) if self.command.samples else 1)
        is_near = self.history.run == self.gate.run and self.progress + margin >= self.command.steps_alone
        self.is_ending |= is_near or self.history.is_finishing
        return self.is_ending

    def is_due(self, event):
        has_saved = event.kind not in ("reload", FROM_FRAMEWORK) or notes(self.history, "saved", event.machines[0])
        return self.has_had_a_round() and self.progress >= event.share * self.command.steps_alone and has_saved

    def is_ready_for(self, event):
        if event.kind == "resume" and not complete(parts_in(self.machines[self.first].work / self.directory)):
            return False
        return event.kind not in TAKEOVERS or all(map(self.has_copy, event.machines))

    def has_had_a_round(self):
        """Joiners wait for one."""
        own = (self.gate.run, "step", self.first)
        steps = [one for one in self.history.records if (one.run, one.kind, one.machine) == own]
        return bool(steps) and steps[-1].step > steps[0].step + steps[0].values["round"]

    def has_copy(self, number):
        """Whether it has one of a checkpoint of the running job."""
        with suppress(OSError):
            jobs = {one.job for one in parts_in(self.machines[self.first].work / self.directory)} - self.earlier_jobs
            return any(one.job in jobs for folder in self.machines[number].state.iterdir() for one in parts_in(folder))
        return False

    def cause(self, event):
        number = event.machines[0]
        if event.kind == "join":
            self.boot(number, "join", self.tokens()[-1])
            self.wait(event, lambda: any(one.machine == number for one in self.history.records), advances=False)
            self.admit([number])
        elif event.kind == "leave":
            self.present.remove(number)
            self.machines[number].command.terminate()
            self.wait(event, lambda: not self.machines[number].pids() or self.is_near_the_end(), creeps=True)
        elif event.kind == "preempt":
            self.present.remove(number)
            self.machines[number].power_off()
        elif event.kind in TAKEOVERS:
            self.take_over(event)
        else:
            self.resume(event)

    def admit(self, numbers):
        """Let the job run while these joiners take their first step, and then hold it until they have entered."""

        def has_entered(number):
            own = [one.kind for one in self.history.records if (one.run, one.machine) == (self.gate.run, number)]
            return "step" in own and bool({"step", "wait"}.intersection(own[own.index("step") + 1 :]))

        def is_over():
            return all(map(has_entered, numbers)) or self.history.is_finishing

        def stays_out(number):
            return "too little data is left" in self.machines[number].output.read_text()

        self.gate.step += LEAD
        self.gate.write(self.folder)
        self.wait("the entry", lambda: is_over() or any(map(stays_out, numbers)), advances=False)

        # Near the end of an epoch, a joiner waits for a further round, so that it repeats no samples.
        self.wait("the entry after a further round", is_over, creeps=True)

    def take_over(self, event):
        """Do what the new first machine's `join` says."""
        lost, new = self.machines[self.first], self.machines[event.machines[0]]
        self.present.remove(self.first)
        earlier = new.output.read_text().count("\n  gradkv launch")
        if event.kind.endswith("SIGTERM"):
            lost.command.terminate()
            self.wait("the stop", lambda: not lost.pids(), creeps=True)
        lost.destroy()
        self.wait("the advice", lambda: new.output.read_text().count("\n  gradkv launch") > earlier, advances=False)
        stopped, self.present = [self.machines[number] for number in self.present], set()
        for machine in stopped:
            machine.command.send_signal(signal.SIGINT)
        self.wait("the stop", lambda: not any(machine.pids() for machine in stopped), advances=False)

        arguments = new.takeover_arguments()
        if event.kind == FROM_FRAMEWORK:
            del arguments[(place := arguments.index("--resume")) : place + 2]
            self.load_from(new)
        self.first, self.directory = new.number, arguments[arguments.index("--checkpoint-dir") + 1]
        self.history.is_finishing = False
        self.gate.run += 1
        self.launch(event.machines, arguments[: arguments.index("--")])

        def have_started():
            return {one.machine for one in self.history.records if one.run == self.gate.run} == set(event.machines)

        self.wait(event, lambda: self.has_had_a_round() or self.is_near_the_end())
        if self.is_near_the_end():
            self.present = {self.first}  # the job may end with the round that the others wait for
        else:
            self.wait(event, have_started, advances=False)
            self.admit(event.machines[1:])

    def load_from(self, machine):
        """Have the command load that machine's last checkpoint, which also has to resume without gradkv."""
        saved = notes(self.history, "saved", machine.number)[-1]
        self.command = msgspec.structs.replace(self.command, load=saved.values["saved"])
        if self.command.loop in ("trainer", "lightning", "accelerate"):
            folder = shutil.copytree(machine.work, self.folder / f"alone-{self.gate.run}")
            [[first, *_]] = run_alone(self.command, folder, self.python).steps_by_process()
            assert first.updates != 1, f"without gradkv, {self.command.load} does not load the optimizer"

    def resume(self, event):
        """A `reload` has lost the periodic checkpoints, so it continues from the framework's."""
        stopped, self.present = [self.machines[number] for number in sorted(self.present)], set()
        for machine in stopped:
            machine.command.terminate()
        self.wait("the stop", lambda: not any(machine.pids() for machine in stopped), creeps=True)
        changes = {"rate": {"rate": 3 * self.command.rate}, "optimizer": {"optimizer": "other", "load": ""}}
        self.command = msgspec.structs.replace(self.command, **changes.get(event.change, {}))
        if event.kind == "reload":
            shutil.rmtree(self.machines[0].work / "saved")
            self.command = msgspec.structs.replace(self.command, load=notes(self.history, "saved")[-1].values["saved"])
        self.history.is_finishing = False
        self.gate.run += 1
        self.launch(event.machines, names_checkpoint=event.kind == "resume" and event.change in changes)

    def launch(self, numbers, arguments=None, names_checkpoint=False):
        self.gate.settings = msgspec.to_builtins(self.command)
        self.gate.step = max(self.history.step, self.first_step) + 1
        self.gate.write(self.folder)
        known, first = len(self.tokens()), self.machines[self.first]
        options = f"-n {len(numbers)} --remote-workers {len(numbers) - 1} --max-workers {SLOTS}"
        options += f" --host {first.address} --checkpoint-dir {self.directory} --checkpoint-every 2"
        if names_checkpoint:  # a changed command is refused otherwise
            options += f" --resume {self.directory}"
        with suppress(OSError):
            self.earlier_jobs |= {one.job for one in parts_in(first.work / self.directory)}
        self.launchers.append(self.first)
        if arguments:  # a takeover's command has the job's timings
            self.boot(self.first, *arguments)
        else:
            self.boot(self.first, "launch", *options.split(), timings=self.timings(numbers))
        self.wait("the token", lambda: len(self.tokens()) > known)
        for number in numbers[1:]:
            self.boot(number, "join", self.tokens()[-1])

    def timings(self, numbers):
        """The list is by rank, which machines get in the order of their arrival. The token carries it to joiners."""
        by_rank = [*numbers, *range(max(numbers) + 1, max(numbers) + 1 + SLOTS - len(numbers))]
        steps = [self.command.slowness if number == SLOW_MACHINE else 1 for number in by_rank]
        return {"step": steps, "exchange": self.command.exchange}

    def boot(self, number, *arguments, timings=None):
        variables = ["env", f"KVSTORE_TIMINGS={json.dumps(timings)}"] if timings else []
        self.machines[number].boot([*variables, *GRADKV, *arguments, "--", *self.python, script(self.command)])
        self.present.add(number)

    def tokens(self):
        output = self.machines[self.first].output
        return re.findall(r"gradkv join (\S+) --", output.read_text()) if output.exists() else []

    def wait(self, what, is_done, advances=True, creeps=False):
        """`creeps`: it takes real time and perhaps some steps, so the job must not use up all its steps meanwhile."""
        known, deadline = 0, 0.0
        interval, moved_at = CREEP[0] * creeps, time.monotonic()
        while True:
            exited = [number for number in self.present if self.machines[number].exit_code is not None]
            self.history.update()
            if is_done():
                return
            assert not exited, f"before {what}: {self.describe(exited[0])}"
            if len(self.history.records) + 1 > known:
                known, deadline = len(self.history.records) + 1, time.monotonic() + STUCK
            assert time.monotonic() < deadline, f"nothing happens before {what}: {self.describe(self.first)}"
            may_move = advances and time.monotonic() >= moved_at + interval
            if may_move and self.history.run == self.gate.run and self.history.step + LEAD > self.gate.step:
                interval, moved_at = min(2 * interval, CREEP[1]), time.monotonic()
                self.gate.step = self.history.step + LEAD
                self.gate.write(self.folder)
            time.sleep(POLL_SECONDS)

    def describe(self, number):
        machine = self.machines[number]
        return f"machine {number} has the exit code {machine.exit_code}\n{machine.output.read_text()[-4000:]}"
