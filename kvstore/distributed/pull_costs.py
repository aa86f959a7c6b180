"""Measures the cost of a worker's lossless pulls, so that a short form is sent only where it saves time. No I/O.

A short form saves time on the link, but the worker has to decode it. So the worker measures both: the seconds that a
byte of uncompressed values takes on its link, and the seconds of its own work on short answers. Their quotient is the
*price* of that work in bytes. Each pull states the price, and the server sends the form with the least size plus price.

A worker measures only the form that it is sent. A disturbed measurement could therefore keep it from the better form
permanently, so both measurements are repeated at growing intervals. All forms give the same values, so nothing here can
change a result.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Hashable, Sequence
from typing import NamedTuple

CPU_WEIGHT = 2.0
"""A second of decoding counts as this many seconds on the link.

The margin covers the server's work on a short form, the CPU time that the script and other workers lose, and the errors
of both measurements.
"""
COPYING_SECONDS_PER_BYTE = 1e-9
"""The approximate share of a transfer's time that is CPU work. It grows when the CPU is busy, as with decoding.

It does not count as a saving, so links of 8 Gbit/s and more get uncompressed values.
"""
HANDLING_SECONDS = 30e-6
"""The CPU time that a worker and its server spend on a key that is pulled separately from its bucket."""
TRIAL_ANSWERS = 6
"""The number of short answers to time before their work has a price. Until then it is free, so that it is tried."""
TRIAL_SECONDS = 1.0
"""The trial also ends when two or more answers have taken this many seconds in total."""
SURE_SECONDS = 1.0
"""A link that was timed for this many seconds is certainly slow, so no further round is spent on timing it."""
FIRST_ROUNDS = 3
"""The number of timed rounds after which a link's measurement is trusted.

A first transfer takes several times as long as later ones, because it opens TCP's window and touches new memory.
"""
FIRST_SECONDS = 0.2
"""A link's measurement is also trusted once its transfers have been timed for this many seconds."""
PROHIBITIVE = 2**40
"""A price, in bytes, at which no short form is chosen."""
_CLOCK_DRIFT = 1e-4
"""The most seconds per second by which two machines' clocks are assumed to drift apart."""


def next_review(round: int) -> int:
    """Return the round in which to repeat a measurement that begins in `round`.

    The interval is three times `round`, but at least 64 and at most 2,048 rounds, so reviews take an ever smaller
    share.
    """
    return round + min(max(3 * round, 64), 2048)


def price_in_bytes(seconds: float, link_seconds_per_byte: float) -> int:
    """Return how many bytes a short form must save on a link to be worth `seconds` of a worker's CPU time.

    That is `CPU_WEIGHT` times `seconds`, divided by the link's seconds per byte less `COPYING_SECONDS_PER_BYTE`.

    The result is `PROHIBITIVE` if the link is so fast that no saving pays.
    """
    saved_per_byte = link_seconds_per_byte - COPYING_SECONDS_PER_BYTE
    return int(min(CPU_WEIGHT * seconds / saved_per_byte, PROHIBITIVE)) if saved_per_byte > 0 else PROHIBITIVE


class Prices(NamedTuple):
    """The cost of a worker's CPU work on a short answer for one chunk, in bytes that its link could carry instead.

    Attributes:
        decode: The price of decoding one payload or sum.
        answer: The price of the remaining work, such as the optimizer's update.
    """

    decode: int = 0
    answer: int = 0


