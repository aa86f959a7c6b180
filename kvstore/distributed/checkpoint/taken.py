"""`CheckpointWriteTask`: one worker's files of a periodic checkpoint, on their way from memory to disk."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress

from kvstore.errors import KVStoreError


class CheckpointWriteTask:
    """The task that writes this worker's files of the checkpoint of round `number`.

    The files stay in memory until any thread calls `start`.
    """

    def __init__(self, number: int, write: Callable[[], None] | None) -> None:
        """Keep `write`, the function that writes the files, without calling it.

        It is None if this worker has no files, and the task then counts as successful at once.
        """
        self.number = number
        self.is_being_written = False
        self._write = write
        self._guard = threading.Lock()
        self._ended = threading.Event()
        self._has_succeeded = write is None

    def start(self) -> None:
        """Start writing the files, in a thread that the program's exit waits for. Only the first call has an effect.

        If the interpreter is shutting down, the files are written in the calling thread instead.
        """
        # Only one caller can take the function. Dropping it also frees the copied state once it is written.
        with self._guard:
            write = self._write
            self._write = None
            if write is None:
                return
            self.is_being_written = True

        try:
            threading.Thread(target=self._run, args=(write,), daemon=False).start()
        except RuntimeError:  # The interpreter is shutting down.
            self._run(write)

    def join(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds if the files are being written, and return whether they are on disk.

        This does not start the task. It returns True for a task without files.
        """
        if self.is_being_written:
            self._ended.wait(timeout)
        return self._has_succeeded

    def _run(self, write: Callable[[], None]) -> None:
        """Call `write`, which logs its own KVStoreError, and signal the end to `join`."""
        try:
            with suppress(KVStoreError):
                write()
                self._has_succeeded = True
        finally:
            self.is_being_written = False
            self._ended.set()
