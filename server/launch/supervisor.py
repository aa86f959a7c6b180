"""The supervisor: runs the scheduler and servers of a job under every launcher. `supervision` decides, this acts.

It opens the dashboard, chooses the checkpoint to resume from, starts the processes and replaces those that fail. Under
`kvstore-server launch` it runs the workers too; under torchrun, Slurm and Ray it is a process of its own (`external`).

One thread waits for everything: output of the processes, their ends, signals, time. Every process leads a session of
its own, so that a Ctrl-C reaches the launcher only, which passes it on, and so that the process's own children can be
ended with it. `guard` ends the job should the launcher itself be killed.
"""

from __future__ import annotations

import os
import selectors
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING

import msgspec

from kvstore.config import ENVIRONMENT, REQUIRED_FOR_GOSSIP, environment_of, read_config
from kvstore.errors import JoinError, KVStoreError
from kvstore.launchers import guard
from kvstore.launchers.link import SchedulerLink
from kvstore.launchers.supervised import Answer
from kvstore.network.addresses import scheduler_endpoint
from kvstore.network.messages import Exited, JoinHeartbeat
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.gateway import Gateway
from kvstore.server.launch.guests import Guest, Guests
from kvstore.server.launch.output import Lines, Process, Sink, prefix
from kvstore.server.launch.plan import Plan, new_job
from kvstore.server.launch.supervision import Action, Phase, Restart, Say, Signal, Supervision, ended
from kvstore.server.observe.web import Address
from kvstore.server.process import caught_signals
from kvstore.server.tables import remark
from kvstore.shared_types import MUST_RESTART, Failure, Role

if TYPE_CHECKING:
    from kvstore.server.launch.ssh.workers import SshWorkers

TICK = 0.1
"""Seconds between polls of the processes. Usually an exit is noticed sooner, because the process's output closes."""
SLOTS_EVERY = 1.0
"""Seconds between two looks at the ranks, while a job is elastic or its worker 0 may need a checkpoint."""
ANSWER = 3.0
"""Seconds that the scheduler has to say whether a worker had left; longer than it takes to end."""
HANDOVER = 0.5
"""Seconds that the scheduler has to confirm the loss of this machine's servers before they are stopped."""
LONGEST_TMPDIR = 70
"""Bytes of a TMPDIR in which the path of a server's socket still fits into the system's limit of 107."""
SCHEDULER = Process(Role.SCHEDULER, 0)
WANTS_TORCHRUN = b"environment variable RANK expected, but not set"
"""PyTorch's error in a program that needs torchrun. We do not set torchrun's variables, because Hugging Face's Trainer
would then exchange all gradients itself."""
ENDS = "stopping the job: "


