"""Refuses `Accelerator` setups and scripts with which gradient compression or local steps would not work.

The checks of the setup serve both the user's own accelerator and the Trainer's. `refuse_same_data` and `OtherModels`
watch the first steps of a script that may rely on accelerate to span the whole job.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import RandomSampler, SequentialSampler

from kvstore.bindings.accelerate import internals
from kvstore.bindings.accelerate.mesh import check_mesh
from kvstore.bindings.frameworks.patches import require_version
from kvstore.bindings.frameworks.wrappers import sharding_of
from kvstore.bindings.torch.ddp.job.job import has_other_workers, refuse_sharding_under_launch
from kvstore.bindings.torch.description.data import MIN_DESCRIBED_SAMPLES, summarize_samples
from kvstore.bindings.torch.edits.fingerprints import checksums
from kvstore.bindings.torch.internals import local_part
from kvstore.bindings.torch.local_steps.averages import Average
from kvstore.bindings.torch.model.parameters import refused
from kvstore.config import ALLOW_SAME_BATCHES
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.group.identical_batches import may_refuse
from kvstore.terminal import inform

if TYPE_CHECKING:
    from accelerate import Accelerator
    from accelerate.data_loader import DataLoaderShard

LAUNCH = "start several processes with `torchrun` or `accelerate launch`"
WITHOUT_DISPATCHING = "Accelerator(dataloader_config=DataLoaderConfiguration(dispatch_batches=False))"
_ON_CPU = "on the CPU, also pass TrainingArguments(use_cpu=True) or Accelerator(cpu=True)"
TOPIC = "the data of the prepared loader"
"""The name of the collective in which the machines compare their data."""
_COMPARED_STEPS = (0, 2, 10)
"""The step counts at which the parameters are read. A warm-up or a GAN's schedule may delay their first change."""


def check_compression(accelerator: Accelerator, model: nn.Module) -> None:
    """Raise NotSupportedError or ConfigError for the setups in which the hook would compress nothing.

    These are parallelism other than DDP or FSDP2 with replicas, FSDP2 under `gradkv launch`, `DataParallel`, and
    several processes without a process group. A plain single process passes.
    """
    if internals.uses_fsdp2(accelerator):
        refuse_sharding_under_launch()
    check_data_parallel(accelerator, model, "gradient compression")
    if accelerator.num_processes > 1:
        return

    # A single process is an error only if the setup shows that several were meant.
    if isinstance(model, nn.DataParallel):
        raise NotSupportedError(f"gradient compression does not work with DataParallel: {LAUNCH}, one per GPU")
    # Under `gradkv launch`, a process without a group is one machine of the job.
    for variable in ("WORLD_SIZE",) if has_other_workers() else ("WORLD_SIZE", "DMLC_NUM_WORKER"):
        if os.environ.get(variable, "1") != "1":
            raise ConfigError(
                f"{variable} is {os.environ[variable]}, but the processes have no process group, so each would "
                f"train a model of its own: {LAUNCH}; {_ON_CPU}"
            )


def check_compression_resumes(accelerator: Accelerator) -> None:
    """Raise NotSupportedError if this version of accelerate would resume without the optimizer's state.

    That concerns FSDP2's sharded checkpoints. Local steps need no such check, because they save that state themselves.
    """
    if internals.uses_fsdp2(accelerator) and accelerator.state.fsdp_plugin.state_dict_type.name == "SHARDED_STATE_DICT":
        require_version("accelerate", "1.16", "FSDP2's optimizer state in a SHARDED_STATE_DICT")


def report_dispatching(loaders: Iterable[object], remedy: str) -> None:
    """Tell the user if a data loader broadcasts each batch from rank 0, which is the default for an `IterableDataset`.

    That costs only time. The message recommends `remedy`, and is logged only if there is a process group.
    """
    if dist.is_initialized() and any(map(internals.dispatches_batches, loaders)):
        inform("rank 0 broadcasts every batch to all machines, which defeats local steps: pass %s", remedy)


