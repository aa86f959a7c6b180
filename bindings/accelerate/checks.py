"""Refuses `Accelerator` setups in which gradient compression or local steps would not work.

The checks serve both the user's own accelerator and the Trainer's.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

import torch.distributed as dist
from torch import nn

from kvstore.bindings.accelerate import internals
from kvstore.bindings.accelerate.mesh import check_mesh
from kvstore.bindings.frameworks.patches import require_version
from kvstore.bindings.frameworks.wrappers import sharding_of
from kvstore.bindings.torch.ddp.job.job import has_other_workers, refuse_sharding_under_launch
from kvstore.bindings.torch.model.parameters import refused
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.terminal import inform

if TYPE_CHECKING:
    from accelerate import Accelerator

LAUNCH = "start several processes with `torchrun` or `accelerate launch`"
WITHOUT_DISPATCHING = "Accelerator(dataloader_config=DataLoaderConfiguration(dispatch_batches=False))"
_ON_CPU = "on the CPU, also pass TrainingArguments(use_cpu=True) or Accelerator(cpu=True)"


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
