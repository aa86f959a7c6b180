"""Makes a save fail at each operation by which it changes the disk, and checks what is loaded afterwards.

The operations are intercepted below `pathlib`, `shutil` and Python's buffers, so a new one is covered without a change
here. A killed process is one whose operations have no effect from then on, whatever its handlers try.
"""

from __future__ import annotations

import builtins
import errno
import io
import itertools
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from kvstore.errors import CheckpointError

FULL, KILLED = FAULTS = ("disk full", "killed")
_ALL_KILLED = "all killed"
_REMOVALS = ("unlink", "remove", "rmdir")
_WRITES = ("mkdir", "rename", "replace", "link", "symlink", "truncate", "ftruncate", "write", "pwrite", "fsync")


class Way:
    """One rank's part in one way to save. All ranks call the methods together."""

    saves_until_tidy = 1
    """After so many successful saves, nothing is left of one that failed."""

    def advance(self) -> Any:
        """Change the state, and return the one that `save` would write."""
        raise NotImplementedError

    def save(self) -> None:
        raise NotImplementedError

    def settle(self) -> None:
        """Do what a job does after a save, and what may be needed to remove the previous one."""

    def load(self) -> Any:
        """Return the state that was saved."""
        raise NotImplementedError

    def is_ours(self, operation: str, path: Path) -> bool:
        """Whether to fail at this operation."""
        return True


@dataclass
class _Fault:
    kind: str
    countdown: int
    is_ours: Callable[[str, Path], bool]
    at: str = ""
    """The operation that has failed first."""


class Disk:
    """The directory `folder`, in which the operations of a rank can be made to fail."""

    def __init__(self, parent: Path) -> None:
        self.folder, self._all_dead = parent / "disk", parent / "all dead"
        self.folder.mkdir(exist_ok=True)
        self.thread = threading.local()
        self.rank = 0
        """Of the threads that have not set `thread.rank`."""
        self._faults: dict[int, _Fault] = {}
        self._lock = threading.RLock()

    @contextmanager
    def failing(self, rank: int, kind: str, number: int, way: Way | None = None) -> Iterator[_Fault]:
        """Let the rank's operation of this number fail. A full disk allows removals after that."""
        self._faults[rank] = _Fault(kind, number, (way or Way()).is_ours)
        try:
            yield self._faults[rank]
        finally:
            del self._faults[rank]

    def revive(self) -> None:
        self._all_dead.unlink(missing_ok=True)

    def files(self) -> list[str]:
        return sorted(str(path.relative_to(self.folder)) for path in self.folder.rglob("*"))

    @contextmanager
    def intercepted(self) -> Iterator[Disk]:
        with ExitStack() as stack:
            # It can still fail. But no test cuts the power, so none has to wait for the real disk.
            stack.enter_context(mock.patch.object(os, "fsync", os.fstat))
            for name in (*_WRITES, *_REMOVALS):
                stack.enter_context(mock.patch.object(os, name, self._guarded(name, getattr(os, name))))
            stack.enter_context(mock.patch.object(os, "open", self._guarded_descriptor(os.open)))
            guarded_open = self._guarded_open(io.open)
            for module in (io, builtins):
                stack.enter_context(mock.patch.object(module, "open", guarded_open))
            yield self

    def _guarded(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            target = arguments[name in ("rename", "replace", "link", "symlink")]
            if name != "mkdir" or not Path(target).exists():
                self._before(name, target, options.get("dir_fd"))
            return function(*arguments, **options)

        return call

    def _guarded_descriptor(self, function: Callable[..., int]) -> Callable[..., int]:
        def call(path: Any, flags: int, *arguments: Any, **options: Any) -> int:
            if flags & (os.O_CREAT | os.O_TRUNC):
                self._before("create", path, options.get("dir_fd"))
            return function(path, flags, *arguments, **options)

        return call

    def _guarded_open(self, function: Callable[..., Any]) -> Callable[..., Any]:
        before = self._before

        class File(io.FileIO):
            def write(self, data: Any) -> int:
                before("write", self.fileno())
                return super().write(data)

        def call(file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
            if not set(mode) & set("wxa+") or self._path_here(file) is None:
                return function(file, mode, *arguments, **options)
            if "r" not in mode:
                before("create", file)
            binary = io.BufferedWriter(File(file, mode.replace("t", "")))
            return binary if "b" in mode else io.TextIOWrapper(binary, "utf-8")

        return call

    def _path_here(self, target: Any, directory: int | None = None) -> Path | None:
        if isinstance(target, int):
            path = Path(f"/proc/self/fd/{target}").readlink()
        elif directory is None:
            path = (target if isinstance(target, Path) else Path(os.fsdecode(target))).absolute()
        else:
            path = Path(f"/proc/self/fd/{directory}").readlink() / os.fsdecode(target)
        return path if f"{path}/".startswith(f"{self.folder}/") else None  # `is_relative_to` is slow

    def _before(self, operation: str, target: Any, directory: int | None = None) -> None:
        if (path := self._path_here(target, directory)) is None:
            return
        with self._lock:
            fault = self._faults.get(getattr(self.thread, "rank", self.rank))
            has_no_effect = operation in _REMOVALS and not path.exists()
            if self._all_dead.exists():
                fails = True
            elif fault is None or has_no_effect:
                fails = False
            elif fault.at:
                fails = fault.kind != FULL or operation not in _REMOVALS
            else:
                fault.countdown -= fault.is_ours(operation, path)
                if fails := fault.countdown < 0:
                    fault.at = f"{operation} {path.name}"
                    if fault.kind == _ALL_KILLED:
                        self._all_dead.touch()
        if fails:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def check_each_write(
    way: Way, disk: Disk, kind: str, rank: int = 0, all_gather: Callable[[Any], list[Any]] = lambda value: [value]
) -> None:
    """All ranks call it. The fault hits the first rank at each of its operations, and then the last rank.

    The first rank is killed together with all others, and the last one alone.
    """

    def save_whole() -> tuple[Any, list[str]]:
        for _ in range(way.saves_until_tidy):
            state = way.advance()
            way.save()
            way.settle()
        all_gather(None)
        return state, all_gather(disk.files())[0]

    previous, tidy = save_whole()
    failures = 0
    for victim in sorted({0, len(all_gather(None)) - 1}):
        hit = _ALL_KILLED if kind == KILLED and victim == 0 else kind
        for number in itertools.count():
            new, error = way.advance(), None
            all_gather(None)
            with ExitStack() as stack:
                fault = stack.enter_context(disk.failing(rank, hit, number, way)) if rank == victim else None
                try:
                    way.save()
                except (CheckpointError, OSError) as caught:
                    error = str(caught)
                failed_at = all_gather(fault and fault.at)[victim]
            disk.revive()
            errors = all_gather(error)
            place = f"rank {victim}, operation {number}: {failed_at or 'none'}"
            way.advance()
            loaded = way.load()
            outcomes = set(all_gather("new" if loaded == new else "previous" if loaded == previous else "a mix"))
            assert outcomes in ({"new"}, {"previous"}), (place, outcomes)
            assert failed_at or (outcomes == {"new"} and not any(errors)), (place, errors)
            previous, files = save_whole()
            assert len(files) == len(tidy), (place, files, tidy)
            if not failed_at:
                break
            failures += 1
    assert failures >= 4, "no file is written with fewer operations, so some were not intercepted"
