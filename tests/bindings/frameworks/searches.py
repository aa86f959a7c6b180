"""The searches of `kvstore.compat` serve released scripts. The bindings pass what they know, and never need one."""

import contextlib
from unittest import mock

from kvstore.compat import discovery, trainer_search


def _public_members(module):
    members = vars(module).items()
    own = {name: one for name, one in members if getattr(one, "__module__", None) == module.__name__}
    return {name: one for name, one in own.items() if not name.startswith("_")}


SEARCHES = {module: _public_members(module) for module in (discovery, trainer_search)}


@contextlib.contextmanager
def searches_forbidden():
    """A search raises AssertionError."""
    with contextlib.ExitStack() as stack:
        for module, members in SEARCHES.items():
            for name in members:
                error = AssertionError(f"{module.__name__}.{name} was called")
                stack.enter_context(mock.patch.object(module, name, side_effect=error))
        yield


def search_allowed(module):
    """Within `searches_forbidden`, let the searches of one module run."""
    return mock.patch.multiple(module, **SEARCHES[module])
