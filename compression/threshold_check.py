"""Refuses a fixed `2bit` threshold with which almost nothing of the gradients reaches the model.

A threshold that is far too large sends nothing, and one that is far too small sends only a tiny part of each element.
Either way, the rest piles up in the residuals. "Fixed thresholds" in docs/measured/published.md has the measurements.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from kvstore.compression.codecs.twobit import TwoBit
from kvstore.compression.conversions import as_float32, on_host
from kvstore.compression.sent_share import SAMPLING_INTERVAL
from kvstore.errors import ConfigError
from kvstore.shared_types import Key

if TYPE_CHECKING:
    from kvstore.compression.encoder import PreparedGradient

MEASURED_ROUND = 128
"""The round in which each key is measured. Shorter programs, such as tests of MXNet's rule, are never refused."""
JUDGED_ROUND = MEASURED_ROUND + SAMPLING_INTERVAL
"""The round in which the whole model is judged. It is later, because the keys may be pushed in separate calls."""
MIN_SENT_FRACTION = 0.05
"""Every measured training that had sent less of its gradients lost over five points of accuracy."""


class _Measurement(NamedTuple):
    """A key's number of elements, and the L1 norms of what its pushes have sent and of its residual."""

    elements: int
    sent: float
    unsent: float


class ThresholdCheck:
    """Judges once, early in a training, how much of the model's gradients a fixed `2bit` threshold has sent."""

    def __init__(self) -> None:
        self._measurements: dict[Key, _Measurement] = {}
        self._elements: dict[Key, int] = {}
        """The size of each key, whatever its codec."""

    def check(self, pushes: Iterable[PreparedGradient]) -> None:
        """Measure the pushes of `MEASURED_ROUND`, and raise ConfigError in `JUDGED_ROUND` if too little was sent."""
        for push in pushes:
            if push.round == MEASURED_ROUND:
                self._elements[push.encoder.key] = push.encoder.n
                if (measurement := _measure(push)) is not None:
                    self._measurements[push.encoder.key] = measurement
            elif push.round == JUDGED_ROUND and self._measurements:
                self._judge()

    def _judge(self) -> None:
        """Raise ConfigError if the measured keys are most of the model, and have sent too little. Else forget them."""
        elements, sent, unsent = map(sum, zip(*self._measurements.values(), strict=True))
        if 2 * elements > sum(self._elements.values()) and sent < MIN_SENT_FRACTION * (sent + unsent):
            raise ConfigError(
                f"in {MEASURED_ROUND} steps, 2bit has sent only {100 * sent / (sent + unsent):.2g} % of the gradients, "
                "so the model does not train: the fixed threshold is far from their magnitude. Omit 'threshold', "
                "which then adapts, or choose one with `gradkv bench-codec --array gradient.npy`"
            )
        self._measurements.clear()


def _measure(push: PreparedGradient) -> _Measurement | None:
    """Return what a key has sent before this push, or None unless it has a fixed threshold and error feedback.

    A resumed training also gives None, because its residual is older than the count of sent elements.
    """
    encoder = push.encoder
    threshold = push.codec.params.threshold if isinstance(push.codec, TwoBit) else "auto"
    is_resumed = encoder.earlier != 0 or encoder.sent.elements * SAMPLING_INTERVAL < encoder.n * MEASURED_ROUND
    if threshold == "auto" or encoder.residual is None or is_resumed:
        return None

    # The sampled pushes may miss every element that a constant or sparse gradient sends. So also count the elements
    # that this gradient would have sent, had it been pushed in every round.
    magnitudes = np.minimum(np.abs(as_float32(on_host(push.flat))), threshold)
    if_constant = float(np.floor(magnitudes / threshold * MEASURED_ROUND).sum())
    sent = max(encoder.sent.sent * SAMPLING_INTERVAL, if_constant) * threshold
    return _Measurement(encoder.n, sent, float(np.abs(on_host(encoder.residual)).sum(dtype=np.float64)))
