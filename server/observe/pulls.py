"""Suggests `"pull": "auto"` once, if a job waits for pulls that are much larger than its compressed pushes.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.network.report import Report

MIN_PERIOD_ROUNDS = 2
"""The minimum number of rounds in a period over which reports are compared."""
MIN_PERIOD_SECONDS = 1.0
"""The minimum length of such a period in seconds."""
PERIODS = 3
"""The number of consecutive periods that must show large pulls, since the first lossless pulls are uncompressed."""
MIN_WAITING_SHARE = 0.4
"""The minimum fraction of its time that every worker waits after its pushes have arrived. A straggler would not."""
MIN_PULL_BYTES = 256 << 10
"""The minimum bytes of a round's pulls. Smaller ones wait for round trips, which compression does not shorten."""

LOSSY_PULL_SIZE = 2.2 / 32
"""The size of a pull with `"pull": "auto"`, as a fraction of float32 values."""
MIN_PULL_SIZE = 0.2
"""Smaller pulls may be lossy already: they are above `LOSSY_PULL_SIZE` with half precision or many short vectors."""
MAX_PUSH_SIZE = 0.6
"""A job with larger pushes, as a fraction of their uncompressed size, has not chosen to compress its gradients."""
MIN_GAIN = 2.0
"""Lossy pulls must divide a round's bytes by this factor. They cannot if two workers pull each other's payloads."""


class PullNote:
    """Watches the workers' reports period by period, and suggests compressed pulls at most once."""

    def __init__(self) -> None:
        self._since: Mapping[int, Report] = {}  # The reports at the start of the current period.
        self._periods = 0  # The number of consecutive periods with large pulls.

    def take(self, reports: Mapping[int, Report]) -> str | None:
        """Process the live workers' latest reports, and return the suggestion if it has just become due, or else None.

        It is due after `PERIODS` consecutive periods in which all workers waited long, and some would gain from lossy
        pulls. A change of the workers restarts the count.
        """
        # The suggestion is made only once.
        if self._periods >= PERIODS:
            return None
        if reports.keys() != self._since.keys():
            self._since = reports
            self._periods = 0
        pairs = [(self._since[rank], last) for rank, last in reports.items()]
        if not pairs or not all(_spans_period(*pair) for pair in pairs):
            return None

        # A period has ended. It counts if some worker would gain from lossy pulls, and all have waited long.
        self._since = reports
        would_gain = [pair for pair in pairs if _gains_from_lossy_pulls(*pair)]
        waiting_share = min(_waiting_share(*pair) for pair in pairs)
        self._periods = self._periods + 1 if would_gain and waiting_share >= MIN_WAITING_SHARE else 0
        return _describe(*would_gain[0], waiting_share) if self._periods == PERIODS else None


def _spans_period(first: Report, last: Report) -> bool:
    """Return whether two reports of a worker are at least `MIN_PERIOD_ROUNDS` rounds and `MIN_PERIOD_SECONDS` apart."""
    return last.round - first.round >= MIN_PERIOD_ROUNDS and last.seconds - first.seconds >= MIN_PERIOD_SECONDS


def _remote_pulls(first: Report, last: Report) -> tuple[int, int]:
    """Return the bytes that a worker pulled from other hosts between two reports, and their uncompressed size."""
    local = last.local_pulled_bytes - first.local_pulled_bytes
    return last.pulled_bytes - first.pulled_bytes - local, last.raw_pulled_bytes - first.raw_pulled_bytes - local


def _gains_from_lossy_pulls(first: Report, last: Report) -> bool:
    """Return whether `"pull": "auto"` would have saved most of a worker's traffic between two reports.

    The worker must be remote, with compressed pushes and large pulls. Lossy pulls must then divide the size of push
    plus pull by at least `MIN_GAIN`.
    """
    pulled, raw_pulled = _remote_pulls(first, last)
    sent = last.sent_bytes - first.sent_bytes
    raw_sent = last.raw_bytes - first.raw_bytes

    # Only a remote worker with compressed pushes and large pulls can gain.
    if not last.is_remote or not 0 < sent < MAX_PUSH_SIZE * raw_sent:
        return False
    if raw_pulled <= 0 or pulled < max(MIN_PULL_SIZE * raw_pulled, MIN_PULL_BYTES * (last.round - first.round)):
        return False

    # Sizes are fractions of the uncompressed size. Keys that are exempt from compression would be pulled as they are.
    exempt = (last.sent.get("none", 0) - first.sent.get("none", 0)) / raw_sent
    lossy_pull_size = exempt + (1 - exempt) * LOSSY_PULL_SIZE
    push_size = sent / raw_sent
    return push_size + pulled / raw_pulled >= MIN_GAIN * (push_size + lossy_pull_size)


def _waiting_share(first: Report, last: Report) -> float:
    """Return the fraction of the time between two reports that a worker waited beyond its own pushes."""
    waited = (last.wait_seconds - first.wait_seconds) - (last.push_seconds - first.push_seconds)
    return min(waited / (last.seconds - first.seconds), 1.0)


def _describe(first: Report, last: Report, waiting_share: float) -> str:
    """Return the suggestion's text, with one worker's push and pull sizes between two reports.

    The accuracies that it quotes are from `scripts/reproduce qsgd`.
    """
    pulled, raw_pulled = _remote_pulls(first, last)
    push_size = (last.sent_bytes - first.sent_bytes) / (last.raw_bytes - first.raw_bytes)
    return (
        f"pulls set this job's speed: a worker's pushes take {100 * push_size:.2g} % of their uncompressed size, but "
        f"its pulls over the network take {100 * pulled / raw_pulled:.0f} % "
        f"({pulled / (last.round - first.round) / 1e6:.3g} MB per round), and it waits for {100 * waiting_share:.0f} % "
        'of the time. With "pull": "auto" among the compression parameters, pulls take about 2 bits per element. That '
        "is lossy, so check your accuracy: small models lost up to 0.3 points with 4-bit QSGD, and up to 3 with top-k"
    )
