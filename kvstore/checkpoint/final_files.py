"""Represents the files of a final model on the worker that uploads them, whether they are in memory or on disk.

A file is a list of *spans*, which are flat arrays of bytes. Each tensor of a safetensors file is a span of its own, so
that it can be recognized among the servers' values. A span is read only when it is needed.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from kvstore.values.arrays import host_view
from kvstore.values.dtypes import NDArray

type Span = Any
"""A flat NumPy array or tensor of bytes, on any device, or a range of a file. It has a length, and can be sliced."""
type Files = Mapping[str, Sequence[Span]]
"""The spans of each file, by its relative path."""

_MAX_SPAN_BYTES = 2**26
"""The size of the spans into which a file is cut if it is not in the safetensors format."""


@dataclass(frozen=True)
class _FileRange:
    """A span that refers to a byte range of a file on disk, and is read on demand.

    The file is not memory-mapped, because a mapped file that shrinks kills the process.
    """

    path: Path
    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start

    def __getitem__(self, part: slice) -> _FileRange:
        """Return the sub-range for the slice `part`, without reading the file. The slice's step is ignored."""
        start, stop, _ = part.indices(len(self))
        return _FileRange(self.path, self.start + start, self.start + stop)

    def read(self) -> NDArray:
        """Read the range into an array of bytes."""
        return np.fromfile(self.path, np.uint8, count=len(self), offset=self.start)


def read_span(span: Span) -> NDArray:
    """Return the bytes of a span as an array in host memory, reading a file range from disk. Raises `OSError`."""
    return span.read() if isinstance(span, _FileRange) else host_view(span, "a file of the model")


def span_of(data: bytes) -> Span:
    """Wrap `data` as a span, without copying it."""
    return np.frombuffer(data, np.uint8)


def files_on_disk(folder: Path) -> dict[str, list[Span]]:
    """Return the spans of the files in `folder` and its subfolders, by their relative paths.

    The spans are lazy byte ranges. Only the headers of safetensors files are read now.

    Raises `OSError`, and `ValueError` for an invalid safetensors header.
    """
    paths = (path for path in sorted(folder.rglob("*")) if path.is_file())
    return {path.relative_to(folder).as_posix(): _spans_of_file(path) for path in paths}


def _spans_of_file(path: Path) -> list[Span]:
    """Cut a file into spans: the header and each tensor of a safetensors file, or else parts of a fixed size.

    The fixed size is `_MAX_SPAN_BYTES`. An empty file has no spans.
    """
    whole = _FileRange(path.absolute(), 0, path.stat().st_size)

    starts: Iterable[int] = range(0, len(whole), _MAX_SPAN_BYTES)
    if path.suffix == ".safetensors":
        # A safetensors file begins with 8 bytes that give the length of its JSON header. Offsets count from the
        # header's end.
        header_end = 8 + int.from_bytes(whole[:8].read().tobytes(), "little")
        header = json.loads(whole[8:header_end].read().tobytes())
        header.pop("__metadata__", None)
        starts = (header_end + tensor["data_offsets"][0] for tensor in header.values())

    return [whole[start:stop] for start, stop in pairwise(sorted({0, len(whole), *starts}))]
