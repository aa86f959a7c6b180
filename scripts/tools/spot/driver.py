"""Runs a plan. The training waits at a gate that the driver moves, so events depend on progress and not on speed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from kvstore.checkpoint.periodic import PeriodicCheckpoint, complete, parts_in
from scripts.bench import network
from scripts.tools.spot.checks import Outcome
from scripts.tools.spot.history import Gate, History
from scripts.tools.spot.machines import PORT, Machine, environment, machines
from scripts.tools.spot.plan import (
    FAULTY,
    FINISH,
    FIRST,
    MAX_WORKERS,
    PYTHON,
    RESTARTS,
    SAMPLES,
    SYNC_EVERY,
    Event,
    Plan,
)

GRADKV = (sys.executable, "-m", "kvstore.server")
DEAD_AFTER = 10.0
PAUSE = 4.0
"""Seconds of a `pause`: longer than the plans' round deadline, and shorter than `DEAD_AFTER`."""
STUCK = 240.0
"""Seconds without a new line in the log after which a run is given up."""
POLL_SECONDS = 0.02
MEMORY_SECONDS = 5.0
NO_LIMIT = 1 << 60
TIMINGS = '{"step": [1, 2, 1], "exchange": 1}'
"""For a plan with `balance`: worker 1 has half the speed. Measured speeds would include the waits at the gate."""


class RunError(Exception):
    """The job hangs, or a machine has ended before its time."""


def training_command(loop: str, size: int, python: Sequence[str]) -> list[str]:
    script = [*python, "-m", "scripts.tools.spot.probe", loop]
    if size == PYTHON:
        return script
    return [*python, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={size}", "--no-python", *script]


def evaluate(loop: str, models: Iterable[Path], folder: Path, python: Sequence[str]) -> list[tuple[str, float]]:
    """Return the digest and the relative loss of each saved model. Raises RunError if one does not load."""
    command = [*python, "-m", "scripts.tools.spot.evaluate", loop, *map(str, models)]
    variables = os.environ | environment(folder)
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=STUCK, check=False)
    if done.returncode:
        raise RunError(f"a saved model does not load:\n{done.stderr}")
    return [(digest, loss) for digest, loss in json.loads(done.stdout.splitlines()[-1])]


def run(plan: Plan, folder: Path, python: Sequence[str] = (sys.executable,)) -> Outcome:
    """Run the job in an empty folder, which keeps the disks and the output. Raises RunError."""
    variables = {"KVSTORE_DEAD_AFTER": str(DEAD_AFTER), "KVSTORE_DASHBOARD": "off", "PYTHONUNBUFFERED": "1"}
    if plan.settings.get("balance"):
        variables["KVSTORE_TIMINGS"] = TIMINGS
    with machines(len(plan.all_sizes), folder, plan.link, **variables) as made:
        return _Driver(plan, folder, made, python).run()


