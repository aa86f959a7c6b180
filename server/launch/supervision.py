"""What the supervisor does when its processes end, when it is interrupted and when time passes. Pure.

    STARTING     only the scheduler runs; it has not told its address yet
    RUNNING      all run
    LEAVING      every worker ended well; servers and scheduler have `drain` seconds to end by themselves
    GRACE        one failed, or a signal came; the workers have `grace` seconds to see it, to save and to end
    OVER         what still runs is to be ended

Every end of a process is reported to the scheduler at once, which then need not wait for missed heartbeats. For one
that had left in good order this changes nothing.

A job that `outlasts` its workers goes on when one fails, until all have ended; the exit code still tells. Or another
process takes the place of the one that failed, `restarts` times in all; then that was no failure.

When a process is lost that no other can replace, a job whose servers write snapshots is ended at once, and the launcher
starts all of it again from the last snapshot. That is one of the `restarts` too. The job is also started again, even
without snapshots, when the scheduler says that a lost worker cannot be replaced (`MUST_RESTART`).

The scheduler of a job with servers can be replaced, since the new one learns its state from the servers and workers.

An elastic job ends when its scheduler does. Workers that it lost on the way do not count for the exit code.

A worker that had left the job in good order, and failed while it ended, is missed by nobody: only the exit code tells.

Where the workers belong to torchrun, Slurm or Ray (`Plan.share`), only the scheduler is replaced. The loss of a server
fails the workers, and it is their launcher that starts the job again.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from kvstore.network.messages import Exited, ProcessStatus
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.output import Process
from kvstore.server.launch.plan import Plan
from kvstore.server.process import STOPPED
from kvstore.server.scheduler.process import listed
from kvstore.shared_types import MUST_RESTART, Role

WRONG_SETTINGS = 2
"""Exit code of a server or scheduler that did not like its options or settings: another one would not either."""
ALL_LOST = "all workers were lost"
TOO_FEW = "too few workers were left, and none joined in time"
QUIET = 3.0
"""Seconds that workers may take to end after a failure or a signal before people are told who is waited for."""


class Phase(Enum):
    """Where a launch stands; see the module's text."""

    STARTING = auto()
    RUNNING = auto()
    LEAVING = auto()
    GRACE = auto()
    OVER = auto()


@dataclass(frozen=True)
class Signal:
    """Send a signal to the workers and what they have started."""

    number: int


@dataclass(frozen=True)
class Say:
    """A line for people, on standard error."""

    text: str


@dataclass(frozen=True)
class Restart:
    """Start another process in place of one that failed."""

    process: Process


Action = Exited | Signal | Say | Restart  # `Exited` is for the scheduler


def ended(process: Process, code: int) -> str:
    """Return 'worker 1 exited with code 3' or 'server 0 was killed by SIGKILL'."""
    return f"{process} {_how_ended(code)}"


def _how_ended(code: int) -> str:
    if code >= 0:
        return f"exited with code {code}"
    known = -code in list(signal.Signals)
    return f"was killed by {signal.Signals(-code).name if known else f'signal {-code}'}"


