"""Decides which codecs suit a two-stage all-reduce, in which the mean of the decoded gradients is encoded again."""

from __future__ import annotations

from kvstore.compression.codec import Codec
from kvstore.compression.registry import feedback_enabled


def encodes_twice(codec: Codec) -> bool:
    """Return whether the DDP hook may use this codec a second time, for the mean of the decoded gradients.

    The codec must encode chunk by chunk, and declare `suits_two_stages` or `suits_pulls`: it is dense, and its error is
    small, unbiased or fed back. A sparse codec would drop most of the elements that the ranks selected. A codec like
    TernGrad would add noise larger than the mean itself, which does not average out over ranks.
    """
    declared = feedback_enabled(codec) if codec.suits_two_stages == "with_feedback" else codec.suits_two_stages
    return (declared or codec.suits_pulls) and codec.unit == "chunk"
