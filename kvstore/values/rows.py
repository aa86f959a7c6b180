"""Row-sparse values: `RowSparse`, the checks of row ids, and coalescing.

A key of shape (N, ...) has N rows, whose number of elements is the key's width. Within the stores, rows are `Rows`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from kvstore.compression.codec import parameter_error
from kvstore.compression.policy import CompressionPolicy
from kvstore.errors import ArrayError, NotSupportedError, PayloadError
from kvstore.shared_types import Frame, Key
from kvstore.torch_internals import indices_and_values
from kvstore.values.arrays import Template, check_match, describe, host_view, like, write_rows
from kvstore.values.dtypes import DTYPES, NDArray, accumulator, as_bytes_view, from_bytes
from kvstore.values.seeded import SeededTable, table_shape
from kvstore.values.streamed import Streamed

MAX_ROWS = 2**32
"""The maximum number of rows in a row-sparse key, because row numbers are sent as uint32."""


class RowSparse:
    """Some rows of an array of `shape`; the other rows are zero.

    Nothing is copied. A store checks the ids and values when it gets them.

    Args:
        indices: k row ids, as a list or an integer array of any library. They may be unsorted and repeated; rows with
            the same id are summed. In results they are ascending, unique and int64.
        values: The rows, an array of shape ``(k, *shape[1:])``.
        shape: The shape of the whole array.

    Raises:
        ArrayError: `shape` is not a sequence of integers >= 0.

    Example:
        import numpy as np
        import kvstore

        kv = kvstore.create("local")
        kv.init("items", kvstore.RowSparse.from_dense(np.ones((4, 2))))
        kv.set_optimizer("sgd", learning_rate=0.5)
        kv.push("items", kvstore.RowSparse([3], np.ones((1, 2)), shape=(4, 2)))
        print(kv.row_sparse_pull("items", row_ids=[0, 3]).values)  # [[1. 1.], [0.5 0.5]]
    """

    __slots__ = ("indices", "shape", "values")

    def __init__(self, indices: Any, values: Any, shape: Sequence[int]) -> None:
        """Keep `indices` and `values` as they are, unchecked. Only `shape` is validated, and becomes a tuple."""
        self.indices = indices
        self.values = values
        self.shape = table_shape(shape, "RowSparse")

    @classmethod
    def from_dense(cls, table: Any) -> RowSparse:
        """Return all rows of a dense array as a `RowSparse`, without copying them.

        Args:
            table: An array of any supported library, of shape (rows, ...).

        Raises:
            ArrayError: `table` is not an array of a supported dtype.
        """
        shape = describe(table, "table").shape
        return cls(np.arange(shape[0] if shape else 0), table, shape)

    def to_dense(self) -> Any:
        """Return the whole array, in the library and on the device of `values`. Repeated rows are summed.

        Raises:
            ArrayError: A row id is invalid, or `values` does not match `indices` and `shape`.
        """
        template = describe_value(self, "RowSparse")
        return like(template, dense_of(template, rows_of(template, [self], "RowSparse", "to_dense")))

    def __repr__(self) -> str:
        return f"RowSparse(indices={self.indices!r}, values={self.values!r}, shape={self.shape})"


class Rows(NamedTuple):
    """Coalesced rows on the host: ascending unique int64 `ids` (k,), and `values` (k, width)."""

    ids: NDArray
    values: NDArray

    @property
    def nbytes(self) -> int:
        """The size on the wire in bytes: 4 for each id, plus the values."""
        return 4 * self.ids.size + self.values.nbytes


def is_row_sparse(value: object) -> bool:
    """Return whether a value is a `RowSparse` or a torch COO tensor."""
    return isinstance(value, RowSparse) or getattr(value, "is_sparse", False) is True


def width_of(shape: tuple[int, ...]) -> int:
    """Return the number of elements in one row of an array of this shape."""
    return math.prod(shape[1:])


def describe_value(value: Any, key: Key, widest: int = 2**62) -> Template:
    """Return the template of a key that is initialized with this value, dense or sparse.

    It is marked `row_sparse` for a `RowSparse`, a torch COO tensor or a `SeededTable`. Row ids are not checked.

    Raises:
        ArrayError: The value is not an array of a supported dtype.
        NotSupportedError: A sparse value has no dimensions or more than 2**32 rows, or its rows are empty or have more
            than `widest` elements.
    """
    if isinstance(value, SeededTable):
        template = value.template
    elif is_row_sparse(value):
        sparse = _unpacked(value, key)
        template = replace(describe(sparse.values, key), shape=sparse.shape)
    else:
        return describe(value, key)

    shape = template.shape
    if not shape or not 0 < width_of(shape) <= widest or shape[0] > MAX_ROWS:
        raise NotSupportedError(
            f"key {key!r} of shape {shape} cannot be row-sparse: that needs a shape (rows, ...) with at most 2**32 "
            f"rows of 1 to {widest} elements (chunk_elements); use a dense key",
            key=key,
        )
    return replace(template, row_sparse=True)


def initial_value(template: Template, value: Any, key: Key) -> Rows | SeededTable | Streamed | NDArray:
    """Return the value of a new row-sparse key in the form that the stores take.

    A sparse value is validated and becomes coalesced `Rows`, and a `SeededTable` or `Streamed` is returned as it is. A
    dense array, as from a checkpoint, is returned on the host, without a check of its shape.
    """
    if is_row_sparse(value):
        return rows_of(template, [value], key, "value")
    return value if isinstance(value, SeededTable | Streamed) else host_view(value, key, template.dtype)


def _unpacked(value: Any, key: Key) -> RowSparse:
    """Return a torch COO tensor as `RowSparse`, without coalescing it. A `RowSparse` is returned as it is.

    Raises NotSupportedError if a non-empty tensor is sparse in more than its first dimension.
    """
    if isinstance(value, RowSparse):
        return value

    tensor = value.detach()
    shape = tuple(value.shape)
    indices, values = indices_and_values(tensor)
    if not len(values):
        return RowSparse([], values.reshape(0, *shape[1:]), shape)

    if tensor.sparse_dim() != 1:
        raise NotSupportedError(
            f"the COO tensor for key {key!r} has {tensor.sparse_dim()} sparse dimensions, but only rows can be sparse: "
            "convert it with .to_dense().to_sparse(1)",
            key=key,
        )
    return RowSparse(indices[0], values, shape)


def checked_ids(given: Any, count: int, key: Key, what: str) -> NDArray:
    """Return row ids as a flat int64 array. Raises ArrayError unless they are integers from 0 to `count` - 1.

    Their order and repeats are kept, and the result may share memory with `given`. None and bools are refused.
    """

    def refused(reason: str) -> ArrayError:
        """Return an ArrayError that names the call, the key and `reason`."""
        return ArrayError(f"{what} of key {key!r}: {reason}", key=key)

    if given is None:
        raise refused("no row ids were given")
    try:
        ids = host_view(list(given) if isinstance(given, range) else given, key).reshape(-1)
    except ArrayError as error:
        raise refused(f"row ids must be an array or a list of integers ({error})") from None

    if ids.size and ids.dtype.kind not in "iu":
        raise refused(f"row id {ids[0]} has dtype {ids.dtype.name}, but row ids must be integers")
    if isinstance(given, list | tuple) and bool in map(type, given):  # NumPy would read [2, True] as integers.
        raise refused("the row ids contain a bool, but they must be integers")

    for extreme in (int(ids.min()), int(ids.max())) if ids.size else ():
        if not 0 <= extreme < count:
            raise refused(f"row id {extreme} is out of range: the key has {count} rows, numbered from 0")
    return ids.astype(np.int64, copy=False)


def distinct(ids: NDArray) -> NDArray:
    """Return a new array with each id once, ascending. It is faster than `np.unique`."""
    if (ids[1:] > ids[:-1]).all():
        return ids.copy()
    ordered = np.sort(ids)
    return ordered[_run_starts(ordered)]


def _run_starts(ordered: NDArray) -> NDArray:
    """Return a boolean mask of the elements of a sorted array that differ from their predecessor, and the first."""
    starts = np.ones(ordered.size, bool)
    np.not_equal(ordered[1:], ordered[:-1], out=starts[1:])
    return starts


@np.errstate(all="ignore")  # NaN and overflow pass, as in any uncompressed push.
def rows_of(template: Template, values: Sequence[Any], key: Key, what: str) -> Rows:
    """Validate a key's values, one per device, and return their sum as coalesced `Rows` of the key's dtype.

    A dense value counts as all rows. Repeated ids are summed in the order given, then the devices in list order. The
    result may share memory with `values`. `what` names the call in an ArrayError or NotSupportedError.
    """
    total = summed([_coalesced(template, value, key, what) for value in values], template)
    return Rows(total.ids, total.values.astype(template.dtype, copy=False))


def _coalesced(template: Template, value: Any, key: Key, what: str) -> Rows:
    """Validate one dense or sparse value, and return its rows on the host, sorted by id with repeated ids summed.

    If the ids needed sorting, the values have the accumulator's dtype. Otherwise they may share the input's memory.
    """
    num_rows = template.shape[0] if template.shape else 0
    width = width_of(template.shape)
    if not is_row_sparse(value):
        check_match(template, value, key, what)
        return Rows(np.arange(num_rows), host_view(value, key, template.dtype).reshape(num_rows, width))

    sparse = _unpacked(value, key)
    if sparse.shape != template.shape or not sparse.shape:
        text = f"the sparse value has shape {sparse.shape}, but the key has shape {template.shape}"
        raise ArrayError(f"{what} of key {key!r}: {text}", key=key)
    ids = checked_ids(sparse.indices, num_rows, key, what)

    # An empty list has no shape or dtype to check.
    if not ids.size and isinstance(sparse.values, list | tuple) and not sparse.values:
        return Rows(ids, np.empty((0, width), template.dtype))

    rows = host_view(sparse.values, key, template.dtype)
    shape = (ids.size, *template.shape[1:])
    if (rows.shape, rows.dtype) != (shape, template.dtype):
        raise ArrayError(
            f"{what} of key {key!r}: {ids.size} row ids need values of shape {shape} and dtype {template.dtype.name}, "
            f"got {rows.shape} and {rows.dtype.name}",
            key=key,
        )

    # Fast path: the ids are already ascending and unique.
    rows = rows.reshape(ids.size, width)
    if (ids[1:] > ids[:-1]).all():
        return Rows(ids, rows)

    # Start from the first row of each id, and add its repeats.
    order = np.argsort(ids, kind="stable")
    ordered = ids[order]
    is_first = _run_starts(ordered)
    total = rows.take(order[is_first], axis=0).astype(accumulator(template.dtype), copy=False)
    if len(total) < len(rows):
        # `add.at` adds in the order given, unlike `add.reduceat`, and is fast only on flat arrays of one dtype. So
        # `targets` has the flat position in `total` of each element of each repeat.
        targets = (np.cumsum(is_first)[~is_first, None] - 1) * width + np.arange(width)
        repeats = rows.take(order[~is_first], axis=0).astype(total.dtype, copy=False)
        np.add.at(total.reshape(-1), targets.reshape(-1), repeats.reshape(-1))
    return Rows(ordered[is_first], total)


def put_rows(array: NDArray, rows: NDArray | slice, values: NDArray) -> None:
    """Assign `array[rows] = values` for an array of shape (rows, width).

    Where the layouts allow it, each row is copied as one item, which takes half the time.
    """
    same_layout = values.dtype == array.dtype and array.flags.c_contiguous and values.flags.c_contiguous
    if same_layout and not isinstance(rows, slice) and values.shape == (rows.size, array.shape[1]):
        row_dtype = np.dtype((np.void, array.shape[1] * array.itemsize))
        array.view(row_dtype).put(rows, values.view(row_dtype))
    else:
        array[rows] = values


def summed(parts: Sequence[Rows], template: Template) -> Rows:
    """Return the sum of several `Rows` over the union of their ids, in list order and in the accumulator's dtype.

    A single part is returned as it is.
    """
    if len(parts) == 1:
        return parts[0]

    ids = distinct(np.concatenate([part.ids for part in parts]))
    total = np.zeros((ids.size, width_of(template.shape)), accumulator(template.dtype))
    put_rows(total, np.searchsorted(ids, parts[0].ids), parts[0].values)
    for part in parts[1:]:
        positions = np.searchsorted(ids, part.ids)
        added = total.take(positions, axis=0)
        added += part.values
        put_rows(total, positions, added)
    return Rows(ids, total)


def dense_of(template: Template, rows: Rows) -> NDArray:
    """Return the whole array on the host, with zeros in the other rows."""
    dense = np.zeros((template.shape[0], width_of(template.shape)), template.dtype)
    dense[rows.ids] = rows.values
    return dense.reshape(template.shape)


def pulled_rows(template: Template, rows: Rows, outs: Sequence[Any], key: Key) -> RowSparse | None:
    """Write pulled rows into the dense arrays `outs` and return None, or without `outs` return a `RowSparse`.

    The result is in the library of `template`. It may share memory with `rows`, which the caller must not reuse.
    """
    values = rows.values.reshape(rows.ids.size, *template.shape[1:])
    for out in outs:
        write_rows(out, rows.ids, values, key)
    if outs:
        return None

    if template.kind == "numpy":
        return RowSparse(rows.ids, values, template.shape)
    ids = like(replace(template, shape=rows.ids.shape, dtype=DTYPES["int64"]), rows.ids)
    return RowSparse(ids, like(replace(template, shape=values.shape), values), template.shape)


def check_compression(policy: CompressionPolicy | None, key: Key, template: Template) -> None:
    """Raise ParameterError if `policy` would apply compression that this key cannot take.

    A `per_key` pattern must not select a codec for an integer or row-sparse key, and a row-sparse key takes no
    `momentum`.
    """
    if policy is None:
        return
    if not template.row_sparse:
        # This call is made only for the error that it may raise.
        policy.params_for(key, 0, template.dtype)
        return

    # Look at the `per_key` patterns alone, and then at the whole policy. The huge size passes any minimum size.
    per_key_params = CompressionPolicy(None, policy.per_key).params_for(key, 2**62, template.dtype)
    params = policy.params_for(key, 2**62, template.dtype)
    if per_key_params.type != "none" or params.momentum:
        parameter, given = ("momentum", params.momentum) if params.momentum else ("type", per_key_params.type)
        allowed = (
            f"none for key {key!r}, which is row-sparse: exclude it with per_key={{{str(key)!r}: {{'type': 'none'}}}}"
        )
        error = parameter_error(parameter, given, allowed)
        error.key = key
        raise error


# --- on the wire: uint32 row numbers within a server's part of the key, then the uncompressed rows --------------------


def rows_per_frame(template: Template, chunk_elements: int) -> int:
    """Return how many rows fit into a frame of the size of a float32 chunk; at least one.

    The frame has `4 * chunk_elements` bytes. A row takes 4 for its id, plus its values in the accumulator's dtype.
    """
    # A row takes 4 bytes for its id, plus its values. A float32 chunk has 4 bytes per element.
    return max(1, 4 * chunk_elements // (4 + width_of(template.shape) * accumulator(template.dtype).itemsize))


def ids_to_frame(ids: NDArray) -> memoryview:
    """Return row numbers as the bytes of a uint32 array."""
    return as_bytes_view(ids.astype(np.uint32))


def rows_to_frame(rows: Rows) -> bytes:
    """Return the bytes of the ids as uint32, followed by the uncompressed values."""
    return b"".join((ids_to_frame(rows.ids), as_bytes_view(rows.values)))


def ids_from_frame(frame: Frame, count: int) -> NDArray:
    """Parse a frame of uint32 row numbers into a new int64 array.

    Raises PayloadError unless they are ascending, unique and below `count`.
    """
    ids = from_bytes(frame, DTYPES["uint32"]).astype(np.int64)
    if not (ids[1:] > ids[:-1]).all():
        raise PayloadError("row numbers must be ascending and unique")
    if ids.size and ids[-1] >= count:
        raise PayloadError(f"row number {ids[-1]} is out of range: this part of the key has {count} rows")
    return ids


def rows_from_frame(frame: Frame, template: Template, count: int) -> Rows:
    """Parse a frame from `rows_to_frame` into `Rows`, whose values are a view of the frame.

    Raises PayloadError unless the frame holds whole rows, with ids that are ascending, unique and below `count`.
    """
    data = memoryview(frame).cast("B") if len(frame) else b""
    width = width_of(template.shape)

    # The frame has all ids, at 4 bytes each, followed by all values.
    num_rows, rest = divmod(len(data), 4 + width * template.dtype.itemsize)
    if rest:
        raise PayloadError(f"{len(data)} bytes are not a whole number of rows of {width} {template.dtype.name}")
    values = from_bytes(data[4 * num_rows :], template.dtype).reshape(num_rows, width)
    return Rows(ids_from_frame(data[: 4 * num_rows], count), values)
