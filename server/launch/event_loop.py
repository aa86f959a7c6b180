"""The supervisor's event loop for one job: feeds events to `Supervision`, and performs the actions that it returns.

One thread waits for everything: the output and exits of child processes, heartbeats of `join`, signals and timers.
"""

from __future__ import annotations

import os
import selectors
import shlex
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from kvstore.config import ENVIRONMENT
from kvstore.errors import JoinError
from kvstore.launchers.link import SchedulerLink
from kvstore.launchers.supervised import SupervisorReply
from kvstore.network.messages import Exited, LauncherHeartbeat, Status
from kvstore.server.launch.processes.children import TICK, ChildProcesses, say
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.processes.output import ProcessSlot, Sink
from kvstore.server.launch.remote.gateway import LauncherGateway
from kvstore.server.launch.supervision import SCHEDULER, Action, Dismiss, JobPhase, Restart, Say, Signal, Supervision
from kvstore.shared_types import MUST_RESTART, Failure, Role

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

    from kvstore.server.launch.ssh.workers import SshWorkers

ROSTER_EVERY = 1.0
"""Seconds between requests for the roster, while a job is elastic, may never start, or has a checkpoint to send."""
ROSTER_TIMEOUT = 3.0
"""Seconds that the scheduler gets to answer a request for the roster. This is longer than it takes to exit."""
HEARTBEAT_EVERY = 1.0
"""Seconds after which an unchanged heartbeat is repeated, in case the scheduler has been replaced."""
HANDOVER_TIMEOUT = 0.5
"""Seconds that the scheduler gets to confirm the loss of this machine's servers, before they are stopped."""
STOPPING = "stopping the job: "
"""The prefix of the message with which remote workers learn why the job is stopped."""


@dataclass(frozen=True, kw_only=True)
class SupervisorResources:
    """The objects that the supervisor keeps across restarts of its job, and lends to each `EventLoop`.

    Attributes:
        out: The supervisor's stdout.
        err: The supervisor's stderr.
        signals: The signals that have been caught, but not handled yet.
        connect: Opens a link to the scheduler, given its endpoint and the job's id.
        gateway: The port through which remote workers connect, if the job has any.
        adapter: The connection to the adapter of torchrun, Slurm or Ray, if such a launcher runs the workers.
        ssh: The workers that are started over ssh, if there are any.
    """

    out: Sink
    err: Sink
    signals: list[int]
    connect: Callable[[str, str], SchedulerLink]
    gateway: LauncherGateway | None
    adapter: Connection | None
    ssh: SshWorkers | None


