"""What gradient compression and local steps have in common within a framework's training loop.

A callback keeps its settings in a *life cycle*, which starts one training run after the other: a `Compressor` or a
`LocalTraining`. During a run, the *communicator* is that `Compressor`, or the `LocalRun` that `LocalTraining` has
started. Both have `stats`, `process_name` and the methods to save and restore, so checkpoints and logs treat them
the same. A binding translates the framework's events into these calls.

| call | Hugging Face Trainer | accelerate | Lightning |
|---|---|---|---|
| `start` | `on_train_begin` | `compress_gradients`, `use_local_steps` | `on_train_start` |
| `step`, of local steps | `on_step_end` | `optimizer.step` | `on_train_batch_end` |
| `finish`, of local steps | the last step | `LocalStepsHandle.finish` | the last batch |
| `save` | `_save_checkpoint` | `save_state` | `on_save_checkpoint`, as `save_dict` |
| `restore` | `on_train_begin` | `load_state` | `on_train_start`, as `restore_dict` |
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

import torch
from torch import nn

log = logging.getLogger("kvstore")


@dataclass(frozen=True)
class TrainingRunSpec:
    """The model of one training run, and where it trains."""

    model: nn.Module
    """The module that the framework calls in a training step, with its wrappers."""
    device: torch.device
    remedy: str
    """Advice on how to run this framework in several processes under DDP. Errors and warnings end with it."""
    ddp: Sequence[nn.Module] = ()
    """The DDP wrapper around the model, or an empty sequence if there is none."""
    cleanup: ExitStack = field(default_factory=ExitStack)
    """The stack that undoes the run's changes to the model. The binding closes it when the run ends."""


def warn_of_single_process(remedy: str) -> None:
    """Log a warning that nothing is exchanged in a single process, ending with the advice `remedy`."""
    log.warning("training runs in a single process, so nothing is exchanged: %s", remedy)
