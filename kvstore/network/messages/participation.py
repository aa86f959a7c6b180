"""Messages by which workers report to the servers where training is, so that one that is behind can catch up."""

from __future__ import annotations

from typing import Annotated

import msgspec

from kvstore.shared_types import Count, Entry, Key, WorkerRequest


class Position(Entry, frozen=True):
    """A point of the training that all workers pass: at `step`, they have begun so many `rounds` of the `keys`.

    `number` grows with every round that begins. `final`: all workers have the same weights there, by `finish`.
    """

    number: Count
    step: Count
    keys: list[Key]
    rounds: list[Count]
    final: bool = False

    def __post_init__(self) -> None:
        if len(self.keys) != len(self.rounds):
            raise ValueError(f"a position has {len(self.keys)} keys, but {len(self.rounds)} rounds")

    @property
    def order(self) -> tuple[int, int, bool]:
        return self.number, self.step, self.final

    def by_key(self) -> dict[Key, int]:
        return dict(zip(self.keys, self.rounds, strict=True))


class AnnouncePosition(WorkerRequest, frozen=True, kw_only=True, tag="announce_position"):
    """Precedes the pushes that lead to a position; answered by Ack. `deadline`: seconds that their rounds stay open."""

    position: Position
    deadline: Annotated[float, msgspec.Meta(gt=0)] | None = None
