"""Delays a worker's death by SIGTERM until it has saved its work.

Python runs a handler only in the main thread, which may hang in a collective with a peer that has died. So a thread
learns of the signal through a pipe, calls the functions that were given to `SigtermWatch`, and ends the process by
SIGTERM.

If the program or its framework has a handler of its own, the program decides when it ends. The functions are still
called, and its exit waits for them.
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

from kvstore.runtime.data_loaders import SIGTERM_GRACE_SECONDS, outlive_parent_if_loader, prepare_fork_server
from kvstore.runtime.thread import AtExit

log = logging.getLogger("kvstore")

POLL = 0.01
"""Seconds between two checks of the training thread's progress, after the signal."""
LOOK_EVERY = 1.0
"""Seconds after which the thread checks again whose handler is installed."""


class SigtermState:
    """The state of a SIGTERM, which the saving functions and the training share.

    Attributes:
        is_fatal: Whether the program has no handler, so that the process ends as soon as its work is saved.
        has_program_ended: Whether no more training follows.
    """

    def __init__(self) -> None:
        """Start with no fatal signal, and with the program still running."""
        self.is_fatal = False
        self.has_program_ended = False


Save = Callable[[SigtermState], None]
"""A function that saves what it can after SIGTERM, in a bounded time. It is called in the watcher's thread."""
SIGTERM_RECEIVED = threading.Event()
"""Set once a `SigtermWatch` has seen the signal, whether or not the program has a handler for it."""
BEFORE_DEATH: list[Callable[[], None]] = []
"""Functions to call just before the process ends by SIGTERM, which runs no `atexit` function."""


class _Watcher:
    """The process's SIGTERM handler, and the thread that runs all `saves` when the signal arrives on a pipe.

    The main thread creates it.
    """

    def __init__(self) -> None:
        """Open the pipe, and start the daemon thread that waits on it. `install` installs the handler later."""
        self.stop = SigtermState()
        self.saves: list[Save] = []
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        self._is_saving = self._is_closed = False
        self._idle = threading.Condition()
        threading.Thread(target=self._run, name="kvstore-sigterm", daemon=True).start()

    def install(self) -> None:
        """Install the handler unless the program has one, and make the pipe the wakeup descriptor if that is free."""
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._handle)
        previous_fd = signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        if previous_fd not in (-1, self._writer):  # An event loop needs it. The handler writes to the pipe too.
            signal.set_wakeup_fd(previous_fd)

    def uninstall(self) -> None:
        """Restore the handler and the wakeup descriptor that `install` has replaced, and let the thread end."""
        if self.is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

        # The wakeup descriptor can only be read by replacing it, so one that is not ours is put back.
        previous_fd = signal.set_wakeup_fd(-1)
        if previous_fd != self._writer:
            signal.set_wakeup_fd(previous_fd)
        self._is_closed = True
        os.close(self._writer)

    def wait_until_saved(self) -> None:
        """Tell the saving functions that the program has ended, and block until they are done.

        This returns at once if no signal has come, and never after a fatal one.
        """
        with self._idle:
            self.stop.has_program_ended = True
            self._idle.wait_for(lambda: not (self._is_saving or self.stop.is_fatal))
            self.stop.has_program_ended = False

    def is_installed(self) -> bool:
        """Return whether this watcher's handler is the current SIGTERM handler."""
        return signal.getsignal(signal.SIGTERM) == self._handle

    def _handle(self, number: int, frame: FrameType | None) -> None:
        """Handle SIGTERM in the main thread: mark it as fatal if this is the installed handler, and wake the thread.

        A fatal signal also replaces `sys.excepthook` and any SIGCHLD handler, to silence the errors of dying peers. A
        repeated fatal signal is ignored. If the watcher is closed but this handler is installed, the process dies at
        once.
        """
        if self._is_closed and self.is_installed():  # The program has put back a handler that it had replaced.
            _die()
        if self._is_closed or self.stop.is_fatal:
            return

        # The signal is not fatal if the program's own handler has merely called this one.
        if self.is_installed():
            self.stop.is_fatal = True
            # Peers and child processes die of the same signal. The errors that this causes are not the program's.
            sys.excepthook = lambda *_: self.wait_until_saved()
            if callable(signal.getsignal(signal.SIGCHLD)):  # The handler of PyTorch's DataLoader raises.
                signal.signal(signal.SIGCHLD, lambda *_: None)

        with contextlib.suppress(BlockingIOError):
            os.write(self._writer, bytes([number]))

    def _run(self) -> None:
        """Run the watcher's thread: on SIGTERM call the saving functions, and end the process if the signal is fatal.

        Saving is repeated at most every `SIGTERM_GRACE_SECONDS`. The process also ends if the main thread
        hangs, and so never runs the installed handler.
        """
        # The negative start lets the first signal save at once. `is_unhandled` means that a signal came while our
        # handler was installed, so that the main thread should have marked it as fatal.
        has_saved_at = -SIGTERM_GRACE_SECONDS
        is_unhandled = False
        while not self._is_closed:
            # A program's handler may put ours back before this thread wakes, so check before the signal too.
            was_installed = self.is_installed()
            if self._has_signal_come():
                SIGTERM_RECEIVED.set()
                is_unhandled = was_installed and self.is_installed()
                if time.monotonic() >= has_saved_at + SIGTERM_GRACE_SECONDS:
                    self._save()
                    has_saved_at = time.monotonic()

            main_thread_hangs = is_unhandled and time.monotonic() >= has_saved_at + LOOK_EVERY
            if self.stop.is_fatal or main_thread_hangs:
                _die()
        os.close(self._reader)

    def _has_signal_come(self) -> bool:
        """Wait up to `LOOK_EVERY` seconds on the pipe, and return whether SIGTERM has arrived."""
        poll = select.poll()
        poll.register(self._reader, select.POLLIN)

        # `poll` takes milliseconds. Each byte on the pipe is the number of a signal.
        return bool(poll.poll(1000 * LOOK_EVERY)) and signal.SIGTERM in os.read(self._reader, 4096)

    def _save(self) -> None:
        """Call all saving functions, log their errors, and then wake the threads in `wait_until_saved`."""
        self._is_saving = True
        for save in list(self.saves):
            try:
                save(self.stop)
            except Exception as error:  # The process has to end anyway.
                log.warning("no checkpoint was written on SIGTERM: %s", error)

        with self._idle:
            self._is_saving = False
            self._idle.notify_all()


