"""Decides which changes of the trained parameters are external updates, from fingerprints around optimizer steps."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import torch
from kvstore.bindings.torch.edits.fingerprints import ROUNDING, are_comparable, fingerprints, norms, start_norms
from kvstore.bindings.torch.edits.max_norm import record_renormalizations, renormalized_tables
from kvstore.bindings.torch.model.parameters import Parameters, as_stored, refused
from kvstore.torch_internals import for_each
from torch import Tensor

log = logging.getLogger("kvstore")

RECURRING = 20
"""An edit of the whole model that repeats within this many steps is part of the optimizer, as Lookahead's is."""


@dataclass
class _Track:
    """One tensor's known fingerprint, and how optimizers have changed it recently.

    Attributes:
        step: The change of the fingerprint in the last step.
        window: The total change in the current window of steps.
        last_window: The total change in the previous window.
    """

    fingerprint: Tensor
    step: Tensor
    window: Tensor
    last_window: Tensor
    steps: int = 0
    """The number of steps taken by optimizers that have the tensor."""
    edits: tuple[tuple[int, float], ...] = ()
    """The step number and size of the tensor's last two edits."""

    def is_routine(self, size: float) -> bool:
        """Record an edit of this size, and return whether it looks like a manual update in every step.

        It does if the two previous steps had edits too, and this one is at most four times the larger of them.
        """
        earlier_edits = self.edits
        self.edits = (*self.edits[-1:], (self.steps, size))
        in_a_row = [step for step, _ in earlier_edits] == [self.steps - 2, self.steps - 1]
        return in_a_row and size <= 4 * max(earlier_size for _, earlier_size in earlier_edits)


