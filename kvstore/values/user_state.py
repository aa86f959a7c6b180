"""The two owners of the `user_state` in a checkpoint: the script, and the library, whose entries are hidden from it."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any

from kvstore.values import progress
from kvstore.values.progress import UserState


def _write_through(method: Callable[..., Any]) -> Any:
    """Wrap a mutating method of `dict` for `ScriptState`, so that its edit is also assigned to the store."""

    def edit(self: ScriptState, /, *arguments: Any, **keywords: Any) -> Any:
        """Apply the method to a copy of the store's entries, assign that to the store, and then update this dict.

        Without a store, this dict's own entries are copied. Return the method's result, or this dict for `|=`.
        """
        # The edit applies to the store's current entries, since a load may have replaced those of this copy.
        edited = dict(self if self.store is None else self.store.user_state)
        result = method(edited, *arguments, **keywords)
        if self.store is not None:
            self.store.user_state = edited

        # Call the methods of `dict` itself, which do not write through. `|=` returns the edited dict, which must be
        # this one.
        dict.clear(self)
        dict.update(self, edited)
        return self if result is edited else result

    return edit


class ScriptState(dict[str, int | float | str]):
    """The dict that `store.user_state` returns: a copy of the script's entries that writes each edit back.

    An edit that the store refuses changes nothing.
    """

    store: Any = None

    __setitem__ = _write_through(dict.__setitem__)
    __delitem__ = _write_through(dict.__delitem__)
    __ior__ = _write_through(dict.__ior__)
    clear = _write_through(dict.clear)
    pop = _write_through(dict.pop)
    popitem = _write_through(dict.popitem)
    setdefault = _write_through(dict.setdefault)
    update = _write_through(dict.update)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the entries as an `OrderedDict`, so that a script's own files do not include the store.

        `torch.load` would refuse a call of `dict`.
        """
        return OrderedDict, (), None, None, iter(self.items())

    def __copy__(self, memo: object = None) -> dict[str, int | float | str]:
        """Return the entries as a plain dict, without the link to the store."""
        return dict(self)

    __deepcopy__ = __copy__  # The values are immutable.


@cache
def register_with_yaml() -> None:
    """Have PyYAML, if it is installed, write a `ScriptState` as a plain mapping.

    PyYAML otherwise refuses subclasses of `dict`.
    """
    try:
        representers = [import_module("yaml.representer").SafeRepresenter]
    except ImportError:
        return

    # Visit all subclasses too, because a dumper that has been extended has its own table of representers.
    for representer in representers:
        representers += representer.__subclasses__()
        if "yaml_representers" in vars(representer):
            representer.add_representer(ScriptState, lambda dumper, state: dumper.represent_data(dict(state)))


class _Entry:
    """A descriptor for one string entry of `LibraryState.stored`. It reads as "" if the entry is absent."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, state: LibraryState, owner: type) -> str:
        """Return the entry as a string, or "" if it is absent."""
        return str(state.stored.get(self._name, ""))

    def __set__(self, state: LibraryState, text: str) -> None:
        """Put `text` into `state.stored` under this entry's name, even if it is empty."""
        state.stored[self._name] = text

    def __delete__(self, state: LibraryState) -> None:
        """Remove the entry. An absent entry is not an error."""
        state.stored.pop(self._name, None)


class LibraryState:
    """A view of the library's own entries in a checkpoint's `user_state`, as attributes.

    Reading, assigning and deleting an attribute act on the dict `stored`. Each is a string, which is empty if the entry
    is absent.
    """

    last_round = _Entry(progress.LAST_ROUND)
    ledger = _Entry(progress.LEDGER)
    schedulers = _Entry(progress.SCHEDULERS)
    round_length = _Entry(progress.SCHEDULE)
    description = _Entry(progress.DESCRIPTION)
    training_run = _Entry(progress.TRAINING_RUN)
    first_loss = _Entry(progress.FIRST_LOSS)
    initial_weights = _Entry(progress.INITIAL_WEIGHTS)
    command = _Entry(progress.COMMAND)

    def __init__(self, stored: UserState) -> None:
        """Keep `stored` itself, not a copy, so that assignments to the attributes change the caller's dict."""
        self.stored = stored
