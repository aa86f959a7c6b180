"""Measures the fraction of a gradient's elements that a codec sends, and warns if it is almost none or almost all.

A threshold, clip or range that does not suit the gradient's scale causes no error: the model merely learns little, or
late. So every eighth push of a key is sampled.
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
    from kvstore.compression.encoder import PreparedGradient

log = logging.getLogger(__name__)

SAMPLING_INTERVAL = 8
"""The number of rounds between two sampled pushes of a key."""
SAMPLE = 256
"""The approximate number of elements from which the norms of a gradient and of its residual are estimated."""
UNUSUAL_CHECKS_TO_WARN = 3
"""The number of consecutive checks that must find an unusual share before a warning is logged."""
MIN_STALLED_FRACTION = 0.1
"""The minimum fraction of the model's elements that stalled keys must hold to cause a warning.

A model trains well despite a few stalled biases.
"""


class SentShare:
    """Statistics of one key's pushes: the share of elements that were sent, rather than omitted or zero.

    Attributes:
        elements: The total number of elements in the sampled pushes.
        sent: How many of these were sent, possibly estimated.
    """

    def __init__(self) -> None:
        """Start with no pushes counted."""
        self.elements = 0
        self.sent = 0.0
        self.unsent = 0.0
        """The residual's norm divided by the gradient's, as `weigh` last estimated it."""
        self.only_zeros = False
        """Whether the gradient's sample was all zeros at the last `weigh`."""

        # The round of the last sampled push, and the values of `elements` and `sent` before it.
        self._before = (0, 0, 0.0)

    def count(self, codec: Codec, payload: Payload, ctx: Context) -> None:
        """Add one chunk's payload to the statistics, if its round is sampled (1, 9, 17, ...)."""
        if is_counted(ctx.round) and ctx.n:
            self.count_share(ctx.n, codec.share_sent(payload, ctx), ctx.round)

    def count_share(self, elements: int, share: float, round: int) -> None:
        """Add a chunk of `elements` elements, of which the fraction `share` was sent. `round` must be `is_counted`.

        This does not check the round. The first chunk of a new round also starts the count for `latest`.
        """
        # The first chunk of a new round saves the totals, from which `latest` computes this push's share.
        if round != self._before[0]:
            self._before = (round, self.elements, self.sent)
        self.elements += elements
        self.sent += elements * share

    def count_raw(self, elements: int, round: int) -> None:
        """Count `elements` uncompressed elements as fully sent, if the round is sampled."""
        if is_counted(round):
            self.elements += elements
            self.sent += elements

    def weigh(self, gradient: Array, residual: Array | None, round: int) -> None:
        """Estimate `unsent` and `only_zeros` from a strided sample of the flat gradient and residual.

        This does nothing unless the round `is_weighed`.
        """
        sample = weighed_sample(gradient.size, round)
        if sample is not None:
            self.weigh_samples(gradient[sample], None if residual is None else residual[sample])

    def weigh_samples(self, gradient: Array, residual: Array | None = None) -> None:
        """Set `unsent` to the ratio of the samples' norms, residual over gradient, and update `only_zeros`.

        `unsent` becomes 0 if there is no residual, or if the gradient's norm is zero or not finite.
        """
        gradient_norm = _sample_norm(as_float32(on_host(gradient)))
        self.only_zeros = gradient_norm == 0
        self.unsent = (
            _sample_norm(residual) / gradient_norm if residual is not None and 0 < gradient_norm < math.inf else 0.0
        )

    @property
    def share(self) -> float:
        """The share of elements sent over all sampled pushes, or 0 before the first push."""
        return self.sent / max(self.elements, 1)

    @property
    def latest(self) -> float:
        """The share of elements sent in the last sampled push."""
        _, elements, sent = self._before
        return (self.sent - sent) / max(self.elements - elements, 1)


def is_counted(round: int) -> bool:
    """Return whether `SentShare` counts the elements sent in this round: 1, 9, 17, ..."""
    return round % SAMPLING_INTERVAL == 1


def is_watched(round: int) -> bool:
    """Return whether `SentWatch.check` checks the pushes of this round: 8, 16, 24, ..."""
    return round % SAMPLING_INTERVAL == 0


def is_weighed(round: int) -> bool:
    """Return whether `SentShare.weigh` reads this round's push: in rounds 1, 2, 4, ... 64, and then in every 64th."""
    # `round & (round - 1)` is 0 for the powers of two.
    return round % 64 == 0 or round & (round - 1) == 0


def _sample_norm(sample: Array) -> float:
    """Return the L2 norm of a 1-d sample, computed in float64 on the host."""
    values = on_host(sample).astype(np.float64)
    return math.sqrt(values @ values)


