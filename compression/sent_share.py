"""Counts how much of a gradient gets through its codec, and warns if that is almost nothing, or almost everything.

A threshold, a clip or a range that does not suit the scale of the gradient breaks nothing: training merely learns
little, or late. So every eighth push of a key is looked at.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvstore.compression.codec import Array, Codec, Context, Params, Payload, Scaled
from kvstore.compression.codecs.twobit import threshold_for
from kvstore.compression.conversions import as_float32, norm, on_host
from kvstore.shared_types import Key

if TYPE_CHECKING:
    from kvstore.compression.encoder import Prepared

log = logging.getLogger(__name__)

EVERY = 8
"""One in this many pushes is looked at."""
SAMPLE = 256
"""The norms of a gradient and of its residual are estimated from this many elements."""
PATIENCE = 3
"""A warning comes after this many looks in a row have found an unusual share."""


class SentShare:
    """The share of one key's elements that its pushes sent, the others being left out or zero."""

    def __init__(self) -> None:
        self.elements = 0
        self.sent = 0.0
        self.unsent = 0.0
        """The residual's norm divided by the gradient's, as `weigh` last estimated it."""
        self.only_zeros = False
        """Whether the gradient was 0 then."""
        self._before = (0, 0, 0.0)  # the round of the last sampled push, and `elements` and `sent` before it

    def count(self, codec: Codec, payload: Payload, ctx: Context) -> None:
        """Count what one chunk sends. Only rounds 1, 9, 17, ... are sampled."""
        if ctx.round % EVERY != 1 or not ctx.n:
            return
        if ctx.round != self._before[0]:
            self._before = (ctx.round, self.elements, self.sent)
        self.elements += ctx.n
        self.sent += ctx.n * codec.share_sent(payload, ctx)

    def count_raw(self, elements: int, round: int) -> None:
        """Count elements that were sent uncompressed."""
        if round % EVERY == 1:
            self.elements += elements
            self.sent += elements

    def weigh(self, gradient: Array, residual: Array | None, round: int) -> None:
        """Compare what is unsent with the gradient, in the rounds that have a `weighed_sample`."""
        sample = weighed_sample(gradient.size, round)
        if sample is not None:
            self.weigh_samples(gradient[sample], None if residual is None else residual[sample])

    def weigh_samples(self, gradient: Array, residual: Array | None = None) -> None:
        """As `weigh`, given the samples."""
        size = norm(as_float32(gradient), SAMPLE)
        self.only_zeros = size == 0
        self.unsent = norm(residual, SAMPLE) / size if residual is not None and 0 < size < math.inf else 0.0

    @property
    def share(self) -> float:
        """The share that was sent since the start; 0 before the first push."""
        return self.sent / max(self.elements, 1)

    @property
    def latest(self) -> float:
        """The share that was sent in the last push that was looked at."""
        _, elements, sent = self._before
        return (self.sent - sent) / max(self.elements - elements, 1)


def weighed_sample(n: int, round: int) -> slice | None:
    """Return which of n elements `SentShare.weigh` reads: some in rounds 1, 2, 4, ... 64, and then in every 64th."""
    if round % 64 and round & (round - 1):
        return None
    return slice(None, None, n // SAMPLE | 1)  # an odd stride, to avoid following a matrix's column


def share_of(keys: Iterable[SentShare]) -> float:
    """Return the share that was sent of several keys together."""
    counted = [(key.sent, key.elements) for key in keys]
    return sum(sent for sent, _ in counted) / max(sum(elements for _, elements in counted), 1)


class SentWatch:
    """Warns of a setting that does not suit the gradients: once, whatever the number of keys and rounds."""

    def __init__(self) -> None:
        self._warned: set[Params] = set()
        self._looks: Counter[Key] = Counter()  # consecutive looks that found an unusual share

    def look(self, pushes: Iterable[Prepared]) -> None:
        """In rounds 8, 16, ...: judge the keys by the push that `SentShare.count` looked at last."""
        unfit: dict[Params, list[tuple[Prepared, float, float]]] = defaultdict(list)
        for push in pushes:
            codec, key = push.codec, push.encoder.key
            if push.round % EVERY or not isinstance(codec, Scaled) or codec.params in self._warned:
                continue
            # dgc, the codec that masks momentum, sends a set share. Judge it by how much its clipping leaves.
            share = push.clip if codec.masks_momentum else push.encoder.sent.latest
            least, most = codec.usual_shares
            self._looks[key] = 0 if least <= share <= most else self._looks[key] + 1
            if self._looks[key] >= PATIENCE and (threshold := threshold_for(as_float32(on_host(push.flat)))):
                unfit[codec.params].append((push, share, threshold))  # threshold 0 would mean a gradient of zeros
        for params, weighed in unfit.items():
            self._warned.add(params)
            self._warn(weighed)

    def _warn(self, weighed: list[tuple[Prepared, float, float]]) -> None:
        push, share, _ = weighed[0]
        assert isinstance(push.codec, Scaled)
        others = f" and {len(weighed) - 1} more" if len(weighed) > 1 else ""
        if share > push.codec.usual_shares[1]:
            fault, result = "saturates in", "so its updates are too small"
        else:
            fault, result = "transmits only", "so training will barely progress"
        log.warning(
            "compression: %s %s %.3g %% of the gradient of key %r%s, %s. Its %s",
            push.codec.params.type, fault, 100 * share, push.encoder.key, others, result,
            push.codec.advice(sorted(threshold for _, _, threshold in weighed)[len(weighed) // 2]),
        )  # fmt: skip
