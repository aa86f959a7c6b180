"""The settings that hold where each shard of a model has a job of its own."""

from __future__ import annotations

from dataclasses import replace

from kvstore.bindings.torch.local_steps.replica.layout import USE_LAUNCH
from kvstore.bindings.torch.model.parameters import refused
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.auto_delay import longest_delay


def settings_for_shards(settings: Settings) -> Settings:
    """Return the settings with a fixed delay. Raises ParameterError if others depend on timing."""
    reason = f"for a sharded model under torchrun alone, whose shards must take the same steps; or {USE_LAUNCH}"
    if settings.balance:
        raise refused("balance", settings.balance, f"False {reason}")
    if settings.round_deadline is not None:
        raise refused("round_deadline", settings.round_deadline, f"None {reason}")
    # Each shard's job would measure its own rounds, but all shards have to apply them in the same step.
    if settings.sync_every == "auto":
        raise refused("sync_every", settings.sync_every, f"a number of steps {reason}")
    return replace(settings, delay=longest_delay(settings.delay, settings.sync_every))
