"""Acts on the script's edits of the model, in a process that is a worker.

It observes the inner optimizers, and does only what a script could do itself: it calls `set_weights` for weights that
were loaded, and equalizes frozen parameters that all workers have edited. The worker and its rounds know nothing of it.
"""

from __future__ import annotations

import logging
import zlib

from kvstore.bindings.torch.edits import Edits, FrozenEdits
from kvstore.bindings.torch.local_steps.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.round_facts import Fact
from kvstore.bindings.torch.local_steps.worker import Worker
from kvstore.bindings.torch.parameters import Change, Parameters
from kvstore.errors import ConfigError
from torch.optim import Optimizer

log = logging.getLogger("kvstore")

UNOBSERVED_FROM = 3
"""From this many calls of `LocalSteps.step` since a given optimizer's step, another optimizer may be training."""
WARN_FROM = 30
"""The same count for a warning. A GradScaler skips fewer steps while it searches for its scale."""
_ABSTAINS = -1
"""In place of the checksum in `Fact.FROZEN_EDIT`."""


class EditObserver:
    """PyTorch calls `before_step` and `after_step`. `LocalSteps` calls the rest, around its calls of the worker."""

    def __init__(self, worker: Worker, parameters: Parameters, optimizers: InnerOptimizers, enabled: bool) -> None:
        """`enabled` is `detect_edits`. If it is False, no weight is read."""
        self._worker = worker
        self._parameters = parameters
        self._optimizers = optimizers
        self._edits = Edits(parameters, resumed=bool(worker.kvstore.joined_at), enabled=enabled)
        self._frozen = _FrozenObserver(worker, parameters, enabled)
        self._steps_since_optimizer = 0
        self._warned_of_untracked = False
        self._warns_of_unobserved = enabled
        optimizers.observe(self)
        # The script may call the store's own `save` and `load`, which bypass `LocalSteps`.
        worker.register_state_dict_pre_hook(self.detect)
        worker.kvstore.checkpoints.after_load(self.after_load)

    def before_step(self, optimizer: Optimizer) -> None:
        """Followers have no hooks, so this must not communicate. `Worker.set_weights` does not."""
        if self._parameters.names_in(optimizer):
            self._steps_since_optimizer = 0
        self._edits.before_step(optimizer)
        self._report_updates()

    def after_step(self, optimizer: Optimizer) -> None:
        self._edits.after_step(optimizer)

    def count_local_step(self) -> None:
        self._steps_since_optimizer += 1
        self._warn_of_unobserved_optimizer()
        self._warn_of_untracked_parameters()

    def detect(self) -> None:
        """Report weights that were loaded or reinitialized since the last optimizer step."""
        if self._optimizers.are_given and self._steps_since_optimizer >= UNOBSERVED_FROM:
            return  # another optimizer's progress would look like an edit, and rank 0's would replace the mean
        self._edits.detect(self._edits.optimized())
        self._report_updates()

    def accept(self) -> None:
        """Take all changes since `detect` as known, because the library has made them."""
        self._edits.accept(self._parameters.tensors)

    def before_round(self) -> None:
        self.detect()
        self._frozen.before_round()

    def after_round(self) -> None:
        """Raises ConfigError if frozen parameters were edited on some workers only."""
        self.accept()
        if self._worker.steps % self._worker.sync_every == 0:
            self._edits.end_window()
        self._frozen.after_round()

    def after_equalize(self) -> None:
        self._frozen.accept(list(self._parameters.frozen))
        self.detect()  # this worker may have received weights that rank 0 had loaded

    def after_rebind(self, change: Change) -> None:
        self._edits.accept(change.defined)
        self._edits.detect(change.replaced)
        self._report_updates()
        self._frozen.accept(list(change.frozen))

    def expect_load(self) -> None:
        """The script is about to restore weights on purpose, so a resumed job must not undo that."""
        self._edits.trust_next_edit()

    def after_load(self, *_: object) -> None:
        """The worker knows the current weights already."""
        self.expect_load()
        self.accept()

    def _report_updates(self) -> None:
        updated = self._edits.take()
        if updated:
            self._worker.set_weights(updated)

    def _warn_of_unobserved_optimizer(self) -> None:
        if self._steps_since_optimizer < WARN_FROM or not self._warns_of_unobserved or not self._optimizers.are_given:
            return
        self._warns_of_unobserved = False
        log.warning(
            "no optimizer that LocalSteps was given has updated the model in the last %d steps, so loaded weights may "
            "go unnoticed. Call local.add_optimizer(optimizer) for a new optimizer. For a loop that has none, pass "
            "detect_edits=False",
            self._steps_since_optimizer,
        )

    def _warn_of_untracked_parameters(self) -> None:
        untracked = [tensor for tensor in self._edits.untracked if id(tensor) not in self._parameters.names]
        if not untracked or self._warned_of_untracked:
            return
        self._warned_of_untracked = True
        log.warning(
            "the optimizer trains %d parameters that LocalSteps was not given, one of shape %s, so they differ "
            "between ranks. If the ranks share them, call local.rebind(model) on every rank. If each rank has its "
            "own, create LocalSteps with the whole model and name them in `exclude`, so that checkpoints have them",
            len(untracked),
            tuple(untracked[0].shape),
        )


