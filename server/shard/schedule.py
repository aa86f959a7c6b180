"""Tracks on a server how far the schedule of `LocalSteps` has progressed.

Workers announce each *position* in the schedule before they push its rounds. A worker that is behind enters at one of
these positions (`kvstore/distributed/startup/catch_up`).

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Mapping

from kvstore.network.messages.participation import Position
from kvstore.server.shard.quorum import PendingRound
from kvstore.server.shard.stored import JOINT, StoredKey
from kvstore.shared_types import Key

KEPT_POSITIONS = 64
"""The maximum number of announced positions that a server keeps.

A limit is needed because a server that holds no chunk of the keys cannot know which positions have been passed.
"""
MAX_WAIT_INTERVALS = 2.0
"""How many of the usual intervals between rounds may pass before no further round is expected.

After that, the workers are evaluating or have finished.
"""


class AnnouncedPositions:
    """The positions that workers have announced, and that this server's chunks have not passed yet."""

    def __init__(self, stored: Mapping[Key, StoredKey]) -> None:
        self._stored = stored
        self._positions: deque[Position] = deque(maxlen=KEPT_POSITIONS)

        # These are the times at which the last three positions were first announced, which give two intervals.
        self._announced_at: deque[float] = deque(maxlen=3)

    @property
    def latest(self) -> Position | None:
        """The latest announced position, or None before the first."""
        return self._positions[-1] if self._positions else None

    def announce(self, position: Position, now: float) -> None:
        """Record an announced position, unless an equal or later one is known.

        It replaces an earlier announcement with the same number. Passed positions are dropped, and the position's keys
        start keeping a history, from which workers can catch up.
        """
        latest = self.latest
        if latest is not None and position.order <= latest.order:
            return

        if latest is not None and position.number == latest.number:
            self._positions.pop()
        else:
            self._announced_at.append(now)
        self._positions.append(position)

        # `reached` is called for its side effect of dropping the passed positions.
        self.reached()
        for stored in self._keys():
            stored.keeps_history = True

    def reached(self) -> Position | None:
        """Return the first position that no chunk on this server has passed, and drop the positions before it.

        The latest position is never dropped. The result is None before the first announcement.
        """
        while len(self._positions) > 1 and self._is_passed(self._positions[0]):
            self._positions.popleft()
        return self._positions[0] if self._positions else None

    def next_expected_in(self, now: float) -> float:
        """Return how many more seconds it is worth waiting for another round, judging by the recent intervals.

        The wait ends `MAX_WAIT_INTERVALS` times the shorter of the last two intervals after the latest announcement.
        The result is 0 if that time has passed, or if fewer than two positions have been announced.
        """
        intervals = [later - earlier for earlier, later in itertools.pairwise(self._announced_at)]

        # Wait until `MAX_WAIT_INTERVALS` of the shortest recent interval have passed since the last announcement.
        return max(self._announced_at[-1] + MAX_WAIT_INTERVALS * min(intervals) - now, 0.0) if intervals else 0.0

    def pending_rounds(self, latest: Position) -> Iterator[PendingRound]:
        """Yield each chunk's next round, if it is announced and open. Only these rounds have a deadline."""
        announced = latest.by_key()
        for stored in self._keys():
            for chunk in stored.chunks.values():
                number = chunk.round + 1
                if number <= announced[stored.key] and (JOINT, number) in chunk.open:
                    yield PendingRound(stored.key, chunk.index, number, chunk.open[JOINT, number].settled)

    def _keys(self) -> list[StoredKey]:
        """Return the keys of the latest position that are stored on this server."""
        return [self._stored[key] for key in (self.latest.keys if self.latest else ()) if key in self._stored]

    def _is_passed(self, position: Position) -> bool:
        """Return whether any key on this server has applied a later round than the one that `position` names."""
        rounds = position.by_key().items()
        return any(self._stored[key].latest_round > number for key, number in rounds if key in self._stored)
