"""Parses the arguments `key`, `value` and `out`: one key, a list or a mapping, and one array or one per device.

Mappings may be nested, as the parameters of a JAX model are: {'dense': {'bias': b}} names the key 'dense/bias'. These
functions only validate, and change no state. A call is normalized completely before any of it takes effect.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, KeysView, Mapping, Sequence
from typing import Any, Protocol, TypeVar, cast

import numpy as np

from kvstore.errors import ArrayError, KeyExistsError, KeyNotInitializedError, NotSupportedError, ParameterError
from kvstore.shared_types import Key
from kvstore.validation import wrong_parameter
from kvstore.values.arrays import Template, check_match, check_outs, is_array, is_immutable
from kvstore.values.dtypes import NDArray
from kvstore.values.rows import checked_ids, dense_of, distinct, is_row_sparse, rows_of

MAX_KEY_BYTES = 2048
"""The maximum length of a key, in bytes of UTF-8."""
MAX_SHOWN_KEY_CHARS = 60
"""The most characters that an error shows of an invalid key, such as an array."""
MAX_KEY_GROUPS = 12
"""Reports and traces show a model's keys in at most this many groups."""
NAME_THEM = "give each mapping in a list a name, for example with dict(enumerate(parameters))"
"""The advice in errors about a list of mappings."""
_PLAIN_KEYS = frozenset({int, str})
_MIN_INT_KEY = -(2**63)
_MAX_INT_KEY = 2**63 - 1


def check_key(key: object) -> Key:
    """Validate a key, and return it as a plain int or str. 3 and '3' are different keys.

    NumPy integers become int. Raise ParameterError for any other type, a bool, an integer outside int64, or a string
    that is too long or not valid Unicode.
    """
    if isinstance(key, str):
        try:
            size = len(key.encode())
        except UnicodeEncodeError:
            raise _refused(key, "a string that UTF-8 can encode (no lone surrogates)") from None
        if size > MAX_KEY_BYTES:  # A message of 1024 keys has to stay within the limit of headers.
            raise _refused(key, f"at most {MAX_KEY_BYTES} bytes of UTF-8, not {size} bytes")
        return str(key)

    if (isinstance(key, int) and not isinstance(key, bool)) or isinstance(key, np.integer):
        number = int(key)
        if not _MIN_INT_KEY <= number <= _MAX_INT_KEY:
            raise _refused(key, f"an integer from {_MIN_INT_KEY} to {_MAX_INT_KEY} (-2**63 to 2**63 - 1)")
        return number

    advice = NAME_THEM if isinstance(key, Mapping) else "pass several keys as a list"
    raise _refused(key, f"a str or an int, not {type(key).__name__}; {advice}")


def check_priority(priority: object) -> int:
    """Return `priority` as an int, or raise ParameterError if it is not an integer.

    A bool is accepted, and so is a NumPy integer.
    """
    if isinstance(priority, int | np.integer):
        return int(priority)
    raise wrong_parameter("push and pull", "priority", priority, "an integer; higher priorities are sent first")


def keys_of(key: object) -> list[Key]:
    """Return the validated keys that a `key` argument names, in order.

    Raise ParameterError if one is not a valid key, or occurs twice.
    """
    if isinstance(key, Mapping):
        keys = [name for name, _ in _leaves(key)]
    else:
        keys = [check_key(name) for name in cast(Iterable[object], key)] if _is_several(key) else [check_key(key)]

    if len(set(keys)) < len(keys):
        twice = next(name for name in keys if keys.count(name) > 1)
        text = (
            f"key {twice!r} occurs twice in one call: pass each key once, with the arrays of several devices in a list"
        )
        raise ParameterError(text, parameter="key", given=repr(twice))
    return keys


def names_of(key: Any) -> tuple[Key, ...]:
    """Return the keys that a `key` argument names, as a tuple.

    This is the fast path of `keys_of`. Plain integers and strings, alone or in a sequence or flat mapping, are neither
    validated nor checked for duplicates. Any other argument goes through `keys_of`.
    """
    if type(key) in _PLAIN_KEYS:
        return (key,)
    is_plain = isinstance(key, list | tuple | range | KeysView) and _PLAIN_KEYS.issuperset(map(type, key))
    return tuple(key if is_plain or _is_flat(key) else keys_of(key))


def values_of(key: object, keys: Sequence[Key], value: Any, what: str) -> Sequence[Any]:
    """Return the value of each of the `keys` that `key` names, as the user gave it.

    The values come from `key` if that is a mapping, and otherwise from `value`. Raise ArrayError if their number is
    wrong, or if both have values.
    """
    if not isinstance(key, Mapping):
        return _one_per_key(key, keys, value, what)
    if value is not None:
        raise ArrayError(
            f"{what}: a mapping of keys already contains the values; do not pass a separate value argument"
        )
    return list(key.values()) if _is_flat(key) else [leaf for _, leaf in _leaves(key)]


