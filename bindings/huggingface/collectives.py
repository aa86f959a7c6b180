"""Avoids or reports the Trainer's collectives between rounds. Each costs a round trip between machines."""

from __future__ import annotations

import logging
from typing import Any

import torch

from kvstore.bindings.accelerate.checks import warn_of_dispatching
from kvstore.bindings.huggingface.internals import TrainerRun

log = logging.getLogger("kvstore")


class DeferredCollectives:
    """Changes the Trainer of several processes until the run closes. `flush` makes the collectives that it deferred."""

    def __init__(self, run: TrainerRun, loader: Any, sync_every: int) -> None:
        self._trainer, args = run.trainer, run.trainer.args
        self._tokens = 0
        """Counted by this process, and not yet added to `state.num_input_tokens_seen`."""
        self._counts_tokens = False
        run.set(args, "average_tokens_across_devices", False)
        if args.include_num_input_tokens_seen not in ("no", False):
            self._counts_tokens = run.divert_token_count(self._add_tokens)
            if not self._counts_tokens:
                log.warning("include_num_input_tokens_seen makes all machines wait for each other in every step")
        warn_of_dispatching([loader], 'TrainingArguments(accelerator_config={"dispatch_batches": False})')
        if args.logging_strategy == "steps" and run.trainer.state.logging_steps < sync_every:
            log.warning(
                "each log makes all machines wait for each other: raise logging_steps from %d to sync_every, %d",
                run.trainer.state.logging_steps, sync_every,
            )  # fmt: skip

    def flush(self) -> None:
        """Call it on all ranks where they wait for each other anyway: at a round, a log or a checkpoint."""
        if self._counts_tokens:
            own, self._tokens = torch.tensor([self._tokens], device=self._trainer.args.device), 0
            self._trainer.state.num_input_tokens_seen += int(self._trainer.accelerator.gather(own).sum())

    def _add_tokens(self, count: int) -> None:
        self._tokens += count
