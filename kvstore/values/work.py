"""What the outer optimizer learns about the pushes of a round. The scheduler imports this, so it does without NumPy."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from kvstore.shared_types import Count, Entry


class Work(Entry, frozen=True):
    """A pseudo-gradient holds so many `steps`, of a round of this `length`.

    `is_scaled`: by `auto_scale`, and then with this `diversity`, `parts`, `rule_version` and `gain`; see `scaling_for`.
    """

    steps: Count
    length: Count
    is_scaled: bool
    diversity: Annotated[float, Meta(ge=1)] | None = None
    parts: Annotated[float, Meta(ge=1)] = 1.0
    rule_version: Count = 0
    gain: Annotated[float, Meta(gt=0)] = 1.0


class ChunkPushes(NamedTuple):
    """The pushes of so many `workers` to the elements `span` of a key. Only pseudo-gradients have `norms`, which are
    those before compression. They have `work` only under `balance` or `auto_scale`."""

    span: slice
    workers: int
    norms: list[float]
    work: list[Work]
