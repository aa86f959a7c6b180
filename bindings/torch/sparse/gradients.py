"""Decides which parameters have row-sparse gradients, and converts exchanged rows back to gradients."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.errors import nearest_first
from kvstore.torch_internals import indices_and_values
from kvstore.values.rows import RowSparse
from torch import Tensor, nn

type SparseParameters = Iterable[Tensor | str] | Tensor | str | None
"""Parameters whose gradients are sparse, or their names."""


class SparseGradients:
    """Decides which of one binding's parameters have their gradients exchanged as rows.

    A parameter counts if the script has declared it, or if it is the weight of an `nn.Embedding` or `nn.EmbeddingBag`
    with `sparse=True`.

    The choice is fixed when a parameter's key is created, before any backward pass.
    """

    def __init__(self, model: object, named: Iterable[tuple[str, Tensor]], declared: SparseParameters) -> None:
        """Record the parameters that are `declared` sparse. A module's embeddings with `sparse=True` need not be.

        Raises:
            ParameterError: `declared` has an item that is not in `named`.
        """
        self._model = model if isinstance(model, nn.Module) else None

        # Tensors are matched by identity, so every name of a shared parameter counts as declared.
        named = [*named, *(() if self._model is None else self._model.named_parameters(remove_duplicate=False))]
        declared_ids = {id(tensor) for tensor in _resolved(declared, dict(named))}
        self._declared = {name for name, tensor in named if id(tensor) in declared_ids}
        self._were_dense: set[str] = set()

    def define(self, parameters: Parameters, names: Iterable[str]) -> None:
        """Sort these names, whose keys are about to be created, into `parameters.sparse` and `parameters.tied`.

        A sparse embedding's weight that another layer shares is tied. Dense parameters are in neither set.
        """
        # Collect the ids of the sparse embeddings' weights, and of all other layers' parameters.
        in_sparse_layers = set[int]()
        in_other_layers = set[int]()
        for layer in () if self._model is None else self._model.modules():
            sparse = isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.sparse
            for name, tensor in layer.named_parameters(recurse=False):
                (in_sparse_layers if sparse and name == "weight" else in_other_layers).add(id(tensor))

        # A name may be defined again, so its earlier choice is forgotten first.
        for name in names:
            parameters.sparse.discard(name)
            parameters.tied.discard(name)
            identity = id(parameters.tensors[name])
            if name in self._declared or identity in in_sparse_layers:
                tied = identity in in_sparse_layers and identity in in_other_layers
                (parameters.tied if tied else parameters.sparse).add(name)

    def summed(self, name: str, sent: Tensor, rows: RowSparse) -> Tensor:
        """Convert the `rows` summed over all workers to a gradient like `sent`, this worker's own.

        The result is sparse, unless this parameter has ever had a dense gradient.
        """
        if not sent.is_sparse:
            self._were_dense.add(name)

        gradient = coalesced(rows.indices, rows.values, sent)
        return gradient.to_dense() if name in self._were_dense else gradient


def coalesced(ids: Tensor, values: Tensor, like: Tensor) -> Tensor:
    """Return a COO tensor with the shape and device of `like`, from ascending unique row ids and their values.

    It is marked as coalesced, without checking or sorting the ids.
    """
    ids, values = ids.to(like.device)[None], values.to(like.device).reshape(len(ids), *like.shape[1:])
    return torch.sparse_coo_tensor(ids, values, like.shape, is_coalesced=True, check_invariants=False)


def scale(gradient: Tensor, factor: float) -> None:
    """Multiply a dense or sparse gradient in place. Calling `mul_` on a COO tensor would mark it as uncoalesced."""
    if gradient.is_sparse:
        _, gradient = indices_and_values(gradient)
    gradient.mul_(factor)


def _resolved(declared: SparseParameters, named: dict[str, Tensor]) -> list[Tensor]:
    """Return the tensors that `declared` is or names. Raise ParameterError for an item that is not in `named`."""
    allowed = "parameters of the model, or their names"
    if declared is None:
        return []

    tensors = []

    # `declared` is a collection or a single item. Strings and tensors are iterable, but are single items.
    for item in declared if isinstance(declared, Iterable) and not isinstance(declared, str | Tensor) else [declared]:
        if isinstance(item, str):
            if item not in named:
                suggestions = ", ".join(map(repr, nearest_first(item, list(named))[:3]))
                raise refused("sparse_parameters", repr(item), f"{allowed}, such as {suggestions}")
            tensors.append(named[item])
        elif not isinstance(item, Tensor):
            raise refused("sparse_parameters", type(item).__name__, f"{allowed}, such as [embedding.weight]")
        elif not any(item is tensor for tensor in named.values()):
            raise refused("sparse_parameters", f"an unknown tensor of shape {tuple(item.shape)}", allowed)
        else:
            tensors.append(item)
    return tensors
