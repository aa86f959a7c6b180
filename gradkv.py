"""`gradkv` is another name for the package `kvstore` and all its submodules: both names give the same objects."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

import kvstore


class _Submodules(MetaPathFinder, Loader):
    """Imports `gradkv.X` as `kvstore.X`. Python's own finder would run the module's file a second time."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith("gradkv.") and importlib.util.find_spec(_real_name(name)):
            return ModuleSpec(name, self)
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(_real_name(module.__name__))


def _real_name(name: str) -> str:
    return "kvstore" + name.removeprefix("gradkv")


if __name__ == "__main__":  # `python -m gradkv` is the command `gradkv`
    importlib.import_module("kvstore.server.cli").main()
else:
    sys.meta_path.insert(0, _Submodules())
    sys.modules[__name__] = kvstore
