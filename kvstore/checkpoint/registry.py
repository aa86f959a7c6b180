"""The objects that bindings register with a store, such as a model, an optimizer or a scheduler.

`save`, periodic checkpoints, `load` and `--resume` all use this one registry. It sees only named bytes, and refers to
its entries weakly, so it does not keep a discarded model alive.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar
from weakref import WeakMethod, WeakValueDictionary

from kvstore.checkpoint.format import USER_STATE, Checkpoint
from kvstore.errors import CheckpointError, KVStoreError
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

UNSENT_PROGRESS = "kept state of unsent progress/"
"""Begins the names of arrays that `LocalSteps` adds to a worker's periodic checkpoint. They belong to no entry."""

WithSettings = Callable[[NDArray], Any]
"""Returns a newer state with the settings of an older one, as an array or `Streamed`; None if the two do not fit."""
KeepSettings = Callable[[NDArray], WithSettings]
"""Takes the older state, and keeps no reference to its memory."""


@dataclass
class Entry:
    """One registered object.

    Attributes:
        label: names it in messages.
        replicated: its state is equal on all ranks, so only one of them saves it.
        serialize: returns its state for `save`. An entry without `restore` may return None, and is left out then.
        restore: loads a state, given a description of its source. None leaves that to an `after_load` method.
        serialize_periodic: returns its state for a periodic checkpoint; None leaves it out of those. For a replicated
            object it may reuse memory, since it is not called again before its last result is written.
        keep_settings: for an optimizer, whose moments of the next round serve too. A large one is in memory once.
    """

    label: str
    replicated: bool
    serialize: Callable[[], NDArray | None]
    restore: Callable[[NDArray, str], None] | None = None
    serialize_periodic: Callable[[], NDArray | None] | None = None
    keep_settings: KeepSettings | None = None

    _ends_with_local_steps: ClassVar[bool] = False
    """Whether it belongs to a `LocalSteps`, which holds it for as long as checkpoints need it."""


class Registry:
    """The entries of one store, by name."""

    def __init__(self) -> None:
        self.unclaimed: dict[str, NDArray] = {}
        """States that `load` or `--resume` has read for objects that are not registered yet."""
        self._entries: WeakValueDictionary[str, Entry] = WeakValueDictionary()
        self._listeners: list[WeakMethod[Callable[[Checkpoint], None]]] = []

    @property
    def in_use(self) -> bool:
        return bool(self._entries)

    def add(self, name: str, entry: Entry) -> NDArray | None:
        """Register an entry for as long as the caller holds it. Return its unclaimed state, if any."""
        self._entries[name] = entry
        return self.unclaimed.pop(name, None)

    def after_load(self, method: Callable[[Checkpoint], None]) -> None:
        self._listeners.append(WeakMethod(method))

    def optimizers(self) -> dict[str, KeepSettings]:
        return {name: entry.keep_settings for name, entry in list(self._entries.items()) if entry.keep_settings}

    def states(
        self, replicated: bool, periodic: bool = False, names: Collection[str] | None = None
    ) -> dict[str, NDArray]:
        """Serialize the replicated entries, or the others; all of them, or those with these `names`.

        Raises CheckpointError if one cannot be serialized.
        """
        states = {}
        for name, entry in list(self._entries.items()):
            serialize = entry.serialize_periodic if periodic else entry.serialize
            if serialize is not None and entry.replicated == replicated and (names is None or name in names):
                try:
                    state = serialize()
                except KVStoreError as error:
                    raise CheckpointError(f"the state of {entry.label} cannot be saved: {error}") from error
                if state is not None:
                    states[name] = state
        return states

    @contextlib.contextmanager
    def restoring(self, checkpoint: Checkpoint, source: str) -> Iterator[None]:
        """Load the registered state. If that or the block fails, every entry gets its previous state back."""
        with contextlib.ExitStack() as undo:
            for name, entry in list(self._entries.items()):
                if entry.restore is not None and name in checkpoint.registered:
                    previous = entry.serialize()
                    assert previous is not None
                    undo.callback(entry.restore, previous, "its previous state")
                    entry.restore(checkpoint.registered[name], f"the entry for {entry.label} in {source}")
            yield
            undo.pop_all()

    def finish_load(self, checkpoint: Checkpoint, source: str, rank: int) -> None:
        """Warn of state that only the checkpoint or only the script has, and call the `after_load` methods."""
        entries = dict(self._entries)
        saved = checkpoint.registered
        self.unclaimed = {
            name: state for name, state in saved.items() if name not in entries and not name.startswith(UNSENT_PROGRESS)
        }
        if USER_STATE not in checkpoint.extra:  # written when `save` held keys only: the script restores the rest
            return
        if missing := [entry.label for name, entry in entries.items() if entry.restore and name not in saved]:
            log.warning(
                "%s has no state of %s for worker %d, which keeps its current state", source, ", ".join(missing), rank
            )
        if entries:
            self.warn_of_unclaimed(source)
        for listener in self._listeners:
            if (method := listener()) is not None:
                method(checkpoint)

    def warn_of_unclaimed(self, source: str) -> None:
        if self.unclaimed:
            log.warning(
                "%s contains the state of %d more objects than are registered: call register_state as in the run that "
                "saved it",
                source,
                len(self.unclaimed),
            )
