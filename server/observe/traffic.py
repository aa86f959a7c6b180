"""Reports how much data the machines of a launched job send, since clouds charge for that.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.network.report import Report
from kvstore.wording import setting, settings

FIRST_EXCHANGES = 4
"""The number of initial exchanges that are not measured, since the rounds have not found their length yet."""
MIN_MEASURED_EXCHANGES = 2
"""The minimum number of exchanges in a measurement."""
MIN_MEASURED_SECONDS = 30.0
"""The minimum length of a measurement in seconds."""
NOTABLE_RISE = 1.4
"""The factor by which the traffic must grow for the note to be repeated. Rounds may become shorter later."""
NOTABLE_RATE = 1e9 / 3600
"""The traffic in bytes per second (1 GB per hour) below which it costs too little for advice."""
HEADERS = 1.065
"""Bytes on a link for each byte of payload: Ethernet, IP and TCP add their headers, and acknowledgements come back."""


def gigabytes_per_hour(payload: float, seconds: float) -> str:
    """Format `payload` bytes in `seconds` as 'N GB per hour', including headers and rounded to two digits."""
    rounded = float(f"{HEADERS * payload / seconds * 3600 / 1e9:.2g}")
    return f"{rounded:g} GB per hour"


class TrafficNote:
    """Measures a job's traffic, and produces a note about it at first and whenever it has grown notably.

    It measures one remote worker from the end of one exchange to the end of another, and so over whole rounds.
    """

    def __init__(self) -> None:
        self._since: dict[int, Report] = {}  # The report at which each worker's measurement began.
        self._counts: dict[int, int] = {}  # Each worker's number of exchanges at the last call.
        self._reported_rate: float | None = None

    def take(self, reports: Mapping[int, Report]) -> str | None:
        """Process the live workers' latest reports, and return the note if it is due, or else None.

        A measurement starts after a remote worker's `FIRST_EXCHANGES`, and ends after at least `MIN_MEASURED_EXCHANGES`
        more and `MIN_MEASURED_SECONDS`. The note is due after the first measurement, and later if the traffic has risen
        notably.
        """
        # Only a remote worker reports a peak bandwidth.
        remote = {rank: report for rank, report in reports.items() if report.peak_bandwidth}
        counts_before = self._counts
        self._counts = {rank: report.exchanges.count for rank, report in remote.items()}

        # A measurement begins and ends at a report in which the worker's count of exchanges has just changed.
        for rank, last in remote.items():
            if last.exchanges.count < FIRST_EXCHANGES:
                self._since.pop(rank, None)  # The entry may be from an earlier worker with this rank.
            elif last.exchanges.count != counts_before.get(rank):
                first = self._since.setdefault(rank, last)
                exchanges = last.exchanges.count - first.exchanges.count
                if exchanges >= MIN_MEASURED_EXCHANGES and last.seconds - first.seconds >= MIN_MEASURED_SECONDS:
                    self._since = {rank: last}
                    return self._if_news(first, last, len(remote))
        return None

    def _if_news(self, first: Report, last: Report, remote_workers: int) -> str | None:
        """Return the note for the traffic between two reports if it is the first, or if the rate has risen notably.

        Otherwise return None. The rate of a returned note is remembered.
        """
        # Compare only the pushes, because the pulls include the whole model after a catch-up.
        rate = remote_workers * (last.sent_bytes - first.sent_bytes) / (last.seconds - first.seconds)
        if self._reported_rate is not None and rate < max(NOTABLE_RISE * self._reported_rate, NOTABLE_RATE):
            return None
        self._reported_rate = rate
        return _describe(first, last, remote_workers)


def _describe(first: Report, last: Report, remote_workers: int) -> str:
    """Return the note on the traffic between two reports of a worker, with advice if it reaches `NOTABLE_RATE`."""
    seconds = last.seconds - first.seconds
    sent = last.sent_bytes - first.sent_bytes
    pulled = last.pulled_bytes - first.pulled_bytes
    total = f" ({gigabytes_per_hour(remote_workers * pulled, seconds)} in all)" if remote_workers > 1 else ""
    text = (
        f"traffic, which clouds charge for: each joined machine sends about {gigabytes_per_hour(sent, seconds)}, and "
        f"this one {gigabytes_per_hour(pulled, seconds)} to each{total}"
    )

    if remote_workers * (sent + pulled) / seconds < NOTABLE_RATE:
        return text
    longer = settings(sync_every=100, delay="auto", auto_scale="diversity")
    return (
        f"{text}. To lower it, train fewer parameters, as with a lower LoRA rank. Longer rounds lower it too, as with "
        f"{longer}, and on unequal machines {setting('balance', True)}"
    )
