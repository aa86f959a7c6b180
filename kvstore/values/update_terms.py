"""The values that a push passes to the store's optimizer. The scheduler imports this module, so it avoids NumPy."""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvstore.shared_types import Count, Entry


class UpdateTerms(Entry, frozen=True):
    """The inputs of one optimizer update that a server cannot know, and that a worker sends with its push.

    Attributes:
        num_update: The largest update count of all keys, which a schedule follows. It is 0 if that is this key's own
            count.
        rescale_grad: The factor that replaces the optimizer's `rescale_grad`, or None to keep that.
    """

    num_update: Count = 0
    rescale_grad: float | None = None


def joint_terms(terms: Sequence[UpdateTerms]) -> UpdateTerms:
    """Combine the terms of a round's pushes into one, independently of their order.

    Pushes without a `rescale_grad` are ignored for that field, which is None if no push has one.

    The largest `num_update` wins. Different `rescale_grad` factors give their harmonic mean, so unequal batch sizes
    count as their mean.
    """
    scales = [push.rescale_grad for push in terms if push.rescale_grad is not None]
    if len(set(scales)) > 1:
        scales = [len(scales) / math.fsum(1 / scale for scale in scales)]
    return UpdateTerms(max(push.num_update for push in terms), scales[0] if scales else None)
