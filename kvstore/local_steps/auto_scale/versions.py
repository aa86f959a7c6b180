"""The versions of the scaling rule. A resumed job keeps the version of the release that began it.

This table is the only place that tells the versions apart. The formulas of earlier ones are in `compat/scaling_rules`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from kvstore.compat import scaling_rules as earlier
from kvstore.local_steps.auto_scale.coordinates import fixed_slices
from kvstore.local_steps.auto_scale.division import ORTHOGONAL
from kvstore.local_steps.auto_scale.rule import Scaling, scaling_for
from kvstore.shared_types import Key

RULE_VERSION = 3
"""The version that new jobs use."""


@dataclass(frozen=True, kw_only=True)
class ScalingRule:
    """The parts of the scaling rule that differ between its versions. The defaults are the current rule."""

    scaling_for: Callable[..., Scaling] = scaling_for
    """Computes the factors that workers and servers apply. It takes the arguments of `rule.scaling_for`."""
    sample_slices: Callable[[Mapping[Key, int], int], Iterator[tuple[Key, slice]]] = fixed_slices
    """Chooses the weights from which the diversity is measured, given the arrays' sizes and the step count."""
    halve_parts_above: float = ORTHOGONAL
    """The disagreement above which the job halves the parts of its accumulation."""
    has_gain: bool = True
    """Whether the learning rate follows the gain."""
    follows_diversity: bool = True
    """Whether the factors and the parts depend on the measured gradient diversity."""


_CURRENT_RULE = ScalingRule()
_EARLIER_RULES = {
    # gradkv 0.6
    0: ScalingRule(
        scaling_for=earlier.scaling_of_version_1,
        sample_slices=earlier.moving_slices,
        halve_parts_above=0.75,
        has_gain=False,
        follows_diversity=False,
    ),
    # gradkv 0.7
    1: ScalingRule(
        scaling_for=earlier.scaling_of_version_1,
        sample_slices=earlier.moving_slices,
        halve_parts_above=0.75,
        has_gain=False,
    ),
    # gradkv 0.8
    2: ScalingRule(scaling_for=earlier.scaling_of_version_2, sample_slices=earlier.moving_slices, has_gain=False),
}


def rule_of_version(version: int) -> ScalingRule:
    """Return the scaling rule that a job with this `Agreement.rule_version` follows.

    An unknown version gets the current rule.
    """
    return _EARLIER_RULES.get(version, _CURRENT_RULE)
