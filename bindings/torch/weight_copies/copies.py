"""Keeps the optimizers' weight copies consistent with the weights, in one process. Nothing here communicates.

A *copy* is a tensor in which an optimizer holds weights of its own. A *master* is a copy in a wider dtype. When gradkv
changes a weight, each copy of it moves by the same amount. So a master keeps the bits that the weight lacks, and
Schedule-Free's `z` keeps its distance. If the old weight is unknown or corrupt, the copy is set to the new one.

An optimizer with copies gets one more entry in its `state_dict`, with the weights to which the copies belong. So its
state can be loaded beside any weights: those of a later round, or of another worker.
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
from kvstore.bindings.torch.internals import takes_hooks
from kvstore.bindings.torch.model.parameters import Parameters, as_stored, has_elements
from kvstore.bindings.torch.weight_copies.named import NamedCopies, Names
from kvstore.bindings.torch.weight_copies.search import (
    ORIGIN,
    CopySearch,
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
"""The name of the entry that is added to the `state_dict` of an optimizer with copies."""
VERSION = 1
"""The format version of the entry `SAVED`.

The entry is {'version': 1, 'entries': the names of the copies in the state, 'weights': pairs of a parameter's name and
value, 'copies': such pairs for the copies outside of the state, 'places': pairs of a parameter's name and the index of
its master among the optimizer's parameters}.
"""
MAX_REJECTIONS = 3
"""A state entry that has differed from the weights in this many searches after a step is not read again.

Reading it would wait for the device, or page it to the host. One difference is not enough, because the script may just
have changed the weights.
"""


@dataclass
class _OptimizerCopies:
    """The findings about one optimizer's weight copies.

    Attributes:
        entries: The names of the state entries that are copies.
        rejections: How often each other entry has differed from the weights.
        masters: The optimizer's own parameters that are copies, by the name of the model's parameter.
    """

    entries: set[str] = field(default_factory=set)
    rejections: Counter[str] = field(default_factory=Counter)
    masters: dict[str, Tensor] = field(default_factory=dict)
    saved: Mapping[str, Any] | None = None
    """The entry `SAVED` of a state that has just been loaded."""
    is_aligned: bool = False
    """Whether the copies have been compared with the weights since the optimizer was added or loaded."""
    has_trained: bool = False
    """Whether the model has taken a step since the optimizer was added or loaded."""


class _Copy(NamedTuple):
    """One copy of a parameter, and the record of the optimizer that owns it."""

    name: str
    """The name of the parameter."""
    tensor: Tensor
    entry: str | None
    """The copy's name in the optimizer's state, or None for a copy outside of that state."""
    owner: _OptimizerCopies


class WeightCopies:
    """Finds the weight copies in a model's optimizers, and moves them along when gradkv writes the weights.

    Create it before the initial broadcast. It holds optimizers weakly.
    """

    def __init__(self, parameters: Parameters, names: Names = None) -> None:
        """Start without optimizers, and take checksums of the weights that are narrower than float32.

        `names` is the argument `weight_copies`, which `NamedCopies` validates.
        """
        self.named = NamedCopies(names, parameters)
        self._parameters = parameters
        self._known: weakref.WeakKeyDictionary[Any, _OptimizerCopies] = weakref.WeakKeyDictionary()
        self._no_optimizer = _OptimizerCopies()
        """The owner of the named tensors whose optimizer is unknown."""
        self._hooks: list[Any] = []
        self._is_loading = False
        self._has_stepped_since_search = False
        """Whether a step has followed the last search. Only then does a differing entry count as rejected."""
        self._before: dict[str, Tensor] = {}
        """Within `following`, the previous values of the parameters that have copies."""
        self._initial = {
            name: checksum(tensor)
            for name, tensor in parameters.tensors.items()
            if tensor.element_size() < 4 and has_elements(tensor)
        }
        """The checksums of the low-precision weights before the broadcast, kept until the first step.

        An optimizer that is added later may have masters from before the broadcast.
        """

    @property
    def optimizers(self) -> list[Any]:
        """The optimizers that have been added and are still alive."""
        return list(self._known)

    def add(self, optimizer: Any) -> bool:
        """Start tracking an object with an optimizer's `state` and `param_groups`. Return whether it was added.

        It is not added if it is known already, or if the script has declared that there are no copies. Hooks on it save
        and load the entry `SAVED`.
        """
        if optimizer in self._known or self.named.denies_copies:
            return False
        self._known[optimizer] = _OptimizerCopies(set(self.named.entries))
        if takes_hooks(optimizer):
            self._hooks.append(optimizer.register_state_dict_post_hook(_weak_hook(self._on_save)))
            self._hooks.append(optimizer.register_load_state_dict_pre_hook(_weak_hook(self._on_load)))
        return True

    def masters_of(self, optimizer: Any) -> list[Tensor]:
        """Return the weight copies that are among this optimizer's own parameters.

        Only copies that have already been found or named count. An unknown optimizer gives an empty list.
        """
        if optimizer not in self._known:
            return []
        held_ids = set(map(id, held_by(optimizer)))
        return [tensor for tensor in self._outside_of_state(optimizer).values() if id(tensor) in held_ids]

    def accounted_for(self) -> set[str]:
        """Return the names of the parameters that have a known copy, or a plain torch.optim optimizer and so none."""
        names = {copy.name for copy in self._copies()}
        for optimizer in self._known:
            if is_plain(optimizer, self._parameters):
                names.update(self._parameters.names_in(optimizer))
        return names

    @property
    def awaits_train_mode(self) -> bool:
        """Whether Schedule-Free's `eval` has put other weights into the model, outside of `following`.

        Within `following`, the call makes the model's weights the job's.
        """
        return not self._before and bool(self._in_eval_mode())

    def count_step(self, is_round: bool) -> None:
        """Record a step of the model, after which all copies count as aligned. Call this after each step.

        It drops the initial checksums and any loaded entry `SAVED`. Raises the errors of `NamedCopies.check_entries`.
        """
        self.named.check_entries(self.optimizers, is_round)
        self._initial = {}
        self._has_stepped_since_search = True
        for record in (self._no_optimizer, *self._known.values()):
            record.saved = None
            record.is_aligned = record.has_trained = True

    @contextmanager
    def following(self, at_start: bool = False) -> Iterator[None]:
        """Enclose a call that may write weights, and afterwards move each copy by the change of its weight.

        With `at_start`, the script may have loaded the optimizer without the model. So a copy moves only if it is
        nearer to the previous weights than to the new ones.
        """
        # Keep the current values, on the host, of the weights that have copies.
        self._identify()
        names = {copy.name for copy in self._copies()}
        old_weights = {name: torch.empty_like(self._weight(name), device="cpu") for name in names}
        copy_all((old, self._weight(name)) for name, old in old_weights.items())
        self._before = old_weights

        try:
            yield
        finally:  # A call that fails may have written some weights.
            old_weights = self._before
            self._before = {}
            copies = [copy for copy in self._copies() if copy.name in old_weights] if old_weights else []

            # `moved` brings each old weight to the device of its copy.
            for copy, old in moved((copy, old_weights[copy.name], copy.tensor.device) for copy in copies):
                new = self._weight(copy.name)
                if at_start and _distance(copy.tensor, new) <= _distance(copy.tensor, old):
                    continue
                _move(copy.tensor, old, new)

                # The copy has moved, so a loaded state no longer says which weight it belongs to.
                copy.owner.saved = None

    def align(self, weights_are_new: bool = False) -> None:
        """Make the copies of newly added or loaded optimizers match the weights, or all copies if `weights_are_new`.

        This does nothing within `loading`.
        """
        if self._is_loading:
            return
        self._identify()
        for copy in self._copies():
            if weights_are_new or not copy.owner.is_aligned:
                self._align(copy)

        for record in (self._no_optimizer, *self._known.values()):
            record.saved = None
            record.is_aligned = True

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Enclose a load that has several parts. `align` does nothing within the block, and must be called after it."""
        self._is_loading = True
        try:
            yield
        finally:
            self._is_loading = False

    @contextmanager
    def in_train_mode(self) -> Iterator[None]:
        """Switch Schedule-Free optimizers that are in eval mode to train mode for the block.

        A round needs the weights from which training continues.
        """
        swapped = self._in_eval_mode()
        for optimizer in swapped:
            optimizer.train()
        try:
            yield
        finally:
            for optimizer in swapped:
                optimizer.eval()

    def reset(self) -> None:
        """Overwrite all copies with the current weights, except MADGRAD's initial weights, the entry `ORIGIN`."""
        for copy in self._copies():
            if copy.entry != ORIGIN:
                copy.tensor.copy_(self._weight(copy.name))

    def close(self) -> None:
        """Remove the optimizers' hooks, and forget all optimizers and named tensors."""
        for hook in self._hooks:
            hook.remove()
        self._known.clear()
        self.named.tensors.clear()

    def _align(self, copy: _Copy) -> None:
        """Make one copy consistent with its weight.

        If the loaded state says which weight the copy belonged to, the copy moves by the difference. Otherwise, the
        elements that do not round to the weight are set to it, except in `ORIGIN` and in a sequence that the script has
        just loaded.
        """
        weight = self._weight(copy.name)
        saved = copy.owner.saved
        old = dict(saved["weights"]).get(copy.name) if saved else None
        if saved and old is not None and old.shape == weight.shape:
            # `load_state_dict` restores only the copies within the optimizer's state. The others are set here.
            if copy.entry is None:
                copy.tensor.copy_(dict(saved["copies"]).get(copy.name, old))
            _move(copy.tensor, old, weight)
            return

        # MADGRAD's initial weights never equal the current ones, so they cannot be compared.
        if copy.entry == ORIGIN:
            return

        # A sequence such as `z` that the script has loaded is assumed to belong to these weights.
        if copy.entry is None or is_wider(copy.tensor, weight) or copy.owner.has_trained:
            weight = weight.to(copy.tensor.device)
            copy.tensor.copy_(torch.where(copy.tensor.to(weight.dtype) == weight, copy.tensor, weight))

    def _identify(self) -> None:
        """Search each optimizer for state entries and masters that are copies, and add them to its record.

        Earlier findings are kept, because a copy need not round to its parameter at all times.
        """
        search = CopySearch(self._parameters, self._initial)
        for optimizer, record in self._known.items():
            # Entries that are known to be copies, or that have differed too often, are not read again.
            rejected = {entry for entry, count in record.rejections.items() if count >= MAX_REJECTIONS}
            copy_entries, differing = search.entries(optimizer, record.entries | rejected)
            record.entries |= copy_entries
            if self._has_stepped_since_search:
                record.rejections.update(differing)

            # Masters that were equal, and so were paired by their order, may differ by now. So a new pairing of a
            # tensor replaces its earlier one.
            masters = search.masters(optimizer)
            paired_ids = set(map(id, masters.values()))
            record.masters = {
                name: master for name, master in record.masters.items() if id(master) not in paired_ids
            } | masters
        self._has_stepped_since_search = False

    def _copies(self) -> list[_Copy]:
        """Return each known copy once. Its tensor is a view of this process's elements."""
        # The candidates are state entries, masters, and tensors that the script has named.
        candidates = []
        for optimizer, record in self._known.items():
            for name, state in states_of(optimizer, self._parameters) if record.entries else ():
                candidates += [
                    _Copy(name, state[entry], entry, record) for entry in sorted(record.entries & state.keys())
                ]
            candidates += [
                _Copy(name, tensor, None, record) for name, tensor in self._outside_of_state(optimizer).items()
            ]
        candidates += [_Copy(name, tensor, None, self._no_optimizer) for name, tensor in self.named.tensors.items()]

        # Keep the candidates that fit their parameter, and only the first one at each address.
        copies: dict[int, _Copy] = {}
        for copy in candidates:
            parameter = self._parameters.tensors.get(copy.name)
            if parameter is None or not can_be_copy(copy.tensor, parameter):
                continue
            stored = as_stored(copy.tensor)
            if stored.data_ptr() != as_stored(parameter).data_ptr():  # A float32 parameter may be its own master.
                copies.setdefault(stored.data_ptr(), copy._replace(tensor=stored))
        return list(copies.values())

    def _outside_of_state(self, optimizer: Any) -> dict[str, Tensor]:
        """Return an optimizer's copies outside of its `state`, by parameter name.

        These are its masters, and the named tensors that it trains or whose parameters it trains.
        """
        masters = self._known[optimizer].masters
        if not self.named.tensors:
            return masters

        # If a named tensor was also found as a master, the script's name for it takes precedence.
        held_ids = set(map(id, held_by(optimizer)))
        trained = self._parameters.tensors
        named = {
            name: copy for name, copy in self.named.tensors.items() if held_ids & {id(copy), id(trained.get(name))}
        }
        named_ids = set(map(id, self.named.tensors.values()))
        return {name: copy for name, copy in masters.items() if id(copy) not in named_ids} | named

    def _in_eval_mode(self) -> list[Any]:
        """Return the known Schedule-Free optimizers that are in eval mode."""
        return [optimizer for optimizer in self._known if is_in_eval_mode(optimizer)]

    def _weight(self, name: str) -> Tensor:
        """Return the `as_stored` view of a trained parameter."""
        return as_stored(self._parameters.tensors[name])

    def _on_save(self, optimizer: Any, state_dict: dict[str, Any]) -> None:
        """Add the entry `SAVED` to an optimizer's `state_dict`, if the optimizer has copies.

        The entry refers to the weights and copies without cloning them. Within `loading`, a just-loaded entry is passed
        on unchanged.

        A periodic checkpoint reads the state within a round, before the copies have moved, so it gets the earlier
        weights.
        """
        record = self._known[optimizer]
        if self._is_loading and record.saved is not None:
            # A leader passes the loaded state on to its followers before its own copies have been aligned.
            state_dict[SAVED] = record.saved
            return

        copies = [copy for copy in self._copies() if copy.owner is record]
        if not copies:
            return

        places = {id(tensor): place for place, tensor in enumerate(held_by(optimizer))}
        weights = {copy.name: self._before.get(copy.name, self._weight(copy.name)) for copy in copies}
        state_dict[SAVED] = {
            "version": VERSION,
            "entries": sorted(record.entries),
            "weights": list(weights.items()),
            "copies": [(copy.name, copy.tensor) for copy in copies if copy.entry is None],
            "places": [(name, places[id(master)]) for name, master in record.masters.items() if id(master) in places],
        }

    def _on_load(self, optimizer: Any, state_dict: dict[str, Any]) -> None:
        """Record the entry `SAVED` of a state that is being loaded, and mark the optimizer's copies as unaligned.

        The entries and masters that it lists become known copies. No tensor changes until `align`. An unsupported
        format version raises an error.
        """
        record = self._known[optimizer]
        saved = state_dict.get(SAVED)
        if saved is not None:
            check_version(saved, VERSION, f"the optimizer's entry {SAVED}")
            held = held_by(optimizer)
            record.entries.update(saved["entries"])
            record.masters |= {name: held[place] for name, place in saved["places"] if place < len(held)}

        record.saved = saved
        record.is_aligned = False
        record.has_trained = False


@contextmanager
def followed_by_masters(parameters: Parameters, optimizer: Any) -> Iterator[None]:
    """Enclose a binding's initial broadcast, and then align the optimizer's weight copies with the new weights.

    This is for bindings that average gradients, and so write the weights only at their start. It does nothing if the
    optimizer has no state.
    """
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
    """Add `new - old` to the copy, in place. Elements that rounded to `old` round to `new` afterwards.

    A result that is not finite is replaced by `new`.
    """
    old = old.to(copy.device)
    new = new.to(copy.device)
    wide_dtype = torch.promote_types(copy.dtype, torch.float32)
    result = (new.to(wide_dtype) + (copy.to(wide_dtype) - old.to(wide_dtype))).to(copy.dtype)

    # A smaller weight has a finer spacing, which the master's remainder may exceed.
    stops_rounding = (copy.to(old.dtype) == old) & (result.to(new.dtype) != new)
    result = torch.where(stops_rounding | ~result.isfinite(), new.to(copy.dtype), result)

    # Where the weight has not changed, the copy keeps its exact value.
    copy.copy_(torch.where(new == old, copy, result))


def _distance(copy: Tensor, weight: Tensor) -> float:
    """Return the L2 distance between a copy and a weight."""
    return float((copy - weight.to(copy)).float().norm())


def _weak_hook(method: Any) -> Any:
    """Wrap a bound method in a state-dict hook that does not keep its object, and so the model, alive."""
    reference = weakref.WeakMethod(method)

    def hook(optimizer: Any, state_dict: dict[str, Any]) -> None:
        """Call the method, unless its object has been freed."""
        bound = reference()
        if bound is not None:
            bound(optimizer, state_dict)

    return hook
