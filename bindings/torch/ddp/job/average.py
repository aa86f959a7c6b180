"""`JobAverage`: averages a model's gradients over all processes of a `MachineInJob`, at the end of backward.

Each machine has its own DDP wrapper, or none. The buckets, their order and the record of unused parameters differ
between machines. So the gradients are taken from the parameters, in the model's order, once DDP has finished with them.
The `Reducer` sums them within the machine, and its only rail is the leaders' channel through the store.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np

import torch
from kvstore.bindings.torch.communication.differing_tensors import equalize
from kvstore.bindings.torch.ddp.buckets import ParameterNames
from kvstore.bindings.torch.ddp.connect import connect_within
from kvstore.bindings.torch.ddp.job.job import JobChannel, MachineInJob
from kvstore.bindings.torch.ddp.reduce.channel import finish
from kvstore.bindings.torch.ddp.reduce.machine import Machine
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer
from kvstore.bindings.torch.internals import is_under_join
from kvstore.compression.policy import CompressionPolicy
from kvstore.errors import CheckpointError, MismatchError, NotSupportedError
from kvstore.values.chunks import group_by_size
from torch import Tensor, nn

SHARD_THE_DATA = (
    "Under `gradkv launch`, a DistributedSampler and the frameworks shard the data only within each machine. Pass "
    "share_data=True to CompressionCallback, call kvstore.bindings.accelerate.share_data, or give DistributedSampler "
    "the rank and the number of processes from kvstore.bindings.torch.rank_in_job()"
)
"""The advice that is appended to the error about identical batches."""
BATCH_ELEMENTS = 2**25
"""Gradients are copied into flat tensors of about this size, one at a time, which bounds the extra memory."""

_SAMPLED_WEIGHTS = 1024
"""The approximate number of weights that the machines compare."""
_SAME_CHECKPOINT = 1e-4
"""The largest relative distance between weights of the same checkpoint. Devices may round differently."""
_DRIFT = 0.05
"""The largest distance between machines' weights that rounding explains, relative to how far they have trained."""
_MAX_DRIFT_CHECK_STEPS = 1024
"""The maximum number of steps between two checks for drift."""


