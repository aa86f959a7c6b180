"""Parses and validates the argument `weight_copies`, by which a script names its optimizer's copies."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.bindings.torch.weight_copies.search import can_be_copy, states_of
from kvstore.errors import nearest_first
from torch import Tensor

type Names = str | Mapping[Any, Tensor] | Iterable[str | Mapping[Any, Tensor]] | None
"""The argument's type: names of entries in the optimizers' state, and mappings from a parameter or name to its copy."""

_ARGUMENT = "weight_copies"
_ALLOWED = "names of entries in the optimizer's state, or a mapping from parameters or their names to their copies"


class NamedCopies:
    """The weight copies that the script has named in the argument `weight_copies`.

    Attributes:
        entries: The names of entries in the optimizers' state.
        tensors: The copies, by the name of their parameter.
        denies_copies: Whether the script has declared, with an empty sequence, that there are no copies.
    """

    def __init__(self, names: Names, parameters: Parameters) -> None:
        """Parse the argument `names`.

        Raises ParameterError if an item has another type, a key is not a parameter of the model, or a tensor does not
        fit.
        """
        self._parameters = parameters
        self.entries: set[str] = set()
        self.tensors: dict[str, Tensor] = {}

        # The argument is a collection or a single item. Strings, mappings and tensors are iterable, but are single
        # items.
        items: list[Any] = []
        if isinstance(names, Iterable) and not isinstance(names, str | Mapping | Tensor):
            items = list(names)
        elif names is not None:
            items = [names]
        self.denies_copies = names is not None and not items

        for item in items:
            if isinstance(item, str):
                self.entries.add(item)
            elif isinstance(item, Mapping):
                self._add_tensors(item)
            else:
                raise refused(_ARGUMENT, f"a {type(item).__name__}", _ALLOWED)
        self._unchecked = set(self.entries)
        """The named entries that have not yet appeared in an optimizer's state."""

    def check_entries(self, optimizers: list[Any], is_round: bool) -> None:
        """Raise ParameterError if a named state entry does not fit its parameter, or is still missing at a round.

        Optimizers create their state in their first step, so each entry is checked when it first exists, and not again.
        At a round, it is also an error to have named entries but no optimizer.
        """
        if not self._unchecked:
            return
        if not optimizers and is_round:
            raise refused(_ARGUMENT, f"{min(self._unchecked)!r} without an optimizer", "optimizer=... as well")

        states = [pair for optimizer in optimizers for pair in states_of(optimizer, self._parameters)]
        available = {str(entry) for _, state in states for entry in state}
        for entry in sorted(self._unchecked):
            for name, state in states:
                if state.get(entry) is not None:
                    self._check_fits(state[entry], name, f"the entry {entry!r}")
            if entry in available:
                self._unchecked.remove(entry)
            elif is_round and any(optimizer.state for optimizer in optimizers):
                known = ", ".join(map(repr, nearest_first(entry, sorted(available)))) or "it has none for this model"
                raise refused(_ARGUMENT, repr(entry), f"an entry of the optimizer's state: {known}")

    def _add_tensors(self, copies: Mapping[Any, Any]) -> None:
        """Validate a mapping from parameters, or their names, to copies, and add the copies to `tensors`."""
        # A key may be a name, with or without DDP's prefix "module.", or the parameter itself, which is found by its
        # id.
        tensors = self._all_tensors()
        names: dict[str | int, str] = {name.removeprefix("module."): name for name in tensors}
        for name, tensor in tensors.items():
            names[name] = names[id(tensor)] = name

        for key, copy in copies.items():
            parameter_name = names.get(key if isinstance(key, str) else id(key))
            if parameter_name is None and isinstance(key, str):
                suggestions = ", ".join(map(repr, nearest_first(key, list(tensors))[:3]))
                raise refused(_ARGUMENT, f"the key {key!r}", f"a parameter of the model, such as {suggestions}")
            if parameter_name is None:
                raise refused(_ARGUMENT, f"a key that is a {type(key).__name__} outside of the model", _ALLOWED)
            self._check_fits(copy, parameter_name, "the copy")
            self.tensors[parameter_name] = copy

    def _check_fits(self, value: object, name: str, what: str) -> None:
        """Raise ParameterError unless `value` can be a copy of parameter `name`. `what` names it in the message."""
        parameter = self._all_tensors()[name]
        if can_be_copy(value, parameter):
            return
        given = f"{value.dtype} of shape {tuple(value.shape)}" if isinstance(value, Tensor) else type(value).__name__
        allowed = f"a floating-point tensor of shape {tuple(parameter.shape)}"
        raise refused(_ARGUMENT, f"{given} as {what} of {name!r}", allowed)

    def _all_tensors(self) -> dict[str, Tensor]:
        """Return the model's trained, frozen and excluded tensors, by name."""
        return self._parameters.tensors | self._parameters.frozen | self._parameters.excluded
