"""`StreamChannel`: exchanges messages over a socket to each other rank, which a background thread serves."""

from __future__ import annotations

import atexit
import contextlib
import math
import queue
import selectors
import socket
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple

import numpy as np

import torch
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, Steps, lost_connection
from kvstore.bindings.torch.ddp.streams.mailbox import HEADER, Mailbox
from torch import Tensor

_SEGMENT_ELEMENTS = 2**20
"""The segment size. It keeps several cores busy, and takes a few milliseconds to encode.

A segment costs no round trip on this channel.
"""
_READ_BYTES = 2**20
"""The size of the buffer for one read from a socket."""
_DRAIN_SECONDS = 2.0
"""How long the thread keeps writing queued bytes after `stop`."""
_MAX_SELECT_SECONDS = 3600.0
"""The maximum timeout of one `select`, in seconds. Selectors refuse very long timeouts."""


class _Request(NamedTuple):
    """An exchange for the background thread: the bytes for each peer, and the future of the peers' messages.

    `most` is the largest valid size of a received message.
    """

    tag: int
    messages: dict[int, memoryview]
    most: int
    arrival: Future[dict[int, bytearray]]


class StreamChannel(BaseChannel):
    """A channel with one socket to each other rank, which a background thread serves.

    Messages carry their tag and length, so sending never waits for a peer, and exchanges may overlap in any order. They
    pass through host memory.

    Args:
        rank: This process's rank in the channel.
        streams: A connected socket for each other rank.
        timeout: An exchange fails after this many seconds in which no byte has moved.
        linger: The seconds that the last bytes get to reach the other ranks after `close`. An exiting process waits for
            that.
        release: Called in the background thread, after `streams` have been closed.
        ranks: See `BaseChannel`.
    """

    ordered = False

    def __init__(
        self,
        rank: int,
        streams: Mapping[int, socket.socket],
        timeout: float,
        linger: float,
        release: Callable[[], None],
        ranks: Sequence[int] | None = None,
    ) -> None:
        """Start the background thread that serves `streams`. It is stopped by `close`, or when the channel is freed."""
        super().__init__(rank, len(streams) + 1, ranks)

        # The thread and its mailbox know the peers by their ranks in the user's process group.
        named = {self.ranks[peer]: stream for peer, stream in streams.items()}
        self._pump = _Pump(self.name, named, timeout, linger, release)
        weakref.finalize(self, self._pump.stop)

    def segment_elements(self) -> float:
        """Return the constant `_SEGMENT_ELEMENTS`, since a segment costs no round trip here."""
        return _SEGMENT_ELEMENTS

    def exchange(
        self, tag: int, messages: Sequence[Tensor], sizes: Sequence[int] | None, most: int
    ) -> Steps[list[Tensor]]:
        """Hand the messages to the background thread, yield the future of the replies, and return them by rank."""
        own_message = messages[self.rank]
        arrival = self._send(tag, messages, most)

        # Release the messages before the wait.
        del messages
        yield arrival

        received = {peer: torch.from_numpy(np.frombuffer(data, np.uint8)) for peer, data in arrival.result().items()}
        return [own_message if peer == self.name else received[peer].to(own_message.device) for peer in self.ranks]

    def close(self) -> None:
        """Ask the background thread to write its queued bytes and close the sockets. This returns at once."""
        self._pump.stop()

    def _send(self, tag: int, messages: Sequence[Tensor], most: int) -> Future[dict[int, bytearray]]:
        """Copy the peers' messages to the host, queue them, and return the future of the peers' own messages.

        Their sizes, with headers, are added to `bytes_sent`.
        """
        others = {peer: message for peer, message in zip(self.ranks, messages, strict=True) if peer != self.name}

        # A message that goes to several peers is copied only once. Tensors hash by identity.
        on_host = {message: message.cpu().numpy().data for message in set(others.values())}
        request = _Request(tag, {peer: on_host[message] for peer, message in others.items()}, most, Future())
        self.bytes_sent += sum(HEADER.size + len(message) for message in others.values())
        self._pump.put(request)
        return request.arrival


