"""Reads, adds and writes a call's CuPy arrays in batches, so that kernel launches and waits do not grow per key.

Nothing here loads CuPy unless it is given one of its arrays.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from kvstore.shared_types import Key
from kvstore.values.arrays import Template, flattened, is_cupy, like, write_into
from kvstore.values.dtypes import DType


def on_one_or_more_gpus(arrays: Sequence[Any]) -> bool:
    """Return whether all `arrays` are non-empty CuPy arrays."""
    return all(is_cupy(array) and array.size for array in arrays)


def can_compute(array: Any) -> bool:
    """Return whether `summed` and `converted` work on the device of this CuPy array.

    They do if the batched kernels compile and load there, which this tries.
    """
    from kvstore.compression.kernels.cuda.device import why_no_kernels

    return not why_no_kernels(array.device.id)


def downloaded(lists: Sequence[Sequence[Any]]) -> list[list[Any]]:
    """Return copies of `lists` in which each CuPy array is replaced by a NumPy one, all downloaded in one batch."""
    arrays = [array for entries in lists for array in entries if is_cupy(array)]
    if not arrays:
        return [list(entries) for entries in lists]
    from kvstore.compression.kernels.cuda.transfers import all_moved

    copies = iter(all_moved([_flat(array) for array in arrays], None))
    return [[next(copies).reshape(array.shape) if is_cupy(array) else array for array in entries] for entries in lists]


def summed(lists: Sequence[Sequence[Any]], dtypes: Sequence[DType]) -> list[Any]:
    """Return the sum of each list of flat floating-point CuPy arrays, as a new array of its entry of `dtypes`.

    The terms are added as in `sum_in_order`, on the device of the list's first array.
    """
    from kvstore.compression.kernels.cuda import device, spans, transfers

    # Lists with the same device, length and dtypes are summed by the same kernel launches.
    groups = defaultdict(list)
    for index, (terms, dtype) in enumerate(zip(lists, dtypes, strict=True)):
        groups[terms[0].device.id, len(terms), terms[0].dtype, dtype].append(index)

    sums = [device.empty(terms[0].size, dtype, terms[0].device.id) for terms, dtype in zip(lists, dtypes, strict=True)]

    # Move a bucket's terms to the device, regroup them into their lists, and add them in one launch.
    for (device_id, length, _, _), indices in groups.items():
        for bucket in transfers.in_buckets(indices, [lists[index][0].nbytes for index in indices]):
            moved = transfers.all_moved([array for index in bucket for array in lists[index]], device_id)
            spans.add(
                [sums[index] for index in bucket], [moved[at : at + length] for at in range(0, len(moved), length)]
            )
    return sums


def converted(flats: Sequence[Any], dtypes: Sequence[DType]) -> list[Any]:
    """Return each flat floating-point CuPy array in its entry of `dtypes`. Arrays that have it are not copied."""
    to_convert = [index for index, (flat, dtype) in enumerate(zip(flats, dtypes, strict=True)) if flat.dtype != dtype]
    copies = (
        summed([[flats[index]] for index in to_convert], [dtypes[index] for index in to_convert]) if to_convert else []
    )
    by_index = dict(zip(to_convert, copies, strict=True))
    return [by_index.get(index, flat) for index, flat in enumerate(flats)]


class WriteBatch:
    """Writes values into a call's output arrays. Writes that involve CuPy are batched until `flush`."""

    def __init__(self) -> None:
        """Start with no deferred writes. They are kept by the GPU of their output, or under None for the host."""
        self._by_device: defaultdict[int | None, list[tuple[Any, Any, Key]]] = defaultdict(list)

    def write(self, out: Any, values: Any, key: Key) -> None:
        """Copy the flat, contiguous `values` of the same dtype into `out`: at `flush` for CuPy, and otherwise now."""
        if values.size and (is_cupy(out) or is_cupy(values)):
            self._by_device[out.device.id if is_cupy(out) else None].append((out, values, key))
        else:
            write_into(out, values, key)

    def like(self, template: Template, values: Any, key: Key) -> Any:
        """Return a copy of `values` in the form of `template`. A CuPy result may be read only after `flush`."""
        if template.kind != "cupy":
            return like(template, values)
        from kvstore.compression.kernels.cuda.device import empty

        out = empty(math.prod(template.shape), template.dtype, template.device).reshape(template.shape)
        self.write(out, values, key)
        return out

    def flush(self) -> None:
        """Carry out all deferred writes, in one batch for each target device."""
        while self._by_device:
            _write_together(*self._by_device.popitem())


def _write_together(number: int | None, writes: Sequence[tuple[Any, Any, Key]]) -> None:
    """Move the values of (out, values, key) triples to GPU `number` in buckets, and write them to their outs.

    `number` is None for the host. Contiguous GPU outputs share one kernel launch for each bucket.
    """
    from kvstore.compression.kernels.cuda import device, spans, transfers

    has_kernels = number is not None and len(writes) > 1 and not device.why_no_kernels(number)
    for bucket in transfers.moved_in_buckets([values for _, values, _ in writes], number):
        contiguous = []
        for index, values in bucket.items():
            out, _, key = writes[index]
            if has_kernels and out.flags.c_contiguous:
                contiguous.append((out, values))
            else:
                write_into(out, values, key)
        if contiguous:
            spans.copy(*zip(*contiguous, strict=True))


def _flat(array: Any) -> Any:
    """Return a CuPy array as a flat, contiguous array on its own device."""
    return flattened(array, "", array.dtype, on_device=True)
