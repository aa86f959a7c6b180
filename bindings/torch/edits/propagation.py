"""Keeps the ranks' weights identical when the optimizer runs on every worker and the user edits the model."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from kvstore.bindings.torch.checkpoint.serialize import deserialize_into, serialize
from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.edits import EditDetector, FrozenEdits, StepHooks
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.checkpoint.format import Checkpoint
from kvstore.store import KVStore
from torch import Tensor, nn

log = logging.getLogger("kvstore")

WINDOW = 100
"""The steps between two checks of the frozen parameters, and over which `EditDetector` measures training's movement."""
EDITED = "rank %d changed %r outside of the optimizer, but the ranks did not all make the same change: %s"

_OBSERVERS: WeakKeyDictionary[KVStore, WeakSet[StepHooks]] = WeakKeyDictionary()
"""The step hooks of each store's bindings. Two Trainers may share parameters, and one's step is not an edit."""


class WeightSync:
    """Equalizes the ranks' weights after an edit, such as `load_state_dict`, or a step that some ranks skipped.

    Nothing else would make the weights equal again. Each rank sees only its own weights, so no rank may act alone. It
    reports in its `flags`, which are sent with the next gradients. All ranks `receive` the same answer, and compare
    their weights if any rank has asked for it.

    The binding calls `before_step`, `check` and `after_step` from its hooks on the optimizer, in this order.
    """

    NUM_FLAGS = 3

    def __init__(
        self, store: KVStore, parameters: Parameters, frozen: Mapping[str, Tensor], optimizer: Any, detect_edits: bool
    ) -> None:
        """Start tracking the weights.

        Args:
            store: The store whose workers are kept equal.
            parameters: The trained parameters.
            frozen: The model's other tensors. The mapping is read again at each check.
            optimizer: An object with the `state_dict` that all ranks' optimizers share.
            detect_edits: Whether to look for edits at all.
        """
        self._store = store
        self._parameters = parameters
        self._frozen = frozen
        self._optimizer = optimizer
        self._steps = 0
        self._stepped = False
        self._edited: list[str] = []

        # A lone worker has no other to differ from. In a resumed job, it still undoes early edits.
        enabled = detect_edits and (store.num_slots > 1 or store.joined_at > 0)
        self._edits = EditDetector(parameters, resumed=bool(store.joined_at), enabled=enabled)
        self._frozen_edits = FrozenEdits(frozen, enabled, parameters)
        self._observers = _OBSERVERS.setdefault(store, WeakSet())
        if enabled:
            self._own_observer = StepHooks(self._edits)
            self._observers.add(self._own_observer)

    def accept(self, names: Iterable[str]) -> None:
        """Record that all ranks have just been given the same values of these parameters."""
        self._edits.accept(names)

    def loaded(self, checkpoint: Checkpoint) -> None:
        """Accept the current weights if the store's `load` has restored them, so that they do not count as edited.

        That is assumed if `checkpoint` has any registered state. A resumed job then also stops undoing early edits.
        """
        if checkpoint.registered:
            self._edits.trust_next_edit()
            self._edits.accept(self._parameters.tensors)

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Start looking for edits since the last step, in the detectors of all of the store's bindings."""
        for observer in list(self._observers):
            observer.pre_hook(optimizer)

    def check(self) -> None:
        """Set the flag that this rank steps, for the next `flags`. It checks nothing itself.

        Call this once the gradients have been exchanged.
        """
        self._stepped = True

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Count the changes since `before_step` as training, and record earlier edits for the next `flags`.

        Frozen parameters are checked every `WINDOW` steps. This waits for the device, which has the optimizer's step to
        work on meanwhile. It does not communicate.
        """
        for observer in list(self._observers):
            observer.post_hook(optimizer)

        edited = self._edits.take()
        if edited:
            self._edited = edited
        if self._steps % WINDOW == 0 and not self._edited:
            self._edited = list(self._frozen_edits.changed(self._frozen))

        self._steps += 1
        if self._steps % WINDOW == 0:
            self._edits.end_window()

    def flags(self) -> list[bool]:
        """Return this rank's flags since the last exchange: [has edited weights, has stepped, has not stepped]."""
        return [bool(self._edited), self._stepped, not self._stepped]

    def receive(self, flags: Sequence[bool]) -> None:
        """Handle the logical OR of all ranks' `flags`, and reset this rank's.

        If a rank has edited its weights, or only some have stepped, the ranks compare their weights. If these differ,
        all ranks get rank 0's weights and optimizer state, and the ranks that caused it log that.
        """
        edited = self._edited
        stepped = self._stepped
        self._edited = []
        self._stepped = False

        # Every rank sees the same flags, so all of them take part in the collectives below, or none does.
        some_edited, some_stepped, some_skipped = flags[: self.NUM_FLAGS]
        if not (some_edited or (some_stepped and some_skipped)):
            return

        # If the weights did differ, the optimizers' states must be made equal too.
        frozen = without_buffers(self._frozen)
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
            log.info(text, self._store.rank, outcome)
        elif edited:
            log.info(EDITED, self._store.rank, edited[0], outcome)


def without_buffers(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return only the parameters among `tensors`. Buffers are local to each rank."""
    return {name: tensor for name, tensor in tensors.items() if isinstance(tensor, nn.Parameter)}
