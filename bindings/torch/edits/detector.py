"""Decides which changes of the trained parameters are external updates, from fingerprints around optimizer steps."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import torch
from kvstore.bindings.torch.edits.fingerprints import ROUNDING, are_comparable, fingerprints, norms, start_norms
from kvstore.bindings.torch.edits.max_norm import renormalized_tables
from kvstore.bindings.torch.model.parameters import Parameters, as_stored, refused
from kvstore.torch_internals import for_each
from torch import Tensor

log = logging.getLogger("kvstore")

RECURRING = 20
"""An edit of the whole model that repeats within this many steps is part of the optimizer, as Lookahead's is."""


@dataclass
class _Track:
    """The fingerprint of one tensor, and its changes by optimizers: in the last step, this window and the last one."""

    fingerprint: Tensor
    step: Tensor
    window: Tensor
    last_window: Tensor
    steps: int = 0
    """How often an optimizer that has the tensor has stepped."""
    edits: tuple[tuple[int, float], ...] = ()
    """The step and size of its last two edits."""

    def is_routine(self, size: float) -> bool:
        """Note an edit. Return whether the two steps before had similar ones, as an update by hand makes them."""
        earlier = self.edits
        self.edits = (*self.edits[-1:], (self.steps, size))
        in_a_row = [step for step, _ in earlier] == [self.steps - 2, self.steps - 1]
        return in_a_row and size <= 4 * max(other for _, other in earlier)


