"""The private members of PyTorch that the layers below `bindings` use. `bindings/torch/internals.py` has the others.

It imports nothing of PyTorch: whoever has a tensor or a process group has done so.

| member | use | why no public way serves |
|---|---|---|
| `_foreach_add` and its like | called, if they exist; else a warning | a loop launches a kernel for each tensor |
| a COO tensor's `_indices`, `_values` | called | the public ones refuse a tensor that is not coalesced |
| `_get_process_group_store` | called | a process group of PyTorch 2.7 does not show its store |
| `_world.pg_map` | changed while groups are created | `new_group` takes no store |
| `_get_backend`, `_device_types`, `_timeout` | read | a process group does not show its timeout |
| `_utils.signal_handling._set_worker_signal_handlers` | wrapped, if it exists | `worker_init_fn` is the script's |
| `_forkserver._preload_modules` of `multiprocessing` | read, if it exists | a loader's fork server has only a setter |
| the `_config` of its processes | read | `get_temp_dir` would create the folder |
| their `_inheriting` | read, if it exists | nothing else says that a new process is importing the script |
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import cache
from typing import Any, Literal

log = logging.getLogger("kvstore")

LOADER_SIGNALS = "torch.utils.data._utils.signal_handling"


@cache
def warn_of_missing(package: str, member: str, consequence: str) -> None:
    """Log one warning that an optimization is off, because this version of an imported package lacks `member`."""
    version = sys.modules[package].__version__
    log.warning("%s is missing in %s %s, so %s: upgrade gradkv", member, package, version, consequence)


def for_each(
    method: Literal["add", "add_", "sub", "sub_", "copy_", "norm"], *operands: Sequence[Any], **options: Any
) -> Any:
    """Call a method of each tensor in the first list, with its counterparts in the other lists as arguments.

    It uses `torch._foreach_METHOD`, which needs few kernel launches. If that is missing, it warns and loops.
    """
    fused = getattr(sys.modules["torch"], f"_foreach_{method}", None)
    if fused is not None:
        return fused(*operands, **options)
    warn_of_missing("torch", f"_foreach_{method}", "each tensor takes a kernel launch of its own")
    return [getattr(tensor, method)(*others, **options) for tensor, *others in zip(*operands, strict=True)]


def indices_and_values(tensor: Any) -> tuple[Any, Any]:
    """Return views of the parts of a COO tensor, without coalescing it."""
    return tensor._indices(), tensor._values()


def store_of(group: Any) -> Any:
    """Return the `torch.distributed` key-value store that a process group used for its rendezvous."""
    return sys.modules["torch.distributed"].distributed_c10d._get_process_group_store(group)


@contextmanager
def new_groups_meet_in(store: Any) -> Iterator[None]:
    """Make process groups that are created within the block use `store` for their rendezvous.

    The default group's store is swapped out until the block ends.
    """
    dist = sys.modules["torch.distributed"]
    groups = dist.distributed_c10d._world.pg_map
    world = dist.group.WORLD
    backend, own_store = groups[world]
    groups[world] = backend, store

    try:
        yield
    finally:
        groups[world] = backend, own_store


def timeout_of(group: Any) -> timedelta | None:
    """Return the longest timeout among a process group's backends, or None if none of them exposes one.

    Some third-party backends do not.
    """
    options = [getattr(group._get_backend(device), "options", None) for device in group._device_types]
    timeouts: list[timedelta] = [
        option._timeout for option in options if option is not None and hasattr(option, "_timeout")
    ]
    return max(timeouts, default=None)


def after_loader_sets_handlers(callback: Callable[[], None]) -> None:
    """Patch PyTorch to call `callback` in a `DataLoader` worker, just after it has set its signal handlers.

    It does nothing if PyTorch's module for that is not imported, or lacks the function.
    """
    module: Any = sys.modules.get(LOADER_SIGNALS)
    set_handlers = getattr(module, "_set_worker_signal_handlers", None)
    if set_handlers is None:
        return

    def set_handlers_and_call() -> None:
        """Install PyTorch's signal handlers for a loader's worker, and then call `callback`."""
        set_handlers()
        callback()

    module._set_worker_signal_handlers = set_handlers_and_call


def preload_in_fork_server(module: str) -> None:
    """Add `module` to the modules that the fork server of `multiprocessing` imports before it starts workers."""
    from multiprocessing import forkserver

    server = getattr(forkserver, "_forkserver", None)
    forkserver.set_forkserver_preload([*getattr(server, "_preload_modules", ["__main__"]), module])


def is_importing_script() -> bool:
    """Return whether `multiprocessing` is importing the user's script in this process, to start a child of it."""
    module = sys.modules.get("multiprocessing.process")
    return module is not None and getattr(module.current_process(), "_inheriting", False)


def multiprocessing_folder() -> str | None:
    """Return the temporary folder that `multiprocessing` shares with child processes, or None if it has made none."""
    from multiprocessing import current_process

    folder: str | None = getattr(current_process(), "_config", {}).get("tempdir")
    return folder
