"""Broadcasts the state of models and optimizers through the store, as Horovod does."""

from __future__ import annotations

from typing import Any

import numpy as np

import torch
from kvstore.bindings.torch.checkpoint.serialize import deserialize_into, serialize
from kvstore.bindings.torch.parameters import (
    Source,
    named_tensors,
    refused,
)
from kvstore.bindings.torch.store import Store, broadcast_tensors, open_store
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray


def broadcast_parameters(params: Source, root_rank: int = 0, kvstore: Store = "dist_sync") -> None:
    """Broadcast rank 0's values in place: `broadcast_parameters(net.state_dict())`. Every rank must call it.

    Args:
        params: a module, its `state_dict()` or its `named_parameters()`. Tensors may have any dtype.
        root_rank: must be 0; it exists for compatibility with Horovod.

    Raises:
        ParameterError: `root_rank` is not 0, or `params` contains an object that is not a tensor.
    """
    _check_root(root_rank)
    broadcast_tensors(open_store(kvstore), dict(named_tensors(params)))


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
    data = broadcast_bytes(store, serialize(local) if store.rank == 0 else None)
    if store.rank != 0:
        deserialize_into(local, data, "the state that rank 0 sent")


def broadcast_bytes(store: KVStore, data: NDArray | None) -> Any:
    """Return rank 0's bytes on all ranks; None if it has none. A rank that passes the same bytes downloads nothing."""
    size = torch.tensor(0 if data is None else len(data))
    broadcast_tensors(store, {"optimizer.size": size})
    state = torch.from_numpy(np.zeros(int(size), np.uint8) if data is None or len(data) != size else data)
    broadcast_tensors(store, {"optimizer.state": state})
    broadcast_tensors(store, {"optimizer.state": state[:0]})  # an empty value frees the store's copy
    return state.numpy() if size else None


def _check_root(root_rank: int) -> None:
    if root_rank != 0:
        raise refused("root_rank", root_rank, "0, because stores broadcast only from rank 0")
