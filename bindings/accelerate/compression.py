"""Gradient compression under `gradkv launch`, where an accelerator knows only the processes of its own machine."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from kvstore.bindings.accelerate import internals
from kvstore.bindings.accelerate.shared_data import check_shared_data
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.torch.ddp.job.data import shard_loader
from kvstore.bindings.torch.ddp.job.job import MachineInJob
from kvstore.bindings.torch.internals import at_end_of_pass, tensors_in, uncompiled
from kvstore.errors import NotSupportedError

if TYPE_CHECKING:
    from accelerate import Accelerator
    from accelerate.data_loader import DataLoaderShard


def stand_in_for_ddp(patches: Patches, accelerator: Accelerator, model: nn.Module, compressor: Compressor) -> None:
    """Have a machine of one process average its gradients in the same backward passes as a machine of several.

    accelerate ignores `no_sync` in a single process, and wraps the model in DDP only under torchrun. So this patches
    `accelerator.no_sync`, and hooks the model if it has no DDP wrapper. With several processes it does nothing.
    """
    if accelerator.num_processes > 1:
        return

    wrapper = _DdpStandIn(patches, model, compressor) if compressor.needs_after_backward else uncompiled(model)
    internals.extend_no_sync(patches, accelerator, model, wrapper)


class _DdpStandIn:
    """Does DDP's work for an unwrapped model: it averages the gradients at the end of each backward pass.

    A pass whose forward ran under `no_sync` is not averaged.

    The end of the pass is found through hooks on the model's outputs. A parameter's hook may run in the nested backward
    pass of activation checkpointing, which ends too early.
    """

    def __init__(self, patches: Patches, model: nn.Module, compressor: Compressor) -> None:
        """Register hooks on the model's forward pass and on its trained parameters. `patches` removes them."""
        self._name = type(uncompiled(model)).__name__
        self._average = compressor.after_backward
        self._is_accumulating = False
        self._has_new_gradients = has_new_gradients = threading.Event()
        """Set when a backward pass accumulates into a parameter, and cleared by the average."""

        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def before_forward(module: nn.Module, _: object) -> None:
            """Call `compressor.before_forward` before each forward pass of the model that records gradients.

            Its first call joins the job, which gives all machines the same weights. Copies of the model are ignored.
            """
            # A copy of the model has these hooks too, so compare the module.
            if module is model and torch.is_grad_enabled():
                compressor.before_forward()

        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def after_forward(module: nn.Module, _: object, output: object) -> None:
            """Hook the outputs of a forward pass, so that the backward pass through them ends with an average.

            It does nothing under `no_sync`, with gradients disabled, or for a copy of the model.
            """
            if module is model and torch.is_grad_enabled() and not self._is_accumulating:
                self._watch(output)

        patches.enter_context(model.register_forward_pre_hook(before_forward))
        patches.enter_context(model.register_forward_hook(after_forward))

        # The garbage collector does not see into these hooks. One that referred to this object would keep the model.
        for parameter in model.parameters():
            if parameter.requires_grad:
                patches.enter_context(parameter.register_post_accumulate_grad_hook(lambda _: has_new_gradients.set()))

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within this context, forward passes do not lead to an average, as with DDP's `no_sync`."""
        was_accumulating = self._is_accumulating
        self._is_accumulating = True
        try:
            yield
        finally:
            self._is_accumulating = was_accumulating

    def _watch(self, output: object) -> None:
        """Hook each tensor in the model's `output`, so that a backward pass through it ends with an average.

        Raises NotSupportedError if the output contains no tensors.
        """
        tensors = tensors_in(output)
        if not tensors:
            raise NotSupportedError(
                "on a machine of one process, gradient compression needs the model to return tensors, but "
                f"{self._name} has returned a {type(output).__name__}: return tensors, or a tuple, dict or dataclass"
            )

        for tensor in tensors:
            if tensor.grad_fn is not None:
                tensor.register_hook(self._begin_backward)

    def _begin_backward(self, _: Tensor) -> None:
        """Queue `_end_backward` for the end of the running backward pass."""
        at_end_of_pass(self._end_backward)

    def _end_backward(self) -> None:
        """Average the gradients over the job, if the pass has accumulated new ones.

        So nothing happens after `autograd.grad`, and a model with several outputs is averaged once.
        """
        if self._has_new_gradients.is_set():
            self._has_new_gradients.clear()
            self._average()


def prepare_shard(
    job: MachineInJob, accelerator: Accelerator, loader: DataLoader[object], seed: int
) -> DataLoaderShard:
    """Shard an unprepared loader over all processes of `job`, prepare the shard, and return it.

    The result is appended to the accelerator's prepared loaders. `shard_loader` lists the errors.
    """
    check_shared_data(accelerator)
    prepared = sys.modules["accelerate"].data_loader.prepare_data_loader(
        shard_loader(job, loader, seed),
        accelerator.device,
        num_processes=1,  # This keeps accelerate from sharding it again.
        process_index=0,
        put_on_device=accelerator.device_placement,
        dispatch_batches=False,
        non_blocking=accelerator.non_blocking,
        use_stateful_dataloader=accelerator.use_stateful_dataloader,
    )
    internals.prepared(accelerator).loaders.append(prepared)
    return prepared
