"""Identifies machines and assigns local ranks, for launchers whose workers arrive one by one."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path


def this_machine() -> str:
    """Return an id that all processes of this machine or container share: the host name and the boot id.

    The two are separated by a space. If the boot id cannot be read, the id is only the host name.

    The host name alone is not enough, since cloned machines may share it.
    """
    name = socket.gethostname()
    with suppress(OSError):
        name += " " + Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return name


def free_local_rank(taken: Iterable[int]) -> int:
    """Return the lowest local rank that is not taken, so that a replacement gets the GPU of the worker it replaces."""
    used = set(taken)
    return next(number for number in count() if number not in used)
