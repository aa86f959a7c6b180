"""`AcceleratorExtension`: adds gradkv's state and metrics to `save_state`, `load_state` and `log`."""

from __future__ import annotations

import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from torch import nn

from kvstore.bindings.accelerate import checks, internals
from kvstore.bindings.accelerate.resume import RunCheckpoints
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.torch.model.parameters import Exclusion

if TYPE_CHECKING:
    from accelerate import Accelerator


class AcceleratorExtension:
    """gradkv's addition to one accelerator, which extends its `save_state`, `load_state` and `log`.

    Attributes:
        communicators: The `Compressor` or the `LocalRun` of each module, until `accelerator.free_memory`.
        checkpoints: Saves and restores the one run of local steps among them, or is None without such a run.
        patches: The changes to the accelerator that `accelerator.free_memory` undoes.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        """Start without models, and hook `save_state`, `load_state`, `log` and `free_memory` for good."""
        self.communicators: dict[nn.Module, Compressor | LocalRun] = {}
        self.checkpoints: RunCheckpoints | None = None
        self.patches = Patches()
        self._accelerator = accelerator
        self._metrics: IntervalMetrics | None = None
        accelerator.register_save_state_pre_hook(self._save)
        internals.add_hooks(accelerator, self._may_load, self._restore, self._read_metrics, self._clear)

    @classmethod
    def of(cls, accelerator: Accelerator) -> AcceleratorExtension:
        """Return the accelerator's extension. The first call creates it."""
        return internals.attached_to(accelerator, cls)

    @property
    def compressors(self) -> list[Compressor]:
        """The communicators that compress gradients, in the order in which they were added."""
        return [each for each in self.communicators.values() if isinstance(each, Compressor)]

    def add(self, module: nn.Module, communicator: Compressor | LocalRun) -> None:
        """Register the object that communicates for `module`, and start a new interval of the logged metrics.

        From now on, `prepare` sends only differing weights. A script may prepare its model again, or further models.
        """
        self.communicators[module] = communicator
        if isinstance(communicator, LocalRun):
            self.checkpoints = RunCheckpoints(self._accelerator, communicator)
        internals.replace_initial_broadcast(self._accelerator, self.own_tensors)
        self._metrics = IntervalMetrics(self, time.monotonic())

    def own_tensors(self, module: nn.Module) -> set[int]:
        """Return the `id` of each tensor of `module` that local steps exclude, and so keep out of broadcasts."""
        return set() if self.checkpoints is None else Exclusion(self.checkpoints.run.settings.exclude).select(module)

    def stats(self) -> dict[str, Counter[str]]:
        """Return the sums of all communicators' counters, under "total"."""
        total: Counter[str] = Counter()
        for communicator in self.communicators.values():
            total.update(communicator.stats()["total"])
        return {"total": total}

    def before_training(self) -> None:
        """Under local steps, take part in the job's decision on where to resume from, unless `load_state` has."""
        if self.checkpoints is not None:
            self.checkpoints.before_training()

    def _may_load(self, input_dir: str | Path | None) -> bool:
        """Return whether accelerate should load the checkpoint of `load_state(input_dir)`. Local steps may object."""
        return self.checkpoints is None or self.checkpoints.may_load(input_dir)

    def _save(self, models: object, weights: object, directory: str) -> None:
        """Add each communicator's files to `directory`. This is the accelerator's hook before `save_state`."""
        if self.checkpoints is not None:
            self.checkpoints.save(Path(directory))
        for compressor in self.compressors:
            compressor.save(Path(directory))

    def _restore(self, directory: Path) -> None:
        """Restore each communicator from `directory`, after accelerate has loaded its own files.

        With gradient compression, it first raises NotSupportedError if this version of accelerate would lose FSDP2's
        optimizer state.
        """
        for compressor in self.compressors:
            checks.check_compression_resumes(self._accelerator)
            compressor.restore(directory)
        if self.checkpoints is not None:
            self.checkpoints.restore(directory)

    def _read_metrics(self) -> dict[str, float]:
        """Return this rank's communication metrics since the last call or `add`, and begin a new interval.

        The result is {} if nothing communicates.
        """
        return {} if self._metrics is None else self._metrics.read(time.monotonic())

    def _clear(self) -> None:
        """Undo the patches and forget all models, as part of `accelerator.free_memory`.

        The hooks that `__init__` has added remain.
        """
        self.patches.close()
        self.communicators = {}
        self.checkpoints = self._metrics = None
