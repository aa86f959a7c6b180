"""A first model is sent in pieces, so that its progress is seen and a repeated request costs only one piece. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from msgspec import structs

from kvstore.errors import ProtocolError
from kvstore.gossip.model import LocalModel, Values, frames_of, model_from
from kvstore.network.messages.gossip import Fetch, Model
from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame, Key
from kvstore.values.digests import digest_of
from kvstore.values.dtypes import DTYPES, NDArray


class Outgoing:
    """The values that one worker fetches, as they were at its first request, less those that it has itself."""

    def __init__(self, model: LocalModel, fetch: Fetch) -> None:
        values = {key: model.values[key] for key in fetch.keys or model.values}
        same = [key for key, digest in zip(fetch.keys, fetch.digests, strict=False) if digest == digest_of(values[key])]
        self.header = Model(
            sequence=fetch.sequence, rank=model.rank, round=model.round, entries=model.entries_of(values), same=same
        )
        for key in same:
            del values[key]
        self._contents = [value.view("uint8") for value in values.values()]
        self.size = sum(content.size for content in self._contents)
        self.idle_since: float | None = None

    def piece(self, offset: int, size: int) -> tuple[Model, list[Frame]]:
        """Return the message with up to `size` bytes from `offset` on."""
        self.idle_since = None
        parts, start = [], offset
        for content in self._contents:
            parts.append(content[max(start, 0) : max(start + size, 0)])
            start -= content.size
        return structs.replace(self.header, offset=offset), frames_of(np.concatenate([np.empty(0, np.uint8), *parts]))


class Incoming:
    """The pieces that have arrived. `received` of `size` bytes are here."""

    def __init__(self) -> None:
        self.received = self.size = 0
        self._frames: list[Frame] = []
        self._round = 0

    def add(self, message: Model, frames: Sequence[Frame]) -> bool:
        """Take a piece; return False unless it is the next one. Raises ProtocolError."""
        if message.offset != self.received or (self.received and message.round != self._round):
            return False
        same = set(message.same)
        sent = [entry for entry in message.entries if entry.key not in same]
        if unknown := [entry for entry in sent if entry.dtype not in DTYPES]:
            raise ProtocolError(f"key {unknown[0].key!r} has the unsupported dtype {unknown[0].dtype!r}")
        size = sum(math.prod(entry.shape) * DTYPES[entry.dtype].itemsize for entry in sent)
        length = sum(map(frame_bytes, frames))
        if self.received + length > size or (size and not length):
            raise ProtocolError(f"received {length} bytes of a model, but expected {size - self.received} more")
        self._frames += frames
        self.received, self.size, self._round = self.received + length, size, message.round
        return True

    def values(self, message: Model, own: Values) -> dict[Key, NDArray]:
        """Return the complete model, whose last piece is `message`. Raises ProtocolError."""
        same = set(message.same)
        if not same <= own.keys():
            raise ProtocolError("the received model omits keys that this worker does not have")
        sent = model_from([entry for entry in message.entries if entry.key not in same], self._frames)
        return {entry.key: own[entry.key] if entry.key in same else sent[entry.key] for entry in message.entries}
