"""Gradient compression and local steps on top of an `Accelerator`, be it the user's or that of the Trainer.

Both frameworks save the model and optimizer of rank 0 into a directory. What else a resumed run needs goes into the
same directory, in one file per process.
"""

from __future__ import annotations

import inspect
import io
import logging
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from kvstore import joined, store_name
from kvstore.bindings.frameworks.compressor import Compressor, sharding_of
from kvstore.bindings.frameworks.reuse import open_local_steps
from kvstore.bindings.torch.checkpoint.registered import NamedTensors
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.parameters import Source
from kvstore.checkpoint.format import replaced
from kvstore.errors import CheckpointError, ConfigError, NotSupportedError, ParameterError, nearest_first

log = logging.getLogger("kvstore")

LAUNCH = "start several processes with `torchrun` or `accelerate launch`"
_ON_CPU = "on the CPU, also pass TrainingArguments(use_cpu=True) or Accelerator(cpu=True)"


def unwrapped(model: nn.Module) -> nn.Module:
    """Return the module inside DDP and `torch.compile`. `Accelerator.unwrap_model` may modify the wrapper."""
    while True:
        if hasattr(model, "_orig_mod"):
            model = model._orig_mod
        elif isinstance(model, nn.parallel.DistributedDataParallel | nn.DataParallel):
            model = model.module
        else:
            return model


def check_data_parallel(accelerator: Any, model: nn.Module, method: str) -> None:
    """Raise NotSupportedError unless every process holds the whole model."""
    kind = accelerator.distributed_type.value
    found = sharding_of(model) or (None if kind == "NO" or kind.startswith("MULTI_") else kind)
    if getattr(getattr(accelerator, "parallelism_config", None), "non_data_parallel_size", 1) > 1:
        found = "tensor, context or sequence parallelism"
    if found:
        raise NotSupportedError(
            f"{method} cannot be combined with {found} in the Trainer or accelerate: remove it from the configuration, "
            f"so that the model is wrapped in DistributedDataParallel. To shard the model within each machine, use "
            f"FSDP2 in a loop of your own, with LocalSteps or average_shards of kvstore.bindings.torch"
        )


def attach(compressor: Compressor, accelerator: Any, model: nn.Module, remedy: str = LAUNCH) -> bool:
    """As `Compressor.attach`, but also refuse the setups in which it would compress nothing."""
    check_data_parallel(accelerator, model, "gradient compression")
    if accelerator.num_processes == 1:
        if isinstance(model, nn.DataParallel):
            raise NotSupportedError(f"gradient compression does not work with DataParallel: {LAUNCH}, one per GPU")
        for variable in ("WORLD_SIZE", "DMLC_NUM_WORKER"):
            if os.environ.get(variable, "1") != "1":
                raise ConfigError(
                    f"{variable} is {os.environ[variable]}, but the processes have no process group, so each would "
                    f"train a model of its own: {LAUNCH}; {_ON_CPU}"
                )
        remedy = LAUNCH
    return compressor.attach(model, remedy)


def save_compressor(compressor: Compressor, directory: Path, number: int = 0) -> None:
    """Write this rank's state of the hook of the `number`th compressed model. It involves no other rank."""
    directory.mkdir(parents=True, exist_ok=True)
    with replaced(_hook_file(directory, number, dist.get_rank())) as file:
        torch.save(compressor.state_dict(), file)


def load_compressor(compressor: Compressor, directory: Path, number: int = 0) -> None:
    """Load what `save_compressor` wrote. Rank 0's file serves a rank that has none, except for error feedback."""
    rank = dist.get_rank()
    own, first = (_hook_file(directory, number, other) for other in (rank, 0))
    path = own if own.exists() else first
    if not path.exists():
        log.warning("%s has no state of gradient compression, which starts from scratch", directory)
        return
    try:
        state = torch.load(path, map_location="cpu", weights_only=True)
        memory, saver = state["memory"], (state["rank"], state["world_size"])
    except Exception as error:  # the kind depends on where the file is damaged
        raise CheckpointError(f"{path} cannot be read: {error}", path=str(path)) from error
    if memory and saver != (rank, dist.get_world_size()):
        log.warning("rank %d resumes without its error feedback: %s was saved by rank %d of %d", rank, path, *saver)
        state["memory"] = {}
    compressor.load_state_dict(state)


