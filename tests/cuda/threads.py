"""Finds the threads that run operators on a GPU. Of a store's threads, none may."""

import threading

from torch import Tensor
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

_OPERATORS = {}


def keep_alive(operator):
    """For a dispatch mode that runs in several threads. PyTorch caches a pointer to each operator without owning it.

    If two threads first use one at the same time, each creates an object. The cached one may then be freed, and the
    process crashes.
    """
    _OPERATORS[id(operator)] = operator


def watch_new_threads():
    """Return a set that gets the name of every thread that starts from now on and then uses a GPU."""
    names, start = set(), threading.Thread.start

    class Watch(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            keep_alive(operator)
            results = operator(*args, **kwargs or {})
            if any(isinstance(leaf, Tensor) and leaf.is_cuda for leaf in pytree.tree_leaves((args, results))):
                names.add(threading.current_thread().name)
            return results

    def start_watched(thread):
        run = thread.run

        def run_watched():
            with Watch():
                run()

        thread.run = run_watched
        start(thread)

    threading.Thread.start = start_watched
    return names
