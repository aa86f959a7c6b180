"""Measures what a worker's lossless pulls cost, so that a short form is sent only where it saves time. Pure.

A short form spares the link, but the worker has to decode it. So the worker measures both: the seconds that a byte of
uncompressed values takes on its link, and the seconds of its own work on short answers. Their quotient is the *price*
of that work in bytes. Each pull states it, and the server sends the form with the least size plus price.

A worker measures only the form that it is sent. A disturbed measurement could therefore keep it from the better form
for good, so both kinds are repeated at growing intervals. All forms give the same values, so nothing here can change a
result.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Hashable, Sequence
from typing import NamedTuple

CPU_WEIGHT = 2.0
"""A second of decoding counts as this many seconds on the link. The margin stands for the server's work on a short
form, for the CPU that the script and other workers lose, and for the errors of both measurements."""
COPYING_SECONDS_PER_BYTE = 1e-9
"""About this much of a transfer's time is the CPU's, and grows when the CPU is busy, as it is with decoding. It does
not count as a saving, so links of 8 Gbit/s and more get uncompressed values."""
HANDLING_SECONDS = 30e-6
"""The CPU time that a worker and its server spend on a key that is pulled separately from its bucket."""
TRIAL_ANSWERS = 6
TRIAL_SECONDS = 1.0
"""Work is free of charge until it was timed this often or for this long, since nothing else would tell its price."""
SURE_SECONDS = 1.0
"""A link that was timed for this long is slow beyond doubt, and is not timed again for its own sake."""
FIRST_ROUNDS = 3
FIRST_SECONDS = 0.2
"""A link is timed for this many rounds or seconds before it is trusted. A first transfer takes several times as long as
later ones, because it opens TCP's window and touches new memory."""
PROHIBITIVE = 2**40
"""A price, in bytes, at which no short form is chosen."""
_CLOCK_DRIFT = 1e-4
"""The most seconds per second by which two machines' clocks are assumed to drift apart."""


def next_review(round: int) -> int:
    """Return the round at which to repeat a measurement that begins in `round`. Reviews cost less and less."""
    return round + min(max(3 * round, 64), 2048)


def price_in_bytes(seconds: float, link_seconds_per_byte: float) -> int:
    """Return how many bytes a short form must save on a link to be worth so many `seconds` of a worker's CPU."""
    saved_per_byte = link_seconds_per_byte - COPYING_SECONDS_PER_BYTE
    return int(min(CPU_WEIGHT * seconds / saved_per_byte, PROHIBITIVE)) if saved_per_byte > 0 else PROHIBITIVE


class Prices(NamedTuple):
    """The bytes that the link carries while a worker decodes one payload of a chunk, and while it does the rest."""

    decode: int = 0
    answer: int = 0


class LinkTimer:
    """Times the uncompressed values that arrive from remote servers, without the wait for other workers.

    Servers stamp their messages. The least difference between arrival and stamp is that of an idle link. What a message
    takes beyond that, it has spent in transfer, or behind other messages.
    """

    def __init__(self) -> None:
        self.timed_seconds = 0.0
        self._least_delays: dict[str, tuple[float, float]] = {}
        """By server, the least difference between arrival and stamp, and when it was last updated."""
        self._free_at = -math.inf
        """When the worker had handled the previous values, and could receive the next."""
        self._recent: deque[float] = deque(maxlen=4)
        """The seconds per byte of recent rounds."""
        self._begin_round()

    def _begin_round(self) -> None:
        self._chunks: set[Hashable] = set()
        self._seconds = 0.0
        self._bytes = 0
        self._plain_bytes = 0

    @property
    def seconds_per_byte(self) -> float | None:
        """The best of the last few rounds, which ignores stalls. None if no round was mostly uncompressed yet."""
        return min(self._recent, default=None)

    @property
    def is_trusted(self) -> bool:
        return len(self._recent) >= FIRST_ROUNDS or self.timed_seconds >= FIRST_SECONDS

    def note_message(self, server: str, sent_at: float, now: float) -> float:
        """Note any stamped message, and return when it would have arrived over an idle link of unlimited rate."""
        least, updated_at = self._least_delays.get(server, (math.inf, now))
        least = min(least + _CLOCK_DRIFT * (now - updated_at), now - sent_at)
        self._least_delays[server] = least, now
        return sent_at + least

    def note_values(
        self, server: str, sent_at: float, now: float, chunks: Sequence[Hashable], size: int, plain_size: int
    ) -> None:
        """Note a message with `size` bytes of values, which would be `plain_size` without short forms.

        `chunks` names those that were pulled losslessly. Other messages are not timed: a script may pull a few numbers
        many times between two rounds.
        """
        began = max(self.note_message(server, sent_at, now), self._free_at)
        self._free_at = now
        if not chunks:
            return

        if chunks[0] in self._chunks:
            self._end_round()
        self._chunks.update(chunks)
        self._seconds += max(now - began, 0.0)
        self._bytes += size
        self._plain_bytes += plain_size

    def note_work(self, seconds: float) -> None:
        """Note time in which the worker decoded the latest values, and so could not notice the next."""
        self._free_at += seconds

    def _end_round(self) -> None:
        # Short answers say little about a link: they fit into the bursts that a rate limiter allows.
        if self._bytes > 0.75 * self._plain_bytes:
            self._recent.append(self._seconds / self._bytes)
            self.timed_seconds += self._seconds
        self._begin_round()


