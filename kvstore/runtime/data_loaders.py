"""Lets the workers of PyTorch's `DataLoader` outlive a SIGTERM that goes to all processes of a job.

A checkpoint may need one or two more steps, and so their batches. PyTorch installs its handler in C as such a worker
starts, and has no public way to change that. Our handler replaces it: after SIGTERM, the worker ends when its parent
exits, or after `patience` seconds. The signal is neither blocked nor ignored, because the dataset's child processes
would inherit that.

By default, a fork server starts these workers. It imports the module `fork_server`, and has to outlive the signal too,
since PyTorch ends a worker whose parent has died. Workers that are spawned import nothing of ours, and die.
"""

from __future__ import annotations

import mmap
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from pathlib import Path

from kvstore.torch_internals import (
    LOADER_SIGNALS,
    after_loader_sets_handlers,
    multiprocessing_folder,
    preload_in_fork_server,
)

SIGTERM_GRACE_SECONDS = 20.0
"""Seconds after SIGTERM in which training may reach a state that can be saved. Most grace periods last 30."""
_POLL = 0.05
"""Seconds between two checks of whether the parent has exited."""
_is_exiting: dict[int, mmap.mmap] = {}
"""By pid, a byte that the process shares with its forked children, and sets when it begins to exit."""


def outlive_parent_if_loader(patience: float) -> None:
    """Make this newly forked process survive SIGTERM until its parent exits, for at most `patience` seconds.

    This has an effect only if the process becomes a worker of a `DataLoader`.
    """
    parent = os.getppid()

    def install() -> None:
        """Install the SIGTERM handler in place of PyTorch's, in a direct child of the training process."""
        if os.getppid() == parent:  # A later descendant keeps PyTorch's handler.
            # The worker ends once it has another parent, or its parent has set the shared byte at exit.
            _install_handler(lambda: os.getppid() != parent or bool(_is_exiting[parent][0]), patience)

    if parent in _is_exiting:
        after_loader_sets_handlers(install)


@cache
def prepare_fork_server() -> None:
    """Make a future fork server call `serve_loaders`, and arrange to notify its children when this process exits.

    Call this in a training process. It has no effect without PyTorch's loader, or on a fork server that is already
    running.
    """
    if LOADER_SIGNALS not in sys.modules:
        return
    from multiprocessing.util import Finalize  # PyTorch has already imported it.

    preload_in_fork_server("kvstore.runtime.fork_server")
    Finalize(None, _announce_exit, exitpriority=0)


def _announce_exit() -> None:
    """Create the flag file that tells a fork server's children that the training process is exiting.

    This does nothing if the folder of `multiprocessing` is missing.
    """
    if flag := _exit_flag():
        flag.touch()


def _exit_flag() -> Path | None:
    """Return the path of the file that marks the training process's exit, or None if its folder is missing.

    A fork server's children share no memory with that process, but they share the folder of the server's socket.
    """
    folder = multiprocessing_folder()
    return Path(folder, "exiting") if folder and Path(folder).is_dir() else None


def serve_loaders() -> None:
    """Make this fork server ignore SIGTERM, and give the loader workers that it forks the delaying handler.

    The fork server still ends once the training process and all its children have ended.
    """
    from multiprocessing import parent_process

    def has_ended() -> bool:
        """Return whether the training process has exited, or has announced that it is exiting."""
        flag = _exit_flag()
        parent = parent_process()
        return flag is None or flag.exists() or parent is None or not parent.is_alive()

    def in_child() -> None:
        """Restore the default SIGTERM action in a child of the server, until it becomes a loader's worker."""
        if os.getppid() == server_pid:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            child_pid = os.getpid()
            after_loader_sets_handlers(
                lambda: _install_handler(has_ended, SIGTERM_GRACE_SECONDS) if os.getpid() == child_pid else None
            )

    # Import PyTorch's module here, so that the children inherit it. A handler that does nothing keeps this server
    # alive.
    import_module(LOADER_SIGNALS)
    server_pid = os.getpid()
    signal.signal(signal.SIGTERM, lambda *_: None)
    os.register_at_fork(after_in_child=in_child)


def _install_handler(has_ended: Callable[[], bool], patience: float) -> None:
    """Make SIGTERM end this process only once `has_ended` returns True, or `patience` seconds later.

    This starts that daemon thread, which exits the process with code 0, and takes over the signal wakeup descriptor.

    A thread waits for the signal on a pipe. Forked children get the default action back.
    """
    reader, writer = os.pipe()
    os.set_blocking(writer, False)

    def handle(number: int, frame: object) -> None:
        """Pass the signal to the waiting thread through the pipe."""
        os.write(writer, bytes([number]))  # An event loop of the dataset may have taken the wakeup descriptor.

    signal.signal(signal.SIGTERM, handle)
    signal.siginterrupt(signal.SIGTERM, False)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)  # A dataset that hangs in C never runs `handle`.
    threading.Thread(target=_end_after_sigterm, args=(reader, has_ended, patience), daemon=True).start()

    # A forked child inherits the handler, so its signal has to wait until that is removed.
    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, [signal.SIGTERM])

    def remove_handler() -> None:
        """In a forked child, restore the default action of SIGTERM, and unblock the signal."""
        if signal.getsignal(signal.SIGTERM) is handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.set_wakeup_fd(-1)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=remove_handler)


def _end_after_sigterm(signals: int, has_ended: Callable[[], bool], patience: float) -> None:
    """Wait for SIGTERM on the pipe `signals`, then for `has_ended` or `patience` seconds, and exit with code 0."""
    # Each byte on the pipe is the number of a signal.
    while signal.SIGTERM not in os.read(signals, 4096):
        pass

    deadline = time.monotonic() + patience
    while not has_ended() and time.monotonic() < deadline:
        time.sleep(_POLL)
    os._exit(0)  # PyTorch's handler does the same when the loader itself ends its worker.


def _share_exit() -> None:
    """Before the first fork, create a shared byte that this process sets when it begins to exit.

    This does nothing unless PyTorch's loader has been imported, or if this process already has its byte.

    At exit, `multiprocessing` runs its finalizers, then terminates the loaders' workers and waits for them. The byte
    lets those workers end at once.
    """
    if LOADER_SIGNALS in sys.modules and os.getpid() not in _is_exiting:
        from multiprocessing.util import Finalize  # PyTorch has already imported it.

        flag = _is_exiting[os.getpid()] = mmap.mmap(-1, 1)
        Finalize(None, flag.write_byte, args=(1,), exitpriority=0)


os.register_at_fork(before=_share_exit)
