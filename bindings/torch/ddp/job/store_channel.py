"""`StoreChannel`: exchanges messages among the workers of a store, which have no connections to each other.

A message is sent as rows of a row-sparse key of integers, in which each worker has a range of rows. No two workers
push the same row, so the round's sum is their messages, and the servers leave a worker's own rows out of its pull. One
`pushpull` is thus an all-gather of messages of any size, in one round trip, with the store's deadlines.

A *lane* is a set of such keys, and carries one exchange at a time. Its common key has each worker's header, followed by
its message if that is the same for all receivers. Other messages are pushed to a key of their receiver.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from weakref import WeakKeyDictionary

import numpy as np

import torch
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, Steps, too_large
from kvstore.errors import PeerLeftError
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.values.rows import RowSparse
from kvstore.values.seeded import SeededTable
from torch import Tensor

KEY_PREFIX = "codec_hook/"
ROUND_BYTES = 2**22
"""The most bytes that a worker pushes to the common key in one round. A longer message takes several rounds."""

_ROW_BYTES = 512
_WIDTH = _ROW_BYTES // 8
"""The number of int64 elements in a row."""
_ROW_ID_BYTES = 4
_SEGMENT_ELEMENTS = 2**22
"""The segment size, which is one megabyte at two bits per element.

Two segments are in flight, so one is uploaded while the other is downloaded.
"""
_NOTHING = np.empty(0, np.uint8)

_BUSY_LANES: WeakKeyDictionary[KVStore, list[bool]] = WeakKeyDictionary()
"""For each lane of a store, whether an exchange is using it. All channels of the store share the lanes."""


class _ByteTable:
    """The layout of a row-sparse key that carries bytes. Each worker has a range of rows of `capacity` bytes.

    It only converts between bytes and rows, and neither holds data nor uses the store.
    """

    def __init__(self, key: str, workers: int, least_bytes: int) -> None:
        """Compute the key's shape, with `least_bytes` rounded up to whole rows for each worker. No key is created."""
        self.key = key
        self._rows = math.ceil(least_bytes / _ROW_BYTES)
        self.capacity = self._rows * _ROW_BYTES
        self.shape = (workers * self._rows, _WIDTH)

    def rows_of(self, sender: int, data: NDArray, turn: int) -> RowSparse:
        """Return the rows in which `sender` pushes its part of `data` for round `turn` of an exchange.

        That part is slice number `turn` of `capacity` bytes, padded with zeros to whole rows of int64. It has no rows
        once `data` has ended.
        """
        part = data[turn * self.capacity : (turn + 1) * self.capacity]
        count = math.ceil(len(part) / _ROW_BYTES)
        padded = np.zeros(count * _ROW_BYTES, np.uint8)
        padded[: len(part)] = part
        return RowSparse(sender * self._rows + np.arange(count), padded.view("<i8").reshape(count, _WIDTH), self.shape)

    def bytes_of(self, sender: int, pulled: RowSparse) -> NDArray:
        """Return the bytes that `sender` has pushed, padded to whole rows, from the `pulled` rows of a round."""
        # The pulled indices are sorted, so the sender's rows are adjacent.
        start, stop = np.searchsorted(pulled.indices, [sender * self._rows, (sender + 1) * self._rows])
        data: NDArray = pulled.values[start:stop].reshape(-1).view(np.uint8)
        return data


