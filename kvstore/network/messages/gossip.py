"""Messages of gossip jobs (SAPS-PSGD): workers exchange parts of their models in pairs that a coordinator chooses.

    worker ── Register ─▶ coordinator      until everybody is there; Waiting tells for whom it waits
           ◀── Start ──                    rank, settings, whom to get the model from
    worker ── Fetch ──▶ source worker      for rank 0's initial values; a late joiner gets a current model
           ◀── Model ──
    worker ── Ready ──▶ coordinator        it has all its keys; rounds begin when all have the same ones
           ◀── Round ──                    this round's peer
    worker ◀─ Exchange ─▶ worker           the selected elements of both; each answers the other's with Exchanged
    worker ── Exchanging ──▶ coordinator   only if that is slow: the round has to wait
    worker ── RoundEnd ──▶ coordinator     how it went, and how fast; the next Round follows when all have reported
    worker ── Finish ──▶ coordinator       the last round is done: who waits for the final model, who has one
           ◀── Gather ──                   its place in a tree of workers, along which models are summed
    worker ── Fetch ──▶ child worker       answered by Model, the sum of the models below
    worker ── Fetch ──▶ parent worker      answered by Model, the mean of all
           ◀── Agreed ──                   all who wait have the same final model; to train on, send Ready again

Workers answer each other at the address that they listen on, which the coordinator tells. They send heartbeats by
`Beat`, answered by a `Roster` of those that are out (also sent at once to those who may wait for one of them), and
close with `Leave`. What is lost on the way is made up for by repeats:

- A Round that is unanswered after two heartbeats is sent again. A worker that has answered it repeats its RoundEnd.
  If the exchange has not begun, the new Round replaces the old one (it may have no peer any more). Every Round is
  answered before the next one comes.
- A Gather is repeated at each heartbeat until the worker confirms it by a Finish with the same `attempt`.
- A Failed with PeerLostError of role `scheduler` says that the coordinator does not know the sender (any more), or
  is shutting down. After a pause the worker registers again with its job, rank and round. After `Start` it repeats its
  last Ready or Finish.
- Exchange, Model and Load have payloads, which `Segment` and `Receipt` carry. Only the message is repeated, and of the
  payload only what the receiver lacks; see `kvstore/gossip/transfers.py`.
- A worker that has not answered for a while gets a Probe, which it answers with Ack. Else it is reported Unreachable.
- A worker that trains no more refuses exchanges, with Exchanged and a failure, and answers a Round as idle.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, TypeAlias

from msgspec import Meta

from kvstore.shared_types import Count, Entry, Failure, Key, PatientRequest, Rank, Seconds, Shape, Tagged


class Peer(Entry, frozen=True):
    """Another worker and where it listens."""

    rank: Rank
    endpoint: str


# --- worker <-> coordinator ---------------------------------------------------------------------------------------


class AskSource(Tagged, frozen=True, kw_only=True, tag="ask_source"):
    """The worker named `lost` does not hand over its model; answered by a `Start` with another source."""

    rank: Rank
    lost: Rank


class Unreachable(Tagged, frozen=True, kw_only=True, tag="unreachable"):
    """Worker `rank` has had no answer from `peer` at `checks` checks in a row; see `kvstore/gossip/outage.py`."""

    rank: Rank
    peer: Peer
    checks: Count


class Ready(Tagged, frozen=True, kw_only=True, tag="ready"):
    """The model is complete: `schema` is a hash of its names, shapes, dtypes and of what selects elements.

    `size`: the bytes that a worker sends in an exchange, on average. Repeated until the next Round.
    """

    rank: Rank
    schema: str
    size: Count = 0


class Round(Tagged, frozen=True, kw_only=True, tag="round"):
    """The receiver's part of a round: `peer` to exchange with, None to idle.

    `timeout`: seconds from now within which both must begin; the coordinator waits a beat longer for RoundEnd. `undo`:
    the receiver completed its last exchange, but its peer did not, or did not say so in time: take back what it
    changed, once. `probe`: measure the speed to this worker too. `speed`: bytes per second to `peer`, if measured.
    """

    round: Count
    timeout: Seconds
    peer: Peer | None = None
    undo: bool = False
    probe: Peer | None = None
    speed: Annotated[float, Meta(gt=0)] | None = None


class Exchanging(Tagged, frozen=True, kw_only=True, tag="exchanging"):
    """Values of the sender's exchange are in flight: wait `timeout` seconds from now for it and its peer."""

    rank: Rank
    round: Count
    timeout: Seconds


class Outcome(StrEnum):
    """How a round went for one worker."""

    DONE = "done"
    IDLE = "idle"
    FAILED = "failed"


class Speed(Entry, frozen=True):
    """Payload bytes per second that reached a worker, 0 if it could not be reached."""

    rank: Rank
    speed: Annotated[float, Meta(ge=0)]


