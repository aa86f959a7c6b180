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
from kvstore.bindings.torch.ddp.buckets import Hook, Names, Patterns, hook_factory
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
    """Return a hook that averages each bucket over the workers of `kvstore`, optionally compressed::

        ddp = torch.nn.parallel.DistributedDataParallel(net)
        ddp.register_comm_hook(None, comm_hook(kv, {'type': '2bit', 'threshold': 0.1}))

    The process group of `ddp` and the store have the same workers; the group sends only buffers and initial weights.
    Workers of one machine sum their dense gradients first. Every worker calls this function, once for each model.
    Residuals are kept per parameter, so DDP may rebuild its buckets. NaN and infinity reach all
    ranks, as in plain DDP.

    Args:
        kvstore: a synchronous store or the name of one.
        compression_params: as for `KVStore.set_gradient_compression`.
        model, exempt: as for `codec_hook`.

    Raises:
        ConfigError: an asynchronous store, or a pattern that matches nothing. Else as
            `KVStore.set_gradient_compression`. Later errors are raised by `backward`, as a RuntimeError with the
            store's message.
        MismatchError: the workers differ in these arguments.
    """
    names = Names(model, exempt)
    if names.exempt and compression_params is None:
        raise refused("compression_params", None, "a codec such as {'type': 'auto'}, since `exempt` is given")
    store = open_store(kvstore, for_sums=True)
    check_settings(store, "comm_hook", compression_params, exempt=sorted(names.exempt))
    keys = {True: BindingKeys(store, hierarchical=True)} if names.exempt else {}  # by whether they are exempt
    keys[False] = BindingKeys(store, propagating(compression_params), hierarchical=True)
    in_store: set[str] = set()
    buckets = _Buckets()

    def hook(state: Any, bucket: Any) -> Any:
        divisor = 1 if store.average else store.num_workers
        buffer = bucket.buffer()
        if buffer.is_sparse:
            handles = [exchange_rows(bucket)]
            mean = partial(_mean_of_rows, handles[0], buffer, divisor)
        else:
            handles = exchange(bucket)
            mean = partial(buffer.div_, divisor)
        keys[False].advance()
        return buckets.future(handles, mean, buffer.device, bucket.is_last())

    def exchange_rows(bucket: Any) -> Handle:
        name = names.name(*bucket.parameters())
        gradient = bucket.buffer()
        if name not in in_store:
            keys[False].define_rows({name: gradient})
            in_store.add(name)
        return keys[False].exchange_rows_async({name: gradient}, [name], priority=bucket.index())

    def exchange(bucket: Any) -> list[Handle]:
        flat, gradients = names.read(bucket)
        parts = zip(gradients, flat.split([gradient.n for gradient in gradients]), strict=True)
        views = {gradient: part.view(gradient.shape) for gradient, part in parts}
        handles = []
        for is_exempt, binding in keys.items():
            chosen = {gradient.name: view for gradient, view in views.items() if gradient.exempt == is_exempt}
            if chosen:
                new = {name: torch.zeros_like(view) for name, view in chosen.items() if name not in in_store}
                binding.broadcast(new)
                in_store.update(new)
                # Later buckets are those of the front layers, which the next forward pass needs first.
                handles.append(binding.exchange_async(chosen, priority=bucket.index()))
        return handles

    hook.__annotations__ = {}  # DDP compares annotations with its own types, and fails where they are text
    return hook


def _mean_of_rows(handle: Handle, gradient: Tensor, divisor: int) -> Tensor:
    (rows,) = handle.wait(0)
    return coalesced(rows.indices, rows.values / divisor, gradient)


class _Buckets:
    """Completes the futures of buckets at the end of backward, in its thread and on its stream.

    The store's thread must not use a device, and the sums within a machine progress only in a thread that waits.
    """

    def __init__(self) -> None:
        self._pending: deque[tuple[list[Handle], Callable[[], Tensor], Any]] = deque()

    def future(self, handles: list[Handle], mean: Callable[[], Tensor], device: torch.device, last: bool) -> Any:
        """Return a future of a bucket's mean. For the `last` bucket of a step, wait until all are complete."""
        written: Any = Future(devices=[device] if device.type == "cuda" else None)
        result = written.then(lambda done: done.value())  # DDP sees only errors that are raised in `then`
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
        while self._pending:
            handles, mean, written = self._pending.popleft()
            for handle in handles:
                handle.join()  # the store's deadline ends this wait
            try:
                for handle in handles:
                    handle.wait(0)
                written.set_result(mean())  # on CUDA, later users of the result wait for this stream
            except Exception as error:
                written.set_exception(error)
