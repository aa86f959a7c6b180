"""Refuses `TrainingArguments` that do not suit the settings of local steps."""

from __future__ import annotations

from typing import Any

from kvstore.bindings.torch.model.parameters import refused
from kvstore.errors import ConfigError
from kvstore.local_steps.settings import Settings


def check_common_steps(args: Any, state: Any, settings: Settings) -> None:
    """Refuse settings with which one replica would skip a step at which the Trainer waits for all its processes.

    It is for a Trainer that spans several replicas. `round_deadline` is always refused. `balance` needs a fixed
    `sync_every`, and `max_steps` and the logging, evaluation and saving intervals must be multiples of it.
    """
    remedy = "or make each machine a Trainer of its own: gradkv launch (or join) ... -- torchrun --standalone ..."
    if settings.round_deadline is not None:
        allowed = f"None where one Trainer spans several replicas, since a late one skips steps; {remedy}"
        raise refused("round_deadline", settings.round_deadline, allowed)

    if not settings.balance:
        return
    sync_every = settings.sync_every
    if sync_every == "auto":
        allowed = f"a number of steps with balance=True, since one Trainer has to log and save at rounds; {remedy}"
        raise refused("sync_every", sync_every, allowed)

    problem = f"with balance=True, replicas are at the same step only at multiples of sync_every, {sync_every}"
    if args.max_steps <= 0 or args.max_steps % sync_every:
        raise ConfigError(f"{problem}: set max_steps to such a multiple, {remedy}")
    for kind in ("logging", "eval", "save"):
        strategy = getattr(args, f"{kind}_strategy")
        if strategy == "epoch" or (strategy == "steps" and getattr(state, f"{kind}_steps") % sync_every):
            raise ConfigError(f"{problem}: set {kind}_strategy='steps' and {kind}_steps to such a multiple, {remedy}")
