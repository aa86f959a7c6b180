"""`Copy`: one worker's part of a periodic checkpoint, while it is in memory.

`LocalSteps` makes a round's copy while the previous one is still in reserve. Two copies of AdamW's state would take
four times the model's memory. So a large copy gives its memory to the next one, and then shares that one's
moments, which are a round newer than its weights. It is resumed from only if the newer round never completes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field

from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.registry import UNSENT_PROGRESS, KeepSettings, WithSettings
from kvstore.runtime.termination import PATIENCE
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import UserState

LARGE_BYTES = 64_000_000

States = dict[str, NDArray]


@dataclass(eq=False)
class Copy:
    """One worker's copy of the state that changes between pushes, for the checkpoint of round `number`.

    Attributes:
        leads: whether this worker tells the servers to write.
        model: the replicated registered state, if it leads.
        own: its own registered state. None: it writes no file of its own.
        in_reserve: no checkpoint is due.
        servers_part: that of a `LocalCopy`, if this machine keeps one.
        previous: the large copy whose memory this one takes, until this one has replaced it.
    """

    number: int
    leads: bool
    user_state: UserState
    model: States = field(default_factory=dict)
    own: States | None = field(default_factory=dict)
    in_reserve: bool = False
    servers_part: Checkpoint | None = None
    previous: Copy | None = None
    _settings: dict[str, WithSettings] = field(default_factory=dict)
    _was_large: bool = False
    _changing: threading.Lock = field(default_factory=threading.Lock)

    @property
    def is_large(self) -> bool:
        """It stays so when it gives up memory."""
        self._was_large |= sum(state.nbytes for state in (self.own or {}).values()) >= LARGE_BYTES
        return self._was_large

    @property
    def has_newer_moments(self) -> bool:
        return bool(self._settings)

    def update_own(self, serialize: Callable[[], States | None], optimizers: Mapping[str, KeepSettings]) -> None:
        """Add the states that `serialize` returns, or None for a failure. `optimizers` are among them."""
        previous = self.previous
        states = None
        if previous is not None:
            previous._prepare_to_give(optimizers)
        givers = [copy for copy in (previous, self) if copy is not None and optimizers and copy.is_large]
        with ExitStack() as stack:
            for copy in givers:
                stack.enter_context(copy._changing)
                copy._forget(optimizers)
            try:
                states = serialize()
            finally:  # after Ctrl-C too, no file may look complete without its optimizer
                self._add(states)
                if previous is not None and optimizers:
                    previous._take_newer(states)

    def distrust(self) -> None:
        """Its round has failed, perhaps by a NaN in the optimizer's state. The previous copy must not keep that."""
        if self.previous is not None:
            self.previous.own = None

    def own_to_write(self) -> States | None:
        """Return `own` to the thread that writes. Its memory is not reused while that thread holds it."""
        if not self._changing.acquire(timeout=PATIENCE):  # gathering shards hangs if another process has died
            return None
        try:
            return self.own
        finally:
            self._changing.release()

    def _prepare_to_give(self, optimizers: Mapping[str, KeepSettings]) -> None:
        own = self.own or {}
        for name in own.keys() & optimizers.keys() - self._settings.keys():
            self._settings[name] = optimizers[name](own[name])
        self._forget([name for name in own if name.startswith(UNSENT_PROGRESS)])

    def _take_newer(self, states: States | None) -> None:
        found = {name: combine(states[name]) for name, combine in self._settings.items() if states and name in states}
        self._add(None if states is None or any(state is None for state in found.values()) else found)

    def _forget(self, names: Collection[str]) -> None:
        if self.own is not None:
            self.own = {name: state for name, state in self.own.items() if name not in names}

    def _add(self, states: States | None) -> None:
        self.own = None if self.own is None or states is None else self.own | states
