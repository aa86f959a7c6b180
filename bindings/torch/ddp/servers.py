"""`comm_hook`: a hook for DistributedDataParallel that averages gradients on the servers of a store."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from kvstore.bindings.torch.communication.store import (
    BindingKeys,
    Compression,
    Store,
    check_settings,
    open_store,
    propagating,
)
from kvstore.bindings.torch.ddp.buckets import Hook, ParameterNames, Patterns, hook_factory
from kvstore.bindings.torch.ddp.optimizer_steps import OptimizerWatcher
from kvstore.bindings.torch.internals import at_end_of_pass, is_computing_gradients
from kvstore.bindings.torch.model.parameters import refused
from kvstore.bindings.torch.sparse.gradients import coalesced
from kvstore.runtime.handle import Handle
from torch import Tensor, nn
from torch.futures import Future


@hook_factory
def comm_hook(
    kvstore: Store,
    compression_params: Compression | None = None,
    *,
    model: nn.Module | None = None,
    exempt: Patterns = (),
) -> Hook:
    """Return a DDP communication hook that averages the gradients on a store's servers, optionally compressed.

    Every worker calls this function, once for each model. DDP's process group and the store must have the same workers;
    the group sends only buffers and initial weights.

    Workers of one machine sum their dense gradients first. Residuals are kept per parameter, so DDP may rebuild its
    buckets. NaN and infinity reach all ranks, as in plain DDP. `backward` raises later errors of the store as a
    RuntimeError with the store's message.

    Args:
        kvstore: A synchronous store, or the name of one, such as "dist_sync".
        compression_params: The codec for the gradients: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto"}`. `gradkv codecs` lists the codecs. Default: None, which sets no codec.
        model: The module that is trained, or its DDP wrapper. It gives the parameters their names, which `exempt`
            needs. Default: None, which numbers them.
        exempt: One shell pattern or several, such as `"lm_head.*"`. Parameters whose names match are sent uncompressed.
            Default: ().

    Returns:
        The hook, for `register_comm_hook`.

    Raises:
        ParameterError: A parameter of the codec is invalid, `exempt` is given without a codec, or a pattern matches no
            parameter.
        UnknownNameError: The codec is not registered.
        ConfigError: The store is asynchronous.
        MismatchError: The workers differ in these arguments.

    Example:
        # torchrun --standalone --nproc-per-node 2 example.py
        import torch
        from kvstore.bindings.torch import comm_hook

        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
        model.register_comm_hook(None, comm_hook("dist_sync", {"type": "2bit", "threshold": 0.1}))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

        for step in range(10):
            model(torch.randn(32, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        torch.distributed.destroy_process_group()
    """
    names = ParameterNames(model, exempt)
    if names.exempt and compression_params is None:
        raise refused("compression_params", None, "a codec such as {'type': 'auto'}, since `exempt` is given")

    store = open_store(kvstore, for_sums=True)
    check_settings(store, "comm_hook", compression_params, exempt=sorted(names.exempt))

    # `keys[True]` holds the exempt parameters, and `keys[False]` the compressed ones.
    keys = {True: BindingKeys(store, hierarchical=True)} if names.exempt else {}
    keys[False] = BindingKeys(store, propagating(compression_params), hierarchical=True)
    keys[False].discards.sees_all_steps = False
    optimizers = OptimizerWatcher(compression_params, keys[False].discards)
    defined_names: set[str] = set()
    buckets = _PendingBuckets()

    def hook(state: Any, bucket: Any) -> Any:
        """Start exchanging a DDP bucket through the store, and return a future of its mean.

        A sparse bucket is exchanged by rows, and a dense one in place. The sums are divided by the number of workers,
        unless the store averages. For the last bucket, the call waits for all pending ones.
        """
        buffer = bucket.buffer()
        divisor = keys[False].divisor(buffer)
        if buffer.is_sparse:
            handles = [exchange_rows(bucket)]
            mean = partial(_mean_of_rows, handles[0], buffer, divisor)
        else:
            handles = exchange(bucket)
            mean = partial(buffer.div_, divisor)

        # Push any sums within the machine that have completed since the previous bucket.
        keys[False].advance()
        return buckets.future(handles, mean, buffer.device, bucket.is_last())

    def exchange_rows(bucket: Any) -> Handle:
        """Start summing the sparse gradient of `bucket`, and return the handle. Its key is created on first use."""
        name = names.name(*bucket.parameters())
        gradient = bucket.buffer()
        if name not in defined_names:
            keys[False].define_rows({name: gradient})
            defined_names.add(name)
        return keys[False].exchange_rows_async({name: gradient}, [name], priority=bucket.index())

    def exchange(bucket: Any) -> list[Handle]:
        """Start summing the dense gradients of `bucket` in place, and create the keys that do not exist yet.

        Returns up to two handles: one for the exempt gradients, and one for the others.
        """
        flat, gradients = names.read(bucket)
        parts = zip(gradients, flat.split([gradient.n for gradient in gradients]), strict=True)
        views = {gradient: part.view(gradient.shape) for gradient, part in parts}

        compressed = zip(gradients, bucket.parameters(), strict=True)
        optimizers.after_backward({gradient.name: tensor for gradient, tensor in compressed if not gradient.exempt})

        handles = []
        for is_exempt, binding in keys.items():
            selected = {gradient.name: view for gradient, view in views.items() if gradient.exempt == is_exempt}

            # Broadcasting zeros creates the keys of the gradients that are seen for the first time.
            if selected:
                undefined = {
                    name: torch.zeros_like(view) for name, view in selected.items() if name not in defined_names
                }
                binding.broadcast(undefined)
                defined_names.update(undefined)
                # Later buckets are those of the front layers, which the next forward pass needs first.
                handles.append(binding.exchange_async(selected, priority=bucket.index()))
        return handles

    # DDP compares the annotations with its own types, and fails if they are strings.
    hook.__annotations__ = {}
    return hook


def _mean_of_rows(handle: Handle, gradient: Tensor, divisor: int) -> Tensor:
    """Return the summed rows of a completed `handle`, divided by `divisor`, as a sparse tensor like `gradient`."""
    (rows,) = handle.wait(0)
    return coalesced(rows.indices, rows.values / divisor, gradient)


class _PendingBuckets:
    """The DDP buckets that are in flight. It completes their futures in backward's thread and on its stream.

    That happens at the end of backward. The store's thread must not use a device, and the sums within a machine
    progress only in a thread that waits.
    """

    def __init__(self) -> None:
        self._pending: deque[tuple[list[Handle], Callable[[], Tensor], Any]] = deque()
        """For each bucket, oldest first: its handles, the function that returns its mean, and its future."""

    def future(self, handles: list[Handle], mean: Callable[[], Tensor], device: torch.device, last: bool) -> Any:
        """Queue a bucket, and return a future that gets the result of `mean()` once its `handles` are done.

        For the `last` bucket of a step, or if no node of a backward pass is running, this waits until all pending
        buckets are complete. Otherwise, it returns at once, and they are completed at the end of the pass at the
        latest.
        """
        written: Any = Future(devices=[device] if device.type == "cuda" else None)
        result = written.then(lambda done: done.value())  # DDP sees only errors that are raised in `then`.
        for handle in handles:
            handle.claim()
        self._pending.append((handles, mean, written))
        # Under `join` and in the first step of `static_graph`, DDP waits at once, and may call no bucket the last.
        if last or not is_computing_gradients():
            self._complete()
        else:
            # With `skip_all_reduce_unused_params` the last bucket may never come. This runs before DDP's own callback.
            at_end_of_pass(self._complete)
        return result

    def _complete(self) -> None:
        """Wait for each pending bucket in order, and set its future to the mean or to the error."""
        while self._pending:
            handles, mean, written = self._pending.popleft()
            for handle in handles:
                handle.join()  # The store's deadline ends this wait.

            try:
                for handle in handles:
                    handle.wait(0)
                written.set_result(mean())  # On CUDA, later users of the result wait for this stream.
            except Exception as error:
                written.set_exception(error)
