"""Configures a store for `LocalSteps`, and tracks which instance owns it.

A store has one optimizer and one compression setting, so it supports one `LocalSteps` at a time: the one created last.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

from kvstore.errors import ConfigError
from kvstore.local_steps.outer.optimizer import is_auto_scaled, is_default
from kvstore.local_steps.settings import Settings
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


class Ownership:
    """One training run's claim on a store, whose optimizer and compression it has set."""

    def __init__(self, kv: KVStore, settings: Settings) -> None:
        """Set the store's optimizer and compression, and end any earlier claim. All ranks must call this."""
        self._kv = kv
        self._outer = settings.outer
        kv.set_optimizer(self._outer)

        # A resumed job keeps the optimizer settings that it began with, whatever the default was then.
        if is_default(self._outer):
            kv.restore_optimizer_settings()

        self._token = _OWNERS[kv] = object()

        if settings.compression_params is not None:
            kv.set_gradient_compression(settings.compression_params)
        elif kv.is_capable("compression"):
            kv.clear_gradient_compression()

    @property
    def is_current(self) -> bool:
        """Whether no newer `LocalSteps` has taken over the store."""
        return _OWNERS[self._kv] is self._token

    def check(self) -> None:
        """Raise ConfigError if a newer `LocalSteps` has taken over the store."""
        if not self.is_current:
            raise ConfigError(
                f"a newer LocalSteps has taken over this {self._kv.type!r} store, which supports only one at a time: "
                "create one for the arrays of all models, LocalSteps(kv, {'first': ..., 'second': ...})"
            )

    def outer_obstacle(self) -> str | None:
        """Return the reason why the servers' outer optimizer does not apply `auto_scale`, or None if it does.

        That happens if the run's optimizer is only the default, and the servers have loaded an unscaled one from a
        checkpoint. So call this after they have loaded the optimizer of any checkpoint.
        """
        if is_default(self._outer) and not is_auto_scaled(self._kv.server_optimizer()):
            return f"the job's checkpoint was trained without it. Set {setting('auto_scale', True)} to turn it on"
        return None

    def keep_auto_scale(self) -> None:
        """Set the run's optimizer again if the user has asked for `auto_scale`, and a loaded optimizer lacks it.

        All ranks must call this. It is a collective only if the user has asked for `auto_scale`.
        """
        kv = self._kv
        if is_default(self._outer) or not is_auto_scaled(self._outer):
            return

        # The collective makes all ranks read the servers' optimizer before the first rank changes it.
        scaled_by_rank = kv.group.all_gather(is_auto_scaled(kv.server_optimizer()), "auto_scale", bool)
        if not all(scaled_by_rank.values()):
            kv.set_optimizer(self._outer)
