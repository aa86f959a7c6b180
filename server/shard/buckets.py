"""Holds the pushes and pulls of a bucket of small keys until all workers have pushed it, and sums it at once. Pure.

A worker sends the small keys of a call in buckets (`kvstore/distributed/plan.py`). As long as all workers send the same
bucket, the server only *holds* their messages. The last push completes the next round of all its keys together.

Values, optimizer state and round counts stay with the single keys. So a hold can end at any time: its messages are then
*split*, and served key by key as if they had just arrived. That happens if a worker pushes one of the keys in another
way, before anything else looks at open rounds, and after `MAX_HOLD_SECONDS`.

After its round, a hold stays for the next one, since workers usually send the same bucket again.

A loop with a call for each key sends many small pushes in a message too, but each worker cuts its messages elsewhere.
Each such push is held as a bucket of one key, and those that a message completes are summed together.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache

import msgspec
import numpy as np

from kvstore.compression.codec import Payload
from kvstore.compression.concatenated import BucketPayload, count_shares, is_valid, joined_payload, sum_payloads
from kvstore.compression.levels import grid_of
from kvstore.errors import ProtocolError
from kvstore.network.messages import Push, PushEntry
from kvstore.network.messages.data import PullBucket
from kvstore.server.shard.aggregate import Aggregate
from kvstore.server.shard.exact_forms import Pushed
from kvstore.server.shard.keys import KeyTable
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.stored import JOINT, StoredChunk, StoredKey
from kvstore.server.shard.sync_updates import SyncUpdates
from kvstore.server.shard.waiting import Waiting
from kvstore.shared_types import Frame, Key

MAX_HOLD_SECONDS = 1.0
"""Beside a longer wait, single keys cost little. Only they have deadlines, and errors that name a missing rank."""
MIN_SINGLE_PUSHES = 8
"""In a message with fewer, the push of a single key begins no hold: there would be too few to sum together."""
_grid_of = lru_cache(maxsize=256)(grid_of)


class HeldPush(msgspec.Struct, gc=False):
    """One worker's push of a bucket or of a single key, and the `message` in which it came."""

    sender: str
    message: Push
    entry: PushEntry
    frame: Frame


class HeldBucket(msgspec.Struct, eq=False, gc=False):
    """The next `rounds` of some `keys`, which every push so far has brought together.

    Attributes:
        members: the server's state of each key.
        until: when the bucket is split at the latest.
        pushes: by rank.
        pulls: the functions that serve the pulls of the bucket.
        is_complete: whether none of the rounds awaits another worker.
    """

    keys: list[Key]
    rounds: list[int]
    members: list[tuple[SyncUpdates, StoredChunk]]
    until: float = math.inf
    pushes: dict[int, HeldPush] = {}
    pulls: list[Callable[[], None]] = []
    is_complete: bool = False


