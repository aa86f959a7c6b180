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
from kvstore.server.launch.children import TICK
from kvstore.server.launch.exits import Exit, shell_code
from kvstore.server.launch.output import Process, Sink
from kvstore.server.launch.plan import Plan, new_job
from kvstore.server.launch.restart_policy import WRONG_SETTINGS
from kvstore.server.launch.roster_view import RosterView
from kvstore.server.launch.ssh.hosts import Slot
from kvstore.server.launch.ssh.login import SSH_FAILED, Login, Task
from kvstore.server.launch.ssh.session import Session
from kvstore.server.launch.supervision import Action, Phase, Say, Signal, Supervision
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
    """The remote workers of `gradkv launch -H`. Their sessions stay open when the job restarts.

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
        self._roster = RosterView()  # for `close`, which is called after the job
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

    def poll(self, supervision: Supervision, now: float) -> list[Action]:
        """Start sessions that are due, and act on those that are ready or have ended."""
        actions: list[Action] = []
        remote = supervision.remote
        joined = {worker.rank for worker in remote.by_node.values()}
        for rank, worker in self._workers.items():
            is_needed = supervision.phase in (Phase.RUNNING, Phase.DRAINING) and not worker.is_done
            session = worker.session
            if session is None:
                if is_needed and now >= worker.due and self._may_log_in(worker):
                    actions += self._start(worker, supervision, now)
                continue
            code = session.poll()
            if code is not None:
                worker.session = None
                remote.give_up(rank)
                if is_needed and rank not in supervision.finished_ranks:
                    actions += self._ended(worker, session, code, supervision, now)
            elif session.has_task:
                worker.has_joined |= rank in joined
            elif is_needed:
                self._proceed(worker, session, supervision.plan, now)
        self._roster = supervision.roster_before_stop
        remote.expects_more = not all(worker.is_done for worker in self._workers.values())
        return actions

    def dismissed(self, supervision: Supervision, exit: Exit, now: float) -> list[Action]:
        """A worker has exited and is not restarted."""
        rank = exit.process.rank
        worker = self._workers.get(rank)
        if worker is None:
            return []
        worker.is_done = True
        if exit.code == 0:
            return []
        text = f"{worker.slot} {exit.cause}"
        return self._fail(worker, supervision, text, exit.code, now, supervision.roster.state_of(rank))

    def close(self, code: int) -> int:
        """End all sessions of a job that ended with `code`; return the launcher's exit code.

        After a success, scripts may continue for as long as they need, and their failure counts.
        """
        with caught_signals() as caught:
            for sink in self._sinks:
                sink.interrupted = lambda: bool(caught)
            sessions = [worker.session for worker in self._workers.values() if worker.session]
            lost = self._roster.workers(SlotState.LOST)  # a replacement that came too late must not hold the launcher
            members = [worker for rank, worker in self._workers.items() if worker.has_joined and rank not in lost]
            joined = [worker.session for worker in members if worker.session]
            try:
                self._wait(joined, Plan.kill_after + HANG_UP if code else math.inf, caught)
                codes = [shell_code(session.poll() or 0) for session in joined]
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
            return supervision.fail(f"cannot start {slot}: {error}", now)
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
        """Stop the job, unless it can continue without this worker. `state`: the worker's `SlotState`."""
        worker.is_done = True
        plan, code = supervision.plan, shell_code(code)
        if state == SlotState.LEFT:
            supervision.fail_at_end(text, code)
            return []
        remaining = len(supervision.local_workers) + sum(not other.is_done for other in self._workers.values())
        is_needed_to_start = state == SlotState.JOINING
        if plan.tolerates_lost_workers and not is_needed_to_start and remaining >= max(plan.min_workers, 1):
            supervision.fail_at_end(text, code)
            return [Say(f"{text}; the others continue")]
        # The others need a signal where they would wait for this worker. Otherwise their next call fails.
        others_wait = (plan.tolerates_lost_workers or is_needed_to_start) and not supervision.verdict
        actions = supervision.fail(text, now, code)
        if others_wait:
            actions.append(Signal(signal.SIGTERM))
        return actions


def _has_terminal() -> bool:
    """Return whether a user can answer a prompt: this process is in the foreground of a terminal."""
    with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False
