"""Gradient compression and local steps (DiLoCo) for a training loop that uses Hugging Face's accelerate::

    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    compress_gradients(accelerator, model)

or::

    local = use_local_steps(accelerator, model, optimizer, sync_every=100)
    ...                                                 # the loop, unchanged
    local.finish()

With either, `accelerator.save_state` and `load_state` include its state, and `accelerator.log` adds its metrics.
"""

from __future__ import annotations

import atexit
import logging
import os
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch import nn

from kvstore.bindings.frameworks import accelerated
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.torch.ddp.buckets import Patterns
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.parameters import refused
from kvstore.bindings.torch.store import Compression
from kvstore.compression.policy import AUTO
from kvstore.config import read_config
from kvstore.errors import ConfigError
from kvstore.launchers.process_group import Rendezvous
from kvstore.launchers.startup import start_timeout
from kvstore.local_steps.outer import sync_interval

__all__ = ["LocalStepsHandle", "compress_gradients", "use_local_steps"]

_log = logging.getLogger("kvstore")


def compress_gradients(
    accelerator: Any, model: nn.Module, compression_params: Compression = AUTO, *, exempt: Patterns = ()
) -> None:
    """Replace the all-reduce of a model's gradients by a compressed one.

    Call it on every process, after `accelerator.prepare` and before `accelerator.load_state`, once for each model.
    In a single process it only logs a warning.

    Args:
        model: what `accelerator.prepare` returned.
        compression_params, exempt: as for `kvstore.bindings.torch.codec_hook`.

    Raises:
        NotSupportedError: the model is not wrapped in DDP, for example under DeepSpeed or FSDP.
        ConfigError: DDP has a communication hook already, or several processes were started without a process group.
    """
    _check_arguments(accelerator, model)
    compressor, extension = Compressor(compression_params, exempt), _Extension.of(accelerator)
    module = accelerated.unwrapped(model)
    if extension.local is not None and extension.local._module is module:
        raise ConfigError("this model uses local steps, which compress what they send: remove compress_gradients")
    if accelerated.attach(compressor, accelerator, model, "pass the model that accelerator.prepare returned"):
        extension.add(compressor)
        extension.compressors[module] = compressor


def use_local_steps(
    accelerator: Any, model: nn.Module, optimizer: Any, sync_every: int | None = None, **settings: Any
) -> LocalStepsHandle:
    """Let replicas train independently, and synchronize their models every `sync_every` steps of `optimizer`.

    A replica is one machine, or one process if the job has a single machine. Call this on every process, after
    `accelerator.prepare` and before `accelerator.load_state`. Call `finish` on the result after the last step. In a
    single process it only logs a warning.

    Args:
        model, optimizer: what `accelerator.prepare` returned. Of several optimizers, pass the one that steps last.
        sync_every, settings: as for `kvstore.bindings.torch.LocalSteps`.

    Raises:
        NotSupportedError: DeepSpeed, FSDP or model parallelism is enabled.
        ConfigError: another model of this accelerator uses local steps. Else as `kvstore.bindings.torch.LocalSteps`.
    """
    _check_arguments(accelerator, model)
    if not any(optimizer is prepared for prepared in accelerator._optimizers):
        raise refused("optimizer", type(optimizer).__name__, "an optimizer that accelerator.prepare returned")
    accelerated.check_settings(settings)
    accelerated.check_data_parallel(accelerator, model, "local steps")
    settings["sync_every"] = sync_interval(sync_every, settings.pop("every", None))
    extension, module = _Extension.of(accelerator), accelerated.unwrapped(model)
    if extension.local is not None:
        raise ConfigError(
            "this accelerator uses local steps already: call use_local_steps once, with one module that contains all "
            "models, or call accelerator.free_memory() before the next training run"
        )
    local = accelerated.start_local_steps(module, settings)
    handle = LocalStepsHandle(accelerator, module, optimizer, local)
    if local is not None:
        extension.add(local)
        extension.local = handle
        handle._warn_of_setup()
    return handle


def _check_arguments(accelerator: Any, model: nn.Module) -> None:
    if not hasattr(accelerator, "register_save_state_pre_hook"):
        raise refused("accelerator", type(accelerator).__name__, "an accelerate.Accelerator")
    if not isinstance(model, nn.Module):
        raise refused("model", type(model).__name__, "the module that accelerator.prepare returned")


