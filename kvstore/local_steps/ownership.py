"""A store has one optimizer and one compression, so it supports one `LocalSteps` at a time: the one created last."""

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
"""For each store, the token of its owner. The owner itself would keep the store alive."""


def check_store(kv: object) -> None:
    """Raise ConfigError unless it is a synchronous store that can run the outer optimizer."""
    if not isinstance(kv, KVStore):
        name = type(kv).__name__
    elif not kv.is_capable("optimizer") or kv.type.endswith("_async"):
        name = kv.type
    else:
        return
    raise ConfigError(f"LocalSteps requires a synchronous store such as 'dist_sync', got {name!r}")


def take_over(kv: KVStore, outer: OptimizerSpec, compression_params: Mapping[str, Any] | str | None) -> object:
    """Set the store's optimizer and compression, and return the token of its new owner."""
    kv.set_optimizer(outer)
    if is_default(outer):  # a resumed job keeps the settings it began with, whatever the default was then
        kv.restore_optimizer_settings()
    token = object()
    _OWNERS[kv] = token
    if compression_params is not None:
        kv.set_gradient_compression(compression_params)
    elif kv.is_capable("compression"):
        kv.clear_gradient_compression()
    return token


def outer_obstacle(kv: KVStore, outer: OptimizerSpec) -> str | None:
    """Return why the servers do not follow `auto_scale`, or None. Call it once they have any checkpoint's optimizer."""
    if not is_auto_scaled(outer):
        return "it needs the default outer optimizer, and a codec without error feedback"
    if is_default(outer) and not is_auto_scaled(kv.server_optimizer()):
        return f"the job's checkpoint was trained without it. Set {setting('auto_scale', True)} to turn it on"
    return None


def keep_auto_scale(kv: KVStore, outer: OptimizerSpec) -> None:
    """Let `auto_scale=True` override the optimizer that the store's `load` has installed. All ranks call it."""
    if is_default(outer) or not is_auto_scaled(outer):
        return
    # All ranks have to look before the first one changes it.
    if not all(kv.group.all_gather(is_auto_scaled(kv.server_optimizer()), "auto_scale", bool).values()):
        kv.set_optimizer(outer)


def is_owner(kv: KVStore, token: object) -> bool:
    return _OWNERS[kv] is token


def check_owner(kv: KVStore, token: object) -> None:
    """Raise ConfigError if a newer `LocalSteps` has taken over the store."""
    if not is_owner(kv, token):
        raise ConfigError(
            f"a newer LocalSteps has taken over this {kv.type!r} store, which supports only one at a time: create one "
            "for the arrays of all models, LocalSteps(kv, {'first': ..., 'second': ...})"
        )
