"""Refuses or warns of `TrainingArguments` that do not suit the settings of local steps."""

from __future__ import annotations

import contextlib
import logging
from typing import Any

from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.model.parameters import refused
from kvstore.errors import ConfigError
from kvstore.local_steps.settings import Interval, Settings

log = logging.getLogger("kvstore")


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


def warn_of_shared_gpus(args: Any, local: LocalSteps) -> None:
    """Warn if this worker uses all of the machine's GPUs, although it is not the machine's first worker."""
    # Workers that were started by hand have no local rank.
    with contextlib.suppress(ConfigError):
        if getattr(args, "n_gpu", 0) > 1 and local.kvstore.local_rank > 0:
            log.warning(
                "several workers on this machine each use all %d GPUs: launch them with --gpus-per-worker 1", args.n_gpu
            )


def warn_of_evaluation(args: Any, state: Any, sync_every: Interval) -> None:
    """Warn if the Trainer picks its best model by evaluations between rounds, where the replicas differ."""
    # Automatic rounds are as short as they can be, and no interval would match them.
    if sync_every == "auto":
        return

    between_rounds = args.eval_strategy == "epoch" or (args.eval_strategy == "steps" and state.eval_steps % sync_every)
    if args.metric_for_best_model is not None and between_rounds:
        log.warning(
            "replicas differ between rounds, so %r does not describe one model: set eval_steps to a multiple of "
            "sync_every, %d",
            args.metric_for_best_model,
            sync_every,
        )