def _hook_file(directory: Path, number: int, rank: int) -> Path:
    return directory / f"codec_hook.{number}.{rank}.pt"


class _TrainedOnly(LocalSteps):
    """Leaves the frozen base model alone at the start: every worker has loaded it."""

    def _share_frozen(self, model: Source) -> None:
        pass


def check_settings(settings: Mapping[str, Any]) -> None:
    """Raise ParameterError for a name that `LocalSteps` does not take, also if it is made later or never."""
    known = list(inspect.signature(LocalSteps).parameters)[1:]
    for name in settings.keys() - set(known):
        listed = ", ".join(nearest_first(name, known))
        raise ParameterError(f"LocalSteps has no setting {name!r}; available, closest first: {listed}", parameter=name)


def start_local_steps(
    model: nn.Module, settings: Mapping[str, Any], earlier: LocalSteps | None = None, share_frozen: bool = True
) -> LocalSteps | None:
    """Return a `LocalSteps` for a new training run. Returns None, with a warning, if this process is in no job.

    It closes `earlier`, and any other that an earlier run has opened on the job's store.
    """
    kind = LocalSteps if share_frozen else _TrainedOnly
    if earlier is not None:
        earlier.close()
    store = settings.get("kvstore", "dist_sync")
    if not (isinstance(store, str) and store_name(store).startswith("dist_")):
        return kind(model, **settings)
    if not (LocalSteps.has_job() or joined(store)):
        log.warning("training runs in a single process, so nothing is exchanged: for local steps, %s", LAUNCH)
        return None
    if not dist.is_initialized() and os.environ.get("WORLD_SIZE", "1") != "1":
        log.warning(
            "the processes have no process group, so all get the same batches unless you split the data: %s", _ON_CPU
        )
    return open_local_steps(model, kind, **settings)


def warn_of_dispatching(loaders: Iterable[Any], remedy: str) -> None:
    """Warn if a data loader broadcasts each batch from rank 0, which is the default for an `IterableDataset`."""
    if dist.is_initialized() and any(type(loader).__name__ == "DataLoaderDispatcher" for loader in loaders):
        log.warning("rank 0 broadcasts every batch to all machines, which defeats local steps: pass %s", remedy)


class ReplicaState(NamedTensors):
    """The optimizers, schedulers and gradient scaler of one replica, as one holder for `LocalSteps.save_checkpoint`.

    They are serialized as the frameworks do it, so that every optimizer that they can save works here too.
    As `NamedTensors`, they are saved once for the replica, not by each of its processes.
    """

    def __init__(self, optimizers: Iterable[Any], schedulers: Iterable[Any], scaler: Any) -> None:
        self._parts = {f"optimizer {number}": part for number, part in enumerate(optimizers)}
        if scaler is not None:  # replicas skip different steps, and their schedules with them
            self._parts |= {f"scheduler {number}": part for number, part in enumerate(schedulers)} | {"scaler": scaler}

    def state_dict(self) -> dict[str, torch.Tensor]:
        buffer = io.BytesIO()
        torch.save({name: part.state_dict() for name, part in self._parts.items()}, buffer)
        return {"bytes": torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8)}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        saved = torch.load(io.BytesIO(state["bytes"].numpy()), map_location="cpu", weights_only=True)
        for name, part in self._parts.items():
            if name in saved:  # the scaler comes and goes with float16
                part.load_state_dict(saved[name])


def resume_local_steps(
    local: LocalSteps, accelerator: Any, directory: Path, state: ReplicaState, steps: int, strict: bool
) -> None:
    """Continue from a directory that the framework has just loaded, at `steps` if it has no state of local steps."""
    found = torch.tensor([int(LocalSteps.has_checkpoint(directory))], device=accelerator.device)
    if accelerator.gather(found).any():  # also a machine that lacks its files has to take part
        local.load_checkpoint(directory, state, strict=strict)
        return
    log.warning(
        "%s has no state of local steps: all replicas continue from rank 0's weights, with a new outer optimizer",
        directory,
    )
    local.restart(steps)
