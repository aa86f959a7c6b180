"""`LoadFinisher`: updates the components of `LocalSteps` after a state was loaded, however it was loaded."""

from __future__ import annotations

from enum import Flag, auto

from kvstore.bindings.torch.local_steps.checkpoint.replica import ReplicaCheckpoints
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.optim.round_check import RoundCheck
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.steps import ReplicaSteps
from kvstore.bindings.torch.local_steps.store_view import StoreView
from kvstore.bindings.torch.weight_copies.copies import WeightCopies
from kvstore.checkpoint.format import Checkpoint


class Loaded(Flag):
    """Flags for the parts of the state that a load has replaced."""

    GLOBAL_WEIGHTS = auto()
    """The weights were replaced in a restart, a catch-up, standby or the recovery from a fault.

    The optimizers' copies of the weights have already followed.
    """
    WEIGHTS = auto()
    """The weights were replaced by those of a checkpoint or of the script."""
    STEPS = auto()
    DATA = auto()
    """The position in the shared data."""
    OPTIMIZERS = auto()
    """The optimizers' settings, perhaps only on other workers. All workers must set it, since a collective follows."""
    LEADER_OBJECTS = auto()
    """The registered objects, in the leader only."""


class LoadFinisher:
    """Brings the components of `LocalSteps` in one process up to date after a load.

    Every process of a replica has one, and they all make the same calls.

    Attributes:
        view: The store as the script sees it in a replica of several processes, and otherwise None.
    """

    def __init__(
        self,
        layout: Layout,
        link: WorkerLink,
        checkpoints: ReplicaCheckpoints,
        copies: WeightCopies,
        round_check: RoundCheck,
        steps: ReplicaSteps,
        store_type: str,
    ) -> None:
        """Have each `load` of the store, or of its view, end here. Every process must call this."""
        self._link = link
        self._checkpoints = checkpoints
        self._copies = copies
        self._round_check = round_check
        self._steps = steps

        if layout.store is not None:
            layout.store.checkpoints.after_load(self._restore_worker)
        self.view = StoreView(layout, link, store_type, self._finish_store_load) if layout.replica.size > 1 else None

    def finish(self, loaded: Loaded) -> None:
        """Update followers, edit detection, weight copies, schedulers and data for the parts that were `loaded`.

        The round check is always reset, and `OPTIMIZERS` only makes an agreement on their settings due. The schedulers,
        the data and the store's view follow only if `STEPS` was loaded.

        The worker must already have the new state. Every process of the replica must call this.
        """
        link = self._link
        steps = self._steps

        # This comes first, or the followers would align the copies of their old optimizers.
        if Loaded.LEADER_OBJECTS in loaded:
            with self._copies.loading():
                self._checkpoints.distribute_loaded()

        # The call also updates the step count that the code below reads.
        if loaded & (Loaded.WEIGHTS | Loaded.STEPS):
            link.run(lambda _: link.edits.expect_load(is_done=Loaded.WEIGHTS in loaded))

        # Without this, the next optimizer step would bring the old weights back.
        if Loaded.WEIGHTS in loaded:
            self._copies.align(weights_are_new=True)

        # Weights that go back on purpose would look like a round that was undone.
        self._round_check.reset()
        if Loaded.OPTIMIZERS in loaded:
            steps.settings.are_due = True
        if Loaded.STEPS not in loaded:
            return

        # The step count has moved, so the schedulers, the data and the store's view follow it.
        steps.just_resumed = False
        steps.optimizer_steps.reset(is_round=True)
        steps.schedules.rebase()  # Otherwise the next jump of the step count would move them by the old offset.
        if steps.samples is not None:
            steps.samples.follow_leader(is_new_position=Loaded.DATA in loaded)
        if self.view is not None and Loaded.WEIGHTS in loaded:  # Only a checkpoint has the store's `user_state`.
            self.view.refresh()

    def _finish_store_load(self) -> None:
        """Call `finish` for everything that the store's `load` replaces: objects, weights, steps and data position."""
        self.finish(Loaded.LEADER_OBJECTS | Loaded.WEIGHTS | Loaded.STEPS | Loaded.DATA)

    def _restore_worker(self, checkpoint: Checkpoint) -> None:
        """Restore the worker from a `checkpoint` that the store has loaded, and finish the load if there is no view.

        The store's `load` calls this. In a replica of one process, the script may call `load` without going through
        this binding.
        """
        # The binding is closed, but the store keeps calling this method until the garbage collector has run.
        if self._link.worker is None:
            return

        self._link.worker.checkpoints.restore_saved(checkpoint)
        if self.view is None:  # A view finishes the load once the followers have left the call.
            self._finish_store_load()
