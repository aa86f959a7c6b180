"""Messages between workers and servers: values, optimizer and codec settings, and checkpoints."""

from __future__ import annotations

from itertools import accumulate, repeat
from typing import Annotated, Literal

from msgspec import Meta

from kvstore.network.messages.participation import Position
from kvstore.network.messages.rows import RowQuery
from kvstore.shared_types import (
    Bound,
    Count,
    Entry,
    Failure,
    Frame,
    Key,
    Number,
    OnStale,
    PatientRequest,
    Rank,
    Seconds,
    Shape,
    Tagged,
    WorkerRequest,
)
from kvstore.values.magnitude import Magnitude
from kvstore.values.update_terms import UpdateTerms
from kvstore.values.work import Work


class PushBucket(Entry, frozen=True):
    """The `keys` whose payloads follow each other in one frame (`kvstore/distributed/plan.py`).

    The other lists have each key's round, the bytes of its payload and, with `2bit`, its threshold.
    """

    keys: list[Key]
    rounds: list[Count]
    sizes: list[Count]
    thresholds: list[float]


class PullBucket(Entry, frozen=True):
    """The `keys` whose uncompressed values are asked for in one frame, each with the fields of its `ChunkEntry`.

    The answer repeats only the `serial`, which distinguishes a worker's buckets.
    """

    serial: Count
    keys: list[Key] = []
    rounds: list[Count] = []
    epochs: list[Count] = []
    report_aborts_after: list[Count] = []

    def split(self) -> list[ChunkEntry]:
        """Return the entry of each key."""
        return list(map(ChunkEntry, self.keys, repeat(0), self.rounds, self.epochs, self.report_aborts_after))


class PushEntry(Entry, frozen=True):
    """One encoded chunk: the `round`-th push of this key by this worker. `meta`: numbers of the codec.
    `whole`: the payload is the whole key, pushed as its chunk 0, and stands for a push of every chunk.
    `failure`: why there is no payload: the round is aborted, unless an earlier message brought this push.
    `workers`: how many workers' gradients it sums (`kvstore/values/machine_sum`). With 0 there is no payload.
    `magnitude`: of the whole pseudo-gradient. If that is not finite, `failure` need not abort the round.
    `norms`: of a pseudo-gradient before compression, for each chunk that the push stands for.
    `work`: the steps that it holds.
    `terms`: for the store's optimizer.
    `pull_bits`: asks for a result with so many bits, in place of the codec's.
    `bucket`: the entry stands for the pushes of these keys, which share its codec and terms. `key` is the first."""

    key: Key
    chunk: Count
    round: Count
    codec: str
    meta: dict[str, Number | str] = {}
    whole: bool = False
    failure: Failure | None = None
    workers: Count = 1
    magnitude: Magnitude | None = None
    norms: tuple[float, ...] = ()
    work: Work | None = None
    terms: UpdateTerms | None = None
    pull_bits: Annotated[int, Meta(ge=2, le=4)] | None = None
    bucket: PushBucket | None = None

    def split(self, frame: Frame) -> list[tuple[PushEntry, Frame]]:
        """Return the entry and the frame of each key that this entry stands for."""
        if (bucket := self.bucket) is None:
            return [(self, frame)]
        metas: list[dict[str, Number | str]] = [{"threshold": threshold} for threshold in bucket.thresholds]
        columns = bucket.keys, bucket.rounds, metas or [{} for _ in bucket.keys], bucket.sizes, accumulate(bucket.sizes)
        return [
            (PushEntry(key, 0, number, self.codec, meta, terms=self.terms), memoryview(frame)[end - size : end])
            for key, number, meta, size, end in zip(*columns, strict=True)
        ]


class LosslessTerms(Entry, frozen=True):
    """The terms on which a worker takes a short, exact form of a chunk (`server/shard/lossless.py`).

    Attributes:
        arrays: how many arrays of the chunk's size it takes in a copy, the weights included.
        takes_pushes: whether it takes other workers' payloads.
        has_own_push: whether it still holds its own payload of the round that it asks for.
        price_of_decode: the bytes that its link carries in the time for which it decodes one payload or sum.
        price_of_answer: the same for the rest of its work on a short answer, such as the optimizer's update.
    """

    arrays: Count = 0
    takes_pushes: bool = True
    has_own_push: bool = False
    price_of_decode: Count = 0
    price_of_answer: Count = 0


