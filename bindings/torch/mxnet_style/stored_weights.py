"""Exchanges a Trainer's gradients for new weights if the optimizer runs in the store, and keeps the user's edits."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.communication.store import BindingKeys
from kvstore.bindings.torch.edits import EditDetector, FrozenEdits
from kvstore.bindings.torch.edits.propagation import WINDOW, without_buffers
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.piggyback import Piggyback
from torch import Tensor


class StoredWeights:
    """Exchanges a model's gradients for the weights that the store's optimizer has updated.

    A pull would overwrite weights that the user has edited, so rank 0 first writes its edits to the store.
    """

    def __init__(self, keys: BindingKeys, parameters: Parameters, detect_edits: bool) -> None:
        """Take the current weights as known, and set up the detection of edits.

        In a synchronous job of several workers, this also defines the key of one flag in the store, along with which
        the model's statistics are sent.
        """
        store = keys.store
        self._keys = keys
        self._parameters = parameters
        self._edits = EditDetector(parameters, resumed=bool(store.joined_at), enabled=detect_edits)
        self._flags: Piggyback | None = None
        """One flag that reports an edit of tensors that no pull overwrites: frozen ones, and rows of sparse ones."""
        if store.num_slots > 1 and not store.type.endswith("_async"):
            self._flags = keys.define_flags(1)
        self._frozen_edits = FrozenEdits(parameters.frozen, detect_edits and self._flags is not None, parameters)
        self._versions = parameters.versions()
        self._steps = 0
        self._stale: set[str] = set()
        """The sparse parameters that may differ from the store's in rows that no round has touched since."""
        if store.replaces:  # Rounds complete between a replacement's download of the model and its first push.
            self._stale.update(parameters.sparse)

    def accept(self, names: Iterable[str]) -> None:
        """Record that these parameters have the store's values, so that they do not count as edited."""
        self._edits.accept(names)
        self._versions |= {name: version for name, version in self._parameters.versions().items() if name in names}

    def pull(self) -> None:
        """Copy the store's weights into the model's trained parameters, and take them as known.

        A resumed job then also stops undoing early edits.
        """
        tensors = self._parameters.tensors
        self._keys.store.pull([self._keys.prefix + name for name in tensors], [t.detach() for t in tensors.values()])
        self._edits.trust_next_edit()
        self.accept(tensors)

    def exchange(self, gradients: Mapping[str, Tensor]) -> None:
        """Write rank 0's edited weights to the store, then push the gradients and pull the new weights in place.

        Edits of frozen and sparse parameters are copied from rank 0 to all ranks.
        """
        store = self._keys.store
        tensors = self._parameters.tensors

        # Find the trained parameters that were edited since the last exchange.
        updated = set(self._edits.detect(tensors))
        versions = self._parameters.versions()
        edited = {name: tensors[name] for name in versions if name in updated or versions[name] != self._versions[name]}

        # Report the edits that no pull would overwrite, so that the ranks can reconcile them.
        tables = self._parameters.sparse
        frozen_edits = self._frozen_edits.changed(self._parameters.frozen) if self._steps % WINDOW == 0 else ()
        if self._flags is not None:
            self._flags.own[0] = bool(frozen_edits or updated & tables)

        # The first current worker writes its edits to the store, so that the pull does not undo them.
        self._stale |= tables & edited.keys()
        if edited and store.rank == store.workers[0]:
            self._keys.set_value(edited)

        try:
            if not tables.isdisjoint(gradients):
                self._exchange_rows(gradients)
            elif gradients or self._flags is not None:
                self._keys.exchange(gradients, tensors, self._flags)
            if self._flags is not None and self._flags.result[0]:
                self._reconcile_unpulled()
        finally:
            self.accept(tensors)

        self._steps += 1

    def _reconcile_unpulled(self) -> None:
        """Give all ranks rank 0's frozen and sparse parameters."""
        frozen = without_buffers(self._parameters.frozen)
        tables = {name: tensor for name, tensor in self._parameters.tensors.items() if name in self._parameters.sparse}
        equalize_workers(self._keys.store, tables | frozen, "edited weights", unknown_to_joiners=frozen)
        self._frozen_edits.accept(frozen)

    def _exchange_rows(self, gradients: Mapping[str, Tensor]) -> None:
        """Exchange gradients of which some are sparse, and write the new weights, or only their updated rows.

        A sparse parameter is pulled whole if it is stale, or if the store is asynchronous, since such a round lacks the
        other workers' rows.
        """
        store = self._keys.store
        tables = self._parameters.sparse.intersection(gradients)
        whole = tables if store.type.endswith("_async") else tables & self._stale

        # The tables are stale until their rows are written, because the round may complete even if this call fails.
        self._stale |= tables

        for name, value in self._keys.exchange_rows(gradients, tables, self._flags).items():
            weight = self._parameters.tensors[name].detach()
            if name in whole:
                store.pull(self._keys.prefix + name, weight)
            elif name in tables:
                weight.index_copy_(0, value.indices.to(weight.device), value.values.to(weight.device))
            else:
                weight.copy_(value)
        self._stale -= tables
