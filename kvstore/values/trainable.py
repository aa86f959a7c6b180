"""The argument `trainable` of `init` and `broadcast`. A key that is not trainable holds the sum of its last round."""

from __future__ import annotations

from typing import Protocol

from kvstore.errors import NotSupportedError
from kvstore.shared_types import Key
from kvstore.validation import wrong_parameter
from kvstore.values.arrays import Template


class _Existing(Protocol):
    """An existing key of any store, of which only the setting `trainable` is read."""

    trainable: bool


def is_trainable(wanted: object, key: Key, template: Template, old: _Existing | None, sync: bool = True) -> bool:
    """Return whether optimizers, updaters and codecs apply to a key that is being created or redefined.

    Args:
        wanted: The caller's `trainable`. None keeps the setting of the `old` key, and makes a new key trainable.
        key: The key, for error messages.
        template: The key's description, which says whether it is row-sparse.
        old: The key of this name that a `broadcast` or `load` replaces, if any.
        sync: Whether the store has rounds, which sum one push of every worker.

    Raises:
        ParameterError: `wanted` is not a bool or None.
        NotSupportedError: The key cannot hold a sum, since it is row-sparse or the store is asynchronous.
    """
    if wanted is None:
        wanted = old is None or old.trainable
    if not isinstance(wanted, bool):
        raise wrong_parameter(f"key {key!r}", "trainable", wanted, "True or False")

    if not wanted and not sync:
        raise NotSupportedError(
            f"key {key!r}: trainable=False needs rounds that sum all workers' pushes, and an asynchronous store has "
            "none: use 'dist_sync', or report each worker's value with kv.log",
            key=key,
        )
    if not wanted and template.row_sparse:
        raise NotSupportedError(
            f"key {key!r}: trainable=False is not supported for row-sparse keys: initialize it with a dense array",
            key=key,
        )
    return wanted
