"""Checks and patches a framework's objects, where the framework has no public hook."""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Collection

from torch.torch_version import TorchVersion

from kvstore.bindings.torch.patches import Patches as Patches
from kvstore.errors import NotSupportedError
from kvstore.torch_internals import warn_of_missing


def require(package: str, owner: object, *members: str) -> None:
    """Raise NotSupportedError unless `owner`, an object of `package`, has all these attributes or dotted paths."""
    if missing := first_missing(owner, *members):
        raise missing_member_error(package, missing)


def first_missing(owner: object, *members: str) -> str | None:
    """Return "Class.member" for the first of these attributes or dotted paths that `owner` lacks, or None."""
    for member in members:
        try:
            operator.attrgetter(member)(owner)
        except AttributeError:
            return f"{type(owner).__name__}.{member}"
    return None


def fall_back_to_broadcast(package: str, missing: str, own_tensors: Collection[int]) -> None:
    """Warn once that the framework's own broadcast stays, because `package` lacks the member `missing`.

    Raises NotSupportedError instead if there are `own_tensors`, which that broadcast would overwrite.
    """
    if own_tensors:
        raise missing_member_error(package, missing)
    warn_of_missing(package, missing, "the whole model is broadcast, also to ranks that have it")


def require_version(package: str, oldest: str, use: str) -> None:
    """Raise NotSupportedError if the imported `package` is older than `oldest`, which the feature `use` needs."""
    if (installed := TorchVersion(sys.modules[package].__version__)) < oldest:
        raise NotSupportedError(
            f"gradkv needs {package} {oldest} or later for {use}, but {installed} is installed: upgrade {package} to a "
            "version that your other packages allow"
        )


def missing_member_error(package: str, member: str) -> NotSupportedError:
    """Return the error for a version of an imported package that lacks something that a binding relies on."""
    return NotSupportedError(
        f"gradkv needs {member}, which is missing in {package} {sys.modules[package].__version__}: upgrade gradkv, or "
        f"install a version of {package} that it was tested with"
    )


def calling_before(callback: Callable[[], object]) -> Callable[..., object]:
    """Return a wrapper for `Patches.wrap` that calls `callback()` before the method."""

    def wrapper[**P, R](method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the callback, and then the method."""
        callback()
        return method(*args, **kwargs)

    return wrapper


def calling_after[R](callback: Callable[[R], object]) -> Callable[..., R]:
    """Return a wrapper for `Patches.wrap` that passes the method's result to `callback`, and then returns it."""

    def wrapper[**P](method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the method, and then the callback."""
        result = method(*args, **kwargs)
        callback(result)
        return result

    return wrapper


def view_of[Owner](owner: Owner, **attributes: object) -> Owner:
    """Return an object that shares the methods and the state of `owner`, but has other values for these attributes.

    Unlike a patch, it affects only the code that is given the view.
    """
    # A property takes precedence over the entry in `__dict__`, which the two objects share.
    properties = {name: _constant_property(value) for name, value in attributes.items()}
    view_class = type(type(owner).__name__, (type(owner),), properties)
    view: Owner = object.__new__(view_class)
    view.__dict__ = owner.__dict__
    return view


def _constant_property(value: object) -> property:
    """Return a read-only property that always gives `value`."""
    return property(lambda self: value)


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
