"""The objects that bindings register with a store, such as a model, an optimizer or a scheduler.

`save`, periodic checkpoints, `load` and `--resume` all use this one registry. It sees only named bytes, and refers to
its entries weakly, so it does not keep a discarded model alive.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar
from weakref import WeakMethod, WeakValueDictionary

from kvstore.checkpoint.format import USER_STATE, Checkpoint
from kvstore.errors import CheckpointError, KVStoreError
from kvstore.terminal import inform
from kvstore.values.dtypes import NDArray

UNSENT_PROGRESS = "kept state of unsent progress/"
"""The prefix of the names of the arrays that `LocalSteps` adds to a worker's periodic checkpoint.

They belong to no entry.
"""

WithSettings = Callable[[NDArray], Any]
"""A function that returns a newer optimizer state with the settings of an older one.

The result is an array or `Streamed`, or None if the two states do not fit.
"""
KeepSettings = Callable[[NDArray], WithSettings]
"""A function that takes the older state and returns its `WithSettings`, keeping no reference to its memory."""


@dataclass
class Entry:
    """One registered object, as the callbacks that save and restore its state.

    Attributes:
        label: The object's name in messages.
        replicated: Whether its state is equal on all ranks, so that only one of them saves it.
        serialize: Returns its state for `save`. An entry without `restore` may return None, and is then left out.
        restore: Loads a state, given a description of its source. None leaves that to an `after_load` method.
        serialize_periodic: Returns its state for a periodic checkpoint. None leaves it out of those. For a replicated
            object it may reuse memory, since it is not called again before its last result is written.
        keep_settings: For an optimizer, whose moments of the next round are good enough for a checkpoint. So a large
            optimizer is in memory only once.
        is_optional: Whether a checkpoint may lack it, as those of earlier releases do.
    """

    label: str
    replicated: bool
    serialize: Callable[[], NDArray | None]
    restore: Callable[[NDArray, str], None] | None = None
    serialize_periodic: Callable[[], NDArray | None] | None = None
    keep_settings: KeepSettings | None = None
    is_optional: bool = False

    _ends_with_local_steps: ClassVar[bool] = False
    """Whether the entry belongs to a `LocalSteps`, which holds it for as long as checkpoints need it."""


class Registry:
    """The objects that are registered for one store's checkpoints, by name. It refers to them weakly."""

    def __init__(self) -> None:
        self.unclaimed: dict[str, NDArray] = {}
        """States that `load` or `--resume` has read for objects that are not registered yet."""
        self._entries: WeakValueDictionary[str, Entry] = WeakValueDictionary()
        self._listeners: list[WeakMethod[Callable[[Checkpoint], None]]] = []

    @property
    def in_use(self) -> bool:
        """Whether any entry is currently registered."""
        return bool(self._entries)

    @property
    def has_own_state(self) -> bool:
        """Whether `save` is certain to get a state from an entry that is not replicated."""
        return any(entry.restore and not entry.replicated for entry in list(self._entries.values()))

    def add(self, name: str, entry: Entry) -> NDArray | None:
        """Register `entry` for as long as the caller holds it.

        An earlier entry of that name is replaced silently. The state is not restored: that is left to the caller.

        Remove and return the unclaimed state of `name`, if any.
        """
        self._entries[name] = entry
        return self.unclaimed.pop(name, None)

    def after_load(self, method: Callable[[Checkpoint], None]) -> None:
        """Register a bound method, held weakly, that `finish_load` calls with the loaded checkpoint."""
        self._listeners.append(WeakMethod(method))

    def optimizers(self) -> dict[str, KeepSettings]:
        """Return the `keep_settings` function of each entry that has one, by name."""
        return {name: entry.keep_settings for name, entry in list(self._entries.items()) if entry.keep_settings}

    def states(
        self, replicated: bool, periodic: bool = False, names: Collection[str] | None = None
    ) -> dict[str, NDArray]:
        """Serialize the entries whose `replicated` flag equals the argument, and return their states by name.

        With `periodic`, each entry's `serialize_periodic` is used. `names` limits the entries. An entry without a state
        is left out. Raises `CheckpointError` if one cannot be serialized.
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
        """Restore the entries from `checkpoint`, and roll all of them back if that or the `with` block fails.

        The entries are restored before the block runs, and each one's current state is serialized first, for the
        rollback. Entries without `restore`, or without a state in the checkpoint, are skipped.

        `source` describes the checkpoint in error messages.
        """
        # Each entry's current state is saved first. The stack restores it, unless `pop_all` is reached.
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
        """Finish a `load`: keep the unclaimed states, report mismatches, and call the `after_load` methods.

        A mismatch is state that only the checkpoint or only the script has, as on a rank that did not exist at the
        save. For a file that predates registered state, there are no reports and no calls.
        """
        entries = dict(self._entries)
        saved = checkpoint.registered
        self.unclaimed = {
            name: state for name, state in saved.items() if name not in entries and not name.startswith(UNSENT_PROGRESS)
        }

        # This file was written when `save` held only keys. The script restores the rest.
        if USER_STATE not in checkpoint.extra:
            return

        required = {name: entry for name, entry in entries.items() if entry.restore and not entry.is_optional}
        if missing := [entry.label for name, entry in required.items() if name not in saved]:
            text = "%s has no state of %s for worker %d, which keeps its current state"
            inform(text, source, ", ".join(missing), rank)
        if entries:
            self.report_unclaimed(source)

        for listener in self._listeners:
            if (method := listener()) is not None:
                method(checkpoint)

    def report_unclaimed(self, source: str) -> None:
        """Tell the user if the checkpoint `source` had the state of objects that are not registered yet."""
        if self.unclaimed:
            inform(
                "%s contains the state of %d more objects than are registered. Each gets its state at register_state",
                source,
                len(self.unclaimed),
            )
