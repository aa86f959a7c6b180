"""Runs one ssh `Session` for each remote worker. The supervisor then treats these as any others from `gradkv join`.

Nobody else will start a missing worker, so one that fails for good counts as a local one does. After a lost connection
the worker is dead, and a job with restarts connects again.
"""

from __future__ import annotations

import math
import os
import selectors
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from kvstore.config import ENVIRONMENT, environment_of
from kvstore.errors import KVStoreError
from kvstore.launchers import guard
from kvstore.network.messages import Exited
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.guests import Guests
from kvstore.server.launch.output import Process, Sink
from kvstore.server.launch.plan import Plan, new_job
from kvstore.server.launch.ssh.hosts import Slot
from kvstore.server.launch.ssh.login import SSH_FAILED, Login, Task
from kvstore.server.launch.ssh.session import Session
from kvstore.server.launch.supervision import WRONG_SETTINGS, Action, Phase, Say, Signal, Supervision, ended
from kvstore.server.launch.supervisor import TICK
from kvstore.server.launch.token import write_token
from kvstore.server.process import STOPPED, caught_signals
from kvstore.shared_types import Role

AT_ONCE = 8
"""Logins in progress. By default sshd drops connections when ten are waiting to be authenticated."""
RETRY = 2.0  # seconds between attempts to reconnect
HANG_UP = 3.0  # seconds for ssh to exit after its input was closed


@dataclass
class _Worker:
    """`due`: when to start a session. `retry_until`: when to stop reconnecting. `is_done`: it needs no more."""

    slot: Slot
    session: Session | None = None
    due: float = math.inf
    retry_until: float = -math.inf
    reconnects: int = 0
    prompts: bool = False
    has_joined: bool = False
    is_done: bool = False
    shown: set[bytes] = field(default_factory=set)