@dataclass
class Supervision:
    """The decisions of one launch. All times are seconds; `now` is monotonic.

    restarts: how many are left.
    exit_code: that of the first process that failed (128 + number for a signal), or of the launcher's own failure or
        interruption; `verdict` names it. Both are final once `phase` is OVER.
    advice: is appended to the verdict, and names the options with which the job would have survived.
    again: the job is to start again from its last snapshot.
    kills: the user has interrupted twice, so processes are killed without waiting.
    first_loss: of a job that goes on: which process failed first, and its exit code.
    replaced: when workers were replaced.
    guests: how many workers are known to run on other machines.
    finished: the ranks of remote workers that took part and exited with code 0.
    departed: the ranks that workers of an elastic job have given up.
    guests_ended: the launcher started all remote workers itself, and none is left.
    outcome: the `SlotState` of each worker, once the scheduler has ended because none is in the job any more.
    lost_servers: those that the scheduler has given up. They may still run, behind a link that carries nothing.
    lost_workers: the host of each worker that the scheduler had given up while the job ran, by rank.
    cut_short: the job did not run to its end, so workers on other machines have to be stopped too.
    """

    plan: Plan
    restarts: int = 0
    phase: Phase = Phase.STARTING
    exit_code: int = 0
    verdict: str = ""
    advice: str = ""
    again: bool = False
    interrupted: bool = False
    kills: bool = False
    alive: list[Process] = field(default_factory=list)
    first_loss: tuple[str, int] | None = None
    replaced: list[float] = field(default_factory=list)
    guests: int = 0
    finished: set[int] = field(default_factory=set)
    departed: set[int] = field(default_factory=set)
    guests_ended: bool = False
    outcome: dict[int, str] | None = None
    lost_servers: list[Process] = field(default_factory=list)
    lost_workers: dict[int, str] = field(default_factory=dict)
    cut_short: bool = False
    _causes: dict[int, str] = field(default_factory=dict)  # how workers ended that were not replaced, by rank
    _deadline: float = math.inf
    _silent_until: float = math.inf  # when to tell the user which workers are still awaited; see `QUIET`

    def started(self, process: Process, now: float) -> None:
        self.alive.append(process)
        if self.phase is Phase.STARTING and process.role is Role.SCHEDULER:
            self._deadline = now + self.plan.start_timeout

    def running(self) -> None:
        if self.phase is Phase.STARTING:
            self._enter(Phase.RUNNING)

    def exited(
        self, process: Process, code: int, now: float, suspended: Sequence[Process] = (), left: bool = False
    ) -> list[Action]:
        """A process ended with `code` (below 0: by that signal).

        Args:
            suspended: those that live but stand still, by SIGSTOP or in a debugger. A process that fails for lack
                of them is not to blame.
            left: it was a worker, and had left the job in good order.
        """
        self.alive.remove(process)
        early = self.phase is Phase.STARTING
        listening = not early and (self._scheduler_runs or not self.plan.has_scheduler)
        actions: list[Action] = []
        gave_up = process.role is Role.SCHEDULER and self._scheduler_gave_up()
        if self.phase not in (Phase.GRACE, Phase.OVER) and (code or early or gave_up):
            actions = self._judge(process, code, now, suspended, left)
        elif self.plan.share and self.phase is Phase.RUNNING and process.role is Role.SCHEDULER:
            self._enter(Phase.LEAVING, now + self.plan.drain)
        if process.role is Role.WORKER and Restart(process) not in actions:
            self._causes[process.rank] = _how_ended(code)
        if listening and not self.again:
            replaced = Restart(process) in actions
            actions.insert(0, Exited(role=process.role, rank=process.rank, code=code, replaced=replaced))
        return actions + self.tick(now)

    @property
    def _scheduler_runs(self) -> bool:
        return any(process.role is Role.SCHEDULER for process in self.alive)

    def _scheduler_gave_up(self) -> bool:
        """Whether it has ended for lack of processes that it could not reach, before any worker was done."""
        waited_for_guests = bool(self.plan.elsewhere and self.plan.servers) and self.plan.outlasts
        return self._all_workers_lost() and (bool(self.lost_servers) or waited_for_guests)

    def _all_workers_lost(self) -> bool:
        return bool(self.outcome and set(self.outcome.values()) <= {SlotState.LOST, SlotState.VACANT})

    def failed_elsewhere(
        self,
        process: Process,
        code: int,
        now: float,
        suspended: Sequence[Process] = (),
        replaceable: bool = True,
        was_cut_off: bool = False,
    ) -> list[Action]:
        """A worker on another machine failed. By itself, that does not end the job: people may start another one.

        A worker that `was_cut_off` uses up no restart: one outage may hit more workers than the job has restarts.
        """
        actions: list[Action] = []
        if self.phase in (Phase.RUNNING, Phase.LEAVING):
            replaceable &= self.outcome is None
            if replaceable and self._halts_the_job(process, code, suspended):
                return self._judge(process, code, now, suspended, left=False)
            text = f"{ended(process, code)} on its machine"
            if replaceable and was_cut_off and (self.plan.restarts or self.plan.is_elastic):
                actions = [Say(f"{text}, which stopped responding; restarting it"), Restart(process)]
            elif replaceable and self.restarts:
                actions = self._outlast(process, text, code, now)
            else:
                actions = [Say(text)]
        if Restart(process) not in actions and not was_cut_off:
            self._causes[process.rank] = _how_ended(code)
        return [Exited(role=process.role, rank=process.rank, code=code, replaced=Restart(process) in actions), *actions]

    def exited_before_start(self, process: Process, code: int, now: float) -> None:
        """End an elastic job that cannot start, because one of the launcher's own workers has ended for good."""
        if self.phase is not Phase.RUNNING or (code and self.restarts):
            return
        text = f"{ended(process, code)} before the job had started"
        advice = "" if code else ". --max-workers is for scripts that create a store and use LocalSteps"
        self._stop(text + advice, STOPPED - code if code < 0 else code or 1, now, 0.0)

    def left_elsewhere(self, rank: int) -> list[Action]:
        """A worker on another machine leaves an elastic job."""
        self.departed.add(rank)
        return [Exited(role=Role.WORKER, rank=rank, code=0, vacates=True)]

    def hear_status(self, processes: Sequence[ProcessStatus]) -> None:
        """Note whom the scheduler has given up. Workers that fail because the job is being stopped do not count."""
        lost = [process for process in processes if process.state == SlotState.LOST]
        self.lost_servers = [Process(process.role, process.rank) for process in lost if process.role is Role.SERVER]
        if not self.cut_short:
            self.lost_workers = {process.rank: process.host for process in lost if process.role is Role.WORKER}
        for process in lost:
            if process.failed and process.role is Role.WORKER:  # its exit code may come later, or too late
                self._causes.setdefault(process.rank, "reported an error")

    def note_interrupted(self, ranks: Iterable[int]) -> None:
        self._causes |= dict.fromkeys(ranks, "was stopped on its machine")

    @property
    def losses(self) -> str:
        """The last line of a job with remote workers, whose own output is not shown here; '' if it lost none."""
        in_verdict = self.cut_short or len(self.lost_workers) == 1  # then it explains the local ones
        first = self.plan.workers - self.plan.elsewhere if in_verdict or not self.plan.elsewhere else 0
        named = [
            f"worker {rank} on {host or 'an unknown host'}, which {self._causes.get(rank, 'stopped responding')}"
            for rank, host in sorted(self.lost_workers.items())
            if rank >= first
        ]
        return f"the job lost {'; '.join(named)}" if named else ""

    def _judge(self, process: Process, code: int, now: float, suspended: Sequence[Process], left: bool) -> list[Action]:
        """A process failed: replace it, go on without it, or end the job."""
        early = self.phase is Phase.STARTING
        text = ended(process, code) + (" before the job had started" if early else "")
        if not (code or early):  # the scheduler gave up
            if self.plan.is_elastic and not self.lost_servers:  # a restart would only wait for joiners again
                self._stop(TOO_FEW, 1, now, self.plan.grace)
                return []
            text = ALL_LOST
        if suspended and code > 0:
            text = f"{', '.join(map(str, suspended))} was suspended by a signal; then {text}"
        elif unreachable := [str(server) for server in self.lost_servers if server in self.alive]:
            text = f"the scheduler could not reach {', '.join(unreachable)}; then {text}"
        if (process.role, code) == (Role.SCHEDULER, MUST_RESTART):
            text = "a lost worker cannot be replaced"
            if 0 in self.departed:  # leaving uses up no restart
                self.again = True
                self._stop("worker 0 left before the first round", 1, now, 0.0)
                return [Say(f"{self.verdict}; restarting the job")]
        exit_code = STOPPED - code if code < 0 else code or 1
        is_over = self.outcome is not None and not (self.lost_servers and self._all_workers_lost())
        if left or (process.role is Role.WORKER and is_over):  # nobody misses it
            self.first_loss = self.first_loss or (text + " after it had left the job" * left, exit_code)
            return []
        halts = self._halts_the_job(process, code, suspended)
        if halts and self.restarts and self._is_replaceable_scheduler(process, code):
            return self._replace(process, text)
        if halts:  # refund the restarts just spent on workers: they belong to this failure, which costs only one
            self.restarts += sum(now - at <= QUIET or code == MUST_RESTART for at in self.replaced)
        if self.plan.share is not None:
            self._stop(text, exit_code, now, self.plan.grace + self.plan.notice)
            return [Say(text + self._external_advice(process, code) * halts)]
        if halts and self.restarts and (self.plan.snapshots or code == MUST_RESTART):
            self.again, self.restarts = True, self.restarts - 1
            self._stop(text, exit_code, now, 0.0)
            return [Say(f"{text}; restarting the job")]
        if self.plan.outlasts and process.role is Role.WORKER and not early and not self.lost_servers:
            return self._outlast(process, text, exit_code, now)
        self.advice = self._advice(process, code) if halts else ""
        self._stop(text, exit_code, now, self.plan.grace + self.plan.notice * (process.role is Role.SCHEDULER))
        return []

    def _halts_the_job(self, process: Process, code: int, suspended: Sequence[Process]) -> bool:
        """Whether a running job has lost a server, the scheduler, or its last worker, which was killed."""
        lost = (process, *self.lost_servers, *(suspended if code > 0 else ()))
        service_lost = any(other.role is not Role.WORKER for other in lost) and code != WRONG_SETTINGS
        return self.phase is Phase.RUNNING and (service_lost or (code < 0 and not self._others_train()))

    def _is_replaceable_scheduler(self, process: Process, code: int) -> bool:
        """Whether it is the scheduler of a job with servers, and a replacement would not end for the same reason."""
        has_servers = any(other.role is Role.SERVER for other in self.alive)
        return process.role is Role.SCHEDULER and has_servers and code not in (0, MUST_RESTART, WRONG_SETTINGS)

    @property
    def _used_up(self) -> str:
        """A sentence to append if the job had restarts and has none left; else ''."""
        allowed, left = self.plan.restarts, self.restarts
        return f". The job has used up --max-restarts {allowed}" if allowed and not left else ""

    def _advice(self, process: Process, code: int) -> str:
        if self.plan.gossip:
            return ""  # a gossip job has no snapshots: each worker holds a whole model
        if self._used_up:
            return self._used_up
        if process.role is Role.SCHEDULER and code not in (0, MUST_RESTART):
            return ". With --max-restarts N, it is replaced while training continues"
        if self.plan.snapshots:
            return ". With --max-restarts N, the job resumes from its last checkpoint automatically"
        return ". With --checkpoint-dir DIR and --max-restarts N, the job resumes from its last checkpoint"

    def _external_advice(self, process: Process, code: int) -> str:
        if self.plan.gossip:
            return ""
        if process.role is Role.SCHEDULER and code not in (0, MUST_RESTART):
            used_up = f". It has been replaced {self.plan.restarts} times" if self.plan.restarts else ""
            return used_up or ". With KVSTORE_MAX_RESTARTS=N, it is replaced while training continues"
        if self.plan.snapshots:
            return "; the job will resume from its last checkpoint when its workers are restarted"
        return ". With KVSTORE_CHECKPOINT_DIR=DIR, restarted workers resume from the last checkpoint"

    def _outlast(self, process: Process, text: str, exit_code: int, now: float) -> list[Action]:
        """Replace a failed worker, or go on without it, or end the job if too few are left."""
        others_train, least = self._others_train(), self.plan.min_workers
        if self.restarts and others_train:
            self.replaced.append(now)
            return self._replace(process, text)
        if others_train and len(self.workers) + self.plan.elsewhere < least:
            self.advice = self._used_up
            self._stop(f"{text}; fewer than {least} workers are left", exit_code, now, self.plan.grace)
            return []
        if not self.plan.is_elastic:
            self.first_loss = self.first_loss or (text, exit_code)
        sequel = "the others continue" if self.workers or self.guests else "waiting for workers on other machines"
        return [Say(f"{text}; {sequel}{self._used_up}")] if others_train else []

    def _replace(self, process: Process, text: str) -> list[Action]:
        self.restarts -= 1
        return [Say(f"{text}; starting a replacement"), Restart(process)]

    def signalled(self, number: int, now: float) -> list[Action]:
        """Pass a signal that the launcher got on to the workers. Where they are to end already, end the job at once."""
        if self.plan.share is not None:
            return self.abandoned(number)
        if self.phase is Phase.GRACE:
            self.kills = self.interrupted
            self._end()
            return [Say("killing the job")] if self.kills else []
        if self.phase is Phase.OVER and not self.again:
            return []
        self.interrupted, self.again = True, False
        self.verdict, self.exit_code = f"stopped by {signal.Signals(number).name}", STOPPED + number
        if self.phase is Phase.OVER:
            return []
        self._enter_grace(now, self.plan.grace)
        return [Signal(signal.SIGINT if number == signal.SIGINT else signal.SIGTERM), *self.tick(now)]

    def abandoned(self, number: int) -> list[Action]:
        """End the job at once, by this signal, because the adapter asks for it or has died.

        The scheduler is told first, so that workers on other machines fail without waiting for a timeout.
        """
        if self.phase is Phase.OVER:
            return []
        self.kills, self.exit_code = number == signal.SIGKILL, self.exit_code or STOPPED + number
        self._enter(Phase.OVER)
        servers = [process for process in self.alive if process.role is Role.SERVER]
        return [Exited(role=server.role, rank=server.rank, code=-number) for server in servers]

    @property
    def takes_workers(self) -> bool:
        """Whether a replacement worker can still join this job."""
        return self.phase is Phase.RUNNING and not self.lost_servers and self.outcome is None

    def failed(self, text: str, now: float, code: int = 1) -> list[Action]:
        """End the job because the launcher itself cannot continue."""
        if not self.verdict:
            self._stop(text, code, now, self.plan.grace)
        return self.tick(now)

    def tick(self, now: float) -> list[Action]:
        """Enter the next phase if the processes and the time allow."""
        late = now >= self._deadline
        match self.phase:
            case _ if not self.alive:
                self._end()
            case Phase.STARTING if late:
                text = f"the scheduler did not start within {self.plan.start_timeout:g} s (KVSTORE_JOIN_TIMEOUT)"
                self._stop(text, 1, now, 0.0)
                self._end()
            case Phase.RUNNING if self.plan.share is not None:
                pass  # only the scheduler knows when the workers have left, and then it ends
            case Phase.GRACE if self.plan.share is not None:
                if late:
                    self._end()
            case Phase.RUNNING | Phase.LEAVING if self._all_finished and self._deadline == math.inf:
                self._enter(Phase.LEAVING, now + self.plan.drain)  # a scheduler that was just replaced may not know
            case Phase.RUNNING if self.plan.is_elastic:
                pass  # joiners may carry on without the launcher's own workers
            case Phase.RUNNING if not self.workers and self.plan.elsewhere < self.plan.workers:
                # Those elsewhere are done when the scheduler says so.
                self._enter(Phase.LEAVING, math.inf if self.plan.elsewhere else now + self.plan.drain)
            case Phase.LEAVING if late:
                self._end()
                return [
                    Say(f"all workers have exited; stopping the remaining processes: {', '.join(map(str, self.alive))}")
                ]
            case Phase.GRACE if late or not (self.workers or self.guests):
                self._end()
            case Phase.GRACE if now >= self._silent_until:
                self._silent_until = math.inf
                ranks = listed([process.rank for process in self.workers])
                who = f"worker {ranks}" if ranks else "the workers on other machines"
                left = f"up to {self._deadline - now:.0f} s more for {who} to exit"
                return [Say(f"{self.verdict}; waiting {left}. Ctrl-C ends the job now")]
        return []

    @property
    def _all_finished(self) -> bool:
        """Whether no worker runs, and no remote one is expected. A gossip job takes any number from `join`."""
        if self.plan.is_elastic:
            return self.outcome is not None and not self.workers
        are_done = self.guests_ended or (0 < self.plan.elsewhere == len(self.finished) and not self.plan.gossip)
        return are_done and not (self.workers or self.guests)

    def _others_train(self) -> bool:
        return bool(self.workers or self.plan.elsewhere)

    @property
    def workers(self) -> tuple[Process, ...]:
        return tuple(process for process in self.alive if process.role is Role.WORKER)

    def _stop(self, text: str, code: int, now: float, grace: float) -> None:
        self.verdict, self.exit_code = text, code
        self._enter_grace(now, grace)

    def _enter_grace(self, now: float, grace: float) -> None:
        self._enter(Phase.GRACE, now + grace)
        self._silent_until, self.cut_short = now + QUIET, True

    def _end(self) -> None:
        self._enter(Phase.OVER)
        if self.plan.elsewhere and self._all_workers_lost():
            self.first_loss = self.first_loss or (ALL_LOST, 1)
        if self.first_loss and not self.verdict:
            self.verdict, self.exit_code = self.first_loss

    def _enter(self, phase: Phase, deadline: float = math.inf) -> None:
        self.phase, self._deadline = phase, deadline
