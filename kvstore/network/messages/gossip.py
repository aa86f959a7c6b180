"""Messages of gossip jobs (SAPS-PSGD): workers exchange parts of their models in pairs that a coordinator chooses.

    worker ── Register ─▶ coordinator      repeated until all have registered; Waiting says who is missing
           ◀── Start ──                    the rank, the settings, and the worker to get the model from
    worker ── Fetch ──▶ source worker      for rank 0's initial values; a late joiner gets a current model
           ◀── Model ──
    worker ── Ready ──▶ coordinator        it has all its keys; rounds begin when all have the same ones
           ◀── Round ──                    this round's peer
    worker ◀─ Exchange ─▶ worker           the selected elements of both; each answers the other's with Exchanged
    worker ── Exchanging ──▶ coordinator   only if the exchange is slow: the round has to wait
    worker ── RoundEnd ──▶ coordinator     the outcome and the speed; the next Round follows when all have reported
    worker ── Finish ──▶ coordinator       its last round is done: whether it waits for the final model, or has one
           ◀── Gather ──                   its place in a tree of workers, along which models are summed
    worker ── Fetch ──▶ child worker       answered by Model, the sum of the models below
    worker ── Fetch ──▶ parent worker      answered by Model, the mean of all
           ◀── Agreed ──                   all waiting workers have the same final model; to resume, send Ready again

Workers answer each other at their listening addresses, which the coordinator distributes. They send heartbeats as
`Beat`, and close with `Leave`. A `Beat` is answered by a `Roster` of the workers that are gone, which is also sent at
once to any worker that may be waiting for one of them. Lost messages are recovered by repeating them:

- A Round that is unanswered after two heartbeats is sent again. A worker that has answered it repeats its RoundEnd. If
  the exchange has not begun, the new Round replaces the old one (it may no longer have a peer). Every Round is answered
  before the next one is sent.
- A Gather is repeated at each heartbeat, until the worker confirms it by a Finish with the same `attempt`.
- A Failed with a PeerLostError of role `scheduler` means that the coordinator does not know the sender (any more), or
  is shutting down. After a pause, the worker registers again with its job, rank and round. After `Start`, it repeats
  its last Ready or Finish.
- Exchange, Model and Load have payloads, which `Segment` carries and `Receipt` confirms. Only the message is repeated,
  along with any part of the payload that the receiver lacks. See `kvstore/gossip/transfers.py`.
- A worker that has not answered for a while gets a Probe, which it answers with Ack. Otherwise it is reported as
  Unreachable.
- A worker that has stopped training refuses exchanges, by an Exchanged with a failure, and answers a Round as idle.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from msgspec import Meta

from kvstore.shared_types import Count, Entry, Failure, Key, PatientRequest, Rank, Seconds, Shape, Tagged


class Peer(Entry, frozen=True):
    """Another worker's rank, and the address on which it listens."""

    rank: Rank
    endpoint: str


# --- worker <-> coordinator ---------------------------------------------------------------------------------------


class AskSource(Tagged, frozen=True, kw_only=True, tag="ask_source"):
    """A worker's request for another source of the model, because the worker `lost` does not deliver it.

    The coordinator answers with a `Start` that names the new source.
    """

    rank: Rank
    lost: Rank


class Unreachable(Tagged, frozen=True, kw_only=True, tag="unreachable"):
    """Reports that worker `rank` has had no answer from `peer` in `checks` consecutive checks.

    See `Outage` in `kvstore/gossip/peers.py`.
    """

    rank: Rank
    peer: Peer
    checks: Count


class Ready(Tagged, frozen=True, kw_only=True, tag="ready"):
    """Tells the coordinator that a worker's model is complete. It is repeated until the next `Round` arrives.

    Attributes:
        schema: A hash of the model's names, shapes and dtypes, and of the settings that select elements.
        size: The average number of bytes that a worker sends in an exchange.
    """

    rank: Rank
    schema: str
    size: Count = 0