class HeldBuckets:
    """The buckets that one server holds. A key is in at most one, and then has no other open round."""

    def __init__(self, keys: KeyTable, quorum: Quorum, waiting: Waiting, is_traced: bool) -> None:
        self._keys = keys
        self._quorum = quorum
        self._waiting = waiting
        self._is_traced = is_traced
        self._by_key: dict[Key, HeldBucket] = {}

    def hold_pushes(
        self, sender: str, message: Push, frames: Sequence[Frame], now: float
    ) -> tuple[list[tuple[PushEntry, Frame]], list[HeldBucket]]:
        """Hold what can be held of a message. Return the other pushes, key by key, and the holds that must end."""
        others: list[tuple[PushEntry, Frame]] = []
        ended: dict[HeldBucket, None] = {}
        for entry, frame in zip(message.entries, frames, strict=True):
            held = None
            if entry.bucket is not None:
                held = self._find(entry.bucket.keys, entry.bucket.rounds)
            elif (len(frames) >= MIN_SINGLE_PUSHES or entry.key in self._by_key) and _is_plain(entry):
                held = self._find([entry.key], [entry.round])

            if held is None or message.rank >= self._quorum.num_workers:
                others += entry.split(frame)
                continue
            held.pushes.setdefault(message.rank, HeldPush(sender, message, entry, frame))  # a repeat is ignored
            held.until = min(held.until, now + MAX_HOLD_SECONDS)
            completeness = self._quorum.completeness(held.keys, held.rounds, held.pushes)
            if True in completeness:
                held.is_complete = False not in completeness
                ended[held] = None
        return others, list(ended)

    def serve_pull(self, bucket: PullBucket, serve: Callable[[], None], now: float, timeout: float) -> None:
        """Call `serve` when the hold of the rounds that a pull asks for ends, or now if they cannot be held."""
        if (held := self._find(bucket.keys, bucket.rounds)) is None:
            serve()
        else:
            held.pulls.append(serve)
            held.until = min(held.until, now + MAX_HOLD_SECONDS, now + timeout / 4)

    def renew(self, held: HeldBucket) -> None:
        """Hold the next rounds of a bucket whose rounds have just been applied."""
        renewed = HeldBucket(held.keys, [number + 1 for number in held.rounds], held.members)
        self._by_key.update(dict.fromkeys(held.keys, renewed))

    def of(self, keys: Iterable[Key]) -> list[HeldBucket]:
        """Return the holds of these keys."""
        return list(dict.fromkeys(filter(None, map(self._by_key.get, keys))))

    def expired(self, now: float) -> list[HeldBucket]:
        return [held for held in self.of(self._by_key) if held.until <= now]

    def remove(self, holds: Iterable[HeldBucket]) -> None:
        for held in holds:
            for key in held.keys:
                del self._by_key[key]

    def _find(self, keys: list[Key], rounds: list[int]) -> HeldBucket | None:
        """Return the hold of exactly these rounds. Begin one if they come next, and have no push yet."""
        if (held := self._by_key.get(keys[0])) is not None and held.keys == keys:
            return held if held.rounds == rounds else None

        # Round deadlines, lost workers, waiting requests and traces all need to see each key's open round.
        quorum = self._quorum
        if quorum.deadline is not None or quorum.gone_for_good() or self._waiting.has_job_requests or self._is_traced:
            return None

        members = []
        for key, number in zip(keys, rounds, strict=True):
            member = self._member(key)
            if member is None or member[1].open or member[1].done[JOINT] + 1 != number:
                return None
            if (held := self._by_key.get(key)) is not None and (held.pushes or held.pulls):
                return None
            members.append(member)

        self.remove(self.of(keys))  # they are renewed ones that nobody has used
        held = HeldBucket(keys, rounds, members)
        self._by_key.update(dict.fromkeys(keys, held))
        return held

    def _member(self, key: Key) -> tuple[SyncUpdates, StoredChunk] | None:
        """Return the state of a key that may be in a bucket: a dense, synchronous one with a single chunk."""
        updates = self._keys.updates.get(key)
        if type(updates) is not SyncUpdates or updates.stored.row_sparse:
            return None
        chunk = updates.stored.chunks.get(0)
        return None if chunk is None or chunk.size < updates.stored.elements else (updates, chunk)

    def values(self, bucket: PullBucket, rank: int) -> tuple[int, Frame]:
        """Count the pull of a bucket, and return the sum of its keys' versions and their values in one frame.

        The version is 0 if one of the keys has to wait, has more to tell than its value, or has another dtype.
        """
        if self._quorum.gone_for_good() or self._quorum.has_late_workers:
            return 0, b""

        found: list[tuple[StoredKey, StoredChunk]] = []
        columns = zip(bucket.keys, bucket.rounds, bucket.epochs, bucket.report_aborts_after, strict=True)
        for key, number, epoch, reported in columns:
            if (member := self._member(key)) is None:
                return 0, b""
            updates, chunk = member
            is_due = chunk.done[JOINT] >= number and chunk.epoch >= epoch and number not in chunk.left_out
            is_aborted = chunk.failures and updates.why_aborted(chunk, rank, reported, number)
            if not is_due or is_aborted or (found and chunk.dtype != found[0][1].dtype):
                return 0, b""
            found.append((updates.stored, chunk))

        for stored, chunk in found:
            stored.pulled_bytes += chunk.size * chunk.dtype.itemsize
            if chunk.lossless.is_wanted:
                chunk.lossless.note_terms(rank, None)
        values = np.concatenate([chunk.value for _, chunk in found])
        return sum([chunk.version for _, chunk in found]), values.view(np.uint8).data


