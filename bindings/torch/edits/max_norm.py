"""Finds embeddings with `max_norm`, which renormalize their table in each forward pass. That is not a user's edit."""

from __future__ import annotations

from collections.abc import Hashable, Mapping

from kvstore.bindings.torch.internals import before_renormalizing
from kvstore.errors import ConfigError
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

_RENORMALIZED: set[Hashable] = set()
"""The `_identity` of each table that PyTorch has renormalized since `record_renormalizations`."""


def record_renormalizations() -> None:
    """Record from now on which tables PyTorch renormalizes, for a binding that was given bare parameters."""
    before_renormalizing(_record)


def renormalized_tables(tensors: Mapping[str, Tensor], module: nn.Module | None) -> list[str]:
    """Return the names of the tensors that are the weights of embeddings with `max_norm`.

    `module` is None if the binding was given bare parameters. The recorded tables then take the place of its layers.
    """
    matrices = {name: tensor for name, tensor in tensors.items() if tensor.dim() == 2}
    if not matrices:
        return []
    if module is None:
        return [name for name, matrix in matrices.items() if _was_renormalized(name, matrix)]

    table_ids = set()
    for layer in module.modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm:
            table_ids.add(id(layer.weight))
    return [name for name, tensor in matrices.items() if id(tensor) in table_ids]


def _was_renormalized(name: str, matrix: Tensor) -> bool:
    """Return whether a changed matrix is a recorded table. Raise ConfigError if only its shape is that of one."""
    if _identity(matrix) in _RENORMALIZED:
        return True
    if tuple(matrix.shape) in _RENORMALIZED:
        raise ConfigError(
            f"{name!r} has changed outside of the optimizer, and has the shape of a compiled embedding with max_norm. "
            "To tell its renormalization from an edit, gradkv needs the module: pass the model in place of its "
            "parameters",
            key=name,
        )
    return False


def _record(table: Tensor) -> None:
    _RENORMALIZED.add(_identity(table))


def _identity(table: Tensor) -> Hashable:
    """Return the table's place in memory, which it does not keep allocated.

    A tensor without memory of its own, such as the stand-in that `torch.compile` traces, is known only by its shape.
    """
    if type(table) not in (Tensor, nn.Parameter) or table.is_sparse:
        return tuple(map(int, table.shape))
    return StorageWeakRef(table.untyped_storage()), table.storage_offset()
