"""Tells the user when kernels are compiled, as opposed to loaded from the cache."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

_WAITING: list[Callable[[], None]] = []


@contextlib.contextmanager
def at_first_compilation(call: Callable[[], None]) -> Iterator[None]:
    """Call `call` once if a kernel has to be compiled during the block, before that begins."""
    _WAITING.append(call)
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):
            _WAITING.remove(call)


def compilation_begins() -> None:
    """A backend calls this for each kernel that is not in its cache."""
    with contextlib.suppress(IndexError):
        while True:
            _WAITING.pop()()
