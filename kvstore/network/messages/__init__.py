"""Every message of the protocol: frozen tagged types, of which `Message` is the union. See `*_messages` too.

A change that an older process would misread raises `PROTOCOL_VERSION`: processes of different versions refuse each
other by name. Entries that occur many times in a message are arrays on the wire. Payloads (raw tensors, codec bytes)
travel as frames after the header, one per entry, in the order of the entries. `sequence` numbers are chosen by the
requesting process and echoed by the answer; a request sent twice is answered twice and applied once.
"""

from __future__ import annotations

from typing import TypeAlias

from kvstore.network.broadcast_messages import Compared, HeldEntry, Supply
from kvstore.network.gossip_messages import GossipMessage, GossipStatus, Peer
from kvstore.network.messages.rows import ReadRows, RowQuery, WriteRows
from kvstore.network.report import Report
from kvstore.terms import (
    Bound,
    Count,
    Entry,
    Failure,
    Key,
    Number,
    OnStale,
    PatientRequest,
    Rank,
    Role,
    Seconds,
    Shape,
    Tagged,
    WorkerRequest,
)

PROTOCOL_VERSION = 9

# --- membership: any process <-> scheduler ------------------------------------------------------------------------


class Gone(Entry, frozen=True):
    """A process that is out: `lost` (died, `age` seconds after it was last heard of) or closed in good order.
    `life`: how many processes had this rank before it. `replaced`: another one is on its way to this rank."""

    role: Role
    rank: Rank
    lost: bool
    age: float = 0.0
    exit_code: int | None = None
    life: Count = 0
    replaced: bool = False


