"""Holds the pushes and pulls of a bucket of small keys until all workers have pushed it, then sums it in one pass.

A worker sends the small keys of a call in buckets (`kvstore/distributed/plan.py`). As long as all workers send the same
bucket, the server only *holds* their messages. The last push completes the next round of all its keys together.

Values, optimizer state and round counts stay with the individual keys. So a hold can end at any time: its messages are
then *split*, and served key by key as if they had just arrived. That happens if a worker pushes one of the keys in
another way, before any other code looks at open rounds, and after `MAX_HOLD_SECONDS`.

After its round, a hold is renewed for the next round, since workers usually send the same bucket again.

A loop with one call per key also sends many small pushes in a message, but each worker cuts its messages at different
keys. Each such push is held as a bucket of one key, and the holds that one message completes are summed together.

This module is pure: it uses no sockets, threads or clocks.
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
from kvstore.server.shard.keys import ServerKeys
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.stored import JOINT, StoredChunk, StoredKey
from kvstore.server.shard.sync_updates import SyncUpdates
from kvstore.server.shard.waiting import PendingRequests
from kvstore.shared_types import Frame, Key

MAX_HOLD_SECONDS = 1.0
"""How long a bucket is held at most before it is split.

Compared with a longer wait, serving the keys one by one costs little. And only individual keys have deadlines, and
errors that name a missing rank.
"""
MIN_SINGLE_PUSHES = 8
"""The minimum number of pushes in a message for the push of a single key to start a hold.

With fewer, there would be too few to sum together.
"""
_grid_of = lru_cache(maxsize=256)(grid_of)


class HeldPush(msgspec.Struct, gc=False):
    """One worker's push of a bucket or of a single key, and the `message` in which it came."""

    sender: str
    message: Push
    entry: PushEntry
    frame: Frame


class HeldBucket(msgspec.Struct, eq=False, gc=False):
    """A *hold*: the buffered pushes and pulls for the next round of several keys that workers push together.

    Attributes:
        rounds: The round number of each key.
        members: The update logic and the only chunk of each key.
        until: The time at which the bucket is split at the latest.
        pushes: The held pushes, by rank.
        pulls: The callbacks that serve the held pulls.
        is_complete: Whether none of the rounds awaits another worker.
    """

    keys: list[Key]
    rounds: list[int]
    members: list[tuple[SyncUpdates, StoredChunk]]
    until: float = math.inf
    pushes: dict[int, HeldPush] = {}
    pulls: list[Callable[[], None]] = []
    is_complete: bool = False


