"""What a push tells the store's optimizer about its update. The scheduler imports this, so it does without NumPy."""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvstore.shared_types import Count, Entry


class UpdateTerms(Entry, frozen=True):
    """The numbers of one update that a server cannot know.

    `num_update`: the largest update count of all keys, which a schedule follows; 0 if it is this key's own.
    `rescale_grad`: replaces the optimizer's, unless it is None.
    """

    num_update: Count = 0
    rescale_grad: float | None = None


def joint_terms(terms: Sequence[UpdateTerms]) -> UpdateTerms:
    """Return the terms of a round, whatever the order of its pushes. Unequal batch sizes count as their mean."""
    scales = [own.rescale_grad for own in terms if own.rescale_grad is not None]
    if len(set(scales)) > 1:
        scales = [len(scales) / math.fsum(1 / scale for scale in scales)]
    return UpdateTerms(max(own.num_update for own in terms), scales[0] if scales else None)
