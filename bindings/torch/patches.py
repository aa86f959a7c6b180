"""`Patches`: reversible changes to a library's objects, for cases where the library has no public hook."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from types import MethodType
from typing import Any


class Patches(contextlib.ExitStack):
    """A set of reversible changes to individual objects, never to their classes. `close` undoes them."""

    def set(self, owner: Any, name: str, value: Any) -> None:
        """Set an instance attribute of `owner`. `close` restores the previous value, or removes the attribute."""
        if name in vars(owner):
            self.callback(setattr, owner, name, vars(owner)[name])
        else:
            self.callback(vars(owner).pop, name, None)
        setattr(owner, name, value)

    def set_class(self, owner: Any, kind: type) -> None:
        """Change the class of `owner` to `kind`, until `close`."""
        self.callback(setattr, owner, "__class__", type(owner))
        owner.__class__ = kind

    def override(self, owner: Any, **members: Any) -> None:
        """Change the class of `owner` to a new subclass that has these properties or methods.

        The subclass has the original's name, and `close` restores the original class.

        Copies and pickles of `owner` have the original class.
        """
        original_class = type(owner)

        # The subclass takes the original's names, and has copies and pickles recreate the original class.
        members["__module__"] = original_class.__module__
        members["__qualname__"] = original_class.__qualname__
        members["__reduce_ex__"] = lambda this, _: (object.__new__, (original_class,), this.__getstate__())
        self.set_class(owner, type(original_class.__name__, (original_class,), members))

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Turn calls of a method into `wrapper(method, *args, **kwargs)`. Copies of `owner` keep the plain method.

        The replacement is a bound method in an instance attribute of `owner`, which `close` undoes.
        """
        original = getattr(owner, name)

        @functools.wraps(original)
        def method(this: Any, *args: Any, **kwargs: Any) -> Any:
            """Call the wrapper for `owner` itself, and the class's unpatched method for a copy of `owner`."""
            if this is not owner:
                return getattr(type(this), name)(this, *args, **kwargs)
            return wrapper(original, *args, **kwargs)

        # Learning-rate schedulers need the optimizer's `step` to be a bound method.
        self.set(owner, name, MethodType(method, owner))
