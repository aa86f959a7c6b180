"""Avoids or reports the Trainer's collectives between rounds. Each costs a round trip between machines."""

from __future__ import annotations

import inspect
import json
import logging
from collections.abc import Callable
from functools import partial
from statistics import fmean
from types import FrameType
from typing import Any

import torch

from kvstore.bindings.accelerate.checks import warn_of_dispatching
from kvstore.bindings.huggingface.internals import TrainerRun, TrlMetrics
from kvstore.bindings.huggingface.rank_use import callers_use_rank, method_uses_rank
from kvstore.bindings.huggingface.within_replica import COLLECTIVES, WithinReplica
from kvstore.bindings.torch.local_steps.replica import Replica

log = logging.getLogger("kvstore")


class DeferredCollectives:
    """Changes the Trainer of several processes until the run closes. `flush` makes the collectives that it deferred.

    In a training step, the accelerator's collectives cover only the replica, unless the code computes with its rank.
    """

    def __init__(self, run: TrainerRun, loader: Any, sync_every: int, replica: Replica) -> None:
        self._trainer, args = run.trainer, run.trainer.args
        self._tokens = 0
        """Counted by this process, and not yet added to `state.num_input_tokens_seen`."""
        self._counts_tokens = False
        self._replica, self._trl = replica, TrlMetrics(run.trainer)
        self._step_frame: FrameType | None = None
        """While a training step runs, the frame that has called it."""
        self._narrowed = False
        """Whether a collective has stayed within the replica since the last flush."""
        if not method_uses_rank(type(run.trainer), "training_step"):
            run.around_training_step(self._training_step)
            for name in COLLECTIVES:
                run.around_collective(name, partial(self._collective, getattr(WithinReplica(replica), name)))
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
        if self._trl.present:
            self._merge_trl_metrics()

    def _training_step(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._step_frame = inspect.currentframe()
        try:
            return method(*args, **kwargs)
        finally:
            self._step_frame = None

    def _collective(self, narrow: Callable[..., Any], method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._step_frame is None or not self._trainer.model.training or callers_use_rank(self._step_frame):
            return method(*args, **kwargs)
        self._narrowed = True
        return narrow(*args, **kwargs)

    def _merge_trl_metrics(self) -> None:
        """Give all processes the job's token count, and the mean over processes of each value that awaits a log."""
        position = self._replica.position if self._narrowed else self._trainer.args.process_index
        tokens, self._narrowed = (
            self._trl.new_tokens if position == 0 else 0,
            False,
        )  # once for each group that gathered
        counts, pending = zip(*self._gather_json([tokens, self._trl.pending]), strict=True)
        merged = {}
        for name in sorted(set().union(*pending)):
            series = [values.get(name, []) for values in pending]
            merged[name] = [fmean(one[i] for one in series if i < len(one)) for i in range(max(map(len, series)))]
        self._trl.replace(sum(counts), merged)

    def _gather_json(self, value: Any) -> list[Any]:
        accelerator = self._trainer.accelerator
        text = torch.tensor([list(json.dumps(value, default=float).encode())], dtype=torch.uint8)
        padded = accelerator.pad_across_processes(text.to(accelerator.device), dim=1, pad_index=ord(" "))
        return [json.loads(bytes(row)) for row in accelerator.gather(padded).tolist()]

    def _add_tokens(self, count: int) -> None:
        self._tokens += count
