"""Detects that the step after the first round has undone that round, as an optimizer with unknown copies does.

With such a copy, training continues as if the round had not happened. An ordinary update also returns to the earlier
weights if it reaches this worker's optimum in one step, or projects onto a constraint. This module rules out both
cases.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

import torch
from kvstore.bindings.torch.model.parameters import as_stored
from kvstore.values.buckets import on_host
from torch import Tensor

SAMPLE = 2048
"""The maximum number of elements that are read from each parameter."""
MIN_MOVED_ELEMENTS = 32
"""A round must have moved this many sampled elements to be judged. A step may reverse fewer by chance."""
MIN_CHECKED_ROUND_STEPS = 3
"""The minimum length of a checked round, in steps. With fewer, one ordinary step may be as large as its change."""
MIN_STEPS_BEFORE_CHECK = 4
"""The minimum number of steps before the checked round, so that the progress until then can exceed `GRADUAL`."""
KEPT = 0.3
"""A round counts as undone only if the next step leaves less than this fraction of its change."""
REMAINING = 0.9
"""The distance to the weights without the round must also shrink below this fraction of the round's change.

An oscillation keeps none of the change on average, but does not get nearer.
"""
GRADUAL = 2.5
"""The progress before the round must exceed this many early steps.

Updates that go most of the way back in one step would also have made their progress in fewer steps than this.
"""

Sample = dict[str, Tensor]


class Evidence(NamedTuple):
    """Sums of squares, over the sampled elements that a round has moved, that show whether it was undone.

    `elements` counts those elements. The values of several processes can be added up.
    """

    elements: float = 0.0
    change: float = 0.0
    """The change that the round made."""
    from_before: float = 0.0
    """The distance of the next step's result from the weights before the round."""
    from_extrapolated: float = 0.0
    """The distance of the next step's result from the weights before the round plus the previous step.

    Momentum would repeat that step.
    """
    early_step: float = 0.0
    """The change from the first sample to the second."""
    progress: float = 0.0
    """The change from the start of `early_step` until the round."""
    step: float = 0.0
    """The step after the round."""

    @property
    def is_enough(self) -> bool:
        """Whether the round has moved enough sampled elements to be judged."""
        return self.elements >= MIN_MOVED_ELEMENTS

    @property
    def is_undone(self) -> bool:
        """Whether the step after the round has reversed most of its change, although training moves gradually."""
        # The fields are squared distances, so the thresholds are squared too.
        if not self.is_enough or self.progress <= GRADUAL**2 * self.early_step:
            return False

        # `kept` is the fraction of the round's change that is left: a projection onto it, by the law of cosines.
        kept = (self.from_before + self.change - self.step) / (2 * self.change)
        remaining = min(self.from_before, self.from_extrapolated)
        return kept < KEPT and remaining < REMAINING**2 * self.change


def sample(tensors: Mapping[str, Tensor]) -> Sample:
    """Return a copy of up to `SAMPLE` evenly spaced elements of each tensor, in float32 or float64."""
    samples = {}
    for name, tensor in tensors.items():
        flat = as_stored(tensor).reshape(-1)

        # `| 1` makes the stride odd, because an even stride would meet only a few columns.
        stride = max(1, math.ceil(len(flat) / SAMPLE)) | 1
        dtype = torch.float64 if flat.dtype == torch.float64 else torch.float32
        samples[name] = flat[::stride].to(dtype, copy=True)
    return samples


def weigh(first: Sample, second: Sample, previous: Sample, before: Sample, after: Sample, now: Sample) -> Evidence:
    """Return the `Evidence` summed over all parameters, from six samples of the weights.

    A parameter is skipped unless all six samples have it with the same size, and if the next step has left it
    unchanged.

    Args:
        first, second: The weights at the first two steps.
        previous: The weights one step before the round.
        before, after: The weights just before and just after the round.
        now: The weights after the next step.
    """
    total = torch.zeros(len(Evidence._fields), dtype=torch.float64, device="cpu")
    names = list(now)
    first, second, previous, before, after, now = (
        dict(on_host(item.items())) for item in (first, second, previous, before, after, now)
    )

    # A parameter counts only if all six samples have it, with the same size.
    for name in names:
        series = [item.get(name) for item in (first, second, previous, before, after, now)]
        if any(item is None or item.shape != now[name].shape for item in series):
            continue
        if torch.equal(now[name], after[name]):  # The step has skipped it, as after an overflow.
            continue
        total += _weigh_one(*(item.double() for item in series if item is not None))
    return Evidence(*total.tolist())


def _weigh_one(first: Tensor, second: Tensor, previous: Tensor, before: Tensor, after: Tensor, now: Tensor) -> Tensor:
    """Return the fields of `Evidence` for one parameter, as a tensor. The arguments are those of `weigh`.

    Only elements that the round has moved count, except those that were zero or at the minimum or maximum of `before`.
    """
    # Leave out weights at a bound or at zero, because clipping and masks put them back there.
    is_free = (before != 0) & (before > before.min()) & (before < before.max())
    is_counted = is_free & (after != before)

    # The differences are in the order of the fields of `Evidence`. The ones count the elements.
    extrapolated = before + (before - previous)
    differences = [
        torch.ones_like(now),
        after - before,
        now - before,
        now - extrapolated,
        second - first,
        before - first,
        now - after,
    ]
    return torch.stack([difference[is_counted].square().sum() for difference in differences])
