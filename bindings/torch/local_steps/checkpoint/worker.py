"""`WorkerCheckpoints`: a worker's part in periodic checkpoints, in the store's `save` and in `save_checkpoint`."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any, NotRequired, TypedDict, cast

from kvstore.bindings.torch.checkpoint.registered import NamedTensors, RegisteredState
from kvstore.bindings.torch.communication.store import BindingKeys
from kvstore.bindings.torch.local_steps.checkpoint.completeness import CheckpointCheck
from kvstore.bindings.torch.local_steps.checkpoint.late_changes import LateChanges
from kvstore.bindings.torch.local_steps.optim.hooks import OptimizerHooks
from kvstore.bindings.torch.local_steps.worker.untrained_state import UntrainedState
from kvstore.bindings.torch.model.outside import OUTSIDE
from kvstore.bindings.torch.model.parameters import Parameters, trained_tensors
from kvstore.checkpoint.format import Checkpoint
from kvstore.local_steps.loop_engine import LoopEngine
from kvstore.local_steps.resume.periodic_checkpoint import with_unsent_progress
from kvstore.local_steps.resume.step_count import steps_after
from kvstore.local_steps.rounds.facts import RoundFacts
from kvstore.shared_types import Key
from kvstore.values.arrays import Template, host_view, like
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import LAST_ROUND, UserState
from torch import Tensor

PROGRESS = "local steps"
"""The name of the progress in `Checkpoint.registered`."""
_ARRAYS = ("sent", "loaded")
"""The entries of the engine's `state_dict` that hold arrays."""


class Progress(TypedDict):
    """A worker's weights and step count, in the format in which checkpoints store them.

    Attributes:
        counts: The engine's `state_dict` without its arrays.
        arrays: Those arrays, as pairs of key and value, since a key may look like a number.
        weights: The state of a `NamedTensors` with the trained parameters.
        frozen: The state of the `FrozenState`, if a frozen parameter was modified.
        stale: Whether this worker's untrained state was not the job's.
    """

    counts: dict[str, Any]
    arrays: dict[str, list[tuple[Key, Tensor]]]
    weights: dict[str, list[tuple[str, Tensor]]]
    frozen: NotRequired[dict[str, Any]]
    stale: NotRequired[bool]


