"""Supports both of Lightning's packages, which have separate classes.

A callback has to derive from the `Callback` of the package that the user's script uses.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def _callback_classes() -> tuple[type, ...]:
    """Return the `Callback` classes of the packages that are imported, or if none is, of all installed ones.

    Raises ImportError if Lightning is not installed.
    """
    names = [name for name in _PACKAGES if name in sys.modules]
    names = names or [name for name in _PACKAGES if find_spec(name.partition(".")[0])]
    if not names:
        raise ImportError("kvstore.bindings.lightning needs Lightning: pip install lightning", name="lightning")
    return tuple(import_module(name).Callback for name in names)


Callback: Any = type("Callback", _callback_classes(), {"__module__": __name__})


def is_instance(value: object, *class_names: str) -> bool:
    """Return whether the class of `value`, or a base of it, has one of these names.

    Unlike `isinstance`, that works for both packages.
    """
    return any(parent.__name__ in class_names for parent in type(value).__mro__)
