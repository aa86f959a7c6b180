"""`Interval`: lets the job decide when a framework's interval ends."""

from __future__ import annotations

from collections.abc import Callable


class Interval(int):
    """An `int` for which `count % interval` returns `remainder(count)`.

    To all other code, and in files, it is a plain `int`.

    Frameworks end an accumulation, log and save when one of their counters is a multiple of a setting. That fails once
    the length of a step changes in mid-run, and they have no hook for it.
    """

    _remainder: Callable[[int], int]

    def __new__(cls, value: int, remainder: Callable[[int], int]) -> Interval:
        """Create the integer `value`, with the function `remainder` that answers `count % interval`."""
        interval = super().__new__(cls, value)
        interval._remainder = remainder
        return interval

    def __rmod__(self, count: int) -> int:
        """Return `remainder(count)` as the result of `count % self`, instead of the arithmetic remainder."""
        return self._remainder(count)

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle and copy it as a plain `int`."""
        return int, (int(self),)


def counted_from(first: int, length: int) -> int:
    """Return an integer equal to `length`, for which `count % result` is `(count - first) % length`.

    It is the plain `length` if `first` is a multiple of that, and otherwise an `Interval`.
    """
    return length if first % length == 0 else Interval(length, lambda count: (count - first) % length)
