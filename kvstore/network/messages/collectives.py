"""Messages of barriers and collectives."""

from __future__ import annotations

from kvstore.network.messages.broadcast import HeldEntry
from kvstore.shared_types import Count, PatientRequest, Rank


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
