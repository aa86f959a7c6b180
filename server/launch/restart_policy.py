"""The restart policy: what follows when a process of a running job fails.

    what fails      with a restart left                     without one
    a worker        it is replaced                          the job continues if it tolerates lost workers, or stops
    the scheduler   it is replaced, if the job has servers  the job stops
    a server        the job restarts from its checkpoint    the job stops

Each replacement or restart uses one of `--max-restarts`. A worker that fails because a server is lost counts as that
server. The job also restarts, even without checkpoints, if the scheduler exits with `MUST_RESTART`. A scheduler that
crashes before it listens is replaced in any kind of job.

A worker that is refused for its settings, model or data is not replaced, since that would happen again. If the launcher
has started it, the job ends with the last running command, and waits for no joiner.

Once the training of an elastic job has finished, only a script that finished it and then fails sets the exit code.

A remote worker's failure alone neither stops the job nor sets its exit code, since users can start another `join`.
Nobody would do that for a worker that was started through ssh, so `ssh/workers.py` adds that case.

If the workers belong to torchrun, Slurm or Ray (`LaunchPlan.share`), only the scheduler is replaced. The loss of a
server fails the workers, and their launcher restarts the job.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from kvstore.runtime.roster import SlotState
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.launch.roster_view import RosterView
from kvstore.shared_types import MUST_RESTART, Role

WRONG_SETTINGS = 2
"""Exit code of a server or scheduler that refused its options or settings. A replacement would refuse them too."""
SAME_FAILURE_SECONDS = 3.0
"""A worker that failed at most this many seconds before a server or the scheduler has failed because of it."""
ALL_LOST = "all workers were lost"
FAILED_AFTER_TRAINING = "the training has finished, but the scripts have failed after it: see their errors"
NEEDS_STORE = "--max-workers is for scripts that create a store and use LocalSteps, or for --local-steps"
NO_STORE = (
    "without having used gradkv: a script takes part through LocalSteps, a callback or kvstore.create, and a Hugging "
    "Face Trainer also through --local-steps"
)
NO_TRAINER = (
    "without training a Hugging Face Trainer, so --local-steps attached nothing. The command has to call "
    "Trainer.train, and to keep its PYTHONPATH, which `python -I`, sudo and containers do not"
)
REFUSED = "was refused: see its error"
TOO_FEW = "too few workers were left, and none joined in time"


@dataclass(frozen=True)
class Continue:
    """The decision to continue without the process.

    Attributes:
        message: A line to show to the user now, or "".
        failure: If not empty, the reason with which the launch fails when the job has ended.
    """

    message: str = ""
    failure: str = ""


@dataclass(frozen=True)
class Replace:
    """The decision to show `message`, and to start another process in place of the one that has exited."""

    message: str


@dataclass(frozen=True)
class RestartJob:
    """The decision to end all processes at once, and to start the job again from its last checkpoint."""

    reason: str


@dataclass(frozen=True)
class StopJob:
    """The decision to end the job as failed.

    Attributes:
        reason: Why the job ends, for the user.
        grace: The seconds that the workers get to save and exit.
        advice: A sentence to append to `reason`, which says how the job would have survived.
        code: The job's exit code, or 0 to use that of the process.
    """

    reason: str
    grace: float
    advice: str = ""
    code: int = 0


Decision = Continue | Replace | RestartJob | StopJob


@dataclass(frozen=True, kw_only=True)
class JobSituation:
    """The state of the job at the moment of an exit, on which `RestartPolicy` bases its decision.

    Attributes:
        now: The monotonic time in seconds.
        roster: The scheduler's latest roster.
        alive: The other processes that run on this machine.
        suspended: The processes in `alive` that SIGSTOP or a debugger has stopped.
        remote_workers_run: Whether at least one remote worker is running.
        is_draining: Whether the local workers have exited, so that a restart of the job would be too late.
        worker_0_vacated: Whether worker 0 has left an elastic job on purpose.
        refused: The ranks of the workers whose latest commands were refused.
    """

    now: float
    roster: RosterView
    alive: Sequence[ProcessSlot]
    suspended: Sequence[ProcessSlot]
    remote_workers_run: bool
    is_draining: bool
    worker_0_vacated: bool
    refused: Collection[int]

    def count(self, role: Role) -> int:
        """Return how many processes of this role run on this machine."""
        return sum(process.role is role for process in self.alive)


class RestartPolicy:
    """Decides what follows from each exit, and counts the restarts that are left.

    It only returns decisions, and starts or stops nothing. The module docstring has the rules.
    """

    def __init__(self, plan: LaunchPlan, restarts_left: int) -> None:
        self._plan = plan
        self.restarts_left = restarts_left
        self._workers_replaced_at: list[float] = []  # When each worker was replaced, for the refund of restarts.
        self._own_refusal = ""
        """The reason of the first refusal of a worker that the launcher has started, or ""."""
        self._failed_starts: Counter[str] = Counter()
        """For each `join`, by its node, the replacements of workers that failed before they had joined."""

    def decide(self, exit: Exit, job: JobSituation) -> Decision:
        """Return the decision on the exit of a process in a running job, by the rules in the module docstring.

        A decision to replace a process or to restart the job usually uses one of `restarts_left`.
        """
        is_late_failure = exit.code != 0 and self._plan.is_elastic and job.roster.has_finished
        if is_late_failure and exit.process.role is not Role.WORKER:
            return Continue(f"{exit} after the training")  # The scripts may still be saving the model.

        if exit.process.role is Role.SCHEDULER:
            return self._scheduler_exited(exit, job)
        if exit.process.role is Role.SERVER:
            return self._server_exited(exit, job)
        return self._worker_exited(exit, job)

    def decide_at_start(self, exit: Exit) -> Decision:
        """Decide on a scheduler that has exited before it listened: replace it if it has crashed, or else stop the job.

        This applies at the job's first start and at a restart, and a replacement uses a restart. Servers and workers
        start only once they can be given the scheduler's address, so a replacement has no state to recover.
        """
        reason = f"{exit} before the job had started"
        has_crashed = exit.process.role is Role.SCHEDULER and exit.code not in (0, WRONG_SETTINGS)
        if has_crashed and self.restarts_left:
            return self._replace(reason)
        return self.stop(exit, reason, self._used_up())

    def took_part(self, rank: int, roster: RosterView) -> bool:
        """Return whether the worker `rank`, which has exited, was part of the job.

        One whose state is unknown counts as having been part of it, and so does one that fails while the job assembles
        after a restart.

        A worker that fails before the job's first start was not, and neither was a joiner whose slot is still vacant.
        """
        state = roster.state_of(rank)
        if state == SlotState.JOINING:
            # The job is still assembling. If a restart has been used, it has run before.
            return self.restarts_left < self._plan.restarts
        return state != SlotState.VACANT

    def had_no_store(self, exit: Exit, roster: RosterView) -> bool:
        """Return whether a worker's command has succeeded, and the scheduler is known never to have admitted it.

        That is so if it exited with 0 without having taken part in the job, and its slot has never had a process.
        """
        rank = exit.process.rank
        if exit.process.role is not Role.WORKER or exit.code != 0 or self.took_part(rank, roster):
            return False
        slot = roster.workers(SlotState.VACANT).get(rank)
        return slot is None or not slot.pid  # The slot of a worker that has left early is vacant too, but has a pid.

    def stop(self, exit: Exit, reason: str, advice: str = "") -> StopJob:
        """Return a `StopJob` for this exit, with extra grace if the workers may be slow to notice the failure.

        The grace is the plan's. `plan.notice` is added if the scheduler has exited, or if another launcher runs the
        workers.
        """
        grace = self._plan.grace
        if exit.process.role is Role.SCHEDULER or self._plan.share is not None:
            grace += self._plan.notice  # The workers may learn of the failure only from missing heartbeats.
        return StopJob(reason, grace, advice)

    # --- scheduler and servers ---------------------------------------------------------------------------------------

    def _scheduler_exited(self, exit: Exit, job: JobSituation) -> Decision:
        """Decide on the scheduler's exit.

        The code `MUST_RESTART` asks for a restart of the job. Code 0 is a normal end, unless the scheduler gave up on
        lost processes. A crashed scheduler is replaced if a restart is left and a server still runs; otherwise
        `_service_lost` decides.
        """
        # The scheduler asks for a restart if the job cannot continue without a worker that is gone.
        if exit.code == MUST_RESTART:
            if job.worker_0_vacated:  # Leaving uses no restart.
                return RestartJob("worker 0 left before the first round")
            if 0 in job.refused and (self._plan.local_workers or not self.restarts_left):
                return StopJob(f"worker 0 {REFUSED}", self._plan.grace, code=1)
            if self._plan.is_elastic:
                return self._service_lost(exit, job, "a worker that the job needs has failed: see its output")
            return self._service_lost(exit, job, "a lost worker cannot be replaced")

        if exit.code == WRONG_SETTINGS and job.roster.has_started:
            return StopJob("the scheduler has refused the job: see its error", self._plan.grace)

        # The scheduler also exits cleanly when it has given up on lost processes.
        if exit.code == 0:
            if not self._scheduler_gave_up(job.roster):
                return Continue()
            if self._plan.is_elastic and not job.roster.lost_servers:
                return StopJob(TOO_FEW, self._plan.grace)  # A restart would only wait for joiners again.
            return self._service_lost(exit, job, _with_root_cause(ALL_LOST, exit, job))

        reason = _with_root_cause(str(exit), exit, job)
        # A replacement learns the state of the job from the servers and workers.
        if self.restarts_left and job.count(Role.SERVER) and _is_recoverable(exit, job):
            return self._replace(reason)
        return self._service_lost(exit, job, reason)

    def _scheduler_gave_up(self, roster: RosterView) -> bool:
        """Return whether the scheduler has exited because of unreachable processes, before any worker finished.

        The final roster must show only lost or vacant workers. Either a server is lost too, or the job has servers and
        remote workers, and tolerates lost workers.
        """
        plan = self._plan
        awaited_remote_workers = plan.remote_workers > 0 and plan.servers > 0 and plan.tolerates_lost_workers
        return roster.all_workers_lost and (bool(roster.lost_servers) or awaited_remote_workers)

    def _server_exited(self, exit: Exit, job: JobSituation) -> Decision:
        """Decide on a server's exit.

        The job continues after a clean exit, and stops at once if the server rejected its settings before the start.
        After any other failure, `_service_lost` decides.
        """
        if exit.code == 0:
            return Continue()
        if exit.code == WRONG_SETTINGS and not job.roster.has_started:
            # The workers have nothing to save, and would wait for this server until their timeout.
            return StopJob(f"{exit} before the job had started: see its error", 0.0)
        return self._service_lost(exit, job, _with_root_cause(str(exit), exit, job))

    def _service_lost(self, exit: Exit, job: JobSituation, reason: str) -> Decision:
        """Decide on the loss of a server or the scheduler: restart the job if it can, or else stop it with advice.

        A restart uses one of `restarts_left`, and needs a checkpoint directory or the scheduler's request. A draining
        job, or rejected settings, stop it without advice.
        """
        if not _is_recoverable(exit, job):
            return self.stop(exit, reason)
        if self._spend_job_restart(exit, job.now):
            return RestartJob(reason)

        may_have_timed_out = exit.process.role is Role.SERVER and exit.code == 1 and self._plan.remote_workers > 0
        if may_have_timed_out and job.roster.awaits_start:  # For example, a machine never joined.
            return self.stop(exit, f"{reason} before the job had started: see its error")
        return self.stop(exit, reason, self._advice(exit))

    # --- workers -----------------------------------------------------------------------------------------------------

    def _worker_exited(self, exit: Exit, job: JobSituation) -> Decision:
        """Decide on the exit of a local or remote worker.

        The job stops if the exit shows that it cannot start, or if it needed the failed worker and tolerates no losses.
        It restarts if the failure halts the whole job (`_halts_job`). Otherwise a failed worker that is still needed is
        replaced while restarts remain, or the job continues without it.
        """
        plan = self._plan
        is_needed = self._is_still_needed(exit, job.roster)

        # For the other workers, a user can start another `join`.
        launched_by_us = not exit.is_remote or exit.ssh_rank is not None

        # First the exits that show a fault in the command or its settings, which a replacement would repeat.
        if plan.local_steps and launched_by_us and self.had_no_store(exit, job.roster):
            return StopJob(f"{exit.process} exited {NO_TRAINER}", 0.0)
        if exit.code != 0 and exit.process.rank in job.refused and is_needed and not job.roster.lost_servers:
            return self._refused(exit, job, launched_by_us)
        if plan.is_elastic and job.roster.awaits_start and not exit.is_remote and not job.is_draining:
            # The start of an elastic job needs all local workers.
            too_early = f"{exit} before the job had started"
            if exit.code == 0:
                return StopJob(f"{too_early}. {NEEDS_STORE}", 0.0)
            if not self.restarts_left:
                return StopJob(too_early, 0.0)

        # The remaining cases concern failures. That of a remote worker which had not begun to work uses no restart.
        if exit.code == 0:
            return Continue()
        if exit.is_remote and not self.took_part(exit.process.rank, job.roster):
            return self._failed_to_start(exit, job.roster)

        halts_job = is_needed and self._halts_job(exit, job)
        if plan.is_elastic and exit.is_remote and not halts_job and job.roster.failed_before_push(exit.process.rank):
            return self._failed_to_start(exit, job.roster)  # For example, its first step ran out of memory.

        # A remote worker's failure counts against the job only if it halts the job.
        counts_as_failure = halts_job or not exit.is_remote
        if counts_as_failure:
            reason = _with_root_cause(str(exit), exit, job)
        else:
            reason = f"{exit} on its machine"

        # Try the remedies in order: restart the job, stop it, or replace the worker.
        if halts_job and self._spend_job_restart(exit, job.now):
            return RestartJob(reason)
        if is_needed and counts_as_failure and (job.roster.lost_servers or not plan.tolerates_lost_workers):
            if halts_job:
                return self.stop(exit, reason, self._advice(exit))
            return self.stop(exit, reason)
        if is_needed and exit.was_cut_off and (plan.restarts or plan.is_elastic):
            # This uses no restart, because one outage may hit more workers than the job has restarts.
            return Replace(f"{reason}, which stopped responding; restarting it")
        if is_needed and self.restarts_left and self._others_train(job):
            self._workers_replaced_at.append(job.now)
            return self._replace(reason)

        # The worker is not replaced. What remains is to decide whether its failure fails the launch.
        if not counts_as_failure:
            return Continue(message=reason)
        if job.roster.state_of(exit.process.rank) == SlotState.LEFT:
            return Continue(failure=f"{reason} after it had left the job")
        if is_needed:
            return self._continue_without(exit, job, reason)
        if plan.is_elastic and job.roster.has_finished:
            return Continue(f"{reason}; the training has finished without it")
        return Continue(failure=reason)

    def _refused(self, exit: Exit, job: JobSituation, is_ours: bool) -> Decision:
        """Decide on a worker that the job has refused for its settings, model or data. It is never replaced.

        The job stops if no worker runs any more and one that the launcher has started (`is_ours`) was refused. It also
        stops if it cannot start or continue without this local worker. Otherwise it continues.
        """
        plan = self._plan
        reason = str(exit)
        if exit.is_remote:
            reason = f"{exit.process} {REFUSED} on its machine"

        # Remember the first such refusal, which becomes the job's verdict when its last worker has exited.
        if is_ours:
            self._own_refusal = self._own_refusal or reason
        if self._own_refusal and not (job.count(Role.WORKER) or job.remote_workers_run):
            return self.stop(exit, self._own_refusal)

        if exit.is_remote:
            return Continue(reason)
        are_too_few = job.count(Role.WORKER) + plan.remote_workers < plan.min_workers
        if are_too_few or job.roster.awaits_start or not plan.tolerates_lost_workers:
            return self.stop(exit, reason)
        return Continue(reason, failure="" if plan.is_elastic else reason)

    def _failed_to_start(self, exit: Exit, roster: RosterView) -> Decision:
        """Decide whether to start a remote worker again that has failed before it was part of the job.

        Its `join` gets as many attempts as the job has restarts left, but uses none of those restarts. Otherwise one
        misspelled command would use up all of the job's restarts within seconds.
        """
        reason = f"{exit} on its machine"

        # A new attempt is of no use if its `join` is exiting, or if the job is over.
        if exit.join_exits or roster.is_final or roster.has_finished:
            return Continue(reason)
        if exit.was_cut_off and (self._plan.restarts or self._plan.is_elastic):
            return Replace(f"{reason}, which stopped responding; restarting it")

        if self._failed_starts[exit.node] >= self.restarts_left:
            return Continue(reason)
        self._failed_starts[exit.node] += 1
        return Replace(f"{reason} before it had joined; starting a replacement")

    def _is_still_needed(self, exit: Exit, roster: RosterView) -> bool:
        """Return whether the job still needed this worker, so that a replacement or a restart would be of use.

        It did not if the worker had left the job, or an elastic job has finished. A remote worker is needed unless its
        `join` is exiting or the roster is final. A local one is needed until the roster is final, and afterwards only
        if a lost server has failed all workers.
        """
        rank = exit.process.rank
        if roster.state_of(rank) == SlotState.LEFT:
            return False
        if self._plan.is_elastic and roster.has_finished:
            return False

        if exit.is_remote:
            return not exit.join_exits and not roster.is_final

        # The scheduler has exited first. That was too early only if a lost server has failed all workers.
        if roster.is_final:
            return bool(roster.lost_servers) and roster.all_workers_lost
        return True

    def _halts_job(self, exit: Exit, job: JobSituation) -> bool:
        """Return whether a worker's failure calls for a restart of the whole job, rather than a replacement.

        That is so if a server is lost, if the worker failed while a server or the scheduler was suspended, or if it was
        the last worker and was killed. It is never so if a restart could not help (`_is_recoverable`).
        """
        if not _is_recoverable(exit, job):
            return False
        if job.roster.lost_servers:
            return True

        # A positive code means that the worker exited with an error, and a negative one that a signal killed it.
        if exit.code > 0:
            return any(process.role is not Role.WORKER for process in job.suspended)
        return not self._others_train(job)

    def _continue_without(self, exit: Exit, job: JobSituation, reason: str) -> Decision:
        """Decide on a failed worker that is not replaced, in a job that tolerates lost workers.

        The job continues, unless fewer than `min_workers` remain. The launch still fails at its end, except in an
        elastic job that has other workers.
        """
        plan = self._plan
        local_workers = job.count(Role.WORKER)
        if not self._others_train(job):
            return Continue(failure=reason)
        if local_workers + plan.remote_workers < plan.min_workers:
            return self.stop(exit, f"{reason}; fewer than {plan.min_workers} workers are left", self._used_up())

        if local_workers or job.remote_workers_run:
            message = f"{reason}; the others continue{self._used_up()}"
        else:
            message = f"{reason}; waiting for workers on other machines{self._used_up()}"
        if plan.is_elastic:  # An elastic job's exit code says only whether the training finished.
            return Continue(message)
        return Continue(message, failure=reason)

    def _others_train(self, job: JobSituation) -> bool:
        """Return whether a local worker still runs, or the job has slots for remote workers."""
        return job.count(Role.WORKER) > 0 or self._plan.remote_workers > 0

    # --- the count of restarts ---------------------------------------------------------------------------------------

    def _replace(self, reason: str) -> Replace:
        """Use one restart, and return the decision to replace the process."""
        self.restarts_left -= 1
        return Replace(f"{reason}; starting a replacement")

    def _spend_job_restart(self, exit: Exit, now: float) -> bool:
        """Use one restart for the whole job if it can restart, and return whether it does.

        The job needs a checkpoint directory or the scheduler's request, and no other launcher may run its workers.
        Restarts that were spent on workers that failed from the same cause are refunded first.
        """
        is_requested = exit.process.role is Role.SCHEDULER and exit.code == MUST_RESTART
        # One failure costs one restart, so refund those that were spent on the workers that it made fail.
        # Each is refunded only once, since the job may continue without a restart and come here again.
        spent = self._workers_replaced_at
        self._workers_replaced_at = [at for at in spent if not is_requested and now - at > SAME_FAILURE_SECONDS]
        self.restarts_left += len(spent) - len(self._workers_replaced_at)

        can_restart = self._plan.share is None and (is_requested or bool(self._plan.checkpoint_dir))
        if not can_restart or not self.restarts_left:
            return False
        self.restarts_left -= 1
        return True

    def _used_up(self) -> str:
        """Return a sentence to append to a message, saying that `--max-restarts` is used up, or '' if it is not.

        It is also '' for a job that has no restarts at all.
        """
        if self._plan.restarts and not self.restarts_left:
            return f". The job has used up --max-restarts {self._plan.restarts}"
        return ""

    def _advice(self, exit: Exit) -> str:
        """Return a sentence to append to a message, with the settings that would have let the job survive this exit.

        If the restarts are used up, it says that instead. It is '' for a gossip job.
        """
        plan = self._plan
        if plan.gossip:
            return ""  # A gossip job has no checkpoints, since each worker holds a whole model.

        # Under another launcher, the settings are environment variables instead of options.
        scheduler_crashed = exit.process.role is Role.SCHEDULER and exit.code not in (0, MUST_RESTART)
        if plan.share is not None:
            if scheduler_crashed and plan.restarts:
                return f". It has been replaced {plan.restarts} times"
            if scheduler_crashed:
                return ". With KVSTORE_MAX_RESTARTS=N, it is replaced while training continues"
            if plan.checkpoint_dir:
                return "; the job will resume from its last checkpoint when its workers are restarted"
            return ". With KVSTORE_CHECKPOINT_DIR=DIR, restarted workers resume from the last checkpoint"

        failed_at_start = plan.is_elastic and exit.process.role is Role.SCHEDULER and exit.code == MUST_RESTART
        if self._used_up() or failed_at_start:  # A failure at the start would probably repeat.
            return self._used_up()
        if scheduler_crashed:
            return ". With --max-restarts N, it is replaced while training continues"
        if plan.checkpoint_dir:
            return ". With --max-restarts N, the job resumes from its last checkpoint automatically"
        return ". With --checkpoint-dir DIR and --max-restarts N, the job resumes from its last checkpoint"


def _is_recoverable(exit: Exit, job: JobSituation) -> bool:
    """Return whether new servers or a new scheduler could help: the job is not draining, and the settings are valid."""
    return not job.is_draining and exit.code != WRONG_SETTINGS


def _with_root_cause(text: str, exit: Exit, job: JobSituation) -> str:
    """Return `text`, preceded by the suspended processes or unreachable servers that may have caused the exit.

    A process that failed for lack of them is not to blame. If there are none, `text` is returned unchanged.
    """
    if job.suspended and exit.code > 0:
        return f"{', '.join(map(str, job.suspended))} was suspended by a signal; then {text}"
    unreachable = [str(server) for server in job.roster.lost_servers if server in job.alive]
    if unreachable:
        return f"the scheduler could not reach {', '.join(unreachable)}; then {text}"
    return text