class HeldBuckets:
    """The table of the buckets that one server holds. A key is in at most one, and then has no other open round."""

    def __init__(self, keys: ServerKeys, quorum: Quorum, waiting: PendingRequests, is_traced: bool) -> None:
        self._keys = keys
        self._quorum = quorum
        self._waiting = waiting
        self._is_traced = is_traced
        self._by_key: dict[Key, HeldBucket] = {}

    def hold_pushes(
        self, sender: str, message: Push, frames: Sequence[Frame], now: float
    ) -> tuple[list[tuple[PushEntry, Frame]], list[HeldBucket]]:
        """Buffer each push of `message` in the *hold* of its keys and rounds, if it can be held.

        A hold collects all workers' pushes of one bucket, and is created if necessary. Nothing is summed here.

        Returns:
            The remaining pushes, split into single keys, and the holds that must end because at least one of their
            rounds is complete.
        """
        unheld_pushes: list[tuple[PushEntry, Frame]] = []

        # This dictionary serves as an ordered set.
        ended: dict[HeldBucket, None] = {}
        for entry, frame in zip(message.entries, frames, strict=True):
            # A single key's push is held only if its message has many pushes, or if the key is in a hold already.
            hold = None
            if entry.bucket is not None:
                hold = self._find(entry.bucket.keys, entry.bucket.rounds)
            elif (len(frames) >= MIN_SINGLE_PUSHES or entry.key in self._by_key) and _is_plain(entry):
                hold = self._find([entry.key], [entry.round])

            if hold is None or message.rank >= self._quorum.num_workers:
                unheld_pushes += entry.split(frame)
                continue

            hold.pushes.setdefault(message.rank, HeldPush(sender, message, entry, frame))  # A duplicate is ignored.
            hold.until = min(hold.until, now + MAX_HOLD_SECONDS)

            # The hold ends as soon as any of its rounds is complete. It can be summed whole only if all of them are.
            completeness = self._quorum.completeness(hold.keys, hold.rounds, hold.pushes)
            if True in completeness:
                hold.is_complete = False not in completeness
                ended[hold] = None
        return unheld_pushes, list(ended)

    def serve_pull(self, bucket: PullBucket, serve: Callable[[], None], now: float, timeout: float) -> None:
        """Call `serve` when the hold of the pulled rounds ends, or immediately if these rounds cannot be held.

        A held pull limits the hold to `MAX_HOLD_SECONDS`, and to a quarter of the pull's `timeout`.
        """
        if (held := self._find(bucket.keys, bucket.rounds)) is None:
            serve()
        else:
            held.pulls.append(serve)
            held.until = min(held.until, now + MAX_HOLD_SECONDS, now + timeout / 4)

    def renew(self, held: HeldBucket) -> None:
        """Replace a hold whose rounds have just been applied with an empty hold for the next rounds of its keys."""
        renewed = HeldBucket(held.keys, [number + 1 for number in held.rounds], held.members)
        self._by_key.update(dict.fromkeys(held.keys, renewed))

    def of(self, keys: Iterable[Key]) -> list[HeldBucket]:
        """Return the holds that contain any of `keys`, without duplicates."""
        return list(dict.fromkeys(filter(None, map(self._by_key.get, keys))))

    def expired(self, now: float) -> list[HeldBucket]:
        """Return the holds whose time limit has passed at `now`, without removing them."""
        return [held for held in self.of(self._by_key) if held.until <= now]

    def remove(self, holds: Iterable[HeldBucket]) -> None:
        """Delete the keys of `holds` from the table. Their held pushes and pulls are not served here."""
        for held in holds:
            for key in held.keys:
                del self._by_key[key]

    def _find(self, keys: list[Key], rounds: list[int]) -> HeldBucket | None:
        """Return the hold for exactly these `keys` and `rounds`, or None if they cannot be held.

        A new hold is created and registered if these are the keys' next rounds, and none of them has a push or a held
        pull yet. It replaces any empty holds of these keys. None is created while there is a round deadline, a worker
        that is gone for good, a waiting request about the whole job, or tracing.
        """
        if (held := self._by_key.get(keys[0])) is not None and held.keys == keys:
            return held if held.rounds == rounds else None

        # Round deadlines, lost workers, waiting requests and traces all need to see each key's open round.
        quorum = self._quorum
        if quorum.deadline is not None or quorum.gone_for_good() or self._waiting.has_job_requests or self._is_traced:
            return None

        # Each key must be at the requested round and have no open round, and no other hold may have messages for it. A
        # member is (updater, chunk), and `JOINT` indexes the rounds that all workers share.
        members = []
        for key, round_number in zip(keys, rounds, strict=True):
            member = self._member(key)
            if member is None or member[1].open or member[1].done[JOINT] + 1 != round_number:
                return None
            if (held := self._by_key.get(key)) is not None and (held.pushes or held.pulls):
                return None
            members.append(member)

        # Any other holds of these keys are empty: they were renewed, and no worker has used them.
        self.remove(self.of(keys))
        held = HeldBucket(keys, rounds, members)
        self._by_key.update(dict.fromkeys(keys, held))
        return held

    def _member(self, key: Key) -> tuple[SyncUpdates, StoredChunk] | None:
        """Return a key's update logic and chunk 0, or None if the key cannot be part of a hold.

        It must be stored here, be dense and synchronous, and fit in that one chunk.
        """
        updates = self._keys.updates.get(key)
        if type(updates) is not SyncUpdates or updates.stored.row_sparse:
            return None
        chunk = updates.stored.chunks.get(0)
        return None if chunk is None or chunk.size < updates.stored.elements else (updates, chunk)

    def answer_pull(self, bucket: PullBucket, rank: int) -> tuple[int, Frame]:
        """Return the answer to the pull of a bucket: the sum of its keys' versions, and their values in one frame.

        The pull is counted in the keys' statistics. The result is `(0, b"")` if the keys must be answered one by one: a
        worker is gone or late, the dtypes differ, or a key is not ready or has an aborted round or an excluded push to
        report.
        """
        if self._quorum.gone_for_good() or self._quorum.has_late_workers:
            return 0, b""

        # Check all keys before counting any. The epoch counts a key's assignments, and a pull names the one that it
        # needs.
        ready_keys: list[tuple[StoredKey, StoredChunk]] = []
        columns = zip(bucket.keys, bucket.rounds, bucket.epochs, bucket.report_aborts_after, strict=True)
        for key, round_number, epoch, aborts_reported in columns:
            if (member := self._member(key)) is None:
                return 0, b""
            updates, chunk = member
            is_ready = chunk.done[JOINT] >= round_number and chunk.epoch >= epoch and round_number not in chunk.left_out
            is_aborted = chunk.failures and updates.why_aborted(chunk, rank, aborts_reported, round_number)
            if not is_ready or is_aborted or (ready_keys and chunk.dtype != ready_keys[0][1].dtype):
                return 0, b""
            ready_keys.append((updates.stored, chunk))

        for stored, chunk in ready_keys:
            stored.pulled_bytes += chunk.size * chunk.dtype.itemsize

            # This pull is not a lossless one, so record that the rank has made no request for lossless answers.
            if chunk.lossless.is_wanted:
                chunk.lossless.note_terms(rank, None)
        values = np.concatenate([chunk.value for _, chunk in ready_keys])
        return sum([chunk.version for _, chunk in ready_keys]), values.view(np.uint8).data


