"""Keeps the optimizers' copies consistent with the weights, in one process. Nothing here communicates.

When the library changes a weight, each copy of it moves by the same amount. So a master keeps the bits that the weight
lacks, and Schedule-Free's `z` its distance. If the old weight is unknown or corrupt, the copy is set to the new one.

An optimizer with copies gets one more entry in its `state_dict`, with the weights to which they belong. So its state
fits whatever weights it is loaded beside: those of a later round, or of another worker.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from kvstore.bindings.torch.checkpoint.serialize import check_version
from kvstore.bindings.torch.edits import checksum
from kvstore.bindings.torch.edits.hooks import StepObserver
from kvstore.bindings.torch.internals import takes_hooks
from kvstore.bindings.torch.model.parameters import Parameters, as_stored, has_elements
from kvstore.bindings.torch.weight_copies.named import NamedCopies, Names
from kvstore.bindings.torch.weight_copies.search import (
    ORIGIN,
    Search,
    can_be_copy,
    held_by,
    is_in_eval_mode,
    is_plain,
    is_wider,
    states_of,
)
from kvstore.values.buckets import copy_all, moved
from torch import Tensor

SAVED = "weight_copies"
VERSION = 1
"""Of the entry `SAVED`: {'version': 1, 'entries': the names of copies in the state, 'weights': pairs of a parameter's
name and value, 'copies': such pairs for the copies outside of the state, 'places': pairs of a parameter's name and
the index of its master among the optimizer's parameters}."""
MAX_REJECTIONS = 3
"""An entry that has differed from the weights after so many steps is not read again, which would wait for the device
or page it to the host. Once is not enough: the script may just have changed the weights."""


@dataclass
class _Known:
    """What is known of one optimizer."""

    entries: set[str] = field(default_factory=set)
    rejections: Counter[str] = field(default_factory=Counter)
    masters: dict[str, Tensor] = field(default_factory=dict)
    saved: Mapping[str, Any] | None = None
    """The entry `SAVED` of a state that was just loaded."""
    is_aligned: bool = False
    """Whether its copies have been compared with the weights since it was added or loaded."""
    has_trained: bool = False
    """Whether the model has taken a step since then."""


class _Copy(NamedTuple):
    name: str
    """Of the parameter."""
    tensor: Tensor
    entry: str | None
    """None outside of the optimizer's state."""
    owner: _Known


class WeightCopies(StepObserver):
    """Create it before the initial broadcast. It holds optimizers weakly."""

    def __init__(self, parameters: Parameters, names: Names = None) -> None:
        """Raises as `NamedCopies`."""
        self.named = NamedCopies(names, parameters)
        self._parameters = parameters
        self._known: weakref.WeakKeyDictionary[Any, _Known] = weakref.WeakKeyDictionary()
        self._no_optimizer = _Known()
        """Owns the named tensors whose optimizer is unknown."""
        self._hooks: list[Any] = []
        self._is_loading = False
        self._has_stepped_since_search = False
        self._before: dict[str, Tensor] = {}
        """Within `following`, the earlier values of the parameters that have copies."""
        self._initial = {
            name: checksum(tensor)
            for name, tensor in parameters.tensors.items()
            if tensor.element_size() < 4 and has_elements(tensor)
        }
        """Until the first step. An optimizer that is added later may have masters from before the broadcast."""

    @property
    def optimizers(self) -> list[Any]:
        return list(self._known)

    def add(self, optimizer: Any) -> bool:
        """Follow an object with an optimizer's `state` and `param_groups`. Return whether it is new."""
        if optimizer in self._known or self.named.denies_copies:
            return False
        self._known[optimizer] = _Known(set(self.named.entries))
        if takes_hooks(optimizer):
            self._hooks.append(optimizer.register_state_dict_post_hook(_weak_hook(self._on_save)))
            self._hooks.append(optimizer.register_load_state_dict_pre_hook(_weak_hook(self._on_load)))
        return True

    def before_step(self, optimizer: Any) -> None:
        """For `StepHooks`, in a script that has given no optimizer."""
        if optimizer not in self._known and self._parameters.names_in(optimizer):
            self.add(optimizer)

    def masters_of(self, optimizer: Any) -> list[Tensor]:
        """Return the copies that are this optimizer's parameters."""
        if optimizer not in self._known:
            return []
        held = set(map(id, held_by(optimizer)))
        return [tensor for tensor in self._outside_of_state(optimizer).values() if id(tensor) in held]

    def accounted_for(self) -> set[str]:
        """Return the parameters that have a known copy, or none because an optimizer of torch.optim updates them."""
        names = {copy.name for copy in self._copies()}
        for optimizer in self._known:
            if is_plain(optimizer, self._parameters):
                names.update(self._parameters.names_in(optimizer))
        return names

    @property
    def awaits_train_mode(self) -> bool:
        """Whether Schedule-Free's `eval` has put other weights into the model, and no call makes them the job's."""
        return not self._before and bool(self._in_eval_mode())

    def count_step(self, is_round: bool) -> None:
        """Call it after each step of the model. Raises as `NamedCopies.check_entries`."""
        self.named.check_entries(self.optimizers, is_round)
        self._initial = {}
        self._has_stepped_since_search = True
        for known in (self._no_optimizer, *self._known.values()):
            known.saved = None
            known.is_aligned = known.has_trained = True

    @contextmanager
    def following(self, at_start: bool = False) -> Iterator[None]:
        """Enclose a call that may write weights.

        `at_start`: the script may have loaded the optimizer without the model. So only copies move that were nearer to
        the earlier weights than they are to the new ones.
        """
        self._identify()
        names = {copy.name for copy in self._copies()}
        before = {name: torch.empty_like(self._weight(name), device="cpu") for name in names}
        copy_all((old, self._weight(name)) for name, old in before.items())
        self._before = before
        try:
            yield
        finally:  # a call that fails may have written some
            before = self._before
            self._before = {}
            copies = [copy for copy in self._copies() if copy.name in before] if before else []
            for copy, old in moved((copy, before[copy.name], copy.tensor.device) for copy in copies):
                new = self._weight(copy.name)
                if at_start and _distance(copy.tensor, new) <= _distance(copy.tensor, old):
                    continue
                _move(copy.tensor, old, new)
                copy.owner.saved = None

    def align(self, weights_are_new: bool = False) -> None:
        """Fit the copies of optimizers that were added or loaded to the weights. If those are new, fit all copies."""
        if self._is_loading:
            return
        self._identify()
        for copy in self._copies():
            if weights_are_new or not copy.owner.is_aligned:
                self._align(copy)
        for known in (self._no_optimizer, *self._known.values()):
            known.saved = None
            known.is_aligned = True

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Enclose a load in several parts. `align` has to follow, and does nothing before."""
        self._is_loading = True
        try:
            yield
        finally:
            self._is_loading = False

    @contextmanager
    def in_train_mode(self) -> Iterator[None]:
        """Enclose a round, which needs the weights from which training continues."""
        swapped = self._in_eval_mode()
        for optimizer in swapped:
            optimizer.train()
        try:
            yield
        finally:
            for optimizer in swapped:
                optimizer.eval()

    def reset(self) -> None:
        """Set the copies to the weights."""
        for copy in self._copies():
            if copy.entry != ORIGIN:
                copy.tensor.copy_(self._weight(copy.name))

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._known.clear()
        self.named.tensors.clear()

    def _align(self, copy: _Copy) -> None:
        weight = self._weight(copy.name)
        saved = copy.owner.saved
        old = dict(saved["weights"]).get(copy.name) if saved else None
        if saved and old is not None and old.shape == weight.shape:
            if copy.entry is None:
                copy.tensor.copy_(dict(saved["copies"]).get(copy.name, old))
            _move(copy.tensor, old, weight)
            return
        if copy.entry == ORIGIN:
            return
        # A sequence such as `z` that the script has loaded is taken to belong to these weights.
        if copy.entry is None or is_wider(copy.tensor, weight) or copy.owner.has_trained:
            weight = weight.to(copy.tensor.device)
            copy.tensor.copy_(torch.where(copy.tensor.to(weight.dtype) == weight, copy.tensor, weight))

    def _identify(self) -> None:
        """What is found stays known, because a copy need not round to its parameter at all times."""
        search = Search(self._parameters, self._initial)
        for optimizer, known in self._known.items():
            rejected = {entry for entry, count in known.rejections.items() if count >= MAX_REJECTIONS}
            found, differing = search.entries(optimizer, known.entries | rejected)
            known.entries |= found
            if self._has_stepped_since_search:
                known.rejections.update(differing)
            # Masters that were equal, and so were paired by their order, may differ by now.
            masters = search.masters(optimizer)
            taken = set(map(id, masters.values()))
            known.masters = {name: one for name, one in known.masters.items() if id(one) not in taken} | masters
        self._has_stepped_since_search = False

    def _copies(self) -> list[_Copy]:
        """Return each copy once. Its tensor is a view of this process's elements."""
        candidates = []
        for optimizer, known in self._known.items():
            for name, state in states_of(optimizer, self._parameters) if known.entries else ():
                candidates += [_Copy(name, state.get(entry), entry, known) for entry in sorted(known.entries)]
            candidates += [_Copy(name, one, None, known) for name, one in self._outside_of_state(optimizer).items()]
        candidates += [_Copy(name, one, None, self._no_optimizer) for name, one in self.named.tensors.items()]

        copies: dict[int, _Copy] = {}
        for copy in candidates:
            parameter = self._parameters.tensors.get(copy.name)
            if parameter is None or not can_be_copy(copy.tensor, parameter):
                continue
            stored = as_stored(copy.tensor)
            if stored.data_ptr() != as_stored(parameter).data_ptr():  # a float32 parameter may be its own master
                copies.setdefault(stored.data_ptr(), copy._replace(tensor=stored))
        return list(copies.values())

    def _outside_of_state(self, optimizer: Any) -> dict[str, Tensor]:
        """Return the optimizer's masters, and the named tensors that it trains or whose parameters it trains."""
        masters = self._known[optimizer].masters
        if not self.named.tensors:
            return masters
        held = set(map(id, held_by(optimizer)))
        trained = self._parameters.tensors
        named = {name: one for name, one in self.named.tensors.items() if held & {id(one), id(trained.get(name))}}
        taken = set(map(id, self.named.tensors.values()))
        return {name: one for name, one in masters.items() if id(one) not in taken} | named

    def _in_eval_mode(self) -> list[Any]:
        return [optimizer for optimizer in self._known if is_in_eval_mode(optimizer)]

    def _weight(self, name: str) -> Tensor:
        return as_stored(self._parameters.tensors[name])

    def _on_save(self, optimizer: Any, state_dict: dict[str, Any]) -> None:
        """A periodic checkpoint reads the state within a round, before the copies have moved."""
        known = self._known[optimizer]
        if self._is_loading and known.saved is not None:
            # A leader passes the loaded state on to its followers before its own copies have been aligned.
            state_dict[SAVED] = known.saved
            return
        copies = [copy for copy in self._copies() if copy.owner is known]
        if not copies:
            return
        places = {id(tensor): place for place, tensor in enumerate(held_by(optimizer))}
        weights = {copy.name: self._before.get(copy.name, self._weight(copy.name)) for copy in copies}
        state_dict[SAVED] = {
            "version": VERSION,
            "entries": sorted(known.entries),
            "weights": list(weights.items()),
            "copies": [(copy.name, copy.tensor) for copy in copies if copy.entry is None],
            "places": [(name, places[id(one)]) for name, one in known.masters.items() if id(one) in places],
        }

    def _on_load(self, optimizer: Any, state_dict: dict[str, Any]) -> None:
        known = self._known[optimizer]
        saved = state_dict.get(SAVED)
        if saved is not None:
            check_version(saved, VERSION, f"the optimizer's entry {SAVED}")
            held = held_by(optimizer)
            known.entries.update(saved["entries"])
            known.masters |= {name: held[place] for name, place in saved["places"] if place < len(held)}
        known.saved = saved
        known.is_aligned = False
        known.has_trained = False


@contextmanager
def followed_by_masters(parameters: Parameters, optimizer: Any) -> Iterator[None]:
    """Enclose the broadcast of a binding that averages gradients, and so writes the weights only at its start."""
    if optimizer is None or not optimizer.state:
        yield
        return
    copies = WeightCopies(parameters)
    copies.add(optimizer)
    try:
        yield
        copies.align()
    finally:
        copies.close()


def _move(copy: Tensor, old: Tensor, new: Tensor) -> None:
    """Add `new - old` to the copy. Where it rounded to `old`, it rounds to `new`."""
    old = old.to(copy.device)
    new = new.to(copy.device)
    wide = torch.promote_types(copy.dtype, torch.float32)
    result = (new.to(wide) + (copy.to(wide) - old.to(wide))).to(copy.dtype)
    # A smaller weight has a finer spacing, which the master's remainder may exceed.
    stops_rounding = (copy.to(old.dtype) == old) & (result.to(new.dtype) != new)
    result = torch.where(stops_rounding | ~result.isfinite(), new.to(copy.dtype), result)
    copy.copy_(torch.where(new == old, copy, result))


def _distance(copy: Tensor, weight: Tensor) -> float:
    return float((copy - weight.to(copy)).float().norm())


def _weak_hook(method: Any) -> Any:
    """Return a hook that does not keep the method's object, and so the model, alive."""
    reference = weakref.WeakMethod(method)

    def hook(optimizer: Any, state_dict: dict[str, Any]) -> None:
        bound = reference()
        if bound is not None:
            bound(optimizer, state_dict)

    return hook
