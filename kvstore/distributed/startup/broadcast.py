"""Implements `broadcast` without sending values that the receiver already has, such as pretrained weights.

1. Every rank computes a digest of each chunk of its own values, and the ranks compare them key by key.
2. A key that is equal on all ranks, and that the servers do not need, is not sent: servers get zeros in its place.
3. Otherwise each server needs its chunks. If a worker on the server's machine has rank 0's value and rank 0 is on
   another machine, that worker supplies them, and rank 0's assignment names them by digest. Rank 0 sends the rest.
4. Each rank pulls with the digests of its own chunks, and the servers send only the chunks that differ.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
from msgspec import structs

from kvstore.config import Config
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.destination import Destination, avoid_overlap, pull_parts
from kvstore.distributed.exchange import RoundSubmitter
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import Request
from kvstore.distributed.receiver import Receiver
from kvstore.distributed.rows.parts import destination_of
from kvstore.errors import KVStoreError, ProtocolError
from kvstore.group.group import Gathered, Group, ranks_like_root
from kvstore.group.mismatch import abridged, mismatch_error
from kvstore.network.addresses import is_on_this_machine
from kvstore.network.messages import ChunkEntry, ValueEntry
from kvstore.network.messages.broadcast import Supply, SupplyEntry
from kvstore.network.wire import batched, frame_bytes
from kvstore.runtime.state_machine import server_address
from kvstore.shared_types import MAX_ENTRIES, Frame, Key
from kvstore.values.arrays import host_view
from kvstore.values.digests import ZEROS, combined, digest_of
from kvstore.values.dtypes import DTYPES, DType, NDArray, as_bytes_view


@dataclass
class Comparison:
    """The outcome of comparing the values of a broadcast across ranks, as one rank knows it.

    Attributes:
        digests: The digests of this rank's chunks, by key.
        shared: The keys that are equal on all ranks and are not sent.
        suppliers: By key and server, the rank that supplies the chunks in place of rank 0.
        note: Rank 0's `note`, or '' without rank 0.
    """

    digests: dict[DistKey, list[str]]
    shared: set[DistKey] = field(default_factory=set)
    suppliers: dict[DistKey, dict[int, int]] = field(default_factory=dict)
    note: str = ""

    def supplied(self) -> dict[tuple[DistKey, int], str]:
        """Return the digests of the chunks that rank 0 need not send, by key and chunk."""
        return {
            (key, chunk): self.digests[key][chunk]
            for key, suppliers in self.suppliers.items()
            for chunk in key.chunks
            if key.server(chunk) in suppliers
        }


class _Holdings(msgspec.Struct, array_like=True):
    """One rank's contribution to the all-gather that compares a batch of keys.

    Attributes:
        names: Describes all keys of the broadcast.
        digests: The digest of each key's value on this rank.
        needed: For each key, whether the servers must get the value.
        first: For each key, the server of its first chunk.
        beside: The servers on this rank's machine.
        note: The `note` of `compare`.
    """

    names: str
    digests: list[str]
    needed: list[bool]
    first: list[int]
    beside: list[int]
    note: str = ""


class Broadcaster:
    """One rank's part in a broadcast: it compares digests, supplies nearby servers, and pulls differing chunks."""

    def __init__(self, calls: OperationRunner, group: Group, config: Config, servers: Sequence[str]) -> None:
        """Find the servers that run on this machine. `servers` has the servers' endpoints, by rank."""
        self._calls = calls
        self._group = group
        self._message_bytes = config.message_bytes
        self._beside = [server for server, endpoint in enumerate(servers) if is_on_this_machine(endpoint)]
        """The ranks of the servers on this machine."""

    def root_dtypes(self, keys: Collection[DistKey]) -> dict[DistKey, DType]:
        """Return the dtype that the root rank has for each key. This is a collective.

        If the ranks name different keys, the error is left to `compare`.
        """
        # Ranks sort the keys in the same way, and send each dtype as its index in `DTYPES`.
        keys = sorted(keys, key=lambda key: repr(key.key))
        all_dtypes = list(DTYPES.values())
        codes = self._group.all_gather(
            [all_dtypes.index(key.dtype) for key in keys], "the dtypes of a broadcast", list[int]
        )
        return {key: all_dtypes[code] for key, code in zip(keys, codes[codes.root], strict=False)}

    def compare(self, values: Mapping[DistKey, Any], needed: Collection[DistKey], note: str = "") -> Comparison:
        """Exchange digests of `values` with all ranks, and return which keys are shared and who supplies the others.

        The keys that are compared also adopt rank 0's placement. Row-sparse keys are not compared, and so are never
        shared.

        This is a collective. Keys in `needed` are sent to the servers even if all ranks have them. Raise MismatchError
        if the ranks name different keys. Rank 0's `note` reaches all ranks without a further round trip.
        """
        keys = sorted(values, key=lambda key: repr(key.key))
        names_and_types = [{"row-sparse": key.key} if key.template.row_sparse else key.key for key in keys]
        names = abridged(json.dumps(names_and_types))

        keys = [key for key in keys if not key.template.row_sparse]  # Rows are sent without comparing them.
        comparison = Comparison({key: _digests(key, values[key]) for key in keys})

        # Compare in batches that fit into a message. There is at least one, so that the names are always compared.
        for start in range(0, max(len(keys), 1), MAX_ENTRIES):
            batch = keys[start : start + MAX_ENTRIES]
            own_holdings = _Holdings(
                names=names,
                digests=[combined(comparison.digests[key]) for key in batch],
                needed=[key in needed for key in batch],
                first=[key.first for key in batch],
                beside=self._beside,
                note=note,
            )
            holdings = self._group.all_gather(own_holdings, "broadcast", _Holdings)
            if any(other.names != names for other in holdings.values()):
                raise mismatch_error("broadcast", {rank: other.names for rank, other in holdings.items()})

            # Without rank 0, either it is gone, or this worker has joined later and pulls the job's values.
            if 0 in holdings:
                _plan(batch, holdings, comparison)
                comparison.note = holdings[0].note
        return comparison

    def supply(self, values: Mapping[DistKey, Any], comparison: Comparison, rank: int) -> None:
        """Send the chunks that this rank supplies to the servers on its machine, and wait for all other ranks.

        A KVStoreError while sending is ignored, because rank 0 then sends the chunks that the servers lack.

        Nothing happens if the comparison has no suppliers.
        """
        if not comparison.suppliers:
            return

        def chunks() -> Iterator[tuple[str, SupplyEntry, Frame]]:
            """Yield the server, the entry and a copy of each non-zero chunk that this rank supplies."""
            for key in supplied_keys:
                flat = flat_value(key, values[key])
                for chunk, digest in enumerate(comparison.digests[key]):
                    if comparison.suppliers[key].get(key.server(chunk)) == rank and digest != ZEROS:
                        frame = as_bytes_view(flat[key.part(chunk)].copy())
                        yield server_address(key.server(chunk)), SupplyEntry(key.key, chunk), frame

        supplied_keys = [key for key, suppliers in comparison.suppliers.items() if rank in suppliers.values()]
        requests = (
            Request(server, Supply(sequence=0, rank=rank, entries=entries), frames)
            for server, entries, frames in batched(chunks(), self._message_bytes)
        )

        # Errors are left to rank 0, which sends the chunks that the servers lack, and reports a lost server.
        with contextlib.suppress(KVStoreError):
            self._calls.run_in_waves(f"value of {listed(supplied_keys)}", requests)
        self._group.all_gather(None, "supplied values")

    def receive(
        self,
        values: Mapping[DistKey, Any],
        comparison: Comparison,
        outs: Mapping[Key, Sequence[Any]],
        rounds: RoundSubmitter,
        priority: int,
    ) -> list[Destination]:
        """Pull the keys that are in `outs` and not shared, wait for them, and return their unfinished destinations.

        Chunks that equal this rank's own `values` are copied locally instead of being downloaded.
        """
        keys = [key for key in values if key.key in outs and key not in comparison.shared]
        flats = {key: flat_value(key, values[key]) for key in keys if not key.template.row_sparse}
        destinations = [destination_of(key, outs[key.key]) for key in keys]
        avoid_overlap(destinations, flats)

        # For this pull, each dense key gets a receiver that offers the digests of this rank's own chunks.
        receivers = {key.key: OwnValue(key, flat, comparison.digests[key]) for key, flat in flats.items()}
        parts = pull_parts(destinations, priority)
        for part in parts:
            part.receiver = receivers.get(part.entry.key, part.receiver)

        with self._calls.reporting_progress("receiving values", sum(key.nbytes for key in keys)):
            self._calls.wait(rounds.pull(keys, parts, lambda: None))
        return destinations