class LinkTimer:
    """Measures the seconds per byte of uncompressed values from remote servers, without the wait for other workers.

    Servers put a timestamp on their messages. The smallest difference between arrival and timestamp is that of an idle
    link. Any time beyond that was spent in transfer, or behind other messages.
    """

    def __init__(self) -> None:
        """Start with no measurements, and begin the first round."""
        self.timed_seconds = 0.0
        self._least_delays: dict[str, tuple[float, float]] = {}
        """By server, the smallest difference between arrival and timestamp, and when it was last updated."""
        self._free_at = -math.inf
        """When the worker had handled the previous values, and could receive the next."""
        self._recent: deque[float] = deque(maxlen=4)
        """The seconds per byte of recent rounds."""
        self._begin_round()

    def _begin_round(self) -> None:
        """Reset the chunks, seconds and bytes that are accumulated over one round."""
        self._chunks: set[Hashable] = set()
        self._seconds = 0.0
        self._bytes = 0
        self._plain_bytes = 0

    @property
    def seconds_per_byte(self) -> float | None:
        """The lowest time per byte among the last four timed rounds, which ignores stalls.

        It is None until a round was mostly uncompressed.
        """
        return min(self._recent, default=None)

    @property
    def is_trusted(self) -> bool:
        """Whether the link has been timed for `FIRST_ROUNDS` rounds or `FIRST_SECONDS` seconds."""
        return len(self._recent) >= FIRST_ROUNDS or self.timed_seconds >= FIRST_SECONDS

    def note_message(self, server: str, sent_at: float, now: float) -> float:
        """Update the server's minimum delay from a message that it stamped `sent_at` and that arrived `now`.

        Return the local time at which the message would have arrived over an idle link of unlimited rate.
        """
        # The minimum rises slowly with time, because the two clocks may drift apart.
        least_delay, updated_at = self._least_delays.get(server, (math.inf, now))
        least_delay = min(least_delay + _CLOCK_DRIFT * (now - updated_at), now - sent_at)
        self._least_delays[server] = least_delay, now
        return sent_at + least_delay

    def note_values(
        self, server: str, sent_at: float, now: float, chunks: Sequence[Hashable], size: int, plain_size: int
    ) -> None:
        """Add the transfer time of a message with `size` bytes of values to the current round's measurement.

        If the first of `chunks` has already arrived in this round, the round is ended first. The server's minimum delay
        is updated in any case.

        `plain_size` is the size that the values would have without short forms. `chunks` names the chunks that were
        pulled losslessly. A message without any is not timed, because a script may pull a few numbers many times
        between two rounds.
        """
        # The transfer began when the message could first have arrived, or when the worker was free to receive it.
        began_at = max(self.note_message(server, sent_at, now), self._free_at)
        self._free_at = now
        if not chunks:
            return

        # A chunk that arrives for the second time marks the start of the next round.
        if chunks[0] in self._chunks:
            self._end_round()
        self._chunks.update(chunks)
        self._seconds += max(now - began_at, 0.0)
        self._bytes += size
        self._plain_bytes += plain_size

    def note_work(self, seconds: float) -> None:
        """Exclude `seconds` from the link's time, in which the worker was decoding and could not receive.

        This moves the earliest start of the next timed transfer later. Time that has already been measured is
        unchanged.
        """
        self._free_at += seconds

    def _end_round(self) -> None:
        """Record the round's seconds per byte if its values were mostly uncompressed, and begin the next round.

        "Mostly" means that the received bytes exceed 75% of their plain size. Only such a round adds to
        `timed_seconds`.
        """
        # Short answers say little about a link: they fit into the bursts that a rate limiter allows.
        if self._bytes > 0.75 * self._plain_bytes:
            self._recent.append(self._seconds / self._bytes)
            self.timed_seconds += self._seconds
        self._begin_round()


