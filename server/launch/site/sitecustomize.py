"""Activates `launch --local-steps` in each Python process of a worker's command, through PYTHONPATH.

Many of those processes never train, and some may run under another Python. So gradkv is imported only after the
Trainer, a model of transformers or `datasets` has been.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from types import ModuleType, TracebackType
from typing import Any

EXTENSIONS = {
    "transformers.trainer": "kvstore.bindings.huggingface.automatic",
    "transformers.modeling_utils": "kvstore.group.seeds",
    "axolotl.train": "kvstore.bindings.huggingface.axolotl",
    "datasets.combine": "kvstore.bindings.datasets.seeds",
}
"""Maps a module to its gradkv extension, whose `install` function is called after the module is imported."""
OPTIONAL = {"datasets.combine", "transformers.modeling_utils"}
"""The modules whose extension may be missing: a step that only prepares data may run without gradkv."""


class Finder:
    """An import hook that wraps the loader of each module in `EXTENSIONS` in a `Loader`."""

    def __init__(self) -> None:
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the regular spec of a module in `EXTENSIONS` with its loader wrapped, or None for other modules."""
        if name not in EXTENSIONS or name in self._searching:
            return None

        # The search below asks all finders again, so that other import hooks still work. This one must then pass.
        self._searching.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching.remove(name)

        if spec is not None:
            spec.loader = Loader(spec.loader)  # type: ignore[assignment]  # It forwards the other members.
        return spec


class Loader:
    """Wraps a module's loader, and installs the module's gradkv extension after it has been executed."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        """Forward any other attribute to the wrapped loader."""
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        """Execute `module`, and then import its extension and call that one's `install`.

        If the extension cannot be imported, the process exits with a message, unless the module is `OPTIONAL`.
        """
        self._loader.exec_module(module)
        try:
            extension = importlib.import_module(EXTENSIONS[module.__name__])
        except ImportError as error:  # transformers would blame its own installation, and tools may catch that.
            if module.__name__ in OPTIONAL:
                return
            sys.exit(f"gradkv: --local-steps needs gradkv in the environment of {sys.executable}: {error}")
        extension.install()


def hide_interrupts() -> None:
    """Suppress the traceback of an uncaught `KeyboardInterrupt`, unless KVSTORE_LOG is "debug".

    Ctrl-C also reaches wrappers such as `trl`, whose tracebacks are of no use. `launch` and `join` report the stop.
    """
    previous_hook = sys.excepthook

    def report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        """Pass any uncaught exception but `KeyboardInterrupt` to the previous `sys.excepthook`."""
        if kind is not KeyboardInterrupt:
            previous_hook(kind, error, trace)

    if os.environ.get("KVSTORE_LOG", "").strip().lower() != "debug":
        sys.excepthook = report


def run_hidden_sitecustomize() -> None:
    """Run the next `sitecustomize` module on `sys.path`, which this one shadows, if there is one.

    Python imports only the first module of this name. Debian has one, and so do some tracing tools.
    """
    here = os.path.dirname(__file__)  # noqa: PTH120  # Importing pathlib would delay every process.
    spec = PathFinder.find_spec(__name__, sys.path[sys.path.index(here) + 1 :])
    if spec is not None and spec.loader is not None:
        sys.modules[__name__] = module = module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    # A job that is started within a worker's command inherits the path, but not the variable.
    if os.environ.get("KVSTORE_LOCAL_STEPS"):
        sys.meta_path.insert(0, Finder())
        hide_interrupts()
    run_hidden_sitecustomize()
