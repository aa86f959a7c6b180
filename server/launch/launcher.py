"""Runs a whole job on this machine: `kvstore-server launch`. `supervision` decides, and this module acts.

One thread waits for everything: output of the processes, their ends, signals, time. Every process leads a session of
its own, so that a Ctrl-C reaches the launcher only, which passes it on, and so that the process's own children can be
ended with it. `guard` ends the job should the launcher itself be killed.
"""

from __future__ import annotations

import os
import selectors
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from kvstore.config import REQUIRED_FOR_GOSSIP, environment_of, read_config
from kvstore.errors import KVStoreError
from kvstore.launchers import guard
from kvstore.launchers.link import SchedulerLink
from kvstore.network.messages import Attend, Exited
from kvstore.server.launch.guests import Guest, Guests, Reception
from kvstore.server.launch.output import Lines, Process, Sink, prefix
from kvstore.server.launch.plan import Plan
from kvstore.server.launch.supervision import Action, Phase, Restart, Say, Signal, Supervision, ended
from kvstore.server.process import caught_signals
from kvstore.server.scheduler.process import State
from kvstore.server.tables import remark
from kvstore.terms import Role

TICK = 0.1
"""Seconds between polls of the processes. Usually an exit is noticed sooner, because the process's output closes."""
ANSWER = 3.0
"""Seconds that the scheduler has to say whether a worker had left; longer than it takes to end."""
SCHEDULER = Process(Role.SCHEDULER, 0)
WANTS_TORCHRUN = b"environment variable RANK expected, but not set"
"""PyTorch's error in a program that needs torchrun. We do not set torchrun's variables, because Hugging Face's Trainer
would then exchange all gradients itself."""
ENDS = "the job ends: "


def launch(
    plan: Plan, *, out: int = 1, err: int = 2, connect: Callable[[str, str], SchedulerLink] | None = None
) -> int:
    """Run the plan's job to its end; when this returns or raises, no process of the job is left.

    With restarts and snapshots, a job that lost a server is started again, as another job.

    Args:
        out, err: file descriptors that take the processes' output and the launcher's own remarks.
        connect: opens a link to the scheduler, given its endpoint and the job id; by default with the job's settings.

    Returns:
        0, or the exit code of the first process that failed (128 + n for signal n), or 128 + n if signal n stopped
        the launcher (130 for Ctrl-C), or 1 if the job could not start. A last line on `err` says which.
    """
    config = read_config(plan.environment(SCHEDULER, plan.port, os.environ), required=REQUIRED_FOR_GOSSIP)
    connect = connect or partial(SchedulerLink, config=config)
    sinks, supervision = (Sink(out), Sink(err)), Supervision(plan, plan.restarts)
    reception = Reception(config) if plan.elsewhere else None
    farewell = 1, "the job's launcher has failed"
    with caught_signals() as caught:
        try:
            while True:
                port = _Launch(supervision, *sinks, connect, caught, reception).run()
                if not supervision.again:
                    stopped = supervision.exit_code, ENDS + supervision.verdict
                    farewell = stopped if supervision.cut_short else (0, "")
                    return supervision.exit_code
                from kvstore.server.launch.snapshots import from_last_snapshot  # needs NumPy

                plan = from_last_snapshot(replace(plan, port=port) if reception else plan)  # guests know this port
                supervision = Supervision(plan, supervision.restarts)
        finally:
            if reception is not None:
                reception.close(*farewell)


