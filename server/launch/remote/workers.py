"""The launcher's record of remote workers: which `gradkv join` has which rank, and what it should run.

Each `join` runs one worker. It connects to the launcher and not to the scheduler, because only the launcher survives a
restart of the job. `gateway.py` has the socket, and `join.py` is the other side.

This module knows only the connections. The roster says which ranks the job can still fill (`Supervision.closed_ranks`),
and a remote worker's exit goes to `Supervision.exited`, like that of a local worker.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection
from dataclasses import dataclass

from msgspec import structs

from kvstore.config import ENVIRONMENT
from kvstore.launchers.place import free_local_rank
from kvstore.network.messages import JoinAssignment, JoinHeartbeat
from kvstore.network.messages.launch import CommandState
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.launch.remote.checkpoint_files import files_to_resume
from kvstore.server.launch.roster_view import RosterView
from kvstore.shared_types import Role

SILENT = 5.0
"""Seconds without a heartbeat from a `join` after which its outage is shown."""
NO_PLACE = "the job has all its workers; waiting to replace one that fails or sends no heartbeat for {:g} s"
NO_SLOT = "the job has its maximum of {} workers; waiting as a spare until a slot is free"
AWAITS_RELAUNCH = "the launcher is being shut down; waiting for it to be started again. Ctrl-C ends the wait"
TOO_LATE = "the training has finished without this worker"


def round_trip_text(seconds: float) -> str:
    """Format `seconds` in whole milliseconds, as in 'round trip 25 ms', or with one decimal below 10 ms."""
    if seconds >= 0.01:
        return f"round trip {seconds * 1000:.0f} ms"
    return f"round trip {seconds * 1000:.1f} ms"


@dataclass
class RemoteWorker:
    """The launcher's record of one `join` process.

    Attributes:
        node: The id of its connection.
        machine: The id of its machine, which starts with the host's name.
        assignment: The answer to its heartbeats, which says whether to run a worker or to exit.
        rank: Its worker's rank, or None while it has no slot in the job.
        ssh_rank: The rank for which the launcher has started it through ssh, or None if a user has started it. In an
            elastic job it may get another rank later.
        last_ended_run: The latest run whose exit has been reported.
        silence: Seconds since its last heartbeat.
        was_cut_off: Whether during this run it was silent for so long that its worker's connections were dropped.
        is_interrupted: Whether a signal is stopping it.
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
        """Return the worker's name for messages, as in 'worker 1 on HOST'."""
        host = self.machine.partition(" ")[0] or "an unknown host"
        return f"worker {self.rank} on {host}"

    def release(self, assignment: JoinAssignment) -> None:
        """Set `rank` to None and store `assignment`, which the `join` gets with the launcher's next answer."""
        self.rank = None
        self.assignment = assignment


