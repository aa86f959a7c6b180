"""Lightning comes as two packages with separate classes. A callback has to derive from those of the user's."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def _callback_classes() -> tuple[type, ...]:
    """Return `Callback` of the packages that the program has imported so far; if none, of all that are installed."""
    names = [name for name in _PACKAGES if name in sys.modules]
    names = names or [name for name in _PACKAGES if find_spec(name.partition(".")[0])]
    if not names:
        raise ImportError("kvstore.bindings.lightning needs Lightning: pip install lightning", name="lightning")
    return tuple(import_module(name).Callback for name in names)


Callback: Any = type("Callback", _callback_classes(), {"__module__": __name__})


def is_instance(value: object, *class_names: str) -> bool:
    """`isinstance` by the names of classes, which are the same in both packages."""
    return any(parent.__name__ in class_names for parent in type(value).__mro__)
