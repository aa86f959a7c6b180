"""The statistics that a process sends with its heartbeats, for monitoring only.

The counters run from when the process joined, so the next report makes up for one that is lost.
"""

from __future__ import annotations

from kvstore.shared_types import Count, Entry
from kvstore.values.magnitude import LeftOut
from kvstore.values.tally import Tally
from kvstore.values.throughput import Throughput


class KeyGroup(Entry, frozen=True):
    """Keys whose names begin alike, as one worker pushed them. `codec`: of most of their bytes.

    `sent_share` is the fraction of their elements that were sent as nonzero. `unsent` is the norm of the residual
    divided by that of a gradient.
    """

    name: str
    codec: str
    elements: Count
    raw_bytes: Count
    sent_bytes: Count
    sent_share: float
    unsent: float


class Exchanges(Entry, frozen=True):
    """Completed pushpulls: their `seconds` in flight, and the `bytes` of their larger direction."""

    count: Count = 0
    seconds: float = 0.0
    bytes: Count = 0


class Report(Entry, frozen=True):
    """A worker's counters. A server fills in only `staleness`: pairs of an age in updates and a number of pushes.

    Of the `seconds` since it joined, the worker was blocked for `wait_seconds` and encoded for `encode_seconds`. A push
    was in flight for `push_seconds`, which may overlap both. `sent` has the pushed bytes by codec; `raw_bytes` and
    `raw_pulled_bytes` are what pushes and pulls would take uncompressed. `only_zeros`: its recent gradients were all
    zero. `logged`: by name, the mean of what the user logged since the previous report. Only the lowest live rank
    reports `groups`. `non_finite`: by name, how many logged values were NaN or infinite. `left_out`: the rounds of
    local steps in which it was faulty. `peak_bandwidth`: the most bytes per second that it has pushed through a
    launcher's gateway; 0 for other workers. `takes_fewer_steps`: it is a straggler under `balance`.
    `server_link_suffices`: a faster link at the servers would gain its local steps little. `samples`, `tally`,
    `has_finished`, `first_step` and `straggler_seconds`: see `Participation`. `is_remote`: its store is synchronous,
    and reaches a server over a network. `failed_checkpoints`: how many of the latest have failed, and the last cause.
    `throughput`, `overhead_seconds` and `shortfall`: see `Participation` too. `link_seconds`: what the pushes take at
    the link's best recent rate. `local_pulled_bytes`: the part of `pulled_bytes`, and of `raw_pulled_bytes`, that came
    uncompressed from servers on its own host, if it has remote ones too.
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
    exchanges: Exchanges = Exchanges()
    peak_bandwidth: float = 0.0
    takes_fewer_steps: bool = False
    server_link_suffices: bool = False
    samples: Count = 0
    first_step: Count | None = None
    straggler_seconds: float = 0.0
    is_remote: bool = False
    tally: Tally | None = None
    has_finished: bool = False
    failed_checkpoints: tuple[Count, str] = (0, "")
    throughput: Throughput | None = None
    overhead_seconds: float = 0.0
    shortfall: str = ""
    link_seconds: float = 0.0
    local_pulled_bytes: Count = 0

    @property
    def sent_bytes(self) -> int:
        """What its pushes took on the wire."""
        return sum(self.sent.values())