def check_bucket(keys: Sequence[Key], columns: Iterable[Sequence[object]], has_its_bytes: bool = True) -> None:
    """Raise `ProtocolError` unless a bucket has distinct keys, and each of `columns` has one item per key.

    An empty bucket is refused too. `has_its_bytes` is the result of the caller's check of the frame's size.
    """
    # The number of distinct keys and the length of each column must all equal the number of keys.
    if not (keys and has_its_bytes and {len(set(keys)), *map(len, columns)} == {len(keys)}):
        raise ProtocolError(f"a bucket of {len(keys)} keys is empty, repeats a key, or has lists of the wrong sizes")


def _is_plain(entry: PushEntry) -> bool:
    """Return whether a single key's push could be part of a bucket: uncompressed or `2bit`, with no extra fields."""
    # Rebuild the entry from the allowed fields alone. Any other field that is set makes the two differ.
    plain = PushEntry(entry.key, 0, entry.round, entry.codec, entry.meta, terms=entry.terms)
    return entry.codec in ("none", "2bit") and entry == plain


def apply_together(holds: Sequence[HeldBucket]) -> set[HeldBucket]:
    """Sum and apply the complete `holds`, as many as possible in one pass. Return the holds that must be split.

    Those are the incomplete holds, and the groups that `_apply` refuses. Single keys share a pass if their dtype,
    codecs and `UpdateTerms` agree.
    """
    # Each bucket is a group of its own. Single keys are grouped if they have the same dtype, and each rank has pushed
    # them with the same codec and `UpdateTerms` (rescaling and schedule position).
    groups = defaultdict(list)
    for held in holds:
        push_settings = [(rank, push.entry.codec, push.entry.terms) for rank, push in held.pushes.items()]
        bucket_or_dtype = held if len(held.keys) > 1 else held.members[0][1].dtype
        groups[held.is_complete, bucket_or_dtype, *push_settings].append(held)

    # `_apply` applies a complete group as a side effect, and returns False if it cannot.
    return {held for group in groups.values() if not (group[0].is_complete and _apply(group)) for held in group}