class Edits:
    """Detects external updates of the trained parameters: edits too large to count as training.

    Small edits, such as clamping or applying a mask after each step, are part of training. An edit is an external
    update if it is twice as large as the tensor's movement over a window of steps. An edit of most tensors at once,
    such as a rollback, only has to be twice as large as one step in one of them. An embedding with `max_norm`
    edits its table in each forward pass, so that table counts only along with most other tensors.
    """

    def __init__(self, parameters: Parameters, resumed: bool = False, enabled: bool = True) -> None:
        """Args:
        resumed: undo external updates before the first step, where the script repeats what it did at its start.
        enabled: the bindings' `detect_edits`. If False, no weight is read and no update is ever reported.
        """
        self._parameters = parameters
        self._enabled = check_switch(enabled)
        self._tracks: dict[str, _Track] = {}
        self.untracked: list[Tensor] = []
        """Tensors with a gradient that the last optimizer to step these parameters had besides them."""
        self._updates: dict[str, None] = {}
        self._unjudged: tuple[list[str], Callable[[], list[float]]] | None = None
        """The parameters of a comparison that the device may still be working on, and the sizes of their changes."""
        self._since_whole = RECURRING
        resumed_values = parameters.tensors if resumed and enabled else {}
        self._resumed = {name: as_stored(tensor).to("cpu", copy=True) for name, tensor in resumed_values.items()}
        self.accept(parameters.tensors)

    def accept(self, names: Iterable[str]) -> None:
        """Take the current values of these parameters as known; call it after writing to them."""
        self._judge()
        for name, current in self._read(names).items() if self._enabled else ():
            track = self._tracks.get(name)
            if track is not None and are_comparable(track.fingerprint, current):
                track.fingerprint = current
            else:
                self._tracks[name] = _Track(current, *(torch.zeros_like(current) for _ in range(3)))

    def detect(self, names: Iterable[str]) -> list[str]:
        """Compare these parameters with their known values; return the external updates, and note them for `take`."""
        self._compare(names)
        return self._judge()

    def fingerprints(self) -> dict[str, Tensor]:
        """Return the fingerprints of the known values."""
        return {name: track.fingerprint for name, track in self._tracks.items()}

    def take(self) -> list[str]:
        """Return the parameters with an external update since the last call."""
        self._judge()
        updates = self._updates
        self._updates = {}
        return [name for name in updates if name in self._parameters.tensors]

    def trust_next_edit(self) -> None:
        """Do not undo external updates in a resumed job: the user is restoring a checkpoint on purpose."""
        self._resumed = {}

    def optimized(self) -> list[str]:
        """Return the parameters that some `torch.optim.Optimizer` steps. The others' changes may be manual updates."""
        return [name for name in self._parameters.tensors if name in self._tracks and self._tracks[name].steps]

    def end_window(self) -> None:
        """Begin the next window of steps."""
        self._judge()
        self._resumed = {}
        self._tracks = {name: track for name, track in self._tracks.items() if name in self._parameters.tensors}
        for track in self._tracks.values():
            track.last_window, track.window = track.window, torch.zeros_like(track.window)

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Compare the optimizer's parameters, before its step changes them.

        Only `take` and `after_step` wait for the result. A device has the step to work on in the latter.
        """
        names = self._parameters.names_in(optimizer)
        if names:
            self.untracked = self._parameters.untracked(optimizer)
            self._compare(names)
            if self._resumed:  # an update has to be undone before the step
                self._judge()

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Count the changes since `before_step` as training."""
        names = self._parameters.names_in(optimizer)
        if not names or not self._enabled:
            return
        by_name = self._read(names)
        found = [*by_name.values()]
        self._judge()
        self._since_whole += 1
        tracks = [self._tracks[name] for name in by_name]
        steps = for_each("sub", found, [track.fingerprint for track in tracks])
        windows = for_each("add", [track.window for track in tracks], steps)
        for track, current, step, window in zip(tracks, found, steps, windows, strict=True):
            track.fingerprint = current
            track.step = step
            track.window = window
            track.steps += 1

    def _read(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Return fingerprints in the model's order, so that the same names give the same buckets, and equal bits."""
        wanted = set(names)
        return fingerprints({name: tensor for name, tensor in self._parameters.tensors.items() if name in wanted})

    def _compare(self, names: Iterable[str]) -> None:
        """Begin to compare these parameters with their known values. It does not wait for the device."""
        self._judge()
        if not self._enabled:
            return
        found = self._read(names)
        for name, current in list(found.items()):
            track = self._tracks.get(name)
            if track is None or not self._parameters.fits(name):  # a change of structure, which the binding handles
                self.accept([name])
                del found[name]
            elif not are_comparable(track.fingerprint, current):
                track.fingerprint, track.step = track.fingerprint.to(current), track.step.to(current)
                track.window, track.last_window = track.window.to(current), track.last_window.to(current)
        if found:
            tracks = [self._tracks[name] for name in found]
            changes = for_each("sub", [*found.values()], [track.fingerprint for track in tracks])
            self._unjudged = [*found], start_norms(changes)
            for track, current in zip(tracks, found.values(), strict=True):
                track.fingerprint = current

    def _judge(self) -> list[str]:
        """Finish the last comparison, before anything changes the tracks. Return its external updates."""
        if self._unjudged is None:
            return []
        (compared, sizes), self._unjudged = self._unjudged, None
        tensors = self._parameters.tensors
        edited = {name: size for name, size in zip(compared, sizes(), strict=True) if size and name in tensors}
        tables = renormalized_tables({name: tensors[name] for name in edited}, self._parameters.module)
        others = {name: size for name, size in edited.items() if name not in tables}
        candidates = len(compared) - len(tables)
        large = self._large(others, candidates) if others else []
        updates = self._undone_if_resumed(large + tables if 2 * len(large) > candidates else large, compared)
        self._updates |= dict.fromkeys(updates)
        return updates

    def _large(self, edited: Mapping[str, float], compared: int) -> list[str]:
        """Return the external updates among edits of these sizes. Replacing NaN by numbers is one, the reverse not."""
        tracks = [self._tracks[name] for name in edited]
        scales = iter(norms([part for t in tracks for part in (t.fingerprint, t.step, t.window, t.last_window)]))
        real = []
        above_window = []
        above_step = False
        for (name, size), track in zip(edited.items(), tracks, strict=True):
            value, step, window, last_window = (next(scales) for _ in range(4))
            if not math.isfinite(value) or size <= ROUNDING * value or track.is_routine(size):
                continue
            real.append(name)
            above_step |= not size <= 2 * step
            if not any(size <= 2 * movement for movement in (step, window, last_window)):
                above_window.append(name)
        if 2 * len(real) <= compared or not above_step:
            return above_window
        recurring = self._since_whole < RECURRING
        self._since_whole = 0
        return above_window if recurring else real

    def _undone_if_resumed(self, updates: list[str], compared: Iterable[str]) -> list[str]:
        saved = {name: self._resumed.pop(name) for name in compared if name in self._resumed}
        if undone := [name for name in updates if name in saved]:
            for name in undone:
                as_stored(self._parameters.tensors[name].data).copy_(saved[name])
            self.accept(undone)
            log.warning(
                "%d parameters, such as %r, were modified before the first step of a resumed job, and are reset to "
                "the job's values. Load initial weights before creating the binding",
                len(undone),
                undone[0],
            )
        return [name for name in updates if name not in saved]


def check_switch(value: object, name: str = "detect_edits") -> bool:
    """Return the value of a binding's argument. Raise ParameterError unless it is a bool."""
    if not isinstance(value, bool):
        raise refused(name, repr(value), "True or False")
    return value