class _Launch:
    def __init__(
        self,
        supervision: Supervision,
        out: Sink,
        err: Sink,
        connect: Callable[[str, str], SchedulerLink],
        signals: list[int],
        reception: Reception | None,
    ) -> None:
        self.plan, self.supervision, self.signals = supervision.plan, supervision, signals
        self.out, self.err, self.connect, self.reception = out, err, connect, reception
        self.link: SchedulerLink | None = None
        self.children: dict[Process, subprocess.Popen[bytes]] = {}  # the latest process in each place
        self.started: list[subprocess.Popen[bytes]] = []  # all of them, with those that were replaced
        self.port = self.plan.port
        self.wants_torchrun = False
        self.streams: dict[int, tuple[Lines, Sink]] = {}
        self.selector = selectors.DefaultSelector()
        for sink in (out, err):
            sink.interrupted = lambda: bool(self.signals) or self.supervision.interrupted
        try:
            self.guard = guard.Guard(self.plan.job)
        except OSError as error:
            raise KVStoreError(f"cannot start the launcher's guard process: {error}") from error

    def run(self) -> int:
        """Run the job to its end; return the port that its scheduler had."""
        try:
            self._start_scheduler()
            while self.supervision.phase is not Phase.OVER:
                self._wait(TICK)
                self._look()
            if self.reception and self.supervision.again:
                self.reception.halt(run=0, text=f"{self.supervision.verdict}; the whole job starts again")
        finally:
            self._clean_up()
        self._take_signals()  # a job that was interrupted meanwhile does not start again
        if self.supervision.verdict and not self.supervision.again:
            self._say(self.supervision.verdict + self.supervision.advice)
            if self.wants_torchrun:
                self._say(
                    "this program makes a process group of PyTorch. Start it by torchrun, under which stores work too:"
                    f"\n  torchrun --nproc-per-node {self.plan.workers} --no-python {shlex.join(self.plan.command)}"
                )
        return self.port

    # --- starting -------------------------------------------------------------------------------------------------

    def _start_scheduler(self) -> None:
        reading, writing = os.pipe()
        try:
            self._start(SCHEDULER, ("--ready-fd", str(writing)), (writing,))
        finally:
            os.close(writing)
        self.selector.register(reading, selectors.EVENT_READ, lambda: self._start_others(reading))

    def _start_others(self, reading: int) -> None:
        """The scheduler has told its endpoint in one line, or it has ended, which `_look` sees."""
        endpoint = os.read(reading, 4096).decode(errors="replace").strip()
        self.selector.unregister(reading)
        os.close(reading)
        if not endpoint:
            return
        port = endpoint.rpartition(":")[2]
        if not port.isdigit():
            self._act(self.supervision.failed(f"the scheduler told no port, but {endpoint!r}", time.monotonic()))
            return
        self.port = int(port)
        self._say(f"{self.plan.summary}; scheduler at {self.plan.host}:{port}")
        if self.reception and self.supervision.phase is Phase.STARTING:
            self.reception.guests.open(self.plan)
            if self.reception.guests.running < self.plan.elsewhere:
                self._say(self.plan.invitation(self.port, self.reception.port, os.environ))
        for process in self.plan.others:
            if self.supervision.phase is Phase.STARTING:  # else it is being stopped
                self._start(process)
        if self.supervision.phase is Phase.STARTING:
            self.link = self.connect(endpoint, self.plan.job)
            self.supervision.running()

    def _start(self, process: Process, more: Iterable[str] = (), fds: tuple[int, ...] = ()) -> None:
        pipe = subprocess.PIPE if self.plan.prefixed else None
        terminal = environment_of(progress="bar") if self.err.colour else {}  # the child sees only a pipe
        if process == SCHEDULER and self.plan.page is not None:
            fds = (*fds, self.plan.page.listener.fileno())
        try:
            child = subprocess.Popen(
                [*self.plan.argv(process), *more],
                env=terminal | self.plan.environment(process, self.port, os.environ),
                stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe,
                start_new_session=True, pass_fds=fds,
            )  # fmt: skip
        except OSError as error:
            self._act(self.supervision.failed(f"cannot start {process}: {error}", time.monotonic()))
            return
        self.guard.watch(child.pid)
        self.children[process] = child
        self.started.append(child)
        self.supervision.started(process, time.monotonic())
        for stream, sink in ((child.stdout, self.out), (child.stderr, self.err)):
            if stream is not None:
                os.set_blocking(stream.fileno(), False)
                self.streams[stream.fileno()] = Lines(prefix(process, colour=sink.colour), sink.colour), sink
                self.selector.register(stream, selectors.EVENT_READ, partial(self._copy, stream.fileno()))

    # --- watching -------------------------------------------------------------------------------------------------

    def _wait(self, seconds: float) -> None:
        for key, _ in self.selector.select(seconds):
            key.data()

    def _copy(self, stream: int) -> None:
        lines, sink = self.streams[stream]
        try:
            data = os.read(stream, 1 << 16)
        except BlockingIOError:
            return
        self.wants_torchrun |= WANTS_TORCHRUN in data
        sink.write(lines.feed(data, time.monotonic()) if data else lines.flush())
        if not data:
            self.selector.unregister(stream)
            del self.streams[stream]

    def _look(self) -> None:
        self._take_signals()
        now = time.monotonic()
        if (self.out.broken or self.err.broken) and not self.supervision.verdict:
            self._act(self.supervision.signalled(signal.SIGPIPE, now))
        ends = [(process, exit_code(self.children[process])) for process in self.supervision.alive]
        # Of those that ended together, one that was killed is the cause rather than one that complained about it.
        for process, code in sorted(((p, c) for p, c in ends if c is not None), key=lambda end: end[1]):
            if (process, code) == (SCHEDULER, 0):
                self._states()  # it may have given up processes that have not ended
            left = code != 0 and process.role is Role.WORKER and self._states().get(process.rank) == State.LEFT
            self._act(self.supervision.exited(process, code, now, self._suspended(), left))
        if self.reception:
            for guest, told in self.reception.receive():
                self._ended_elsewhere(self.reception.guests, guest, told, now)
            self.supervision.guests = self.reception.guests.running
        self._act(self.supervision.tick(now))

    def _ended_elsewhere(self, guests: Guests, guest: Guest, told: Attend, now: float) -> None:
        if guest.rank is None or self.supervision.again:
            return
        process, state = Process(Role.WORKER, guest.rank), self._states().get(guest.rank)
        # A failure before the job's first start only makes room for another attempt, as after a misspelt command.
        took_part = state != State.JOINING or self.supervision.restarts < self.plan.restarts
        if told.code:
            replaceable = took_part and state != State.LEFT and not told.leaves
            actions = self.supervision.failed_elsewhere(
                process, told.code, now, self._suspended(), replaceable=replaceable, was_cut_off=guest.was_cut_off
            )
            for action in actions:
                if isinstance(action, Restart):  # the last action
                    guests.start(guest, f"{ended(process, told.code)}; starting another in its place")
                    return
                # A newcomer to a gossip job has a rank there that we do not know, so the scheduler is not told.
                if process.rank < self.plan.workers or not isinstance(action, Exited):
                    self._act([action])
        # A guest whose worker finished well stays while restarts are left: the whole job may yet start again.
        may_start_again = state == State.LEFT and not told.code and self.supervision.restarts
        if not may_start_again and not self.supervision.cut_short:
            guests.dismiss(guest, vacant=not took_part or (self.plan.outlasts and state != State.LEFT))

    def _suspended(self) -> list[Process]:
        return [process for process in self.supervision.alive if _is_stopped(self.children[process])]

    def _take_signals(self) -> None:
        while self.signals:
            self._act(self.supervision.signalled(self.signals.pop(0), time.monotonic()))

    def _states(self) -> dict[int, str]:
        """Ask the scheduler for the `State` of each worker, by rank.

        Notes which servers it has given up and, if this is its final status before it exits, the outcome of the job.
        """
        deadline, runs = time.monotonic() + ANSWER, True
        while self.link and runs and time.monotonic() < deadline:
            runs = exit_code(self.children[SCHEDULER]) is None
            if (status := self.link.ask(TICK)) is not None:
                if all(p.state == State.JOINING for p in status.processes):
                    return dict.fromkeys(range(self.plan.workers), State.JOINING)
                states = {p.rank: p.state for p in status.processes if p.role is Role.WORKER}
                self.supervision.outcome = states if self.link.last_status else None
                lost = [Process(p.role, p.rank) for p in status.processes if p.state == State.LOST]
                self.supervision.lost_servers = [process for process in lost if process.role is Role.SERVER]
                return states
        return {}

    def _act(self, actions: Iterable[Action]) -> None:
        for action in actions:
            match action:
                case Exited() if self.link is not None:
                    self.link.tell(action)
                case Signal(number):
                    if self.reception:
                        self.reception.halt(signal=int(number), text=ENDS + self.supervision.verdict)
                    for process in self.supervision.workers:
                        guard.send(-self.children[process].pid, number)
                case Say(text):
                    self._say(text)
                case Restart(process):
                    self._start(process)

    def _say(self, text: str) -> None:
        self.err.write(f"{remark(text)}\n".encode(errors="replace"))

    # --- ending ---------------------------------------------------------------------------------------------------

    def _clean_up(self) -> None:
        """End what is left of the job, and show the rest of its output."""
        job, groups = self.plan.job, [child.pid for child in self.started]
        hurries = self.supervision.kills or self.supervision.phase is not Phase.OVER  # or an exception is on its way
        known = {self.children[process].pid for process in self.supervision.alive}
        if not self.supervision.workers and (survivors := guard.survivors(job, groups) - known):
            self._say(
                f"ending {len(survivors)} processes that the job left behind: {', '.join(map(str, sorted(survivors)))}"
            )
        patience = 0.0 if hurries else self.plan.patience
        if survivors := guard.end(job, groups, patience, self._wait, lambda: bool(self.signals)):
            self._say(f"could not end {', '.join(map(str, sorted(survivors)))}")
        deadline = time.monotonic() + 1.0
        while self.streams and time.monotonic() < deadline:
            self._wait(TICK)
        for lines, sink in self.streams.values():
            sink.write(lines.flush())
        for child in self.started:
            child.poll()
            for stream in (child.stdout, child.stderr):
                if stream is not None:
                    stream.close()
        self.guard.dismiss()
        if self.link is not None:
            self.link.close()
        self.selector.close()


def exit_code(child: subprocess.Popen[bytes]) -> int | None:
    """Exit code, below 0 for a signal, None while it runs.

    Where the system allows it, the child is not reaped. So its pid, which is also the id of its process group, cannot
    be reused before the launch is over.
    """
    if child.returncode is not None or not hasattr(os, "waitid"):
        return child.poll()
    seen = os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    if seen is None:
        return None
    return seen.si_status if seen.si_code == os.CLD_EXITED else -seen.si_status


def _is_stopped(child: subprocess.Popen[bytes]) -> bool:
    """Return whether a signal has stopped it and it has not continued since."""
    with suppress(AttributeError, ChildProcessError):  # not on this system; it has ended
        return os.waitid(os.P_PID, child.pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT) is not None
    return False