def weighed_sample(n: int, round: int) -> slice | None:
    """Return the strided slice of about `SAMPLE` of `n` elements that `SentShare.weigh` reads in this round.

    Return None unless the round `is_weighed`.
    """
    if not is_weighed(round):
        return None

    # The stride is odd, so that the sample does not follow one column of a matrix.
    return slice(None, None, n // SAMPLE | 1)


def share_of(keys: Iterable[SentShare]) -> float:
    """Return the share of elements sent over several keys together, weighted by their counted elements."""
    counted = [(key.sent, key.elements) for key in keys]
    return sum(sent for sent, _ in counted) / max(sum(elements for _, elements in counted), 1)


class _UnsuitedKey(NamedTuple):
    """The measurements of a key whose codec setting does not suit its gradient.

    Attributes:
        elements: The size of the key.
        share: The share of elements that is sent.
        threshold: The `2bit` threshold that would suit the gradient.
    """

    elements: int
    share: float
    threshold: float


class SentWatch:
    """Warns if a codec's threshold, clip or range does not suit the gradients, at most once per setting.

    It judges the whole model, whose keys may be pushed in separate calls. *Stalled* keys, which send almost nothing,
    must hold `MIN_STALLED_FRACTION` of the model's elements. One *saturated* key, which sends almost everything, is
    enough however small it is: its gradient arrives late, which can make training diverge.
    """

    def __init__(self) -> None:
        """Start with no keys checked and no warnings given."""
        self._warned: set[Params] = set()
        self._looks: Counter[Key] = Counter()  # Consecutive checks that found an unusual share.
        self._elements: dict[Key, int] = {}  # The size of each key with a gradient, whatever its codec.
        self._unfit: dict[Params, dict[Key, _UnsuitedKey]] = defaultdict(dict)  # The unsuited keys of each setting.

    def check(self, pushes: Iterable[PreparedGradient]) -> None:
        """Check the pushes of rounds 8, 16, ..., and log a warning if a setting does not suit their keys.

        Each key is judged by its last sampled push (`SentShare.latest`). Only `Scaled` codecs are checked.
        """
        suspects: dict[Params, Scaled] = {}
        for push in pushes:
            if not is_watched(push.round):
                continue
            codec = push.codec
            key = push.encoder.key
            self._elements[key] = 0 if push.encoder.sent.only_zeros else push.encoder.n

            if not isinstance(codec, Scaled) or codec.params in self._warned:
                continue

            # Replace the key's earlier verdict.
            self._unfit[codec.params].pop(key, None)
            if (unfit := self._judge(push, codec)) is not None:
                self._unfit[codec.params][key] = unfit
                self._elements[key] = unfit.elements
                suspects[codec.params] = codec

        # If the unsuited keys are only a small part of the model, warn about the saturated ones alone.
        for params, codec in suspects.items():
            keys = self._unfit[params]
            unfit_elements = sum(unfit.elements for unfit in keys.values())
            if unfit_elements < MIN_STALLED_FRACTION * sum(self._elements.values()):
                keys = {key: unfit for key, unfit in keys.items() if unfit.share > codec.usual_shares[1]}
            if keys and params not in self._warned:
                self._warned.add(params)
                _warn(codec, keys)

    def _judge(self, push: PreparedGradient, codec: Scaled) -> _UnsuitedKey | None:
        """Update the key's count of consecutive unusual shares, and return its measurements if a warning is due.

        A share is unusual outside the codec's `usual_shares`. For `dgc`, the clipping factor is judged instead.

        Return None before `UNUSUAL_CHECKS_TO_WARN` unusual shares in a row, for an all-zero gradient, and if the codec
        is already set as the warning would advise.
        """
        # `dgc`, the codec that masks momentum, sends a fixed share. So it is judged by its clipping factor instead.
        share = push.clip if codec.masks_momentum else push.encoder.sent.latest
        key = push.encoder.key
        (min_share, max_share) = codec.usual_shares
        self._looks[key] = 0 if min_share <= share <= max_share else self._looks[key] + 1
        if self._looks[key] < UNUSUAL_CHECKS_TO_WARN:
            return None

        threshold = threshold_for(as_float32(on_host(push.flat)))  # This is 0 for an all-zero gradient.
        return _UnsuitedKey(push.encoder.n, share, threshold) if threshold and not codec.is_set_to(threshold) else None


def _warn(codec: Scaled, unfit: Mapping[Key, _UnsuitedKey]) -> None:
    """Log that the codec saturates or sends too little of the `unfit` keys, with the codec's advice.

    The figures are those of the largest key, because it matters most.
    """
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