def supervise(
    plan: Plan,
    *,
    out: int = 1,
    err: int = 2,
    connect: Callable[[str, str], SchedulerLink] | None = None,
    adapter: Connection | None = None,
    ssh: SshWorkers | None = None,
) -> int:
    """Run the plan's job to its end; when this returns or raises, no process of the job is left.

    With restarts and checkpoints, a job that lost a server is started again, as another job.

    Args:
        out, err: file descriptors that take the processes' output and the supervisor's own messages.
        connect: opens a link to the scheduler, given its endpoint and the job id; by default with the job's settings.
        adapter: the connection to `Supervised`, for a plan with a `share`.
        ssh: starts the remote workers, which otherwise people do. The caller closes it.

    Returns:
        0, or the exit code of the first process that failed (128 + n for signal n), or 128 + n if signal n stopped
        the supervisor (130 for Ctrl-C), or 1 if the job could not start. A last line on `err` says which.

    Raises:
        ConfigError, CheckpointError: a port or the checkpoint directory cannot be used.
    """
    config = read_config(plan.environment(SCHEDULER, plan.port, os.environ), required=REQUIRED_FOR_GOSSIP)
    connect = connect or partial(SchedulerLink, config=config, first=plan.has_scheduler)
    sinks, farewell = (Sink(out), Sink(err)), (1, "the job's launcher has failed")
    with ExitStack() as stack:
        if plan.has_scheduler:
            plan = _resumed(plan, sinks[1])
        gateway = stack.enter_context(closing(Gateway(plan.public, config))) if plan.elsewhere else None
        plan = replace(plan, public=gateway.address) if gateway else plan
        if plan.has_scheduler and plan.dashboard is not None:
            page = stack.enter_context(Address.at(plan.dashboard))
            _say(sinks[1], f"dashboard at {page.url}")
            plan = replace(plan, page=page)
        endpoint = "" if plan.has_scheduler else scheduler_endpoint(config)
        supervision, caught = Supervision(plan, plan.restarts), stack.enter_context(caught_signals())
        try:
            while True:
                _Launch(supervision, *sinks, connect, caught, gateway, adapter, ssh).run(endpoint)
                if not supervision.again:
                    stopped = supervision.exit_code, ENDS + supervision.verdict
                    farewell = stopped if supervision.cut_short else (0, "")
                    if gateway and plan.is_elastic and supervision.outcome and not supervision.cut_short:
                        gateway.reception.guests.turn_away(supervision.outcome)
                    return supervision.exit_code
                # A new id keeps the checkpoint files of the two jobs apart.
                plan = _resumed(replace(plan, job=new_job()), sinks[1])
                if not plan.env.get(ENVIRONMENT["resume"]):
                    _say(sinks[1], "there is no checkpoint yet; starting from scratch")
                if gateway and plan.is_elastic:
                    present = plan.workers - plan.elsewhere + len(gateway.reception.guests.present)
                    plan = replace(plan, initial=min(max(present, plan.min_workers, 1), plan.workers))
                supervision = Supervision(plan, supervision.restarts)
        finally:
            if gateway is not None:
                say = partial(_say, sinks[1])
                gateway.reception.end(*farewell, hurries=lambda: bool(caught) or supervision.interrupted, say=say)
                supervision.note_interrupted(gateway.reception.guests.interrupted)
                if supervision.losses:
                    say(supervision.losses)


def _resumed(plan: Plan, err: Sink) -> Plan:
    """Return the plan with the checkpoint that its next start resumes from, if there is one."""
    if not (plan.snapshots or plan.resume):
        return plan
    from kvstore.launchers.resume import find_starting_point  # needs NumPy

    start = find_starting_point(plan.snapshots, plan.resume)
    if start.resume:
        _say(err, f"resuming from {start.description}; later rounds will be repeated")
    return replace(plan, env={**plan.env, **environment_of(snapshot_dir=start.directory, resume=start.resume)})


def _say(err: Sink, text: str) -> None:
    err.write(f"{remark(text)}\n".encode(errors="replace"))


