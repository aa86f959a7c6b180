"""Gradient compression under `gradkv launch`, where an accelerator knows only the processes of its own machine."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from kvstore.bindings.accelerate import internals
from kvstore.bindings.accelerate.shared_data import check_shared_data
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.torch.ddp.job.data import shard_loader
from kvstore.bindings.torch.ddp.job.job import Job
from kvstore.bindings.torch.internals import at_end_of_pass, tensors_in, uncompiled
from kvstore.errors import NotSupportedError


def stand_in_for_ddp(patches: Patches, accelerator: Any, model: nn.Module, compressor: Compressor) -> None:
    """Have a machine of one process average its gradients in the same backward passes as one of several.

    accelerate ignores `no_sync` in a single process, and wraps the model in DDP only under torchrun.
    """
    if accelerator.num_processes > 1:
        return
    wrapper: Any = uncompiled(model)
    if compressor.needs_after_backward:
        wrapper = _DdpStandIn(patches, model, compressor)
    internals.extend_no_sync(patches, accelerator, model, wrapper)


class _DdpStandIn:
    """Averages at the end of a backward pass through the model, unless the forward pass was under `no_sync`.

    The end is reached from the model's outputs. A parameter's hook may run in the nested backward pass of activation
    checkpointing, which ends too early.
    """

    def __init__(self, patches: Patches, model: nn.Module, compressor: Compressor) -> None:
        self._name = type(uncompiled(model)).__name__
        self._average = compressor.after_backward
        self._is_accumulating = False
        self._has_new_gradients = has_new_gradients = threading.Event()

        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def before_forward(module: nn.Module, _: Any) -> None:
            if module is model and torch.is_grad_enabled():  # a copy of the model has these hooks too
                compressor.before_forward()

        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def after_forward(module: nn.Module, _: Any, output: Any) -> None:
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
        before = self._is_accumulating
        self._is_accumulating = True
        try:
            yield
        finally:
            self._is_accumulating = before

    def _watch(self, output: Any) -> None:
        tensors = tensors_in(output)
        if not tensors:
            raise NotSupportedError(
                f"on a machine of one process, gradient compression follows the tensors that the model returns, but "
                f"{self._name} has returned a {type(output).__name__}: return tensors, or a tuple, dict or dataclass"
            )
        for tensor in tensors:
            if tensor.grad_fn is not None:
                tensor.register_hook(self._begin_backward)

    def _begin_backward(self, _: Tensor) -> None:
        at_end_of_pass(self._end_backward)

    def _end_backward(self) -> None:
        if self._has_new_gradients.is_set():  # not after `autograd.grad`, and once for several outputs
            self._has_new_gradients.clear()
            self._average()


def prepare_shard(job: Job, accelerator: Any, loader: Any, seed: int) -> Any:
    """Return this process's share of an unprepared loader, as `accelerator.prepare` would. Raises as `shard_loader`."""
    check_shared_data(accelerator)
    prepared = sys.modules["accelerate"].data_loader.prepare_data_loader(
        shard_loader(job, loader, seed),
        accelerator.device,
        num_processes=1,  # so that it is not sharded again
        process_index=0,
        put_on_device=accelerator.device_placement,
        dispatch_batches=False,
        non_blocking=accelerator.non_blocking,
        use_stateful_dataloader=accelerator.use_stateful_dataloader,
    )
    internals.prepared(accelerator).loaders.append(prepared)
    return prepared
