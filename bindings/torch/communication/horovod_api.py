"""Broadcasts the state of models and optimizers through the store, as Horovod does."""

from __future__ import annotations

import contextlib
import logging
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

log = logging.getLogger("kvstore")


def broadcast_parameters(params: Source, root_rank: int = 0, kvstore: Store = "dist_sync") -> None:
    """Broadcast rank 0's values in place: `broadcast_parameters(net.state_dict())`. Every rank must call it.

    Args:
        params: a module, its `state_dict()` or its `named_parameters()`. Tensors may have any dtype.
        root_rank: must be 0; it exists for compatibility with Horovod.

    Raises:
        ParameterError: `root_rank` is not 0, or `params` contains an object that is not a tensor.
        ConfigError: the model is on the meta device.
    """
    _check_root(root_rank)
    tensors = dict(named_tensors(params))
    if all(tensor.is_meta for tensor in tensors.values()):  # single ones may be offloaded, and are left alone
        check_materialized(tensors)
    broadcast_tensors(open_store(kvstore), tensors)


def broadcast_optimizer_state(
    optimizer: torch.optim.Optimizer, root_rank: int = 0, kvstore: Store = "dist_sync"
) -> None:
    """Broadcast the state and settings of rank 0's optimizer. Every rank must call it.

    Use it, for example, after only rank 0 has read a checkpoint.

    Args:
        optimizer: a `DistributedOptimizer` or a torch.optim optimizer.
        root_rank: must be 0; it exists for compatibility with Horovod.

    Raises:
        ParameterError: `root_rank` is not 0.
        CheckpointError: the optimizers differ, or their state cannot be serialized.
    """
    _check_root(root_rank)
    store = open_store(kvstore)
    local = getattr(optimizer, "wrapped", optimizer)
    own = serialize(local) if store.rank == 0 else None
    data = store.group.broadcast_bytes(own, "the optimizer's state")
    if data is None:
        log.warning("rank %d keeps its own optimizer state: rank 0 is gone, or has sent its state earlier", store.rank)
    elif store.rank != 0:
        deserialize_into(local, data, "the state that rank 0 sent")


def equalize_workers(
    store: KVStore,
    tensors: Mapping[str, torch.Tensor],
    topic: str,
    unknown_to_joiners: Collection[str] = (),
    stale: Collection[str] = (),
    any_precision: bool = False,
) -> list[str]:
    """`equalize` among the store's current workers, which are at the same round. Return the names that differed.

    Args:
        unknown_to_joiners: untrained tensors that have changed since the job began. In a job that workers may join,
            the servers get them even if all current workers have them.
        stale, any_precision: as for `equalize`.
    """
    if not tensors or store.num_workers == 1:
        return []
    if not store.checkpoints.workers_replaceable:
        return equalize(store.group_at_round(), tensors, topic, stale=stale, any_precision=any_precision).differed
    differed, is_root = equalize(store.group_at_round(), tensors, topic, unknown_to_joiners, stale, any_precision)
    if is_root:
        # Later joiners pull the frozen parameters from the keys of the initial broadcast. There is none with
        # `sync_frozen=False`, or for a parameter that is new or has a new shape.
        for name in unknown_to_joiners:
            if isinstance(tensors[name], torch.nn.Parameter):
                with contextlib.suppress(KeyNotInitializedError, ArrayError):
                    store.set_value(BROADCAST + name, as_stored(tensors[name]))
    return differed


def _check_root(root_rank: int) -> None:
    if root_rank != 0:
        raise refused("root_rank", root_rank, "0, because stores broadcast only from rank 0")
