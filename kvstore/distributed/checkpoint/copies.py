"""`CheckpointCopy`: one worker's part of a periodic checkpoint, while it is in memory.

`LocalSteps` makes a round's copy while the previous one is still in reserve. Two copies of AdamW's state would take
four times the model's memory. So a large copy gives its memory to the next copy, and then shares that copy's moments,
which are a round newer than its weights. A job resumes from it only if the newer round never completes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field

from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.registry import UNSENT_PROGRESS, KeepSettings, WithSettings
from kvstore.runtime.data_loaders import SIGTERM_GRACE_SECONDS
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import UserState

LARGE_BYTES = 64_000_000
"""The size of a worker's own state from which a copy gives its memory to the next one."""

States = dict[str, NDArray]


@dataclass(eq=False)
class CheckpointCopy:
    """One worker's in-memory copy of the state that changes between pushes, for the checkpoint of round `number`.

    Attributes:
        leads: Whether this worker tells the servers to write.
        model: The replicated registered state, if this worker leads.
        own: The worker's own registered state. None means that it writes no file of its own.
        in_reserve: Whether no checkpoint is due, so that the copy is written only if a worker is told to stop.
        servers_part: The servers' part as a `LocalCopy` has made it, if this machine keeps one.
        previous: The large copy whose memory this one takes, until this one has replaced it.
    """

    number: int
    leads: bool
    user_state: UserState
    model: States = field(default_factory=dict)
    own: States | None = field(default_factory=dict)
    in_reserve: bool = False
    servers_part: Checkpoint | None = None
    previous: CheckpointCopy | None = None
    _settings: dict[str, WithSettings] = field(default_factory=dict)
    """For each optimizer whose state this copy has given up, a function that adds its settings to newer moments."""
    _was_large: bool = False
    _changing: threading.Lock = field(default_factory=threading.Lock)
    """Held while `own` lacks its optimizer state, during `update_own`."""

    @property
    def is_large(self) -> bool:
        """Whether `own` has `LARGE_BYTES` or more, or had at an earlier read of this property.

        So it stays true after the copy has given up its memory.
        """
        self._was_large |= sum(state.nbytes for state in (self.own or {}).values()) >= LARGE_BYTES
        return self._was_large

    @property
    def has_newer_moments(self) -> bool:
        """Whether this copy has given up its optimizer state, and shares the moments of the next round's copy."""
        return bool(self._settings)

    def update_own(self, serialize: Callable[[], States | None], optimizers: Mapping[str, KeepSettings]) -> None:
        """Add the states that `serialize` returns to `own`. If it returns None or raises, `own` becomes None.

        `optimizers` names the states that belong to optimizers. Large copies drop those first, so that `serialize` can
        reuse their memory. The `previous` copy then gets the new moments, combined with its own optimizer settings.
        """
        previous = self.previous
        states = None
        if previous is not None:
            previous._prepare_to_give(optimizers)

        # The locks keep a writing thread from reading a copy while it lacks its optimizer.
        large_copies = [copy for copy in (previous, self) if copy is not None and optimizers and copy.is_large]
        with ExitStack() as stack:
            for copy in large_copies:
                stack.enter_context(copy._changing)
                copy._forget(optimizers)
            try:
                states = serialize()
            finally:
                # Even after Ctrl-C, no file may look complete without its optimizer.
                self._add(states)
                if previous is not None and optimizers:
                    previous._take_newer(states)

    def distrust(self) -> None:
        """Set the `previous` copy's `own` to None, if there is such a copy, because this copy's round has failed.

        The cause may be a NaN in the optimizer's state, which the previous copy shares. This copy is unchanged.
        """
        if self.previous is not None:
            self.previous.own = None

    def own_to_write(self) -> States | None:
        """Return `own` to the writing thread, once no update is in progress. Return None if that wait times out.

        The memory is not reused while the writing thread holds the result.
        """
        # Gathering shards hangs if another process has died.
        if not self._changing.acquire(timeout=SIGTERM_GRACE_SECONDS):
            return None
        try:
            return self.own
        finally:
            self._changing.release()

    def _prepare_to_give(self, optimizers: Mapping[str, KeepSettings]) -> None:
        """Save the optimizers' settings and drop the unsent progress, before the next copy takes this one's memory."""
        own = self.own or {}

        # Each optimizer's settings are saved only once.
        for name in own.keys() & optimizers.keys() - self._settings.keys():
            self._settings[name] = optimizers[name](own[name])
        self._forget([name for name in own if name.startswith(UNSENT_PROGRESS)])

    def _take_newer(self, states: States | None) -> None:
        """Add the next copy's optimizer `states` to `own`, combined with this copy's saved settings.

        `own` becomes None if `states` is None, or does not fit those settings.
        """
        combined = {
            name: combine(states[name]) for name, combine in self._settings.items() if states and name in states
        }
        self._add(None if states is None or any(state is None for state in combined.values()) else combined)

    def _forget(self, names: Collection[str]) -> None:
        """Replace `own` by a new dict without the states of these names. If `own` is None, it stays None."""
        if self.own is not None:
            self.own = {name: state for name, state in self.own.items() if name not in names}

    def _add(self, states: States | None) -> None:
        """Merge `states` into `own`. If either is None, `own` becomes None, so that no file is written."""
        self.own = None if self.own is None or states is None else self.own | states
