"""Divides the keys of a call into buckets, and caches that plan for later calls with the same keys.

A small key costs far more in bookkeeping than in bytes. So the small keys of a call that are on one server, and have
the same encoding, form *buckets*. A bucket is queued, sent, summed and answered as a unit.

A bucket is only a compact way to write its keys' own pushes or pulls. All state stays with the single keys, so a worker
or a server can split a bucket at any time. They do so whenever ranks group their keys differently.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from kvstore.compression.codec import MIN_CHUNK_ELEMENTS
from kvstore.compression.concatenated import BucketEncoder, is_compressed
from kvstore.compression.policy import CompressionPolicy
from kvstore.config import Config
from kvstore.distributed.key import DistKey
from kvstore.distributed.pull_costs import next_review
from kvstore.distributed.receiver import Receiver
from kvstore.shared_types import MAX_ENTRIES, Key
from kvstore.values.arrays import flat_memory
from kvstore.values.chunks import group_by_size
from kvstore.values.dtypes import NDArray
from kvstore.values.keys import KeyTable, keys_of, known

MAX_BUCKET_BYTES = 1 << 20
"""The maximum uncompressed size of a bucket.

Larger buckets save little more time, and delay the first result on a slow link.
"""
CACHED_PLANS_PER_KEY = 4
"""The cache is emptied when its plans hold this many times as many keys as the store has."""


class Bucket:
    """A group of small dense keys of one call, with the same server, dtype and compression parameters.

    Attributes:
        templates: The shape and dtype of each key, by its position in the call.
        names: The name of each key.
        encoder: Encodes all keys in one pass, if their codec allows that.
    """

    def __init__(self, members: Sequence[tuple[int, DistKey]], policy: CompressionPolicy | None) -> None:
        """Form a bucket from `members`, each a position in the call and a key, and create its encoder.

        The server and the codec parameters are those of the first key.
        """
        self.templates = {position: key.template for position, key in members}
        self.keys = [key for _, key in members]
        self.names = [key.key for key in self.keys]
        self.server = self.keys[0].server(0)
        self.nbytes = sum(key.nbytes for key in self.keys)
        self.params = self.keys[0].params(policy)
        self.encoder = BucketEncoder([key.encoder for key in self.keys], self.params)
        self._together_until = 0
        """The round until which the keys are pulled in one frame, because lossless pulls gained them nothing."""

    def is_pulled_by_key(self) -> bool:
        """Return whether the keys are to be pulled separately in this round, rather than in one frame.

        Asynchronous keys and compressed pulls always are, and plain synchronous pulls never. Keys with lossless pulls
        are if that is expected to save bytes. Otherwise this records that they stay together until a later review.
        """
        first_key = self.keys[0]

        # The base class `Receiver` means uncompressed pulls.
        if not first_key.sync or type(first_key.receiver) is Receiver:
            return not first_key.sync
        if first_key.round < self._together_until:
            return False

        expected_gain = sum([key.receiver.gain_outside_bucket(self.server, first_key.round) for key in self.keys])
        saves_bytes = expected_gain > 0
        self._together_until = 0 if saves_bytes else next_review(first_key.round)
        return saves_bytes


class Plan:
    """The grouping of one call's keys: `keys` and `names` in the call's order, and the `buckets` of the small keys."""

    def __init__(self, keys: list[DistKey], policy: CompressionPolicy | None, max_bytes: int) -> None:
        """Group the small `keys` into buckets of at most `max_bytes`, and record the positions of the other keys."""
        self.keys = keys
        self.names = [key.key for key in keys]

        self._unbucketed = [position for position, key in enumerate(keys) if not _fits_bucket(key)]

        # The keys are sorted, so that ranks agree on the buckets even if they list the keys in different orders. Each
        # key counts with a minimum size, which keeps a bucket within `MAX_ENTRIES` keys.
        small_keys = sorted(
            (pair for pair in enumerate(keys) if _fits_bucket(pair[1])), key=lambda pair: str(pair[1].key)
        )
        sized = [
            ((at, key), _kind(key, policy), max(key.nbytes, max_bytes // MAX_ENTRIES + 1)) for at, key in small_keys
        ]
        self.buckets = [Bucket(members, policy) for members in group_by_size(sized, max_bytes)]

    def divide(self, arrays: Sequence[Any] | None) -> tuple[dict[Bucket, list[NDArray]], list[int]]:
        """Return flat views of the arrays of each bucket, and the positions of all other keys in the call.

        `arrays` has the value or the `out` of each key. A bucket gets views only if each of its arrays is contiguous
        host memory of the key's shape and dtype. Any other array has to be validated, and perhaps converted,
        separately. If `arrays` is None, no bucket gets views.
        """
        if arrays is None:
            return {}, list(range(len(self.keys)))

        views = {}
        other_positions = self._unbucketed
        for bucket in self.buckets:
            flats = []
            for position, template in bucket.templates.items():
                # One unsuitable array sends all keys of its bucket the slow way.
                if (flat := flat_memory(arrays[position], template)) is None:
                    other_positions = sorted([*other_positions, *bucket.templates])
                    break
                flats.append(flat)
            else:
                views[bucket] = flats
        return views, other_positions

    def new_arrays(self) -> list[Any]:
        """Return an uninitialized array for each small key that `init` got as NumPy, and None for other keys."""
        return [
            np.empty(key.template.shape, key.dtype) if key.is_small and key.template.kind == "numpy" else None
            for key in self.keys
        ]


def _fits_bucket(key: DistKey) -> bool:
    """Return whether a key is dense, has one chunk, and has fewer than `MIN_CHUNK_ELEMENTS` elements."""
    return key.is_small and key.elements < MIN_CHUNK_ELEMENTS


def _kind(key: DistKey, policy: CompressionPolicy | None) -> tuple[object, ...]:
    """Return a key's server, dtype, codec parameters, whether its push is compressed, and its receiver's type.

    Only keys for which these are equal may share a bucket.
    """
    params = key.params(policy)
    return key.server(0), key.dtype, params, is_compressed(key.encoder, params), type(key.receiver)


class PlanCache:
    """Caches the plans of a store's recent calls by their key names. Callers hold the store's lock."""

    def __init__(self, config: Config, keys: KeyTable[DistKey], rank: int) -> None:
        """Start with an empty cache, and derive the size limit of a bucket from `config`."""
        self._keys = keys
        self._rank = rank
        self._plans: dict[tuple[Key, ...], Plan] = {}
        self._cached_keys = 0
        """The total number of keys in all cached plans."""

        # A trace records the times of single keys, so each key is then a bucket of its own.
        self._max_bytes = 0 if config.trace else min(MAX_BUCKET_BYTES, config.message_bytes, config.credit_bytes)

    def get(self, names: tuple[Key, ...], policy: CompressionPolicy | None, what: str) -> Plan:
        """Return the cached plan for the keys `names`, or validate them and make one. `what` names the call in errors.

        The cache is looked up by `names` alone, so `policy` matters only for a new plan. A cache that has grown too
        large is emptied before a plan is added.

        Raises:
            ParameterError: A name is not a valid key, or occurs twice.
            KeyNotInitializedError: The store has no such key.
        """
        plan = self._plans.get(names)
        if plan is None:
            # A script whose key lists keep changing must not fill the memory with plans.
            if self._cached_keys > CACHED_PLANS_PER_KEY * len(self._keys):
                self.clear()
            keys = known(self._keys, keys_of(names), what, self._rank)
            plan = self._plans[names] = Plan(keys, policy, self._max_bytes)
            self._cached_keys += len(keys)
        return plan

    def clear(self) -> None:
        """Forget all plans. Call it when keys are redefined or loaded, and when the compression changes."""
        self._plans.clear()
        self._cached_keys = 0
