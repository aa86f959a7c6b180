"""The state machine of one supervised job, whose phase changes as processes exit, signals arrive and time passes.

    STARTING     only the scheduler runs, and has not reported its address yet
    RUNNING      all processes have been started
    DRAINING     the local workers have exited; the scheduler and servers exit once the remote ones have finished too
    GRACE        a process failed, or a signal arrived; the workers have `grace` seconds to notice, save and exit
    OVER         the remaining processes are to be terminated

The scheduler's roster says which processes are in the job (`roster_view`). This module keeps only the facts that the
scheduler cannot know: which processes run here, and how processes have exited. `restart_policy` decides what follows
from a failure.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from kvstore.config import ENVIRONMENT
from kvstore.errors import listed_ranks
from kvstore.network.messages import Exited, LauncherHeartbeat, Status
from kvstore.network.messages.launch import CommandState
from kvstore.runtime.roster import SlotState
from kvstore.server.grace import EXPLAIN_AFTER
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.exits import Exit, describe_loss, shell_code
from kvstore.server.launch.processes.output import ProcessSlot, counted
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.server.launch.restart_policy import (
    ALL_LOST,
    FAILED_AFTER_TRAINING,
    NO_STORE,
    NO_TRAINER,
    REFUSED,
    Continue,
    Decision,
    JobSituation,
    Replace,
    RestartJob,
    RestartPolicy,
    StopJob,
)
from kvstore.server.launch.roster_view import RosterView
from kvstore.server.observe.shares import shares_text
from kvstore.server.process import SIGNAL_EXIT_BASE
from kvstore.shared_types import Role
from kvstore.values.participation import UNMERGED
from kvstore.values.throughput import describe_throughput

SCHEDULER = ProcessSlot(Role.SCHEDULER, 0)
OUTCOME_WAIT_SECONDS = 30.0
"""Seconds for which the `join` of a finished Trainer stays to show the job's result, while the others save."""


class JobPhase(Enum):
    """A phase of a supervised job, from its start to its end. The module docstring describes each one."""

    STARTING = auto()
    RUNNING = auto()
    DRAINING = auto()
    GRACE = auto()
    OVER = auto()


@dataclass(frozen=True)
class Signal:
    """The action of sending a signal to the workers and their descendants.

    If another launcher runs the workers, the signal goes to this supervisor's own processes instead.
    """

    number: int


@dataclass(frozen=True)
class Say:
    """The action of writing a line for the user to stderr."""

    text: str


@dataclass(frozen=True)
class Restart:
    """The action of starting another process in place of the one that has exited, on the same machine."""

    exit: Exit


@dataclass(frozen=True)
class Dismiss:
    """The action of telling the `join` of an exited remote worker to show `text` and exit.

    A nonzero `code` replaces the worker's exit code.
    """

    exit: Exit
    text: str = ""
    code: int = 0


Action = Exited | Signal | Say | Restart | Dismiss  # An `Exited` message is sent to the scheduler.


