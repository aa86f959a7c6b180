"""Detects edits: changes to a model's weights that no optimizer made, such as `load_state_dict` or pruning.

PyTorch's version counters miss changes through `.data`, and count a swap that was undone. So values are compared, by a
fingerprint that costs one read of the tensor: a random projection. The distance between two fingerprints estimates
that between the tensors. Global hooks take them before and after the step of any optimizer.
"""

from __future__ import annotations

import logging
import math
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from kvstore.bindings.torch.instances import instances_of
from kvstore.bindings.torch.parameters import Parameters, as_stored, refused
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.weak import WeakTensorKeyDictionary

log = logging.getLogger("kvstore")

ROUNDING = 1e-6
"""A fingerprint may change by this share of its norm when it is computed on another device."""
BLOCK = 256
"""Elements of a large tensor to each element of its fingerprint."""
RECURRING = 20
"""An edit of the whole model that repeats within this many steps is part of the optimizer, as Lookahead's is."""

_WATCHING: set[weakref.ref[Edits]] = set()
_RENORMALIZED: Any = WeakTensorKeyDictionary()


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
        earlier, self.edits = self.edits, (*self.edits[-1:], (self.steps, size))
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
        """  # fmt: skip
        self._parameters = parameters
        self._enabled = check_switch(enabled)
        self._tracks: dict[str, _Track] = {}
        self._on_update: Callable[[dict[str, Tensor]], object] | None = None
        self.untracked: list[Tensor] = []
        """Tensors with a gradient that the last optimizer to step these parameters had besides them."""
        self._updates: dict[str, None] = {}
        self._since_whole = RECURRING
        resumed_values = parameters.tensors if resumed and enabled else {}
        self._resumed = {name: as_stored(tensor).to("cpu", copy=True) for name, tensor in resumed_values.items()}
        self.accept(parameters.tensors)

    def watch_optimizers(self, on_update: Callable[[dict[str, Tensor]], object] | None = None) -> None:
        """Call `detect` before each step of an optimizer that has some of the parameters, while this object lives.

        `on_update` gets the tensors at once, before the step changes them.
        """
        self._on_update = on_update
        _register_hooks()
        _WATCHING.add(weakref.ref(self, _WATCHING.discard))

    def accept(self, names: Iterable[str]) -> None:
        """Take the current values of these parameters as known; call it after writing to them."""
        tensors = self._parameters.tensors
        for name in names if self._enabled else ():
            current, track = fingerprint(tensors[name]), self._tracks.get(name)
            if track is not None and _comparable(track.fingerprint, current):
                track.fingerprint = current
            else:
                self._tracks[name] = _Track(current, *(torch.zeros_like(current) for _ in range(3)))

    def detect(self, names: Iterable[str]) -> list[str]:
        """Compare these parameters with their known values; return the external updates, and note them for `take`."""
        if not self._enabled:
            return []
        tensors = self._parameters.tensors
        found = {name: fingerprint(tensors[name]) for name in names}
        for name, current in list(found.items()):
            track = self._tracks.get(name)
            if track is None or not self._parameters.fits(name):  # a change of structure, which the binding handles
                self.accept([name])
                del found[name]
            elif not _comparable(track.fingerprint, current):
                track.fingerprint, track.step = track.fingerprint.to(current), track.step.to(current)
                track.window, track.last_window = track.window.to(current), track.last_window.to(current)
        sizes = norms([current - self._tracks[name].fingerprint for name, current in found.items()])
        edited = {name: size for name, size in zip(found, sizes, strict=True) if size}
        for name, current in found.items():
            self._tracks[name].fingerprint = current
        tables = _renormalized({name: tensors[name] for name in edited})
        others = {name: size for name, size in edited.items() if name not in tables}
        large = self._large(others, len(found) - len(tables)) if others else []
        updates = self._undone_if_resumed(large + tables if 2 * len(large) > len(found) - len(tables) else large, found)
        self._updates |= dict.fromkeys(updates)
        if updates and self._on_update is not None:
            self._on_update({name: as_stored(tensors[name]) for name in updates})
        return updates

    def fingerprints(self) -> dict[str, Tensor]:
        """Return the fingerprints of the known values."""
        return {name: track.fingerprint for name, track in self._tracks.items()}

    def take(self) -> list[str]:
        """Return the parameters with an external update since the last call."""
        updates, self._updates = self._updates, {}
        return [name for name in updates if name in self._parameters.tensors]

    def trust_next_edit(self) -> None:
        """Do not undo external updates in a resumed job: the user is restoring a checkpoint on purpose."""
        self._resumed = {}

    def optimized(self) -> list[str]:
        """Return the parameters that some `torch.optim.Optimizer` steps. The others' changes may be manual updates."""
        return [name for name in self._parameters.tensors if name in self._tracks and self._tracks[name].steps]

    def end_window(self) -> None:
        """Begin the next window of steps."""
        self._resumed = {}
        self._tracks = {name: track for name, track in self._tracks.items() if name in self._parameters.tensors}
        for track in self._tracks.values():
            track.last_window, track.window = track.window, torch.zeros_like(track.window)

    def before_step(self, optimizer: torch.optim.Optimizer, names: Sequence[str]) -> None:
        self.untracked = self._parameters.untracked(optimizer)
        self.detect(names)

    def after_step(self, names: Sequence[str]) -> None:
        self._since_whole += 1
        for name in names if self._enabled else ():
            track, current = self._tracks[name], fingerprint(self._parameters.tensors[name])
            track.step, track.fingerprint, track.steps = current - track.fingerprint, current, track.steps + 1
            track.window = track.window + track.step

    def names_in(self, optimizer: torch.optim.Optimizer) -> list[str]:
        known = self._parameters.names
        return [known[id(t)] for group in optimizer.param_groups for t in group["params"] if id(t) in known]

    def _large(self, edited: Mapping[str, float], compared: int) -> list[str]:
        """Return the external updates among edits of these sizes. Replacing NaN by numbers is one, the reverse not."""
        tracks = [self._tracks[name] for name in edited]
        scales = iter(norms([part for t in tracks for part in (t.fingerprint, t.step, t.window, t.last_window)]))
        real, above_window, above_step = [], [], False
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
        recurring, self._since_whole = self._since_whole < RECURRING, 0
        return above_window if recurring else real

    def _undone_if_resumed(self, updates: list[str], compared: Iterable[str]) -> list[str]:
        saved = {name: self._resumed.pop(name) for name in compared if name in self._resumed}
        if undone := [name for name in updates if name in saved]:
            for name in undone:
                as_stored(self._parameters.tensors[name].data).copy_(saved[name])
            self.accept(undone)
            log.warning(
                "%d parameters, such as %r, were modified before the first step of a resumed job, and are reset to "
                "the job's values. Load initial weights before creating the binding", len(undone), undone[0],
            )  # fmt: skip
        return [name for name in updates if name not in saved]


