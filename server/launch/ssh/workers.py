"""Runs one ssh `Session` for each remote worker. The supervisor then treats these as any others from `gradkv join`.

Nobody else will start a missing worker, so one that fails for good counts as a local one does. After a lost connection
the worker is dead, and a job with restarts connects again.

An elastic job always connects again, and continues without a host that fails after the start. Meanwhile any `join` may
take that host's rank. So a session is known by the rank that it was started for, which its worker may no longer have.
"""

from __future__ import annotations

import math
import os
import selectors
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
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
from kvstore.server.launch.remote_workers import RemoteWorkers
from kvstore.server.launch.restart_policy import NEEDS_STORE, WRONG_SETTINGS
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
    """`due`: when to start a session. `retry_until`: when to stop reconnecting. `is_done`: it needs no more.

    `rank`: the one that it has; None while it has no place in the job. `had_rank`: in any of its sessions.
    """

    slot: Slot
    rank: int | None = None
    had_rank: bool = False
    session: Session | None = None
    due: float = math.inf
    retry_until: float = -math.inf
    reconnects: int = 0
    prompts: bool = False
    has_joined: bool = False
    is_done: bool = False
    shown: set[bytes] = field(default_factory=set)

    def __str__(self) -> str:
        if self.rank is None:
            return str(self.slot)
        return str(replace(self.slot, rank=self.rank))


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
        self._is_elastic = False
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

    def open(self, supervision: Supervision, out: Sink, err: Sink) -> None:
        """The job starts, perhaps again. Unless it is elastic, it needs all its workers."""
        self._sinks, self._is_elastic = (out, err), supervision.plan.is_elastic
        for worker in self._workers.values():
            if not self._is_elastic:
                worker.is_done = False
            if worker.session is None:
                worker.due = 0.0
        self._reserve_ranks(supervision.remote)

    def poll(self, supervision: Supervision, now: float) -> list[Action]:
        """Start sessions that are due, and act on those that are ready or have ended."""
        actions: list[Action] = []
        remote = supervision.remote
        for rank, worker in self._workers.items():
            is_needed = supervision.phase in (Phase.RUNNING, Phase.DRAINING) and not worker.is_done
            session = worker.session
            if session is None:
                if is_needed and now >= worker.due and self._may_log_in(worker):
                    actions += self._start(worker, supervision, now)
                continue
            code = session.poll()
            if code is not None:
                worker.session, worker.rank = None, remote.give_up(rank)
                if self._is_elastic:  # also while it restarts, since it will not ask for this worker then
                    is_missed = not worker.is_done and (not supervision.is_stopped or supervision.restarts_job)
                else:
                    is_missed = is_needed and rank not in supervision.finished_ranks
                if is_missed:
                    actions += self._ended(worker, session, code, supervision, now)
                worker.rank = None
            elif session.has_task:
                self._follow_join(worker, session, remote)
            elif is_needed:
                self._proceed(worker, session, supervision.plan, now)
        self._roster = supervision.roster_before_stop
        remote.expects_more = not all(worker.is_done for worker in self._workers.values())
        self._reserve_ranks(remote)
        return actions

    def dismissed(self, supervision: Supervision, exit: Exit, now: float) -> list[Action]:
        """A worker has exited and is not restarted."""
        if exit.ssh_rank not in self._workers:
            return []
        worker = self._workers[exit.ssh_rank]
        worker.rank, worker.is_done = exit.process.rank, True
        text, state = f"{worker} {exit.cause}", supervision.roster.state_of(exit.process.rank)
        if exit.code != 0:
            return self._fail(worker, supervision, text, exit.code, now, state)
        if self._is_elastic and state == SlotState.JOINING:
            return self._fail(worker, supervision, f"{text} before the job had started. {NEEDS_STORE}", 1, now, state)
        return []

    def close(self, code: int) -> int:
        """End all sessions of a job that ended with `code`; return the launcher's exit code.

        After a success, scripts may continue for as long as they need, and their failure counts.
        """
        with caught_signals() as caught:
            for sink in self._sinks:
                sink.interrupted = lambda: bool(caught)
            sessions = [worker.session for worker in self._workers.values() if worker.session]
            members = [worker for worker in self._workers.values() if self._is_awaited(worker, code)]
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

    def _is_awaited(self, worker: _Worker, code: int) -> bool:
        """Return whether the launcher waits for a worker's script after a job that ended with `code`."""
        if self._is_elastic and code == 0:
            return not worker.is_done and worker.rank in self._roster.workers(SlotState.LEFT)
        # A replacement that came too late must not hold the launcher.
        return worker.has_joined and worker.slot.rank not in self._roster.workers(SlotState.LOST)

    def _reserve_ranks(self, remote: RemoteWorkers) -> None:
        remote.reserved = {rank for rank, worker in self._workers.items() if not (worker.had_rank or worker.is_done)}

    def _follow_join(self, worker: _Worker, session: Session, remote: RemoteWorkers) -> None:
        join = remote.started_by_ssh(worker.slot.rank)
        if join is None:
            return
        worker.has_joined, worker.rank = True, join.rank
        if join.rank is not None:
            worker.had_rank = True
            session.rename(Process(Role.WORKER, join.rank))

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
        rank = worker.rank if self._is_elastic else slot.rank
        gone: list[Action] = []
        if rank is not None:
            gone = [Exited(role=Role.WORKER, rank=rank, code=-signal.SIGKILL)]
        if self._is_elastic and worker.has_joined and STOPPED < code < SSH_FAILED:
            worker.is_done = True  # a signal on its host has stopped `join`, which has left the job
            return gone
        if session.has_task and 0 <= code < SSH_FAILED:  # `join` has said why
            text = f"{worker} failed: {session.last_error.partition(': ')[2] or session.last_error}"
            if code == 1 and not (worker.has_joined or self._login.forwards or supervision.plan.gossip):
                text += ". Without --host, the traffic goes through ssh"
            had_started = (worker.has_joined or worker.reconnects) and code != WRONG_SETTINGS
            state = SlotState.LOST if had_started else SlotState.JOINING
            return [*gone, *self._fail(worker, supervision, text, code or 1, now, state)]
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
        text = f"lost the ssh connection to {worker}"
        if self._is_elastic:
            if rank in supervision.roster.workers(SlotState.LEFT):  # its script may not have saved the model
                return self._fail(worker, supervision, text, SSH_FAILED, now, SlotState.LEFT)
        elif worker.reconnects >= supervision.plan.restarts:
            return [*gone, *self._fail(worker, supervision, text, SSH_FAILED, now, SlotState.LOST)]
        worker.reconnects, worker.due, worker.retry_until = worker.reconnects + 1, now, now + self._join_timeout
        return [*gone, Say(f"{text}; reconnecting for up to {self._join_timeout:g} s")]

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
        if plan.is_elastic and (supervision.roster.has_started or not is_needed_to_start):
            return [Say(f"{text}; the job continues without it")]  # below its minimum, it waits for a joiner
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
