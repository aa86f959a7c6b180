"""Shows a job over HTTP on this machine's loopback address, from threads of the scheduler's process.

These share one thing with the scheduler: its latest `Status`, which nobody changes. The modules for HTTP are imported
when the first request comes.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

from kvstore.errors import AddressError
from kvstore.network.messages import Status
from kvstore.server.observe.history import History
from kvstore.server.observe.progress import Progress

LOOPBACK = "127.0.0.1"
HANDED_OVER = "KVSTORE_PAGE"
"""Variable by which a launcher hands an `Address` over to the scheduler that it starts."""
EVERY = 1.0
"""Seconds between two looks at the job."""
SLOWEST = 10.0
"""Seconds for which a request may stand still."""
MOST = 32
"""Requests that are answered at a time. More are turned away: the scheduler needs file descriptors for the job."""


@dataclass(frozen=True)
class Address:
    """The address of the job's web page. The launcher opens the socket and passes it to the scheduler, so a bad port is
    reported before anything runs, and the address survives a restart.

    `token` is a part of the address, as other users of the machine reach the port too. `/metrics` needs none.
    """

    listener: socket.socket
    token: str

    @classmethod
    def at(cls, port: int) -> Self:
        """Listen on loopback; port 0 takes a free one.

        Raises:
            AddressError: the port is taken, or may not be used.
        """
        try:
            return cls(socket.create_server((LOOPBACK, port), backlog=16), secrets.token_urlsafe(12))
        except OSError as error:
            reason = os.strerror(error.errno or 0)
            text = f"no dashboard at {LOOPBACK}:{port}: {reason}; set --dashboard or KVSTORE_DASHBOARD to PORT or off"
            raise AddressError(text, address=f"{LOOPBACK}:{port}") from error

    @classmethod
    def inherited(cls, text: str) -> Self:
        """Return the address that a launcher handed over as `text`."""
        descriptor, _, token = text.partition(" ")
        return cls(socket.socket(fileno=int(descriptor)), token)

    @property
    def text(self) -> str:
        """What the scheduler finds in `HANDED_OVER`."""
        return f"{self.listener.fileno()} {self.token}"

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.listener.getsockname()[1]}/?token={self.token}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.listener.close()


class Observer:
    """Keeps the history of a job, answers requests at `address`, and lets `say` print a line every so often."""

    def __init__(self, address: Address | None = None, say: Callable[[str], None] | None = None) -> None:
        self._address = address
        self._say = say
        self._progress = Progress()
        self._status: Status | None = None
        self._next_status = 0.0
        self._history = History()
        self._guard = threading.Lock()
        """Guards the history, since each request has a thread of its own."""
        self._room = threading.Semaphore(MOST)
        self._closed = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._keep_history, name="kvstore-history", daemon=True).start()
        if self._address is not None:
            threading.Thread(target=self._serve, args=(self._address,), name="kvstore-page", daemon=True).start()

    def look(self, status: Callable[[int, float], Status]) -> None:
        """Take a new `Status`, if it is time. Called by the scheduler's own thread; see `Membership.status`."""
        now = time.monotonic()
        if now >= self._next_status:
            self._next_status = now + EVERY
            self._status = status(0, now)

    def close(self) -> None:
        self._closed.set()

    def _keep_history(self) -> None:
        while not self._closed.wait(EVERY):
            if self._status is None:
                continue
            with self._guard:
                self._history.add(self._status, time.monotonic())
                lines = self._progress.lines(self._history) if self._say else []
            if self._say is not None:
                for line in lines:
                    self._say(line)

    def _serve(self, address: Address) -> None:
        address.listener.settimeout(EVERY)
        while not self._closed.is_set():
            with contextlib.suppress(OSError):  # nobody came, or whoever connected has gone
                connection, _ = address.listener.accept()
                if self._room.acquire(blocking=False):
                    threading.Thread(target=self._answer, args=(connection, address.token), daemon=True).start()
                else:
                    connection.close()

    def _answer(self, connection: socket.socket, token: str) -> None:
        from kvstore.server.observe.requests import Answer, Handler, respond

        def answer(path: str) -> Answer:
            with self._guard:
                return respond(self._history, path, token)

        try:
            with connection, contextlib.suppress(OSError):  # the browser has gone
                connection.settimeout(SLOWEST)
                Handler(connection, answer)
        finally:
            self._room.release()