def _plan(keys: Sequence[DistKey], holdings: Gathered[_Holdings], comparison: Comparison) -> None:
    """Record in `comparison` which of `keys` all ranks share, and which rank supplies each server with the others.

    The keys also adopt rank 0's placement.
    """
    # For each key, `holders` has the ranks whose value equals rank 0's.
    holders = ranks_like_root(Gathered({rank: held.digests for rank, held in holdings.items()}))
    for index, key in enumerate(keys):
        key.first = holdings[0].first[index]
        is_needed = any(held.needed[index] for held in holdings.values())
        if len(holders[index]) == len(holdings) and not is_needed:
            comparison.shared.add(key)
            continue

        # A server's supplier is the lowest rank on its machine that has rank 0's value.
        lowest_holder: dict[int, int] = {}
        for rank in holders[index]:
            for server in holdings[rank].beside:
                lowest_holder.setdefault(server, rank)
        suppliers = {server: rank for server, rank in lowest_holder.items() if rank != 0}
        if suppliers:
            comparison.suppliers[key] = suppliers


class OwnValue(Receiver):
    """A receiver that downloads only the chunks that differ from `flat`, this rank's own value of the key.

    Other chunks are taken from `flat`. The key's usual receiver sees all chunks, so the copy that compressed pulls
    build on is complete.
    """

    def __init__(self, key: DistKey, flat: NDArray, digests: Sequence[str]) -> None:
        """Keep this rank's `flat` value without copying it, and the digest of each of its chunks."""
        self._key = key
        self._flat = flat
        self._digests = digests

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        """Return the usual entry, with the digest of this rank's own chunk added."""
        return structs.replace(self._key.receiver.ask(entry), digest=self._digests[entry.chunk])

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        """Pass the chunk to the key's usual receiver. If only a digest has arrived, use the own chunk or zeros.

        Raise ProtocolError for a digest that is neither the requested one nor that of zeros, or that comes with data.
        """
        if value.digest:
            if value.digest not in (ZEROS, value.asked.digest) or frame_bytes(frame):
                text = (
                    f"chunk {value.asked.chunk} of key {self._key.key!r} arrived with a digest that was not requested"
                )
                raise ProtocolError(text, key=self._key.key)
            own = self._flat[self._key.part(value.asked.chunk)]
            frame = as_bytes_view(own if value.digest == value.asked.digest else np.zeros_like(own))
        self._key.receiver.fill(value, frame, target)


def flat_value(key: DistKey, value: Any) -> NDArray:
    """Return a value as a flat array on the host. Ranks other than 0 may give a meta tensor, which counts as zeros."""
    if key.rank and getattr(value, "is_meta", False):
        return np.zeros(key.elements, key.dtype)
    return host_view(value, key.key).reshape(-1)


def _digests(key: DistKey, value: Any) -> list[str]:
    """Return the digest of each chunk of `value`."""
    flat = flat_value(key, value)
    return [digest_of(flat[key.part(chunk)]) for chunk in key.chunks]
