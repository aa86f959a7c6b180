"""The life cycle of gradient compression or local steps within a framework's training loop.

A binding is an adapter: it translates the framework's events into these calls.

| call | Hugging Face Trainer | accelerate | Lightning |
|---|---|---|---|
| `start` | `on_train_begin` | `compress_gradients`, `use_local_steps` | `on_train_start` |
| `step` | `on_step_end` | `optimizer.step` | `on_train_batch_end` |
| `finish`, of local steps | the last step | `LocalStepsHandle.finish` | the last batch |
| `save` | `_save_checkpoint` | `save_state` | `on_save_checkpoint`, as `save_dict` |
| `restore` | `on_train_begin` | `load_state` | `on_train_start`, as `restore_dict` |
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import nn

log = logging.getLogger("kvstore")


@dataclass(frozen=True)
class TrainingRunSpec:
    """The description of one training run, which a binding passes to `LifeCycle.start`."""

    model: nn.Module
    """The module that the framework calls in a training step, with its wrappers."""
    device: torch.device
    remedy: str
    """Advice on how to run this framework in several processes under DDP. Errors and warnings end with it."""
    replica_state: Callable[[], Sequence[Any]] = tuple
    """Returns the objects with `state_dict` that differ between replicas. Frameworks save only those of rank 0."""
    cleanup: ExitStack = field(default_factory=ExitStack)
    """The stack that undoes the life cycle's changes to the model. The binding closes it when the run ends."""
    optimizers: Callable[[], Sequence[Any]] = tuple
    """Returns the framework's current optimizers, with their wrappers."""
    ddp: Sequence[nn.Module] = ()
    """The DDP wrapper around the model, or an empty sequence if there is none."""
    schedulers: Sequence[Any] = ()
    """The schedulers that gradient compression compares between machines. Local steps get theirs by `register`."""


class LifeCycle(ABC):
    """The interface through which a framework binding drives gradient compression or local steps.

    One instance serves one training run after the other. Every rank makes the same calls, unless a method says
    otherwise. It can be created before the process group exists. A copy has the settings, but takes no part in a run.
    """

    def own_tensors(self, module: nn.Module) -> set[int]:
        """Return the `id` of each tensor of a model that keeps its rank's values when the framework wraps it.

        By default there are none.
        """
        return set()

    @abstractmethod
    def start(self, training: TrainingRunSpec) -> bool:
        """Begin a run. Returns False, with a warning, in a single process: call no other method then."""

    def step(self) -> None:  # noqa: B027
        """Count an optimizer step, also one that the gradient scaler skipped. By default it does nothing."""

    @property
    @abstractmethod
    def process_name(self) -> str:
        """A name for this process that is unique in the job, and can be part of a file name."""

    @abstractmethod
    def save(self, directory: Path) -> None:
        """Add this process's files to the directory of a framework's checkpoint."""

    @abstractmethod
    def restore(self, directory: Path, steps: int, strict: bool) -> None:
        """Load the files of `save`, after the framework has loaded its own. Report any that are missing.

        Args:
            directory: The directory of the framework's checkpoint.
            steps: The step count to continue from if the directory has none.
            strict: Whether all ranks are known to have saved. A rank without the model's weights then raises
                CheckpointError.
        """

    @abstractmethod
    def save_dict(self, collective: bool) -> Any:
        """Return the state of all ranks on rank 0, for a checkpoint that is one file.

        Unless `collective`, other ranks may not be calling. Their state is then left out, with a message.
        """

    @abstractmethod
    def restore_dict(self, state: Any) -> None:
        """Load a result of `save_dict`. `state` is None if the checkpoint has none."""

    @abstractmethod
    def stats(self) -> dict[str, Any]:
        """Return this rank's cumulative counters, as `IntervalMetrics` reads them. Not a collective."""


def warn_of_single_process(remedy: str) -> None:
    """Log a warning that a life cycle does nothing in a single process, ending with the advice `remedy`."""
    log.warning("training runs in a single process, so nothing is exchanged: %s", remedy)
