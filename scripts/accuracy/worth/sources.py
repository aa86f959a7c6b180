"""Finds the source files that a run depends on."""

from __future__ import annotations

import ast
import hashlib
from collections.abc import Iterator
from pathlib import Path

from scripts.accuracy.worth.run import PACKAGE, Run

PRODUCT = ("kvstore", "bindings", "compression", "server")


class Sources:
    """The Python files of a tree, as they were when this object was created."""

    def __init__(self, root: Path) -> None:
        paths = [path for folder in (*PRODUCT, "scripts") for path in (root / folder).rglob("*.py")]
        self._modules = {".".join(path.relative_to(root).with_suffix("").parts): path.read_bytes() for path in paths}

    def digest(self, run: Run) -> str:
        digest = hashlib.sha256()
        for module in sorted(self.modules_of(run)):
            digest.update(module.encode() + hashlib.sha256(self._modules[module]).digest())
        return digest.hexdigest()

    def modules_of(self, run: Run) -> set[str]:
        """Follow the run's imports. An import of any part of gradkv counts as one of all its files."""
        product = {module for module in self._modules if module.partition(".")[0] in PRODUCT}
        found: set[str] = set()
        pending = [f"{PACKAGE}.execute", run.task_module, run.method_module]
        while pending:
            module = pending.pop()
            if module.partition(".")[0] in ("gradkv", "kvstore"):
                found |= product
            elif module in self._modules and module not in found:
                found.add(module)
                pending.extend(_imported_names(self._modules[module]))
        return found


def _imported_names(source: bytes) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
