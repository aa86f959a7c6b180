"""Finds the copies of gradkv that a real GPU could run before their data is written.

The fake runtime completes all work at once, so such a copy gives right values here. The calls are checked instead:

- A download takes the current stream of the array's device. CuPy's `get` takes that of the *current* device, also for
  `asnumpy`, `float`, `item` and `tobytes`, and then waits for it. That is a fault even while the streams are the
  default ones, because a user's need not be.
- Any other copy or memset runs on the current stream of a device that has the memory.
- A copy between two devices first waits for an event of the other device's current stream.

Only gradkv's own calls are checked. A test or a script knows its streams, and may read an array from any device.
A fault raises `WrongStreamError`. Under pytest it is written to a file instead, where gradkv's fallbacks cannot catch
it and where `cupy_plugin` finds those of all threads and child processes.
"""

from __future__ import annotations

import os
import sys
import threading
import traceback
from pathlib import Path
from typing import Any

from scripts.tools.fake_cuda import cupy_trace
from scripts.tools.fake_cuda.cupy_trace import Copy, Event, EventRecord, Launch, Memset, StreamWaitEvent

FAULTS_FILE = "FAKE_CUPY_STREAM_FAULTS"
"""The variable with the path of that file."""
_PASSING_ON = ("cupy", "numpy", "scripts.tools.fake_cuda")
"""Packages whose calls are made for their caller."""


class WrongStreamError(Exception):
    """A copy of gradkv is not ordered with the work that writes or reads its memory."""


class _Ordering(threading.local):
    """What the streams wait for, as far as this thread has told them. A stream is a pair of device and handle."""

    def __init__(self) -> None:
        self.recorded_on: dict[int, tuple[int, int | None]] = {}
        """The stream of each event that was recorded after the stream's latest work."""
        self.awaited: set[tuple[tuple[int, int | None], int]] = set()
        """Pairs of a stream and such an event, for which the stream waits."""

    def note(self, event: Event) -> None:
        stream = event.device, event.stream
        if isinstance(event, EventRecord):
            self.recorded_on[event.event] = stream
        elif isinstance(event, StreamWaitEvent):
            self.awaited.add((stream, event.event))
        elif isinstance(event, Launch | Copy | Memset) and self.recorded_on:
            self.recorded_on = {handle: own for handle, own in self.recorded_on.items() if own != stream}
            self.awaited = {(waiting, handle) for waiting, handle in self.awaited if handle in self.recorded_on}

    def follows(self, stream: tuple[int, int | None], other: tuple[int, int | None]) -> bool:
        """Return whether new work of `stream` runs after all work that was given to `other`."""
        return any(waiting == stream and self.recorded_on.get(handle) == other for waiting, handle in self.awaited)


def install(cupy: Any) -> None:
    """Check all later downloads, copies and memsets of this process."""
    ordering = _Ordering()
    unchecked_get = cupy.ndarray.get

    def current_stream(device: int) -> tuple[int, int]:
        return device, cupy.cuda.get_current_stream(device).ptr

    def get(array: Any, stream: Any = None, *arguments: Any, **options: Any) -> Any:
        current = cupy.cuda.Device().id
        if stream is None and array.size and array.device.id != current:
            _report(f"an array of device {array.device.id} is downloaded on the stream of device {current}")
        return unchecked_get(array, stream, *arguments, **options)

    def check(event: Event) -> None:
        if isinstance(event, Copy | Memset):
            stream = event.device, event.stream
            places = {event.source, event.target} if isinstance(event, Copy) else {event.target}
            owners = [current_stream(place) for place in places if isinstance(place, int)]
            if owners and stream not in owners:
                _report(f"{event} is not on the current stream of a device that has the memory")
            elif not all(owner == stream or ordering.follows(stream, owner) for owner in owners):
                _report(f"{event} does not wait for the current stream of the other device")
        ordering.note(event)

    cupy.ndarray.get = get
    cupy_trace.listeners.append(check)


def _report(fault: str) -> None:
    """Raise the fault or write it down, if the call is gradkv's."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        # Unlike `__name__`, the spec also names a module that runs as `__main__`.
        module = getattr(frame.f_globals.get("__spec__"), "name", "")
        if module.startswith(_PASSING_ON):
            continue
        if module.startswith("kvstore."):
            text = f"{module}, line {line}: {fault}"
            if FAULTS_FILE not in os.environ:
                raise WrongStreamError(text)
            with Path(os.environ[FAULTS_FILE]).open("a") as file:
                file.write(f"{text}\n")
        return
