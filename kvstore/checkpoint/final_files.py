"""The files of a final model on the worker that uploads them, in memory or on its disk.

A file is a list of *spans*, which are flat arrays of bytes. Each tensor of a safetensors file is a span of its own, so
that it can be recognized among the servers' values. A span is read only when it is needed.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from kvstore.values.arrays import host_view
from kvstore.values.dtypes import NDArray

Span: TypeAlias = Any
"""A flat NumPy array or tensor of bytes, on any device, or a range of a file. It has a length, and can be sliced."""
Files: TypeAlias = Mapping[str, Sequence[Span]]
"""The spans of each file, by its relative path."""
Stamp: TypeAlias = tuple[int, int, int]

_MAX_SPAN_BYTES = 2**26
"""A file that is not in the safetensors format is read in parts of this size."""


class FileChangedError(OSError):
    """A file was written after its spans were made."""


@dataclass(frozen=True)
class _FileRange:
    """A range of a file's bytes. It is not mapped, because a mapped file that shrinks kills the process."""

    path: Path
    stamp: Stamp
    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start

    def __getitem__(self, part: slice) -> _FileRange:
        start, stop, _ = part.indices(len(self))
        return _FileRange(self.path, self.stamp, self.start + start, self.start + stop)

    def read(self) -> NDArray:
        data = np.fromfile(self.path, np.uint8, count=len(self), offset=self.start)
        if _stamp(self.path) != self.stamp:
            raise FileChangedError(f"{self.path} has changed since it was saved")
        return data


def read_span(span: Span) -> NDArray:
    """Return the bytes of a span in host memory. Raises OSError."""
    return span.read() if isinstance(span, _FileRange) else host_view(span, "a file of the model")


def span_of(data: bytes) -> Span:
    return np.frombuffer(data, np.uint8)


def stamps_in(folder: Path) -> dict[Path, Stamp]:
    """Return the files below a folder, each with a value that changes when the file is written. Raises OSError."""
    return {path: _stamp(path) for path in sorted(folder.rglob("*")) if path.is_file()}


def files_on_disk(folder: Path, paths: Iterable[Path]) -> dict[str, list[Span]]:
    """Return the spans of these files, which lie below `folder`. Raises OSError, and ValueError for a bad header."""
    return {path.relative_to(folder).as_posix(): _spans_of_file(path) for path in paths}


def as_they_are_now(files: Files) -> Files:
    """Return the same files, with new spans for those on the disk. Raises as `files_on_disk`."""
    paths = {name: spans[0].path for name, spans in files.items() if isinstance(spans[0], _FileRange)}
    return {**files, **{name: _spans_of_file(path) for name, path in paths.items()}}


def _stamp(path: Path) -> Stamp:
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


def _spans_of_file(path: Path) -> list[Span]:
    stamp = _stamp(path)
    whole = _FileRange(path.absolute(), stamp, 0, stamp[1])

    starts: Iterable[int] = range(0, len(whole), _MAX_SPAN_BYTES)
    if path.suffix == ".safetensors":
        header_end = 8 + int.from_bytes(whole[:8].read().tobytes(), "little")
        header = json.loads(whole[8:header_end].read().tobytes())
        header.pop("__metadata__", None)
        starts = (header_end + tensor["data_offsets"][0] for tensor in header.values())

    # An empty file has a span too, so that reading it notices if another process is about to fill it.
    return [whole[start:stop] for start, stop in pairwise(sorted({0, len(whole), *starts}))] or [whole]
