"""Distinguishes a script's own save methods from those of its libraries.

gradkv may call a library's method, because that only writes files. A script's override may also merge an adapter, cast
the model or upload it. So gradkv never calls an override.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

_LIBRARIES = frozenset(
    {"axolotl", "llamafactory", "peft", "sentence_transformers", "transformers", "trl", "unsloth", "unsloth_zoo"}
    | {"accelerate", "huggingface_hub", "kvstore", "torch"}  # These only decorate the methods of the others.
)
"""The packages whose methods gradkv may call. All other code counts as the script's."""


def is_overridden(owner: object, name: str) -> bool:
    """Return whether the script has its own version of the method `name`, in a subclass or by assignment.

    It has if any definition of `name`, on `owner` or its classes, comes from outside the `_LIBRARIES`. A missing method
    is not overridden.
    """
    return not all(map(_is_of_library, _definitions(owner, name)))


def library_method(owner: object, name: str) -> Callable[..., Any] | None:
    """Return the libraries' version of the method `name`, bound to `owner`, bypassing all of the script's versions.

    The result is None if the libraries have no version beneath the script's.
    """
    if not is_overridden(owner, name):
        return getattr(owner, name, None)

    # A library's method may call `super()`, so only those that come after the script's last one are safe.
    method = None
    for definition in reversed(_definitions(owner, name)):
        if not _is_of_library(definition):
            break
        method = definition.__get__(owner)
    return method


def _definitions(owner: object, name: str) -> list[Any]:
    """Return all definitions of `name` on `owner` and its classes, in the order in which Python looks them up."""
    namespaces = [getattr(owner, "__dict__", {}), *map(vars, type(owner).__mro__)]
    return [namespace[name] for namespace in namespaces if name in namespace]


def _is_of_library(function: object) -> bool:
    """Return whether `function`, and every function that it wraps, is defined in one of the `_LIBRARIES`."""
    # `functools.wraps` copies `__module__`, so each wrapper's globals say where it is defined.
    module = getattr(function, "__globals__", {}).get("__name__", "")
    if module.partition(".")[0] not in _LIBRARIES:
        return False
    return not hasattr(function, "__wrapped__") or _is_of_library(function.__wrapped__)
