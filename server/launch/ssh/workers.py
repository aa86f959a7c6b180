"""Runs each remote worker in its host's ssh session. The supervisor treats them like any other `gradkv join`.

Nobody else will start a missing worker, so one that fails for good counts like a local worker. After a lost connection
the worker is dead, and a job with restarts connects again.

An elastic job always connects again, and continues without a host that fails after the start. Meanwhile any `join` may
take that host's rank. So a task is identified by the rank that it was started for, which its worker may no longer have.
"""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from kvstore.config import environment_of
from kvstore.network.messages import Exited
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.exits import Exit, shell_code
from kvstore.server.launch.processes.output import ProcessSlot, Sink
from kvstore.server.launch.remote.token import write_token
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.server.launch.restart_policy import NEEDS_STORE, WRONG_SETTINGS
from kvstore.server.launch.roster_view import RosterView
from kvstore.server.launch.ssh.connections import HANG_UP_TIMEOUT, SshConnections
from kvstore.server.launch.ssh.hosts import HostSlot
from kvstore.server.launch.ssh.login import SSH_FAILED, SshLogin, SshTask
from kvstore.server.launch.ssh.session import TaskChannel, TaskOutput
from kvstore.server.launch.supervision import Action, JobPhase, Say, Signal, Supervision
from kvstore.server.process import SIGNAL_EXIT_BASE, caught_signals
from kvstore.shared_types import Role


@dataclass
class _SshWorker:
    """The launcher's record of one worker that it starts over ssh, across all of that worker's tasks.

    Attributes:
        slot: Its host, and the rank for which it is started.
        rank: The rank that it has now, or None while it has no slot in the job.
        had_rank: Whether it has had a rank in any of its tasks.
        channel: The channel of its task, while that runs.
        is_due: Whether a task is to be started for it.
        reconnects: The number of times that it was started again after its connection or its `join` was lost.
        has_joined: Whether the `join` of its latest task has connected to the launcher.
        is_done: Whether it needs no further task.
    """

    slot: HostSlot
    rank: int | None = None
    had_rank: bool = False
    channel: TaskChannel | None = None
    is_due: bool = False
    reconnects: int = 0
    has_joined: bool = False
    is_done: bool = False

    def __str__(self) -> str:
        """Return 'worker N on HOST', with its current rank if it has one, and else the rank that it is started for."""
        if self.rank is None:
            return str(self.slot)
        return str(replace(self.slot, rank=self.rank))