class Round(Tagged, frozen=True, kw_only=True, tag="round"):
    """The coordinator's instructions to one worker for one round.

    Attributes:
        timeout: The seconds from now within which both workers must begin. The coordinator waits one heartbeat longer
            for `RoundEnd`.
        peer: The worker to exchange with, or None to idle.
        undo: The receiver must revert its last exchange, once. It completed that exchange, but its peer did not, or did
            not say so in time.
        probe: Another worker to which the receiver should measure the speed.
        speed: The bytes per second to `peer`, if that has been measured.
    """

    round: Count
    timeout: Seconds
    peer: Peer | None = None
    undo: bool = False
    probe: Peer | None = None
    speed: Annotated[float, Meta(gt=0)] | None = None


class Exchanging(Tagged, frozen=True, kw_only=True, tag="exchanging"):
    """Asks the coordinator to wait `timeout` more seconds for the sender and its peer, whose values are in flight."""

    rank: Rank
    round: Count
    timeout: Seconds


class Outcome(StrEnum):
    """The outcome of a round for one worker."""

    DONE = "done"
    IDLE = "idle"
    FAILED = "failed"


class Speed(Entry, frozen=True):
    """The measured speed to worker `rank`, in payload bytes per second. It is 0 if the worker was unreachable."""

    rank: Rank
    speed: Annotated[float, Meta(ge=0)]


class RoundEnd(Tagged, frozen=True, kw_only=True, tag="round_end"):
    """A worker's report to the coordinator of a round's outcome, and of the link speeds that it measured.

    `distance` is the mean squared difference of the exchanged elements, and `loss` is the training loss.
    """

    rank: Rank
    round: Count
    outcome: Outcome
    reason: str = ""
    speeds: list[Speed] = []
    distance: float | None = None
    loss: float | None = None


class Result(Entry, frozen=True, order=True):
    """Identifies a final model: the last round of the models in it, the attempt that made it, and its hash."""

    round: Count
    attempt: Count
    digest: str


class Finish(PatientRequest, frozen=True, kw_only=True, tag="finish"):
    """Tells the coordinator that this worker has stopped training, and waits `timeout` seconds for the final model.

    With a timeout of 0, it does not wait at all. The message is repeated until `Agreed` or `Failed` arrives, and also
    after the worker has registered again.

    Attributes:
        round: The round of the worker's model.
        schema: The hash from `Ready`.
        attempt: The attempt of the last `Gather` that the worker has received.
        result: The final model that the worker has, if any.
        nearest: The source that the worker chose for its first model, if it chose one.
    """

    round: Count
    schema: str
    loss: float | None = None
    attempt: Count = 0
    result: Result | None = None
    nearest: Rank | None = None


class Gather(Tagged, frozen=True, kw_only=True, tag="gather"):
    """Assigns a worker its place in the tree along which the final model is computed and distributed.

    Attributes:
        attempt: The number of the tree. If one of its workers is lost, a higher attempt replaces it.
        sums: If true, each worker asks its `children` for their sums, adds its own model, and passes the sum to its
            parent. The root divides by the number of models. If false, the root distributes an existing model.
        result: The final model that the root has and distributes. Without one, it distributes its own model.
        parent: The worker's parent, or None for the root.
        undo: The worker must revert its last exchange, as in `Round`.
    """

    attempt: Count
    round: Count
    sums: bool = False
    result: Result | None = None
    parent: Peer | None = None
    children: list[Peer] = []
    undo: bool = False


class Agreed(Tagged, frozen=True, kw_only=True, tag="agreed"):
    """The coordinator's answer to the `Finish` numbered `sequence`: all waiting workers have the final model.

    `result` identifies that model. It is None if the receiver does not wait.
    """

    sequence: Count
    result: Result | None = None


# --- worker <-> worker --------------------------------------------------------------------------------------------


