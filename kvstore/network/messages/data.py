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
    """The layout of a frame in which the payloads of several small keys are concatenated.

    `kvstore/distributed/plan.py` forms these buckets. The other lists have, for each of `keys`, its round, the bytes of
    its payload and, with `2bit`, its threshold.
    """

    keys: list[Key]
    rounds: list[Count]
    sizes: list[Count]
    thresholds: list[float]


class PullBucket(Entry, frozen=True):
    """A request for the uncompressed values of several small keys in one frame.

    The lists have, for each of `keys`, the fields of its `ChunkEntry`. The answer repeats only the `serial`, which
    distinguishes a worker's buckets.
    """

    serial: Count
    keys: list[Key] = []
    rounds: list[Count] = []
    epochs: list[Count] = []
    report_aborts_after: list[Count] = []

    def split(self) -> list[ChunkEntry]:
        """Return a separate `ChunkEntry` for chunk 0 of each key in the bucket."""
        return list(map(ChunkEntry, self.keys, repeat(0), self.rounds, self.epochs, self.report_aborts_after))


class PushEntry(Entry, frozen=True):
    """The header of one encoded chunk in a `Push`: this worker's `round`-th push of the key.

    Attributes:
        codec: The wire name of the codec that decodes the payload.
        meta: The payload's meta.
        whole: Whether the payload is the whole key. It is pushed as chunk 0, and counts as a push of every chunk.
        failure: The reason why there is no payload. The round is aborted, unless an earlier message brought this push.
        workers: The number of workers whose gradients the payload sums (`kvstore/values/machine_sum`). With 0 there is
            no payload.
        magnitude: The magnitude of the whole pseudo-gradient. If it is not finite, `failure` need not abort the round.
        norms: The norms of a pseudo-gradient before compression, for each chunk that the push covers.
        work: The local steps that the push holds.
        terms: Adjustments of the store's optimizer for this update.
        pull_bits: The bits per element that the result should have, in place of the pull codec's.
        bucket: If set, the entry covers the pushes of these keys, which share its codec and terms. `key` is the first.
        follows_discard: Whether the script discarded the previous round's result, whose pull residual is then dropped.
    """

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
    follows_discard: bool = False

    def split(self, frame: Frame) -> list[tuple[PushEntry, Frame]]:
        """Return an (entry, frame) pair for each key of a bucket, with views of `frame`.

        Each new entry is for chunk 0, with the key's own round and threshold, and this entry's `codec` and `terms`. Its
        other fields have their defaults. An entry without a bucket gives the single pair of itself and `frame`.
        """
        if (bucket := self.bucket) is None:
            return [(self, frame)]

        # Only `2bit` has thresholds. The running sum of the sizes is the offset at which each key's payload ends.
        metas: list[dict[str, Number | str]] = [{"threshold": threshold} for threshold in bucket.thresholds]
        key_metas = metas or [{} for _ in bucket.keys]
        columns = bucket.keys, bucket.rounds, key_metas, bucket.sizes, accumulate(bucket.sizes)
        return [
            (PushEntry(key, 0, key_round, self.codec, meta, terms=self.terms), memoryview(frame)[end - size : end])
            for key, key_round, meta, size, end in zip(*columns, strict=True)
        ]


class LosslessTerms(Entry, frozen=True):
    """The conditions under which a worker accepts a short, exact form of a pulled chunk.

    `server/shard/lossless.py` chooses the form.

    Attributes:
        arrays: The number of arrays of the chunk's size that the worker accepts in a copy, including the weights.
        takes_pushes: Whether it accepts other workers' payloads.
        has_own_push: Whether it still holds its own payload of the round that it asks for.
        price_of_decode: The bytes that its link carries in the time that it needs to decode one payload or sum.
        price_of_answer: The same measure for the rest of its work on a short answer, such as the optimizer's update.
    """

    arrays: Count = 0
    takes_pushes: bool = True
    has_own_push: bool = False
    price_of_decode: Count = 0
    price_of_answer: Count = 0


class ChunkEntry(Entry, frozen=True):
    """A request in a `Pull` for one chunk, which the answer in `Values` echoes.

    Attributes:
        round: The number of the worker's pushes that the value must include.
        epoch: The number of assignments that the value must include.
        report_aborts_after: If a round after this one and up to `round` was aborted, the answer is Failed.
        held: The version of the chunk that the worker has, or 0 for none yet. With -1 it keeps no copy, and takes
            uncompressed values.
        digest: The digest of bytes that the worker has, which need not be sent (`kvstore/values/digests`).
        rows: The requested rows of a row-sparse key.
        empty: Whether the worker only waits for the round, so that the answer has no payload.
        lossless: Unless it is None, the answer may have a `LosslessEntry`.
        bucket: If set, the entry covers the pulls of these keys. `key` is the first.
    """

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
    """The header of an encoded difference, of `size` bytes, from a round whose result a worker has missed."""

    codec: str
    meta: dict[str, Number | str]
    size: Count


class UpdateEntry(Entry, frozen=True):
    """An optimizer update that a worker repeats in a lossless pull: the `rule` as JSON, and its `Rates`."""

    rule: str
    lr: float
    wd: float
    step: Count
    powers: tuple[float, ...]


