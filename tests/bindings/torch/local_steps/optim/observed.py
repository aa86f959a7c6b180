"""Observes what a block of code does: whether it searches for objects, and which operations it applies to tensors."""

from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import torch

from kvstore.compat import discovery

SEARCHES = ("find_optimizers", "find_ddp_wrappers", "find_renormalized_tables", "AllOptimizerHooks")


@contextmanager
def recorded_searches():
    """Yield a list that, after the block, names the searches for objects that any thread has made."""
    searches = []
    with ExitStack() as stack:
        spies = {
            name: stack.enter_context(patch.object(discovery, name, wraps=getattr(discovery, name)))
            for name in SEARCHES
        }
        yield searches
    searches += [name for name, spy in spies.items() if spy.called]


class TensorOperations(torch.overrides.TorchFunctionMode):
    """Records each function that this thread applies to a tensor. Reading an attribute counts too."""

    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_function__(self, function, types, args=(), kwargs=None):
        self.names.append(torch.overrides.resolve_name(function) or str(function))
        return function(*args, **(kwargs or {}))

    def on_values(self):
        """Return the recorded functions, except those that only read a tensor's attributes or make an alias of it."""
        metadata = (".__get__", ".detach", ".is_complex", ".stride", ".data_ptr")
        return [name for name in self.names if not name.endswith(metadata)]
