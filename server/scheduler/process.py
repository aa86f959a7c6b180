"""How a process comes into a job, stays in it and goes. `membership` is the machine that decides it.

The scheduler keeps one record of every process that registered. A worker or server begins with `Register`, and repeats
it until the scheduler answers with `Start`. Until then it is *joining*: it holds a place, and perhaps a wish for a
rank, but nothing depends on it. If it goes, its place is free again, and the scheduler forgets it.

When all places are taken, the job starts. Every process gets its rank and is *active* from now on. It sends a `Beat`
in every heartbeat, and the answer, a `Roster`, names everybody who is out. Because the roster is complete each time, a
lost one does no harm: the next one says the same.

A process can go in two ways. One that closes in good order sends `Leave`, is acknowledged, and has *left*. One that
dies is *lost*. The scheduler learns of a death from a launcher, which saw the process end (`Exited`), or concludes it
by itself. For that, two things must come together: the process was silent for longer than `dead_after`, and no message
can be sent to it. Silence alone proves nothing, since code that holds the GIL keeps a process from beating,
while ZeroMQ's own threads keep its connection up. A broken connection alone proves nothing either, since networks come
back. So a silent process gets a `Probe`, whose only purpose is to find out whether it can be sent. A job with remote
workers adds time for reconnecting to `dead_after`: see `member.silence_limit`.

What follows from a loss is the only thing in which kinds of jobs differ, and `Policy` says it. Servers hold the only
copy of what they store, and a worker's part of a sum cannot come from anybody else, so in a job with servers a loss is
final: whoever waits for the lost process is told at once, and should it wake up again, it hears that it was removed.
With `min_workers` set, rounds go on without lost workers, and a newcomer takes the rank of one; they go on without the
scheduler too, and when it is started again, all register under the ranks that they have. In a gossip job every
worker holds a whole model. The job outlasts its members, newcomers join while it runs, and a worker that was taken for
lost registers again, under the rank that it had, and goes on.

    absent --Register--> joining --all are there--> active --Leave-------------> left
       ^                    |                        ^  |
       +-- Leave, Exited, --+                        |  +--Exited, silence-----> lost
           connection gone                           |                             |
                                                     +---Register, if ranks return-+
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from kvstore.network.messages import Gone, ProcessStatus, Register
from kvstore.network.messages.membership import Activity
from kvstore.network.report import Report
from kvstore.runtime.roster import SlotState
from kvstore.shared_types import Role


@dataclass(frozen=True)
class Policy:
    """What follows when a process is lost.

    Attributes:
        outlasts: the job goes on without a worker. Nobody waits for it any more, and newcomers may join.
        returns: a lost worker may register again under the rank that it had, so newcomers get new ranks; otherwise
            they get those of lost workers.
        resumes: a scheduler that is started again goes on with the processes that tell it of the job.
    """

    outlasts: bool = False
    returns: bool = False
    resumes: bool = False


State = SlotState


@dataclass(kw_only=True, eq=False)
class Process:
    """One registered process. Times are the scheduler's own seconds.

    Attributes:
        node: the id under which the transport knows it.
        register: how it introduced itself.
        rank: -1 before the job has started.
        reachable: False once a message could not be sent; any heartbeat makes it True again.
        incarnation: how many processes had this rank before, and were lost.
        trains: it has pushed something to the servers.
        turns: how many more barriers the job has seen than the process has called. None: not known, as it has come
            while the job was running.
        report: what it told of itself last.
        activity: what its last heartbeat said.
        failed: it reported an error of its own while it was in the job.
    """

    node: str
    register: Register
    last_seen: float
    state: State = State.JOINING
    rank: int = -1
    reachable: bool = True
    probed: float = -math.inf
    incarnation: int = 0
    trains: bool = False
    turns: int | None = 0
    report: Report | None = None
    activity: Activity = Activity.BUSY
    failed: bool = False

    @property
    def role(self) -> Role:
        return self.register.role

    @property
    def live(self) -> bool:
        """Whether others may still wait for this process."""
        return self.state in (State.JOINING, State.ACTIVE)

    @property
    def is_replaceable(self) -> bool:
        """Whether it is out without having finished, so that its rank may go to another process."""
        return self.state in (State.LOST, State.VACANT)

    def hear(self, now: float) -> None:
        self.last_seen = now
        self.reachable = True

    def is_dead(self, now: float, patience: float) -> bool:
        """Was it silent for over `patience` seconds, and could the last message to it not be sent?"""
        return not self.reachable and now - self.last_seen > patience

    def needs_probe(self, now: float, heartbeat: float) -> bool:
        """Return whether it was silent for two beats, so that a message should be tried; once per `heartbeat`."""
        due = self.reachable and now - self.last_seen > 2 * heartbeat and now - self.probed >= heartbeat
        if due:
            self.probed = now
        return due

    def gone(self, now: float, code: int | None, replaced: bool) -> Gone:
        """Return what others are told of a process that left or was lost."""
        lost = self.state is State.LOST
        age = max(0.0, now - self.last_seen) if lost else 0.0
        vacant = self.state is State.VACANT
        return Gone(self.role, self.rank, lost or vacant, age, code, self.incarnation, replaced, vacant)

    def describe(self) -> str:
        """Return 'worker 1 (host a, pid 7)'; with where it listens, and how it ended, if so."""
        rank = self.register.rank if self.rank < 0 else self.rank
        end = "" if self.live else f"; {self.state}"
        return f"{self.role}{'' if rank is None else f' {rank}'} ({place(self.register)}{end})"

    def status(self, rank: int, now: float) -> ProcessStatus:
        """Return what people are shown; `rank` is the one that the process has or will have."""
        register, age = self.register, max(0.0, now - self.last_seen)
        host, pid = register.host, register.pid
        state = str(self.state)
        return ProcessStatus(self.role, rank, state, age, register.endpoint, host, pid, self.report, self.failed)


def place(register: Register) -> str:
    """Return 'host a, pid 7', with 'at tcp://...' for a process that listens."""
    return f"host {register.host or '?'}, pid {register.pid}" + (
        f", at {register.endpoint}" if register.endpoint else ""
    )


def listed(ranks: list[int], most: int = 10) -> str:
    """Return '0, 2, 3' for people, cut after `most` numbers."""
    shown = ", ".join(str(rank) for rank in ranks[:most])
    return shown if len(ranks) <= most else f"{shown} and {len(ranks) - most} more"