class SshWorkers:
    """The remote workers of `gradkv launch -H`. They outlast restarts of the job.

    variables: for the workers, besides the job's settings.
    timeout, join_timeout: seconds for a login; seconds for prompts and for reconnecting.
    """

    def __init__(
        self, slots: Sequence[Slot], login: Login, variables: Mapping[str, str], timeout: float, join_timeout: float
    ) -> None:
        self._workers = {slot.rank: _Worker(slot) for slot in slots}
        self._login, self._variables = login, dict(variables)
        self._timeout, self._join_timeout = timeout, join_timeout
        self._sinks: Sequence[Sink] = ()
        self._lost: set[int] = set()  # ranks that the scheduler has given up; a replacement may be on its way
        self._selector, self._mark = selectors.DefaultSelector(), new_job()
        try:
            self._guard = guard.Guard(self._mark)
        except OSError as error:
            raise KVStoreError(f"cannot start the launcher's guard process: {error}") from error

    def fileno(self) -> int:
        """Return a descriptor that is readable when `copy_output` has work."""
        return self._selector.fileno()

    def copy_output(self, seconds: float = 0.0) -> None:
        for key, _ in self._selector.select(seconds):
            key.data()

    def open(self, plan: Plan, out: Sink, err: Sink) -> None:
        """The job starts, perhaps again, and needs all its workers."""
        self._sinks = out, err
        for worker in self._workers.values():
            worker.is_done = False
            if worker.session is None:
                worker.due = 0.0

    def look(self, supervision: Supervision, guests: Guests, now: float) -> list[Action]:
        """Start sessions that are due, and act on those that are ready or have ended."""
        actions: list[Action] = []
        joined = {guest.rank for guest in guests.by_node.values()}
        for rank, worker in self._workers.items():
            is_needed = supervision.phase in (Phase.RUNNING, Phase.LEAVING) and not worker.is_done
            if (session := worker.session) is None:
                if is_needed and now >= worker.due and self._may_log_in(worker):
                    actions += self._start(worker, supervision, now)
            elif (code := session.poll()) is not None:
                worker.session = None
                guests.give_up(rank)
                if is_needed and rank not in supervision.finished:
                    actions += self._ended(worker, session, code, supervision, now)
            elif session.has_task:
                worker.has_joined |= rank in joined
            elif is_needed:
                self._proceed(worker, session, supervision.plan, now)
        self._lost = set(supervision.lost_workers)
        supervision.guests_ended = all(worker.is_done for worker in self._workers.values())
        return actions

    def dismissed(self, supervision: Supervision, rank: int, code: int, state: str | None, now: float) -> list[Action]:
        """A worker has ended and is not restarted. `state`: its `SlotState` in the job."""
        if (worker := self._workers.get(rank)) is None:
            return []
        worker.is_done, process = True, Process(Role.WORKER, rank)
        if not code:
            return []
        text = ended(process, code).replace(str(process), str(worker.slot), 1)
        return self._fail(worker, supervision, text, code, now, state)

    def close(self, code: int) -> int:
        """End all sessions of a job that ended with `code`; return the launcher's exit code.

        After a success, scripts may continue for as long as they need, and their failure counts.
        """
        with caught_signals() as caught:
            for sink in self._sinks:
                sink.interrupted = lambda: bool(caught)
            sessions = [worker.session for worker in self._workers.values() if worker.session]
            members = (worker for rank, worker in self._workers.items() if worker.has_joined and rank not in self._lost)
            joined = [worker.session for worker in members if worker.session]
            try:
                self._wait(joined, Plan.patience + HANG_UP if code else math.inf, caught)
                codes = [_exit_code(session.poll() or 0) for session in joined]
                code = code or (STOPPED + caught[0] if caught else next(filter(None, codes), 0))
                for session in sessions:
                    session.hang_up()
                self._wait([session for session in sessions if session.has_task], HANG_UP, [])
            finally:
                guard.end(self._mark, [], patience=0.0)
                for session in sessions:
                    session.process.kill()
                    session.process.wait()
                    session.poll()
                self._guard.dismiss()
                self._selector.close()
        return code

    def _wait(self, sessions: Sequence[Session], seconds: float, signals: list[int]) -> None:
        deadline = time.monotonic() + seconds
        while any(session.poll() is None for session in sessions) and not signals and time.monotonic() < deadline:
            self.copy_output(TICK)

    def _may_log_in(self, worker: _Worker) -> bool:
        """Limit the logins in progress; only one may use the terminal."""
        starting = [w.session for w in self._workers.values() if w.session and not w.session.has_task]
        return len(starting) < AT_ONCE and not (worker.prompts and any(session.prompts for session in starting))

    def _start(self, worker: _Worker, supervision: Supervision, now: float) -> list[Action]:
        plan, slot = supervision.plan, worker.slot
        argv = self._login.argv(slot.destination, plan.public.listen_port, worker.prompts)
        environment = {**os.environ, guard.REMOTE_MARK: self._mark}
        if not worker.prompts:  # BatchMode does not reach the ssh of a ProxyJump
            environment["SSH_ASKPASS_REQUIRE"] = "never"
        try:
            session = Session(argv, environment, self._login.script, worker.prompts)
        except OSError as error:
            return supervision.failed(f"cannot start {slot}: {error}", now)
        worker.session, worker.due, worker.prompts, worker.has_joined = session, math.inf, False, False
        session.show(
            self._selector, Process(Role.WORKER, slot.rank) if plan.prefixed else None, self._sinks, worker.shown
        )
        return []

    def _proceed(self, worker: _Worker, session: Session, plan: Plan, now: float) -> None:
        """Send the task if the host is ready, or end a login that has failed."""
        limit = self._join_timeout if session.prompts else self._timeout
        if not session.problem and session.is_ready and (session.port or not self._login.forwards):
            session.send(self._task(worker.slot, plan, session.port).encode())
        elif session.problem or now > session.started + limit:
            late = "ssh reported no forwarded port" if session.is_ready else "it did not respond"
            session.problem = session.problem or f"{late} within {limit:g} s. --timeout allows more time"
            session.process.terminate()

    def _task(self, slot: Slot, plan: Plan, port: int) -> Task:
        settings = plan.environment(Process(Role.WORKER, 0), plan.public.dialed_port, os.environ)
        progress = environment_of(progress="bar") if self._sinks[1].colour else {}
        return Task(
            token=write_token(settings | {ENVIRONMENT["root_uri"]: plan.public.host}), command=list(plan.command),
            rank=slot.rank, local_rank=slot.local_rank, local_workers=slot.local_workers, forwarded_port=port,
            gpus_per_worker=plan.gpus.per_worker, variables=self._variables,
            defaults={"PYTHONUNBUFFERED": "1", **progress}, silence_limit=self._login.silence_limit,
        )  # fmt: skip

    def _ended(
        self, worker: _Worker, session: Session, code: int, supervision: Supervision, now: float
    ) -> list[Action]:
        """ssh has exited although the job needs its worker."""
        slot = worker.slot
        gone = Exited(role=Role.WORKER, rank=slot.rank, code=-signal.SIGKILL)
        if session.has_task and 0 <= code < SSH_FAILED:  # `join` has said why
            text = f"{slot} failed: {session.last_error.partition(': ')[2] or session.last_error}"
            if code == 1 and not (worker.has_joined or self._login.forwards or supervision.plan.gossip):
                text += ". Without --host, the traffic goes through ssh"
            had_started = (worker.has_joined or worker.reconnects) and code != WRONG_SETTINGS
            state = SlotState.LOST if had_started else SlotState.JOINING
            return [gone, *self._fail(worker, supervision, text, code or 1, now, state)]
        if not worker.has_joined:
            if session.needs_prompt and not session.prompts and _has_terminal():
                worker.due, worker.prompts = now, True
                return []
            if now < worker.retry_until and not session.needs_prompt:
                worker.due = now + RETRY
                return []
            text = f"cannot start {slot}: {session.problem or self._login.diagnose(slot.destination, code)}"
            return self._fail(
                worker, supervision, text, 1, now, SlotState.LOST if worker.reconnects else SlotState.JOINING
            )
        text = f"lost the ssh connection to {slot}"
        if worker.reconnects >= supervision.plan.restarts:
            return [gone, *self._fail(worker, supervision, text, SSH_FAILED, now, SlotState.LOST)]
        worker.reconnects, worker.due, worker.retry_until = worker.reconnects + 1, now, now + self._join_timeout
        return [gone, Say(f"{text}; reconnecting for up to {self._join_timeout:g} s")]

    def _fail(
        self, worker: _Worker, supervision: Supervision, text: str, code: int, now: float, state: str | None
    ) -> list[Action]:
        """Stop the job, unless it can continue without this worker."""
        worker.is_done, plan = True, supervision.plan
        left = len(supervision.workers) + sum(not other.is_done for other in self._workers.values())
        if state == SlotState.LEFT or (
            plan.outlasts and state != SlotState.JOINING and left >= (plan.min_workers or 1)
        ):
            supervision.first_loss = supervision.first_loss or (text, _exit_code(code))
            return [Say(f"{text}; the others continue")] if state != SlotState.LEFT else []
        others_wait = not supervision.verdict and (plan.outlasts or state == SlotState.JOINING)  # else their calls fail
        return [*supervision.failed(text, now, _exit_code(code)), *[Signal(signal.SIGTERM)] * others_wait]


def _exit_code(code: int) -> int:
    return STOPPED - code if code < 0 else code


def _has_terminal() -> bool:
    """Return whether a user can answer a prompt: this process is in the foreground of a terminal."""
    with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False
