"""Lets callers learn when a kernel is compiled rather than loaded from the cache, so that they can tell the user."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

_WAITING: list[Callable[[], None]] = []
"""The callbacks of the open `at_first_compilation` blocks that have not been called yet."""


@contextlib.contextmanager
def at_first_compilation(call: Callable[[], None]) -> Iterator[None]:
    """Within this context, call `call` once, just before the first kernel is compiled, if any is."""
    _WAITING.append(call)
    try:
        yield
    finally:
        # The callback is no longer in the list if it has been called.
        with contextlib.suppress(ValueError):
            _WAITING.remove(call)


def compilation_begins() -> None:
    """Call and remove all waiting callbacks, latest first. A backend calls this before it compiles a kernel."""
    # `pop` raises IndexError when no callback is left.
    with contextlib.suppress(IndexError):
        while True:
            _WAITING.pop()()