_watcher: _Watcher | None = None


class SigtermWatch:
    """The registration of a function `save` that is called after SIGTERM, until `close`.

    It has no effect unless the main thread creates it.
    """

    def __init__(self, save: Save) -> None:
        """Register `save` with the process's watcher, which is created if necessary, and install the SIGTERM handler.

        The registration is closed at exit. Outside the main thread, this does nothing.
        """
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
        """Unregister `save`, after waiting for a call that has begun. After a fatal signal, this never returns.

        Closing the last registration in the main thread also removes the SIGTERM handler. A second call does nothing.
        """
        global _watcher
        watcher = self._watcher
        self._watcher = None

        # After a fork, the parent's watcher is no longer this process's.
        if watcher is None or watcher is not _watcher:
            return

        watcher.wait_until_saved()
        self._at_exit.cancel()
        watcher.saves.remove(self._save)

        # The last registration removes the handler, which only the main thread may do.
        if not watcher.saves and threading.current_thread() is threading.main_thread():
            _watcher = None
            watcher.uninstall()


def outlive_leader(stop: SigtermState) -> None:
    """Wait until the program ends, for at most `SIGTERM_GRACE_SECONDS`. This is the `Save` of a follower process.

    Such a process only serves a worker. Its program fails once that worker has saved and ended.
    """
    deadline = time.monotonic() + SIGTERM_GRACE_SECONDS
    while not stop.has_program_ended and time.monotonic() < deadline:
        time.sleep(POLL)


def is_ending() -> bool:
    """Return whether this process has received a fatal SIGTERM: one for which the program has no handler.

    It is always False without a `SigtermWatch`.
    """
    return _watcher is not None and _watcher.stop.is_fatal


def _die() -> None:
    """Call the `BEFORE_DEATH` functions, and end the process by the default action of SIGTERM, from any thread."""
    for call in BEFORE_DEATH:
        call()

    # Use the C API, because `signal.signal` works only in the main thread.
    set_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int, ctypes.c_void_p)(("PyOS_setsig", ctypes.pythonapi))
    set_handler(signal.SIGTERM, int(signal.SIG_DFL))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # The first process of a container does not die of the signal.


def _forget_in_child() -> None:
    """Remove the parent's watcher in a forked child, which has no watcher thread and gets its own signals.

    `BEFORE_DEATH` is cleared too.

    A child that becomes a `DataLoader` worker gets a handler that lets it outlive SIGTERM.
    """
    global _watcher
    BEFORE_DEATH.clear()
    watcher = _watcher
    _watcher = None
    if watcher is not None:
        if watcher.is_installed():
            outlive_parent_if_loader(SIGTERM_GRACE_SECONDS)
        watcher.uninstall()


os.register_at_fork(after_in_child=_forget_in_child)
