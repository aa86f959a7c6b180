"""`Feedback`: what a codec carries from one push of a key to the next, for bindings that take a push back."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from kvstore.compression.codec import Params
from kvstore.compression.plugins import is_built_in
from kvstore.compression.registry import feedback_enabled, make_codec


class Feedback(NamedTuple):
    """Access to the residual, momentum and codec state of one gradient, while none of its pushes is in flight.

    Attributes:
        copy: Returns a copy of this state.
        roll_back: Returns to such a copy, or clears the state if it gets an empty mapping.
    """

    copy: Callable[[], Mapping[str, Any]]
    roll_back: Callable[[Mapping[str, Any]], None]


def has_feedback(params: Params) -> bool:
    """Return whether a push with these parameters may affect later rounds, as a third-party codec's always may."""
    codec = make_codec(params)
    has_pull_feedback = params.pull != "none" and make_codec(params.pull).pull_feedback
    keeps_state = feedback_enabled(codec) or codec.accumulates or not is_built_in(params)
    return keeps_state or has_pull_feedback or params.momentum > 0
