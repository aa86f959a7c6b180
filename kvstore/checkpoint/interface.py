"""`Checkpoints`: the interface through which bindings take part in a store's checkpoints, as `store.checkpoints`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.placement import MachinePlacement
from kvstore.checkpoint.registry import Entry, Registry
from kvstore.checkpoint.start import Origin, Start
from kvstore.checkpoint.steps import StepCheckpoints
from kvstore.errors import MismatchError
from kvstore.group.initial_weights import InitialWeights
from kvstore.group.mismatch import RESUME_ADVICE
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import UserState
from kvstore.values.user_state import LibraryState


class Checkpoints:
    """A store's checkpoint interface for the bindings: registers state, and says how this worker started.

    This is the implementation for a single-process store. `DistCheckpoints` extends it for a distributed job.

    Attributes:
        user_state: `KVStore.user_state` together with the library's own entries, which that property hides.
        periodic: Whether the job has a directory for periodic checkpoints.
        start: How this worker began the current training run.
        is_named: Whether `--resume` names the checkpoint that the job resumed from. The user then accepts other
            initial weights, data and optimizer settings.
        initial_weights: Records and checks the script's initial weights, in a job with periodic checkpoints.
        command_difference: How this run's command differs from that of the checkpoint's training, unless the user has
            accepted that. It is the same on all workers that began the job.
        elastic: Whether workers may join and leave the job (`--max-workers`).
        steps: Lets `LocalSteps` choose the step that a periodic checkpoint holds.
    """

    periodic = False
    start = Start()
    is_named = False
    initial_weights: InitialWeights | None = None
    command_difference = ""
    elastic = False

    def __init__(self, save: Callable[[Path], None] | None = None) -> None:
        """Start with empty user state and an empty registry.

        `save` is the store's function, which `save_servers` calls. A subclass that overrides that method passes none.
        """
        self.user_state: UserState = {}
        self.registry = Registry()
        self.steps = StepCheckpoints()
        self._save = save

    @property
    def resuming(self) -> bool:
        """Whether the current run started from a checkpoint with `--resume`. False on a replacement worker."""
        return self.start.origin is Origin.CHECKPOINT

    @property
    def lacks_own_checkpoint(self) -> bool:
        """Whether this worker enters the training midway without a checkpoint of its own.

        It does as a replacement, or if it had no file in the checkpoint from which an elastic job resumed.
        """
        return self.start.is_newcomer

    @property
    def library_state(self) -> LibraryState:
        """A view of the library's own entries in `user_state`. Do not keep it, since that dictionary gets replaced."""
        return LibraryState(self.user_state)

    @property
    def periodic_due(self) -> bool:
        """Whether a periodic checkpoint is taken at the first push of the next step. Never under `LocalSteps`.

        This base class always returns False.
        """
        return False

    @property
    def workers_replaceable(self) -> bool:
        """Whether the job replaces lost workers. A replacement takes no part in broadcasts, `save` or `load`.

        This base class always returns False.
        """
        return False

    def placement(self) -> MachinePlacement:
        """Return this worker's `MachinePlacement`. In a single-process store, it has the default values."""
        return MachinePlacement()

    def register(self, name: str, entry: Entry) -> NDArray | None:
        """Include an object in checkpoints under `name`, for as long as the caller holds `entry`.

        Returns:
            The state that `load` or `--resume` has already read for this name, or None. After `--resume`, only rank 0
            gets replicated state.
        """
        return self.registry.add(name, entry)

    def refuse_other_command(self) -> None:
        """Raise MismatchError if there is a `command_difference`. Call this if the data itself cannot be compared."""
        if self.command_difference:
            raise MismatchError(
                f"this run's command is not that of the checkpoint's training, so its data may be another project's: "
                f"{self.command_difference}{RESUME_ADVICE}"
            )

    def forget_earlier_run(self) -> None:
        """Forget how this worker began, because the script begins another training run.

        That run gets nothing from the checkpoint that the job resumed from. The registry and `user_state` stay as they
        are.
        """
        self.command_difference = ""
        self.start = Start()

    def after_load(self, method: Callable[[Checkpoint], None]) -> None:
        """Register a bound method to be called with the checkpoint at the end of each `load`. It may use the store."""
        self.registry.after_load(method)

    def save_servers(self, path: Path) -> Checkpoint:
        """Write the keys and the optimizer to `path`, and return the rest of this worker's codec state.

        A single-process store writes everything with `save`, and returns an empty checkpoint. In a distributed job, the
        lowest live rank writes the file. It waits for no other worker, so call it after this worker has pulled its last
        round. Raises `CheckpointError`.
        """
        assert self._save is not None
        self._save(path)
        return Checkpoint()

    def latest_worker_state(self, ranks: Sequence[int]) -> tuple[str, Checkpoint] | None:
        """Return a description and the content of the latest periodic file that one of `ranks` wrote in this job.

        The result is None if there is none, as always in a single-process store. An elastic job falls back on the
        checkpoint that it resumed from.
        """
        return None
