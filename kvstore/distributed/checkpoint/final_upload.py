"""Sends the files of the final model to the servers; `kvstore.checkpoint.final` has the format."""

from __future__ import annotations

import hashlib
import secrets
import zlib
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np

from kvstore.checkpoint.final import PACK_BYTES, Block, File, Manifest, Slice
from kvstore.checkpoint.final_files import Files, Span, read_span
from kvstore.checkpoint.model_layout import ModelLayout
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.checkpoint.periodic import WRITE_TIMEOUT
from kvstore.distributed.group import PIECE_BYTES
from kvstore.distributed.operation import Request
from kvstore.network.messages import WriteFinal
from kvstore.network.wire import to_frames
from kvstore.runtime.state_machine import server_address
from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray

_MAX_SLICES = 1024
"""The most equal parts into which a value is cut in the search for a saved tensor.

Libraries save a fused tensor in equal parts, such as two for each expert.
"""
_HEAD_BYTES = 64
"""The number of leading bytes by which slices are indexed."""
_MAX_INLINE_BYTES = 2**18
"""The most bytes that are stored in the manifest itself.

That is enough for the configuration, and for the safetensors header of about 2,000 tensors.
"""


class FinalUpload:
    """Uploads final models from one worker, and skips the blocks that the servers have kept from its earlier uploads.

    The caller serializes the calls, which may raise KVStoreError.
    """

    def __init__(self, calls: OperationRunner, rank: int, num_servers: int, current_round: Callable[[], int]) -> None:
        """Start with no blocks known on the servers. `current_round` returns the store's round. Nothing is sent."""
        self._calls = calls
        self._rank = rank
        self._num_servers = num_servers
        self._current_round = current_round
        self._stored: dict[bytes, Block] = {}
        """The blocks in the servers' packs, by their SHA-256."""
        self._used_packs: set[str] = set()
        """The packs of the latest manifest that this worker has sent."""

    def forget(self) -> None:
        """Forget the uploaded blocks and the `before_leaving` callback, since another upload replaces ours."""
        self._stored = {}
        self._calls.before_leaving = None

    def send(self, values: Mapping[Key, NDArray], files: Files, manifest: Manifest) -> None:
        """Upload `files` with their `manifest`, and make them the job's final model.

        This blocks until the servers have written the model, and clears the `before_leaving` callback.

        `values` are the servers' current values. Tensors that equal one of them are not sent, but referenced.
        `manifest` is filled in place. Raise OSError if a file cannot be read.
        """
        stored = self._stored
        self.forget()  # After a failure, the servers remove the packs that they do not need.

        # Describe the files, and send the bytes that the servers lack.
        packer = _Packer(values, stored)
        manifest.files = [packer.add_file(path, spans) for path, spans in files.items()]
        manifest.inline = bytes(packer.inline)
        self._send_packs(packer.packs)
        self._used_packs = manifest.packs()

        # Ask the servers to write their values and the manifest, which are identified by round and checksum.
        checksum = 0
        for value in values.values():
            checksum = zlib.crc32(value.reshape(-1).view(np.uint8).data, checksum)
        model_id = {"round": self._current_round(), "name": checksum}
        keys = to_frames(list(values))
        value_requests = [
            Request(server_address(server), self._message("values", **model_id), keys, size=sum(map(len, keys)))
            for server in range(self._num_servers)
        ]
        manifest_request = self._request("manifest", manifest.encode(), **model_id)

        if manifest.is_floor:
            # Send both in one batch, so that the servers complete the floor even if this worker is lost while they
            # write.
            self._calls.run("writing the final weights", [manifest_request, *value_requests], WRITE_TIMEOUT)
            self._stored = stored
        else:
            # The manifest completes the model, so it is sent only after all servers have written their values.
            self._calls.run("writing the final weights", value_requests, WRITE_TIMEOUT)
            self._calls.run("completing the final model", [manifest_request], WRITE_TIMEOUT)
            self._keep_used(stored)

    def report_problem(self, problem: str) -> None:
        """Send server 0 the reason why the stored model is not the final one, and wait for its answer."""
        self._keep_used(self._stored)
        request = self._request("problem", problem.encode(errors="replace"))
        self._calls.run("completing the final model", [request], WRITE_TIMEOUT)

    def report_training(self, layout: ModelLayout) -> None:
        """Send server 0 the layout of the model that is being trained, which also outdates a stored final model."""
        self._keep_used(self._stored)
        request = self._request("layout", msgspec.json.encode(layout))
        self._calls.run("describing the model's files", [request], WRITE_TIMEOUT)

    def before_leaving(self, callback: Callable[[FinalUpload], None]) -> None:
        """Register `callback` to run if this worker leaves the job cleanly, and no later upload has begun.

        It is called with this object, and replaces any earlier callback.
        """
        self._calls.before_leaving = lambda: callback(self)

    def _keep_used(self, stored: Mapping[bytes, Block]) -> None:
        """Remember only those of the `stored` blocks that the latest manifest uses. Server 0 removes the others."""
        self._stored = {digest: block for digest, block in stored.items() if block.pack in self._used_packs}

    def _send_packs(self, packs: Mapping[str, list[Span]]) -> None:
        """Send each pack's blocks to server 0, then a request that completes the pack, and await the answers."""
        what = "sending the model's files"
        with self._calls.reporting_progress(what, sum(len(block) for blocks in packs.values() for block in blocks)):
            # A pack is a file of blocks on the server. Its name is a number in hexadecimal.
            for name, blocks in packs.items():
                requests = (
                    self._request("block", read_span(block).tobytes(), name=int(name, 16), number=number)
                    for number, block in enumerate(blocks)
                )
                self._calls.run_in_waves(what, requests)
                self._calls.run(
                    what, [self._request("pack", b"", name=int(name, 16), number=len(blocks))], WRITE_TIMEOUT
                )

    def _message(self, content: Any, **fields: Any) -> WriteFinal:
        """Return a `WriteFinal` message of this rank, whose `content` names the kind of data."""
        return WriteFinal(sequence=0, rank=self._rank, content=content, **fields)

    def _request(self, content: str, data: bytes, **fields: Any) -> Request:
        """Return a request that sends `data` to server 0 in a `WriteFinal` message of the kind `content`."""
        return Request(server_address(0), self._message(content, **fields), [data], size=len(data))


