"""Refuses a prepared loader from which every machine of a `gradkv launch` job would train on the whole dataset.

`accelerator.prepare` shards a loader only over the processes of one machine. The machines' batches may differ in their
order, so their gradients need not show that they read the same samples.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from torch.utils.data import RandomSampler, SequentialSampler

from kvstore.bindings.accelerate import internals
from kvstore.bindings.torch.description.data import MIN_DESCRIBED_SAMPLES, summarize_samples
from kvstore.config import ALLOW_SAME_BATCHES
from kvstore.errors import ConfigError
from kvstore.group.identical_batches import may_refuse

if TYPE_CHECKING:
    from accelerate import Accelerator
    from accelerate.data_loader import DataLoaderShard

TOPIC = "the data of the prepared loader"


def refuse_same_data(accelerator: Accelerator, all_gather: Callable[[str], Mapping[int, str]], remedy: str) -> None:
    """Raise ConfigError if the script trains on a prepared loader that reads the same whole dataset on all machines.

    Every process calls it in the first optimizer step. `all_gather` exchanges a text among the machines.
    """
    loader = internals.active_loader(accelerator)
    if loader is None:
        return

    # A machine with another sampler takes part too, but describes nothing.
    is_whole = _reads_whole_dataset(loader)
    own_length = len(loader.dataset) if is_whole else 0
    own_fields = summarize_samples(loader) if is_whole else {}
    datasets = [json.loads(text) for text in all_gather(json.dumps([own_length, own_fields])).values()]
    if len(datasets) < 2 or any(
        length != own_length or fields.keys() != own_fields.keys() for length, fields in datasets
    ):
        return

    # A slow machine describes fewer samples. Fields with few values, such as labels, may be equal by chance.
    columns = [list(zip(*(fields[name] for _, fields in datasets), strict=False)) for name in own_fields]
    is_equal = all(len(set(values)) == 1 for column in columns for values in column)
    is_telling = any(len(set(column)) >= MIN_DESCRIBED_SAMPLES for column in columns)
    if is_equal and is_telling and may_refuse():
        raise ConfigError(
            "accelerator.prepare shards a loader only within each machine, and all machines have the same dataset, so "
            f"each epoch would train every sample once on each machine: {remedy}. If each machine is meant to read all "
            f"of the data, with a seed of its own, set {ALLOW_SAME_BATCHES}=1"
        )


def _reads_whole_dataset(loader: DataLoaderShard) -> bool:
    """Return whether a prepared loader has a default sampler, with which a machine reads each sample once per pass."""
    sampler = getattr(internals.unsharded_batch_sampler(loader), "sampler", None)
    if isinstance(sampler, RandomSampler):
        return not sampler.replacement and len(sampler) == len(loader.dataset)
    return isinstance(sampler, SequentialSampler)
