"""Messages between the scheduler and any process: registration, heartbeats and the roster."""

from __future__ import annotations

from enum import StrEnum

from msgspec import field

from kvstore.network.messages.gossip import Peer
from kvstore.network.report import Report
from kvstore.shared_types import (
    Count,
    Entry,
    Rank,
    Role,
    Seconds,
    Tagged,
)


class Gone(Entry, frozen=True):
    """The roster's entry for a process that is no longer in the job.

    Attributes:
        lost: Whether the process was lost. Otherwise it has closed cleanly.
        age: The seconds from its last heartbeat until it was declared lost.
        incarnation: The number of processes that had this rank before it.
        vacant: In an elastic job, the rank was never taken, or was given up. That counts as `lost`, but is not a
            failure.
    """

    role: Role
    rank: Rank
    lost: bool
    age: float = 0.0
    exit_code: int | None = None
    incarnation: Count = 0
    vacant: bool = False

    @property
    def has_failed(self) -> bool:
        """Whether the process has exited with a positive code: an error of its own, not a signal or a lost link."""
        return self.exit_code is not None and self.exit_code > 0


class Replacement(Entry, frozen=True):
    """The roster's entry for a live worker that took its slot after the job had started.

    `has_entered` means that it has pushed, and so takes part in rounds.
    """

    rank: Rank
    incarnation: Count
    has_entered: bool


class Roster(Tagged, frozen=True, kw_only=True, tag="roster"):
    """The scheduler's table of slots. A slot that is not listed is held by the process that began the job.

    It is sent on every departure and in answer to every heartbeat, so a lost message does no harm. `job_is_over` means
    that no worker is left and none will come, so the servers exit.
    """

    gone: list[Gone] = []
    replacements: list[Replacement] = []
    job_is_over: bool = False


class Register(Tagged, frozen=True, kw_only=True, tag="register"):
    """A worker's or server's request to join the job, repeated until `Start` arrives.

    It is sent again if the scheduler was lost. A process that was part of the job before names that `job`, its `rank`
    and `incarnation` (see `Start`), whether it `trains` (see `Beat`), the last `round` in which it took part, and its
    copy of the `roster`.

    Attributes:
        endpoint: The address on which the process listens.
        rank: The wanted rank, or None for any.
        settings: A gossip worker's `GossipSettings`, as JSON.
    """

    role: Role
    endpoint: str = ""
    rank: Rank | None = None
    num_workers: Count
    num_servers: Count
    chunk_elements: Count
    pid: Count = 0
    host: str = ""
    settings: str = ""
    job: str = ""
    round: Count = 0
    incarnation: Count = 0
    trains: bool = False
    roster: Roster = field(default_factory=Roster)


class Waiting(Tagged, frozen=True, kw_only=True, tag="waiting"):
    """The scheduler's answer to `Register` while the job is incomplete.

    Attributes:
        text: Tells the user which processes have registered, and which are missing.
        extends: The awaited workers are alive and starting, so the receiver restarts its timeout.
    """

    text: str
    extends: bool = False


class Start(Tagged, frozen=True, kw_only=True, tag="start"):
    """Admits the receiver to the job, with its `rank` and the addresses of the `servers`, by rank.

    A gossip worker also learns the current number of workers, the common `settings` (rank 0's), how many rounds have
    begun, and the `source` from which it gets the model. There is no source for rank 0 at the start, nor for a worker
    that comes back with its model. The worker may choose a nearer one among the `candidates`, which begin with
    `source`.

    Attributes:
        min_workers: Rounds continue without lost workers while at least this many take part. With 0, they do not.
        incarnation: The number of processes that had this rank before.
    """

    job: str
    rank: Rank
    servers: list[str] = []
    num_workers: Count = 0
    settings: str = ""
    round: Count = 0
    source: Peer | None = None
    candidates: list[Peer] = []
    min_workers: Count = 0
    incarnation: Count = 0
    roster: Roster = field(default_factory=Roster)


class Activity(StrEnum):
    """A worker's state in its heartbeat: whether it has a stalled call, and if so, whether that is timing out.

    A call that is not timing out has time left to wait for busy peers.
    """

    BUSY = "busy"
    WAITING = "waiting"
    TIMING_OUT = "timing_out"


class Beat(Tagged, frozen=True, kw_only=True, tag="beat"):
    """A process's heartbeat to the scheduler, which answers with a `Roster`.

    Attributes:
        trains: Whether this worker of a job with servers has pushed anything.
        step: The worker's count of local steps.
        holds_model: Whether it has weights that the servers lack, which a replacement could get only from a checkpoint.
        since_exception: The time since an exception ended its training loop, if one has.
        fingerprints: The fingerprints of its first pushes, sent once. See `group/identical_batches.py`.
        refuses_identical: Whether the job must fail if the fingerprints show workers that train on the same batches.
    """

    trains: bool = False
    step: Count | None = None
    holds_model: bool = False
    activity: Activity = Activity.BUSY
    since_exception: Seconds | None = None
    fingerprints: dict[str, list[float]] = {}
    refuses_identical: bool = False
    report: Report | None = None


class Probe(Tagged, frozen=True, kw_only=True, tag="probe"):
    """An empty message that tests a connection.

    Being able to send it shows that the connection is up, which ZeroMQ's own heartbeats ensure.
    """


class Progress(Tagged, frozen=True, kw_only=True, tag="progress"):
    """Reports that data has moved, so that waiting processes restart their timeouts. It is not answered.

    A worker sends it to the scheduler, at most once in `every` seconds. The scheduler forwards it to all processes
    equally often, and each server to the workers whose requests it keeps waiting.

    Attributes:
        busy: If not empty, no data has moved. The scheduler extends the deadlines because these workers are alive and
            have no stalled call.
        starting: The busy workers are commands of `gradkv launch` or `gradkv join` that have not pushed yet.
    """

    every: Seconds
    busy: list[Rank] = []
    starting: bool = False


class Leave(Tagged, frozen=True, kw_only=True, tag="leave"):
    """Tells the scheduler that this process is closing cleanly. It is answered by `Ack`."""

    sequence: Count
    fingerprints: dict[str, list[float]] = {}
    refuses_identical: bool = False
    report: Report | None = None


class Exited(Tagged, frozen=True, kw_only=True, tag="exited"):
    """Tells the scheduler that a process has ended. It comes from a launcher, or from the process itself.

    Attributes:
        replaced: The launcher starts another process in its place.
        incarnation: Set by a process that reports its own exit, because another one may have its rank by now.
        vacates: The worker is leaving an elastic job, and may still be running.
        refused: The process reports its own `CommandState.REFUSED`.
        report: The last report of a process that reports its own failure.
    """

    role: Role
    rank: Rank
    code: int
    replaced: bool = False
    incarnation: Count | None = None
    vacates: bool = False
    refused: bool = False
    report: Report | None = None
