"""The formulas of `auto_scale` for resumed jobs that gradkv 0.6, 0.7 or 0.8 began.

These rules have no gain. They replace the number of machines by a smaller one where the machines' updates agree.
`local_steps/auto_scale/versions.py` says which job uses which. The results must not change by a bit.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from kvstore.local_steps.auto_scale.coordinates import COORDINATES
from kvstore.local_steps.auto_scale.division import disagreement
from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.shared_types import Key


def scaling_of_version_1(
    machines: float,
    sync_every: int,
    diversity: float | None = None,
    parts: float = 1.0,
    *,
    gain: float = 1.0,
    has_gained: bool = False,
) -> Scaling:
    """Return the factors of gradkv 0.6 and 0.7, whose exponents are constant. The gain is ignored."""
    return _scaling(machines, sync_every, diversity, parts, rate_exponent=0.5, momentum_exponent=0.3)


def scaling_of_version_2(
    machines: float,
    sync_every: int,
    diversity: float | None = None,
    parts: float = 1.0,
    *,
    gain: float = 1.0,
    has_gained: bool = False,
) -> Scaling:
    """Return the factors of gradkv 0.8, which has less outer momentum in rounds over 9 steps. The gain is ignored."""
    momentum_exponent = max(0.5 * math.sqrt(min(9 / sync_every, 1)), 0.3)
    return _scaling(machines, sync_every, diversity, parts, rate_exponent=0.6, momentum_exponent=momentum_exponent)


def _scaling(
    machines: float,
    sync_every: int,
    diversity: float | None,
    parts: float,
    *,
    rate_exponent: float,
    momentum_exponent: float,
) -> Scaling:
    """Return the factors of a rule without a gain, in which the number of independent machines limits each factor.

    The exponents are the powers of `parts` that divide the learning rate, and that lengthen a steady outer step.
    """
    # `diversity` measures how much the machines' updates differ. Machines that agree count as fewer.
    independent = machines if diversity is None else _independent_machines(machines, diversity)
    factor = max(min(independent, machines / parts), 1.0) ** 0.25

    # The momentum fades in rounds of more than 6 steps per part.
    momentum = 1 - 1 / (factor * parts**momentum_exponent)
    faded_momentum = momentum ** max(sync_every / parts / 6, 1)

    # With a measured diversity, the exponent of beta1 is limited to the nearest power of two.
    beta1_power = round(machines)
    if diversity is not None:
        beta1_power = min(beta1_power, 1 << round(math.log2(max(independent, parts))))
    return Scaling(machines, factor * parts**-rate_exponent, beta1_power, faded_momentum)


def _independent_machines(machines: float, diversity: float) -> float:
    """Return a count between 1, for identical updates, and `machines`, from a disagreement of 0.5 on.

    In between, it grows with the cube of the `disagreement` that follows from `diversity`.
    """
    if machines == 1:
        return 1.0
    return 1 + (machines - 1) * min(disagreement(diversity, machines) / 0.5, 1.0) ** 3


def moving_slices(sizes: Mapping[Key, int], step: int) -> Iterator[tuple[Key, slice]]:
    """Yield slices that sample the concatenated arrays at one odd stride, from an offset that moves with `step`."""
    # The stride is the total size over `COORDINATES`, rounded up and made odd. `first` carries the position of the next
    # sample over from one array to the next.
    stride = -(-sum(sizes.values()) // COORDINATES) | 1
    first = step % stride
    for key, size in sizes.items():
        if first < size:
            yield key, slice(first, None, stride)
        first = (first - size) % stride