class ChunkEntry(Entry, frozen=True):
    """A chunk at `round` pushes of the asking worker and `epoch` assignments. Used by `Pull` and echoed by `Values`.
    `report_aborts_after`: if a later round up to `round` was aborted, the answer is Failed.
    `held`: the version of the chunk that the worker has, 0 for none yet; -1: it keeps none, and takes raw values.
    `digest`: of bytes that the worker has, and need not be sent (`kvstore/values/digests`).
    `empty`: the worker only waits for the round, and the answer has no payload.
    `lossless`: unless it is None, the answer may have a `LosslessEntry`.
    `bucket`: the entry stands for the pulls of these keys. `key` is the first."""

    key: Key
    chunk: Count
    round: Count
    epoch: Count
    report_aborts_after: Count = 0
    held: Bound = -1
    digest: str = ""
    rows: RowQuery | None = None
    empty: bool = False
    lossless: LosslessTerms | None = None
    bucket: PullBucket | None = None


class MissedEntry(Entry, frozen=True):
    """An encoded difference of `size` bytes that a worker has missed."""

    codec: str
    meta: dict[str, Number | str]
    size: Count


class UpdateEntry(Entry, frozen=True):
    """An update that a worker repeats: the `rule` as JSON, and its `Rates`."""

    rule: str
    lr: float
    wd: float
    step: Count
    powers: tuple[float, ...]


class ForwardedEntry(Entry, frozen=True):
    """The pushes of one `round`, which a worker decodes and sums itself.

    With `whole`, each encodes the whole key, and only the answer for chunk 0 carries them. With `lacks_own`, the
    worker's own push is part of the sum, but not of the frame.
    """

    round: Count
    whole: bool = False
    lacks_own: bool = False


INCREMENTS = "increments"
"""In the `state` of a copy, the name of the running sum of a codec that accumulates."""


class LosslessEntry(Entry, frozen=True):
    """Says what the frame of a lossless pull holds. Its numbers have the dtype in which servers sum the key.

    | form | frame |
    |---|---|
    | copy | the master weights and then the arrays that `state` names. The worker keeps them for the next round |
    | levels | a table of `count` numbers, and a code for each element (`compression/levels.py`) |
    | sparse | `count` non-zero elements and their indices (`compression/sums.py`) |
    | pushes | the payloads that `forwarded` describes (`compression/sums.py`) |

    The last three give a sum. It is divided by `divisor` or multiplied by `factor`, and is then the value, or the
    gradient of an `update` of version `base`. The result must have the `checksum`.
    """

    form: Literal["copy", "levels", "sparse", "pushes"]
    count: Count = 0
    divisor: Count = 1
    factor: float = 1.0
    forwarded: ForwardedEntry | None = None
    update: UpdateEntry | None = None
    checksum: Count = 0
    state: tuple[str, ...] = ()


class ValueEntry(Entry, frozen=True):
    """A chunk's value as it was asked for, encoded like a pushed one. Its `version` changes whenever the value does.
    `left_out`: the worker's push of the round that it asked for was faulty, and did not count.
    `base`: the version to which the decoded payload is added; 0: it is the whole value.
    `missed`: differences to add before that payload, which follows them in the frame.
    `late`: the key's rounds do not wait for this worker any more.
    Without a payload if the worker holds that version, or if `digest` stands for it: the one asked with, or zeros.
    A bucket's `version` is the sum of its keys'. With 0 there is no payload, and each key gets an answer of its own."""

    asked: ChunkEntry
    version: Count
    codec: str = "none"
    meta: dict[str, Number | str] = {}
    base: Count = 0
    digest: str = ""
    missed: list[MissedEntry] = []
    late: bool = False
    left_out: bool = False
    lossless: LosslessEntry | None = None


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
    trainable: bool = True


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