class EventLoop:
    """Runs one job, from the start of its scheduler until all of its processes have exited."""

    def __init__(self, supervision: Supervision, resources: SupervisorResources) -> None:
        """Prepare to run the job of `supervision`, without starting any process.

        It registers the ssh workers' output with the selector, and lets a signal interrupt writes to stdout and stderr.
        """
        self._supervision = supervision
        self._plan = supervision.plan
        self._remote = supervision.remote
        self._resources = resources
        self._gateway = resources.gateway
        self._ssh = resources.ssh
        self._children = ChildProcesses(self._plan, resources.out, resources.err)

        # There is a link to the scheduler once the job's local processes have been started.
        self._link: SchedulerLink | None = None
        self._scheduler_port = self._plan.port

        # The `_due` fields are monotonic times at which a periodic task runs next.
        self._roster_due = 0.0
        self._heartbeat = LauncherHeartbeat()
        self._heartbeat_due = self._states_due = 0.0
        self._parent = os.getppid()

        if self._ssh is not None:
            self._children.selector.register(self._ssh, selectors.EVENT_READ, self._ssh.copy_output)
        for sink in (resources.out, resources.err):
            sink.interrupted = lambda: bool(resources.signals) or supervision.is_interrupted

    def run(self, scheduler_endpoint: str | None) -> None:
        """Start the job's processes, supervise them until the job is over, clean up, and print the closing message.

        The outcome is left in the `Supervision`. `scheduler_endpoint` is None if this supervisor starts the scheduler.
        """
        supervision = self._supervision
        try:
            if scheduler_endpoint is None:
                self._start(SCHEDULER)
            else:
                self._start_others(scheduler_endpoint)

            while supervision.phase is not JobPhase.OVER:
                self._children.wait(TICK)
                self._poll()

            # Tell the `join` processes that this run is over, and that the job will restart.
            if self._gateway is not None and supervision.restarts_job:
                self._gateway.join_server.halt(run=0, text=f"{supervision.verdict}; restarting the job")
        finally:
            self._clean_up()

        # Handle the signals that arrived during the cleanup: an interrupted job must not restart.
        self._take_signals()
        if supervision.closing_message:
            self._say(supervision.closing_message)
            if self._children.wants_torchrun:
                self._say(
                    "this program creates a PyTorch process group. Start it with torchrun, which also supports "
                    f"stores:\n  torchrun --nproc-per-node {self._plan.workers} --no-python "
                    f"{shlex.join(self._plan.command)}"
                )

    # --- starting ----------------------------------------------------------------------------------------------------

    def _start(self, process: ProcessSlot) -> None:
        """Start `process` on this machine and tell the `Supervision`. If it cannot be started, fail the job.

        The scheduler, and a server behind a gateway, later report their endpoints to `_on_endpoint`.
        """
        on_endpoint = None
        if process == SCHEDULER or (process.role is Role.SERVER and self._gateway is not None):
            on_endpoint = partial(self._on_endpoint, process)

        try:
            self._children.start(process, self._scheduler_port, on_endpoint)
        except OSError as error:
            self._fail(f"cannot start {process}: {error}")
        else:
            self._supervision.started(process, time.monotonic())

    def _on_endpoint(self, process: ProcessSlot, endpoint: str) -> None:
        """Handle the endpoint that the scheduler or a server has reported, and register its port with the gateway.

        When the job's first scheduler reports, this also prints the start message, invites the remote workers, and
        starts the servers and local workers. An endpoint without a port fails the job.
        """
        if endpoint.startswith("ipc://"):  # This happens with KVSTORE_TRANSPORT=ipc.
            return
        port = endpoint.rpartition(":")[2]
        if not port.isdigit():
            sender = str(process)
            if process == SCHEDULER:
                sender = "the scheduler"
            self._fail(f"expected a port from {sender}, got {endpoint!r}")
            return

        if self._gateway is not None:
            self._gateway.add(process, int(port))
        if process != SCHEDULER or self._link is not None:  # A replacement scheduler finds the other processes running.
            return

        self._scheduler_port = int(port)
        # Behind a gateway, users need only the gateway's port.
        address_note = f"; scheduler at {self._plan.host}:{port}" if self._gateway is None else ""
        self._say(self._plan.summary + address_note)
        if self._gateway is not None and self._supervision.phase is JobPhase.STARTING:
            self._invite_remote_workers()
        self._start_others(endpoint)

    def _invite_remote_workers(self) -> None:
        """Begin to admit remote workers, start the ssh workers, and print the `join` command if a user needs it.

        The command is printed if fewer `join` processes are connected than the job awaits, or if none is. With ssh
        workers, it is printed only for an elastic job to which none is connected.
        """
        self._remote.open(self._plan)
        if self._ssh is not None:
            self._ssh.open(self._supervision, self._resources.out, self._resources.err)
            if self._plan.is_elastic and not self._remote.running:  # After a restart, the user has seen the invitation.
                self._say(self._plan.invitation(os.environ, over_ssh=True))
        elif self._remote.running < max(self._plan.awaited, 1):  # After a restart, all may still be connected.
            self._say(self._plan.invitation(os.environ))

    def _start_others(self, scheduler_endpoint: str) -> None:
        """Start the servers and local workers, connect to the scheduler, and send the adapter its first answer.

        If the job is stopped meanwhile, the remaining steps are skipped.
        """
        for process in self._plan.others:
            if self._supervision.phase is JobPhase.STARTING:  # Otherwise the job is being stopped.
                self._start(process)
        if self._supervision.phase is not JobPhase.STARTING:
            return

        self._link = self._resources.connect(scheduler_endpoint, self._plan.job)
        self._supervision.all_started()

        adapter = self._resources.adapter
        if adapter is not None:
            self._children.selector.register(adapter, selectors.EVENT_READ, partial(self._on_adapter, adapter))
            self._answer_adapter(adapter)

    # --- events ------------------------------------------------------------------------------------------------------

    def _poll(self) -> None:
        """Pass new signals, exits and the current time to the `Supervision`, and perform its actions.

        This is one iteration of the loop. It also detects a dead adapter and a closed stdout or stderr, polls the
        remote workers, and sends a due heartbeat.
        """
        supervision = self._supervision
        resources = self._resources
        self._take_signals()
        now = time.monotonic()
        # The adapter's forked children may keep its connection open after its death.
        if resources.adapter is not None and os.getppid() != self._parent:
            self._perform(supervision.orphaned())

        # A closed stdout or stderr ends the job as SIGPIPE would, unless it already has a verdict (a reason to stop).
        if (resources.out.broken or resources.err.broken) and not supervision.verdict:
            self._perform(supervision.signalled(signal.SIGPIPE, now))

        # Refresh the states of the workers' commands before handling exits, whose meaning depends on them.
        exits = self._local_exits()
        if exits or now >= self._states_due:
            supervision.local_states = self._children.command_states()
            self._states_due = now + TICK
        for exit in exits:
            self._children.ignore_endpoint(exit.process)
            if self._gateway is not None:
                self._gateway.remove(exit.process)
            self._on_exit(exit, now)

        if self._gateway is not None:
            self._poll_remote_workers(self._gateway, now)
        if supervision.may_never_start and now >= self._roster_due:
            supervision.update_roster(self._ask_status())
            self._roster_due = time.monotonic() + ROSTER_EVERY

        self._perform(supervision.tick(now))
        self._send_heartbeat(now)

    def _send_heartbeat(self, now: float) -> None:
        """Send the launcher's heartbeat to the scheduler if it has changed, or after `HEARTBEAT_EVERY` seconds.

        Nothing is sent if the scheduler is not running, or if another launcher runs the workers.
        """
        # `plan.share` is set if torchrun, Slurm or Ray runs the workers.
        if self._link is None or self._plan.share is not None or SCHEDULER not in self._supervision.alive:
            return

        heartbeat = self._supervision.heartbeat()
        if heartbeat != self._heartbeat or now >= self._heartbeat_due:
            self._heartbeat = heartbeat
            self._heartbeat_due = now + HEARTBEAT_EVERY
            self._link.beat(heartbeat)

    def _local_exits(self) -> list[Exit]:
        """Return the exits of local processes that the `Supervision` still counts as alive, killed processes first.

        A worker whose descendants may still be saving is left out.
        """
        exits = []
        for process in self._supervision.alive:
            code = self._children.exit_code(process)
            if code is not None and not self._still_saves(process):
                exits.append(Exit(process, code))
        # Among simultaneous exits, a killed process is the cause, rather than one that complained about it.
        return sorted(exits, key=lambda exit: exit.code)

    def _still_saves(self, process: ProcessSlot) -> bool:
        """Return whether `process` is a worker whose process group still runs in the grace period after a signal.

        SIGTERM kills a shell script at once, while the program that it has started may still be saving.
        """
        is_in_grace = time.monotonic() < self._supervision.saves_until
        return is_in_grace and process.role is Role.WORKER and self._children.group_runs(process)

    def _poll_remote_workers(self, gateway: LauncherGateway, now: float) -> None:
        """Serve the `join` processes, print their news, handle the exits of their workers, and poll the ssh workers.

        While the job is elastic or has a checkpoint to send, this also refreshes the roster every `ROSTER_EVERY`
        seconds.
        """
        supervision = self._supervision
        gateway.join_server.poll(supervision.closed_ranks())
        for line in self._remote.take_news():
            self._say(line)
        for exit in self._remote.take_exits():
            self._on_exit(exit, now)

        follows_roster = self._plan.is_elastic or bool(self._remote.files)
        if follows_roster and now >= self._roster_due and supervision.takes_workers:
            supervision.update_roster(self._ask_status())
            self._roster_due = time.monotonic() + ROSTER_EVERY
            self._remote.follow(supervision.roster)
            for withdrawal in self._remote.take_exits():
                self._on_exit(withdrawal, now)

        # Once the training of an elastic job has finished, workers that are still starting are no longer needed.
        roster = supervision.roster
        if self._plan.is_elastic and roster.is_final and roster.has_finished and not supervision.is_stopped:
            self._remote.dismiss_starting(roster)

        if self._ssh is not None:
            self._perform(self._ssh.poll(supervision, now))

    def _on_exit(self, exit: Exit, now: float) -> None:
        """Pass a local or remote exit to the `Supervision`, after refreshing the roster if it matters.

        The actions that follow are performed. A remote worker's exit is dropped if the scheduler has exited to have the
        job restarted.
        """
        supervision = self._supervision
        if self._needs_roster(exit):
            supervision.update_roster(self._ask_status())
            if exit.is_remote and self._children.exit_code(SCHEDULER) == MUST_RESTART:
                return  # The worker may have failed only for that reason, and the restarted job needs its `join`.

        suspended = [process for process in supervision.alive if self._children.is_suspended(process)]
        self._perform(supervision.exited(exit, now, suspended))

    def _needs_roster(self, exit: Exit) -> bool:
        """Return whether the meaning of an exit depends on the roster. Asking for it may take `ROSTER_TIMEOUT`.

        It does for a scheduler that exits with 0, and for a server that fails in an elastic job or exits with 1 in a
        job with remote workers. It does for every worker, except a withdrawal, and a local worker of a fixed job that
        exits with 0 once the job has started or is stopped.
        """
        if exit.process == SCHEDULER:
            return exit.code == 0  # Its final roster shows whether the job has finished.
        if exit.process.role is Role.SERVER:
            # The server may have timed out waiting for the job to start, or failed after the training had finished.
            may_have_timed_out = exit.code == 1 and self._plan.remote_workers > 0
            return may_have_timed_out or (exit.code != 0 and self._plan.is_elastic)
        if exit.is_withdrawal:
            return False
        # The worker may have left the job, or may never have been in it.
        if exit.code != 0 or exit.is_remote or self._plan.is_elastic:
            return True

        # A local worker has exited with 0, which needs a look at the roster only if the job is not known to have
        # started.
        return not (self._supervision.roster.has_started or self._supervision.is_stopped)

    def _take_signals(self) -> None:
        """Pass the signals that have been caught to the `Supervision`, in order, and perform its actions."""
        signals = self._resources.signals
        while signals:
            self._perform(self._supervision.signalled(signals.pop(0), time.monotonic()))

    def _ask_status(self) -> Status | None:
        """Ask the scheduler for its status, and block for up to `ROSTER_TIMEOUT` seconds.

        If the scheduler has exited, return the last status that it sent. Return None if there is no answer.
        """
        if self._link is None:
            return None

        deadline = time.monotonic() + ROSTER_TIMEOUT
        while time.monotonic() < deadline:
            # Checked before asking, so that the last status of a scheduler that exits meanwhile is still read.
            has_exited = self._plan.has_scheduler and self._children.exit_code(SCHEDULER) is not None
            status = self._link.ask(TICK)
            if status is not None or has_exited:
                return status
        return None

    # --- the adapter of torchrun, Slurm or Ray -----------------------------------------------------------------------

    def _on_adapter(self, adapter: Connection) -> None:
        """Handle input from the adapter: the rank of a worker that it replaces, or the end of its connection.

        A replacement is reported to the scheduler, and the adapter is told whether the job can take the new worker. A
        closed connection means that the adapter has died, which normally ends the job.
        """
        self._take_signals()  # The signal that killed the adapter may have been sent to the whole job.
        try:
            rank = int(adapter.recv_bytes())
        except EOFError, OSError:
            self._children.selector.unregister(adapter)
            self._perform(self._supervision.orphaned())
            return

        if self._supervision.is_interrupted:
            # On an answer, Ray's adapter would end this job and start another. It waits for our exit instead.
            self._perform([Exited(role=Role.WORKER, rank=rank, code=1)])
            return

        if self._supervision.takes_workers:
            self._perform([Exited(role=Role.WORKER, rank=rank, code=1, replaced=True)])

            # Ask twice, because a scheduler that exits since it cannot replace the worker may still answer once.
            for _ in range(2):
                self._supervision.update_roster(self._ask_status())
            self._poll()
        self._answer_adapter(adapter)

    def _answer_adapter(self, adapter: Connection) -> None:
        """Send the adapter the scheduler's port and the checkpoint settings, and whether workers can join.

        If the job takes no more workers, the reply carries a `JoinError`. An error in sending is ignored.
        """
        settings = {
            "root_port": self._scheduler_port,
            "checkpoint_dir": self._plan.checkpoint_dir,
            "resume": self._plan.env.get(ENVIRONMENT["resume"], ""),
        }
        failure = None
        if not self._supervision.takes_workers:
            failure = Failure.of(JoinError("the job is over"))

        with suppress(OSError):  # The adapter has died, which `_on_adapter` detects.
            adapter.send_bytes(msgspec.json.encode(SupervisorReply(settings, failure)))

    # --- actions -----------------------------------------------------------------------------------------------------

    def _perform(self, actions: Iterable[Action]) -> None:
        """Carry out each action: report an exit, print, send a signal, restart a process, or dismiss a `join`."""
        supervision = self._supervision
        for action in actions:
            match action:
                case Exited() if self._link is not None:
                    self._link.report(action)
                case Say(text):
                    self._say(text)
                case Signal(number):
                    if self._gateway is not None:
                        self._gateway.join_server.halt(signal=int(number), text=STOPPING + supervision.verdict)

                    # If another launcher runs the workers, the signal goes to this machine's scheduler and servers.
                    for process in supervision.alive if self._plan.share else supervision.local_workers:
                        self._children.send_signal(process, number)
                case Restart(exit) if exit.is_remote:
                    self._remote.restart(exit)
                case Restart(exit):
                    self._start(exit.process)
                case Dismiss(exit, text, code):
                    self._remote.dismiss(exit, text, code)
                    if self._ssh is not None:
                        self._perform(self._ssh.dismissed(supervision, exit, time.monotonic()))

    def _fail(self, text: str) -> None:
        """Stop the job with the verdict `text`, because the launcher itself cannot continue."""
        self._perform(self._supervision.fail(text, time.monotonic()))

    def _say(self, text: str) -> None:
        """Print a line for the user to the supervisor's stderr."""
        say(self._resources.err, text)

    def _should_hurry(self) -> bool:
        """Return whether the user has pressed Ctrl-C, so that the cleanup should stop waiting for processes.

        A SIGINT from an adapter does not count, because it asks only for the shutdown that is already in progress.
        """
        return self._plan.share is None and signal.SIGINT in self._resources.signals

    def _clean_up(self) -> None:
        """Terminate the job's remaining processes, including stray descendants, and close the link to the scheduler.

        Processes are killed after `Plan.kill_after` seconds or at the end of a signal's grace period, whichever is
        later. They are killed at once if `Supervision.kills` is set or an exception is propagating.
        """
        supervision = self._supervision
        if self._plan.share is not None and self._link is not None and supervision.exit_code:
            self._link.ask(HANDOVER_TIMEOUT)  # An answer shows that the scheduler has announced which servers are lost.
        if self._gateway is not None:
            for process in supervision.alive:
                self._gateway.remove(process)

        # While a worker still runs, its descendants are not strays.
        if not supervision.local_workers:
            strays = self._children.strays(supervision.alive)
            if strays:
                pids = ", ".join(map(str, sorted(strays)))
                self._say(f"terminating {len(strays)} processes that the job left behind: {pids}")

        # The scheduler and the servers would otherwise keep serving for their grace period.
        for process in supervision.alive:
            if process.role is not Role.WORKER:
                self._children.stop_now(process)

        kill_after = max(self._plan.kill_after, supervision.saves_until - time.monotonic())

        # The phase is not OVER if an exception is propagating.
        if supervision.kills or supervision.phase is not JobPhase.OVER:
            kill_after = 0.0
        self._children.close(kill_after, hurries=self._should_hurry)
        if self._link is not None:
            self._link.close()