class Fetch(Tagged, frozen=True, kw_only=True, tag="fetch"):
    """Asks another worker for its values. The answer is a `Model`, which is sent once that worker has them.

    Attributes:
        keys: The keys that are wanted. If empty, the whole model is.
        attempt: If set, asks for the final model instead, in the tree of the `Gather` with this attempt.
        sums: With `attempt`, asks a child for its sum.
        digests: The digests of the sender's own values of `keys`.
    """

    sequence: Count = 0
    rank: Rank
    keys: list[Key] = []
    attempt: Count = 0
    sums: bool = False
    digests: list[str] = []


class ModelEntry(Entry, frozen=True):
    """Describes one key of a `Model`. The payload is the flat values of all entries, concatenated."""

    key: Key
    shape: Shape
    dtype: str


class Bulk(Tagged, frozen=True, kw_only=True, omit_defaults=True):
    """The base of messages from worker `rank` with a payload of `size` bytes, in the frames or in later `Segment`s.

    `transfer` numbers the sender's payloads. A message with a `turn` is a repeat without payload, which asks whether
    the first `sent` bytes have arrived. It is answered by a `Receipt`.
    """

    rank: Rank
    transfer: Count = 0
    size: Count = 0
    sent: Count = 0
    turn: Count = 0


class Segment(Tagged, frozen=True, kw_only=True, tag="segment"):
    """A part of the payload numbered `transfer`. The frames hold its bytes from `offset` on."""

    transfer: Count
    offset: Count


class Receipt(Tagged, frozen=True, kw_only=True, tag="receipt"):
    """Confirms that the first `received` bytes of a payload have arrived.

    `lacks` is the `turn` of a repeat that has found a gap.
    """

    transfer: Count
    received: Count
    lacks: Count = 0


class Model(Bulk, frozen=True, kw_only=True, tag="model"):
    """The answer to a `Fetch`: the whole values of the keys in `entries`.

    Attributes:
        sequence, attempt: Those of the `Fetch` that this answers.
        round: The round after which the values were taken.
        models: If set, the values are float64 sums over this many models, and cover only the keys that are exchanged.
        same: The keys that the payload of a first model leaves out, because their digests match.
    """

    sequence: Count = 0
    attempt: Count = 0
    round: Count
    entries: list[ModelEntry]
    models: Count | None = None
    same: list[Key] = []


class Exchange(Bulk, frozen=True, kw_only=True, tag="exchange"):
    """A worker's selected elements of one round, as the payload for its peer. `schema` is the hash from `Ready`."""

    round: Count
    schema: str


class Exchanged(Tagged, frozen=True, kw_only=True, tag="exchanged"):
    """The answer to an `Exchange`. Without a `failure`, it has arrived whole and will be averaged."""

    rank: Rank
    round: Count
    failure: Failure | None = None


class Load(Bulk, frozen=True, kw_only=True, tag="load"):
    """A probe whose payload of zeros measures the speed of a link."""


# --- inspection ---------------------------------------------------------------------------------------------------


class GossipStatus(Entry, frozen=True):
    """The coordinator's view of a gossip job, for status queries.

    Attributes:
        speeds: The bytes per second between live workers, in the order of `ranks`, or -1 if unknown.
        threshold: Links faster than this are preferred.
        distance: The mean squared difference of the elements exchanged in the last round, which shows how far apart the
            models are.
        asymmetric_exchanges: The number of exchanges that only one side completed, and that were undone.
        partitioned: Whether some workers cannot reach each other, even indirectly.
    """

    round: Count
    pairs: list[tuple[Rank, Rank]]
    ranks: list[Rank]
    speeds: list[list[float]]
    threshold: float
    distance: float | None
    failed_exchanges: Count
    asymmetric_exchanges: Count
    partitioned: bool = False


type GossipMessage = (
    AskSource
    | Unreachable
    | Ready
    | Round
    | Exchanging
    | RoundEnd
    | Finish
    | Gather
    | Agreed
    | Fetch
    | Model
    | Exchange
    | Exchanged
    | Load
    | Segment
    | Receipt
)
