"""Avoids the Trainer's collectives between rounds. Each costs a round trip between machines."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from functools import partial
from statistics import fmean
from types import ModuleType
from typing import TYPE_CHECKING, Any

import torch

from kvstore.bindings.accelerate.checks import report_dispatching
from kvstore.bindings.huggingface.internals import TrainerRun, TrlMetrics, override_arguments, with_collectives
from kvstore.bindings.huggingface.known_trainers import is_known
from kvstore.bindings.torch.checkpoint.serialize import deserialize, serialize
from kvstore.bindings.torch.local_steps.replica.group import Replica

if TYPE_CHECKING:
    from transformers import Trainer

COLLECTIVES = ("gather", "gather_for_metrics", "reduce", "pad_across_processes")


class StepCollectives:
    """Decides which processes the accelerator's collectives cover during a training step, until the run closes.

    | caller | covers |
    |---|---|
    | the methods of a known trainer; see `known_trainers.py` | the replica |
    | any other code, with `gather_within_replica` | the replica |
    | any other code | all processes |
    """

    def __init__(self, run: TrainerRun, replica: Replica, gather_within_replica: bool) -> None:
        """Wrap the Trainer's `training_step` and the accelerator's collectives, until `run` closes."""
        self._has_narrowed = False
        self._trainer = trainer = run.trainer
        self._within_replica = WithinReplica(replica)
        self._in_step = False

        self._narrowed_trainer: Trainer | None = None
        if is_known(type(trainer)) and "training_step" not in vars(trainer):
            # The model, its hooks and `compute_loss_func` run within the step too, and are the user's code. They can
            # reach only the real accelerator, so just the trainer's own methods get the narrowed one.
            collectives = {name: partial(self._narrowed_collective, name) for name in COLLECTIVES}
            self._narrowed_trainer = with_collectives(trainer, collectives)

        run.around_training_step(self._training_step)
        for name in COLLECTIVES if gather_within_replica else ():
            run.around_collective(name, partial(self._collective, name))

    def has_narrowed(self) -> bool:
        """Return whether a collective has covered only the replica since the last call of this method."""
        has_narrowed = self._has_narrowed
        self._has_narrowed = False
        return has_narrowed

    def _training_step[**P](self, method: Callable[P, torch.Tensor], *args: P.args, **kwargs: P.kwargs) -> object:
        """Run the Trainer's `training_step` and return its result, with `_in_step` set meanwhile.

        A known trainer's step runs on a view of the trainer whose collectives are *narrowed*: they cover only this
        replica.
        """
        self._in_step = True
        try:
            if self._narrowed_trainer is None:
                return method(*args, **kwargs)
            return type(self._trainer).training_step(self._narrowed_trainer, *args, **kwargs)
        finally:
            self._in_step = False

    def _collective(self, name: str, method: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Run the accelerator's collective `name` within the replica during a training step, and else by `method`."""
        # A step may run an evaluation, whose collectives must cover all processes.
        if self._in_step and self._trainer.model.training:
            return self._narrowed_collective(name, *args, **kwargs)
        return method(*args, **kwargs)

    def _narrowed_collective(self, name: str, *args: object, **kwargs: object) -> object:
        """Run the collective `name` over this replica's processes only, and note that for `has_narrowed`."""
        self._has_narrowed = True
        return getattr(self._within_replica, name)(*args, **kwargs)


class DeferredCollectives:
    """Patches a Trainer that spans several replicas to avoid collectives in every step, until the run closes.

    It turns off `average_tokens_across_devices`, narrows the collectives of a step, and defers the token counts and
    TRL's metrics until `flush`.
    """

    def __init__(self, run: TrainerRun, loader: object, replica: Replica, gather_within_replica: bool) -> None:
        """Patch the run's Trainer, and report a loader whose batches rank 0 would broadcast to all machines."""
        self._trainer = run.trainer
        args = run.trainer.args
        self._tokens = 0
        """The input tokens that this process has counted, and not yet added to `state.num_input_tokens_seen`."""
        self._counts_tokens = False
        self._replica = replica
        self._trl = TrlMetrics(run.trainer)
        self._step_collectives = StepCollectives(run, replica, gather_within_replica)

        override_arguments(run, run.trainer, average_tokens_across_devices=False)

        # The Trainer would gather the count of input tokens in every step. Count them here instead, if possible.
        if args.include_num_input_tokens_seen not in ("no", False):
            self._counts_tokens = run.divert_token_count(self._add_tokens)

        report_dispatching([loader], 'TrainingArguments(accelerator_config={"dispatch_batches": False})')

    def flush(self) -> None:
        """Run the deferred collectives: sum the token counts, and merge TRL's metrics.

        Call it on all ranks where they wait for each other anyway: at a round, a log or a checkpoint.
        """
        if self._counts_tokens:
            own_tokens = torch.tensor([self._tokens], device=self._trainer.args.device)
            self._tokens = 0
            self._trainer.state.num_input_tokens_seen += int(self._trainer.accelerator.gather(own_tokens).sum())
        if self._trl.present:
            self._merge_trl_metrics()

    def _merge_trl_metrics(self) -> None:
        """Give all processes the job's token count, and the mean over processes of each value that awaits a log.

        This is a collective over all processes. Only the first of the processes that gathered together reports its
        tokens. The results overwrite TRL's pending metrics and are added to its token total.
        """
        # All processes that gathered together have counted the same tokens, so only the first of them reports.
        position = self._replica.position if self._step_collectives.has_narrowed() else self._trainer.args.process_index
        tokens = self._trl.new_tokens if position == 0 else 0

        # `pending` has, for each process, the unlogged values of each metric. Average them by their position.
        counts, pending = zip(*self._gather_json([tokens, self._trl.pending]), strict=True)
        merged = {}
        for name in sorted(set().union(*pending)):
            series = [values.get(name, []) for values in pending]
            merged[name] = [fmean(row[i] for row in series if i < len(row)) for i in range(max(map(len, series)))]
        self._trl.replace(sum(counts), merged)

    def _gather_json(self, value: object) -> list[Any]:
        """Return every process's `value`, which must fit JSON, in rank order.

        This is a collective over all of the accelerator's processes, which sends the JSON as a padded byte tensor.
        """
        accelerator = self._trainer.accelerator

        # Send the JSON as bytes. Gathering needs equal lengths, and JSON ignores trailing spaces.
        text = torch.tensor([list(json.dumps(value, default=float).encode())], dtype=torch.uint8)
        padded = accelerator.pad_across_processes(text.to(accelerator.device), dim=1, pad_index=ord(" "))
        return [json.loads(bytes(row)) for row in accelerator.gather(padded).tolist()]

    def _add_tokens(self, count: int) -> None:
        """Add `count` to this process's input tokens, which the next `flush` sums over all processes."""
        self._tokens += count