class _WorkTimes:
    """The recent seconds per element of decoding one payload, and of the rest of an answer, for one kind of chunk."""

    def __init__(self, round: int) -> None:
        self.review_at = next_review(round)
        self.decode = 0.0
        self.answer = 0.0
        self._samples: deque[tuple[float, float]] = deque(maxlen=16)
        self._seconds = 0.0

    def add(self, elements: int, decodes: int, decode_seconds: float, other_seconds: float) -> None:
        self._samples.append((decode_seconds / max(decodes, 1) / elements, other_seconds / elements))
        self._seconds += decode_seconds + other_seconds
        if len(self._samples) >= TRIAL_ANSWERS or (len(self._samples) > 1 and self._seconds >= TRIAL_SECONDS):
            self.decode, self.answer = map(_mean_without_largest, zip(*self._samples, strict=True))


def _mean_without_largest(samples: Collection[float]) -> float:
    """The largest sample may include the loading of a kernel. A median would also hide a CPU that is shared."""
    return (sum(samples) - max(samples)) / (len(samples) - 1)


class PullCosts:
    """The measurements of one worker. Only its background thread changes them.

    A `kind` stands for all chunks that take about equally long per element: those of one codec and a similar size.
    """

    def __init__(self) -> None:
        self.link = LinkTimer()
        self._work: dict[Hashable, _WorkTimes] = {}
        self._link_review_at: int | None = None

    def prices(self, kind: Hashable, elements: int, round: int) -> Prices | None:
        """Return the prices for the pull of a chunk after `round`, or None if it is needed to time the link."""
        work = self._work.get(kind)
        if work is None or round >= work.review_at:
            work = self._work[kind] = _WorkTimes(round)

        is_on_trial = not work.decode and not work.answer
        if self._reviews_link(round) or not (is_on_trial or self.link.is_trusted):
            return None
        if is_on_trial:
            return Prices()
        return Prices(self._in_bytes(work.decode * elements), self._in_bytes(work.answer * elements + HANDLING_SECONDS))

    def handling_price(self) -> int:
        """Return the price of `HANDLING_SECONDS`."""
        return self._in_bytes(HANDLING_SECONDS)

    def _in_bytes(self, seconds: float) -> int:
        return price_in_bytes(seconds, self.link.seconds_per_byte or 0.0)

    def _reviews_link(self, round: int) -> bool:
        """Return whether this round is to be pulled uncompressed, in order to time the link again."""
        if self._link_review_at is None or round > self._link_review_at:
            self._link_review_at = next_review(round)
        return round == self._link_review_at and self.link.timed_seconds < SURE_SECONDS

    def note_work(
        self, kind: Hashable, elements: int, decodes: int, decode_seconds: float, other_seconds: float
    ) -> None:
        """Note the work on a short answer: so many payloads or sums were decoded, and then used."""
        self.link.note_work(decode_seconds + other_seconds)
        if (work := self._work.get(kind)) is not None:
            work.add(elements, decodes, decode_seconds, other_seconds)
