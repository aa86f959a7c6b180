"""Decides what the Trainer's `max_steps` means in a job with shared data, and tells the user.

It stands for the samples that the first machine alone would read in that many steps, so more machines end sooner.
Where that cannot work, it counts optimizer steps, all of which every machine takes.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset

from kvstore.bindings.frameworks.data_default import first_workers_answer, resumed_state
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.local_steps.sampling.saved import ends_by_data
from kvstore.store import KVStore
from kvstore.terminal import inform
from kvstore.wording import setting


def interpret_max_steps(
    cycle: LocalTraining, max_steps: int, loader: Any, checkpoint: Path | None, obstacle: str | None
) -> None:
    """Have the next `share_data` take its `steps` for an amount of data if it can, and print which meaning holds.

    Every process calls it. It changes and prints nothing if the user has set `divide_accumulation`.

    Args:
        cycle: The started life cycle.
        max_steps: The Trainer's setting, which is not positive in a run of epochs.
        loader: The loader whose data will be shared.
        checkpoint: The directory of the Trainer's checkpoint that this worker resumes from, if any.
        obstacle: The Trainer's own reason why `max_steps` has to count optimizer steps, if any.
    """

    def has_counted_steps(store: KVStore) -> bool:
        """Return whether the job resumes a training whose schedule has followed its steps, and not its data."""
        state = resumed_state(store, checkpoint)
        has_counted = state is not None and not ends_by_data(state.ledger)
        return first_workers_answer(store, has_counted, "whether the job's checkpoint counts steps")

    # This is a collective, so it comes before any test of settings in which the workers might differ.
    if cycle.handle.in_leader(has_counted_steps):
        obstacle = "the job's checkpoint was trained in that way"
    if isinstance(getattr(loader, "dataset", None), IterableDataset):
        obstacle = "the data is a stream"
    if cycle.settings.balance and cycle.local.group_spans_replicas:
        obstacle = "balance needs a fixed last step if one process group spans the machines"

    if max_steps <= 0 or cycle.settings.divide_accumulation is not None:
        return
    cycle.handle.steps_measure_data = obstacle is None

    if cycle.local.num_slots == 1 or not cycle.speaks_for_job:
        return

    if obstacle is None:
        inform(
            "max_steps=%d stands for the samples that one machine reads in that many steps. The machines share them, "
            "and so end sooner. To have every machine take all steps on whole batches, set %s",
            max_steps,
            setting("divide_accumulation", False),
        )
    else:
        inform("with max_steps=%d, more machines train on more data and end no sooner, because %s", max_steps, obstacle)