class FrozenEdits:
    """Finds changes to frozen parameters, except to those that change all the time, as an EMA teacher's do."""

    def __init__(self, tensors: Mapping[str, Tensor], enabled: bool = True) -> None:
        self._enabled = enabled
        self._known = self._fingerprints_of(tensors)
        self._changed: set[str] = set()

    def changed(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return those of `tensors` that are new, or changed by more than rounding since the last call."""
        before, self._known = self._known, self._fingerprints_of(tensors)
        kept = [name for name, current in self._known.items() if name in before and before[name].shape == current.shape]
        sizes = norms([self._known[name] - before[name].to(self._known[name]) for name in kept])
        values = norms([self._known[name] for name in kept])
        changed = set[str]()
        for name, size, value in zip(kept, sizes, values, strict=True):
            # Merging an adapter and unmerging it again rounds twice.
            if size > max(ROUNDING, torch.finfo(tensors[name].dtype).eps / 2) * value:
                changed.add(name)
        changed.difference_update(_renormalized({name: tensors[name] for name in changed}))
        changed.update(self._known.keys() - kept)
        new, self._changed = changed - self._changed, changed
        return {name: tensor for name, tensor in tensors.items() if name in new}

    def accept(self, tensors: Mapping[str, Tensor]) -> None:
        self._known |= self._fingerprints_of(tensors)

    def _fingerprints_of(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {
            name: fingerprint(tensor)
            for name, tensor in tensors.items()
            if self._enabled and type(tensor) is torch.nn.Parameter and tensor.is_floating_point()
            if not tensor.is_meta
        }


def check_switch(value: object, name: str = "detect_edits") -> bool:
    """Return the value of a binding's argument. Raise ParameterError unless it is a bool."""
    if not isinstance(value, bool):
        raise refused(name, repr(value), "True or False")
    return value


def fingerprint(tensor: Tensor) -> Tensor:
    """Return a new 1-d tensor, in float32 or float64: a random projection of each block, or all of a small tensor."""
    flat = as_stored(tensor).reshape(-1)
    dtype = torch.float64 if flat.dtype == torch.float64 else torch.float32
    if len(flat) <= 16 * BLOCK:
        return flat.to(dtype, copy=True)
    whole, probe = len(flat) - len(flat) % BLOCK, _probe(dtype, flat.device)
    parts = flat[:whole].view(-1, BLOCK).split(1 << 16)  # bounds the memory for converting half precision
    # With `out`, autocast leaves the precision alone.
    products = [torch.mv(part.to(dtype), probe, out=probe.new_empty(len(part))) for part in parts]
    return torch.cat([*products, flat[whole:].to(dtype)])


def norms(tensors: Sequence[Tensor]) -> list[float]:
    """Return the norms, with one wait for the device."""
    if not tensors:
        return []
    sizes: list[float] = torch.stack([tensor.norm().to(tensors[0].device) for tensor in tensors]).tolist()
    return sizes


def _renormalized(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the weights of embeddings with `max_norm`.

    A binding may know only parameters, so their modules are searched among all objects: once for an edited matrix.
    """
    if unknown := [tensor for tensor in tensors.values() if tensor.dim() == 2 and tensor not in _RENORMALIZED]:
        layers = instances_of(torch.nn.Embedding) + instances_of(torch.nn.EmbeddingBag)
        weights = {id(getattr(layer, "weight", None)) for layer in layers if getattr(layer, "max_norm", None)}
        _RENORMALIZED.update((tensor, id(tensor) in weights) for tensor in unknown)
    return [name for name, tensor in tensors.items() if _RENORMALIZED.get(tensor)]


def _comparable(first: Tensor, second: Tensor) -> bool:
    return bool((first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device))


@cache
def _probe(dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.randn(BLOCK, generator=torch.Generator().manual_seed(0), device="cpu").to(device, dtype)


@cache
def _register_hooks() -> None:
    """The hooks run eagerly, also within a compiled optimizer step."""
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))
    register_optimizer_step_post_hook(torch.compiler.disable(_after_step))


def _watching(optimizer: torch.optim.Optimizer) -> list[tuple[Edits, list[str]]]:
    alive = filter(None, (reference() for reference in list(_WATCHING)))
    return [(edits, names) for edits in alive if (names := edits.names_in(optimizer))]


def _before_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for edits, names in _watching(optimizer):
        edits.before_step(optimizer, names)


def _after_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for edits, names in _watching(optimizer):
        edits.after_step(names)