class WithinReplica:
    """Replacements for the `Accelerator`'s collectives, which span only the processes of one replica.

    Names and arguments are those of `Accelerator`. Each method takes a tensor, or nested lists, tuples and dicts of
    tensors.
    """

    def __init__(self, replica: Replica) -> None:
        """Keep the `replica` whose processes take part. The accelerator is not patched here."""
        self._replica = replica

    def gather[Data](self, tensor: Data) -> Data:
        """Return each tensor concatenated over the replica's processes, along its first dimension."""
        return _map(lambda own: torch.cat(self._all_gather(torch.atleast_1d(own))), tensor)

    def gather_for_metrics(self, input_data: object, use_gather_object: bool = False) -> object:
        """Gather tensors within the replica, or any other objects from all processes.

        Unlike in accelerate, the samples that pad an epoch's last batch are kept, since they are trained on.
        """
        if not use_gather_object and _has_only_tensors(input_data):
            return self.gather(input_data)

        # Only accelerate can send arbitrary objects, and it gathers them from all processes.
        return list(_utils().gather_object(input_data))

    def reduce[Data](self, tensor: Data, reduction: str = "sum", scale: float = 1.0) -> Data:
        """Return each tensor's sum, mean or maximum over the replica's processes.

        `scale` is ignored: as in accelerate, it applies only to XLA.
        """

        def reduce_one(own: torch.Tensor) -> torch.Tensor:
            """All-gather one tensor, and reduce the parts."""
            parts = torch.stack(self._all_gather(own))
            result = parts.amax(0) if reduction == "max" else parts.sum(0, dtype=own.dtype)
            return result / len(parts) if reduction == "mean" else result

        return _map(reduce_one, tensor)

    def pad_across_processes[Data](
        self, tensor: Data, dim: int = 0, pad_index: int = 0, pad_first: bool = False
    ) -> Data:
        """Pad each tensor with `pad_index` along `dim`, to the largest size that a process of the replica has."""

        def pad(own: torch.Tensor) -> torch.Tensor:
            """Pad one tensor. A nested tensor, or one without the dimension `dim`, is returned unchanged."""
            if own.is_nested or not -own.ndim <= dim < own.ndim:
                return own

            # `shape` becomes that of the padding: along `dim`, the difference to the largest size.
            shape = list(own.shape)
            shape[dim] = max(self._exchange(shape[dim])) - shape[dim]
            padding = own.new_full(shape, pad_index)
            return torch.cat([padding, own] if pad_first else [own, padding], dim)

        return _map(pad, tensor)

    def _all_gather(self, own: torch.Tensor) -> list[torch.Tensor]:
        """Return this tensor from every process of the replica, detached and on the device of `own`."""
        return [part.to(own.device) for part in self._exchange(own.detach())]

    def _exchange[Value](self, value: Value) -> list[Value]:
        """Return `value` from every process of the replica. It is sent in serialized form.

        This is an all-gather, which all of them must call. A replica of one process returns `[value]` without
        serializing.
        """
        if self._replica.size == 1:
            return [value]
        return [deserialize(part) for part in self._replica.all_gather_bytes(serialize(value))]


def _utils() -> ModuleType:
    """Return `accelerate.utils`, which the Trainer has imported. This module must be importable without it."""
    return sys.modules["accelerate.utils"]


def _map[Data](function: Callable[[torch.Tensor], torch.Tensor], data: Data) -> Data:
    """Apply `function` to each tensor in nested containers. Raises TypeError for a value of any other type."""
    mapped: Data = _utils().recursively_apply(function, data, error_on_other_type=True)
    return mapped


def _has_only_tensors(data: object) -> bool:
    """Return whether `data` is a tensor, or nested lists, tuples and dicts with nothing but tensors."""
    try:
        _map(lambda tensor: tensor, data)
    except TypeError:
        return False
    return True