class JobAverage:
    """Averages one model's gradients over all processes of a job, within and then between machines.

    Every process creates one and calls `start` before its first training step, and calls `average` after each backward
    pass.
    """

    def __init__(self, job: MachineInJob, model: nn.Module, policy: CompressionPolicy, names: ParameterNames) -> None:
        """Join the job, and open the channels. `model` is a DDP wrapper, or the bare module in a lone process.

        Raises:
            NotSupportedError: The job uses periodic checkpoints, resumes, or has a store that averages. The errors of
                `MachineInJob.join` also apply.
        """
        ignored: set[str] = set()
        if isinstance(model, nn.parallel.DistributedDataParallel):
            ignored = set(model.parameters_to_ignore)
            model = model.module

        job.join()
        job.local.run_on_all_ranks(partial(_check_store, job))

        self._job = job
        self._names = names
        self.parameters = {names.name(p): p for name, p in model.named_parameters() if name not in ignored}
        # Buffers are numbered, because `torch.compile` on some machines would change their names.
        buffers = [buffer for name, buffer in model.named_buffers() if name not in ignored]
        self._buffers = {f"buffer {number}": buffer for number, buffer in enumerate(buffers)}

        # The rail is the channel between the machines' leaders, through the store. A follower has None.
        rail = job.new_leader_channel()
        self._everyone = JobChannel(job, rail)
        self._device = next(iter(self.parameters.values())).device
        machine = Machine(job.layout, *connect_within(job.local.size, self._device), rail)
        self.reducer = Reducer(
            policy=policy,
            rank=job.rank,
            world_size=job.layout.world_size,
            machine=machine,
            exempt=names.exempt,
            remedy=SHARD_THE_DATA,
        )
        self.reducer.connect_by(partial(JobChannel, job, rail))

        self._steps = 0
        self._initial_sample: list[float] = []
        """A sample of the weights at the start of training."""

    def start(self, resumed_at: int) -> None:
        """Check that all machines match, and copy the first machine's weights to all processes.

        `resumed_at` is the step of a loaded checkpoint, or 0. Buffers are copied only in a fresh run.

        Raises:
            CheckpointError: The machines have loaded different checkpoints. No weight has changed.
            MismatchError: The machines have different models.
        """
        everyone = self._everyone
        check_same_step(everyone, resumed_at)
        trained = {name: str(tuple(p.shape)) for name, p in self.parameters.items() if p.requires_grad}
        everyone.check_settings("the gradient hook", {"trainable parameters": trained})

        tensors: dict[str, Tensor] = dict(self.parameters)

        # Resumed machines must already have the same weights, up to rounding, or the copy would hide a wrong
        # checkpoint.
        if resumed_at:
            first, *others = everyone.all_gather(self._sample(), "a sample of the weights", list[float]).values()
            if any(math.dist(first, other) > _SAME_CHECKPOINT * math.hypot(*first) for other in others):
                raise _different_checkpoints(f"all are at step {resumed_at}, but their weights differ")
        else:
            tensors |= self._buffers  # Later in training, each machine has its own statistics.

        # The leaders agree first, and each then passes the weights on within its machine.
        self._job.local.run_on_all_ranks(partial(self._equalize_leaders, tensors))
        equalize(self._job.local, tensors, "the initial weights")
        self._initial_sample = self._sample()

    @torch.no_grad()
    def average(self) -> float:
        """Replace each gradient by its mean over all processes, and return the seconds that this took.

        This is a blocking collective. A gradient that only this process lacks counts as zeros. It also counts the step,
        and runs the check for drifting weights when that is due.

        A parameter for which no process has a gradient keeps None. Raises the errors of `Reducer.submit`'s futures and
        of the store.
        """
        # The host runs ahead of backward's kernels, whose time must not count as communication.
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()

        started = time.perf_counter()
        self._steps += 1
        self._check_drift()
        self.reducer.discards.check()

        # Gather a bit for each parameter, which says whether a process has a gradient for it.
        parameters = {name: p for name, p in self.parameters.items() if p.requires_grad}
        has_gradient = np.packbits([p.grad is not None for p in parameters.values()])
        flags = self._everyone.all_gather_tensor(torch.from_numpy(has_gradient))
        next(flags)  # Start the exchange of the flags, so that they are in flight together with the gradients.

        # A missing gradient counts as zeros, since other processes may have one. Sparse gradients are averaged at once.
        dense = {}
        missing = set()
        for name, parameter in parameters.items():
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
                missing.add(name)
            if parameter.grad.is_sparse:
                mean = self.reducer.submit_rows(name, parameter.grad)
                parameter.grad = mean.result()
            else:
                dense[name] = torch.view_as_real(parameter.grad) if parameter.is_complex() else parameter.grad

        sizes = [(name, gradient.dtype, gradient.numel()) for name, gradient in dense.items()]
        try:
            for batch in group_by_size(sizes, BATCH_ELEMENTS):
                self._average_dense({name: dense[name] for name in batch})
        except Exception:
            flags.close()
            raise

        # A parameter is used if any process has set its bit. Restore None for the others.
        is_used = np.unpackbits(np.bitwise_or.reduce(torch.stack(finish(flags)).numpy()))
        for (name, parameter), used in zip(parameters.items(), is_used, strict=False):
            if name in missing and not used:
                parameter.grad = None
        return time.perf_counter() - started

    def _average_dense(self, gradients: Mapping[str, Tensor]) -> None:
        """Average gradients of one dtype in place, by all-reducing a flat copy of them. This blocks."""
        flat = torch.cat([gradient.reshape(-1) for gradient in gradients.values()])
        specs = [self._names.gradient(name, gradient.shape, flat) for name, gradient in gradients.items()]
        self.reducer.submit(flat, specs).result()
        for gradient, mean in zip(gradients.values(), flat.split([spec.n for spec in specs]), strict=True):
            gradient.copy_(mean.view(gradient.shape))

    def _equalize_leaders(self, tensors: Mapping[str, Tensor]) -> None:
        """Equalize the tensors among the machines' leaders, through the store. Followers do nothing."""
        if self._job.store is not None:
            equalize(self._job.store.group, tensors, "the initial weights")

    def _check_drift(self) -> None:
        """Compare a sample of the weights across processes if a check is due, and raise MismatchError if they differ.

        Equal gradients keep the weights equal only if all optimizers take the same steps. Checks are collectives, and
        are due at steps 2, 4, 8, ... and at every `_MAX_DRIFT_CHECK_STEPS` steps.

        A rank has drifted if its distance from rank 0 exceeds `_DRIFT` times the distance that rank 0 has moved since
        the start. All processes then raise the error.
        """
        is_power_of_two = self._steps & (self._steps - 1) == 0
        is_due = self._steps > 1 and (is_power_of_two or self._steps % _MAX_DRIFT_CHECK_STEPS == 0)
        if not is_due:
            return

        # The limit is a fraction of how far rank 0's weights have moved since the start.
        samples = self._everyone.all_gather(self._sample(), "a sample of the weights", list[float])
        limit = _DRIFT * math.dist(samples[0], self._initial_sample)
        drifted_ranks = [rank for rank, sample in samples.items() if math.dist(samples[0], sample) > limit]
        if drifted_ranks:
            raise MismatchError(
                f"after {self._steps - 1} steps the weights of rank {drifted_ranks[0]} differ from those of rank 0, "
                "although their gradients are equal, so the machines train different models. Give all machines the "
                "same optimizer, learning rate, schedule and checkpoint; none of these may depend on the number of "
                "processes of one machine",
                rank=drifted_ranks[0],
            )

    def _sample(self) -> list[float]:
        """Return a fixed, evenly spaced sample of about `_SAMPLED_WEIGHTS` weights, as Python floats.

        Each floating-point parameter contributes about equally many. NaN and Inf are replaced, as JSON requires.
        """
        parameters = [p.detach() for p in self.parameters.values() if p.numel() and p.is_floating_point()]

        # Each parameter contributes about the same number of weights.
        sample = []
        for weights in parameters:
            count = math.ceil(_SAMPLED_WEIGHTS / len(parameters))
            sample += weights.reshape(-1)[:: math.ceil(weights.numel() / count)].float().nan_to_num().tolist()
        return sample


