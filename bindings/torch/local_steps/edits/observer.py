"""Acts on the script's edits of the model, in a process that is a worker.

It does only what a script could do itself: it calls `set_weights` for weights that were loaded, and equalizes frozen
parameters that all workers have edited. The worker and its rounds know nothing of it.

`ProcessEdits` finds the edits. In a sharded model each process examines its own shards, and a parameter counts as
edited if any of them is.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Protocol

from kvstore.bindings.torch.local_steps.edits.process_edits import ProcessEdits
from kvstore.bindings.torch.local_steps.replica.gathered import GatheredParameters
from kvstore.bindings.torch.local_steps.worker.worker import LocalStepsWorker
from kvstore.bindings.torch.model.parameters import Change, Parameters
from kvstore.errors import ConfigError
from kvstore.local_steps.rounds.facts import Fact
from kvstore.wording import setting


class _InEveryShard(Protocol):
    """The signature of `EditObserver._in_every_shard`."""

    def __call__[*Arguments, T](self, method: Callable[[*Arguments], T], *arguments: *Arguments) -> list[T]: ...


def serve_leader(edits: ProcessEdits, gathered: GatheredParameters) -> None:
    """Register the requests through which the leader's `EditObserver` reaches this process's shards.

    Every process of the replica must call this.
    """
    gathered.requests.add("edits", lambda method, *arguments: getattr(edits, method)(*arguments))
    gathered.requests.add("forget loaded", gathered.forget_loaded)


class EditObserver:
    """Reports loaded weights to a worker, and keeps the library's own writes from counting as the script's edits.

    It also equalizes frozen parameters that all workers have edited. `ReplicaSteps` calls it within a
    `WorkerLink.call`, around the methods of the worker or in their place.
    """

    def __init__(
        self, worker: LocalStepsWorker, parameters: Parameters, edits: ProcessEdits, gathered: GatheredParameters | None
    ) -> None:
        """Create the observer of frozen parameters. `gathered` is None unless `worker` acts for a sharded model."""
        self._worker = worker
        self._parameters = parameters
        self._edits = edits
        self._gathered = gathered
        self._frozen = _FrozenObserver(worker, parameters, edits, self._in_every_shard)

    def detect(self) -> None:
        """Report the weights that were loaded or reinitialized since the last optimizer step to the worker."""
        self._in_every_shard(self._edits.detect)
        self.report_loaded_shards()

    def accept(self) -> None:
        """Take the current trained weights as known in every shard, because the library has made the recent changes."""
        self._in_every_shard(self._edits.accept)

    def report_loaded_shards(self) -> None:
        """Gather the parameters in whose shards any process has found an edit, and pass them to `set_weights`.

        This does nothing for a model that is not sharded, whose edits are reported at once, or outside of a call.
        """
        gathered = self._gathered
        if gathered is None or not gathered.requests.are_served:
            return

        # Bring the shards up to date with the worker's own writes, before any of them is gathered.
        gathered.scatter(self._worker.take_written())
        with gathered.loaded() as names:
            if names:
                self._worker.set_weights(names)
                self._worker.take_written()  # The shards have these values already, or have been trained since.

    def before_round(self) -> None:
        """Report loaded weights to the worker, and announce any edit of frozen parameters with the round."""
        self.detect()
        self._frozen.before_round()

    def before_idle_round(self) -> None:
        """Accept the current weights, and abstain from the comparison of frozen edits in the next round.

        The script does not run between idle rounds, so it misses the edits that other workers make.
        """
        self.accept()  # The worker may have caught up.
        self._frozen.abstain()

    def after_round(self, has_written: bool) -> None:
        """Accept the weights if the round `has_written` them, and equalize frozen parameters that all workers edited.

        The start of a round also ends the detector's window. Raises `ConfigError` if frozen parameters were edited on
        some workers only.
        """
        if has_written:
            self.accept()
        if self._worker.engine.is_at_round:
            self._in_every_shard(self._edits.end_window)
        self._frozen.after_round()

    def equalize(self) -> None:
        """Run `LocalStepsWorker.equalize` after a call that wrote the weights. Neither counts as an edit.

        The trained weights are accepted before it, and all frozen ones after it. Then `detect` runs, since this worker
        may have received weights that rank 0 had loaded.
        """
        self.accept()
        self._worker.equalize()
        self._frozen.accept(list(self._parameters.frozen))
        self.detect()  # This worker may have received weights that rank 0 had loaded.

    def restart(self, steps: int) -> None:
        """Restart the worker at step count `steps`, forget the loaded shards, and equalize the workers."""
        self._worker.restart(steps)
        self._forget_loaded_shards(list(self._parameters.tensors))  # The next round would send them a second time.
        self.equalize()

    def rebind(self, change: Change, ends_run: bool) -> None:
        """Apply a `change` of the model's parameters to the worker, and update the edit detection for it.

        Newly defined and frozen tensors are taken as known, and replaced tensors are examined for loaded weights.
        """
        self._worker.rebind(change, ends_run)
        self._forget_loaded_shards([*change.defined, *change.removed])
        self._in_every_shard(self._edits.after_rebind, list(change.defined), list(change.replaced))
        self.report_loaded_shards()
        self._frozen.accept(list(change.frozen))

    def expect_load(self, is_done: bool) -> None:
        """Prepare the edit detection for a deliberate load of weights, which a resumed job must not undo.

        With `is_done`, the worker already has the loaded weights, so they are accepted instead of being reported as an
        edit.
        """
        self._in_every_shard(self._edits.trust_next_edit)
        self._forget_loaded_shards(list(self._parameters.tensors))
        if self._gathered is not None:
            self._gathered.next_step_reads = True
        if is_done:
            self.accept()
            self._frozen.accept_restored()

    def _in_every_shard[*Arguments, T](self, method: Callable[[*Arguments], T], *arguments: *Arguments) -> list[T]:
        """Call a method of `ProcessEdits` in each process that holds a part of the model, and return the results.

        For a sharded model, the worker's writes are scattered first, and the list is empty outside of a call.
        """
        gathered = self._gathered
        if gathered is None:
            return [method(*arguments)]
        if not gathered.requests.are_served:  # This happens in `LocalSteps.state_dict`, which is not a collective.
            return []
        gathered.scatter(self._worker.take_written())
        return gathered.requests.run("edits", method.__name__, *arguments)

    def _forget_loaded_shards(self, names: list[str]) -> None:
        """Have every process drop its noted loads of these parameters, if the model is sharded and a call is open."""
        if self._gathered is not None and self._gathered.requests.are_served:
            self._gathered.requests.run("forget loaded", names)


class _FrozenObserver:
    """Compares the workers' edits of frozen parameters through the rounds, and equalizes those that all have made.

    Equalizing is a collective, so a worker that has edited frozen parameters first learns whether all workers have.
    """

    def __init__(
        self,
        worker: LocalStepsWorker,
        parameters: Parameters,
        edits: ProcessEdits,
        in_every_shard: _InEveryShard,
    ) -> None:
        """Start without a pending edit, and reset the worker's facts about frozen edits.

        Facts are small numbers that each round carries to all workers. A worker that has joined later abstains from the
        start. `in_every_shard` calls a method of `edits` in each process that holds a part of the model.
        """
        self._worker = worker
        self._frozen = parameters.frozen
        self._edits = edits
        self._in_every_shard = in_every_shard
        self._abstains = worker.kvstore.replaces
        """Whether this worker has joined later, and so never reports an edit."""
        self._was_restored = False
        """Whether another worker has set frozen parameters since the last round began."""
        self._edited: list[str] = []
        """The names of the edited frozen parameters, whose checksum the rounds carry."""
        self._forget_edit()

    def before_round(self) -> None:
        """Look for edited frozen parameters, and put a checksum of their names into the round's facts.

        This happens only if the next step sends the facts, and no earlier edit is still undecided. A worker whose
        frozen state is stale or was just restored abstains instead.
        """
        is_stale = self._worker.untrained.check_stale()
        # Reading the frozen weights is most of a round's cost under LoRA, so only a step that sends the facts does it.
        if self._edited or not self._worker.engine.sends_tables_next:
            return

        # A parameter counts as edited if any of its shards is.
        edited = set[str]().union(*self._in_every_shard(self._edits.edited_frozen))
        edited -= self._worker.untrained.take_settled()
        was_restored = self._was_restored
        self._was_restored = False

        # A stale or just restored worker cannot distinguish a new edit from an EMA teacher's changes.
        if not self._abstains and (is_stale or was_restored):
            self.abstain()
            return

        # The names are listed in the model's order, so that equal edits give equal checksums on all workers.
        self._edited = [name for name in self._frozen if name in edited]
        if self._edited:
            self._worker.facts.set(Fact.FROZEN_EDIT, zlib.crc32(repr(self._edited).encode()) or 1)  # 0 means no edit
            self._worker.facts.set(Fact.ABSTAINS, 0)

    def abstain(self) -> None:
        """Set the fact `ABSTAINS` for the next rounds, to say that this worker cannot judge frozen edits.

        This does nothing while the worker is reporting an edit of its own.
        """
        if not self._edited:
            self._worker.facts.set(Fact.ABSTAINS, 1)

    def after_round(self) -> None:
        """Equalize the edited frozen parameters if all workers that do not abstain have reported the same edit.

        Nothing is decided until a completed round has carried this worker's edit or abstention, and has included all
        workers. Raises `ConfigError` if this worker's edit differs from another's.
        """
        store = self._worker.kvstore
        if self.accept_restored():
            self._was_restored = True

        # Both map each rank to the value that it sent with the last completed round.
        checksums, abstains = map(self._worker.facts.received, (Fact.FROZEN_EDIT, Fact.ABSTAINS))
        if not (checksums.get(store.rank) or abstains.get(store.rank)):
            return  # No completed round has carried an edit of this worker.
        if not checksums.keys() >= set(store.workers):
            return  # A late worker would miss the collective, so the next round decides.

        # Equalize if all workers that do not abstain sent the same checksum, and it is not 0, which means no edit.
        votes = {rank: edit for rank, edit in checksums.items() if not abstains[rank]}
        edited_names = self._edited
        self._forget_edit()
        is_same_edit = len(set(votes.values())) == 1 and all(votes.values())
        if is_same_edit:
            self._equalize(edited_names)
        elif store.rank in votes and not (self._abstains or self._worker.untrained.is_stale):
            peer = next(rank for rank in votes if votes[rank] != votes[store.rank])
            raise ConfigError(
                f"worker {store.rank} changed the frozen parameter {edited_names[0]!r}, but worker {peer} did not "
                "change the same ones: make the change on every worker, or exclude the parameters that belong to one "
                f"worker, as with {setting('exclude', [edited_names[0]])}",
                key=edited_names[0],
                rank=store.rank,
            )

    def accept(self, names: list[str]) -> None:
        """Take the values of these frozen tensors as known, since all workers have the same ones.

        The pending edit is dropped if `names` covers it.
        """
        self._in_every_shard(self._edits.accept_frozen, names)
        if self._edited and set(names) >= set(self._edited):
            self._forget_edit()

    def accept_restored(self) -> bool:
        """Take the frozen values that a checkpoint or another worker has set as known.

        Return whether there were any.
        """
        names = self._worker.untrained.take_restored()
        if names:
            self._in_every_shard(self._edits.accept_frozen, names)
        return bool(names)

    def _equalize(self, edited: list[str]) -> None:
        """Gather the workers' `edited` names, and equalize the parameters in the first list that is not empty."""
        edited_by_rank = self._worker.kvstore.group_at_round().all_gather(edited, "the names of edited parameters")
        first_names: list[str] = next(filter(None, edited_by_rank.values()), [])  # A worker that abstains has none.
        names = [name for name in first_names if name in self._frozen]
        self._worker.equalize_frozen(names)
        self.accept(names)

    def _forget_edit(self) -> None:
        """Drop the pending edit, and clear the sent and received facts `FROZEN_EDIT` and `ABSTAINS`.

        A worker that has joined later keeps abstaining.
        """
        self._edited = []
        self._worker.facts.clear(Fact.FROZEN_EDIT)
        self._worker.facts.clear(Fact.ABSTAINS)
        self._worker.facts.set(Fact.ABSTAINS, self._abstains)
