"""Keeps the ranks' copies of a model identical when the user edits it, as by `load_state_dict` or reinitializing."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterable, Mapping

from kvstore.bindings.torch.edits import Edits, FrozenEdits, norms
from kvstore.bindings.torch.parameters import Parameters, as_stored, has_elements
from kvstore.bindings.torch.store import BindingKeys, broadcast_tensors
from kvstore.checkpoint.format import Checkpoint
from kvstore.distributed.store import DistStore
from kvstore.errors import ConfigError, MismatchError, OperationTimeoutError, PeerLeftError
from kvstore.store import KVStore
from kvstore.values.arrays import host_view
from kvstore.values.dtypes import as_bytes_view
from torch import Tensor

log = logging.getLogger("kvstore")

WINDOW = 100
"""Steps between two checks of the frozen parameters, and over which `Edits` measures how far training moves."""


class Replicas:
    """For bindings whose optimizer runs on every worker, where nothing else would bring edited weights together."""

    def __init__(self, store: KVStore, parameters: Parameters, frozen: Mapping[str, Tensor]) -> None:
        """`frozen`: the model's other tensors. The mapping is read again at each check."""
        self._store, self._parameters, self._frozen = store, parameters, frozen
        self._steps = 0
        self._edits: Edits | None = None
        if store.num_workers > 1 or store.joined_at:
            self._edits = Edits(parameters, resumed=bool(store.joined_at))
            self._edits.watch_optimizers()
            self._frozen_edits = FrozenEdits(frozen)

    def accept(self, names: Iterable[str]) -> None:
        """Note that all ranks have just been given the same values of these parameters."""
        if self._edits is not None:
            self._edits.accept(names)

    def loaded(self, checkpoint: Checkpoint) -> None:
        """Note that the store's `load` has restored the weights on purpose."""
        if self._edits is not None and checkpoint.registered:
            self._edits.trust_next_edit()
            self._edits.accept(self._parameters.tensors)

    def check(self) -> None:
        """Call it within the optimizer's step, once gradients are exchanged. Raises as `reconcile`."""
        if self._edits is None:
            return
        updated = {name: self._parameters.tensors[name] for name in self._edits.take()}
        if updated or self._steps % WINDOW == 0:
            frozen = self._frozen_edits.changed(self._frozen)
            reconcile(self._store, updated | frozen)
            self._frozen_edits.accept(frozen)
            self._edits.accept(updated)
        self._steps += 1
        if self._steps % WINDOW == 0:
            self._edits.end_window()


class StoredWeights:
    """For a Trainer whose optimizer runs in the store, where the next pull would overwrite edited weights."""

    def __init__(self, keys: BindingKeys, parameters: Parameters) -> None:
        self._keys, self._parameters = keys, parameters
        self._edits = Edits(parameters, resumed=bool(keys.store.joined_at))
        self._frozen_edits = FrozenEdits(parameters.frozen)
        self._versions = parameters.versions()
        self._steps = 0
        self._warned = False
        self._stale = set(parameters.sparse if keys.store.replaces else ())
        """Sparse parameters that may differ from the store's in rows that no round has touched since."""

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
        store, tensors = self._keys.store, self._parameters.tensors
        before = self._edits.fingerprints()
        updated = set(self._edits.detect(tensors))
        now = self._parameters.versions()
        edited = {name: tensors[name] for name in now if name in updated or now[name] != self._versions[name]}
        tables = self._parameters.sparse
        if not store.type.endswith("_async"):  # other ranks pull only touched rows, and would miss rank 0's edit
            reconcile(store, {name: tensor for name, tensor in edited.items() if name in updated and name in tables})
        self._stale |= tables & edited.keys()
        if edited and store.rank == store.workers[0]:
            self._keys.set_value(edited)
        loaded = self._edits.fingerprints()
        try:
            if not tables.isdisjoint(gradients):
                self._exchange_rows(gradients)
            elif gradients:
                self._keys.exchange(gradients, tensors)
        finally:
            self.accept(tensors)
        if not self._warned:
            self._warn_of_dropped([name for name in gradients if name in updated], before, loaded)
        if self._steps % WINDOW == 0 and not store.type.endswith("_async"):
            frozen = self._frozen_edits.changed(self._parameters.frozen)
            reconcile(store, frozen)
            self._frozen_edits.accept(frozen)
        self._steps += 1

    def _exchange_rows(self, gradients: Mapping[str, Tensor]) -> None:
        """Take the updated rows of sparse parameters. An asynchronous round lacks other workers' rows: pull all."""
        store, tables = self._keys.store, self._parameters.sparse.intersection(gradients)
        whole = tables if store.type.endswith("_async") else tables & self._stale
        self._stale |= tables  # until the rows are written: the round may complete although this call fails
        for name, value in zip(gradients, self._keys.exchange_rows_async(gradients, tables).wait(), strict=True):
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
        pulled = self._edits.fingerprints()
        for name in names if self._keys.store.rank else ():
            old = before[name].to(loaded[name])
            value, edit, lost = norms([old, loaded[name] - old, pulled[name] - loaded[name]])
            if edit > value / 10 and lost > edit * 0.9:
                self._warned = True
                log.warning(
                    "this rank modified %r, but rank 0's values take precedence: make the same change on all ranks",
                    name,
                )
                return


def reconcile(store: KVStore, tensors: Mapping[str, Tensor]) -> None:
    """Give all ranks rank 0's values of tensors that all of them edited. Nothing is sent if they are equal already.

    Raises:
        ConfigError: another rank has not edited them; this takes `KVSTORE_TIMEOUT` to find out.
    """
    if not tensors or not isinstance(store, DistStore) or store.replaces:
        return
    digest, first = hashlib.sha256(), next(iter(tensors))
    for name, tensor in tensors.items():
        digest.update(name.encode())
        if has_elements(tensor):
            digest.update(as_bytes_view(host_view(as_stored(tensor), name).reshape(-1)))
    try:
        try:
            store.agree("edited weights", digest.hexdigest())
        except MismatchError:
            broadcast_tensors(store, tensors)
            if store.rank == 0:
                log.warning(
                    "the ranks set %r, or other modified tensors, to different values: all ranks use rank 0's", first
                )
    except (MismatchError, OperationTimeoutError, PeerLeftError) as error:
        raise ConfigError(
            f"rank {store.rank} changed {first!r} outside of the optimizer, but not all ranks did: make the change on "
            f"every rank, or call broadcast_parameters(model) on every rank right after it ({error})",
            key=first, rank=store.rank,
        ) from error  # fmt: skip
