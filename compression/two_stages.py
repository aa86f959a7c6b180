"""Which codecs suit an all-reduce in two stages, in which the mean of decoded gradients is encoded again."""

from __future__ import annotations

from kvstore.compression.codec import Codec
from kvstore.compression.registry import feedback_enabled


def encodes_twice(codec: Codec) -> bool:
    """Whether the mean may be encoded again: the codec is dense, and its error is small, unbiased or fed back.

    A sparse codec would drop most of what the ranks selected, and one like TernGrad would add noise larger than the
    mean itself, which does not average out over ranks.
    """
    declared = feedback_enabled(codec) if codec.suits_two_stages == "with_feedback" else codec.suits_two_stages
    return (declared or codec.suits_pulls) and codec.unit == "chunk"
