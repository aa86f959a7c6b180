"""A row-sparse key with its own optimizer, and the gradients that this worker has for its next round."""

from __future__ import annotations

from typing import cast
from weakref import WeakKeyDictionary

import torch
from kvstore.bindings.torch.model.parameters import refused
from kvstore.optimizer.spec import OptimizerSpec
from kvstore.store import KVStore
from kvstore.values.rows import RowSparse
from kvstore.values.seeded import SeededTable
from torch import Tensor

_NAMES: WeakKeyDictionary[KVStore, set[str]] = WeakKeyDictionary()
"""The names of the tables in each store."""


class ServerTable:
    """One embedding table in a store, and this worker's gradients for its next round.

    All ranks must create their tables in the same order, and `push` equally often.
    """

    def __init__(self, store: KVStore, name: str | None, initial: SeededTable, optimizer: OptimizerSpec) -> None:
        """Create the table's key and set its optimizer. Tables without a name are numbered.

        Raises ParameterError if the name is taken.
        """
        names = _NAMES.setdefault(store, set())
        name = str(len(names)) if name is None else name
        if not isinstance(name, str) or name in names:
            raise refused("name", repr(name), "a string that no other table in this store has")

        self.store = store
        self.key = f"table/{name}"
        self._shape = initial.shape
        self._dtype = getattr(torch, initial.template.dtype.name)
        self._gradients: list[tuple[Tensor, Tensor]] = []

        store.mark_averaged(self.key)  # The servers then compensate for the share of lost workers.
        store.init(self.key, initial)
        names.add(name)
        store.set_optimizer(optimizer, keys=[self.key])

    def pull(self, ids: Tensor) -> Tensor:
        """Pull from the store the values of the rows with these ascending unique ids, and return them.

        This waits for the last round that this worker has pushed, and the rows are as of that round.
        """
        return cast(Tensor, self.store.row_sparse_pull(self.key, row_ids=ids).values)

    def set_learning_rate(self, learning_rate: float) -> None:
        """Wait for the last round to complete, and then set the table's learning rate.

        Servers use a new rate at once, and other workers may still be pushing that round.
        """
        # A pull waits for the round that this worker last pushed, even if it asks for no rows.
        self.pull(torch.empty(0, dtype=torch.int64))
        self.store.set_learning_rate(learning_rate, keys=[self.key])

    def add(self, ids: Tensor, gradient: Tensor) -> None:
        """Keep the gradient of the rows `ids` for the next `push`. Both tensors must be on the host."""
        self._gradients.append((ids, gradient))

    @property
    def passes(self) -> int:
        """The number of gradients that have been added since the last `push` or `discard`."""
        return len(self._gradients)

    def discard(self) -> None:
        """Drop the gradients that are kept for the next `push`."""
        self._gradients = []

    def scale(self, factor: float) -> None:
        """Multiply the gradients that are kept for the next `push` by `factor`."""
        self._gradients = [(ids, gradient * factor) for ids, gradient in self._gradients]

    def push(self) -> None:
        """Push the kept gradients, scaled so that the servers get the workers' mean, and then drop them.

        Without gradients, this takes part in the round with no rows. It does not wait for other workers.
        """
        # Unless the store averages, the servers only sum the pushes.
        if not self.store.average:
            self.scale(1 / self.store.num_slots)
        parts = self._gradients or [(torch.empty(0, dtype=torch.int64), torch.empty(0, self._shape[1]))]
        ids, gradients = zip(*parts, strict=True)
        self.discard()
        self.store.push(self.key, RowSparse(torch.cat(ids), torch.cat(gradients).to(self._dtype), self._shape))