class _Packer:
    """Describes files as slices of the servers' values and as blocks, and assigns the new blocks to packs.

    Attributes:
        packs: The blocks that have to be sent, by the name of their pack.
        inline: The first small blocks, which go into the manifest.
    """

    def __init__(self, values: Mapping[Key, NDArray], stored: dict[bytes, Block]) -> None:
        """Start with no packs, and index the servers' `values` by their bytes.

        `stored` has the blocks that the servers hold, by their SHA-256. New blocks are added to it.
        """
        self.packs: dict[str, list[Span]] = defaultdict(list)
        self.inline = bytearray()
        self._index = _SliceIndex(values)
        self._stored = stored
        self._last = Block("", 0, PACK_BYTES)  # Start as if a pack were full.

    def add_file(self, path: str, spans: Sequence[Span]) -> File:
        """Return the manifest entry of the file that consists of `spans`, with its SHA-256 and its pieces.

        A span that equals a slice of a server's value becomes a reference to that slice. Other spans are cut into
        blocks.
        """
        digest = hashlib.sha256()
        pieces: list[Slice | Block | str] = []
        for span in spans:
            data = read_span(span)
            digest.update(data.data)
            if value_slice := self._index.find(data):
                pieces.append(value_slice)
                continue

            for start in range(0, len(data), PIECE_BYTES):
                byte_range = slice(start, start + PIECE_BYTES)
                block = self._add_block(span[byte_range], data[byte_range])
                # Joining neighbors keeps the manifest small, whatever the model's size.
                previous = pieces[-1] if pieces else None
                if isinstance(previous, Block) and (previous.pack, previous.stop) == (block.pack, block.start):
                    pieces[-1] = Block(block.pack, previous.start, block.stop)
                else:
                    pieces.append(block)
        return File(path, digest.hexdigest(), pieces)

    def _add_block(self, span: Span, data: NDArray) -> Block:
        """Return the location of a block of bytes: where it is already stored, in the manifest, or in a pack.

        A block that does not fit into the manifest is appended to the current pack, or begins a new one with a random
        name.
        """
        digest = hashlib.sha256(data.data).digest()
        if digest in self._stored:
            return self._stored[digest]

        # An empty pack name means that the block is in the manifest.
        if len(self.inline) + len(data) <= _MAX_INLINE_BYTES:
            self.inline += data.data
            return Block("", len(self.inline) - len(data), len(self.inline))

        # Begin a new pack if the block does not fit into the current one. `_last` is the latest block of that pack.
        if self._last.stop + len(data) > PACK_BYTES:
            self._last = Block(f"{secrets.randbits(62):x}", 0, 0)
        self._last = Block(self._last.pack, self._last.stop, self._last.stop + len(data))
        self.packs[self._last.pack].append(span)
        self._stored[digest] = self._last
        return self._last


class _SliceIndex:
    """Finds a saved tensor among the servers' values by its bytes.

    Names cannot be used, since libraries rename and split tensors when they save.
    """

    def __init__(self, values: Mapping[Key, NDArray]) -> None:
        """Keep a byte view of each value. The index for a size is built when `find` first needs it."""
        self._bytes = {key: value.reshape(-1).view(np.uint8) for key, value in values.items()}
        self._by_size: dict[int, dict[bytes, list[Slice]]] = {0: {}}
        """The slices of each size, by their first bytes. Size 0 has none, so an empty span is never found."""

    def find(self, span: NDArray) -> Slice | None:
        """Return a slice of a value whose bytes equal `span`, or None. Only the equal parts of a value are searched."""
        if len(span) not in self._by_size:
            self._by_size[len(span)] = self._slices_by_head(len(span))

        # The first bytes select the candidates, which are then compared in full.
        for candidate in self._by_size[len(span)].get(span[:_HEAD_BYTES].tobytes(), ()):
            if np.array_equal(self._bytes[candidate.key][candidate.start : candidate.stop], span):
                return candidate
        return None

    def _slices_by_head(self, size: int) -> dict[bytes, list[Slice]]:
        """Cut each suitable value into parts of `size` bytes, and return these slices by their first bytes.

        A value is suitable if it divides evenly into at most `_MAX_SLICES` parts.
        """
        slices = defaultdict(list)
        for key, data in self._bytes.items():
            if len(data) % size == 0 and len(data) <= _MAX_SLICES * size:
                for start in range(0, len(data), size):
                    head = data[start : start + min(size, _HEAD_BYTES)].tobytes()
                    slices[head].append(Slice(key, start, start + size))
        return slices
