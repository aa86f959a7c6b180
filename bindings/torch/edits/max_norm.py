"""Finds embeddings with `max_norm`, which renormalize their table in each forward pass. That is not a user's edit."""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.compat import discovery
from torch import Tensor, nn


def renormalized_tables(tensors: Mapping[str, Tensor], module: nn.Module | None) -> list[str]:
    """Return the names of the tensors that are the weights of embeddings with `max_norm`.

    `module` is None if the binding was given bare parameters. The embeddings are then searched for in the whole
    process.
    """
    matrices = {name: tensor for name, tensor in tensors.items() if tensor.dim() == 2}
    if not matrices:
        return []
    if module is None:
        return discovery.find_renormalized_tables(matrices)

    table_ids = set()
    for layer in module.modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm:
            table_ids.add(id(layer.weight))
    return [name for name, tensor in matrices.items() if id(tensor) in table_ids]
