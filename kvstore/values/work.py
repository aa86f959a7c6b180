"""The facts about a round's pushes that the outer optimizer needs.

The scheduler imports this module, so it avoids NumPy.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from kvstore.shared_types import Count, Entry


class Work(Entry, frozen=True):
    """The local steps behind one pseudo-gradient, and how they were scaled. A worker sends it with its push.

    Attributes:
        steps: The number of steps that the pseudo-gradient contains.
        length: The length of the round, in steps.
        is_scaled: Whether `auto_scale` has scaled those steps.
        parts: The number of those steps that make up one step of the script.
        gain: The gain with which the worker has called `scaling_for`.
    """

    steps: Count
    length: Count
    is_scaled: bool
    parts: Annotated[float, Meta(ge=1)] = 1.0
    gain: Annotated[float, Meta(gt=0)] = 1.0


class ChunkPushes(NamedTuple):
    """A summary of the pushes that one chunk has received in a round.

    Attributes:
        span: The chunk's elements within its key.
        workers: The number of workers that have pushed.
        norms: The norms of the pushes before compression. Only pseudo-gradients have them.
        work: The `Work` of each pseudo-gradient. It is sent only under `balance` or `auto_scale`.
        codec_error: The relative squared error that their codec has added to the pseudo-gradients, or 0 if unknown.
    """

    span: slice
    workers: int
    norms: list[float]
    work: list[Work]
    codec_error: float = 0.0
