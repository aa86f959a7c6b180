"""Counts how much of a gradient gets through its codec, and warns if that is almost nothing, or almost everything.

A threshold, a clip or a range that does not suit the scale of the gradient breaks nothing: training merely learns
little, or late. So every eighth push of a key is looked at.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Params, Payload, Scaled
from kvstore.compression.codecs.twobit import threshold_for
from kvstore.compression.conversions import as_float32, on_host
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
LEAST_PART = 0.1
"""The part of the model's elements that stalled keys must hold. A model trains well despite a few stalled biases."""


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
        if is_counted(ctx.round) and ctx.n:
            self.count_share(ctx.n, codec.share_sent(payload, ctx), ctx.round)

    def count_share(self, elements: int, share: float, round: int) -> None:
        """Count a chunk that sends this share of its elements, in a round that `is_counted`."""
        if round != self._before[0]:
            self._before = (round, self.elements, self.sent)
        self.elements += elements
        self.sent += elements * share

    def count_raw(self, elements: int, round: int) -> None:
        """Count elements that were sent uncompressed."""
        if is_counted(round):
            self.elements += elements
            self.sent += elements

    def weigh(self, gradient: Array, residual: Array | None, round: int) -> None:
        """Compare what is unsent with the gradient, in the rounds that have a `weighed_sample`."""
        sample = weighed_sample(gradient.size, round)
        if sample is not None:
            self.weigh_samples(gradient[sample], None if residual is None else residual[sample])

    def weigh_samples(self, gradient: Array, residual: Array | None = None) -> None:
        """As `weigh`, given the samples."""
        size = _sample_norm(as_float32(on_host(gradient)))
        self.only_zeros = size == 0
        self.unsent = _sample_norm(residual) / size if residual is not None and 0 < size < math.inf else 0.0

    @property
    def share(self) -> float:
        """The share that was sent since the start; 0 before the first push."""
        return self.sent / max(self.elements, 1)

    @property
    def latest(self) -> float:
        """The share that was sent in the last push that was looked at."""
        _, elements, sent = self._before
        return (self.sent - sent) / max(self.elements - elements, 1)


def is_counted(round: int) -> bool:
    return round % EVERY == 1


def is_watched(round: int) -> bool:
    """Return whether `SentWatch.look` judges the pushes of this round."""
    return round % EVERY == 0


def is_weighed(round: int) -> bool:
    """Return whether `SentShare.weigh` reads this round's push: in rounds 1, 2, 4, ... 64, and then in every 64th."""
    return round % 64 == 0 or round & (round - 1) == 0


def _sample_norm(sample: Array) -> float:
    values = on_host(sample).astype(np.float64)
    return math.sqrt(values @ values)


def weighed_sample(n: int, round: int) -> slice | None:
    """Return which of n elements `SentShare.weigh` reads; None in the rounds in which it reads none."""
    if not is_weighed(round):
        return None
    return slice(None, None, n // SAMPLE | 1)  # an odd stride, to avoid following a matrix's column


def share_of(keys: Iterable[SentShare]) -> float:
    """Return the share that was sent of several keys together."""
    counted = [(key.sent, key.elements) for key in keys]
    return sum(sent for sent, _ in counted) / max(sum(elements for _, elements in counted), 1)


class _Unfit(NamedTuple):
    """A key that its codec does not suit: its size, the share that is sent, and the threshold that would suit 2bit."""

    elements: int
    share: float
    threshold: float


class SentWatch:
    """Warns of a setting that does not suit the gradients: once, whatever the number of keys and rounds.

    It judges the model, whose keys may be pushed in separate calls: stalled ones must hold `LEAST_PART` of it.
    One saturated key is enough, however small: its gradient arrives late, which can make training diverge.
    """

    def __init__(self) -> None:
        self._warned: set[Params] = set()
        self._looks: Counter[Key] = Counter()  # consecutive looks that found an unusual share
        self._elements: dict[Key, int] = {}  # of every key that has a gradient, whatever its codec
        self._unfit: dict[Params, dict[Key, _Unfit]] = defaultdict(dict)

    def look(self, pushes: Iterable[Prepared]) -> None:
        """In rounds 8, 16, ...: judge the keys by the push that `SentShare.count` looked at last."""
        suspects: dict[Params, Scaled] = {}
        for push in pushes:
            if not is_watched(push.round):
                continue
            codec = push.codec
            key = push.encoder.key
            self._elements[key] = 0 if push.encoder.sent.only_zeros else push.encoder.n
            if not isinstance(codec, Scaled) or codec.params in self._warned:
                continue
            self._unfit[codec.params].pop(key, None)
            if (unfit := self._judge(push, codec)) is not None:
                self._unfit[codec.params][key] = unfit
                self._elements[key] = unfit.elements
                suspects[codec.params] = codec
        for params, codec in suspects.items():
            keys = self._unfit[params]
            if sum(unfit.elements for unfit in keys.values()) < LEAST_PART * sum(self._elements.values()):
                keys = {key: unfit for key, unfit in keys.items() if unfit.share > codec.usual_shares[1]}
            if keys and params not in self._warned:
                self._warned.add(params)
                _warn(codec, keys)

    def _judge(self, push: Prepared, codec: Scaled) -> _Unfit | None:
        # dgc, the codec that masks momentum, sends a set share. Judge it by how much its clipping leaves.
        share = push.clip if codec.masks_momentum else push.encoder.sent.latest
        key, (least, most) = push.encoder.key, codec.usual_shares
        self._looks[key] = 0 if least <= share <= most else self._looks[key] + 1
        if self._looks[key] < PATIENCE:
            return None
        threshold = threshold_for(as_float32(on_host(push.flat)))  # 0 for a gradient of zeros
        return _Unfit(push.encoder.n, share, threshold) if threshold and not codec.is_set_to(threshold) else None


def _warn(codec: Scaled, unfit: Mapping[Key, _Unfit]) -> None:
    """The largest key gives the figures, because it matters most."""
    key, (_, share, threshold) = max(unfit.items(), key=lambda item: item[1].elements)
    others = f" and {len(unfit) - 1} more" if len(unfit) > 1 else ""
    if share > codec.usual_shares[1]:
        fault = "saturates in"
        result = "so its updates are too small"
    else:
        fault = "transmits only"
        result = "so training will barely progress"
    log.warning(
        "compression: %s %s %.3g %% of the gradient of key %r%s, %s. Its %s",
        codec.params.type,
        fault,
        100 * share,
        key,
        others,
        result,
        codec.advice(threshold),
    )