class Register(Tagged, frozen=True, kw_only=True, tag="register"):
    """First message of a worker or server, repeated until `Start` comes, and again when the scheduler was lost.

    `endpoint`: where the process listens. `rank`: the wanted one, None for any. `settings`: of a gossip worker, JSON
    of `GossipSettings`. A process that was part of the job before names that `job`, the `rank` and the `life` that it
    had there (see `Start`), whether it `trains` (see `Beat`), and the last `round` in which it took part.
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
    life: Count = 0
    trains: bool = False


class Waiting(Tagged, frozen=True, kw_only=True, tag="waiting"):
    """The job is not complete: what has registered so far and who is missing, for people."""

    text: str


class Start(Tagged, frozen=True, kw_only=True, tag="start"):
    """The receiver is in the job: its rank, and where the servers listen, by rank.

    `min_workers`: rounds go on without lost workers while so many take part; 0: they do not. `life`: how many processes
    had this rank before, and were lost.

    A gossip worker also learns how many workers there are now, the `settings` of all (rank 0's), how many rounds have
    begun, and from which worker it gets the model. There is no `source` for rank 0 at the start, nor for a worker that
    comes back with its model.
    """

    job: str
    rank: Rank
    servers: list[str] = []
    num_workers: Count = 0
    settings: str = ""
    round: Count = 0
    source: Peer | None = None
    min_workers: Count = 0
    life: Count = 0


class Beat(Tagged, frozen=True, kw_only=True, tag="beat"):
    """Sign of life. The answer is a `Roster`. `trains`: this worker of a job with servers has pushed something.
    `holds_model`: it has weights that the servers lack, and which a newcomer could get from a snapshot only."""

    trains: bool = False
    holds_model: bool = False
    report: Report | None = None


class Roster(Tagged, frozen=True, kw_only=True, tag="roster"):
    """Who is out. Sent on every change and in answer to every beat, so a lost one does no harm."""

    gone: list[Gone] = []


class Probe(Tagged, frozen=True, kw_only=True, tag="probe"):
    """Asks nothing; that it can be sent shows that the connection stands (ZeroMQ's own heartbeats see to that)."""


class Progress(Tagged, frozen=True, kw_only=True, tag="progress"):
    """Data has moved, so those who wait get their timeouts again. Not answered.

    A worker tells the scheduler, at most once in `every` seconds. The scheduler tells all processes as often, and each
    server tells the workers whose requests it keeps waiting.
    """

    every: Seconds


class Leave(Tagged, frozen=True, kw_only=True, tag="leave"):
    """This process closes in good order; answered by `Ack`."""

    sequence: Count
    report: Report | None = None


class Exited(Tagged, frozen=True, kw_only=True, tag="exited"):
    """A launcher saw a process end. `replaced`: it starts another one in its place."""

    role: Role
    rank: Rank
    code: int
    replaced: bool = False
    life: Count | None = None  # of a process that tells of itself: another may have its rank by now


class Attend(Tagged, frozen=True, kw_only=True, tag="attend"):
    """From `kvstore-server join` to the launcher, which answers by `Orders`: its worker's `run`, and the exit `code`
    once that has ended. `leaves`: the sender ends. `machine`: where it runs. `round_trip`: in seconds.
    `interrupted`: a signal is stopping the sender."""

    run: Count = 0
    code: int | None = None
    leaves: bool = False
    machine: str = ""
    round_trip: float = 0.0
    interrupted: bool = False


class Orders(Tagged, frozen=True, kw_only=True, tag="orders"):
    """What `kvstore-server join` has to do. `text` is for people.

    `run`: when this number changes, the worker is ended and, unless it is 0, another one is started, with this `rank`,
    `local_rank` and `resume`; it has to be able to read `folder`. `signal`: for the worker, once.
    `code`: no more orders follow. 0: the worker ends by itself; else it is ended, and this is the exit code.
    """

    run: Count = 0
    rank: Rank | None = None
    local_rank: Count = 0
    resume: str = ""
    folder: str = ""
    signal: Count = 0
    code: Count | None = None
    text: str = ""


class Barrier(PatientRequest, frozen=True, kw_only=True, tag="barrier"):
    """The `turn`-th barrier of this worker; answered when every worker has called it."""

    turn: Count


class Agree(PatientRequest, frozen=True, kw_only=True, tag="agree"):
    """The `turn`-th value of this worker for `topic`; answered by Ack if all ranks gave the same, else by Failed.

    In a broadcast, `held` describes its keys and `beside` names the servers on its machine; the answer is `Compared`.
    """

    topic: str
    turn: Count
    value: str
    held: list[HeldEntry] = []
    beside: list[Rank] = []


# --- data: worker <-> server --------------------------------------------------------------------------------------


class PushEntry(Entry, frozen=True):
    """One encoded chunk: the `round`-th push of this key by this worker. `meta`: numbers of the codec.
    `whole`: the payload is the whole key, pushed as its chunk 0, and stands for a push of every chunk.
    `failure`: why there is no payload: the round is void, unless an earlier message brought this push."""

    key: Key
    chunk: Count
    round: Count
    codec: str
    meta: dict[str, Number | str] = {}
    whole: bool = False
    failure: Failure | None = None


class ChunkEntry(Entry, frozen=True):
    """A chunk at `round` pushes of the asking worker and `epoch` assignments. Used by `Pull` and echoed by `Values`.
    `told`: a void round after it, up to `round`, is answered by Failed.
    `held`: the version of the chunk that the worker has, 0 for none yet; -1: it keeps none, and takes raw values.
    `digest`: of bytes that the worker has, and need not be sent (`kvstore/values/digests`)."""

    key: Key
    chunk: Count
    round: Count
    epoch: Count
    told: Count = 0
    held: Bound = -1
    digest: str = ""
    rows: RowQuery | None = None


class ValueEntry(Entry, frozen=True):
    """A chunk's value as it was asked for, encoded like a pushed one. Its `version` changes whenever the value does.
    `base`: the version to which the decoded payload is added; 0: it is the whole value.
    Without a payload if the worker holds that version, or if `digest` stands for it: the one asked with, or zeros."""

    asked: ChunkEntry
    version: Count
    codec: str = "none"
    meta: dict[str, Number | str] = {}
    base: Count = 0
    digest: str = ""


class KeyEntry(Entry, frozen=True):
    """A key as one worker sees it at its `epoch`-th assignment, which follows `round` pushes of that worker.

    `DistKey` in `kvstore/distributed/key.py` has the other fields. Rank 0 alone decides `on_one_server`, `first` and
    `extrapolated`.
    """

    key: Key
    shape: Shape
    dtype: str
    epoch: Count
    sync: bool
    average: bool = False
    round: Count = 0
    staleness: Bound = -1
    on_stale: OnStale = OnStale.BLOCK
    on_one_server: bool = False
    first: Rank = 0
    extrapolated: bool = False
    row_sparse: bool = False


class AssignEntry(KeyEntry, frozen=True):
    """Overwrites a chunk of the key once `round` rounds are applied; the first assignment creates it.
    With a `digest` the frame is empty: the value is zeros, or came in a `Supply`."""

    chunk: Count = 0
    digest: str = ""


class DeclaredEntry(Entry, frozen=True):
    """Rank 0's view of a key, with the latest `round` that this server has seen of it, and `WriteState.earlier`."""

    definition: KeyEntry
    round: Count
    earlier: int | None = None


class Push(WorkerRequest, frozen=True, kw_only=True, tag="push"):
    """Encoded chunks, one frame each; answered by Ack on receipt, or once the others are nearly as far.

    Chunks that cannot be accepted are named by a Failed before the Ack.
    """

    entries: list[PushEntry]


class Pull(PatientRequest, frozen=True, kw_only=True, tag="pull"):
    """Asks for chunks; answered by one or more `Values`, or Failed. `timeout`: seconds the server may wait."""

    entries: list[ChunkEntry]


class Values(Tagged, frozen=True, kw_only=True, tag="values"):
    """Values of chunks, one frame per entry: raw little-endian, or as their entry says."""

    entries: list[ValueEntry]


class Assign(PatientRequest, frozen=True, kw_only=True, tag="assign"):
    """Values to set, one raw frame per entry; answered by Ack when applied."""

    entries: list[AssignEntry]


class Declare(PatientRequest, frozen=True, kw_only=True, tag="declare"):
    """Tells a server how this worker sees keys; answered by Declared or Failed. `life`: see `Start`.

    With `defines`, rank 0 says that it has assigned all their chunks, and is answered by Ack. Other declarations wait
    for that one, and are compared with it. With `enters`, a worker in the place of a lost one says that it pushes the
    rounds after `round`.
    """

    entries: list[KeyEntry]
    life: Count = 0
    defines: bool = False
    enters: bool = False


class Declared(Tagged, frozen=True, kw_only=True, tag="declared"):
    """The answer to `Declare`, with an entry for each of its keys."""

    sequence: Count
    entries: list[DeclaredEntry]


class SetOptimizer(PatientRequest, frozen=True, kw_only=True, tag="set_optimizer"):
    """The `turn`-th optimizer of this worker: rank 0's is installed, others' are compared. `spec`: JSON."""

    turn: Count
    spec: str
    key: Key | None = None  # a row-sparse key whose own optimizer this is; turns are counted for each key


class SetLearningRate(WorkerRequest, frozen=True, kw_only=True, tag="set_learning_rate"):
    """A new learning rate and per-key multipliers (None: unchanged)."""

    learning_rate: float | None = None
    multipliers: dict[str, float] | None = None
    key: Key | None = None  # as in `SetOptimizer`


class SetCompression(WorkerRequest, frozen=True, kw_only=True, tag="set_compression"):
    """The compression setting in force, as JSON, on which all ranks have agreed; payloads still say how they were
    encoded. Answered by Ack when the server is ready for them. `flush`: where pulls are raw from now on, what they have
    left out of sums joins the next one; else it is dropped."""

    params: str
    flush: bool = True


class ReadState(WorkerRequest, frozen=True, kw_only=True, tag="read_state"):
    """Asks for everything a server holds of one chunk; answered by State. `values`: value and master too.

    The server first completes rounds that lack only pushes of workers that are out, and waits up to `timeout` seconds
    for `round`.
    """

    key: Key
    chunk: Count
    values: bool = True
    round: Count = 0
    timeout: Seconds = 0.0


class WriteState(WorkerRequest, frozen=True, kw_only=True, tag="write_state"):
    """Sets everything a server holds of one chunk; frames as in State. `step` None: sets the value and nothing else.

    `earlier`: the rounds of the whole training less those that this job has counted; below 0 after going back.
    """

    key: Key
    chunk: Count
    step: Count | None
    names: list[str]
    dtypes: list[str]
    earlier: int | None = None


class AnnounceSnapshot(WorkerRequest, frozen=True, kw_only=True, tag="announce_snapshot"):
    """A snapshot follows `round` of this job. A server passes this on to the other workers, and answers by Ack."""

    round: Count


class TakeSnapshot(WorkerRequest, frozen=True, kw_only=True, tag="take_snapshot"):
    """Asks a server to write its part of a snapshot, which is called after `round`; answered by Ack when it is written.

    `keys`: those of which it holds chunks; `rounds`: how often this worker has pushed each of them.
    `with_model`: this worker writes one more part.
    """

    round: Count
    keys: list[Key]
    rounds: list[Count]
    user_state: dict[str, int | float | str]
    with_model: bool = False


class State(Tagged, frozen=True, kw_only=True, tag="state"):
    """Value, master and optimizer state of a chunk: one flat raw frame per name; `step`: updates so far, `round`: of
    a synchronous key, rounds so far."""

    sequence: Count
    key: Key
    chunk: Count
    step: Count
    names: list[str]
    dtypes: list[str]
    round: Count = 0
    optimizer: str | None = None  # a row-sparse key's own, as JSON


# --- answers and inspection ---------------------------------------------------------------------------------------


class Ack(Tagged, frozen=True, kw_only=True, tag="ack"):
    """Requests that were received (Push) or are done (all others)."""

    sequences: list[Count]


class Again(Tagged, frozen=True, kw_only=True, tag="again"):
    """A Push was too many rounds ahead to be kept when it came: now is the time to send it again."""

    sequence: Count


class Failed(Tagged, frozen=True, kw_only=True, tag="failed"):
    """A request failed. `sequence` None: the message could not be read far enough to know.

    `entries`: the chunks of a Push or Pull that failed, the others stand; empty: the whole request.
    """

    failure: Failure
    sequence: Count | None = None
    entries: list[ChunkEntry] = []


class AskStatus(Tagged, frozen=True, kw_only=True, tag="ask_status"):
    """Asks any process what it is doing; needs no job id. `keys`: list every key, not only totals."""

    sequence: Count
    keys: bool = False


class ProcessStatus(Entry, frozen=True):
    """What the scheduler knows of one process. `state`: joining, active, lost or left; of a gossip worker
    that is active, its phase. `report`: its latest."""

    role: Role
    rank: Rank
    state: str
    age: float
    endpoint: str
    host: str
    pid: Count
    report: Report | None = None


class Status(Tagged, frozen=True, kw_only=True, tag="status"):
    """The answer to AskStatus.

    `totals` has a server's numbers by name, and `per_key` has those of its `keys`, a column for each name.
    `staleness` counts asynchronous pushes by their age in updates. `user_state` is that of the last snapshot.
    """

    sequence: Count
    role: Role
    rank: Rank
    job: str
    num_workers: Count
    num_servers: Count
    processes: list[ProcessStatus] = []
    keys: list[Key] = []
    per_key: dict[str, list[Number]] = {}
    totals: dict[str, Number] = {}
    optimizer: str | None = None
    compression: str | None = None
    staleness: list[tuple[Count, Count]] = []
    user_state: dict[str, int | float | str] = {}
    gossip: GossipStatus | None = None


Message: TypeAlias = (
    Register | Waiting | Start | Beat | Roster | Probe | Leave | Exited | Attend | Orders | Barrier | Agree
    | Progress | Compared | Push | Pull | Values | Assign | Supply | Declare | Declared
    | SetOptimizer | SetLearningRate | SetCompression | ReadState | WriteState | AnnounceSnapshot | TakeSnapshot | State
    | ReadRows | WriteRows | Ack | Again | Failed | AskStatus | Status | GossipMessage
)  # fmt: skip

WITHOUT_JOB: tuple[type, ...] = (Register, AskStatus, Status, Failed, Waiting, Start)
"""Messages that are read whatever job id they carry: the job's id is not known yet, or is not needed."""