class _FrozenObserver:
    """Equalizing is a collective, so a worker that has edited frozen parameters first learns whether all have."""

    def __init__(self, worker: Worker, parameters: Parameters, enabled: bool) -> None:
        self._worker = worker
        self._frozen = parameters.frozen
        # To a worker that has joined later, a parameter that changes all the time, such as an EMA teacher's, looks like
        # a new edit. So it reports none, and follows the others.
        self._abstains = worker.kvstore.replaces
        enabled = enabled and worker.kvstore.num_workers > 1 and not self._abstains
        self._edits = FrozenEdits(parameters.frozen, enabled, parameters)
        self._edited: list[str] = []
        """The edit that the rounds carry."""
        self._forget_edit()

    def before_round(self) -> None:
        if self._edited:
            return
        self._edited = list(self._edits.changed(self._frozen))
        if self._edited:
            self._worker.facts.set(Fact.FROZEN_EDIT, 1 + zlib.crc32(repr(self._edited).encode()))

    def after_round(self) -> None:
        store = self._worker.kvstore
        received = self._worker.facts.received(Fact.FROZEN_EDIT)
        if not received.get(store.rank):
            return  # no completed round has carried an edit of this worker
        if not received.keys() >= set(store.workers):
            return  # a late worker would miss the collective, so the next round decides
        edits = {rank: edit for rank, edit in received.items() if edit != _ABSTAINS}
        edited = self._edited
        self._forget_edit()
        if len(set(edits.values())) == 1 and all(edits.values()):
            self._equalize(edited)
        elif not self._abstains:
            other = next(rank for rank in edits if edits[rank] != edits[store.rank])
            raise ConfigError(
                f"rank {store.rank} changed the frozen parameter {edited[0]!r}, but rank {other} did not "
                "change the same ones: make the change on every rank, or pass those of one rank in `exclude`",
                key=edited[0],
                rank=store.rank,
            )

    def accept(self, names: list[str]) -> None:
        """Note that all workers have the same values of these tensors."""
        self._edits.accept({name: self._frozen[name] for name in names})
        if self._edited and set(names) >= set(self._edited):
            self._forget_edit()

    def _equalize(self, edited: list[str]) -> None:
        edited_by_rank = self._worker.kvstore.group_at_round().all_gather(edited, "the names of edited parameters")
        names = [name for name in edited_by_rank[edited_by_rank.root] if name in self._frozen]
        self._worker.equalize_frozen(names)
        self.accept(names)

    def _forget_edit(self) -> None:
        self._edited = []
        self._worker.facts.clear(Fact.FROZEN_EDIT)
        if self._abstains:
            self._worker.facts.set(Fact.FROZEN_EDIT, _ABSTAINS)