class ForwardedEntry(Entry, frozen=True):
    """The description of one `round`'s pushes, which a server forwards for a worker to decode and sum itself.

    With `whole`, each encodes the whole key, and only the answer for chunk 0 carries them. With `lacks_own`, the
    worker's own push is part of the sum, but not of the frame.
    """

    round: Count
    whole: bool = False
    lacks_own: bool = False


INCREMENTS = "increments"
"""In the `state` of a copy, the name of the running sum of a codec that accumulates."""


class LosslessEntry(Entry, frozen=True):
    """The header of a lossless pull's answer, which says what its frame holds.

    The frame's numbers have the dtype in which servers sum the key.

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
    """The header of one chunk's value in `Values`. The payload is encoded like a pushed one.

    There is no payload if the worker already holds that version, or if `digest` replaces it.

    Attributes:
        asked: The request that this entry answers.
        version: A number that changes whenever the value does. For a bucket, it is the sum of its keys' versions. A
            bucket with 0 has no payload, and each of its keys gets an answer of its own.
        base: The version to which the decoded payload is added, or 0 if the payload is the whole value.
        digest: The digest of the value if it is not sent: the digest in the request, or that of zeros.
        missed: Differences to add before the payload, which follows them in the frame.
        late: Whether the key's rounds have stopped waiting for this worker.
        left_out: Whether the worker's push of the requested round was faulty, and did not count.
        lossless: The description of the frame, if it holds a lossless form.
    """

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
    """The definition of a key as one worker sees it at its `epoch`-th assignment, after `round` of its pushes.

    `DistKey` in `kvstore/distributed/key.py` documents the other fields. Rank 0 alone decides `on_one_server`, `first`
    and `extrapolated`.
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
    """An entry of `Assign`, which overwrites one chunk of a key once `round` rounds are applied.

    The first assignment creates the chunk. With a `digest` the frame is empty: the value is zeros, or came in a
    `Supply`.
    """

    chunk: Count = 0
    digest: str = ""


class DeclaredEntry(Entry, frozen=True):
    """An entry of `Declared`: rank 0's definition of a key, and the latest `round` of it that this server has seen.

    `earlier` is the offset of the key's round numbers that `WriteState` has set.
    """

    definition: KeyEntry
    round: Count
    earlier: int | None = None


class Pull(PatientRequest, frozen=True, kw_only=True, omit_defaults=True, tag="pull"):
    """A worker's request for the values of chunks, which is answered by one or more `Values`, or by Failed.

    `timeout` is the number of seconds that the server may wait.
    """

    entries: list[ChunkEntry]


class Push(WorkerRequest, frozen=True, kw_only=True, tag="push"):
    """A message with a worker's encoded chunks, one frame each.

    The server answers with Ack on receipt, or once the other workers are nearly as far. A Failed before the Ack names
    the chunks that cannot be accepted. An enclosed `pull` is handled as if it were the next message, and its frames
    follow those of the push.
    """

    entries: list[PushEntry]
    pull: Pull | None = None


class Values(Tagged, frozen=True, kw_only=True, omit_defaults=True, tag="values"):
    """A server's answer to `Pull`, with one frame per entry: uncompressed little-endian, or as the entry says.

    `sent_at` is the sender's clock as the message leaves, in seconds. With it, a worker can distinguish the time that
    the message spent on the link from the time that its pull waited for other workers.

    `checkpoints` repeats the rounds of the last few `AnnounceSnapshot`s, since a forwarded one is lost if the
    connection breaks.
    """

    entries: list[ValueEntry]
    sent_at: float = 0.0
    checkpoints: tuple[Count, ...] = ()


class Overwritten(WorkerRequest, frozen=True, kw_only=True, tag="overwritten"):
    """A worker's notice that it has called `set_value`. A server forwards it to the others, and answers with Ack."""


class Assign(PatientRequest, frozen=True, kw_only=True, tag="assign"):
    """A request to set the values of chunks, with one uncompressed frame per entry. Ack follows once it is applied."""

    entries: list[AssignEntry]


class Declare(PatientRequest, frozen=True, kw_only=True, tag="declare"):
    """A worker's declaration of its view of some keys, which is answered by Declared or Failed.

    Attributes:
        incarnation: The worker's incarnation, from `Start`.
        defines: Rank 0 says that it has assigned all chunks of the keys, and is answered by Ack. Other declarations
            wait for that one, and are compared with it.
        enters: A worker that has joined, or was late, says that it pushes the rounds after each entry's `round`.
        withdraws: The worker says that it pushes no rounds until then.
        any_dtype: The dtypes are not compared, and the worker learns them from the answer.
    """

    entries: list[KeyEntry]
    incarnation: Count = 0
    defines: bool = False
    enters: bool = False
    withdraws: bool = False
    any_dtype: bool = False


class Declared(Tagged, frozen=True, kw_only=True, tag="declared"):
    """A server's answer to `Declare`, with an entry for each of its keys.

    Attributes:
        position: The first position in the training that this server has not passed.
        wait: The seconds within which the next round should complete.
    """

    sequence: Count
    entries: list[DeclaredEntry]
    position: Position | None = None
    wait: Seconds = 0.0


