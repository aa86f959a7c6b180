"""The statistics that a process sends with its heartbeats, for monitoring only.

The counters are totals since the process joined, so a lost report does no harm.
"""

from __future__ import annotations

from kvstore.shared_types import Count, Entry
from kvstore.values.magnitude import LeftOut
from kvstore.values.tally import Tally
from kvstore.values.throughput import Throughput


class KeyGroup(Entry, frozen=True):
    """One worker's push statistics for a group of keys with a common name prefix.

    Attributes:
        codec: The codec of most of their bytes.
        raw_bytes: The uncompressed size of their pushes.
        sent_share: The fraction of their elements that were sent as nonzero.
        unsent: The norm of the residual divided by the norm of a gradient.
    """

    name: str
    codec: str
    elements: Count
    raw_bytes: Count
    sent_bytes: Count
    sent_share: float
    unsent: float


class Report(Entry, frozen=True):
    """The monitoring counters that a worker sends with a heartbeat. A server fills in only `staleness`.

    `samples`, `tally`, `has_finished`, `lacks_finish`, `first_step`, `straggler_seconds`, `throughput`,
    `overhead_seconds` and `shortfall` are copied from `Participation`, which describes them.

    Attributes:
        seconds: The time since the worker joined.
        wait_seconds: The part of that time for which it was blocked.
        encode_seconds: The part for which it encoded.
        push_seconds: The part for which a push was in flight. It may overlap the previous two.
        raw_bytes: The uncompressed size of its pushes.
        sent: The pushed bytes, by codec.
        raw_pulled_bytes: The uncompressed size of its pulls.
        only_zeros: Whether its recent gradients were all zero.
        logged: The mean of each value that the user has logged since the previous report, by name.
        groups: Statistics by group of keys. Only the lowest live rank reports them.
        staleness: Pairs of an age in updates and the number of pushes of that age.
        non_finite: The number of logged values that were NaN or infinite, by name.
        left_out: The rounds of local steps in which its push was faulty.
        takes_fewer_steps: Whether it is a straggler under `balance`.
        failed_checkpoints: How many of the latest checkpoints have failed, and the last cause.
        link_seconds: The time that its pushes take at the link's best recent rate.
    """

    seconds: float = 0.0
    round: Count = 0
    wait_seconds: float = 0.0
    encode_seconds: float = 0.0
    push_seconds: float = 0.0
    raw_bytes: Count = 0
    sent: dict[str, Count] = {}
    raw_pulled_bytes: Count = 0
    pulled_bytes: Count = 0
    only_zeros: bool = False
    logged: dict[str, float] = {}
    groups: list[KeyGroup] = []
    staleness: list[tuple[Count, Count]] = []
    non_finite: dict[str, Count] = {}
    left_out: LeftOut | None = None
    takes_fewer_steps: bool = False
    samples: Count = 0
    first_step: Count | None = None
    straggler_seconds: float = 0.0
    tally: Tally | None = None
    has_finished: bool = False
    lacks_finish: bool = False
    failed_checkpoints: tuple[Count, str] = (0, "")
    throughput: Throughput | None = None
    overhead_seconds: float = 0.0
    shortfall: str = ""
    link_seconds: float = 0.0

    @property
    def sent_bytes(self) -> int:
        """The total bytes that the worker's pushes took on the wire, over all codecs."""
        return sum(self.sent.values())
