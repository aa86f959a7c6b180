"""`UntrainedState`: a worker's frozen parameters and untrained modules, which no round exchanges.

They may still change, as an EMA teacher does. Checkpoints then include them, and a worker that lacks them gets them
from another worker.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping
from typing import Any

from kvstore.bindings.torch.checkpoint.frozen_state import FrozenState
from kvstore.bindings.torch.checkpoint.registered import RegisteredState
from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.communication.store import broadcast_in_any_precision
from kvstore.bindings.torch.description.job import JobDescription
from kvstore.bindings.torch.description.model import describe_weights
from kvstore.bindings.torch.edits import norms
from kvstore.bindings.torch.edits.modified import ModifiedFrozen
from kvstore.bindings.torch.local_steps.replica.gathered import GatheredParameters
from kvstore.bindings.torch.local_steps.worker.handover import Handover, Outcome
from kvstore.bindings.torch.model.parameters import Parameters, trained_tensors
from kvstore.group.description import Subject
from kvstore.local_steps.rounds.facts import RoundFacts
from kvstore.local_steps.settings import Settings
from kvstore.store import KVStore
from kvstore.values.magnitude import MIN_WORKERS
from torch import nn

log = logging.getLogger("kvstore")

_SETTLED = "settled"
"""The key in the notes of the `FrozenState` for the parameters that the workers have equalized after an edit."""


class UntrainedState:
    """Keeps a worker's frozen parameters and untrained modules equal to those of the other workers.

    A worker that has joined, or was faulty, is *stale*, and requests this state from another through a `Handover`.

    Attributes:
        frozen: The modified frozen parameters, as checkpoints hold them.
    """

    def __init__(
        self,
        store: KVStore,
        parameters: Parameters,
        registered: RegisteredState,
        description: JobDescription,
        facts: RoundFacts,
        settings: Settings,
    ) -> None:
        """Broadcast the frozen tensors if `sync_frozen` is set, and register them for checkpoints.

        It also creates the `Handover`, in which a worker that has joined later starts as stale. All workers must call
        it. Raises MismatchError if the frozen weights are not those of the job.
        """
        self._store = store
        self._parameters = parameters
        self._description = description

        # The servers leave a faulty worker out of a round only if there are enough workers to compare it with.
        self._may_be_left_out = store.num_slots >= MIN_WORKERS and settings.outlier_factor is not None

        if settings.sync_frozen:
            broadcast_in_any_precision(store, parameters.frozen)
        self.frozen = _frozen_state(parameters)
        registered.add_frozen(self.frozen)
        self._compare_initial(were_sent=bool(settings.sync_frozen))
        if settings.sync_frozen and isinstance(parameters.source, nn.Module):
            registered.add(parameters.source)  # This adds its buffers to checkpoints.
        elif isinstance(parameters.source, nn.Module):
            registered.add_buffers(parameters.source, after_step=dict)  # This does not shift the script's objects.

        self._handover = Handover(store, facts, self.frozen, registered.untrained_modules)
        self._may_differ = store.replaces
        """Whether any untrained state that this worker has, or registers later, may differ from the job's."""
        self._restored: list[str] = []
        self._settled: set[str] = set()

    @property
    def is_stale(self) -> bool:
        """Whether this worker has untrained state that may differ from the job's, and waits for a `Handover`."""
        return self._may_differ and self._handover.has_state

    def check_stale(self) -> bool:
        """Mark this worker as stale if its trained weights contain NaN, and return `is_stale`.

        Call it before a round, so that the round which leaves the worker out already carries its request for a
        handover. The check is skipped in a job that leaves no worker out.
        """
        if self._may_be_left_out and self._handover.has_state and not self._may_differ:
            # A norm is NaN if any element of its tensor is.
            self._may_differ = any(map(math.isnan, norms(list(trained_tensors(self._parameters).values()))))
        return self.is_stale

    def before_round(self) -> None:
        """Add a handover request to the round if this worker is stale.

        It also removes the frozen weights that were modified from the job's description.
        """
        self._handover.before_round(self.is_stale)
        self._description.forget_weights(self.frozen.modified.known)

    def mark_stale(self) -> None:
        """Mark this worker as stale, if it has untrained state, after it was left out of a round as faulty.

        Its untrained state may be corrupt too. This only sets a flag, and the next round carries the request for a
        handover.
        """
        self._may_differ = self._handover.has_state

    def after_round(self) -> bool:
        """Serve or complete the round's handover requests, and return whether this worker has received state.

        If it has, the restored tensors are recorded for `take_restored`.
        """
        outcome = self._handover.after_round(self._may_differ)
        if outcome is not Outcome.NONE:
            self._may_differ = False
        if outcome is Outcome.RECEIVED:
            self._restored = sorted(self.frozen.loaded)
        return outcome is Outcome.RECEIVED

    def equalize(self, names: Iterable[str]) -> None:
        """Give all workers rank 0's values of these frozen tensors, and record them as settled for checkpoints.

        All workers must call it with the same names. Rank 0 logs it if the values differed.
        """
        tensors = {name: self._parameters.frozen[name] for name in names}

        # A stale worker marks its values as such, because they may not be the job's.
        stale_names = tensors if self.is_stale else ()
        differed = equalize_workers(
            self._store, tensors, "edited frozen parameters", tensors, stale_names, any_precision=True
        )

        if differed and self._store.rank == 0:
            text = "the workers set %r, or other frozen tensors, to different values: all use worker 0's"
            log.info(text, next(iter(tensors)))

        self.frozen.notes[_SETTLED] = sorted({*self.frozen.notes.get(_SETTLED, ()), *tensors})

    def take_restored(self) -> list[str]:
        """Return and forget the names of the frozen tensors that a checkpoint or a handover has set."""
        names = self._restored
        self._restored = []
        return names

    def take_settled(self) -> set[str]:
        """Return and forget the names of the frozen parameters that were already equalized in a loaded checkpoint.

        The workers had acted on the changes of these parameters before they saved.
        """
        names = self._settled
        self._settled = set()
        return names

    def load(self, frozen_state: Mapping[str, Any]) -> None:
        """Load the frozen tensors from a checkpoint's state, and warn if the job differs from the checkpoint's.

        The loaded names are recorded for `take_restored`.

        `compare_loaded` must be called next.
        """
        self.frozen.load_state_dict(frozen_state)
        self._restored += self.frozen.loaded
        self._description.compare_loaded(self.frozen.modified.known)

    def compare_loaded(self, has_own_state: bool) -> None:
        """All-gather which workers have loaded untrained state, and become stale if only others have.

        It also collects all workers' settled parameters for `take_settled`. All workers must call it.
        """
        report = (has_own_state, self.frozen.notes.get(_SETTLED, []))
        by_rank = self._store.group.all_gather(report, "the loaded state", tuple[bool, list[str]])
        self._may_differ = not has_own_state and any(has_state for has_state, _ in by_rank.values())
        self._settled = {name for _, names in by_rank.values() for name in names}

    def _compare_initial(self, were_sent: bool) -> None:
        """Compare the initial values of the unmodified frozen weights with the job's. Raises MismatchError.

        Call it after a checkpoint has set the modified weights, whose initial values do not matter. `were_sent` says
        that the frozen weights were broadcast.
        """
        modified = self.frozen.modified
        initial = {name: tensor for name, tensor in modified.frozen.items() if name not in modified.known}

        # A replacement worker has then received the job's current values, and not the initial ones.
        if were_sent and self._store.replaces:
            initial = {}
        self._description.compare(Subject.WEIGHTS, describe_weights(initial))


def _frozen_state(parameters: Parameters) -> FrozenState:
    """Create the `FrozenState` that tracks a model's modified frozen tensors.

    For a sharded model behind one worker, it gathers them from the shards.
    """
    if isinstance(parameters, GatheredParameters):
        return FrozenState(parameters.modified, parameters.module, parameters.frozen, parameters.gather_frozen)
    return FrozenState(ModifiedFrozen(parameters.frozen, lambda: parameters.tensors.values()), parameters.module)