class _Driver:
    def __init__(self, plan: Plan, folder: Path, made: list[Machine], python: Sequence[str]) -> None:
        self._plan, self._folder, self._machines, self._python = plan, folder, made, python
        self._first = made[FIRST]
        self._history, self._gate = History(folder), Gate(plan.epochs, plan.settings, plan.pretrained)
        self._outcome = Outcome(plan, self._history)
        self._present: set[int] = set()
        """The machines that are expected to train."""
        self._token = ""
        self._began = self._memory_read_at = time.monotonic()

    def run(self) -> Outcome:
        self._gate.write(self._folder)
        self._launch()
        self._wait("the token", self._read_token)
        for number in range(1, len(self._plan.sizes)):
            self._join(number)
        self._open_gate(SYNC_EVERY)
        self._await_training(self._present)
        self._began = time.monotonic()
        for event in self._plan.events:
            if event.moment != FINISH:
                self._train_until(event.share)
                self._suffer(event)
        self._train_until(None)
        return self._finish()

    # --- machines ---

    def _launch(self) -> None:
        plan, workers = self._plan, len(self._plan.sizes)
        options = f"-n {workers} --remote-workers {workers - 1} --max-workers {MAX_WORKERS}"
        options += f" --host {network.FIRST}:{PORT} --checkpoint-dir saved --max-restarts {plan.max_restarts}"
        if plan.checkpoint_every:
            options += f" --checkpoint-every {plan.checkpoint_every}"
        self._boot(FIRST, "launch", *options.split())

    def _join(self, number: int) -> None:
        self._boot(number, "join", self._token)

    def _boot(self, number: int, *arguments: str) -> None:
        training = training_command(self._plan.loop, self._plan.all_sizes[number], self._python)
        self._machines[number].boot([*GRADKV, *arguments, "--", *training])
        self._present.add(number)

    def _read_token(self) -> bool:
        if found := re.search(r"gradkv join (\S+) --", self._first.output.read_text()):
            self._token = found[1]
        return bool(found)

    def _training_pids(self, number: int) -> list[int]:
        started = {record.pid for record in self._history.records if record.kind == "start"}
        return sorted(started & self._machines[number].pids())

    def _roles(self, number: int) -> dict[int, str]:
        """Return the role of each process of gradkv on a machine, by pid."""
        roles = dict.fromkeys(self._training_pids(number), "training")
        for pid in self._machines[number].pids():
            with suppress(psutil.Error):
                words = psutil.Process(pid).cmdline()
                for role in {"launch", "join", "server", "scheduler"}.intersection(words):
                    roles[pid] = role
        return roles

    def _checkpoints(self) -> set[PeriodicCheckpoint]:
        return set(complete(parts_in(self._first.work / "saved")))

    # --- progress ---

    def _wait(self, what: str, is_done: Callable[[], bool], meanwhile: Callable[[], None] = lambda: None) -> None:
        """Follow the log until something is so. Raises RunError."""
        known, deadline = len(self._history.records), time.monotonic() + STUCK
        while True:
            self._history.update()
            if is_done():
                return
            if len(self._history.records) > known:
                known, deadline = len(self._history.records), time.monotonic() + STUCK
            if time.monotonic() > deadline:
                raise RunError(f"nothing happened for {STUCK:g} s at step {self._history.step}, waiting for {what}")
            for number in self._present:
                if (code := self._machines[number].exit_code) is not None:
                    raise RunError(f"machine {number} exited with {code} at step {self._history.step}, before {what}")
            meanwhile()
            self._read_memory()
            time.sleep(POLL_SECONDS)

    def _open_gate(self, step: int) -> None:
        if step > self._gate.step:
            self._gate.step = step
            self._gate.write(self._folder)

    def _train_until(self, share: float | None) -> None:
        """Let the job train so much, or to its end, but no faster than the plan's duration allows."""
        total = self._plan.epochs * SAMPLES

        def is_done() -> bool:
            return self._history.is_finishing or (share is not None and self._history.samples >= share * total)

        def keep_pace() -> None:
            if time.monotonic() - self._began >= self._plan.seconds * min(self._history.samples / total, 1.0):
                self._open_gate(self._history.step + SYNC_EVERY)

        self._wait("the training", is_done, keep_pace)

    def _creep_until(self, what: str, is_done: Callable[[], bool], progress: Callable[[], int] = lambda: 0) -> None:
        """Wait for something that may need rounds, such as a join, and use up few of them on a slow computer.

        The gate opens for one round at a time, at intervals that triple until `progress` changes.
        """
        shortest = 0.3
        interval, opened_at, known = shortest, time.monotonic(), progress()

        def creep() -> None:
            nonlocal interval, opened_at, known
            if self._history.is_finishing:
                raise RunError(f"the training ended at step {self._history.step}, before {what}")
            if progress() != known:
                interval, known = shortest, progress()
            if self._history.step >= self._gate.step and time.monotonic() > opened_at + interval:
                self._open_gate(self._history.step + SYNC_EVERY)
                interval, opened_at = 3 * interval, time.monotonic()

        self._wait(what, is_done, creep)

    def _await_training(self, numbers: set[int]) -> None:
        """Wait until each of these machines has trained through two more rounds of the current run."""
        since = len(self._history.records)

        def lagging() -> set[int]:
            found = set(numbers)
            for steps in self._history.steps_by_process(since):
                # A joiner skips steps after its first one.
                if (
                    len(steps) > 1
                    and steps[0].run == self._gate.run
                    and steps[-1].step - steps[1].step >= 2 * SYNC_EVERY
                ):
                    found.discard(steps[0].machine)
            return found

        def progress() -> int:
            """The lines of the slowest machine, since the others could train on without it."""
            recent = [record.machine for record in self._history.records[since:] if record.run == self._gate.run]
            return min((recent.count(number) for number in lagging()), default=0)

        self._creep_until(f"machines {sorted(numbers)} train", lambda: not lagging(), progress)

    def _await_moment(self, moment: str) -> None:
        if moment == "at a checkpoint":
            known = self._checkpoints()
            self._creep_until("a checkpoint", lambda: bool(self._checkpoints() - known))
            return
        # The gate stands up to a round ahead. A round follows the last step before a multiple of SYNC_EVERY.
        next_round = (self._gate.step // SYNC_EVERY + 1) * SYNC_EVERY
        self._open_gate(next_round if moment == "in a round" else next_round + 2)
        self._wait("the gate", lambda: self._history.step >= self._gate.step or self._history.is_finishing)

    def _read_memory(self) -> None:
        if not self._plan.seconds or time.monotonic() < self._memory_read_at + MEMORY_SECONDS:
            return
        self._memory_read_at = time.monotonic()
        for number in self._present:
            for pid, role in self._roles(number).items():
                with suppress(psutil.Error):
                    sample = (time.monotonic() - self._began, psutil.Process(pid).memory_info().rss / 1e6)
                    self._outcome.memory.setdefault(f"{role} {pid} of machine {number}", []).append(sample)

    # --- events ---

    def _suffer(self, event: Event) -> None:
        """Cause an event, and wait until all machines that remain train again."""
        if event.kind in RESTARTS:
            self._creep_until("a checkpoint", lambda: bool(self._checkpoints()))
        self._await_moment(event.moment)
        self._strike(event)
        if event.kind in ("freeze", "cut"):
            pids = self._training_pids(event.machine)
            self._await_training(self._present - {event.machine})
            _send(pids, signal.SIGCONT)
            self._machines[event.machine].set_link(carries=True)
        self._await_training(self._present)

    def _strike(self, event: Event) -> None:
        print(f"{time.monotonic() - self._began:6.1f} s, step {self._history.step}: {event}", flush=True)
        machine, kind = self._machines[event.machine], event.kind
        if kind in RESTARTS:
            self._gate.run += 1
        elif kind in FAULTY:
            self._gate.faults.append((event.machine, kind))
        self._gate.write(self._folder)

        if kind == "join":
            self._join(event.machine)
        elif kind == "leave":
            assert machine.command is not None
            machine.command.terminate()
            self._present.remove(event.machine)
        elif kind == "preempt":
            machine.power_off()
            self._present.remove(event.machine)
        elif kind == "reboot":
            machine.power_off()
            self._launch()
        elif kind == "cut":
            machine.set_link(carries=False)
        elif kind == "crash":
            _send(self._training_pids(event.machine)[-1:], signal.SIGKILL)
        elif kind in ("server", "scheduler"):
            _send([pid for pid, role in self._roles(FIRST).items() if role == kind], signal.SIGKILL)
        elif kind in ("pause", "freeze"):
            pids = self._training_pids(event.machine)
            _send(pids, signal.SIGSTOP)
            if kind == "pause":
                time.sleep(PAUSE)
                _send(pids, signal.SIGCONT)

    def _finish(self) -> Outcome:
        self._open_gate(NO_LIMIT)
        last = [event for event in self._plan.events if event.moment == FINISH]
        for event in last:
            self._strike(event)
        self._gate.may_finish = True
        self._gate.write(self._folder)

        remaining, self._present = [self._machines[number] for number in sorted(self._present)], set()
        finishers = [machine for machine in remaining if machine.number not in {event.machine for event in last}]
        self._wait("the machines exit", lambda: all(machine.exit_code is not None for machine in finishers))
        _send(self._training_pids(FIRST), signal.SIGCONT)  # a frozen worker wakes up, and finds the job over
        started = [machine for machine in self._machines if machine.command is not None]
        self._wait("all processes end", lambda: not any(machine.pids() for machine in started))

        self._outcome.exit_codes = {machine.number: machine.command.wait() for machine in remaining if machine.command}
        self._outcome.restarts = self._first.output.read_text().count("restarting the job")
        saved = {machine.number: machine.work / "model" for machine in finishers}
        if not any(self._outcome.exit_codes.values()):
            models = evaluate(self._plan.loop, saved.values(), self._folder, self._python)
            self._outcome.models = dict(zip(saved, models, strict=True))
        return self._outcome


def _send(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