class LocalStepsHandle:
    """What `use_local_steps` returns. It counts the optimizer's steps itself."""

    def __init__(self, accelerator: Any, module: nn.Module, optimizer: Any, local: LocalSteps | None) -> None:
        self._accelerator, self._module, self._local = accelerator, module, local
        self._steps = 0
        self._finished = True
        self._patches = Patches()
        self._patches.wrap(optimizer, "step", self._step)
        atexit.register(self._warn_if_unfinished)
        self._patches.callback(atexit.unregister, self._warn_if_unfinished)

    @property
    def steps(self) -> int:
        """The number of optimizer steps so far, those before `accelerator.load_state` included."""
        return self._steps if self._local is None else self._local.steps

    def finish(self) -> None:
        """Synchronize now, so that all processes have one model. Call it on every process; training may continue."""
        if self._local is not None:
            self._local.finish()
        self._finished = True

    def _step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Count each update, also one that the gradient scaler skipped: replicas skip different ones."""
        result = step(*args, **kwargs)
        if self._accelerator.sync_gradients:
            self._steps += 1
            if self._local is not None:
                self._finished = False
                self._local.step()
        return result

    def _warn_if_unfinished(self) -> None:
        if not self._finished:
            _log.warning(
                "the replicas' models may differ: call finish() on the result of use_local_steps after training"
            )

    def _warn_of_setup(self) -> None:
        accelerator = self._accelerator
        remedy = "Accelerator(dataloader_config=DataLoaderConfiguration(dispatch_batches=False))"
        accelerated.warn_of_dispatching(accelerator._dataloaders, remedy)
        own = set(self._module.parameters())
        if any(p.requires_grad and p not in own for model in accelerator._models for p in model.parameters()):
            _log.warning(
                "another prepared model has trainable parameters, which local steps do not synchronize, and which DDP "
                "all-reduces in every step: prepare one module that contains all models"
            )
        if any(state.get("step", 0) for optimizer in accelerator._optimizers for state in optimizer.state.values()):
            _log.warning(
                "the optimizer has already taken steps. To resume local steps from a checkpoint, call "
                "accelerator.load_state after use_local_steps"
            )

    def _state(self) -> accelerated.ReplicaState:
        accelerator = self._accelerator
        return accelerated.ReplicaState(accelerator._optimizers, accelerator._schedulers, accelerator.scaler)

    def _save(self, directory: Path) -> None:
        assert self._local is not None
        if self._local.replica_size > 1:  # a replica saves together, but many scripts save in the main process only
            ranks, timeout = range(self._accelerator.num_processes), start_timeout(read_config(os.environ, ()))
            Rendezvous("accelerator.save_state", None).values(ranks, timeout)
        self._local.save_checkpoint(directory, self._state())

    def _load(self, directory: Path) -> None:
        assert self._local is not None
        accelerated.resume_local_steps(self._local, self._accelerator, directory, self._state(), 0, strict=False)


class _Extension:
    """Adds state and metrics to `save_state`, `load_state` and `log` of one accelerator."""

    def __init__(self, accelerator: Any) -> None:
        self.compressors: dict[nn.Module, Compressor] = {}
        self.local: LocalStepsHandle | None = None
        self._sources: list[Any] = []
        self._metrics: IntervalMetrics | None = None
        self._loading = Path()
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._note_directory)
        patches = Patches()
        patches.wrap(accelerator, "load_state", self._load)  # it has no hook that runs after the model is loaded
        patches.wrap(accelerator, "log", self._log)
        patches.wrap(accelerator, "free_memory", self._free)

    @classmethod
    def of(cls, accelerator: Any) -> _Extension:
        if "_gradkv" not in vars(accelerator):
            accelerator._gradkv = cls(accelerator)
        extension: _Extension = accelerator._gradkv
        return extension

    def add(self, source: Compressor | LocalSteps) -> None:
        self._sources.append(source)
        self._metrics = IntervalMetrics(self, time.monotonic())

    def stats(self) -> dict[str, Any]:
        total: Counter[str] = Counter()
        for source in self._sources:
            total.update(source.stats()["total"])
        return {"total": total}

    def _save(self, models: Any, weights: Any, directory: str) -> None:
        for number, compressor in enumerate(self.compressors.values()):
            accelerated.save_compressor(compressor, Path(directory), number)
        if self.local is not None:
            self.local._save(Path(directory))

    def _note_directory(self, models: Any, directory: str) -> None:
        self._loading = Path(directory)

    def _load(self, load_state: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = load_state(*args, **kwargs)
        for number, compressor in enumerate(self.compressors.values()):
            accelerated.load_compressor(compressor, self._loading, number)
        if self.local is not None:
            self.local._load(self._loading)
        return result

    def _log(self, log: Callable[..., Any], values: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        metrics = {} if self._metrics is None else self._metrics.read(time.monotonic())
        return log({**metrics, **values}, *args, **kwargs)

    def _free(self, free_memory: Callable[..., Any], *args: Any) -> Any:
        """The accelerator forgets its models and optimizers, usually before another training run."""
        if self.local is not None:
            self.local._patches.close()
        self.compressors, self.local, self._sources, self._metrics = {}, None, [], None
        return free_memory(*args)