class StoreChannel(BaseChannel):
    """A channel among all workers of a synchronous store, which sends messages through the servers.

    All workers must use a store's channels in the same order. See `BaseChannel` for `ranks`.
    """

    ordered = True

    def __init__(self, store: KVStore, ranks: Sequence[int] | None = None) -> None:
        """Create the channel, which shares its lanes with the store's other channels. No key is created yet."""
        super().__init__(store.rank, store.num_slots, ranks)
        self._store = store
        self._busy = _BUSY_LANES.setdefault(store, [])
        self._peers = [rank for rank in range(self.size) if rank != self.rank]

    def segment_elements(self) -> float:
        """Return the constant `_SEGMENT_ELEMENTS`, the number of gradient elements in one segment."""
        return _SEGMENT_ELEMENTS

    def close(self) -> None:
        """Do nothing. The store stays open, and tells the other workers when this process fails or exits."""

    def exchange(
        self, tag: int, messages: Sequence[Tensor], sizes: Sequence[int] | None, most: int
    ) -> Steps[list[Tensor]]:
        """Exchange the messages through a free lane, in as many rounds as the longest message needs.

        This yields once, after starting the first round. `tag` and `sizes` are unused, because headers carry the
        lengths.
        """
        # A lane is a set of keys for one exchange: a common key that all workers read, and a personal key for each
        # receiver.
        own_message = messages[self.rank]
        lane = self._take_lane()
        common, personal = self._tables(lane)
        outgoing = self._outgoing(messages, common, personal)
        wait = self._start_round(outgoing, 0, common, personal)
        yield None
        pulled = [wait()]

        # A header holds whether the message is the same for all receivers, and then its length for each receiver.
        header_bytes = 8 * (1 + self.size)
        headers = [common.bytes_of(rank, pulled[0][common])[:header_bytes].view("<i8") for rank in range(self.size)]

        # All workers see all headers, so they agree on the number of rounds that the longest message needs.
        rounds = 1
        for sender, (is_common, *lengths) in enumerate(header.tolist() for header in headers):
            if sender != self.rank and lengths[self.rank] > most:
                raise too_large(self.ranks[sender], lengths[self.rank], most)
            if is_common:
                rounds = max(rounds, math.ceil((header_bytes + max(lengths)) / common.capacity))
            else:
                rounds = max(rounds, math.ceil(max(lengths) / personal[0].capacity))

        for turn in range(1, rounds):
            pulled.append(self._start_round(outgoing, turn, common, personal)())
        self._busy[lane] = False

        # Reassemble each sender's message from the rows of all rounds.
        received = [own_message] * self.size
        for sender in self._peers:
            is_common = headers[sender][0]
            length = headers[sender][1 + self.rank]
            table, start = (common, header_bytes) if is_common else (personal[self.rank], 0)
            data = np.concatenate([table.bytes_of(sender, tables[table]) for tables in pulled])
            received[sender] = torch.from_numpy(data[start : start + length]).to(own_message.device)
        return received

    def _outgoing(
        self, messages: Sequence[Tensor], common: _ByteTable, personal: list[_ByteTable]
    ) -> dict[_ByteTable, NDArray]:
        """Return the bytes that this worker pushes to each key of a lane.

        The common key gets the header, followed by the message if all peers get the same one. Otherwise, each peer's
        key gets that peer's message.
        """
        first = messages[self._peers[0]]
        is_common = all(messages[peer] is first for peer in self._peers)
        lengths = [len(messages[rank]) if rank != self.rank else 0 for rank in range(self.size)]
        header = np.array([is_common, *lengths], "<i8").view(np.uint8)

        outgoing = dict.fromkeys(personal, _NOTHING)
        if is_common:
            return outgoing | {common: np.concatenate([header, first.cpu().numpy()])}
        return outgoing | {common: header} | {personal[peer]: messages[peer].cpu().numpy() for peer in self._peers}

    def _start_round(
        self, outgoing: dict[_ByteTable, NDArray], turn: int, common: _ByteTable, personal: list[_ByteTable]
    ) -> Callable[[], dict[_ByteTable, RowSparse]]:
        """Push round `turn` of the outgoing bytes to all keys of a lane, and add their size to `bytes_sent`.

        Return a function that waits for the rows of the keys that this worker reads: the common key and its own.
        """
        rows = {table: table.rows_of(self.rank, data, turn) for table, data in outgoing.items()}
        self.bytes_sent += sum(len(part.indices) for part in rows.values()) * (_ROW_BYTES + _ROW_ID_BYTES)

        # Push to all keys, but pull only the common key and this worker's personal one, if there is one.
        read_tables = [common, *personal[self.rank : self.rank + 1]]
        unread: dict[Key, RowSparse] = {table.key: part for table, part in rows.items() if table not in read_tables}

        if unread:
            self._store.push([*unread], [*unread.values()])
        handle = self._store.pushpull_async(
            [table.key for table in read_tables], [rows[table] for table in read_tables]
        )

        def wait() -> dict[_ByteTable, RowSparse]:
            """Wait for the pulled rows, and return them by table. Add advice to the error if a peer has left."""
            try:
                return dict(zip(read_tables, handle.wait(), strict=True))
            except PeerLeftError as error:
                raise PeerLeftError(
                    "another machine has ended its training, while this one still averages gradients: all machines "
                    f"must make equally many backward passes, so give all processes equally many batches ({error})",
                    **error.facts,
                ) from error

        return wait

    def _take_lane(self) -> int:
        """Mark the first free lane as busy, and return its number, which is the same on all workers.

        If no lane is free, this defines the keys of a new one.
        """
        lane = next(number for number in itertools.count() if number == len(self._busy) or not self._busy[number])
        if lane == len(self._busy):
            common, personal = self._tables(lane)
            tables = [common, *personal]
            zeros = [SeededTable(table.shape, "zeros", like=np.empty(0, np.int64)) for table in tables]
            self._store.init([table.key for table in tables], zeros)
            self._busy.append(False)
        self._busy[lane] = True
        return lane

    def _tables(self, lane: int) -> tuple[_ByteTable, list[_ByteTable]]:
        """Return new `_ByteTable`s for a lane's common key, and for the key of each receiver.

        No key is created in the store. With two workers there are no receivers' keys, because every message has only
        one receiver.
        """
        common = _ByteTable(f"{KEY_PREFIX}{lane}", self.size, ROUND_BYTES)
        receivers = range(self.size if self.size > 2 else 0)
        return common, [
            _ByteTable(f"{common.key}/to {rank}", self.size, ROUND_BYTES // self.size) for rank in receivers
        ]
