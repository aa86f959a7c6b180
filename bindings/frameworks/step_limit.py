"""Tells the user of a framework that more machines do not shorten a job with `max_steps`, and how to shorten it."""

from __future__ import annotations

from dataclasses import replace

from torch.utils.data import IterableDataset

from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.terminal import inform
from kvstore.wording import setting


def explain_step_limit(cycle: LocalTraining, max_steps: int, may_divide: bool = True) -> None:
    """Print that more machines do not shorten a job that ends at `max_steps`, and suggest a remedy.

    Nothing is printed if the job ends by data, or the user has passed `divide_accumulation=False`. The remedy is to
    divide the accumulation where that is possible, and otherwise to lower `max_steps`.

    Only the first process of a job with several replicas and shared data prints it. Call it after `share_data`.
    `may_divide` says whether the framework would accept `divide_accumulation=True`.
    """
    local = cycle.local
    loader = cycle.loader

    # A user who has passed `divide_accumulation=False` has already chosen.
    if loader is None or loader.ends_by_data or cycle.settings.divide_accumulation is False:
        return
    speaks_for_job = local.replica == 0 and cycle.handle.replica_group.position == 0 and not local.kvstore.replaces
    if local.num_slots == 1 or not speaks_for_job:
        return

    # Suggest dividing the accumulation only if the settings, the model's sharding and the dataset allow it.
    remedy = "lower max_steps"
    if (
        may_divide
        and replace(cycle.settings, divide_accumulation=True).follows_diversity
        and not (cycle.handle.job_per_shard or isinstance(loader.dataset, IterableDataset))
    ):
        remedy = f"pass {setting('divide_accumulation', True)}"

    text = "with max_steps=%d, more machines train on more data and end no sooner. To end sooner, %s"
    inform(text, max_steps, remedy)
