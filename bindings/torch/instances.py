"""Finds the live objects of a class, for bindings that are given parameters but need to know their modules."""

from __future__ import annotations

import gc
from typing import Any


def instances_of(kind: type) -> list[Any]:
    """Return the objects of a class and its subclasses.

    `gc.get_objects` would also return a tuple that another thread is still building, and so crash that thread.
    """
    own = [referrer for referrer in gc.get_referrers(kind) if type(referrer) is kind]
    subclasses: list[type] = type.__subclasses__(kind)
    return own + [found for subclass in subclasses for found in instances_of(subclass)]
