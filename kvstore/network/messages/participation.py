"""Messages by which workers report the training's position to the servers, so that a late worker can catch up."""

from __future__ import annotations

from typing import Annotated

import msgspec

from kvstore.shared_types import Count, Entry, Key, WorkerRequest


class Position(Entry, frozen=True):
    """A point in training that all workers pass: at `step`, they have begun `rounds[i]` rounds of `keys[i]`.

    `number` grows with every round that begins. `final` means that all workers have the same weights there, through
    `finish`.
    """

    number: Count
    step: Count
    keys: list[Key]
    rounds: list[Count]
    final: bool = False

    def __post_init__(self) -> None:
        """Raise ValueError unless `keys` and `rounds` have the same length."""
        if len(self.keys) != len(self.rounds):
            raise ValueError(f"a position has {len(self.keys)} keys, but {len(self.rounds)} rounds")

    @property
    def order(self) -> tuple[int, int, bool]:
        """The sort key `(number, step, final)`, by which later positions compare as greater."""
        return self.number, self.step, self.final

    def by_key(self) -> dict[Key, int]:
        """Return the number of rounds begun, by key."""
        return dict(zip(self.keys, self.rounds, strict=True))


class AnnouncePosition(WorkerRequest, frozen=True, kw_only=True, tag="announce_position"):
    """Announces a position before the pushes that lead to it. It is answered by `Ack`.

    `deadline` is the number of seconds for which the rounds of those pushes stay open.
    """

    position: Position
    deadline: Annotated[float, msgspec.Meta(gt=0)] | None = None