def check_bucket(keys: Sequence[Key], columns: Iterable[Sequence[object]], has_its_bytes: bool = True) -> None:
    """Raise ProtocolError unless a bucket names distinct keys, and each of its other `columns` has an item for each."""
    if not (keys and has_its_bytes and {len(set(keys)), *map(len, columns)} == {len(keys)}):
        raise ProtocolError(f"a bucket of {len(keys)} keys is empty, repeats a key, or has lists of the wrong sizes")


def _is_plain(entry: PushEntry) -> bool:
    """Return whether the push of a single key says no more than that of a key in a bucket."""
    plain = PushEntry(entry.key, 0, entry.round, entry.codec, entry.meta, terms=entry.terms)
    return entry.codec in ("none", "2bit") and entry == plain


def apply_together(holds: Sequence[HeldBucket]) -> set[HeldBucket]:
    """Sum and apply complete holds, as many as possible in one pass. Return those that have to be split instead."""
    alike = defaultdict(list)
    for held in holds:
        ways = [(rank, push.entry.codec, push.entry.terms) for rank, push in held.pushes.items()]
        alike[held.is_complete, held if len(held.keys) > 1 else held.members[0][1].dtype, *ways].append(held)
    return {held for group in alike.values() if not (group[0].is_complete and _apply(group)) for held in group}


def _apply(holds: Sequence[HeldBucket]) -> bool:
    """Apply one bucket, or single keys that were pushed in the same way. Return False if their payloads do not suit."""
    members = [member for held in holds for member in held.members]
    entries = {rank: push.entry for rank, push in sorted(holds[0].pushes.items())}
    payloads = [_payload([held.pushes[rank] for held in holds]) for rank in entries]

    # No payload is valid for a size of -1.
    elements = [-1 if chunk.increments or chunk.dtype.char != "f" else chunk.size for _, chunk in members]
    if not all(payload.codec == payloads[0].codec and is_valid(payload, elements) for payload in payloads):
        return False

    rounds = [number for held in holds for number in held.rounds]
    for payload in payloads:
        count_shares(payload, elements, rounds, (updates.stored.sent for updates, _ in members))
    total = sum_payloads(payloads, elements)
    complete = Aggregate(total.dtype)
    complete.ranks.update(entries)
    complete.terms = {rank: entry.terms for rank, entry in entries.items() if entry.terms is not None}

    # Lossless pulls can use the grid on which a sum of `2bit` pushes lies, or the pushes themselves.
    thresholds = zip(*(payload.thresholds for payload in payloads), strict=True)
    grids = list(map(_grid_of, thresholds)) or [None] * len(members)
    by_rank = dict(zip(entries, payloads, strict=True))
    stop = 0
    payload_stop = 0
    for index, ((updates, chunk), size, grid) in enumerate(zip(members, payloads[0].sizes, grids, strict=True)):
        updates.stored.raw_bytes += 4 * chunk.size * len(payloads)
        updates.stored.received_bytes += size * len(payloads)
        stop += chunk.size
        payload_stop += size

        is_forwardable = chunk.lossless.is_wanted and payloads[0].thresholds
        pushed = _pushes_of_key(by_rank, index, slice(payload_stop - size, payload_stop)) if is_forwardable else None
        own_total = total[stop - chunk.size : stop].copy()  # a view would keep it all
        updates.apply_sum(chunk, complete, own_total, grid, pushed)
    return True


def _pushes_of_key(by_rank: Mapping[int, BucketPayload], index: int, part: slice) -> Pushed:
    """Return each rank's `2bit` push of the key that comes at `index` in a bucket, and has that `part` of its bytes."""
    return {
        rank: (payload.codec, Payload(memoryview(payload.data)[part], {"threshold": payload.thresholds[index]}))
        for rank, payload in by_rank.items()
    }


def _payload(pushes: Sequence[HeldPush]) -> BucketPayload:
    """Return one worker's push of a bucket, or its pushes of single keys, as one payload."""
    entry = pushes[0].entry
    if entry.bucket is not None:
        return BucketPayload(entry.codec, pushes[0].frame, entry.bucket.sizes, entry.bucket.thresholds)
    return joined_payload(entry.codec, [push.frame for push in pushes], [push.entry.meta for push in pushes])