class RemoteWorkers:
    """Tracks all `join` processes of a launch, and assigns their ranks. They stay connected when the job restarts.

    Args:
        dead_after: The seconds of silence after which a `join` counts as dead (see `silence_limit`).
        machine: The id of the launcher's machine, on which the local workers have the first local ranks.
        first_run: The first run number. A `join` may outlive its launcher, and replaces its worker only if the run
            number changes, so each launcher has to count from a different number.

    Attributes:
        by_node: Every `join`, by the id of its connection.
        states: The state of each rank's latest command, also after that has exited.
        files: The paths and sizes of the files that a remote worker 0 resumes from, until the job has started.
        expects_more: False if the launcher starts all remote workers itself, and will start no more.
        over_ssh: Whether the launcher itself starts the remote workers that the job begins with.
        reserved: The ranks of the workers that ssh is starting for the first time. No other `join` gets them.
    """

    def __init__(self, dead_after: float, machine: str | None = None, first_run: int = 1) -> None:
        """Start with no `join` and no plan. No ranks are assigned until `open` is called."""
        self.by_node: dict[str, RemoteWorker] = {}
        self.states: dict[int, CommandState] = {}
        self.files: list[tuple[str, int]] = []
        self.expects_more = True
        self.over_ssh = False
        self.reserved: set[int] = set()

        self._dead_after = dead_after
        self._machine = machine
        self._plan: LaunchPlan | None = None
        """The job's plan while it takes workers, and otherwise None."""
        self._runs = itertools.count(first_run)  # Each start of a worker's command gets a new, higher run number.
        self._news: list[str] = []
        self._exits: list[Exit] = []

    @property
    def responding(self) -> list[RemoteWorker]:
        """The `join` processes that have sent a heartbeat within `dead_after` seconds."""
        return [worker for worker in self.by_node.values() if worker.silence <= self._dead_after]

    @property
    def placed(self) -> dict[int, RemoteWorker]:
        """The responding `join` processes that have a rank, by rank."""
        return {worker.rank: worker for worker in self.responding if worker.rank is not None}

    @property
    def running(self) -> int:
        """The number of remote workers whose `join` responds and has not reported the exit of its current run."""
        return sum(worker.assignment.run > worker.last_ended_run for worker in self.responding)

    @property
    def running_ranks(self) -> list[int]:
        """The ranks of the remote workers whose `join` responds and has not reported the exit of its current run."""
        return [rank for rank, worker in self.placed.items() if worker.assignment.run > worker.last_ended_run]

    def started_by_ssh(self, ssh_rank: int) -> RemoteWorker | None:
        """Return the `join` that ssh started for `ssh_rank`, or None unless it is connected and not told to exit.

        If several match, the most recently registered is returned. A `join` counts as connected while it is in
        `by_node`, however long it has been silent.
        """
        # An earlier entry may come from a late message of a dead session.
        for worker in reversed(self.by_node.values()):
            if worker.ssh_rank == ssh_rank and worker.assignment.code is None:
                return worker
        return None

    def take_news(self) -> list[str]:
        """Return and clear the lines for the user that have accumulated: arrivals, outages and departures."""
        news = self._news
        self._news = []
        return news

    def take_exits(self) -> list[Exit]:
        """Return and clear the exits and withdrawals that have accumulated."""
        exits = self._exits
        self._exits = []
        return exits

    # --- from `join` -------------------------------------------------------------------------------------------------

    def receive(self, node: str, heartbeat: JoinHeartbeat, closed_ranks: Collection[int]) -> None:
        """Process a heartbeat from the `join` at `node`, which is registered if it is new.

        This records the command's state, an interruption or an exit, and forgets a `join` that leaves. One that waits
        for a rank may get a rank that is not among `closed_ranks`.
        """
        if node not in self.by_node:
            self.by_node[node] = RemoteWorker(node, heartbeat.machine, JoinAssignment(), ssh_rank=heartbeat.rank)
        worker = self.by_node[node]
        if worker.silence > SILENT and worker.rank is not None:
            self._news.append(f"{worker} is back after {worker.silence:.0f} s")
        worker.silence = 0.0

        # A heartbeat about an earlier run says nothing about the current command.
        if worker.rank is not None and heartbeat.run == worker.assignment.run and not heartbeat.leaves:
            self.states[worker.rank] = heartbeat.state
        if heartbeat.interrupted:
            self._note_interruption(worker)
        self._note_exit(worker, heartbeat)

        # A `join` without a rank is waiting for one, unless it has been told to exit or is being stopped.
        if heartbeat.leaves:
            del self.by_node[node]
        elif worker.rank is None and worker.assignment.code is None and not heartbeat.interrupted:
            self._place(worker, heartbeat, closed_ranks)

    def tick(self, seconds: float) -> None:
        """Add `seconds`, at most a quarter of `dead_after`, to each `join`'s silence, and note new outages.

        After half of `dead_after`, a `join` is marked as cut off.
        """
        seconds = min(seconds, self._dead_after / 4)  # A pause of the launcher is not the joins' fault.
        for worker in self.by_node.values():
            # Report an outage once, as the silence crosses the threshold.
            if worker.rank is not None and worker.silence <= SILENT < worker.silence + seconds:
                self._news.append(f"{worker} has not responded for {SILENT:g} s: its link or its machine is down")
            worker.silence += seconds
            if worker.silence > self._dead_after / 2:
                worker.was_cut_off = True

    def _note_interruption(self, worker: RemoteWorker) -> None:
        """Record, once, that a signal is stopping a `join` that has a rank, and queue its withdrawal.

        In an elastic job it thereby leaves: its slot is vacated, and it is told to exit.
        """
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
        """Queue an `Exit` if `heartbeat` is the first to report the exit code of the worker's current run.

        It also sets `last_ended_run`. For a `join` without a rank, that is all, and no `Exit` is queued.
        """
        # Every heartbeat repeats the exit code until the next run starts.
        is_unreported = heartbeat.run == worker.assignment.run and heartbeat.run > worker.last_ended_run
        if heartbeat.code is None or not is_unreported:
            return

        worker.last_ended_run = heartbeat.run
        if worker.rank is not None:
            exit = Exit(
                ProcessSlot(Role.WORKER, worker.rank),
                heartbeat.code,
                worker.node,
                ssh_rank=worker.ssh_rank,
                join_exits=heartbeat.leaves,
                was_cut_off=worker.was_cut_off,
            )
            self._exits.append(exit)

    def _withdraw(self, node: str, rank: int, vacates: bool) -> None:
        """Queue a withdrawal of worker `rank`, as an `Exit` with code 0 that `take_exits` returns.

        If it `vacates`, the supervisor frees the slot without counting a loss. The `join`'s rank and assignment are not
        changed here.
        """
        self._exits.append(Exit(ProcessSlot(Role.WORKER, rank), 0, node, is_withdrawal=True, vacates=vacates))

    def _place(self, worker: RemoteWorker, heartbeat: JoinHeartbeat, closed_ranks: Collection[int]) -> None:
        """Give a waiting `join` a rank and a local rank and start its worker, or make it wait as a spare.

        A dead `join` that holds the rank is evicted. Nothing happens while the job takes no workers.
        """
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

    def _free_rank(self, plan: LaunchPlan, heartbeat: JoinHeartbeat, closed_ranks: Collection[int]) -> int | None:
        """Return a rank for the sender of `heartbeat`: a free one, else one held by a dead `join`, else None.

        Ranks are tried in the order of `_candidates`. A rank is free if no `join` holds it and it is not among
        `closed_ranks`. Nothing is assigned here.
        """
        candidates = self._candidates(plan, heartbeat)
        holders = {worker.rank: worker for worker in self.by_node.values()}
        for rank in candidates:
            if rank not in holders and rank not in closed_ranks:
                return rank

        for rank in candidates:
            if rank in holders and holders[rank].silence > self._dead_after:
                return rank
        return None

    def _candidates(self, plan: LaunchPlan, heartbeat: JoinHeartbeat) -> list[int]:
        """Return the ranks that the sender of `heartbeat` may get, in order of preference.

        In a job of fixed size, a `join` that asks for a rank gets only that one. Otherwise its previous rank comes
        first, since its files and data depend on the rank. Ranks reserved for other ssh workers are omitted.
        """
        ranks = range(plan.workers)
        if heartbeat.rank is not None and not plan.is_elastic:
            return [rank for rank in ranks if rank == heartbeat.rank]
        if plan.gossip:  # A gossip job takes any number of workers.
            ranks = range(plan.workers + len(self.by_node))
        preferred = heartbeat.rank if heartbeat.last_rank is None else heartbeat.last_rank
        allowed = [rank for rank in ranks if rank == heartbeat.rank or rank not in self.reserved]
        return sorted(allowed, key=lambda rank: rank != preferred)

    def _free_local_rank(self, plan: LaunchPlan, machine: str, last: int | None) -> int:
        """Return a local rank that no other worker on `machine` has, preferably the `join`'s `last` one.

        If `last` is taken or None, `free_local_rank` chooses. On the launcher's machine, the local workers' ranks count
        as taken.
        """
        neighbors = [worker for worker in self.by_node.values() if worker.machine == machine]
        taken = [worker.local_rank for worker in neighbors if worker.rank is not None]
        if machine == self._machine:
            taken += range(plan.local_workers)
        if last is not None and last not in taken:
            return last  # Another local rank's GPU may still be in use, by a worker of the previous launcher.
        return free_local_rank(taken)

    def _evict(self, plan: LaunchPlan, rank: int) -> None:
        """Take `rank` away from the `join` that holds it, if any, and make that `join` a spare."""
        for worker in self.by_node.values():
            if worker.rank == rank:
                worker.release(self._wait_as_spare(plan))

    def _wait_as_spare(self, plan: LaunchPlan) -> JoinAssignment:
        """Return the assignment that tells a `join` to wait, because the job has no slot for it.

        It has only a text for the user: `NO_SLOT` in an elastic job, and otherwise `NO_PLACE`.
        """
        if plan.is_elastic:
            return JoinAssignment(text=NO_SLOT.format(plan.workers))
        return JoinAssignment(text=NO_PLACE.format(self._dead_after))

    # --- from the supervisor -----------------------------------------------------------------------------------------

    def open(self, plan: LaunchPlan) -> None:
        """Begin to accept workers for a job that starts or restarts, and start a run on each `join` that has a rank.

        A `join` keeps its rank, unless that is the rank of a local worker. If the job resumes and worker 0 is remote,
        the checkpoint's files are listed for download.
        """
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
        """React to a new roster: drop the checkpoint's files once the job has started, and ensure a worker 0.

        An elastic job without local workers cannot start without a worker 0. If it has none, the `join` with the
        highest rank is restarted as worker 0.
        """
        if roster.has_started:
            self.files = []

        plan = self._plan
        placed = self.placed
        if plan is None or not plan.is_elastic or not roster.awaits_start:
            return
        if plan.local_workers or not placed or 0 in placed or 0 in self.reserved:
            return

        # Vacate both slots, so that the scheduler counts neither as lost.
        highest = max(placed)
        worker = placed[highest]
        self._evict(plan, 0)
        self._withdraw(worker.node, 0, vacates=True)
        self._withdraw(worker.node, highest, vacates=True)
        worker.rank = 0
        self._start(worker, "the job cannot start without a worker 0, so this machine becomes worker 0")

    def restart(self, exit: Exit) -> None:
        """Start a replacement for a worker that has exited, unless its `join` has given up the rank since.

        This gives the same `join` an assignment with a new run number, on which it runs the command again.
        """
        worker = self.by_node.get(exit.node)
        if worker is not None and worker.rank == exit.process.rank:
            self._start(worker, f"{exit}; starting a replacement")

    def dismiss(self, exit: Exit, text: str = "", code: int = 0) -> None:
        """Tell the `join` of a worker that has exited to exit too, with `code`, and to show `text`.

        The `join` loses its rank. Nothing happens if it has already left.

        If the worker has failed, the text describes its exit instead.
        """
        worker = self.by_node.get(exit.node)
        if worker is None:
            return

        # A command that was refused or has finished needs no remark that it is not restarted.
        final_assignment = structs.replace(worker.assignment, code=code, text=text)
        if exit.code != 0 and self.states.get(exit.process.rank) in (CommandState.REFUSED, CommandState.FINISHED):
            final_assignment = structs.replace(final_assignment, text=str(exit))
        elif exit.code != 0:
            final_assignment = structs.replace(final_assignment, text=f"{exit}; the job does not restart it")
        worker.release(final_assignment)

    def dismiss_unfinished(self, roster: RosterView) -> None:
        """Tell every `join` whose worker has not finished to exit with 0, because the elastic job has finished.

        This ends the workers that were still starting, and the spares.
        """
        finished = roster.workers(SlotState.LEFT)
        for worker in self.by_node.values():
            if worker.assignment.code is None and worker.rank not in finished:
                worker.release(JoinAssignment(code=0, text=TOO_LATE))

    def dismiss_starting(self, roster: RosterView) -> None:
        """Tell every `join` whose command is still starting to exit with 0, because the training has finished.

        This comes before `dismiss_unfinished`, since the launcher's own command may run for long after the training.
        """
        for rank, worker in self.placed.items():
            if self.states[rank] is CommandState.STARTING and roster.state_of(rank) != SlotState.LEFT:
                worker.release(JoinAssignment(code=0, text=TOO_LATE))

    def give_up(self, ssh_rank: int) -> int | None:
        """Mark the `join` of an ssh session that has ended as dead. Return the rank that this frees, if any.

        The `join` loses its rank, is assigned exit code 1, and counts as silent forever. It stays in `by_node`, and no
        `Exit` is queued.
        """
        freed_rank = None
        for worker in self.by_node.values():
            if worker.ssh_rank != ssh_rank:
                continue
            if worker.rank is not None:
                freed_rank = worker.rank
            worker.release(JoinAssignment(code=1))
            worker.silence = math.inf
        return freed_rank

    def halt(self, **fields: object) -> None:
        """Start no more workers, and change `fields` in the assignment of each `join` not yet told to exit."""
        self._plan = None
        for worker in self.by_node.values():
            if worker.assignment.code is None:
                worker.assignment = structs.replace(worker.assignment, **fields)

    def await_relaunch(self, code: int) -> None:
        """End all workers, but tell each `join` to wait for the next launcher.

        This only clears the plan and the ranks, and replaces the assignments. A `join` that was already told to exit
        keeps its assignment.

        A `join` that ssh has started exits with `code` instead, because the next launcher opens its own ssh sessions.
        """
        self._plan = None
        for worker in self.by_node.values():
            if worker.assignment.code is not None:
                continue
            if worker.ssh_rank is None:
                worker.release(JoinAssignment(text=AWAITS_RELAUNCH))
            else:
                worker.release(JoinAssignment(code=code))

    def _start(self, worker: RemoteWorker, text: str = "") -> None:
        """Give `worker` an assignment with a new run number, which makes its `join` start the command and show `text`.

        The rank's state becomes `STARTING`, and `was_cut_off` is cleared. Nothing is sent here.

        Worker 0 also gets the list of checkpoint files.
        """
        plan = self._plan
        rank = worker.rank
        assert plan is not None and rank is not None
        self.states[rank] = CommandState.STARTING

        files = []
        if rank == 0:
            files = self.files
        if rank >= plan.workers:
            rank = None  # The coordinator of a gossip job chooses the rank of an additional worker.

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
