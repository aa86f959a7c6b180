"""`--import`: loads the modules that register a user's codecs and optimizers."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from pathlib import Path

from kvstore.errors import ConfigError


def import_modules(names: Sequence[str]) -> None:
    """Import each of `names`, which is a module's name or the path of a .py file.

    The names must come from the user who starts the process, never from a network message. The working directory is
    appended to `sys.path`.

    Raises:
        ConfigError: A module cannot be imported. The message names the module and the reason.
    """
    # The working directory is on the path for `python -m kvstore.server`, but not for the installed command.
    if names:
        sys.path.append(str(Path.cwd()))

    for name in names:
        file = Path(name).expanduser()
        try:
            if file.suffix == ".py" and file.is_file():
                _import_file(file.absolute())
            else:
                importlib.import_module(name)
        except Exception as error:  # The user's code may raise anything, so report the exception's type and text.
            reason = f"{type(error).__name__}: {error}"
            if (file.suffix == ".py" or "/" in name) and not file.is_file():
                reason = f"there is no file {file.absolute()}. Give a module's name or a .py file"
            raise ConfigError(f"--import {name}: {reason}") from error


def _import_file(file: Path) -> None:
    """Import a .py file under its regular module name, so that it runs only once if it is imported again.

    Its directory, or that of its outermost package, is appended to `sys.path`. Raises `ImportError` if the name
    resolves to a different file.
    """
    # The module of an `__init__.py` is its directory.
    module_path = file.parent if file.stem == "__init__" else file.with_suffix("")
    parts = [module_path.name]

    # Include the enclosing packages in the name, because the file may use relative imports.
    while (module_path.parent / "__init__.py").is_file() and module_path.parent.name:
        module_path = module_path.parent
        parts.insert(0, module_path.name)

    sys.path.append(str(module_path.parent))
    name = ".".join(parts)

    # An earlier entry of `sys.path`, or a module that is already imported, may have the same name.
    imported_file = getattr(importlib.import_module(name), "__file__", None)
    if imported_file is None or not file.samefile(imported_file):
        raise ImportError(f"the name {name!r} belongs to {imported_file or 'another module'}: rename the file")