def outs_of(key: object, keys: Sequence[Key], out: Any, what: str) -> Sequence[Any]:
    """Return the output of each of the `keys` that `key` names, from an `out` given like values or as a mapping.

    Raise ArrayError if `out` does not match the keys.
    """
    if not isinstance(out, Mapping):
        return _one_per_key(key, keys, out, what)

    # A nested mapping is flattened to its paths. It must have exactly the call's keys, in any order.
    is_flat = _is_flat(out)
    out_by_key = out if is_flat else dict(_leaves(out))
    if len(out if is_flat else keys_of(out)) != len(keys) or not all(map(out_by_key.__contains__, keys)):
        raise ArrayError(f"{what}: out has the keys {keys_of(out)!r}, but the call has {keys!r}: they must be the same")
    return list(map(out_by_key.__getitem__, keys))


def pair_values(key: object, value: Any, what: str) -> list[tuple[Key, list[Any]]]:
    """Return each key with its list of arrays, one per device, from `key` and `value` as the user gave them.

    `what` names the call in errors. Raise ParameterError for an invalid key, and ArrayError for invalid values.
    """
    keys = keys_of(key)
    values = values_of(key, keys, value, what)
    return [(name, per_device(name, arrays, what)) for name, arrays in zip(keys, values, strict=True)]


def single_values(key: object, value: Any, what: str) -> list[tuple[Key, Any]]:
    """Return each key with its single array. Raise as `pair_values` does, and ArrayError for several arrays."""
    pairs = pair_values(key, value, what)
    for name, arrays in pairs:
        if len(arrays) != 1:
            raise ArrayError(f"{what} of key {name!r} takes one array, got a list of {len(arrays)}", key=name)
    return [(name, arrays[0]) for name, arrays in pairs]


def pair_outs(key: object, out: Any, what: str) -> list[tuple[Key, list[Any]]]:
    """Return each key with its list of output arrays. The lists are empty if `out` is None.

    `out` is given like the values of `pair_values`, or as a mapping with the same keys.
    """
    keys = keys_of(key)
    if out is None:
        return [(name, []) for name in keys]
    outs = outs_of(key, keys, out, what)
    return [(name, per_device(name, arrays, what)) for name, arrays in zip(keys, outs, strict=True)]


def outs_in(key: object, out: Any) -> Any:
    """Return the effective `out` of a `pull`: `out` itself, or else `key` if that is a mapping of arrays.

    None means that the pull makes new arrays, as it does for a mapping of immutable JAX arrays.
    """
    if out is not None or not isinstance(key, Mapping):
        return out
    return None if all(is_immutable(leaf) for _, leaf in _leaves(key)) else key


def mirrored(key: object, results: Sequence[Any]) -> Any:
    """Arrange `results`, one for each key, in the form of `key`: a single value, a list, or a nested dict."""
    if isinstance(key, Mapping):
        return _nested(key, iter(results))
    return list(results) if _is_several(key) else results[0]


def _is_several(key: object) -> bool:
    """Return whether a `key` argument is a list, tuple, range, view of keys, or 1-D NumPy array of integers."""
    if isinstance(key, np.ndarray):
        return key.ndim == 1 and key.dtype.kind in "iu"
    return isinstance(key, list | tuple | range | KeysView)


def _is_flat(tree: object) -> bool:
    """Return whether `tree` is a mapping with plain int or str keys that holds no other mapping."""
    if not isinstance(tree, Mapping) or not _PLAIN_KEYS.issuperset(map(type, tree)):
        return False
    return not any(issubclass(kind, Mapping) for kind in set(map(type, tree.values())))


def _leaves(tree: Mapping[Any, Any], path: str = "") -> Iterator[tuple[Key, Any]]:
    """Yield the validated key and the value of each leaf of a nested mapping, in order.

    The key of an inner leaf is its path, such as 'layer/weight'.
    """
    for name, value in tree.items():
        # An inner name is validated alone, and again as part of its path.
        key = check_key(f"{path}{check_key(name)}") if path else check_key(name)
        if isinstance(value, Mapping):
            yield from _leaves(value, f"{key}/")
        else:
            yield key, value


def _nested(tree: Mapping[Any, Any], results: Iterator[Any]) -> dict[Any, Any]:
    """Return a dict with the structure of `tree`, whose leaves are the next items of `results`."""
    return {
        check_key(name): _nested(value, results) if isinstance(value, Mapping) else next(results)
        for name, value in tree.items()
    }


