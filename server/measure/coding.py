"""Describes a codec's cost in bytes and time, and predicts which form a lossless pull of its sums takes.

`gradkv plan` and `gradkv bench-codec` both predict pulls with `lossless_pull`.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from kvstore.compression.levels import MAX_LEVELS, packed_bytes
from kvstore.distributed.pull_costs import COPYING_SECONDS_PER_BYTE, CPU_WEIGHT

HANDLING_FACTOR = 1.5
"""The CPU time of a round per second spent in its codec. The rest goes to messages, checks and cache misses."""
SPARSE_ELEMENT_BYTES = 5
"""Bytes for a non-zero element of a sparse sum: its float32 value, and the distance from the previous one."""
_LEVEL_SAMPLE = 30
"""A number of elements whose levels fill whole bytes, at 5, 3, 2 or 1 to a byte."""


class GpuTimes(NamedTuple):
    """The seconds that a GPU takes to encode and to decode, per byte of a float32 gradient."""

    encode: float
    decode: float


@dataclass(frozen=True)
class CodecCost:
    """The measured cost of a codec in bytes and time, with the traits that predictions depend on.

    The default instance describes uncompressed gradients.

    Attributes:
        share: The bytes that it sends, per byte of a float32 gradient.
        encode: The CPU's seconds to encode, per byte of the gradient.
        decode: The CPU's seconds to decode one payload, per byte of the gradient.
        suits_hook: Whether it works in `codec_hook`, since it needs no servers and keeps its whole residual.
        two_stages: Whether the hook sums a share on each worker and encodes the mean again, instead of all-gathering
            the gradients.
        density: The fraction of the elements that are non-zero in the decoded push of one worker.
        has_levels: Whether a sum of its pushes has only a few distinct values, as with `2bit`.
        decodes_on_workers: Whether servers may forward its payloads to the other workers.
        gpu: Its times on the workers' GPUs, if it runs there and they are known.
    """

    share: float = 1.0
    encode: float = 0.0
    decode: float = 0.0
    suits_hook: bool = True
    two_stages: bool = True
    density: float = 1.0
    has_levels: bool = False
    decodes_on_workers: bool = True
    gpu: GpuTimes | None = None


UNCOMPRESSED = CodecCost()


class PullCost(NamedTuple):
    """The predicted form and cost of the pull in which a worker receives a round's result.

    Attributes:
        form: "plain", "levels", "sparse", "payloads" or "codec".
        share: Its size, per byte of the float32 values.
        decode: The worker's CPU seconds to decode it, per byte of the float32 values.
    """

    form: str
    share: float
    decode: float


def lossless_pull(push: CodecCost, workers: int, rate: float) -> PullCost:
    """Predict the form in which a server on another host sends the exact sum of the workers' pushes.

    Like the store, this takes the form that costs least: its time on a link of `rate` bytes per second, plus the
    worker's weighted CPU time. The part of a transfer that is the CPU's copying counts as no saving, so the fastest
    links get plain values. The prediction leaves out the checksum of the result.
    """
    forms = [PullCost("plain", 1.0, 0.0)]
    saved_per_byte = 1 / rate - COPYING_SECONDS_PER_BYTE
    if saved_per_byte <= 0:
        return forms[0]

    # Each worker adds -1, 0 or +1 thresholds to an element, so the sum has this many possible values.
    levels = 2 * workers + 1
    if push.has_levels and levels <= MAX_LEVELS:
        forms.append(PullCost("levels", packed_bytes(_LEVEL_SAMPLE, levels) / (4 * _LEVEL_SAMPLE), push.decode))

    # The workers are taken to select their elements independently. Where they agree, the sum is shorter.
    density_of_sum = 1 - (1 - push.density) ** workers
    forms.append(PullCost("sparse", density_of_sum * SPARSE_ELEMENT_BYTES / 4, push.decode))

    # A worker has its own payload already, but must decode that one too.
    if push.decodes_on_workers:
        forms.append(PullCost("payloads", (workers - 1) * push.share, workers * push.decode))

    return min(forms, key=lambda pull: pull.share * saved_per_byte + CPU_WEIGHT * pull.decode)
