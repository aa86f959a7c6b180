"""Matches the `out` argument of a pull with destinations, and builds the call's result once the values have arrived."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, cast

import msgspec

from kvstore.distributed.destination import BucketDestination, Destination, Target, finish_all
from kvstore.distributed.key import DistKey
from kvstore.distributed.plan import Plan
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.rows.parts import ChosenRows, destination_of
from kvstore.shared_types import Key
from kvstore.store import Array, Keys
from kvstore.values.keys import KeyTable, mirrored, outs_of


class Outputs(msgspec.Struct, gc=False):
    """The destinations of all values that one call pulls, and the function that builds the call's result.

    Attributes:
        destinations: The destinations of the buckets, and all of `single`.
        finish: Fills the arrays that were not written directly, and returns the call's result.
        single: The destinations of the keys that are in no bucket, or whose `out` is not a plain host array.
    """

    keys: Sequence[DistKey]
    destinations: Sequence[Target]
    finish: Callable[[], Any]
    single: Sequence[Destination] = ()

    @property
    def on_device(self) -> bool:
        """Whether `finish` writes to a device for any of `single`, which only a caller's thread may do."""
        return bool(self.single) and any(destination.on_device for destination in self.single)


def outputs_of_pull(
    table: KeyTable[DistKey],
    plan: Plan,
    names: Keys,
    out: Array,
    what: str,
    pushed: Mapping[Key, Sequence[Any]],
) -> Outputs:
    """Validate the `out` argument of a `pull` or `pushpull`, and return the destinations of the call's keys.

    The result is an `Outputs`. Buckets whose arrays are all contiguous host memory get a `BucketDestination`, and each
    other key a destination of its own. Nothing is sent.

    Args:
        table: All keys of the store.
        plan: The call's keys and buckets.
        names: The keys as the caller spelled them. The result has the same structure.
        out: The caller's arrays, or None to pull into new ones.
        what: Names the call in errors.
        pushed: The arrays that a `pushpull` has pushed outside of buckets, by key.
    """
    arrays = plan.new_arrays() if out is None else outs_of(names, plan.names, out, what)

    # A pushed value that is not a plain array may decide what is pulled. After a `MachineSum`, for example, that may be
    # nothing.
    candidates = (
        [None if name in pushed else array for name, array in zip(plan.names, arrays, strict=True)]
        if pushed
        else arrays
    )
    bucket_views, other_positions = plan.divide(candidates)
    bucket_targets = list(map(BucketDestination, bucket_views, bucket_views.values(), strict=True))

    # This is the fast path: all keys are in buckets, whose values are written directly to their arrays.
    if not other_positions:
        result = mirrored(names, arrays) if out is None else out
        return Outputs(plan.keys, bucket_targets, partial(_count_pulls, plan.keys, result))

    # Each remaining key gets a destination of its own, after its `out` has been validated.
    given_outs = None if out is None else [arrays[position] for position in other_positions]
    other_names = [plan.names[position] for position in other_positions]
    outs = table.with_outs(other_names, given_outs, what)
    single = [destination_of(key, targets, pushed.get(key.key)) for key, targets in outs]
    bucketed_keys = [key for bucket in bucket_views for key in bucket.keys]
    finish_buckets = partial(_count_pulls, bucketed_keys, arrays)
    return Outputs(
        plan.keys,
        [*single, *bucket_targets],
        partial(_finish, names, out, finish_buckets, other_positions, single),
        single,
    )


def outputs_of_rows(table: KeyTable[DistKey], names: Keys, out: Array, row_ids: Array) -> Outputs:
    """Validate the arguments of a `row_sparse_pull`, and return the destinations of the chosen rows.

    The result is an `Outputs` with a `ChosenRows` for each key, and no buckets. Nothing is sent.
    """
    chosen = [ChosenRows(cast(RowKey, key), outs, ids) for key, outs, ids in table.with_row_ids(names, out, row_ids)]

    # There are no buckets here: `chosen` only fills the positions, whose results are all replaced.
    finish = partial(_finish, names, out, lambda: chosen, range(len(chosen)), chosen)
    return Outputs([rows.key for rows in chosen], chosen, finish, chosen)


def _count_pulls(keys: Sequence[DistKey], result: Any) -> Any:
    """Count a pull for each of `keys`, whose values are already in place, and return `result` unchanged."""
    for key in keys:
        key.counters.pulls += 1
    return result


def _finish(
    names: Keys, out: Array, finish_buckets: Callable[[], Any], positions: Sequence[int], single: Sequence[Destination]
) -> Any:
    """Finish the buckets and the `single` destinations of a pull, and return the call's result.

    The result is `out`, or without `out` the new arrays in the structure of `names`. `finish_buckets` returns a result
    for each key of the call, and the results of `single` replace those at `positions`.
    """
    # Replacing a dict's value keeps its position, so the results stay in the order of the call.
    results = dict(enumerate(finish_buckets())) | dict(zip(positions, finish_all(single), strict=True))
    return mirrored(names, [*results.values()]) if out is None else out
