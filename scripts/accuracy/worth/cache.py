"""The file of results. A result is reused only with the same settings, library versions and source."""

from __future__ import annotations

import fcntl
import json
import os
import platform
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from importlib import metadata
from pathlib import Path
from typing import Any

from scripts.accuracy.worth.run import Run
from scripts.accuracy.worth.sources import Sources

LIBRARIES = ("accelerate", "datasets", "numba", "numpy", "peft", "tokenizers", "torch", "transformers", "trl")


class Cache:
    """One line of JSON for each run. Several processes may share the file. `root` is the source tree."""

    def __init__(self, path: Path, root: Path, execute: Callable[[Run], dict[str, Any]]) -> None:
        self._path, self._root, self._execute = path, root, execute
        self._sources = Sources(root)
        self._versions = _versions()
        self._variables = {name: value for name, value in os.environ.items() if _is_setting(name)}
        path.touch()  # a wrong path fails before the training

    def result(self, run: Run) -> dict[str, Any]:
        """Return the run's result from the file, or train and add it."""
        key = asdict(run) | {"versions": self._versions, "source": self._sources.digest(run)}
        if run.method == "local":
            key["variables"] = self._variables
        result = self._find(key)
        if result is None:
            result = self._execute(run)
            if Sources(self._root).digest(run) == key["source"]:
                self._append({"key": key, "result": result})
            else:
                print("the source has changed since the start, so this result is not cached", file=sys.stderr)
        return result

    def _find(self, key: dict[str, Any]) -> dict[str, Any] | None:
        for line in self._path.read_text().splitlines():
            with suppress(json.JSONDecodeError):  # its writer is not done, or was killed
                record = json.loads(line)
                if isinstance(record, dict) and record["key"] == key:
                    return dict(record["result"])
        return None

    def _append(self, record: dict[str, Any]) -> None:
        with self._path.open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if self._path.read_text()[-1:] not in ("", "\n"):
                file.write("\n")
            file.write(json.dumps(record) + "\n")


def _is_setting(variable: str) -> bool:
    return variable.startswith(("KVSTORE_", "GRADKV_")) and not any(word in variable for word in ("SECRET", "TOKEN"))


def _versions() -> dict[str, str]:
    versions = {"python": platform.python_version()}
    for library in LIBRARIES:
        with suppress(metadata.PackageNotFoundError):
            versions[library] = metadata.version(library)
    return versions
