"""What one server knows of the schedule of `LocalSteps`: where training is. Pure.

Workers announce each position before they push its rounds. A worker that is behind enters at one of these positions
(`kvstore/distributed/startup/catch_up`).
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
"""A server that holds no chunk of the keys cannot know which positions are past."""
EXPECTED_WITHIN = 2.0
"""A round is no longer expected after this many of the usual intervals: the workers evaluate, or have finished."""


class Schedule:
    """The announced positions that this server has not passed."""

    def __init__(self, stored: Mapping[Key, StoredKey]) -> None:
        self._stored = stored
        self._positions: deque[Position] = deque(maxlen=KEPT_POSITIONS)
        self._announced_at: deque[float] = deque(maxlen=3)

    @property
    def latest(self) -> Position | None:
        return self._positions[-1] if self._positions else None

    def announce(self, position: Position, now: float) -> None:
        latest = self.latest
        if latest is not None and position.order <= latest.order:
            return
        if latest is not None and position.number == latest.number:
            self._positions.pop()
        else:
            self._announced_at.append(now)
        self._positions.append(position)
        self.reached()
        for stored in self._keys():
            stored.keeps_history = True

    def reached(self) -> Position | None:
        """Return the first position that no chunk here has passed, and forget those before it."""
        while len(self._positions) > 1 and self._is_passed(self._positions[0]):
            self._positions.popleft()
        return self._positions[0] if self._positions else None

    def next_expected_in(self, now: float) -> float:
        """Return for how many more seconds it makes sense to wait for another round."""
        intervals = [later - earlier for earlier, later in itertools.pairwise(self._announced_at)]
        return max(self._announced_at[-1] + EXPECTED_WITHIN * min(intervals) - now, 0.0) if intervals else 0.0

    def pending_rounds(self, latest: Position) -> Iterator[PendingRound]:
        """Yield each chunk's next round, if it is announced and open. Only these rounds have a deadline."""
        announced = latest.by_key()
        for stored in self._keys():
            for chunk in stored.chunks.values():
                number = chunk.round + 1
                if number <= announced[stored.key] and (JOINT, number) in chunk.open:
                    yield PendingRound(stored.key, chunk.index, number, chunk.open[JOINT, number].settled)

    def _keys(self) -> list[StoredKey]:
        return [self._stored[key] for key in (self.latest.keys if self.latest else ()) if key in self._stored]

    def _is_passed(self, position: Position) -> bool:
        rounds = position.by_key().items()
        return any(self._stored[key].latest_round > number for key, number in rounds if key in self._stored)