def _one_per_key(key: object, keys: Sequence[Key], value: Any, what: str) -> Sequence[Any]:
    """Return `value` as one item for each key: wrapped in a list for a single key, and else as it is.

    Raise ArrayError if several keys do not have a list or tuple of the same length.
    """
    if type(key) in _PLAIN_KEYS or not (_is_several(key) or isinstance(key, Mapping)):
        return [value]
    if not isinstance(value, list | tuple):
        raise ArrayError(f"{what}: {len(keys)} keys need a list of {len(keys)} values, not a {type(value).__name__}")
    if len(value) != len(keys):
        raise ArrayError(f"{what}: {len(keys)} keys, but {len(value)} values: pass one value per key")
    return value


def per_device(key: Key, value: Any, what: str) -> list[Any]:
    """Return the value of one key as a list of arrays, one for each device.

    A list of arrays is taken as that list, while a list of numbers is one array. Raise ArrayError for None, an empty
    list, a list of mappings, or a list that mixes arrays with other objects.
    """
    if value is None:
        raise ArrayError(f"{what}: no value was given for key {key!r}", key=key)
    if type(value) is np.ndarray or not isinstance(value, list | tuple):
        return [value]

    if not value:
        raise ArrayError(f"{what}: the list of arrays for key {key!r} is empty", key=key)
    if any(isinstance(item, Mapping) for item in value):
        raise ArrayError(f"{what}: key {key!r} has a list of mappings; {NAME_THEM}", key=key)

    are_arrays = [is_array(item) for item in value]
    if any(are_arrays) and not all(are_arrays):
        raise ArrayError(f"{what}: the list for key {key!r} mixes arrays with other objects", key=key)
    return list(value) if all(are_arrays) else [value]


def _refused(key: object, allowed: str) -> ParameterError:
    """Return the ParameterError for an invalid `key`. `allowed` says what was expected."""
    shown = repr(key) if len(repr(key)) <= MAX_SHOWN_KEY_CHARS else f"{repr(key)[:MAX_SHOWN_KEY_CHARS]}..."
    return ParameterError(f"{shown} cannot be a key: expected {allowed}", parameter="key", given=shown, allowed=allowed)


def known[T](keys: Mapping[Key, T], wanted: Iterable[Key], what: str, rank: int) -> list[T]:
    """Return the entries of `keys` for the `wanted` names, or raise KeyNotInitializedError if one is missing.

    The error has a hint if the key exists with the other type, as '3' for 3.
    """
    entries = []
    for key in wanted:
        if key not in keys:
            # The twin is the same key in the other type, or the key itself if there is none.
            twin: Key = str(key) if isinstance(key, int) else int(key) if key.removeprefix("-").isdecimal() else key
            has_twin = twin != key and twin in keys
            hint = f"; the key {twin!r} exists, but int and str keys are distinct" if has_twin else ""
            text = f"{what}: key {key!r} is not initialized on rank {rank}: call init or broadcast first{hint}"
            raise KeyNotInitializedError(text, key=key, rank=rank)
        entries.append(keys[key])
    return entries


def returns_rows(template: Template, values: Sequence[Any], outs: Sequence[Any]) -> bool:
    """Return whether a `pushpull` of these values returns the rows of the round, and not the whole value.

    It does if the key is row-sparse, all `values` are row-sparse too, and there are no `outs`.
    """
    return template.row_sparse and not outs and all(map(is_row_sparse, values))


class _Described(Protocol):
    """Any record of a key that has a `template`."""

    template: Template


K = TypeVar("K", bound=_Described)