class EditDetector:
    """Detects external updates of the trained parameters: edits too large to count as training.

    Small edits, such as clamping or applying a mask after each step, are part of training. An edit is an external
    update if it is twice as large as the tensor's movement over a window of steps. An edit of most tensors at once,
    such as a rollback, only has to be twice as large as one step in one of them. An embedding with `max_norm`
    edits its table in each forward pass, so that table counts only along with most other tensors.
    """

    def __init__(self, parameters: Parameters, resumed: bool = False, enabled: bool = True) -> None:
        """Take the current values of the parameters as known.

        Args:
            parameters: The binding's trained parameters.
            resumed: Undo external updates before the first step, where a resumed script repeats its initialization.
            enabled: The binding's `detect_edits`. If False, no weight is read and no update is ever reported.
        """
        self._parameters = parameters
        self._enabled = check_switch(enabled)
        self._tracks: dict[str, _Track] = {}
        self._updates: dict[str, None] = {}
        """The names of the external updates that `take` has not returned yet, as an ordered set."""
        self._unjudged: tuple[list[str], Callable[[], list[float]]] | None = None
        """The pending comparison: its parameters, and a function that waits for the sizes of their changes."""
        self._since_whole = RECURRING
        """The optimizer steps since the last edit of most tensors at once."""

        if enabled and parameters.module is None:
            record_renormalizations()

        # A resumed job keeps CPU copies of its weights, to undo an update before the first step.
        resumed_values = parameters.tensors if resumed and enabled else {}
        self._resumed = {name: as_stored(tensor).to("cpu", copy=True) for name, tensor in resumed_values.items()}
        self.accept(parameters.tensors)

    def accept(self, names: Iterable[str]) -> None:
        """Take the current values of these parameters as known. Call this after writing to them.

        It first finishes any pending comparison, and then stores their fingerprints. A tracked parameter keeps its
        history of movement, unless its fingerprint's shape, dtype or device has changed.
        """
        self._judge()
        for name, current in self._read(names).items() if self._enabled else ():
            track = self._tracks.get(name)
            if track is not None and are_comparable(track.fingerprint, current):
                track.fingerprint = current
            else:
                # A new track starts with no movement in its step and in both windows.
                self._tracks[name] = _Track(
                    current, torch.zeros_like(current), torch.zeros_like(current), torch.zeros_like(current)
                )

    def detect(self, names: Iterable[str]) -> list[str]:
        """Compare these parameters with their known values. Return the external updates, and keep them for `take`.

        This waits for the device. The current values become the known ones.
        """
        self._compare(names)
        return self._judge()

    def fingerprints(self) -> dict[str, Tensor]:
        """Return the fingerprints of the known values, by parameter name."""
        return {name: track.fingerprint for name, track in self._tracks.items()}

    def take(self) -> list[str]:
        """Return and clear the names of the parameters that have had an external update since the last call.

        It first finishes any pending comparison, and leaves out parameters that are no longer trained.
        """
        self._judge()
        updates = self._updates
        self._updates = {}
        return [name for name in updates if name in self._parameters.tensors]

    def trust_next_edit(self) -> None:
        """Stop undoing external updates in a resumed job, because the user is restoring a checkpoint on purpose."""
        self._resumed = {}

    def optimized(self) -> list[str]:
        """Return the names of the parameters that a `torch.optim.Optimizer` has stepped.

        Changes of the other parameters may be manual updates.
        """
        return [name for name in self._parameters.tensors if name in self._tracks and self._tracks[name].steps]

    def end_window(self) -> None:
        """Start the next window of steps over which movement is measured, and drop parameters that are gone.

        This also ends the undoing of updates in a resumed job.
        """
        self._judge()
        self._resumed = {}
        self._tracks = {name: track for name, track in self._tracks.items() if name in self._parameters.tensors}
        for track in self._tracks.values():
            track.last_window = track.window
            track.window = torch.zeros_like(track.window)

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Start comparing the optimizer's parameters with their known values, before its step changes them.

        The result is awaited only in `take` or `after_step`, when the device already has the step to work on, but at
        once before a resumed job's first step. An optimizer without any of these parameters is ignored.
        """
        names = self._parameters.names_in(optimizer)
        if names:
            self._compare(names)
            if self._resumed:  # An update has to be undone before the step.
                self._judge()

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record the changes of the optimizer's parameters since `before_step` as training.

        Each fingerprint's change becomes its track's last step, and is added to the window. The new values become the
        known ones. Any pending comparison is finished first.
        """
        names = self._parameters.names_in(optimizer)
        if not names or not self._enabled:
            return

        by_name = self._read(names)
        current_prints = [*by_name.values()]
        self._judge()
        self._since_whole += 1

        # Add each fingerprint's change in this step to its window.
        tracks = [self._tracks[name] for name in by_name]
        changes = for_each("sub", current_prints, [track.fingerprint for track in tracks])
        windows = for_each("add", [track.window for track in tracks], changes)
        for track, current, step, window in zip(tracks, current_prints, changes, windows, strict=True):
            track.fingerprint = current
            track.step = step
            track.window = window
            track.steps += 1

    def _read(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Return the fingerprints of these parameters, computed in the model's order.

        The same names then give the same buckets, and so identical bits.
        """
        wanted = set(names)
        return fingerprints({name: tensor for name, tensor in self._parameters.tensors.items() if name in wanted})

    def _compare(self, names: Iterable[str]) -> None:
        """Start comparing these parameters with their known values, without waiting for the device.

        `_judge` finishes the comparison. The current values become the known ones.
        """
        self._judge()
        if not self._enabled:
            return

        # Leave out new and reshaped parameters, and move a track to its parameter's current device and dtype.
        current_prints = self._read(names)
        for name, current in list(current_prints.items()):
            track = self._tracks.get(name)
            if track is None or not self._parameters.fits(name):  # The binding handles a change of structure.
                self.accept([name])
                del current_prints[name]
            elif not are_comparable(track.fingerprint, current):
                track.fingerprint = track.fingerprint.to(current)
                track.step = track.step.to(current)
                track.window = track.window.to(current)
                track.last_window = track.last_window.to(current)

        # Start the norms of the changes on the device. `_judge` waits for them.
        if current_prints:
            tracks = [self._tracks[name] for name in current_prints]
            changes = for_each("sub", [*current_prints.values()], [track.fingerprint for track in tracks])
            self._unjudged = [*current_prints], start_norms(changes)
            for track, current in zip(tracks, current_prints.values(), strict=True):
                track.fingerprint = current

    def _judge(self) -> list[str]:
        """Finish the pending comparison, if any. Return its external updates, and keep them for `take`.

        This must run before anything changes the tracks.
        """
        if self._unjudged is None:
            return []
        (compared, wait_for_sizes) = self._unjudged
        self._unjudged = None
        tensors = self._parameters.tensors
        edited = {name: size for name, size in zip(compared, wait_for_sizes(), strict=True) if size and name in tensors}

        # A table that `max_norm` renormalizes counts as updated only if most of the other parameters are.
        max_norm_tables = renormalized_tables({name: tensors[name] for name in edited}, self._parameters.module)
        others = {name: size for name, size in edited.items() if name not in max_norm_tables}
        candidates = len(compared) - len(max_norm_tables)
        large = self._large(others, candidates) if others else []
        is_most_edited = 2 * len(large) > candidates
        updates = self._undone_if_resumed(large + max_norm_tables if is_most_edited else large, compared)
        self._updates |= dict.fromkeys(updates)
        return updates

    def _large(self, edited: Mapping[str, float], compared: int) -> list[str]:
        """Return the names of the edits that are large enough to be external updates.

        Edits that leave NaN, are mere rounding, or happen in every step are ignored. Replacing NaN by numbers does
        count. An edit is large if it is more than twice the tensor's last step and its movement in each of the last two
        windows. If most tensors are edited, and one by more than twice its step, all those edits are large, unless that
        recurs within `RECURRING` steps.

        `edited` has the size of each edit, and `compared` is the number of parameters that were compared.
        """
        # Read four norms for each track, with a single wait for the device.
        tracks = [self._tracks[name] for name in edited]
        scales = iter(
            norms(
                [
                    part
                    for track_of_edit in tracks
                    for part in (
                        track_of_edit.fingerprint,
                        track_of_edit.step,
                        track_of_edit.window,
                        track_of_edit.last_window,
                    )
                ]
            )
        )
        real_edits = []
        above_window = []
        above_step = False

        for (name, size), track in zip(edited.items(), tracks, strict=True):
            value, step, window, last_window = (next(scales) for _ in range(4))

            # Skip tensors that have become NaN, mere rounding, and manual updates that happen in every step.
            if not math.isfinite(value) or size <= ROUNDING * value or track.is_routine(size):
                continue

            # The comparisons are negated so that a size of NaN, from replacing NaN by numbers, counts as large.
            real_edits.append(name)
            above_step |= not size <= 2 * step
            if not any(size <= 2 * movement for movement in (step, window, last_window)):
                above_window.append(name)

        # An edit of most tensors only has to exceed one step, unless it recurs.
        if 2 * len(real_edits) <= compared or not above_step:
            return above_window
        recurring = self._since_whole < RECURRING
        self._since_whole = 0
        return above_window if recurring else real_edits

    def _undone_if_resumed(self, updates: list[str], compared: Iterable[str]) -> list[str]:
        """Before a resumed job's first step, undo these external updates, and log that. Return the remaining ones.

        Each `compared` parameter is protected only in its first comparison.
        """
        saved = {name: self._resumed.pop(name) for name in compared if name in self._resumed}

        if undone := [name for name in updates if name in saved]:
            for name in undone:
                as_stored(self._parameters.tensors[name].data).copy_(saved[name])
            self.accept(undone)
            log.info(
                "%d parameters, such as %r, were modified before the first step of a resumed job, and are reset to "
                "the job's values. Load initial weights before creating the binding",
                len(undone),
                undone[0],
            )

        return [name for name in updates if name not in saved]


def check_switch(value: object, name: str = "detect_edits") -> bool:
    """Return the value of the binding's argument `name`. Raise ParameterError unless it is a bool."""
    if not isinstance(value, bool):
        raise refused(name, repr(value), "True or False")
    return value