class WorkerCheckpoints:
    """Saves and restores a worker's weights, step count and registered objects.

    Attributes:
        registered: The script's objects, such as its optimizer.
        late_changes: Completes a periodic checkpoint with the script's changes after `step`.
        completeness: Finds out whether the other workers have saved their parts too.
        has_loaded_state: Whether the registered objects get their state from a checkpoint.
    """

    def __init__(
        self,
        engine: LoopEngine,
        parameters: Parameters,
        keys: BindingKeys,
        registered: RegisteredState,
        untrained: UntrainedState,
        facts: RoundFacts,
        written: set[str],
        hooks: OptimizerHooks,
        before_state_dict: Callable[[], None],
    ) -> None:
        """Add the worker's progress to the store's saves, and restore the checkpoint that the job resumes from, if any.

        Each later restore adds the names of the trained tensors to `written`. `before_state_dict` is called before this
        worker's state is read, by `state_dict` or for a checkpoint.
        """
        self._engine = engine
        self._store = store = engine.kvstore
        self._parameters = parameters
        self._tensors = partial(trained_tensors, parameters)
        self._untrained = untrained
        self._written = written
        self._before_state_dict = before_state_dict
        self.registered = registered

        # The excluded state has a numbering of its own, so that the numbers of the script's objects do not shift.
        excluded_keys = copy.copy(keys)
        excluded_keys.prefix = "kept state of excluded/"
        self._excluded = RegisteredState(excluded_keys, parameters, replicated=False)

        self.late_changes = LateChanges(registered, untrained.frozen, hooks)
        self.completeness = CheckpointCheck(store, facts)
        self.has_loaded_state = bool(store.joined_at)

        # Registering the entry returns its saved value, if the job resumes from a save that has one.
        progress = registered.add_to_save(PROGRESS, self._trained_progress)
        if progress is not None:
            self._restore_progress(progress)
        if store.checkpoints.resuming:
            untrained.compare_loaded(has_own_state=not store.checkpoints.start.lacks_own_file)

    def register(self, stateful_objects: Iterable[object], is_excluded_state: bool) -> None:
        """Add objects to the registered state or, with `is_excluded_state`, to this rank's own excluded state."""
        (self._excluded if is_excluded_state else self.registered).add(*stateful_objects)

    def release_loaded(self) -> None:
        """Release the loaded checkpoints once training has begun. Objects that are registered later get no state."""
        self.registered.release_checkpoints()
        self._excluded.release_checkpoints()

    def settle(self) -> None:
        """Let SIGTERM write the copied periodic checkpoint, unless late changes to it are expected.

        Call this at the very end of a round's step, so that SIGTERM need not wait for the next step.
        """
        if not self.late_changes.are_expected(self._engine.steps):
            self._store.checkpoints.steps.settle()

    def state_dict(self) -> dict[str, Any]:
        """Return the engine's state with its arrays converted to tensors."""
        self._before_state_dict()
        state = self._engine.state_dict()
        # By default `torch.load` refuses NumPy arrays.
        return state | {part: {key: _as_tensor(array) for key, array in state[part].items()} for part in _ARRAYS}

    def progress(self) -> Progress:
        """Return this worker's progress with its modified frozen parameters, and a flag if those are stale.

        It waits for a round in flight.
        """
        progress = self._trained_progress()
        if frozen := self._untrained.frozen.state_dict():
            progress["frozen"] = frozen
        if self._untrained.is_stale:
            progress["stale"] = True
        return progress

    def _trained_progress(self) -> Progress:
        """Return the worker's progress without the frozen parameters, which the store's `save` keeps separately."""
        return self._progress_of(self.state_dict())

    def _progress_of(self, state: dict[str, Any]) -> Progress:
        """Return a progress dict: the engine's `state`, split into "counts" and "arrays", and the current "weights"."""
        counts = {name: value for name, value in state.items() if name not in _ARRAYS}
        arrays = {part: list(state[part].items()) for part in _ARRAYS}
        return {"counts": counts, "arrays": arrays, "weights": NamedTensors(self._tensors).state_dict()}

    def checkpoint_id(self, progress: Progress) -> str:
        """Return an id that is equal on all workers at this `progress`: the global weights' checksum and the step.

        Under `balance`, the step is left out, because the workers are at different step counts.
        """
        steps = self._engine.common_steps
        return f"{progress['counts']['checksum']} {'' if steps is None else steps}"

    def find_mismatch(self, trained_names: list[str]) -> str | None:
        """Return a parameter that is trained now but not in `trained_names`, or one of those that the model lacks.

        A saved name that is only frozen now is no mismatch. The result is the alphabetically first such name, or None.
        """
        lacking = set(trained_names) - self._parameters.tensors.keys() - self._parameters.frozen.keys()
        return min(lacking | (set(self._required_in(trained_names)) - set(trained_names)), default=None)

    def _required_in(self, saved_names: Collection[str]) -> list[str]:
        """Return the names of the trained tensors that a checkpoint with these names must have.

        Those outside of the model may be missing, as in files of gradkv 0.10 and earlier, and then keep their values.
        """
        return [name for name in self._parameters.tensors if name in saved_names or not name.startswith(OUTSIDE)]

    def _load_weights(self, progress: Progress) -> None:
        """Copy the weights of `progress` into the trained tensors."""
        tensors = self._tensors()
        required = self._required_in(dict(progress["weights"]["tensors"]))
        NamedTensors(lambda: {name: tensors[name] for name in required}).load_state_dict(progress["weights"])

    def restore_user_state(self, user_state: UserState) -> None:
        """Set the store's `user_state`, and have the engine follow its entries, such as the round length.

        All workers must call this, before `restore`.
        """
        # A checkpoint from before the first round's result has no agreement, and must not get this run's.
        del self._store.checkpoints.library_state.round_length
        self._store.user_state = user_state
        self._engine.follow_checkpoint()

    def restore(self, progress: Progress) -> None:
        """Restore the engine's state, the weights and the frozen parameters from a result of `progress`.

        Call this once the store has loaded the servers' state. All trained tensors are marked as written.
        """
        self._restore_progress(progress)
        self._untrained.load(progress.get("frozen", {}))
        self._untrained.compare_loaded(has_own_state=not progress.get("stale"))
        self._written.update(self._parameters.tensors)

    def restart_from(self, progress: Progress, user_state: UserState, restart: Callable[[int], None]) -> None:
        """Restore `progress` and `user_state` without the servers' state, by making its weights the global ones.

        `restart` is called with the saved step count. All workers must pass the same values.
        """
        self._load_weights(progress)
        restart(progress["counts"]["steps"])
        self.restore_user_state({name: value for name, value in user_state.items() if name != LAST_ROUND})

        # Restore from the restarted engine's own state. "riders" has the states of the piggybacks.
        engine_state = self._engine.state_dict()
        # The weights lack the others' steps since the last round, where the user state has the position in the data.
        engine_state["riders"] = (
            {} if user_state else progress["counts"].get("riders", {})
        )  # gradkv 0.6 saved only these.
        self.restore({**progress, **self._progress_of(engine_state)})

    def _restore_progress(self, progress: Progress) -> None:
        """Load the engine's state and the trained weights from `progress`, and correct those of another dtype."""
        arrays = {part: dict(pairs) for part, pairs in progress["arrays"].items()}
        self._engine.load_state_dict({**progress["counts"], **arrays})
        self._load_weights(progress)
        self._engine.convert_restored(self._tensors(), dict(progress["weights"]["tensors"]))

    def restore_saved(self, checkpoint: Checkpoint) -> None:
        """Restore this worker's saved progress from the store's `checkpoint`, or else the end of its last round.

        This also sets `has_loaded_state`. The second case pulls the weights from the servers.
        """
        self.restore(self.registered.saved_state(PROGRESS, checkpoint) or self._progress_at_last_round(checkpoint))
        self.has_loaded_state = True

    def _progress_at_last_round(self, checkpoint: Checkpoint) -> Progress:
        """Return a progress dict with the servers' weights, plus any unsent progress, at the last round's step.

        This serves a checkpoint in which the worker has saved no progress of its own.
        """
        store = self._store
        names = list(self._parameters.tensors)
        pulled = zip(names, store.pull(names), strict=True)
        weights = with_unsent_progress({name: host_view(value, name) for name, value in pulled}, checkpoint.registered)

        return {
            "counts": {"steps": steps_after(store, store.round, self._engine.status().sync_every)},
            "arrays": {"sent": []},
            "weights": {"tensors": [(name, _as_tensor(weights[name])) for name in names]},
            "stale": not checkpoint.registered,  # This worker has no file.
        }


def _as_tensor(array: NDArray) -> Tensor:
    """Return a NumPy array as a CPU tensor of the same shape and dtype."""
    return cast(Tensor, like(Template(array.shape, array.dtype, "torch", "cpu"), array))
