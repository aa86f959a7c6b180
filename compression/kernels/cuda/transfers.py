"""Moves many flat, contiguous arrays between the host and CUDA devices, with few copies and waits in total.

Arrays from the same device, or from the host, are packed into *buckets*, and each bucket takes one copy. If the packing
kernels or the memory are not available, each array is copied separately. All work is queued on each device's current
stream.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cuda import spans
from kvstore.compression.kernels.cuda.device import empty, moved, why_no_kernels

BUCKET_BYTES = 64 << 20
"""The maximum size of a bucket, unless it is a single larger array."""
_ALIGNMENT = 16
"""Each array in a bucket begins at a multiple of this many bytes."""


def place_of(array: Array) -> int | None:
    """Return the number of an array's device, or None for the host."""
    return None if isinstance(array, np.ndarray) else int(array.device.id)


def all_moved(arrays: Sequence[Array], place: int | None) -> list[Array]:
    """Return the arrays, in their order, on the device `place`, or on the host for None.

    Arrays already there are not copied. The others are moved by `moved_in_buckets`, so several results may be views of
    one buffer.
    """
    by_index = dict(itertools.chain.from_iterable(bucket.items() for bucket in moved_in_buckets(arrays, place)))
    return [by_index[index] for index in range(len(arrays))]


def moved_in_buckets(arrays: Sequence[Array], place: int | None) -> Iterator[dict[int, Array]]:
    """Move the arrays to the device `place`, or to the host for None, and yield them one bucket at a time.

    Each yielded dict maps indices in `arrays` to the moved arrays. The arrays that are already there come first,
    uncopied. A bucket for which memory runs out is moved array by array.
    """
    by_place = defaultdict(list)
    for index, array in enumerate(arrays):
        by_place[place_of(array)].append(index)
    if present := by_place.pop(place, None):
        yield {index: arrays[index] for index in present}

    for source, indices in by_place.items():
        # Packing on a device needs the `spans` kernels. Without them the limit is 0, so that each array is its own
        # bucket.
        may_pack = source is None or len(indices) == 1 or not why_no_kernels(source)
        sizes = [arrays[index].nbytes for index in indices]
        for bucket in in_buckets(indices, sizes, BUCKET_BYTES * may_pack):
            try:
                copies = _moved_together([arrays[index] for index in bucket], place)
            except MemoryError:
                yield from ({index: moved(arrays[index], place)} for index in bucket)
            else:
                yield dict(zip(bucket, copies, strict=True))


def in_buckets(indices: Sequence[int], sizes: Sequence[int], limit: int = BUCKET_BYTES) -> Iterator[list[int]]:
    """Yield runs of consecutive `indices` whose `sizes` add up to at most `limit`. A larger item is yielded alone."""
    bucket = list[int]()
    total = 0
    for index, size in zip(indices, sizes, strict=True):
        if bucket and total + size > limit:
            yield bucket
            bucket = []
            total = 0
        bucket.append(index)
        total += size

    if bucket:
        yield bucket


def _moved_together(arrays: Sequence[Array], place: int | None) -> list[Array]:
    """Pack arrays of one source into a buffer, move it to `place` in one copy, and return views of the result.

    A single array is moved without packing.
    """
    if len(arrays) == 1:
        return [moved(arrays[0], place)]

    # Compute each array's offset and the total size, with every size rounded up to the alignment.
    *starts, size = itertools.accumulate((-(-a.nbytes // _ALIGNMENT) * _ALIGNMENT for a in arrays), initial=0)

    def parts(packed: Array) -> list[Array]:
        """Return a view of each array's range in the byte buffer `packed`, with that array's dtype."""
        return [packed[at : at + array.nbytes].view(array.dtype) for at, array in zip(starts, arrays, strict=True)]

    if (source := place_of(arrays[0])) is None:
        packed = np.empty(size, np.uint8)
        for part, array in zip(parts(packed), arrays, strict=True):
            part[:] = array
    else:
        packed = empty(size, np.uint8, source)
        spans.copy(parts(packed), arrays)
    return parts(moved(packed, place))