def _apply(holds: Sequence[HeldBucket]) -> bool:
    """Sum the pushes of `holds` in one pass, and apply the round of each of their keys.

    This also updates the keys' byte counts and statistics. The held pushes are not acknowledged here, and the held
    pulls are not served.

    `holds` is one bucket, or single keys that were all pushed in the same way.

    Returns:
        False, with nothing changed, if a key is not float32 or has increments, or if the payloads are invalid or mix
        codecs.
    """
    members = [member for held in holds for member in held.members]
    entries = {rank: push.entry for rank, push in sorted(holds[0].pushes.items())}
    payloads = [_payload([held.pushes[rank] for held in holds]) for rank in entries]

    # A size of -1 marks a key that cannot take this path, since no payload is valid for that size.
    elements = [-1 if chunk.increments or chunk.dtype.char != "f" else chunk.size for _, chunk in members]
    if not all(payload.codec == payloads[0].codec and is_valid(payload, elements) for payload in payloads):
        return False

    # Update each key's statistics of the elements that were sent as nonzero.
    rounds = [number for held in holds for number in held.rounds]
    for payload in payloads:
        count_shares(payload, elements, rounds, (updates.stored.sent for updates, _ in members))

    # The sum covers all keys. They share one `Aggregate`, which only says who has pushed, and with which settings.
    total = sum_payloads(payloads, elements)
    shared_round = Aggregate(total.dtype)
    shared_round.ranks.update(entries)
    shared_round.terms = {rank: entry.terms for rank, entry in entries.items() if entry.terms is not None}

    # Lossless pulls can use the grid on which a sum of `2bit` pushes lies, or the pushes themselves.
    thresholds = zip(*(payload.thresholds for payload in payloads), strict=True)
    grids = list(map(_grid_of, thresholds)) or [None] * len(members)
    by_rank = dict(zip(entries, payloads, strict=True))

    # Give each key its slice of the sum. `stop` counts elements and `payload_stop` bytes. A float32 has 4 bytes.
    stop = 0
    payload_stop = 0
    for index, ((updates, chunk), payload_size, grid) in enumerate(zip(members, payloads[0].sizes, grids, strict=True)):
        updates.stored.raw_bytes += 4 * chunk.size * len(payloads)
        updates.stored.received_bytes += payload_size * len(payloads)
        stop += chunk.size
        payload_stop += payload_size

        is_forwardable = chunk.lossless.is_wanted and payloads[0].thresholds
        pushed = (
            _pushes_of_key(by_rank, index, slice(payload_stop - payload_size, payload_stop)) if is_forwardable else None
        )
        key_total = total[stop - chunk.size : stop].copy()  # A view would keep the whole sum alive.
        updates.apply_sum(chunk, shared_round, key_total, grid, pushed)
    return True


def _pushes_of_key(by_rank: Mapping[int, BucketPayload], index: int, part: slice) -> Pushed:
    """Extract one key's `2bit` payload from each rank's bucket, and return these payloads by rank.

    `index` is the key's position in the bucket, and `part` is the range of its bytes.
    """
    return {
        rank: (payload.codec, Payload(memoryview(payload.data)[part], {"threshold": payload.thresholds[index]}))
        for rank, payload in by_rank.items()
    }


def _payload(pushes: Sequence[HeldPush]) -> BucketPayload:
    """Return one worker's push of a bucket, or its pushes of single keys, as one `BucketPayload`.

    A bucket's frame is used as it is, and the frames of single keys are concatenated.
    """
    entry = pushes[0].entry
    if entry.bucket is not None:
        return BucketPayload(entry.codec, pushes[0].frame, entry.bucket.sizes, entry.bucket.thresholds)
    return joined_payload(entry.codec, [push.frame for push in pushes], [push.entry.meta for push in pushes])