class _WorkTimes:
    """The recent CPU time per element that short answers took, for one kind of chunk.

    Attributes:
        decode: Seconds per element to decode one payload. It is 0 during the trial.
        answer: Seconds per element for the rest of an answer. It is 0 during the trial.
        review_at: The round in which these measurements are discarded and a new trial begins.
    """

    def __init__(self, round: int) -> None:
        """Begin a trial in `round`, with no samples, and schedule its review."""
        self.review_at = next_review(round)
        self.decode = 0.0
        self.answer = 0.0
        self._samples: deque[tuple[float, float]] = deque(maxlen=16)
        """For each recent answer, the seconds per element for one decode and for the rest."""
        self._seconds = 0.0

    def add(self, elements: int, decodes: int, decode_seconds: float, other_seconds: float) -> None:
        """Add the timing of one answer with `decodes` payloads, and update the means once the trial is over.

        The trial ends after `TRIAL_ANSWERS` answers, or after two or more that took `TRIAL_SECONDS` together. The means
        cover the last 16 answers, without the largest sample.
        """
        self._samples.append((decode_seconds / max(decodes, 1) / elements, other_seconds / elements))
        self._seconds += decode_seconds + other_seconds
        is_trial_over = len(self._samples) >= TRIAL_ANSWERS or (
            len(self._samples) > 1 and self._seconds >= TRIAL_SECONDS
        )
        if is_trial_over:
            self.decode, self.answer = map(_mean_without_largest, zip(*self._samples, strict=True))


def _mean_without_largest(samples: Collection[float]) -> float:
    """Return the mean of `samples` without the largest one, which may include the loading of a kernel.

    A median would also hide the delays of a CPU that is shared.
    """
    return (sum(samples) - max(samples)) / (len(samples) - 1)


class PullCosts:
    """One worker's measurements of its link and its decoding, from which it derives the prices of short answers.

    A `kind` identifies the chunks that take about equally long per element: those of one codec and a similar size. Only
    the background thread changes the measurements.
    """

    def __init__(self) -> None:
        """Start with an untimed link, no work times, and no review scheduled."""
        self.link = LinkTimer()
        self._work: dict[Hashable, _WorkTimes] = {}
        self._link_review_at: int | None = None

    def prices(self, kind: Hashable, elements: int, round: int) -> Prices | None:
        """Return the prices for pulling a chunk of `elements` elements in `round`.

        None means that the chunk must be pulled uncompressed, to time the link. The prices are 0 while the work on this
        `kind` is still on trial, which means that too few answers have been timed. A new trial begins here if the kind
        is new or its review is due.
        """
        work = self._work.get(kind)
        if work is None or round >= work.review_at:
            work = self._work[kind] = _WorkTimes(round)

        # The link is timed in its review round, and after the trial for as long as its measurement is not trusted.
        is_on_trial = not work.decode and not work.answer
        if self._reviews_link(round) or not (is_on_trial or self.link.is_trusted):
            return None
        if is_on_trial:
            return Prices()
        return Prices(self._in_bytes(work.decode * elements), self._in_bytes(work.answer * elements + HANDLING_SECONDS))

    def handling_price(self) -> int:
        """Return the price in bytes of pulling a key separately from its bucket (`HANDLING_SECONDS`)."""
        return self._in_bytes(HANDLING_SECONDS)

    def _in_bytes(self, seconds: float) -> int:
        """Convert CPU seconds to a price in bytes on this link. The price is prohibitive until the link is timed."""
        return price_in_bytes(seconds, self.link.seconds_per_byte or 0.0)

    def _reviews_link(self, round: int) -> bool:
        """Return whether this round is to be pulled uncompressed, in order to time the link again.

        This also schedules the next review if none is pending. A link that was timed for `SURE_SECONDS` is not
        reviewed.
        """
        if self._link_review_at is None or round > self._link_review_at:
            self._link_review_at = next_review(round)
        return round == self._link_review_at and self.link.timed_seconds < SURE_SECONDS

    def note_work(
        self, kind: Hashable, elements: int, decodes: int, decode_seconds: float, other_seconds: float
    ) -> None:
        """Record the CPU time of a short answer: `decode_seconds` for its `decodes` payloads, and the rest.

        The time is excluded from the link's measurement, and added to the samples of `kind` if `prices` has seen that
        kind.
        """
        self.link.note_work(decode_seconds + other_seconds)
        if (work := self._work.get(kind)) is not None:
            work.add(elements, decodes, decode_seconds, other_seconds)