class Pull(PatientRequest, frozen=True, kw_only=True, omit_defaults=True, tag="pull"):
    """Asks for chunks; answered by one or more `Values`, or Failed. `timeout`: seconds the server may wait."""

    entries: list[ChunkEntry]


class Push(WorkerRequest, frozen=True, kw_only=True, tag="push"):
    """Encoded chunks, one frame each; answered by Ack on receipt, or once the others are nearly as far.

    Chunks that cannot be accepted are named by a Failed before the Ack.
    A `pull` is handled next, as if it were the next message. Its frames follow those of the push.
    """

    entries: list[PushEntry]
    pull: Pull | None = None


class Values(Tagged, frozen=True, kw_only=True, tag="values"):
    """Values of chunks, one frame per entry: raw little-endian, or as their entry says.

    `sent_at` is the sender's clock as the message leaves, in seconds. With it, a worker can tell the time that the
    message spent on the link from the time that its pull waited for other workers.
    """

    entries: list[ValueEntry]
    sent_at: float = 0.0


class Overwritten(WorkerRequest, frozen=True, kw_only=True, tag="overwritten"):
    """This worker has called `set_value`. A server passes this on to the other workers, and answers by Ack."""


class Assign(PatientRequest, frozen=True, kw_only=True, tag="assign"):
    """Values to set, one raw frame per entry; answered by Ack when applied."""

    entries: list[AssignEntry]


class Declare(PatientRequest, frozen=True, kw_only=True, tag="declare"):
    """Says how this worker sees keys; answered by Declared or Failed. `incarnation`: see `Start`.

    With `defines`, rank 0 says that it has assigned all their chunks, and is answered by Ack. Other declarations wait
    for that one, and are compared with it. With `enters`, a worker that has joined, or was late, says that it pushes
    the rounds after `round`. With `withdraws`, it says that it pushes none until then. With `any_dtype`, the
    dtypes are not compared: the worker learns them from the answer.
    """

    entries: list[KeyEntry]
    incarnation: Count = 0
    defines: bool = False
    enters: bool = False
    withdraws: bool = False
    any_dtype: bool = False


class Declared(Tagged, frozen=True, kw_only=True, tag="declared"):
    """The answer to `Declare`, with an entry for each of its keys.

    `position`: the first that this server has not passed. `wait`: seconds within which the next round should complete.
    """

    sequence: Count
    entries: list[DeclaredEntry]
    position: Position | None = None
    wait: Seconds = 0.0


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
    for `round`. With `counts_only` it completes none, and sends no arrays. The answer's `round` is then, for an
    asynchronous key, the number of this worker's pushes.
    """

    key: Key
    chunk: Count
    values: bool = True
    round: Count = 0
    timeout: Seconds = 0.0
    counts_only: bool = False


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
    `in_reserve`: the server answers at once, and keeps the part in memory until `WriteSnapshot` or the next one.
    """

    round: Count
    keys: list[Key]
    rounds: list[Count]
    user_state: dict[str, int | float | str]
    with_model: bool = False
    in_reserve: bool = False


class WriteSnapshot(WorkerRequest, frozen=True, kw_only=True, tag="write_snapshot"):
    """This worker is told to stop, and wants the snapshot of `round` on disk; with None, one as soon as possible.

    A server passes this on to the other workers. It answers by Ack, if it has taken that snapshot once it is written.
    """

    round: Count | None


class WriteFinal(WorkerRequest, frozen=True, kw_only=True, tag="write_final"):
    """Store a part of the final model; see `kvstore.checkpoint.final`. Answered by Ack.

    | content | what the server does | name |
    |---|---|---|
    | values | writes the current values of `keys` | a checksum of those values |
    | block | keeps the frame as block `number` of a pack | the pack's name, read as hexadecimal |
    | pack | writes that pack, which has `number` blocks | the same |
    | manifest | writes the frame as the manifest | the checksum of the values that it uses |
    | problem | adds the frame's text to the latest manifest | none |
    """

    content: Literal["values", "block", "pack", "manifest", "problem"]
    round: Count = 0
    name: Count = 0
    number: Count = 0
    keys: list[Key] = []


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
