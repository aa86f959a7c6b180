"""What CuPy asks of the fake CUDA runtime, in all threads of this process and in order::

    with cupy_trace.recording() as events:
        step()
    print([event.name for event in events if isinstance(event, cupy_trace.Launch)])

Streams and events appear as their handles, which are the `ptr` of CuPy's objects and are never reused. Stream 0 is the
default stream of the device, so only `(device, stream)` identifies a stream.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal

Place = int | Literal["pinned", "pageable"]
"""The number of a device, or a kind of host memory."""


@dataclass(frozen=True)
class Event:
    device: int
    """The device of the stream, or else of what the host waits for."""
    stream: int | None
    thread: str = field(default_factory=lambda: threading.current_thread().name, kw_only=True, compare=False)


@dataclass(frozen=True)
class Launch(Event):
    name: str


@dataclass(frozen=True)
class Copy(Event):
    source: Place
    target: Place
    bytes: int


@dataclass(frozen=True)
class Memset(Event):
    target: Place
    bytes: int


@dataclass(frozen=True)
class Wait(Event):
    """The host blocks. `stream` is None if it waits for an event or for the whole device."""

    cause: Literal["stream", "event", "device", "copy"]
    event: int | None = None


@dataclass(frozen=True)
class EventRecord(Event):
    event: int


@dataclass(frozen=True)
class StreamWaitEvent(Event):
    """Later work of the stream runs after the event's latest record. The host does not block."""

    event: int


_recordings: dict[int, list[Event]] = {}
listeners: list[Callable[[Event], None]] = []
"""They are called with each event, in the thread that has caused it."""


@contextmanager
def recording() -> Iterator[list[Event]]:
    """Yield a list that grows until the block ends. Recordings may overlap."""
    events: list[Event] = []
    _recordings[id(events)] = events
    try:
        yield events
    finally:
        del _recordings[id(events)]


def emit(event: Event) -> None:
    """For the adapter: add an event to all open recordings, and tell the listeners."""
    for listener in listeners:
        listener(event)
    for events in _recordings.copy().values():
        events.append(event)