def check_data_parallel(
    accelerator: Accelerator, model: nn.Module, method: str, replica_size: int | None = None
) -> None:
    """Raise NotSupportedError or ConfigError unless every process, or every replica under FSDP2, holds the model.

    It refuses DeepSpeed, FSDP1, tensor, context and sequence parallelism, and sharding without accelerate's FSDP
    plugin. It also checks the device mesh, by `check_mesh`. With the FSDP2 plugin, an unsharded `model` is a
    ParameterError.

    `method` names the feature in the message.
    """
    internals.check(accelerator)

    # `found` names the unsupported kind of parallelism, if there is one. accelerate's types "NO" and "MULTI_*" are a
    # single process and plain data parallelism.
    kind = accelerator.distributed_type.value
    found = sharding_of(model) or (None if kind == "NO" or kind.startswith("MULTI_") else kind)

    # FSDP2 is supported, but only through accelerate's plugin.
    if internals.uses_fsdp2(accelerator):
        if found != "FSDP2":
            raise refused("model", type(model).__name__, "the module that accelerator.prepare has sharded")
        found = None
    elif found == "FSDP2":
        found = "a model that was sharded without accelerate's FSDP plugin"
    parallelism = getattr(accelerator, "parallelism_config", None)
    if getattr(parallelism, "non_data_parallel_size", 1) > 1:
        found = "tensor, context or sequence parallelism"

    if found:
        raise NotSupportedError(
            f"{method} cannot be combined with {found} in the Trainer or accelerate: remove it from the configuration, "
            f"so that the model is wrapped in DistributedDataParallel. To shard the model within each machine, use "
            f"FSDP2: `fsdp_version: 2` in accelerate's configuration, or TrainingArguments(fsdp=True)"
        )

    check_mesh(accelerator, model, replica_size)


def refuse_same_data(accelerator: Accelerator, all_gather: Callable[[str], Mapping[int, str]], remedy: str) -> None:
    """Raise ConfigError if the script trains on a prepared loader that reads the same whole dataset on all machines.

    Every process calls it in the first optimizer step. `all_gather` exchanges a text among the machines.

    `accelerator.prepare` shards a loader only over the processes of one machine. The machines' batches may differ in
    their order, so their gradients need not show that they read the same samples.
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


class OtherModels:
    """Watches the trainable parameters of prepared models that local steps do not synchronize.

    Many scripts leave a teacher or a reference trainable, so only a change shows that such a model is trained.
    """

    def __init__(self, synchronized: nn.Module) -> None:
        self._synchronized = synchronized
        self._checksums: dict[int, int] = {}
        """The checksum of each watched parameter at the last reading, by its `id`."""
        self._averaged: set[int] = set()
        """The memory addresses of the tensors in registered moving averages."""

    def ignore(self, average: Average) -> None:
        """Stop watching the tensors of a registered moving average, which `finish` makes equal on all machines."""
        self._averaged.update(tensor.data_ptr() for tensor in average.tensors())

    def check(self, steps: int, models: Iterable[nn.Module], excluded: Mapping[str, Tensor]) -> None:
        """Raise ConfigError if a watched parameter of `models` has changed. `steps` counts this process's steps."""
        if steps not in _COMPARED_STEPS:
            return

        known = {*self._synchronized.parameters(), *excluded.values()}
        watched = [each for model in models for each in model.parameters() if each.requires_grad and each not in known]
        watched = [each for each in watched if local_part(each).data_ptr() not in self._averaged]
        earlier = self._checksums
        values = checksums(local_part(parameter.detach()) for parameter in watched)
        self._checksums = dict(zip(map(id, watched), values, strict=True))
        if any(earlier.get(identity, value) != value for identity, value in self._checksums.items()):
            raise ConfigError(
                "the script trains another prepared model, which local steps do not synchronize, so the machines' "
                "versions of it would differ: prepare one module that contains all models, and pass it to "
                "use_local_steps. If that model is a moving average, pass it to register_average"
            )