class SetOptimizer(PatientRequest, frozen=True, kw_only=True, tag="set_optimizer"):
    """A worker's `turn`-th call of `set_optimizer`, with the optimizer as JSON in `spec`.

    The server installs rank 0's optimizer, and compares the other ranks' with it. A `key` names a row-sparse key that
    gets this optimizer as its own; turns are counted for each key.
    """

    turn: Count
    spec: str
    key: Key | None = None


class SetLearningRate(WorkerRequest, frozen=True, kw_only=True, tag="set_learning_rate"):
    """A request to change the optimizer's learning rate and per-key multipliers. None leaves either unchanged.

    With a `key`, it changes the own optimizer of that row-sparse key.
    """

    learning_rate: float | None = None
    multipliers: dict[str, float] | None = None
    key: Key | None = None


class SetCompression(WorkerRequest, frozen=True, kw_only=True, tag="set_compression"):
    """A message that gives a server the compression setting on which all ranks have agreed, as JSON in `params`.

    Payloads still say how they were encoded. The server answers with Ack when it is ready for them. Where pulls become
    uncompressed, `flush` adds the compression error of earlier pulled sums to the next sum; otherwise it is dropped.
    """

    params: str
    flush: bool = True


class ReadState(WorkerRequest, frozen=True, kw_only=True, tag="read_state"):
    """A request for everything that a server holds of one chunk, which is answered by State.

    The value and its master copy are included only with `values`. The server first completes rounds that lack only
    pushes of workers that are out of the job, and waits up to `timeout` seconds for `round`. With `counts_only` it
    completes no rounds, and sends no arrays. The answer's `round` is then, for an asynchronous key, the number of this
    worker's pushes.
    """

    key: Key
    chunk: Count
    values: bool = True
    round: Count = 0
    timeout: Seconds = 0.0
    counts_only: bool = False


class WriteState(WorkerRequest, frozen=True, kw_only=True, tag="write_state"):
    """A request to replace everything that a server holds of one chunk, with one flat uncompressed frame per name.

    Attributes:
        step: The number of updates so far. With None, only the value is set.
        earlier: The rounds of the whole training minus those that this job has counted. It is negative after going back
            to an older checkpoint.
    """

    key: Key
    chunk: Count
    step: Count | None
    names: list[str]
    dtypes: list[str]
    earlier: int | None = None


class AnnounceSnapshot(WorkerRequest, frozen=True, kw_only=True, tag="announce_snapshot"):
    """A worker's notice that a periodic checkpoint will follow this job's `round`.

    A server forwards it to the other workers, and answers with Ack.
    """

    round: Count


class TakeSnapshot(WorkerRequest, frozen=True, kw_only=True, tag="take_snapshot"):
    """A request that a server write its part of the periodic checkpoint of `round`. Ack follows once it is written.

    The frames map each key of which the server holds chunks to how often this worker has pushed it (`wire.to_frames`).

    Attributes:
        with_model: Whether this worker writes one more part.
        in_reserve: If set, the server answers at once, and keeps the part in memory until `WriteSnapshot` or the next
            periodic checkpoint.
    """

    round: Count
    user_state: dict[str, int | float | str]
    with_model: bool = False
    in_reserve: bool = False


class WriteSnapshot(WorkerRequest, frozen=True, kw_only=True, tag="write_snapshot"):
    """A request to write the periodic checkpoint of `round` to disk, from a worker that was told to stop.

    With None, it asks for a checkpoint as soon as possible. A server forwards it to the other workers, and answers with
    Ack. If the server has taken that checkpoint, it answers once that is written.
    """

    round: Count | None


class WriteFinal(WorkerRequest, frozen=True, kw_only=True, tag="write_final"):
    """A request to store a part of the final model (`kvstore.checkpoint.final`), which is answered by Ack.

    | content | what the server does | name |
    |---|---|---|
    | values | writes the current values of the keys that the frames list | a checksum of those values |
    | block | keeps the frame as block `number` of a pack | the pack's name, read as hexadecimal |
    | pack | writes that pack, which has `number` blocks | the same |
    | manifest | writes the frame as the manifest | the checksum of the values that it uses |
    | problem | adds the frame's text to the latest manifest | none |
    | layout | writes the frame as the model's layout, and marks the latest manifest as outdated | none |
    """

    content: Literal["values", "block", "pack", "manifest", "problem", "layout"]
    round: Count = 0
    name: Count = 0
    number: Count = 0


class State(Tagged, frozen=True, kw_only=True, tag="state"):
    """A server's answer to `ReadState`: a chunk's value, master copy and optimizer state.

    There is one flat uncompressed frame for each of `names`.

    Attributes:
        step: The number of updates so far.
        round: For a synchronous key, the number of rounds so far.
        optimizer: A row-sparse key's own optimizer, as JSON.
    """

    sequence: Count
    key: Key
    chunk: Count
    step: Count
    names: list[str]
    dtypes: list[str]
    round: Count = 0
    optimizer: str | None = None
