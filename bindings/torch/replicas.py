"""Keeps the ranks' copies of a model identical when the user edits it, as by `load_state_dict` or reinitializing."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from kvstore.bindings.torch.broadcast import equalize_workers
from kvstore.bindings.torch.checkpoint.serialize import deserialize_into, serialize
from kvstore.bindings.torch.edits import Edits, FrozenEdits, norms
from kvstore.bindings.torch.parameters import Parameters
from kvstore.bindings.torch.store import FLAGS, BindingKeys
from kvstore.checkpoint.format import Checkpoint
from kvstore.store import KVStore
from torch import Tensor, nn

log = logging.getLogger("kvstore")

WINDOW = 100
"""Steps between two checks of the frozen parameters, and over which `Edits` measures how far training moves."""
_EDITED = "rank %d changed %r outside of the optimizer, but the ranks did not all make the same change: %s"


class Replicas:
    """For bindings whose optimizer runs on every worker, where nothing else would bring different weights together.

    Each rank judges its own weights, so no rank may act on that alone. It reports in its `flags`, which go along with
    the next gradients. All ranks `receive` the same answer, and compare their weights if any rank has asked for it.
    """

    FLAGS = 3

    def __init__(
        self, store: KVStore, parameters: Parameters, frozen: Mapping[str, Tensor], optimizer: Any, detect_edits: bool
    ) -> None:
        """Args:
            frozen: the model's other tensors. The mapping is read again at each check.
            optimizer: an object with the `state_dict` that all ranks' optimizers share.
        """  # fmt: skip
        self._store, self._parameters, self._frozen, self._optimizer = store, parameters, frozen, optimizer
        self._steps = 0
        self._stepped = False
        self._edited: list[str] = []
        enabled = detect_edits and (store.num_workers > 1 or store.joined_at > 0)
        self._edits = Edits(parameters, resumed=bool(store.joined_at), enabled=enabled)
        self._frozen_edits = FrozenEdits(frozen, enabled)
        if enabled:
            self._edits.watch_optimizers()

    def accept(self, names: Iterable[str]) -> None:
        """Note that all ranks have just been given the same values of these parameters."""
        self._edits.accept(names)

    def loaded(self, checkpoint: Checkpoint) -> None:
        """Note that the store's `load` has restored the weights on purpose."""
        if checkpoint.registered:
            self._edits.trust_next_edit()
            self._edits.accept(self._parameters.tensors)

    def check(self) -> None:
        """Call it within the optimizer's step, once gradients are exchanged. It does not communicate."""
        self._stepped = True
        self._edited = self._edits.take() or self._edited
        if self._steps % WINDOW == 0:
            self._edited = self._edited or list(self._frozen_edits.changed(self._frozen))
        self._steps += 1
        if self._steps % WINDOW == 0:
            self._edits.end_window()

    def flags(self) -> list[bool]:
        """Return whether this rank has edited weights, has stepped since the last exchange, and has not."""
        return [bool(self._edited), self._stepped, not self._stepped]

    def receive(self, flags: Sequence[bool]) -> None:
        """Take the logical or of all ranks' `flags`. If their weights differ, all get rank 0's, and its optimizer's."""
        edited, stepped, self._edited, self._stepped = self._edited, self._stepped, [], False
        some_edited, some_stepped, some_skipped = flags[: self.FLAGS]
        if not (some_edited or (some_stepped and some_skipped)):
            return
        frozen = _parameters_in(self._frozen)
        if not equalize_workers(self._store, self._parameters.tensors | frozen, "edited weights"):
            return
        state = self._store.group.broadcast_bytes(serialize(self._optimizer), "the optimizer's state")
        if self._store.rank and state is not None:
            deserialize_into(self._optimizer, state, "the state that rank 0 sent")
        self._edits.accept(self._parameters.tensors)
        self._frozen_edits.accept(frozen)
        outcome = "all ranks continue with rank 0's weights and optimizer state"
        if some_stepped and not stepped:
            text = "rank %d did not call step after its last backward pass, but other ranks did: %s"
            log.warning(text, self._store.rank, outcome)
        elif edited:
            log.warning(_EDITED, self._store.rank, edited[0], outcome)


class StoredWeights:
    """For a Trainer whose optimizer runs in the store, where the next pull would overwrite edited weights."""

    def __init__(self, keys: BindingKeys, parameters: Parameters, detect_edits: bool) -> None:
        self._keys, self._parameters = keys, parameters
        self._edits = Edits(parameters, resumed=bool(keys.store.joined_at), enabled=detect_edits)
        self._compares = detect_edits and keys.store.num_workers > 1 and not keys.store.type.endswith("_async")
        """Whether the ranks flag edits of tensors that no pull overwrites: frozen ones, and rows of sparse ones."""
        self._frozen_edits = FrozenEdits(parameters.frozen, self._compares)
        if self._compares:
            keys.define_flags(1)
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
        frozen = self._frozen_edits.changed(self._parameters.frozen) if self._steps % WINDOW == 0 else {}
        flagged = [*frozen, *(updated & tables)]
        flags = {FLAGS: torch.tensor([bool(flagged)], device="cpu")} if self._compares else {}
        self._stale |= tables & edited.keys()
        if edited and store.rank == store.workers[0]:
            self._keys.set_value(edited)
        loaded = self._edits.fingerprints()
        try:
            if not tables.isdisjoint(gradients):
                self._exchange_rows({**gradients, **flags})
            elif gradients or flags:
                self._keys.exchange({**gradients, **flags}, tensors | flags)
            if flags and flags[FLAGS]:
                self._reconcile_unpulled(flagged)
        finally:
            self.accept(tensors)
        if not self._warned:
            self._warn_of_dropped([name for name in gradients if name in updated], before, loaded)
        self._steps += 1

    def _reconcile_unpulled(self, edited: list[str]) -> None:
        """Give all ranks rank 0's frozen and sparse parameters, since some rank has edited one."""
        parameters, frozen = self._parameters, _parameters_in(self._parameters.frozen)
        tables = {name: tensor for name, tensor in parameters.tensors.items() if name in parameters.sparse}
        if equalize_workers(self._keys.store, tables | frozen, "edited weights", unknown_to_joiners=frozen) and edited:
            log.warning(_EDITED, self._keys.store.rank, edited[0], "all ranks continue with rank 0's weights")
        self._frozen_edits.accept(frozen)

    def _exchange_rows(self, gradients: Mapping[str, Tensor]) -> None:
        """Take the updated rows of sparse parameters. An asynchronous round lacks other workers' rows: pull all."""
        store, tables = self._keys.store, self._parameters.sparse.intersection(gradients)
        whole = tables if store.type.endswith("_async") else tables & self._stale
        self._stale |= tables  # until the rows are written: the round may complete although this call fails
        for name, value in zip(gradients, self._keys.exchange_rows_async(gradients, tables).wait(), strict=True):
            weight = gradients[name] if name == FLAGS else self._parameters.tensors[name].detach()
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


def _parameters_in(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Leave out buffers, which are local to each rank."""
    return {name: tensor for name, tensor in tensors.items() if isinstance(tensor, nn.Parameter)}