class _Launch:
    def __init__(
        self,
        supervision: Supervision,
        out: Sink,
        err: Sink,
        connect: Callable[[str, str], SchedulerLink],
        signals: list[int],
        gateway: Gateway | None,
        adapter: Connection | None,
        ssh: SshWorkers | None,
    ) -> None:
        self.plan, self.supervision, self.signals = supervision.plan, supervision, signals
        self.out, self.err, self.connect, self.gateway = out, err, connect, gateway
        self.reception = gateway.reception if gateway else None
        self.starting: dict[Process, int] = {}  # the pipes on which processes will tell their endpoints
        self.link: SchedulerLink | None = None
        self.children: dict[Process, subprocess.Popen[bytes]] = {}  # the latest process in each place
        self.started: list[subprocess.Popen[bytes]] = []  # all of them, with those that were replaced
        self.port = self.plan.port
        self.slots_due = 0.0
        self.job_started = False
        self.wants_torchrun = self.told_verdict = False
        self.streams: dict[int, tuple[Lines, Sink]] = {}
        self.selector = selectors.DefaultSelector()
        self.ssh = ssh
        if ssh is not None:
            self.selector.register(ssh, selectors.EVENT_READ, ssh.copy_output)
        for sink in (out, err):
            sink.interrupted = lambda: bool(self.signals) or self.supervision.interrupted
        self.adapter, self.parent = adapter, os.getppid()
        # Another launcher's workers carry the job id too, so there only our own process groups are ended.
        self.mark = new_job() if self.plan.share else self.plan.job
        try:
            # The servers' TMPDIR, so that a killed one leaves nothing behind.
            is_long = len(tempfile.gettempdir().encode()) > LONGEST_TMPDIR
            self.scratch = tempfile.mkdtemp(prefix="kv-", dir="/tmp" if is_long else None)
            self.guard = guard.Guard(self.mark, self.scratch)
        except OSError as error:
            raise KVStoreError(f"cannot start the launcher's guard process: {error}") from error

    def run(self, endpoint: str) -> None:
        """Run the job to its end. `endpoint`: the scheduler's, if it runs elsewhere."""
        try:
            if endpoint:
                self._start_others(endpoint)
            else:
                self._start(SCHEDULER)
            while self.supervision.phase is not Phase.OVER:
                self._wait(TICK)
                self._look()
            if self.reception and self.supervision.again:
                self.reception.halt(run=0, text=f"{self.supervision.verdict}; restarting the job")
        finally:
            self._clean_up()
        self._take_signals()  # a job that was interrupted meanwhile does not start again
        if self.supervision.verdict and not self.supervision.again and not self.told_verdict:
            self._say(self.supervision.verdict + self.supervision.advice)
            if self.wants_torchrun:
                self._say(
                    "this program creates a PyTorch process group. Start it with torchrun, which also supports "
                    f"stores:\n  torchrun --nproc-per-node {self.plan.workers} --no-python "
                    f"{shlex.join(self.plan.command)}"
                )

    # --- starting -------------------------------------------------------------------------------------------------

    def _start(self, process: Process) -> None:
        """Start a process. The scheduler, and servers behind a gateway, tell their endpoint through a pipe."""
        if process != SCHEDULER and not (self.gateway and process.role is Role.SERVER):
            self._spawn(process)
            return
        reading, writing = os.pipe()
        try:
            self._spawn(process, ("--ready-fd", str(writing)), (writing,))
        finally:
            os.close(writing)
        self.starting[process] = reading
        self.selector.register(reading, selectors.EVENT_READ, partial(self._read_endpoint, process))

    def _read_endpoint(self, process: Process) -> None:
        """A process has told its endpoint in one line, or it has ended, which `_look` sees."""
        endpoint = os.read(self.starting[process], 4096).decode(errors="replace").strip()
        self._stop_reading(process)
        if not endpoint or endpoint.startswith("ipc://"):  # the second with KVSTORE_TRANSPORT=ipc
            return
        port = endpoint.rpartition(":")[2]
        if not port.isdigit():
            who = "the scheduler" if process == SCHEDULER else process
            self._act(self.supervision.failed(f"expected a port from {who}, got {endpoint!r}", time.monotonic()))
            return
        if self.gateway:
            self.gateway.add(process, int(port))
        if process != SCHEDULER or self.link is not None:  # or it replaces a failed one
            return
        self.port = int(port)
        self._say(f"{self.plan.summary}; scheduler at {self.plan.host}:{port}")
        if self.reception and self.supervision.phase is Phase.STARTING:
            self.reception.guests.open(self.plan)
            if self.ssh is not None:
                self.ssh.open(self.plan, self.out, self.err)
            elif self.reception.guests.running < max(self.plan.awaited, 1):
                self._say(self.plan.invitation(os.environ))
        self._start_others(endpoint)

    def _stop_reading(self, process: Process) -> None:
        if (reading := self.starting.pop(process, None)) is not None:
            self.selector.unregister(reading)
            os.close(reading)

    def _remove_route(self, process: Process) -> None:
        self._stop_reading(process)
        if self.gateway:
            self.gateway.remove(process)

    def _start_others(self, endpoint: str) -> None:
        for process in self.plan.others:
            if self.supervision.phase is Phase.STARTING:  # else it is being stopped
                self._start(process)
        if self.supervision.phase is Phase.STARTING:
            self.link = self.connect(endpoint, self.plan.job)
            self.supervision.running()
            if self.adapter is not None:
                self.selector.register(self.adapter, selectors.EVENT_READ, partial(self._hear_adapter, self.adapter))
                self._answer_adapter(self.adapter)

    def _spawn(self, process: Process, more: Iterable[str] = (), fds: tuple[int, ...] = ()) -> None:
        pipe = subprocess.PIPE if self.plan.prefixed else None
        terminal = environment_of(progress="bar") if self.err.colour else {}  # the child sees only a pipe
        if process == SCHEDULER and self.plan.page is not None:
            fds = (*fds, self.plan.page.listener.fileno())
        scratch = {"TMPDIR": self.scratch} if process.role is Role.SERVER else {}
        try:
            child = subprocess.Popen(
                [*self.plan.argv(process), *more],
                env=terminal | self.plan.environment(process, self.port, os.environ | scratch),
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
        if self.adapter is not None and os.getppid() != self.parent:  # its forked children may keep the connection open
            self._act(self.supervision.abandoned(signal.SIGKILL))
        if (self.out.broken or self.err.broken) and not self.supervision.verdict:
            self._act(self.supervision.signalled(signal.SIGPIPE, now))
        ends = [(process, exit_code(self.children[process])) for process in self.supervision.alive]
        # Of those that ended together, one that was killed is the cause rather than one that complained about it.
        for process, code in sorted(((p, c) for p, c in ends if c is not None), key=lambda end: end[1]):
            self._remove_route(process)
            if (process, code) == (SCHEDULER, 0):
                self._states()  # it may have given up processes that have not ended
            left = code != 0 and process.role is Role.WORKER and self._states().get(process.rank) == SlotState.LEFT
            if self.plan.is_elastic and process.role is Role.WORKER and self._states().get(0) == SlotState.JOINING:
                self.supervision.exited_before_start(process, code, now)
            self._act(self.supervision.exited(process, code, now, self._suspended(), left))
        if self.reception:
            reports = self.reception.receive()
            self._act(map(Say, self.reception.guests.take_news()))
            if self.plan.is_elastic or self.reception.guests.files:
                self._follow_slots(self.reception.guests, now)
            for guest, told in reports:
                self._ended_elsewhere(self.reception.guests, guest, told, now)
            if self.ssh is not None:
                self._act(self.ssh.look(self.supervision, self.reception.guests, now))
            self.supervision.guests = self.reception.guests.running
        self._act(self.supervision.tick(now))

    def _follow_slots(self, guests: Guests, now: float) -> None:
        """Keep the guests and the scheduler informed of each other."""
        if now >= self.slots_due and self.supervision.takes_workers:
            states = self._states()
            if self.job_started:
                guests.files = []
            if self.plan.is_elastic:
                guests.follow_slots(states, [process.rank for process in self.supervision.workers])
            self.slots_due = time.monotonic() + SLOTS_EVERY
        for rank in guests.take_departed():
            self._act(self.supervision.left_elsewhere(rank))

    def _hear_adapter(self, adapter: Connection) -> None:
        """The adapter reports a replaced worker, or has died."""
        try:
            rank = int(adapter.recv_bytes())
        except (EOFError, OSError):
            self.selector.unregister(adapter)
            self._act(self.supervision.abandoned(signal.SIGKILL))
            return
        if self.supervision.takes_workers:
            self._act([Exited(role=Role.WORKER, rank=rank, code=1, replaced=True)])
            for _ in range(2):  # a scheduler that ends because it cannot replace the worker may still answer once
                self._states()
            self._look()
        self._answer_adapter(adapter)

    def _answer_adapter(self, adapter: Connection) -> None:
        resume = self.plan.env.get(ENVIRONMENT["resume"], "")
        settings = {"root_port": self.port, "snapshot_dir": self.plan.snapshots, "resume": resume}
        failure = None if self.supervision.takes_workers else Failure.of(JoinError("the job is over"))
        with suppress(OSError):  # it has died, which `_hear_adapter` sees
            adapter.send_bytes(msgspec.json.encode(Answer(settings, failure)))

    def _ended_elsewhere(self, guests: Guests, guest: Guest, told: JoinHeartbeat, now: float) -> None:
        if guest.rank is None or self.supervision.again:
            return
        process, state = Process(Role.WORKER, guest.rank), self._states().get(guest.rank)
        if exit_code(self.children[SCHEDULER]) == MUST_RESTART:  # the worker may have failed only for that reason
            return
        # A failure before the job's first start only makes room for another attempt, as after a misspelt command.
        took_part = state != SlotState.JOINING or self.supervision.restarts < self.plan.restarts
        took_part &= state != SlotState.VACANT
        if told.code:
            replaceable = took_part and state != SlotState.LEFT and not told.leaves
            actions = self.supervision.failed_elsewhere(
                process, told.code, now, self._suspended(), replaceable=replaceable, was_cut_off=guest.was_cut_off
            )
            for action in actions:
                if isinstance(action, Restart):  # the last action
                    guests.start(guest, f"{ended(process, told.code)}; starting a replacement")
                    return
                # A newcomer to a gossip job has a rank there that we do not know, so the scheduler is not told.
                if process.rank < self.plan.workers or not isinstance(action, Exited):
                    self._act([action])
        elif took_part:
            self.supervision.finished.add(guest.rank)
        # A guest whose worker finished well stays while restarts are left: the whole job may yet start again.
        may_start_again = state == SlotState.LEFT and not told.code and self.supervision.restarts
        may_start_again = may_start_again and not self.plan.is_elastic
        if not may_start_again and not self.supervision.cut_short:
            guests.dismiss(guest, vacant=not took_part or (self.plan.outlasts and state != SlotState.LEFT))
            if self.ssh is not None:
                self._act(self.ssh.dismissed(self.supervision, process.rank, told.code or 0, state, now))

    def _suspended(self) -> list[Process]:
        return [process for process in self.supervision.alive if _is_stopped(self.children[process])]

    def _take_signals(self) -> None:
        while self.signals:
            self._act(self.supervision.signalled(self.signals.pop(0), time.monotonic()))

    def _states(self) -> dict[int, str]:
        """Ask the scheduler for the `SlotState` of each worker, by rank.

        Notes which servers it has given up and, if this is its final status before it exits, the outcome of the job.
        """
        deadline, runs = time.monotonic() + ANSWER, True
        while self.link and runs and time.monotonic() < deadline:
            runs = not self.plan.has_scheduler or exit_code(self.children[SCHEDULER]) is None
            if (status := self.link.ask(TICK)) is not None:
                if all(p.state == SlotState.JOINING for p in status.processes):
                    is_replaced = self.job_started and self.plan.is_elastic  # the scheduler, which knows nobody yet
                    return {} if is_replaced else dict.fromkeys(range(self.plan.workers), SlotState.JOINING)
                self.job_started = True
                states = {p.rank: p.state for p in status.processes if p.role is Role.WORKER}
                self.supervision.outcome = states if self.link.last_status else None
                self.supervision.hear_status(status.processes)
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
                    self.told_verdict |= bool(self.plan.share and self.supervision.verdict)
                case Restart(process):
                    self._start(process)

    def _say(self, text: str) -> None:
        _say(self.err, text)

    # --- ending ---------------------------------------------------------------------------------------------------

    def _clean_up(self) -> None:
        """End what is left of the job, and show the rest of its output."""
        if self.plan.share and self.link and self.supervision.exit_code:
            self.link.ask(HANDOVER)  # its answer shows that it has passed on which servers are lost
        for process in {*self.children, *self.starting}:
            self._remove_route(process)
        job, groups = self.mark, [child.pid for child in self.started]
        hurries = self.supervision.kills or self.supervision.phase is not Phase.OVER  # or an exception is on its way
        known = {self.children[process].pid for process in self.supervision.alive}
        if not self.supervision.workers and (survivors := guard.survivors(job, groups) - known):
            self._say(
                f"terminating {len(survivors)} processes that the job left behind: "
                f"{', '.join(map(str, sorted(survivors)))}"
            )
        patience = 0.0 if hurries else self.plan.patience
        if survivors := guard.end(job, groups, patience, self._wait, lambda: bool(self.signals)):
            self._say(f"could not terminate {', '.join(map(str, sorted(survivors)))}")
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
        shutil.rmtree(self.scratch, ignore_errors=True)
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