class SshWorkers:
    """Starts and tracks the remote workers of `gradkv launch -H`. Their sessions stay open when the job restarts.

    Args:
        slots: The workers' hosts and ranks.
        login: How to start gradkv on a host.
        variables: Environment variables for the workers, besides the job's settings.
        timeout: The seconds for a login.
        join_timeout: The seconds for a login with prompts, and for reconnecting.
    """

    def __init__(
        self,
        slots: Sequence[HostSlot],
        login: SshLogin,
        variables: Mapping[str, str],
        timeout: float,
        join_timeout: float,
    ) -> None:
        """Record one worker per slot, and create the `SshConnections`, whose guard process starts.

        No host is contacted.
        """
        self._workers = {slot.rank: _SshWorker(slot) for slot in slots}
        self._login = login
        self._variables = dict(variables)
        self._join_timeout = join_timeout
        self._sinks: Sequence[Sink] = ()
        self._roster = RosterView()  # It is kept for `close`, which is called after the job.
        self._is_elastic = False
        self._connections = SshConnections(login, timeout, join_timeout)

    def fileno(self) -> int:
        """Return a descriptor that is readable when `copy_output` has work."""
        return self._connections.selector.fileno()

    def copy_output(self) -> None:
        """Copy the output that is available from the ssh sessions, without blocking."""
        self._connections.copy_output()

    def open(self, supervision: Supervision, out: Sink, err: Sink) -> None:
        """Prepare for a start or restart of the job: mark each worker without a running task as due.

        `poll` then starts them, and their output goes to `out` and `err`. Unless the job is elastic, it needs all its
        workers again, even those that were done.
        """
        self._sinks = (out, err)
        self._is_elastic = supervision.plan.is_elastic
        supervision.remote.over_ssh = True

        for worker in self._workers.values():
            if not self._is_elastic:
                worker.is_done = False
            if worker.channel is None:
                worker.is_due = True
        self._reserve_ranks(supervision.remote)

    def poll(self, supervision: Supervision, now: float) -> list[Action]:
        """Handle failed logins and ended tasks, start the tasks that are due, and return the actions to perform."""
        remote = supervision.remote
        actions = self._give_up(self._connections.poll(now), supervision, now)

        for rank, worker in self._workers.items():
            channel = worker.channel
            if channel is None:
                continue
            if channel.code is None:
                self._follow_join(worker, channel, remote)
                continue

            # The task has ended. If the job still needs the worker, `_ended` decides what follows.
            worker.channel = None
            worker.rank = remote.give_up(rank)
            if self._is_elastic:  # Also during a restart, since it will not ask for this worker then.
                is_needed = not worker.is_done and (not supervision.is_stopped or supervision.restarts_job)
                if channel.code == 0 and supervision.roster.has_finished:  # It was dismissed, since it came too late.
                    worker.is_done = True
                    is_needed = False
            else:
                is_needed = _is_needed(worker, supervision) and rank not in supervision.finished_ranks
            if is_needed:
                actions += self._ended(worker, channel, channel.code, supervision, now)
            worker.rank = None

        actions += self._start_due(supervision, now)
        actions += map(Say, self._connections.take_news())

        self._roster = supervision.roster_before_stop
        remote.expects_more = not all(worker.is_done for worker in self._workers.values())
        self._reserve_ranks(remote)
        return actions

    def dismissed(self, supervision: Supervision, exit: Exit, now: float) -> list[Action]:
        """Handle the exit of a worker that is not restarted, and return the actions to perform.

        The list is empty for a worker that ssh did not start, and after a normal exit.

        If ssh started it, it is marked as done. It counts as failed (`_fail`) if its code is nonzero, or if it exited
        before an elastic job had started.
        """
        if exit.ssh_rank not in self._workers:
            return []

        worker = self._workers[exit.ssh_rank]
        worker.rank = exit.process.rank
        worker.is_done = True

        text = f"{worker} {exit.cause}"
        state = supervision.roster.state_of(exit.process.rank)
        if exit.code != 0:
            return self._fail(worker=worker, supervision=supervision, text=text, code=exit.code, now=now, state=state)
        if self._is_elastic and state == SlotState.JOINING:
            return self._fail(
                worker=worker,
                supervision=supervision,
                text=f"{text} before the job had started. {NEEDS_STORE}",
                code=1,
                now=now,
                state=state,
            )
        return []

    def close(self, code: int) -> int:
        """End all sessions of a job that ended with `code`, and return the launcher's exit code.

        It also closes the `SshConnections`. `_is_awaited` selects the scripts that are waited for.

        After a success, this waits for the remote scripts for as long as they need, and a failure of one of them, or a
        signal, sets the exit code. After a failure, it waits only a few seconds.
        """
        with caught_signals() as caught:
            for sink in self._sinks:
                sink.interrupted = lambda: bool(caught)

            # Wait for the scripts that are still running. The exit code is the job's, else a signal's, else the first
            # failed script's.
            awaited = [worker for worker in self._workers.values() if self._is_awaited(worker, code)]
            channels = [worker.channel for worker in awaited if worker.channel]
            try:
                self._connections.wait(
                    lambda: bool(caught) or all(channel.code is not None for channel in channels),
                    LaunchPlan.kill_after + HANG_UP_TIMEOUT if code else math.inf,
                )
                codes = [shell_code(channel.code or 0) for channel in channels]
                code = code or (SIGNAL_EXIT_BASE + caught[0] if caught else next(filter(None, codes), 0))
            finally:
                self._connections.close()
        return code

    def _is_awaited(self, worker: _SshWorker, code: int) -> bool:
        """Return whether the launcher waits for a worker's script after a job that ended with `code`.

        After an elastic job has succeeded, it waits for a worker that is not done and that the roster lists as `LEFT`.
        Otherwise it waits for any worker whose `join` has connected and whose slot is not `LOST`.
        """
        if self._is_elastic and code == 0:
            return not worker.is_done and worker.rank in self._roster.workers(SlotState.LEFT)
        # A replacement that came too late must not hold the launcher.
        return worker.has_joined and worker.slot.rank not in self._roster.workers(SlotState.LOST)

    def _reserve_ranks(self, remote: RemoteWorkers) -> None:
        """Reserve the ranks of the workers that have never had one and are not done, against any other `join`.

        This replaces the set `remote.reserved`.
        """
        remote.reserved = {rank for rank, worker in self._workers.items() if not (worker.had_rank or worker.is_done)}

    def _follow_join(self, worker: _SshWorker, channel: TaskChannel, remote: RemoteWorkers) -> None:
        """If the task's `join` has connected, mark the worker as joined, and adopt its rank for the output prefix.

        It also copies the `join`'s rank to `worker.rank`, and reports the host as joined to the `SshConnections`.
        """
        join = remote.started_by_ssh(worker.slot.rank)
        if join is None:
            return

        worker.has_joined = True
        worker.rank = join.rank
        self._connections.joined(worker.slot.destination)
        if join.rank is not None:
            worker.had_rank = True
            channel.output.rename(ProcessSlot(Role.WORKER, join.rank))

    def _start_due(self, supervision: Supervision, now: float) -> list[Action]:
        """Start the due tasks whose hosts are ready, and log in to the hosts of the others.

        Returns the actions that follow from hosts for which ssh cannot be started.
        """
        plan = supervision.plan
        unready: dict[str, TaskOutput] = {}  # ssh's own output is shown under the host's first worker.
        for worker in self._workers.values():
            if not (worker.is_due and _is_needed(worker, supervision)):
                continue
            slot = worker.slot
            output = TaskOutput(ProcessSlot(Role.WORKER, slot.rank) if plan.prefixed else None, self._sinks)
            if session := self._connections.ready(slot.destination):
                worker.channel = session.run(self._task(slot, plan, session.port), output)
                worker.is_due = worker.has_joined = False
            else:
                unready.setdefault(slot.destination, output)

        return self._give_up(self._connections.connect(unready, plan.public.listen_port, now), supervision, now)

    def _give_up(self, failures: Mapping[str, str], supervision: Supervision, now: float) -> list[Action]:
        """Fail the needed workers of unreachable hosts, and return the resulting actions.

        `failures` has the causes, by destination.
        """
        actions: list[Action] = []
        for worker in self._workers.values():
            failure = failures.get(worker.slot.destination)
            if failure and (worker.is_due or worker.channel) and _is_needed(worker, supervision):
                # A worker that has never reconnected counts as one that has not joined yet.
                state = SlotState.LOST if worker.reconnects else SlotState.JOINING
                actions += self._fail(
                    worker=worker,
                    supervision=supervision,
                    text=f"cannot start {worker.slot}: {failure}",
                    code=1,
                    now=now,
                    state=state,
                )
        return actions

    def _task(self, slot: HostSlot, plan: LaunchPlan, port: int) -> SshTask:
        """Return the `SshTask` that runs the plan's command for `slot`, with a token for the job.

        `port` is the forwarded port on the host, or 0.
        """
        progress = environment_of(progress="bar") if self._sinks[1].colour else {}
        return SshTask(
            token=write_token(plan.remote_environment(os.environ)),
            command=list(plan.command),
            rank=slot.rank,
            local_rank=slot.local_rank,
            local_workers=slot.local_workers,
            forwarded_port=port,
            gpus_per_worker=plan.gpus.per_worker,
            variables=self._variables,
            defaults={"PYTHONUNBUFFERED": "1", **progress},
            silence_limit=self._login.silence_limit,
            grace=plan.grace,
        )

    def _ended(
        self, worker: _SshWorker, channel: TaskChannel, code: int, supervision: Supervision, now: float
    ) -> list[Action]:
        """Handle a task that has ended with `code` while the job needs its worker, and return the actions.

        If `join` has failed by itself, the worker fails (`_fail`). If the connection was lost or `join` was killed, the
        worker is started again: in an elastic job unless it had finished, and otherwise while it has reconnects left.
        The scheduler is told that the worker is gone.
        """
        # In an elastic job the worker may have another rank than its slot's, or none.
        slot = worker.slot
        rank = worker.rank if self._is_elastic else slot.rank
        exit_reports: list[Action] = []
        if rank is not None:
            exit_reports = [Exited(role=Role.WORKER, rank=rank, code=-signal.SIGKILL)]

        if self._is_elastic and worker.has_joined and SIGNAL_EXIT_BASE < code < SSH_FAILED:
            worker.is_done = True  # A signal on its host has stopped `join`, which has left the job.
            return exit_reports

        # `join` has exited by itself, or was killed before it connected. Its last error line is shown without the
        # program's name.
        if 0 <= code < SSH_FAILED or (code < 0 and not worker.has_joined):
            last_error = channel.last_error.partition(": ")[2] or channel.last_error
            text = f"{worker} failed: {last_error if code >= 0 else _killed(code)}"
            if code == 1 and not (worker.has_joined or self._login.forwards or supervision.plan.gossip):
                text += ". Without --host, the traffic goes through ssh"
            had_started = (worker.has_joined or worker.reconnects) and code != WRONG_SETTINGS
            state = SlotState.LOST if had_started else SlotState.JOINING
            return [
                *exit_reports,
                *self._fail(worker=worker, supervision=supervision, text=text, code=code or 1, now=now, state=state),
            ]

        if not worker.has_joined:  # Nothing is lost yet, and `LoginScheduler` limits the attempts.
            worker.is_due = True
            return []

        # The worker had joined, and then its connection was lost or its `join` was killed.
        text = f"lost the ssh connection to {worker}"
        remedy = f"reconnecting for up to {self._join_timeout:g} s"
        if code < 0:
            text = f"lost {worker}: {_killed(code)}"
            remedy = "starting it again"

        # Give up if the worker had finished an elastic job, or if another job has no restarts left for it.
        if self._is_elastic:
            if rank in supervision.roster.workers(SlotState.LEFT):  # Its script may not have saved the model.
                return self._fail(
                    worker=worker, supervision=supervision, text=text, code=SSH_FAILED, now=now, state=SlotState.LEFT
                )
        elif worker.reconnects >= supervision.plan.restarts:
            return [
                *exit_reports,
                *self._fail(
                    worker=worker, supervision=supervision, text=text, code=SSH_FAILED, now=now, state=SlotState.LOST
                ),
            ]
        worker.reconnects = worker.reconnects + 1
        worker.is_due = True
        return [*exit_reports, Say(f"{text}; {remedy}")]

    def _fail(
        self, worker: _SshWorker, supervision: Supervision, text: str, code: int, now: float, state: str | None
    ) -> list[Action]:
        """Give up on `worker`, stop the job unless it can continue without it, and return the actions to perform.

        `text` and `code` describe the failure, and `state` is the worker's `SlotState`. If the job continues, the
        launch still fails at its end, except in an elastic job that the worker had not finished.
        """
        worker.is_done = True
        plan = supervision.plan
        code = shell_code(code)
        if state == SlotState.LEFT:
            supervision.fail_at_end(text, code)
            return []

        # The job continues if it can spare the worker. One that has not started yet cannot.
        remaining = len(supervision.local_workers) + sum(not other.is_done for other in self._workers.values())
        is_needed_to_start = state == SlotState.JOINING
        if plan.is_elastic and (supervision.roster.has_started or not is_needed_to_start):
            return [Say(f"{text}; the job continues without it")]  # Below its minimum, it waits for a joiner.
        if plan.tolerates_lost_workers and not is_needed_to_start and remaining >= max(plan.min_workers, 1):
            supervision.fail_at_end(text, code)
            return [Say(f"{text}; the others continue")]
        # The others need a signal where they would wait for this worker. Otherwise their next call fails.
        others_wait = (plan.tolerates_lost_workers or is_needed_to_start) and not supervision.verdict
        actions = supervision.fail(text, now, code)
        if others_wait:
            actions.append(Signal(signal.SIGTERM))
        return actions


def _is_needed(worker: _SshWorker, supervision: Supervision) -> bool:
    """Return whether `worker` is not done, and the job is running or draining."""
    return supervision.phase in (JobPhase.RUNNING, JobPhase.DRAINING) and not worker.is_done


def _killed(code: int) -> str:
    """Return the clause that says which signal killed a worker's `join`, given its negative exit code."""
    return f"its `join` was killed by signal {-code}"