class Supervision:
    """The state machine that tracks one job's phase and processes, and decides on its outcome.

    Its event methods return the actions that `EventLoop` must perform. A restarted job gets a new `Supervision`. Times
    are monotonic seconds.

    Attributes:
        roster: The scheduler's roster, as of its latest answer.
        roster_before_stop: The last roster before the job was stopped. Workers that the stop ended are not lost in it.
        alive: The processes that run on this machine.
        local_states: The state of each local worker's latest command, by rank.
        exit_code: The code of the first process that failed (128 + n for signal n), or of the launcher's own failure or
            interruption. It is final once the phase is OVER.
        verdict: The explanation of `exit_code`, which is final at the same time.
        closing_message: The verdict with its advice, if it is to be shown after the processes' last output.
        is_stopped: Whether the job did not run to its end, so that remote workers have to be stopped too.
        restarts_job: Whether the job is to start again from its last checkpoint.
        is_interrupted: Whether a signal has stopped the job.
        saves_until: The end of the grace period that SIGTERM or SIGHUP has begun. Even after the workers have exited,
            nothing is killed before then, because a server may be writing their checkpoint.
        kills: Whether the remaining processes are to be killed at once, without a SIGTERM first.
    """

    def __init__(self, plan: LaunchPlan, restarts_left: int, remote: RemoteWorkers) -> None:
        """Begin in the STARTING phase with no process, an empty roster, and a policy with `restarts_left`."""
        self.plan = plan
        self.policy = RestartPolicy(plan, restarts_left)
        self.remote = remote
        self.phase = JobPhase.STARTING
        self.roster = RosterView()
        self.roster_before_stop = self.roster
        self.alive: list[ProcessSlot] = []
        self.local_states: dict[int, CommandState] = {}
        self.exit_code = 0
        self.verdict = ""
        self.closing_message = ""
        self.is_stopped = False
        self.restarts_job = False
        self.is_interrupted = False
        self.saves_until = -math.inf
        self.kills = False
        self._signals: set[int] = set()  # The signals that have arrived so far.
        self._exits: list[Exit] = []
        """The exits of the processes that were not replaced."""
        self._without_store: list[int] = []
        """The ranks of this launcher's workers whose commands ended before the job's start."""
        self._dismiss_at: dict[Exit, float] = {}
        """For each finished remote worker whose `join` waits for the job's result, the time at which it is dismissed.
        """
        self._first_failure: tuple[str, int] | None = None
        """The verdict and exit code of the first failure after which the job continued."""
        self._deadline = math.inf
        """The time at which the current phase ends."""
        self._explain_at = math.inf
        """The time at which to tell the user which workers the grace period waits for."""

    # --- events ------------------------------------------------------------------------------------------------------

    def started(self, process: ProcessSlot, now: float) -> None:
        """Record that `process` runs on this machine.

        The scheduler's start begins the timeout for reporting its address.
        """
        self.alive.append(process)
        if self.phase is JobPhase.STARTING and process == SCHEDULER:
            self._deadline = now + self.plan.start_timeout

    def all_started(self) -> None:
        """Enter the RUNNING phase, since all of this machine's processes have been started."""
        self._enter(JobPhase.RUNNING)

    def update_roster(self, status: Status | None) -> None:
        """Update the roster from the scheduler's `status`, which is None if the scheduler did not answer.

        `roster_before_stop` follows it until the job is stopped.
        """
        self.roster = self.roster.updated(status)
        if not self.is_stopped:
            self.roster_before_stop = self.roster

    def exited(self, exit: Exit, now: float, suspended: Sequence[ProcessSlot] = ()) -> list[Action]:
        """Handle the exit of a local or remote process: apply the restart policy, and return the actions to perform.

        The actions may report the exit to the scheduler, start a replacement, print messages, and dismiss a remote
        worker's `join`. A withdrawal is only recorded, and reported if it vacates a slot. `suspended` has the local
        processes that SIGSTOP or a debugger has stopped.
        """
        # In a withdrawal, a `join` announces that it is stopping its worker, which may still be running.
        process = exit.process
        if exit.is_withdrawal:
            self._exits.append(exit)
            if exit.vacates:
                return [Exited(role=process.role, rank=process.rank, code=0, vacates=True)]
            return []

        if not exit.is_remote:
            self.alive.remove(process)
        is_reported = self._is_reported(exit)  # Ask first, because the decision may change the phase.
        took_part = not exit.is_remote or self.policy.took_part(process.rank, self.roster)

        # The report to the scheduler goes first, so that it is sent before any replacement starts.
        decision = self._decide(exit, now, suspended)
        actions = self._carry_out(decision, exit, now)
        is_replaced = isinstance(decision, Replace)
        if is_reported and not self.restarts_job:
            is_awaited = is_replaced and took_part  # The job does not wait for a worker that it has never had.
            actions.insert(0, Exited(role=process.role, rank=process.rank, code=exit.code, replaced=is_awaited))
        if is_replaced:
            # Do not tick: the job would seem to lack the process until its replacement has `started`.
            return actions

        if took_part or exit.code != 0:  # `finished_ranks` must not count a clean exit that took no part.
            self._exits.append(exit)

        # A command that succeeded without creating a store has never joined the job.
        remark = ""
        code = 0
        if not self.is_stopped and self.policy.had_no_store(exit, self.roster):
            if exit.is_remote and exit.ssh_rank is None:  # Its user can start another `join`.
                remark = f"{process} exited {NO_STORE}"
                if self.plan.local_steps:
                    remark = f"{process} exited {NO_TRAINER}"
                    code = 1
                actions.append(Say(remark))
            elif not self.plan.is_elastic:
                self._without_store.append(process.rank)

        # Dismiss a `join` that is no longer needed. That of a finished Trainer stays a while, to show the job's result.
        if exit.is_remote and not self._needs_join(exit):
            has_finished = exit.code == 0 and self.roster.state_of(process.rank) == SlotState.LEFT
            if has_finished and self.plan.local_steps and exit.ssh_rank is None:
                self._dismiss_at[exit] = now + OUTCOME_WAIT_SECONDS
            else:
                actions.append(Dismiss(exit, remark, code))
        return actions + self.tick(now)

    def signalled(self, number: int, now: float) -> list[Action]:
        """Handle a signal to the supervisor, and return the actions to perform.

        The first signal stops the job: it starts a grace period, and is passed on to the workers as SIGINT or SIGTERM.
        Only SIGINT ends a grace period early, because SIGTERM is often repeated. A SIGINT after an earlier signal kills
        the job.
        """
        if number == signal.SIGINT and self.plan.share is not None:  # It comes from `SupervisorHandle.stop`.
            return self.abandoned(signal.SIGTERM)

        # Ctrl-C during a grace period ends that period.
        self._signals.add(number)
        if number == signal.SIGINT and self.phase is JobPhase.GRACE:
            self._end()
            if self.is_interrupted:  # This is the second interruption.
                self.kills = True
                return [Say("killing the job")]
            return []

        # Only the first signal stops the job. It also cancels a pending restart.
        if self.is_interrupted or (self.phase is JobPhase.OVER and not self.restarts_job):
            return []
        self.is_interrupted = True
        self.restarts_job = False
        if self.phase is not JobPhase.GRACE:  # Otherwise the failure counts, since it came first.
            self._set_verdict(f"stopped by {signal.Signals(number).name}", SIGNAL_EXIT_BASE + number)
            if self.plan.share is not None:
                self.closing_message = ""  # The workers' launcher reports the signal.

        # Start the grace period, and pass the signal on. All signals but SIGINT become SIGTERM.
        if self.phase is JobPhase.OVER:
            return []
        self._enter_grace(now, self.plan.grace if self.plan.signal_grace is None else self.plan.signal_grace)
        if number in (signal.SIGTERM, signal.SIGHUP):
            self.saves_until = self._deadline
        if number != signal.SIGINT:
            number = signal.SIGTERM
        return [Signal(number), *self.tick(now)]

    def orphaned(self) -> list[Action]:
        """Handle the death of the adapter's process by killing the job, and return the actions to perform.

        If a signal has already stopped the job, nothing happens: the adapter is then only the first worker to have
        exited.
        """
        if self.is_interrupted:
            return []
        return self.abandoned(signal.SIGKILL)

    def abandoned(self, number: int) -> list[Action]:
        """End the job at once with the signal `number`, because the adapter has asked for that or has died.

        The returned actions report this machine's servers as exited, so that workers on other machines fail without
        waiting for a timeout.
        """
        if self.phase is JobPhase.OVER:
            return []

        self.kills = number == signal.SIGKILL
        self.saves_until = -math.inf
        self.exit_code = self.exit_code or SIGNAL_EXIT_BASE + number
        self._enter(JobPhase.OVER)

        servers = [process for process in self.alive if process.role is Role.SERVER]
        return [Exited(role=server.role, rank=server.rank, code=-number) for server in servers]

    def fail(self, text: str, now: float, code: int = 1) -> list[Action]:
        """Stop the job with the verdict `text` because the launcher itself cannot continue, and return the due actions.

        The workers get the grace period. An earlier verdict is kept.
        """
        if not self.verdict:
            self._set_verdict(text, code)
            self._enter_grace(now, self.plan.grace)
        return self.tick(now)

    def fail_at_end(self, text: str, code: int) -> None:
        """Record a failure that lets the job continue, but fails the launch at its end. Only the first one counts."""
        if self._first_failure is None:
            self._first_failure = text, code

    def tick(self, now: float) -> list[Action]:
        """Advance the phase if it is due, and return the due actions, including delayed dismissals."""
        due_exits = [exit for exit, deadline in self._dismiss_at.items() if now >= deadline]
        for exit in due_exits:
            del self._dismiss_at[exit]
        return [*map(Dismiss, due_exits), *self._tick_phase(now)]

    def _tick_phase(self, now: float) -> list[Action]:
        """Apply the current phase's rule for entering the next one, and return any messages for the user.

        The job is over as soon as no process runs on this machine.
        """
        if self.may_never_start:
            self._tick_without_store(now)

        if not self.alive:
            self._end()
        elif self.phase is JobPhase.STARTING:
            self._tick_starting(now)
        elif self.phase is JobPhase.RUNNING:
            self._tick_running(now)
        elif self.phase is JobPhase.DRAINING:
            return self._tick_draining(now)
        elif self.phase is JobPhase.GRACE:
            return self._tick_grace(now)
        return []

    # --- derived from the roster and the processes -------------------------------------------------------------------

    @property
    def local_workers(self) -> list[ProcessSlot]:
        """The worker processes that run on this machine."""
        return [process for process in self.alive if process.role is Role.WORKER]

    @property
    def running_ranks(self) -> set[int]:
        """The ranks of the workers whose commands are running, on any machine."""
        return {worker.rank for worker in self.local_workers} | set(self.remote.running_ranks)

    def ranks_in(self, state: CommandState) -> set[int]:
        """Return the ranks of the workers whose latest command is in `state`, or has exited in it."""
        states = self.local_states | self.remote.states  # A `join` may have taken the slot of a local worker.
        return {rank for rank in states if states[rank] is state}

    def heartbeat(self) -> LauncherHeartbeat:
        """Return the heartbeat that tells the scheduler which workers are starting, and whether the job is ending.

        It counts as ending if it has been stopped, or if a refused worker still runs.
        """
        if self.is_stopped:
            return LauncherHeartbeat(is_ending=True)
        return LauncherHeartbeat(
            starting=sorted(self.running_ranks & self.ranks_in(CommandState.STARTING)),
            is_ending=bool(self.running_ranks & self.ranks_in(CommandState.REFUSED)),
        )

    @property
    def takes_workers(self) -> bool:
        """Whether a replacement worker can still join this job.

        That is so in the RUNNING phase, while no server is lost and the roster is not final.
        """
        return self.phase is JobPhase.RUNNING and not self.roster.lost_servers and not self.roster.is_final

    @property
    def may_never_start(self) -> bool:
        """Whether the job's start waits for a worker whose command has ended, and that nobody will start again."""
        is_waiting = self.phase in (JobPhase.RUNNING, JobPhase.DRAINING) and not self.roster.has_started
        return is_waiting and bool(self._without_store)

    @property
    def expects_relaunch(self) -> bool:
        """Whether the remote workers should wait for the next launch, because this machine may be rebooting.

        So it is true if such a signal, and no Ctrl-C, has stopped an unfinished job that `may_be_relaunched`.

        A shutdown sends SIGTERM or SIGHUP. Ctrl-C comes from a user, and ends the job on all machines.
        """
        if not self.plan.may_be_relaunched or not self.is_stopped or self.roster_before_stop.has_finished:
            return False
        return signal.SIGINT not in self._signals and bool(self._signals & {signal.SIGTERM, signal.SIGHUP})

    @property
    def finished_ranks(self) -> set[int]:
        """The ranks of the remote workers that took part and exited with code 0.

        They are tracked here because a replacement scheduler may have missed them.
        """
        clean_exits = [exit for exit in self._exits if exit.is_remote and exit.code == 0]
        return {exit.process.rank for exit in clean_exits if not exit.is_withdrawal}

    def closed_ranks(self) -> set[int]:
        """Return the ranks that a waiting `join` cannot get, even if no other `join` has them.

        These are the ranks of the local workers, and except in a gossip job those of workers that have finished. A
        running elastic job reserves only the local workers that still run. A started job that tolerates no lost workers
        closes all ranks.
        """
        plan = self.plan
        roster = self.roster_before_stop

        # A job that tolerates no lost workers takes no replacements once it has started.
        if roster.has_started and not plan.tolerates_lost_workers:
            return set(range(plan.workers))

        # A running elastic job gives away the slot of a local worker that has exited. Otherwise those stay reserved.
        if plan.is_elastic and self.takes_workers:
            closed = {worker.rank for worker in self.local_workers}
        else:
            closed = set(range(plan.local_workers))
        if not plan.gossip:
            closed.update(roster.workers(SlotState.LEFT))
        return closed

    def describe_losses(self) -> str:
        """Return a line that names the workers that the job has lost, with their hosts and the causes.

        It is the last line of a job with remote workers, whose own output is not shown here. It is '' if no worker was
        lost, or if the verdict already explains the losses.
        """
        lost = self.roster_before_stop.workers(SlotState.LOST)
        refused = self.ranks_in(CommandState.REFUSED)
        if self.is_interrupted or (self.exit_code and refused):
            return ""  # The verdict says why the job has ended.

        lost = {rank: slot for rank, slot in lost.items() if rank not in refused}
        if self.is_stopped or len(lost) == 1:  # The verdict then explains the local workers.
            lost = {rank: slot for rank, slot in lost.items() if rank >= self.plan.local_workers}

        if not lost:
            return ""
        losses = [describe_loss(lost[rank], self._exits) for rank in sorted(lost)]
        return f"the job lost {'; '.join(losses)}"

    def describe_success(self) -> str:
        """Return the closing line of a job that has trained to its end, or '' if it has not, or a script failed later.

        The line summarizes the training, and warns about failed checkpoints or a model that may be worse than expected.
        """
        if self.exit_code or self.is_stopped or not self.roster.has_finished:
            return ""

        # The line is omitted if a worker that has left the job has then exited with an error.
        codes = {exit.process.rank: exit.code for exit in self._exits if exit.process.role is Role.WORKER}
        ended_ranks = set(self.roster.workers(SlotState.LEFT)) - self.running_ranks
        known_codes = [codes[rank] for rank in ended_ranks if rank in codes]
        if any(known_codes):
            return ""
        # If all scripts still run on other machines, none is known to have saved the model.
        text = "the job has succeeded" if known_codes else "the training has finished"

        # Append the summary of the training, and then the warnings.
        details = self._describe_training()
        text += f": {'; '.join(details)}" if details else ""
        count, cause = self.roster.failed_checkpoints
        if count:
            text += f". But its last {f'{count} checkpoints have' if count > 1 else 'checkpoint has'} failed: {cause}"
        if shortfall := self.roster.shortfall:
            text += f". {'And' if count else 'But'} {shortfall}"
        return text

    def _describe_training(self) -> list[str]:
        """Return the closing line's clauses on the amount of training, the workers' shares, and the throughput.

        A clause is omitted if the roster lacks its data.
        """
        roster = self.roster
        details = []
        is_resumed = bool(roster.first_step or self.plan.env.get(ENVIRONMENT["resume"]))

        # Say how much was trained, and how that was counted.
        if tally := roster.tally:
            details.append(str(tally))
            notes = ["after any packing"] if self.plan.local_steps and tally.unit == "samples" else []
            if is_resumed:
                earlier = counted(roster.first_step, "step") if roster.first_step else "steps"
                notes.append(f"with the {earlier} before the resume")
            if notes:
                details.append(f"counted {', and '.join(notes)}")

        if shares := shares_text(roster.slots):
            details.append(f"since the resume, {shares}" if is_resumed else shares)

        if len(roster.throughputs) > 1:
            details += describe_throughput(roster.throughputs, roster.first_step)
        return details

    # --- exits -------------------------------------------------------------------------------------------------------

    def _decide(self, exit: Exit, now: float, suspended: Sequence[ProcessSlot]) -> Decision:
        """Return the restart policy's decision on `exit`. Once the job is being stopped, it is always `Continue`.

        In the STARTING phase, it comes from `decide_at_start`. The policy may use up a restart.
        """
        if self.phase is JobPhase.STARTING:
            return self.policy.decide_at_start(exit)
        if self.phase in (JobPhase.GRACE, JobPhase.OVER):
            return Continue()  # Only the first failure counts.

        situation = JobSituation(
            now=now,
            roster=self.roster,
            alive=self.alive,
            suspended=suspended,
            remote_workers_run=self.remote.running > 0,
            is_draining=self.phase is JobPhase.DRAINING,
            # Worker 0 has vacated its slot if it left an elastic job on purpose.
            worker_0_vacated=any(earlier.vacates and earlier.process.rank == 0 for earlier in self._exits),
            refused=self.ranks_in(CommandState.REFUSED),
        )
        return self.policy.decide(exit, situation)

    def _carry_out(self, decision: Decision, exit: Exit, now: float) -> list[Action]:
        """Apply `decision` to the verdict, the exit code and the phase, and return the actions that it requires."""
        # A failure needs a nonzero code, even if the process itself exited with 0.
        exit_code = shell_code(exit.code) or 1
        match decision:
            case Continue(message, failure):
                if failure:
                    self.fail_at_end(failure, exit_code)
                if message:
                    return [Say(message)]
            case Replace(message):
                return [Say(message), Restart(exit)]
            case RestartJob(reason):
                self.restarts_job = True
                self.verdict = reason
                self.exit_code = exit_code
                self._enter_grace(now, 0.0)
                return [Say(f"{reason}; restarting the job")]
            case StopJob(reason, grace, advice, code):
                self.verdict = reason
                self.exit_code = code or exit_code
                self._enter_grace(now, grace)
                if self.plan.share is not None:  # The workers' launcher may kill this process before the job's end.
                    return [Say(reason + advice)]
                self.closing_message = reason + advice
        return []

    def _is_reported(self, exit: Exit) -> bool:
        """Return whether to report an exit to the scheduler, which then need not wait for missed heartbeats.

        Nothing is reported in the STARTING phase, or while this machine's scheduler is not running. Otherwise every
        local exit is, and a remote one only if it failed and its rank is one of the plan's.
        """
        if self.phase is JobPhase.STARTING or (self.plan.has_scheduler and SCHEDULER not in self.alive):
            return False
        if not exit.is_remote:
            return True
        # The report of a clean exit could overtake the worker's own `Leave`, which takes another connection. And an
        # additional worker of a gossip job has a rank there that we do not know.
        return exit.code != 0 and exit.process.rank < self.plan.workers

    def _needs_join(self, exit: Exit) -> bool:
        """Return whether the `join` of a remote worker that is not replaced has to stay connected.

        It stays if the job is being stopped, or if the worker has finished and a job that is not elastic may yet
        restart.
        """
        if self.is_stopped:
            return True  # It gets the launcher's exit code, or its slot in the restarted job.
        has_finished = exit.code == 0 and self.roster.state_of(exit.process.rank) == SlotState.LEFT
        may_restart_with_it = self.policy.restarts_left > 0 and not self.plan.is_elastic
        return has_finished and may_restart_with_it

    # --- phases ------------------------------------------------------------------------------------------------------

    def _tick_starting(self, now: float) -> None:
        """End the job as failed if the scheduler has not reported its address by the deadline."""
        if now >= self._deadline:
            limit = self.plan.start_timeout
            self._set_verdict(f"the scheduler did not start within {limit:g} s (KVSTORE_JOIN_TIMEOUT)", 1)
            self.is_stopped = True
            self._end()

    def _tick_without_store(self, now: float) -> None:
        """End a job that cannot start because some workers' commands have exited without creating a store.

        If all commands did so, the job ends successfully with a message. It fails if other workers wait for the start,
        or if only `join` workers remain.
        """
        plan = self.plan
        text = f"worker {listed_ranks(sorted(self._without_store))} exited {NO_STORE}"
        may_start_with_fewer = plan.tolerates_lost_workers and bool(plan.env.get(ENVIRONMENT["resume"]))
        workers_wait = bool(set(self.roster.waiting) - set(self._without_store)) and not may_start_with_fewer
        only_joins_remain = plan.remote_workers > 0 and not self.remote.over_ssh and not self.local_workers

        if len(self._without_store) == plan.workers:
            self.closing_message = text
            self._end()
        elif workers_wait or only_joins_remain:
            self._set_verdict(f"the job cannot start, because {text}", 1)
            self._enter_grace(now, 0.0)

    def _tick_running(self, now: float) -> None:
        """Leave the RUNNING phase for DRAINING once the workers are done, with a deadline for the other processes.

        With remote workers in a fixed job, draining begins when the local workers have exited, and gets its deadline
        later. Under another launcher, it begins when the scheduler has exited.

        An elastic job fails instead if all of its scripts have failed after the training.
        """
        plan = self.plan
        if plan.share is not None:
            # Only the scheduler knows when another launcher's workers have left, and then it exits.
            if any(exit.process == SCHEDULER for exit in self._exits):
                self._enter(JobPhase.DRAINING, now + plan.drain)
            return

        # Draining gives the scheduler and the servers time to exit by themselves.
        if self._all_workers_finished():
            self._enter(JobPhase.DRAINING, now + plan.drain)
            return
        if plan.is_elastic and self.roster.failed_after_training and not self.running_ranks:
            self.fail(FAILED_AFTER_TRAINING, now)  # A joiner would run the same script.
            return
        if self._only_lost_workers_remain():
            self._enter(JobPhase.DRAINING, now + plan.grace)
            return

        if plan.is_elastic or self.local_workers or not plan.local_workers:
            return  # Joiners may continue without the local workers.
        if plan.remote_workers:
            self._enter(JobPhase.DRAINING)  # The deadline is set when the remote workers have finished too.
        else:
            self._enter(JobPhase.DRAINING, now + plan.drain)

    def _tick_draining(self, now: float) -> list[Action]:
        """Set the drain deadline once all workers have finished, and end the job with a message when it has passed."""
        if self._deadline == math.inf and self._all_workers_finished():
            self._deadline = now + self.plan.drain
        elif now >= self._deadline:
            self._end()
            remaining = ", ".join(map(str, self.alive))
            reason = "the training has finished" if self.local_workers else "all workers have exited"
            return [Say(f"{reason}; stopping the remaining processes: {remaining}")]
        return []

    def _tick_grace(self, now: float) -> list[Action]:
        """End the job when the grace period has passed, or when no worker that might save is running any more.

        After `EXPLAIN_AFTER` seconds, return one message that says which workers the supervisor is waiting for.
        """
        if now >= self._deadline:
            self._end()
            return []
        if self.plan.share is not None:
            return []  # Another launcher's workers may still need the servers in order to save.
        if not self.local_workers and not self.remote.running:
            self._end()
            return []

        # After `EXPLAIN_AFTER` seconds, stop waiting if only workers with nothing to save are left.
        if now < self._explain_at:
            return []
        if self.running_ranks and self.running_ranks <= self._outsiders():
            self._end()
            return []
        if self.running_ranks and self.running_ranks <= self.ranks_in(CommandState.REFUSED) | self._outsiders():
            return []  # They are printing their errors.

        # Explain the wait only once.
        self._explain_at = math.inf
        if self.local_workers:
            awaited = f"worker {listed_ranks([worker.rank for worker in self.local_workers])}"
        else:
            awaited = "the workers on other machines"
        seconds = self._deadline - now
        return [
            Say(f"{self.verdict}; waiting up to {seconds:.0f} s more for {awaited} to exit. Ctrl-C ends the job now")
        ]

    def _outsiders(self) -> set[int]:
        """Return the ranks of the workers that are still starting, and that a failed job has never admitted.

        They have nothing to save, and would not notice the job's end. The set is empty if a signal has stopped the job.
        """
        if self.is_interrupted:
            return set()

        starting = self.ranks_in(CommandState.STARTING)
        if self.plan.is_elastic and not self.roster.has_started:  # The scheduler may have exited right after the start.
            return starting
        return {rank for rank in starting if self.roster.state_of(rank) in (SlotState.JOINING, SlotState.VACANT)}

    def _all_workers_finished(self) -> bool:
        """Return whether no worker runs any more, here or on another machine, and no further worker is expected."""
        plan = self.plan
        if self.local_workers:
            return False
        if plan.is_elastic:
            return self.roster.is_final

        # The remote workers are done if none runs, and either no more are expected or all have finished.
        if self.remote.running:
            return False
        if not self.remote.expects_more:
            return True
        if plan.gossip or not plan.remote_workers:  # A gossip job takes any number of workers.
            return False
        return len(self.finished_ranks) == plan.remote_workers

    def _only_lost_workers_remain(self) -> bool:
        """Return whether an elastic job has finished, and all local workers that still run are lost to it.

        Such workers may never exit.
        """
        if not (self.plan.is_elastic and self.roster.is_final and self.roster.has_finished):
            return False
        return all(self.roster.state_of(worker.rank) == SlotState.LOST for worker in self.local_workers)

    def _set_verdict(self, text: str, code: int) -> None:
        """Set the job's exit code, and make `text` both its verdict and its closing message."""
        self.verdict = text
        self.closing_message = text
        self.exit_code = code

    def _enter_grace(self, now: float, grace: float) -> None:
        """Mark the job as stopped, and enter the GRACE phase for `grace` seconds."""
        self._enter(JobPhase.GRACE, now + grace)
        self._explain_at = now + EXPLAIN_AFTER
        self.is_stopped = True

    def _end(self) -> None:
        """Enter the OVER phase and settle the verdict.

        Unless it has a verdict already, the job fails if it continued after a failure, if it has remote workers and
        lost all workers, if its scripts have left out `finish`, or if it trained less than it should have.
        """
        self._enter(JobPhase.OVER)
        if self.plan.remote_workers and self.roster.all_workers_lost:
            refused = self.ranks_in(CommandState.REFUSED)
            self.fail_at_end(f"worker {min(refused)} {REFUSED}" if refused else ALL_LOST, 1)
        may_leave = self.plan.tolerates_lost_workers  # In any other job, an unmerged worker exits with 1.
        if may_leave and self.roster.has_finished and self.roster.ended_unmerged and not self.is_stopped:
            self.fail_at_end(f"the last workers have left {UNMERGED}", 1)
        if self.roster.has_finished and (tally := self.roster.tally) and tally.falls_short:
            # The lowest rank exits with 1 for this reason too, which explains more than its exit code.
            _, code = self._first_failure or ("", 1)
            self._first_failure = tally.describe_shortfall(), code
        if self._first_failure is not None and not self.verdict:
            self._set_verdict(*self._first_failure)

    def _enter(self, phase: JobPhase, deadline: float = math.inf) -> None:
        """Switch to `phase`, which ends at `deadline`. By default it has no deadline."""
        self.phase = phase
        self._deadline = deadline