class KeyTable(dict[Key, K]):
    """A store's keys by name, with methods that validate a call's arguments against them.

    The argument `what` names the call in errors.
    """

    def __init__(self, rank: int) -> None:
        """Create an empty table. `rank` is this worker's, which errors about unknown keys name."""
        self._rank = rank

    def new_values(self, key: object, value: Any) -> list[tuple[Key, Any]]:
        """Return the (name, array) pairs of an `init`, or raise KeyExistsError if a key already exists.

        The arguments are parsed by `single_values`. The caller adds the keys to the table.
        """
        pairs = single_values(key, value, "init")
        for name, _ in pairs:
            if name in self:
                raise KeyExistsError(
                    f"key {name!r} is already initialized; use broadcast to overwrite its value", key=name
                )
        return pairs

    def with_values(self, pairs: Sequence[tuple[Key, list[Any]]]) -> list[tuple[K, list[Any]]]:
        """Validate the arrays of a `set_value` against their keys, and return each key's entry with its arrays.

        Raise KeyNotInitializedError if a key is unknown, and ArrayError if an array lacks its key's shape and dtype.
        """
        known(self, dict(pairs), "set_value", self._rank)
        for name, arrays in pairs:
            for array in arrays:
                check_match(self[name].template, array, name, "set_value")
        return [(self[name], arrays) for name, arrays in pairs]

    def with_gradients(self, pairs: Sequence[tuple[Key, list[Any]]], what: str) -> list[tuple[K, list[Any]]]:
        """Validate the arrays of a push against their keys, and return each key's entry with its arrays.

        The values of a row-sparse key become one `Rows`. Sparse values of a dense key are made dense.
        """
        checked: list[tuple[K, list[Any]]] = []
        for entry, (name, arrays) in zip(known(self, dict(pairs), what, self._rank), pairs, strict=True):
            template = entry.template
            if template.row_sparse:
                checked.append((entry, [rows_of(template, arrays, name, what)]))
                continue

            dense = arrays
            if any(map(is_row_sparse, arrays)):
                dense = [
                    dense_of(template, rows_of(template, [array], name, what)) if is_row_sparse(array) else array
                    for array in arrays
                ]
            for array in dense:
                check_match(template, array, name, what)
            checked.append((entry, dense))
        return checked

    def row_sparse(self, key: object, what: str) -> list[K]:
        """Return the entries of the keys that `key` names, or raise NotSupportedError if one is dense."""
        names = keys_of(key)
        entries = known(self, names, what, self._rank)
        for name, entry in zip(names, entries, strict=True):
            if not entry.template.row_sparse:
                raise NotSupportedError(
                    f"{what} needs a row-sparse key, but key {name!r} is dense: initialize it with "
                    f"kv.init({name!r}, kvstore.RowSparse.from_dense(table))",
                    key=name,
                )
        return entries

    def with_row_ids(self, key: object, out: Any, row_ids: Any) -> list[tuple[K, list[Any], NDArray]]:
        """Validate a `row_sparse_pull`, and return each key's entry, outs and distinct row ids in ascending order.

        `row_ids` has one item for each key, or is a mapping with the same keys. Raise an error for an unknown or dense
        key, and for invalid ids or outs.
        """
        what = "row_sparse_pull"
        names = keys_of(key)
        self.row_sparse(key, what)

        # `row_ids` is given like the values: as a mapping with the same keys, or as one item for each key.
        if isinstance(row_ids, Mapping):
            if set(keys_of(row_ids)) != set(names):
                raise ArrayError(f"{what}: row_ids has the keys {keys_of(row_ids)!r}, but the call has {names!r}")
            by_name = dict(_leaves(row_ids))
            ids_by_key: Sequence[Any] = [by_name[name] for name in names]
        else:
            ids_by_key = _one_per_key(key, names, row_ids, f"row_ids of {what}")

        return [
            (entry, outs, distinct(checked_ids(ids, entry.template.shape[0], name, what)))
            for name, ids, (entry, outs) in zip(names, ids_by_key, self.with_outs(key, out, what), strict=True)
        ]

    def with_outs(self, key: object, out: Any, what: str) -> list[tuple[K, list[Any]]]:
        """Return each key's entry with its output arrays. Raise an error unless these fit the key and are writable.

        The lists are empty if `out` is None. An unknown key raises KeyNotInitializedError.
        """
        outs = pair_outs(key, out, what)
        known(self, dict(outs), what, self._rank)
        check_outs(outs, {name: self[name].template for name, _ in outs})
        return [(self[name], arrays) for name, arrays in outs]


def group_names(keys: Sequence[Key]) -> list[str]:
    """Return the name of each key's group, for reports and traces. There are at most `MAX_KEY_GROUPS` groups.

    Keys with a common prefix form a group, like the keys of a model's layer. If that gives too many groups, as with
    numbers for names, each group is a stretch of keys in the given order.
    """
    names = [str(key) for key in keys]

    # Split each name before every dot or slash, so that joining the first parts gives a prefix.
    parts = [re.split(r"(?=[./])", name) for name in names]

    # Use the longest prefixes that give few enough groups.
    for depth in range(max(map(len, parts), default=0), 0, -1):
        groups = ["".join(path[:depth]) for path in parts]
        if len(set(groups)) <= MAX_KEY_GROUPS:
            return groups

    # Otherwise form stretches of equal length, each named by its first and last key.
    stretch_length = max(-(-len(names) // MAX_KEY_GROUPS), 1)
    stretch_starts = [index - index % stretch_length for index in range(len(names))]
    return [f"{names[first]} to {names[min(first + stretch_length, len(names)) - 1]}" for first in stretch_starts]
