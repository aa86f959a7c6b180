"""Refuses a fixed `2bit` threshold with which almost nothing of the gradients reaches the model.

A threshold that is far too large sends nothing, and one that is far too small sends only a tiny part of each element.
Either way, the rest piles up in the residuals. docs/measured/published.md has the measurements.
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
MIN_SENT_FRACTION = 0.08
"""Every measured setting that had sent less of its gradients lost over five points of accuracy."""
_SAMPLED_ELEMENTS = 2**20
"""The approximate number of a large key's elements that are read, which bounds the memory."""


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

    # Read a strided sample, in units of the threshold. An odd stride does not follow one column of a matrix.
    stride = encoder.n // _SAMPLED_ELEMENTS | 1
    gradient = np.nan_to_num(as_float32(on_host(push.flat[::stride]))) / np.float64(threshold)
    residual = on_host(encoder.residual[::stride]) / np.float64(threshold)

    # The counted pushes may miss all that was sent, so two other signs count too. A sparse gradient leaves residuals
    # near the threshold. For a constant one, the sum of the pushes and the residual differ by whole thresholds.
    near_threshold = np.count_nonzero(np.abs(residual) >= 0.5)
    difference = np.abs((push.round - 1) * gradient - residual)
    is_whole = (np.abs(difference - np.rint(difference)) < 1e-3) & (difference < push.round)
    uncounted = max(near_threshold, np.rint(difference[is_whole]).sum()) * stride

    sent = max(encoder.sent.sent * SAMPLING_INTERVAL, uncounted)
    return _Measurement(encoder.n, float(sent * threshold), float(np.abs(residual).sum() * stride * threshold))
