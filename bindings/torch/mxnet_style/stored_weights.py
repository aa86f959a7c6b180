"""Exchanges a Trainer's gradients for new weights if the optimizer runs in the store, and keeps the user's edits."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.communication.store import BindingKeys
from kvstore.bindings.torch.edits import Edits, FrozenEdits, norms
from kvstore.bindings.torch.edits.propagation import EDITED, WINDOW, without_buffers
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.piggyback import Piggyback
from torch import Tensor

log = logging.getLogger("kvstore")


class StoredWeights:
    """The next pull would overwrite edited weights, so rank 0 first sets them in the store."""

    def __init__(self, keys: BindingKeys, parameters: Parameters, detect_edits: bool) -> None:
        store = keys.store
        self._keys = keys
        self._parameters = parameters
        self._edits = Edits(parameters, resumed=bool(store.joined_at), enabled=detect_edits)
        self._flags: Piggyback | None = None
        """One flag, for an edit of tensors that no pull overwrites: frozen ones, and rows of sparse ones."""
        if detect_edits and store.num_workers > 1 and not store.type.endswith("_async"):
            self._flags = keys.define_flags(1)
        self._frozen_edits = FrozenEdits(parameters.frozen, self._flags is not None, parameters)
        self._versions = parameters.versions()
        self._steps = 0
        self._warned = False
        self._stale: set[str] = set()
        """Sparse parameters that may differ from the store's in rows that no round has touched since."""
        if store.replaces:  # rounds complete between its download of the model and its first push
            self._stale.update(parameters.sparse)

    def accept(self, names: Iterable[str]) -> None:
        """Note that these parameters have the store's values."""
        self._edits.accept(names)
        self._versions |= {name: version for name, version in self._parameters.versions().items() if name in names}

    def pull(self) -> None:
        """Give the model the store's weights."""
        tensors = self._parameters.tensors
        self._keys.store.pull([self._keys.prefix + name for name in tensors], [t.detach() for t in tensors.values()])
        self._edits.trust_next_edit()
        self.accept(tensors)

    def exchange(self, gradients: Mapping[str, Tensor]) -> None:
        """Give the store the weights that rank 0 edited, then push the gradients and pull the new weights."""
        store = self._keys.store
        tensors = self._parameters.tensors
        before = self._edits.fingerprints()
        updated = set(self._edits.detect(tensors))
        now = self._parameters.versions()
        edited = {name: tensors[name] for name in now if name in updated or now[name] != self._versions[name]}
        tables = self._parameters.sparse
        unpulled: list[str] = []
        if self._steps % WINDOW == 0:
            unpulled += self._frozen_edits.changed(self._parameters.frozen)
        unpulled += updated & tables
        if self._flags is not None:
            self._flags.own[0] = bool(unpulled)
        self._stale |= tables & edited.keys()
        if edited and store.rank == store.workers[0]:
            self._keys.set_value(edited)
        loaded = self._edits.fingerprints()
        try:
            if not tables.isdisjoint(gradients):
                self._exchange_rows(gradients)
            elif gradients or self._flags is not None:
                self._keys.exchange(gradients, tensors, self._flags)
            if self._flags is not None and self._flags.result[0]:
                self._reconcile_unpulled(unpulled)
        finally:
            self.accept(tensors)
        if not self._warned:
            self._warn_of_dropped([name for name in gradients if name in updated], before, loaded)
        self._steps += 1

    def _reconcile_unpulled(self, edited: list[str]) -> None:
        """Give all ranks rank 0's frozen and sparse parameters, since some rank has edited one."""
        parameters = self._parameters
        frozen = without_buffers(self._parameters.frozen)
        tables = {name: tensor for name, tensor in parameters.tensors.items() if name in parameters.sparse}
        if equalize_workers(self._keys.store, tables | frozen, "edited weights", unknown_to_joiners=frozen) and edited:
            log.warning(EDITED, self._keys.store.rank, edited[0], "all ranks continue with rank 0's weights")
        self._frozen_edits.accept(frozen)

    def _exchange_rows(self, gradients: Mapping[str, Tensor]) -> None:
        """Take the updated rows of sparse parameters. An asynchronous round lacks other workers' rows: pull all."""
        store = self._keys.store
        tables = self._parameters.sparse.intersection(gradients)
        if store.type.endswith("_async"):
            whole = tables
        else:
            whole = tables & self._stale
        self._stale |= tables  # until the rows are written: the round may complete although this call fails
        for name, value in self._keys.exchange_rows(gradients, tables, self._flags).items():
            weight = self._parameters.tensors[name].detach()
            if name in whole:
                store.pull(self._keys.prefix + name, weight)
            elif name in tables:
                weight.index_copy_(0, value.indices.to(weight.device), value.values.to(weight.device))
            else:
                weight.copy_(value)
        self._stale -= tables

    def _warn_of_dropped(self, names: list[str], before: Mapping[str, Tensor], loaded: Mapping[str, Tensor]) -> None:
        """Warn if a large edit was overwritten by the pull, which happens where rank 0 has not made the same."""
        if self._keys.store.rank == 0:
            return
        pulled = self._edits.fingerprints()
        for name in names:
            old = before[name].to(loaded[name])
            value, edit, lost = norms([old, loaded[name] - old, pulled[name] - loaded[name]])
            if edit > value / 10 and lost > edit * 0.9:
                self._warned = True
                log.warning(
                    "this rank modified %r, but rank 0's values take precedence: make the same change on all ranks",
                    name,
                )
                return
