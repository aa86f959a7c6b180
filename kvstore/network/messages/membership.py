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
    """A process that is out: it was `lost`, `age` seconds after its last heartbeat, or it closed in good order.

    `incarnation`: how many processes had this rank before it.
    `vacant`: in an elastic job, the rank was never taken, or was given up; that counts as `lost`, but is no failure.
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
        """Whether it has ended with an error of its own, and was neither killed nor cut off."""
        return self.exit_code is not None and self.exit_code > 0


class Replacement(Entry, frozen=True):
    """A live worker that took its slot after the start. `has_entered`: it has pushed, so it takes part in rounds."""

    rank: Rank
    incarnation: Count
    has_entered: bool


class Roster(Tagged, frozen=True, kw_only=True, tag="roster"):
    """The scheduler's table of slots. A slot that is not listed is held by the process that began the job.

    It is sent on every departure and in answer to every beat, so a lost message does no harm.
    `job_is_over`: no worker is left and none will come, so the servers leave.
    """

    gone: list[Gone] = []
    replacements: list[Replacement] = []
    job_is_over: bool = False


class Register(Tagged, frozen=True, kw_only=True, tag="register"):
    """First message of a worker or server, repeated until `Start` comes, and again when the scheduler was lost.

    `endpoint`: where the process listens. `rank`: the wanted one, None for any. `settings`: of a gossip worker, JSON
    of `GossipSettings`. A process that was part of the job before names that `job`, its `rank` and `incarnation` (see
    `Start`), whether it `trains` (see `Beat`), the last `round` in which it took part, and its copy of the `roster`.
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
    """The job is not complete: what has registered so far and who is missing, for people.

    `extends`: the awaited workers are alive and starting, so the receiver gets its timeout again.
    """

    text: str
    extends: bool = False


class Start(Tagged, frozen=True, kw_only=True, tag="start"):
    """The receiver is in the job: its rank, and where the servers listen, by rank.

    `min_workers`: rounds go on without lost workers while so many take part; 0: they do not. `incarnation`: how many
    processes had this rank before.

    A gossip worker also learns how many workers there are now, the `settings` of all (rank 0's), how many rounds have
    begun, and from which worker it gets the model. There is no `source` for rank 0 at the start, nor for a worker that
    comes back with its model. It may choose a nearer one among the `candidates`, which begin with `source`.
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
    """Whether a worker has a stalled call, and if so, whether it has time left to wait for busy peers."""

    BUSY = "busy"
    WAITING = "waiting"
    TIMING_OUT = "timing_out"


class Beat(Tagged, frozen=True, kw_only=True, tag="beat"):
    """Heartbeat. The answer is a `Roster`. `trains`: this worker of a job with servers has pushed something.
    `holds_model`: it has weights that the servers lack, and which a replacement could get only from a checkpoint.
    `fingerprints`: of its first pushes, sent once; see `group/identical_batches.py`. `step`: of its local steps.
    `since_exception`: the time since an exception ended its training loop, if one has."""

    trains: bool = False
    step: Count | None = None
    holds_model: bool = False
    activity: Activity = Activity.BUSY
    since_exception: Seconds | None = None
    fingerprints: dict[str, list[float]] = {}
    report: Report | None = None


class Probe(Tagged, frozen=True, kw_only=True, tag="probe"):
    """Asks nothing; that it can be sent shows that the connection stands (ZeroMQ's own heartbeats see to that)."""


class Progress(Tagged, frozen=True, kw_only=True, tag="progress"):
    """Data has moved, so those who wait get their timeouts again. Not answered.

    A worker tells the scheduler, at most once in `every` seconds. The scheduler tells all processes as often, and each
    server tells the workers whose requests it keeps waiting. With `busy`, no data has moved: the scheduler extends the
    deadlines because these workers are alive and have no stalled call. `starting`: they are commands of `gradkv launch`
    or `gradkv join` that have not pushed yet.
    """

    every: Seconds
    busy: list[Rank] = []
    starting: bool = False


class Leave(Tagged, frozen=True, kw_only=True, tag="leave"):
    """This process closes in good order; answered by `Ack`."""

    sequence: Count
    fingerprints: dict[str, list[float]] = {}
    report: Report | None = None


class Exited(Tagged, frozen=True, kw_only=True, tag="exited"):
    """A launcher saw a process end. `replaced`: it starts another one in its place. `vacates`: the worker is
    leaving an elastic job, and may still run. `refused`: it reports its own `CommandState.REFUSED`.
    `report`: the last one of a process that reports its own failure."""

    role: Role
    rank: Rank
    code: int
    replaced: bool = False
    incarnation: Count | None = None  # of a process that reports its own exit: another may have its rank by now
    vacates: bool = False
    refused: bool = False
    report: Report | None = None