class _Pump:
    """The thread that moves bytes between the sockets and a `Mailbox`."""

    def __init__(
        self,
        rank: int,
        streams: Mapping[int, socket.socket],
        timeout: float,
        linger: float,
        release: Callable[[], None],
    ) -> None:
        """Make the sockets non-blocking, and start the daemon thread that serves them.

        The thread is stopped and joined at exit. The arguments are those of `StreamChannel`.
        """
        self._rank = rank
        self._streams = dict(streams)
        self._linger = linger
        self._release = release
        self._mailbox = Mailbox(rank, streams, timeout)
        self._requests: queue.SimpleQueue[_Request] = queue.SimpleQueue()
        self._arrivals: dict[int, Future[dict[int, bytearray]]] = {}
        self._stop_by = math.inf
        """The monotonic time until which the thread may write queued bytes. It is infinite until `stop` is called."""
        self._stopped = False
        self._buffer = memoryview(bytearray(_READ_BYTES))

        # Other threads interrupt `select` through this pair of sockets. Its key is the only one without a peer as data.
        self._waker, self._woken = socket.socketpair()
        self._selector = selectors.DefaultSelector()
        self._waker.setblocking(False)
        self._selector.register(self._woken, selectors.EVENT_READ)
        for peer, stream in streams.items():
            stream.setblocking(False)
            self._selector.register(stream, selectors.EVENT_READ, peer)

        self._thread = threading.Thread(target=self._run, name="gradkv-streams", daemon=True)
        atexit.register(self._join)
        self._thread.start()

    def put(self, request: _Request) -> None:
        """Queue an exchange and wake the thread. If the thread has stopped, the request's future fails."""
        self._requests.put(request)
        self._wake()

        # The thread sets `_stopped` before it empties the queue for the last time, so no request is left unanswered.
        if self._stopped:
            self._refuse_requests()

    def stop(self) -> None:
        """Ask the thread to write the queued bytes and then close. This returns at once.

        The thread gets at most `_DRAIN_SECONDS` for the writing, counted from the first call.

        Other ranks may need those bytes to report a mismatch.
        """
        self._stop_by = min(self._stop_by, time.monotonic() + _DRAIN_SECONDS)
        self._wake()

    def _join(self) -> None:
        """Stop the thread and wait for it. This runs at exit."""
        self.stop()
        self._thread.join()

    def _wake(self) -> None:
        """Interrupt the thread's `select`, by writing a byte to its wake-up socket."""
        with contextlib.suppress(OSError):  # Wake-ups are already pending, or the thread has ended.
            self._waker.send(b"\0")

    def _run(self) -> None:
        """Move bytes until stopped and drained. Then fail all pending exchanges, and release the sockets."""
        try:
            while self._stop_by == math.inf or (self._has_unsent() and time.monotonic() < self._stop_by):
                self._move_bytes()
                self._resolve()
        finally:
            self._stopped = True
            self._refuse_requests()
            while self._arrivals:
                self._refuse(self._arrivals.popitem()[1])
            self._close_streams()
            for resource in (self._selector, self._waker, self._woken):
                resource.close()
            self._release()
            atexit.unregister(self._join)

    def _close_streams(self) -> None:
        """Half-close each stream, and wait up to `linger` seconds for the peer to end it too, before closing it.

        A peer that has ended its stream has received all that it needs.
        """
        deadline = time.monotonic() + self._linger
        for stream in self._streams.values():
            _end_writing(stream)
        for stream in self._streams.values():
            with stream, contextlib.suppress(OSError):
                while (seconds := deadline - time.monotonic()) > 0:
                    stream.settimeout(seconds)
                    if not stream.recv_into(self._buffer):
                        break

    def _has_unsent(self) -> bool:
        """Return whether the mailbox has queued bytes for any peer whose stream is still open."""
        return any(map(self._mailbox.unsent, self._streams))

    def _move_bytes(self) -> None:
        """Wait for socket events until the next deadline, handle them, and let the mailbox check for a timeout."""
        for peer, stream in self._streams.items():
            writing = selectors.EVENT_WRITE if self._mailbox.unsent(peer) else 0
            self._selector.modify(stream, selectors.EVENT_READ | writing, peer)

        seconds = min(self._mailbox.deadline, self._stop_by) - time.monotonic()
        for key, _ in self._selector.select(min(seconds, _MAX_SELECT_SECONDS)):
            if key.data is None:
                self._take_requests()
            else:
                self._serve(key.data)
        self._mailbox.tick(time.monotonic())

    def _take_requests(self) -> None:
        """Drain the wake-up socket, and begin all queued exchanges in the mailbox."""
        self._woken.recv_into(self._buffer)
        while not self._requests.empty():
            # The request's future is stored under its tag, which is unpacked first.
            tag, messages, most, self._arrivals[tag] = self._requests.get()
            self._mailbox.begin(tag, messages, most, time.monotonic())

    def _serve(self, peer: int) -> None:
        """Write as many of a peer's queued bytes as fit, and then read once. End the stream if the peer closed it."""
        stream = self._streams[peer]

        # An error means that the socket is full or closed. Reading detects a closed socket after its last byte.
        with contextlib.suppress(OSError):
            while data := self._mailbox.unsent(peer):
                self._mailbox.sent(peer, stream.send(data), time.monotonic())

        try:
            count = stream.recv_into(self._buffer)
        except BlockingIOError:
            return
        except OSError:
            count = 0

        if count:
            self._mailbox.received(peer, self._buffer[:count], time.monotonic())
        else:
            self._end(peer)

    def _end(self, peer: int) -> None:
        """Tell the mailbox that a peer's stream has ended, and close that socket."""
        self._mailbox.ended(peer)
        with self._streams.pop(peer) as stream:
            self._selector.unregister(stream)
            _end_writing(stream)

    def _resolve(self) -> None:
        """Set the result or the error on the future of each exchange that the mailbox has finished."""
        for tag, outcome in self._mailbox.take_outcomes().items():
            if isinstance(outcome, dict):
                self._arrivals.pop(tag).set_result(outcome)
            else:
                self._arrivals.pop(tag).set_exception(outcome)

    def _refuse_requests(self) -> None:
        """Fail all queued requests with PeerLostError."""
        with contextlib.suppress(queue.Empty):
            while True:
                self._refuse(self._requests.get_nowait().arrival)

    def _refuse(self, arrival: Future[dict[int, bytearray]]) -> None:
        """Fail one exchange with a PeerLostError that says that this rank has closed its streams."""
        arrival.set_exception(lost_connection(self._rank, "This rank has closed its streams."))


def _end_writing(stream: socket.socket) -> None:
    """Shut down the writing side of a socket, so that the peer sees the end of the stream. Errors are ignored.

    Closing is not enough, because forked processes, such as a DataLoader's, have copies of the socket.
    """
    with contextlib.suppress(OSError):
        stream.shutdown(socket.SHUT_WR)
