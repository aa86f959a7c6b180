"""Configures a store for `LocalSteps`, and tracks which instance owns it.

A store has one optimizer and one compression setting, so it supports one `LocalSteps` at a time: the one created last.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

from kvstore.errors import ConfigError
from kvstore.local_steps.outer.optimizer import is_auto_scaled, is_default
from kvstore.optimizer.spec import OptimizerSpec
from kvstore.store import KVStore
from kvstore.wording import setting

_OWNERS: WeakKeyDictionary[KVStore, object] = WeakKeyDictionary()
"""The token of each store's owner. A reference to the owner itself would keep the store alive."""


def check_store(kv: object) -> None:
    """Raise `ConfigError` unless `kv` is a synchronous store that can run the outer optimizer."""
    if not isinstance(kv, KVStore):
        name = type(kv).__name__
    elif not kv.is_capable("optimizer") or kv.type.endswith("_async"):
        name = kv.type
    else:
        return
    raise ConfigError(f"LocalSteps requires a synchronous store such as 'dist_sync', got {name!r}")


def take_over(kv: KVStore, outer: OptimizerSpec, compression_params: Mapping[str, Any] | str | None) -> object:
    """Set the store's optimizer and compression, and return the token of its new owner.

    Any earlier owner's token becomes invalid. If `compression_params` is None, the store's compression is cleared.
    """
    kv.set_optimizer(outer)

    # A resumed job keeps the optimizer settings that it began with, whatever the default was then.
    if is_default(outer):
        kv.restore_optimizer_settings()

    token = object()
    _OWNERS[kv] = token

    if compression_params is not None:
        kv.set_gradient_compression(compression_params)
    elif kv.is_capable("compression"):
        kv.clear_gradient_compression()
    return token


def outer_obstacle(kv: KVStore, outer: OptimizerSpec) -> str | None:
    """Return the reason why the servers' outer optimizer does not apply `auto_scale`, or None if it does.

    That happens if `outer` is only the default, and the servers have loaded an unscaled optimizer from a checkpoint.

    Call this after the servers have loaded the optimizer of any checkpoint.
    """
    if is_default(outer) and not is_auto_scaled(kv.server_optimizer()):
        return f"the job's checkpoint was trained without it. Set {setting('auto_scale', True)} to turn it on"
    return None


def keep_auto_scale(kv: KVStore, outer: OptimizerSpec) -> None:
    """Reinstall `outer` if the user has asked for `auto_scale` and the optimizer that the store loaded lacks it.

    It returns at once if `outer` is the default or is not auto-scaled. Otherwise the ranks all-gather whether the
    servers' optimizer is auto-scaled, and set `outer` unless all say so.

    All ranks must call this.
    """
    if is_default(outer) or not is_auto_scaled(outer):
        return

    # The collective makes all ranks read the servers' optimizer before the first rank changes it.
    scaled_by_rank = kv.group.all_gather(is_auto_scaled(kv.server_optimizer()), "auto_scale", bool)
    if not all(scaled_by_rank.values()):
        kv.set_optimizer(outer)


def is_owner(kv: KVStore, token: object) -> bool:
    """Return whether `token` is the one that the latest `take_over` of this store returned."""
    return _OWNERS[kv] is token


def check_owner(kv: KVStore, token: object) -> None:
    """Raise ConfigError if a newer `LocalSteps` has taken over the store."""
    if not is_owner(kv, token):
        raise ConfigError(
            f"a newer LocalSteps has taken over this {kv.type!r} store, which supports only one at a time: create one "
            "for the arrays of all models, LocalSteps(kv, {'first': ..., 'second': ...})"
        )
