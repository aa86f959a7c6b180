"""Sends the files of the final model to the servers; `kvstore.checkpoint.final` has the format."""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Literal

import numpy as np

from kvstore.checkpoint.final import File, Manifest, Slice
from kvstore.distributed.calls import Calls
from kvstore.distributed.checkpoint.periodic import WRITE_TIMEOUT
from kvstore.distributed.group import PIECE_BYTES
from kvstore.distributed.operation import Request
from kvstore.distributed.settings import to_all_servers
from kvstore.errors import KVStoreError
from kvstore.network.messages import WriteFinal
from kvstore.runtime.state_machine import server_address
from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray

_MOST_SLICES = 1024
"""Libraries save a fused tensor in equal parts, such as two for each expert."""
_HEAD_BYTES = 64


class FinalUpload:
    """Uploads final models from one worker. It does not repeat the blocks of its last upload."""

    def __init__(self, calls: Calls, rank: int, num_servers: int) -> None:
        self._calls = calls
        self._rank = rank
        self._num_servers = num_servers
        self._round = 0
        self._sent: set[str] = set()

    def forget(self) -> None:
        """Note that another worker replaces this one's last upload."""
        self._sent, self._calls.before_leaving = set(), None

    def send(
        self,
        round: int,
        values: Mapping[Key, NDArray],
        folder: Path,
        manifest: Manifest,
        has_changed: Callable[[], bool],
    ) -> None:
        """Send the files in `folder`, except for the `values` that the servers hold. Raises KVStoreError, OSError."""
        sent, self._round = self._sent, round
        self.forget()
        message = WriteFinal(sequence=0, rank=self._rank, round=round, content="values", keys=list(values))
        self._calls.run("writing the final weights", to_all_servers(self._num_servers, message), WRITE_TIMEOUT)
        blocks: dict[str, NDArray] = {}
        if not manifest.problem:
            manifest.files, blocks = split_files(folder, values)
        lacking = [block for digest, block in blocks.items() if digest not in sent]
        with self._calls.showing("sending the model's files", sum(map(len, lacking))):
            requests = (self._request("block", block.tobytes()) for block in lacking)
            self._calls.run_in_waves("sending the model's files", requests)
        self._send_manifest(manifest)
        self._sent = set(blocks)
        self._calls.before_leaving = partial(self._report_change, manifest, has_changed)

    def _report_change(self, manifest: Manifest, has_changed: Callable[[], bool]) -> None:
        if manifest.problem or not has_changed():
            return
        manifest.problem = (
            "the script has changed the weights after the end of training, without calling local.finish() again"
        )
        with suppress(KVStoreError):  # the script has succeeded all the same
            self._send_manifest(manifest)

    def _send_manifest(self, manifest: Manifest) -> None:
        self._calls.run("completing the final model", [self._request("manifest", manifest.encode())])

    def _request(self, content: Literal["block", "manifest"], data: bytes) -> Request:
        message = WriteFinal(sequence=0, rank=self._rank, round=self._round, content=content)
        return Request(server_address(0), message, [data], size=len(data))


def split_files(folder: Path, values: Mapping[Key, NDArray]) -> tuple[list[File], dict[str, NDArray]]:
    """Describe the files in a folder by slices of `values` and by blocks. Return them, and the blocks by digest."""
    files, blocks, index = [], {}, _SliceIndex(values)
    for path in sorted(filter(Path.is_file, folder.rglob("*"))):
        data = np.memmap(path, mode="r") if path.stat().st_size else np.empty(0, np.uint8)
        pieces: list[Slice | str] = []
        for span in _tensors_in(data) if path.suffix == ".safetensors" else [data]:
            if found := index.find(span):
                pieces.append(found)
                continue
            for start in range(0, len(span), PIECE_BYTES):
                block = span[start : start + PIECE_BYTES]
                digest = hashlib.sha256(block.data).hexdigest()
                blocks[digest] = block
                pieces.append(digest)
        files.append(File(path.relative_to(folder).as_posix(), hashlib.sha256(data.data).hexdigest(), pieces))
    return files, blocks


def _tensors_in(data: NDArray) -> Iterator[NDArray]:
    """Cut a safetensors file into its header and its tensors."""
    start = 8 + int.from_bytes(data[:8].tobytes(), "little")
    header = json.loads(data[8:start].tobytes())
    header.pop("__metadata__", None)
    bounds = {0, len(data), *(start + tensor["data_offsets"][0] for tensor in header.values())}
    return (data[begin:end] for begin, end in pairwise(sorted(bounds)))


class _SliceIndex:
    """Finds a saved tensor among the values by its bytes, since libraries rename and split tensors when they save."""

    def __init__(self, values: Mapping[Key, NDArray]) -> None:
        self._bytes = {key: value.reshape(-1).view(np.uint8) for key, value in values.items()}
        self._by_size: dict[int, dict[bytes, list[Slice]]] = {0: {}}

    def find(self, span: NDArray) -> Slice | None:
        if len(span) not in self._by_size:
            self._by_size[len(span)] = self._slices_by_head(len(span))
        for candidate in self._by_size[len(span)].get(span[:_HEAD_BYTES].tobytes(), ()):
            if np.array_equal(self._bytes[candidate.key][candidate.start : candidate.stop], span):
                return candidate
        return None

    def _slices_by_head(self, size: int) -> dict[bytes, list[Slice]]:
        slices = defaultdict(list)
        for key, data in self._bytes.items():
            if len(data) % size == 0 and len(data) <= _MOST_SLICES * size:
                for start in range(0, len(data), size):
                    slices[data[start : start + min(size, _HEAD_BYTES)].tobytes()].append(
                        Slice(key, start, start + size)
                    )
        return slices
