"""Gives the default codec as many bits as the link hides.

Decorrelation keeps two bits from harming a fine-tuning job. But a model that converges within a few steps, such as a
linear regression, ends with the noise of its last rounds. Such models are small, so more bits cost them no time.

The link's rate is assumed and not measured, so a job with fixed rounds is reproducible bit for bit.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from kvstore.compression.policy import AUTO
from kvstore.compression.registry import Setting, codec_fields
from kvstore.local_steps.timing.auto_length_rule import assumed_transfer

MORE_BITS = 4
"""The bits per element if the link hides them. They have a fourteenth of the squared error of two bits."""
HIDDEN_SECONDS = 0.03
"""The time that further bytes may add to an exchange: less than the round trip between distant machines."""


def is_default_codec(params: Setting | None) -> bool:
    """Return whether the setting is `auto` without parameters, which leaves the number of bits to gradkv."""
    return params is not None and codec_fields(params) == AUTO


def bits_for(parameters: int, workers: int) -> int | None:
    """Return `MORE_BITS` if doubling the traffic takes at most `HIDDEN_SECONDS`, and otherwise None.

    The bits apply to both pushes and pulls, and None keeps the codec's own. A single worker has no link, and gets None.
    """
    return MORE_BITS if 0 < assumed_transfer(parameters, workers) <= HIDDEN_SECONDS else None
