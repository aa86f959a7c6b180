"""Restricts the settings of a model that has a separate job for each of its shards."""

from __future__ import annotations

from dataclasses import replace

from kvstore.bindings.torch.local_steps.replica.layout import USE_LAUNCH
from kvstore.bindings.torch.model.parameters import refused
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.auto_length_rule import longest_delay

SHARDS_REASON = f"for a sharded model under torchrun alone, whose shards must take the same steps; or {USE_LAUNCH}"


def settings_for_shards(settings: Settings) -> Settings:
    """Return `settings` for a job per shard, with `delay="auto"` replaced by the longest fixed delay.

    Raises `ParameterError` for `balance`, `round_deadline`, `sync_every="auto"` and `divide_accumulation`, since all
    shards must take the same steps.
    """
    if settings.balance:
        raise refused("balance", settings.balance, f"False {SHARDS_REASON}")
    if settings.round_deadline is not None:
        raise refused("round_deadline", settings.round_deadline, f"None {SHARDS_REASON}")
    # Each shard's job would measure its own rounds, but all shards have to apply them in the same step.
    if settings.sync_every == "auto":
        raise refused("sync_every", settings.sync_every, f"a number of steps {SHARDS_REASON}")
    if settings.divide_accumulation:
        raise refused("divide_accumulation", True, f"False {SHARDS_REASON}")

    return replace(settings, delay=longest_delay(settings.sync_every)) if settings.delay == "auto" else settings
