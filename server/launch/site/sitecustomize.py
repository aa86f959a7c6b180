"""Starts `launch --local-steps` in each Python process of a worker's command, which has this directory on PYTHONPATH.

Many of those processes never train, and some may belong to another Python. So gradkv is imported only after the
Trainer or `datasets`.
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
    "axolotl.train": "kvstore.bindings.huggingface.axolotl",
    "datasets.combine": "kvstore.bindings.datasets.seeds",
}
"""When the key has been imported, the function `install` of the value is called."""
OPTIONAL = {"datasets.combine"}
"""A step that only prepares data may run in an environment without gradkv."""


class Finder:
    def __init__(self) -> None:
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in EXTENSIONS or name in self._searching:
            return None
        self._searching.add(name)  # the search below asks all finders again, so that other import hooks still work
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching.remove(name)
        if spec is not None:
            spec.loader = Loader(spec.loader)  # type: ignore[assignment]  # it forwards the other members
        return spec


class Loader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        try:
            extension = importlib.import_module(EXTENSIONS[module.__name__])
        except ImportError as error:  # transformers would blame its own installation, and tools may catch that
            if module.__name__ in OPTIONAL:
                return
            sys.exit(f"gradkv: --local-steps needs gradkv in the environment of {sys.executable}: {error}")
        extension.install()


def hide_interrupts() -> None:
    """Ctrl-C reaches wrappers such as `trl` too, whose tracebacks say nothing. `launch` and `join` report the stop."""
    usual = sys.excepthook

    def report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if kind is not KeyboardInterrupt:
            usual(kind, error, trace)

    if os.environ.get("KVSTORE_LOG", "").strip().lower() != "debug":
        sys.excepthook = report


def run_hidden_sitecustomize() -> None:
    """Python imports only the first module of this name. Debian has one, and so do some tracing tools."""
    here = os.path.dirname(__file__)  # noqa: PTH120  # importing pathlib would delay every process
    spec = PathFinder.find_spec(__name__, sys.path[sys.path.index(here) + 1 :])
    if spec is not None and spec.loader is not None:
        sys.modules[__name__] = module = module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    if os.environ.get("KVSTORE_LOCAL_STEPS"):  # a job within a worker's command inherits the path, but not the variable
        sys.meta_path.insert(0, Finder())
        hide_interrupts()
    run_hidden_sitecustomize()
