"""The one path in which every way to load a state ends."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Flag, auto

from kvstore.bindings.torch.local_steps.checkpoint.replica import ReplicaCheckpoints
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.optim.round_check import RoundCheck
from kvstore.bindings.torch.local_steps.steps import ReplicaSteps
from kvstore.bindings.torch.local_steps.store_view import StoreView
from kvstore.bindings.torch.weight_copies.copies import WeightCopies
from kvstore.checkpoint.format import Checkpoint


class Loaded(Flag):
    """What a load has replaced."""

    GLOBAL_WEIGHTS = auto()
    """In a restart, a catch-up, standby or the recovery from a fault. The optimizers' copies have moved along."""
    WEIGHTS = auto()
    """Those of a checkpoint or of the script."""
    STEPS = auto()
    DATA = auto()
    """The position in the shared data."""
    OPTIMIZERS = auto()
    """Their settings, perhaps only on other workers. All workers must say so, since a collective follows."""
    LEADER_OBJECTS = auto()
    """The registered objects, in the leader only."""


@dataclass
class Loads:
    """Every process of a replica has one, and they make the same calls."""

    link: WorkerLink
    checkpoints: ReplicaCheckpoints
    copies: WeightCopies
    round_check: RoundCheck
    steps: ReplicaSteps
    view: StoreView | None = None

    def finish(self, loaded: Loaded) -> None:
        """Make the parts of `LocalSteps` follow a state that the worker has by now."""
        link = self.link
        steps = self.steps
        if Loaded.LEADER_OBJECTS in loaded:  # first, or the followers would align their old optimizers' copies
            with self.copies.loading():
                self.checkpoints.distribute_loaded()
        if loaded & (Loaded.WEIGHTS | Loaded.STEPS):  # the call also updates the step count that the parts below read
            link.run(lambda _: link.edits.expect_load(is_done=Loaded.WEIGHTS in loaded))
        if Loaded.WEIGHTS in loaded:  # otherwise the next optimizer step would bring the old weights back
            self.copies.align(weights_are_new=True)
        self.round_check.reset()  # weights that go back on purpose would look like a round that was undone
        if Loaded.OPTIMIZERS in loaded:
            steps.settings.are_due = True
        if Loaded.STEPS not in loaded:
            return
        steps.just_resumed = False
        steps.schedules.rebase()  # otherwise the next jump of the step count would move them by the old offset
        if steps.samples is not None:
            steps.samples.follow_leader(is_new_position=Loaded.DATA in loaded)
        if self.view is not None and Loaded.WEIGHTS in loaded:  # only a checkpoint has the store's `user_state`
            self.view.refresh()

    def finish_store_load(self) -> None:
        self.finish(Loaded.LEADER_OBJECTS | Loaded.WEIGHTS | Loaded.STEPS | Loaded.DATA)

    def restore_worker(self, checkpoint: Checkpoint) -> None:
        """The store's `load` calls it. In a replica of one process, the script may call that without this binding."""
        if self.link.worker is None:  # it is closed, and the store calls it until the garbage collector runs
            return
        self.link.worker.checkpoints.restore_saved(checkpoint)
        if self.view is None:  # a view continues once the followers have left the call
            self.finish_store_load()
