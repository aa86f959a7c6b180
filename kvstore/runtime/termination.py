"""Puts off a worker's death by SIGTERM until it has saved its work.

Python runs a handler only in the main thread, which may hang in a collective of a peer that has died. So a thread
learns of the signal through a pipe, calls the functions that were given to `watch`, and ends the process by SIGTERM.

A program with a handler of its own, or of its framework, decides by itself when it ends. The functions are called all
the same, and its exit waits for them.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType

from kvstore.runtime.data_loaders import PATIENCE as PATIENCE
from kvstore.runtime.data_loaders import outlive_parent_if_loader, prepare_fork_server
from kvstore.runtime.thread import AtExit

log = logging.getLogger("kvstore")

POLL = 0.01
"""Seconds between two looks at the training thread's progress, after the signal."""
LOOK_EVERY = 1.0
"""Seconds after which the thread checks again whose handler is installed."""


class Stop:
    """What the saving functions and the training know of the signal.

    Attributes:
        is_fatal: the program has no handler, so the process ends as soon as its work is saved.
        has_program_ended: no more training follows.
    """

    def __init__(self) -> None:
        self.is_fatal = False
        self.has_program_ended = False


Save = Callable[[Stop], None]
"""Saves what it can after SIGTERM, in a bounded time. It is called in a thread of its own."""
BEFORE_DEATH: list[Callable[[], None]] = []
"""Called just before the process ends by SIGTERM, which runs no `atexit` function."""


class _Watcher:
    """The handler, the pipe and the thread. The main thread creates it."""

    def __init__(self) -> None:
        self.stop = Stop()
        self.saves: list[Save] = []
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        self._is_saving = self._is_closed = False
        self._idle = threading.Condition()
        threading.Thread(target=self._run, name="kvstore-sigterm", daemon=True).start()

    def install(self) -> None:
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._handle)
        other = signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        if other not in (-1, self._writer):  # an event loop needs it; the handler writes to the pipe too
            signal.set_wakeup_fd(other)

    def uninstall(self) -> None:
        """Put back what `install` has replaced, and let the thread end."""
        if self.is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        other = signal.set_wakeup_fd(-1)
        if other != self._writer:
            signal.set_wakeup_fd(other)
        self._is_closed = True
        os.close(self._writer)

    def wait_until_saved(self) -> None:
        """Return at once unless a signal has come. After a fatal one, never return."""
        with self._idle:
            self.stop.has_program_ended = True
            self._idle.wait_for(lambda: not (self._is_saving or self.stop.is_fatal))
            self.stop.has_program_ended = False

    def is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self._handle

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self._is_closed and self.is_installed():  # the program has put back a handler that it had replaced
            _die()
        if self._is_closed or self.stop.is_fatal:
            return
        if self.is_installed():  # and not only called by the program's handler
            self.stop.is_fatal = True
            # Peers and child processes die of the same signal. The errors that this causes are not the program's.
            sys.excepthook = lambda *_: self.wait_until_saved()
            if callable(signal.getsignal(signal.SIGCHLD)):  # that of PyTorch's DataLoader raises
                signal.signal(signal.SIGCHLD, lambda *_: None)
        with contextlib.suppress(BlockingIOError):
            os.write(self._writer, bytes([number]))

    def _run(self) -> None:
        has_saved_at = -PATIENCE
        is_unhandled = False
        while not self._is_closed:
            # A program's handler may put ours back before this thread wakes, so look before the signal too.
            was_installed = self.is_installed()
            if self._has_signal_come():
                is_unhandled = was_installed and self.is_installed()
                if time.monotonic() >= has_saved_at + PATIENCE:
                    self._save()
                    has_saved_at = time.monotonic()
            main_thread_hangs = is_unhandled and time.monotonic() >= has_saved_at + LOOK_EVERY
            if self.stop.is_fatal or main_thread_hangs:
                _die()
        os.close(self._reader)

    def _has_signal_come(self) -> bool:
        poll = select.poll()
        poll.register(self._reader, select.POLLIN)
        return bool(poll.poll(1000 * LOOK_EVERY)) and signal.SIGTERM in os.read(self._reader, 4096)

    def _save(self) -> None:
        self._is_saving = True
        for save in list(self.saves):
            try:
                save(self.stop)
            except Exception as error:  # the process has to end all the same
                log.warning("no checkpoint was written on SIGTERM: %s", error)
        with self._idle:
            self._is_saving = False
            self._idle.notify_all()


_watcher: _Watcher | None = None


class Watch:
    """Has `save` called after SIGTERM, until `close`. It does nothing unless the main thread creates it."""

    def __init__(self, save: Save) -> None:
        global _watcher
        self._save = save
        self._watcher: _Watcher | None = None
        if threading.current_thread() is not threading.main_thread():
            return
        self._watcher = _watcher = _watcher or _Watcher()
        _watcher.saves.append(save)
        _watcher.install()
        prepare_fork_server()
        self._at_exit = AtExit(lambda failed: self.close())

    def close(self) -> None:
        """Wait for a `save` that has begun. If that signal is fatal, this does not return."""
        global _watcher
        watcher = self._watcher
        self._watcher = None
        if watcher is None or watcher is not _watcher:
            return
        watcher.wait_until_saved()
        self._at_exit.cancel()
        watcher.saves.remove(self._save)
        if not watcher.saves and threading.current_thread() is threading.main_thread():
            _watcher = None
            watcher.uninstall()


def outlive_leader(stop: Stop) -> None:
    """The `Save` of a process that only serves a worker. Its program fails once that worker has saved and ended."""
    deadline = time.monotonic() + PATIENCE
    while not stop.has_program_ended and time.monotonic() < deadline:
        time.sleep(POLL)


def is_ending() -> bool:
    """Whether this process has got a fatal SIGTERM."""
    return _watcher is not None and _watcher.stop.is_fatal


def _die() -> None:
    for call in BEFORE_DEATH:
        call()
    # `signal.signal` works only in the main thread.
    set_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int, ctypes.c_void_p)(("PyOS_setsig", ctypes.pythonapi))
    set_handler(signal.SIGTERM, int(signal.SIG_DFL))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # the first process of a container does not die of it


def _forget_in_child() -> None:
    """A forked process has no thread to end it, and its signals are not its parent's."""
    global _watcher
    BEFORE_DEATH.clear()
    watcher = _watcher
    _watcher = None
    if watcher is not None:
        if watcher.is_installed():
            outlive_parent_if_loader(PATIENCE)
        watcher.uninstall()


os.register_at_fork(after_in_child=_forget_in_child)