def check_ddp(ddp: Any) -> None:
    """Raise NotSupportedError if the DDP wrapper uses `join` or `skip_all_reduce_unused_params`.

    With either, one machine would skip steps, or the ends of steps, that the other machines take.
    """
    if is_under_join(ddp):
        raise NotSupportedError(
            "DDP's join() covers only the processes of one machine, so the other machines of this `gradkv launch` job "
            "would wait for it: remove it, and give all processes equally many batches, as DistributedSampler does"
        )
    if getattr(ddp, "skip_all_reduce_unused_params", False):
        raise NotSupportedError(
            "with skip_all_reduce_unused_params, DDP skips the parameters that one machine has not used, although "
            "another machine of this `gradkv launch` job may have: remove it. Their zeros cost one byte for each row"
        )


def check_same_step(everyone: JobChannel, step: int) -> None:
    """Raise CheckpointError in all processes unless they start at the same step. This is a collective."""
    steps = everyone.all_gather(step, "the step of the checkpoint", int)
    if len(set(steps.values())) > 1:
        listing = ", ".join(f"rank {rank} at step {other}" for rank, other in steps.items())
        raise _different_checkpoints(f"they would continue with {listing}")


def _check_store(job: MachineInJob) -> None:
    """Raise NotSupportedError if the job's store writes periodic checkpoints, resumes, or averages.

    A follower has no store, and checks nothing.
    """
    if job.store is None:
        return
    if job.store.checkpoints.periodic or job.store.checkpoints.resuming:
        raise NotSupportedError(
            "--checkpoint-dir and --resume save and restore the job's servers, but with compression in every step only "
            "the machines hold the weights: launch without these options, and use the checkpoints of your script or "
            "framework"
        )
    if job.store.average:
        raise NotSupportedError(
            "codec_hook sends its bytes as sums through the job's store, which was created with average=True: omit that"
        )


def _different_checkpoints(detail: str) -> CheckpointError:
    """Return the error for machines that resume from different checkpoints."""
    return CheckpointError(
        f"the machines resume from different checkpoints: {detail}. Copy one machine's checkpoint to the others, and "
        "resume from it on all of them"
    )