class RoundEnd(Tagged, frozen=True, kw_only=True, tag="round_end"):
    """How a round went. `distance`: mean square difference of the exchanged elements. `loss`: the training loss."""

    rank: Rank
    round: Count
    outcome: Outcome
    reason: str = ""
    speeds: list[Speed] = []
    distance: float | None = None
    loss: float | None = None


class Result(Entry, frozen=True, order=True):
    """A final model: the last round of the models in it, the attempt that made it, and a hash of its values."""

    round: Count
    attempt: Count
    digest: str


class Finish(PatientRequest, frozen=True, kw_only=True, tag="finish"):
    """This worker trains no more. It waits `timeout` seconds for the final model, 0: not at all.

    Repeated until `Agreed` or Failed comes, and also after the worker has registered again. `schema`: as in Ready.
    `round`: of its model. `attempt`: of the last Gather that it got. `result`: the final model that it has.
    `nearest`: the source that it chose for its first model, if it chose one.
    """

    round: Count
    schema: str
    loss: float | None = None
    attempt: Count = 0
    result: Result | None = None
    nearest: Rank | None = None


class Gather(Tagged, frozen=True, kw_only=True, tag="gather"):
    """The receiver's place in the `attempt`-th tree, down which a final model comes. No parent: it is the root.

    `sums`: each asks its `children` for their sums, adds its own model, and hands the sum to the parent; the root
    divides by the number of models. Otherwise the root hands down the final model that it has, `result`, or its own
    model. If a worker of the tree is lost, a higher `attempt` replaces this one. `undo`: as in Round.
    """

    attempt: Count
    round: Count
    sums: bool = False
    result: Result | None = None
    parent: Peer | None = None
    children: list[Peer] = []
    undo: bool = False


class Agreed(Tagged, frozen=True, kw_only=True, tag="agreed"):
    """Answer to the Finish `sequence`: all who wait have this final model; None if the receiver does not wait."""

    sequence: Count
    result: Result | None = None


# --- worker <-> worker --------------------------------------------------------------------------------------------


class Fetch(Tagged, frozen=True, kw_only=True, tag="fetch"):
    """Asks another worker for its values of `keys`, of the whole model if there are none; answered by `Model` once it
    has them.

    `attempt`: asks for the final model instead, or with `sums` for the sum of a child, in the tree of that Gather.
    `digests`: of the sender's own `keys`.
    """

    sequence: Count = 0
    rank: Rank
    keys: list[Key] = []
    attempt: Count = 0
    sums: bool = False
    digests: list[str] = []


class ModelEntry(Entry, frozen=True):
    """One key. The flat values of all entries, one after the other, are the payload."""

    key: Key
    shape: Shape
    dtype: str


class Bulk(Tagged, frozen=True, kw_only=True, omit_defaults=True):
    """A message of worker `rank` with a payload of `size` bytes, which is in the frames or follows in `Segment`s.

    `transfer` numbers the sender's payloads. With a `turn`, this is a repeat without payload, which asks whether the
    first `sent` bytes have arrived; answered by `Receipt`.
    """

    rank: Rank
    transfer: Count = 0
    size: Count = 0
    sent: Count = 0
    turn: Count = 0


class Segment(Tagged, frozen=True, kw_only=True, tag="segment"):
    """The frames hold the bytes of a payload from `offset` on."""

    transfer: Count
    offset: Count


class Receipt(Tagged, frozen=True, kw_only=True, tag="receipt"):
    """The first `received` bytes of a payload have arrived. `lacks`: the `turn` of a repeat that found a gap."""

    transfer: Count
    received: Count
    lacks: Count = 0


class Model(Bulk, frozen=True, kw_only=True, tag="model"):
    """Whole values. `round`: after which round; `sequence`, `attempt`: of the Fetch that it answers.

    If `models` is set, the values are float64 sums over that many models, and only of the keys that are exchanged.
    The payload of a first model leaves out the keys whose digests are the `same`.
    """

    sequence: Count = 0
    attempt: Count = 0
    round: Count
    entries: list[ModelEntry]
    models: Count | None = None
    same: list[Key] = []


class Exchange(Bulk, frozen=True, kw_only=True, tag="exchange"):
    """The payload is the sender's selected elements of this round; `schema`: as in Ready."""

    round: Count
    schema: str


class Exchanged(Tagged, frozen=True, kw_only=True, tag="exchanged"):
    """Answer to an Exchange: it is whole and will be averaged (no `failure`), or why it was refused."""

    rank: Rank
    round: Count
    failure: Failure | None = None


class Load(Bulk, frozen=True, kw_only=True, tag="load"):
    """A probe: its payload of zeros measures the speed of a link."""


# --- inspection ---------------------------------------------------------------------------------------------------


class GossipStatus(Entry, frozen=True):
    """What the coordinator knows. `speeds`: bytes/s between live workers, in the order of `ranks`; -1: unknown.

    `distance`: mean square difference of exchanged elements in the last round, which tells how far models are apart.
    Links faster than `threshold` are preferred. `asymmetric_exchanges` were completed by one side only, and undone.
    `partitioned`: some workers cannot reach each other, even indirectly.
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


GossipMessage: TypeAlias = (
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
