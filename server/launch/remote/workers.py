"""The launcher's side of remote workers: which `gradkv join` has which rank, and what it should run. Pure.

Each `join` runs one worker. It connects to the launcher and not to the scheduler, because only the launcher survives a
restart of the job. `join_server` has the socket, and `join` is the other side.

This knows only the connections. The roster says which ranks the job can still fill (`Supervision.closed_ranks`), and
a worker's exit goes to `Supervision.exited`, as that of a local worker does.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection
from dataclasses import dataclass

from msgspec import structs

from kvstore.config import ENVIRONMENT
from kvstore.launchers.machine import free_local_rank
from kvstore.network.messages import JoinAssignment, JoinHeartbeat
from kvstore.network.messages.launch import CommandState
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.plan import Plan
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.processes.output import Process
from kvstore.server.launch.remote.checkpoint_files import files_to_resume
from kvstore.server.launch.roster_view import RosterView
from kvstore.shared_types import Role

SILENT = 5.0  # seconds without a heartbeat after which an outage is shown
NO_PLACE = "the job has all its workers; waiting to replace one that fails or sends no heartbeat for {:g} s"
NO_SLOT = "the job has its maximum of {} workers; waiting as a spare until a slot is free"
AWAITS_RELAUNCH = "the launcher is being shut down; waiting for it to be started again. Ctrl-C ends the wait"
TOO_LATE = "the training has finished without this worker"


def round_trip_text(seconds: float) -> str:
    if seconds >= 0.01:
        return f"round trip {seconds * 1000:.0f} ms"
    return f"round trip {seconds * 1000:.1f} ms"


@dataclass
class RemoteWorker:
    """One `join` process.

    Attributes:
        node: the id of its connection.
        rank: None while it has no place in the job.
        ssh_rank: the rank for which the launcher has started it through ssh; None if a user has started it. In an
            elastic job it may get another rank later.
        last_ended_run: the latest run whose exit has been reported.
        silence: seconds since its last heartbeat.
        was_cut_off: during this run it was silent for so long that its worker's connections were dropped.
        is_interrupted: a signal is stopping it.
    """

    node: str
    machine: str
    assignment: JoinAssignment
    rank: int | None = None
    ssh_rank: int | None = None
    local_rank: int = 0
    last_ended_run: int = 0
    silence: float = 0.0
    was_cut_off: bool = False
    is_interrupted: bool = False

    def __str__(self) -> str:
        host = self.machine.partition(" ")[0] or "an unknown host"
        return f"worker {self.rank} on {host}"

    def release(self, assignment: JoinAssignment) -> None:
        """Take its rank away."""
        self.rank = None
        self.assignment = assignment


class RemoteWorkers:
    """All `join` processes of a launch. They stay connected when the job restarts.

    Attributes:
        by_node: all of them, by the id of the connection.
        states: of the latest command of each rank, also after it has exited.
        files: path and size of the files that a remote worker 0 resumes from, until the job has started.
        expects_more: False if the launcher starts all remote workers itself, and will start no more.
        over_ssh: the launcher itself starts the remote workers that the job begins with.
        reserved: the ranks of the workers that ssh is starting for the first time. No other `join` gets them.
    """

    def __init__(self, dead_after: float, machine: str | None = None, first_run: int = 1) -> None:
        """`dead_after`: see `silence_limit`. `machine`: the launcher's, whose workers have its first local ranks.

        `first_run`: a `join` may outlive its launcher, and replaces its worker only if the number of the run changes.
        So each launcher has to count from another number.
        """
        self.by_node: dict[str, RemoteWorker] = {}
        self.states: dict[int, CommandState] = {}
        self.files: list[tuple[str, int]] = []
        self.expects_more = True
        self.over_ssh = False
        self.reserved: set[int] = set()
        self._dead_after = dead_after
        self._machine = machine
        self._plan: Plan | None = None  # of the job, while it takes workers
        self._runs = itertools.count(first_run)
        self._news: list[str] = []
        self._exits: list[Exit] = []

    @property
    def responding(self) -> list[RemoteWorker]:
        return [worker for worker in self.by_node.values() if worker.silence <= self._dead_after]

    @property
    def placed(self) -> dict[int, RemoteWorker]:
        """Those that respond and have a rank, by rank."""
        return {worker.rank: worker for worker in self.responding if worker.rank is not None}

    @property
    def running(self) -> int:
        """How many workers are known to be running."""
        return sum(worker.assignment.run > worker.last_ended_run for worker in self.responding)

    @property
    def running_ranks(self) -> list[int]:
        return [rank for rank, worker in self.placed.items() if worker.assignment.run > worker.last_ended_run]

    def started_by_ssh(self, ssh_rank: int) -> RemoteWorker | None:
        """Return the `join` of an ssh session, if it is connected and has not been told to exit."""
        for worker in reversed(self.by_node.values()):  # an earlier one may be a late message of a dead session
            if worker.ssh_rank == ssh_rank and worker.assignment.code is None:
                return worker
        return None

    def take_news(self) -> list[str]:
        """Return the lines for the user since the last call: arrivals, outages and departures."""
        news = self._news
        self._news = []
        return news

    def take_exits(self) -> list[Exit]:
        """Return the exits and withdrawals since the last call."""
        exits = self._exits
        self._exits = []
        return exits

    # --- from `join` -------------------------------------------------------------------------------------------------

    def receive(self, node: str, heartbeat: JoinHeartbeat, closed_ranks: Collection[int]) -> None:
        """Take a heartbeat. If its sender waits for a rank, it may get one that is not among `closed_ranks`."""
        if node not in self.by_node:
            self.by_node[node] = RemoteWorker(node, heartbeat.machine, JoinAssignment(), ssh_rank=heartbeat.rank)
        worker = self.by_node[node]
        if worker.silence > SILENT and worker.rank is not None:
            self._news.append(f"{worker} is back after {worker.silence:.0f} s")
        worker.silence = 0.0
        if worker.rank is not None and heartbeat.run == worker.assignment.run and not heartbeat.leaves:
            self.states[worker.rank] = heartbeat.state
        if heartbeat.interrupted:
            self._note_interruption(worker)
        self._note_exit(worker, heartbeat)
        if heartbeat.leaves:
            del self.by_node[node]
        elif worker.rank is None and worker.assignment.code is None and not heartbeat.interrupted:
            self._place(worker, heartbeat, closed_ranks)

    def tick(self, seconds: float) -> None:
        """Add `seconds` to each silence."""
        seconds = min(seconds, self._dead_after / 4)  # a pause of the launcher is not the others' fault
        for worker in self.by_node.values():
            if worker.rank is not None and worker.silence <= SILENT < worker.silence + seconds:
                self._news.append(f"{worker} has not responded for {SILENT:g} s: its link or its machine is down")
            worker.silence += seconds
            if worker.silence > self._dead_after / 2:
                worker.was_cut_off = True

    def _note_interruption(self, worker: RemoteWorker) -> None:
        if worker.rank is None or worker.is_interrupted:
            return
        worker.is_interrupted = True
        vacates = self._plan is not None and self._plan.is_elastic
        self._withdraw(worker.node, worker.rank, vacates)
        if vacates:
            self._news.append(f"{worker} has left")
            worker.release(JoinAssignment(code=0))
        else:
            self._news.append(f"{worker} is being stopped by Ctrl-C or a signal on its machine")

    def _note_exit(self, worker: RemoteWorker, heartbeat: JoinHeartbeat) -> None:
        # Every heartbeat repeats the exit code until the next run starts.
        is_news = heartbeat.run == worker.assignment.run and heartbeat.run > worker.last_ended_run
        if heartbeat.code is None or not is_news:
            return
        worker.last_ended_run = heartbeat.run
        if worker.rank is not None:
            exit = Exit(
                Process(Role.WORKER, worker.rank),
                heartbeat.code,
                worker.node,
                ssh_rank=worker.ssh_rank,
                join_exits=heartbeat.leaves,
                was_cut_off=worker.was_cut_off,
            )
            self._exits.append(exit)

    def _withdraw(self, node: str, rank: int, vacates: bool) -> None:
        self._exits.append(Exit(Process(Role.WORKER, rank), 0, node, is_withdrawal=True, vacates=vacates))

    def _place(self, worker: RemoteWorker, heartbeat: JoinHeartbeat, closed_ranks: Collection[int]) -> None:
        plan = self._plan
        if plan is None:
            return
        rank = self._free_rank(plan, heartbeat, closed_ranks)
        if rank is None:
            worker.assignment = self._wait_as_spare(plan)
            return
        self._evict(plan, rank)
        if heartbeat.local_rank is None:
            worker.local_rank = self._free_local_rank(plan, worker.machine, heartbeat.last_local_rank)
        else:
            worker.local_rank = heartbeat.local_rank
        worker.rank = rank
        self._start(worker)
        self._news.append(
            f"{worker} has connected, and is starting its command; {round_trip_text(heartbeat.round_trip)}"
        )

    def _free_rank(self, plan: Plan, heartbeat: JoinHeartbeat, closed_ranks: Collection[int]) -> int | None:
        """Return a free rank, or else that of a silent `join`; None if there is neither."""
        candidates = self._candidates(plan, heartbeat)
        holders = {worker.rank: worker for worker in self.by_node.values()}
        for rank in candidates:
            if rank not in holders and rank not in closed_ranks:
                return rank
        for rank in candidates:
            if rank in holders and holders[rank].silence > self._dead_after:
                return rank
        return None

    def _candidates(self, plan: Plan, heartbeat: JoinHeartbeat) -> list[int]:
        """Return the ranks that a `join` may get. Its last one comes first, since its files and data go by the rank."""
        ranks = range(plan.workers)
        if heartbeat.rank is not None and not plan.is_elastic:
            return [rank for rank in ranks if rank == heartbeat.rank]
        if plan.gossip:  # it takes any number of workers
            ranks = range(plan.workers + len(self.by_node))
        preferred = heartbeat.rank if heartbeat.last_rank is None else heartbeat.last_rank
        allowed = [rank for rank in ranks if rank == heartbeat.rank or rank not in self.reserved]
        return sorted(allowed, key=lambda rank: rank != preferred)

    def _free_local_rank(self, plan: Plan, machine: str, last: int | None) -> int:
        neighbors = [worker for worker in self.by_node.values() if worker.machine == machine]
        taken = [worker.local_rank for worker in neighbors if worker.rank is not None]
        if machine == self._machine:
            taken += range(plan.local_workers)
        if last is not None and last not in taken:
            return last  # another one's GPU may still be in use, by a worker of the last launcher
        return free_local_rank(taken)

    def _evict(self, plan: Plan, rank: int) -> None:
        """Make a spare of the silent `join` that has this rank, if there is one."""
        for worker in self.by_node.values():
            if worker.rank == rank:
                worker.release(self._wait_as_spare(plan))

    def _wait_as_spare(self, plan: Plan) -> JoinAssignment:
        if plan.is_elastic:
            return JoinAssignment(text=NO_SLOT.format(plan.workers))
        return JoinAssignment(text=NO_PLACE.format(self._dead_after))

    # --- from the supervisor -----------------------------------------------------------------------------------------

    def open(self, plan: Plan) -> None:
        """A job starts or restarts. Each `join` keeps its rank, unless that is the rank of a local worker."""
        self._plan = plan
        self.expects_more = True
        self.states = {}
        self.files = []
        resume = plan.env.get(ENVIRONMENT["resume"])
        if resume and not plan.local_workers:
            self.files = files_to_resume(resume)
        for worker in self.by_node.values():
            if worker.rank is None:
                continue
            if worker.rank < plan.local_workers:
                worker.rank = None
            else:
                self._start(worker)

    def follow(self, roster: RosterView) -> None:
        """Prepare the start of the job: it needs a worker 0, which in turn may need the checkpoint's files."""
        if roster.has_started:
            self.files = []
        plan = self._plan
        placed = self.placed
        if plan is None or not plan.is_elastic or not roster.awaits_start:
            return
        if plan.local_workers or not placed or 0 in placed or 0 in self.reserved:
            return
        highest = max(placed)
        worker = placed[highest]
        self._evict(plan, 0)
        self._withdraw(worker.node, 0, vacates=True)
        self._withdraw(worker.node, highest, vacates=True)
        worker.rank = 0
        self._start(worker, "the job cannot start without a worker 0, so this machine becomes worker 0")

    def restart(self, exit: Exit) -> None:
        """Start a replacement for a worker that has exited, unless its `join` has given up the rank since."""
        worker = self.by_node.get(exit.node)
        if worker is not None and worker.rank == exit.process.rank:
            self._start(worker, f"{exit}; starting a replacement")

    def dismiss(self, exit: Exit, text: str = "", code: int = 0) -> None:
        """Let the `join` of a worker that has exited exit too, and show `text`."""
        worker = self.by_node.get(exit.node)
        if worker is None:
            return
        last = structs.replace(worker.assignment, code=code, text=text)
        if exit.code != 0 and self.states.get(exit.process.rank) in (CommandState.REFUSED, CommandState.FINISHED):
            last = structs.replace(last, text=str(exit))
        elif exit.code != 0:
            last = structs.replace(last, text=f"{exit}; the job does not restart it")
        worker.release(last)

    def dismiss_unfinished(self, roster: RosterView) -> None:
        """An elastic job has finished: end the workers that were still starting, and let the spares exit."""
        finished = roster.workers(SlotState.LEFT)
        for worker in self.by_node.values():
            if worker.assignment.code is None and worker.rank not in finished:
                worker.release(JoinAssignment(code=0, text=TOO_LATE))

    def dismiss_starting(self, roster: RosterView) -> None:
        """End those workers sooner, since the launcher's own command may run for long after the training."""
        for rank, worker in self.placed.items():
            if self.states[rank] is CommandState.STARTING and roster.state_of(rank) != SlotState.LEFT:
                worker.release(JoinAssignment(code=0, text=TOO_LATE))

    def give_up(self, ssh_rank: int) -> int | None:
        """Forget the `join` of an ssh session that has ended. Return the rank that this frees, if any."""
        freed = None
        for worker in self.by_node.values():
            if worker.ssh_rank != ssh_rank:
                continue
            if worker.rank is not None:
                freed = worker.rank
            worker.release(JoinAssignment(code=1))
            worker.silence = math.inf
        return freed

    def halt(self, **fields: object) -> None:
        """Start no more workers, and change these fields of every `JoinAssignment` that is not the last."""
        self._plan = None
        for worker in self.by_node.values():
            if worker.assignment.code is None:
                worker.assignment = structs.replace(worker.assignment, **fields)

    def await_relaunch(self, code: int) -> None:
        """End all workers, but let each `join` stay for the next launcher. That one opens its own ssh sessions."""
        self._plan = None
        for worker in self.by_node.values():
            if worker.assignment.code is not None:
                continue
            if worker.ssh_rank is None:
                worker.release(JoinAssignment(text=AWAITS_RELAUNCH))
            else:
                worker.release(JoinAssignment(code=code))

    def _start(self, worker: RemoteWorker, text: str = "") -> None:
        plan = self._plan
        rank = worker.rank
        assert plan is not None and rank is not None
        self.states[rank] = CommandState.STARTING
        files = []
        if rank == 0:
            files = self.files
        if rank >= plan.workers:
            rank = None  # the coordinator of a gossip job chooses the rank of an additional worker
        worker.was_cut_off = False
        worker.assignment = JoinAssignment(
            run=next(self._runs),
            rank=rank,
            local_rank=worker.local_rank,
            resume=plan.env.get(ENVIRONMENT["resume"], ""),
            job=plan.job,
            remote_workers=plan.remote_workers,
            files=files,
            text=text,
        )
