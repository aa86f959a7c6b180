"""Broadcasts the state of models and optimizers through the store, as Horovod does."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping

import torch
from kvstore.bindings.torch.checkpoint.serialize import deserialize_into, serialize
from kvstore.bindings.torch.communication.differing_tensors import equalize
from kvstore.bindings.torch.communication.store import Store, broadcast_tensors, open_store
from kvstore.bindings.torch.model.parameters import (
    Source,
    as_stored,
    check_materialized,
    named_tensors,
    refused,
)
from kvstore.errors import ArrayError, KeyNotInitializedError
from kvstore.shared_types import BROADCAST
from kvstore.store import KVStore


def broadcast_parameters(params: Source, root_rank: int = 0, kvstore: Store = "dist_sync") -> None:
    """Overwrite a model's tensors with rank 0's values, in place. Every rank must call it.

    Args:
        params: A module, its `state_dict()` or its `named_parameters()`. Tensors may have any dtype.
        root_rank: It must be 0, and exists for compatibility with Horovod. Default: 0.
        kvstore: A store, or the name of one. Default: "dist_sync".

    Raises:
        ParameterError: `root_rank` is not 0, or `params` contains an object that is not a tensor.
        ConfigError: The model is on the meta device.

    Example:
        # gradkv launch -n 2 -- python example.py
        import torch
        from kvstore.bindings.torch import broadcast_optimizer_state, broadcast_parameters

        model = torch.nn.Linear(8, 1)
        optimizer = torch.optim.AdamW(model.parameters())
        broadcast_parameters(model.state_dict())
        broadcast_optimizer_state(optimizer)
    """
    _check_root(root_rank)
    tensors = dict(named_tensors(params))

    # Single tensors on the meta device may be offloaded, and are left alone.
    if all(tensor.is_meta for tensor in tensors.values()):
        check_materialized(tensors)
    broadcast_tensors(open_store(kvstore), tensors)


def broadcast_optimizer_state(
    optimizer: torch.optim.Optimizer, root_rank: int = 0, kvstore: Store = "dist_sync"
) -> None:
    """Give every rank the state and the settings of rank 0's optimizer. Every rank must call it.

    The state is serialized and broadcast through the store. If rank 0 is gone, the first remaining rank sends its
    state. A worker that has joined the running job keeps its own.

    Use it, for example, after only rank 0 has read a checkpoint.

    Args:
        optimizer: A `DistributedOptimizer`, or an optimizer of `torch.optim`.
        root_rank: It must be 0, and exists for compatibility with Horovod. Default: 0.
        kvstore: A store, or the name of one. Default: "dist_sync".

    Raises:
        ParameterError: `root_rank` is not 0.
        CheckpointError: The optimizers differ, or their state cannot be serialized.
    """
    _check_root(root_rank)
    store = open_store(kvstore)

    # A `DistributedOptimizer` keeps its state in the optimizer that it wraps.
    inner = getattr(optimizer, "wrapped", optimizer)

    # The root is the first rank of the gather, which leaves out lost workers.
    is_root = store.rank == min(store.group.all_gather(None, "the optimizer's state"), default=None)
    data = store.group.broadcast_bytes(serialize(inner) if is_root else None, "the optimizer's state")
    if data is not None and not is_root:
        deserialize_into(inner, data, "the state that rank 0 sent")


def equalize_workers(
    store: KVStore,
    tensors: Mapping[str, torch.Tensor],
    topic: str,
    unknown_to_joiners: Collection[str] = (),
    stale: Collection[str] = (),
    any_precision: bool = False,
) -> list[str]:
    """Make `tensors` equal, in place, among the store's current workers, and return the names that differed.

    Only the tensors whose checksums differ are sent. Without tensors, or with a single worker, it returns [] at once.

    All these workers must call it at the same round.

    Args:
        store: The store whose workers take part.
        tensors: The tensors, by name.
        topic: Names the tensors in messages.
        unknown_to_joiners: The names of untrained tensors that have changed since the job began. In a job that workers
            may join, the servers get them even if all current workers have them.
        stale: The names for which this worker's values are used only if no other worker has good ones.
        any_precision: Whether floating-point dtypes may differ between the workers.
    """
    if not tensors or store.num_slots == 1:
        return []
    if not store.checkpoints.workers_replaceable:
        return equalize(store.group_at_round(), tensors, topic, stale=stale, any_precision=any_precision).differed

    differed, is_root = equalize(
        group=store.group_at_round(),
        tensors=tensors,
        topic=topic,
        always=unknown_to_joiners,
        stale=stale,
        any_precision=any_precision,
    )
    if is_root:
        # Later joiners pull the frozen parameters from the keys of the initial broadcast. There is none with
        # `sync_frozen=False`, or for a parameter that is new or has a new shape.
        for name in unknown_to_joiners:
            if isinstance(tensors[name], torch.nn.Parameter):
                with contextlib.suppress(KeyNotInitializedError, ArrayError):
                    store.set_value(BROADCAST + name, as_stored(tensors[name]))
    return differed


def _check_root(root_rank: int) -> None:
    """Raise `ParameterError` unless `root_rank` is 0."""
    if root_rank != 0:
        raise refused("root_rank", root_rank, "0, because stores broadcast only from rank 0")
