"""Serves a job's dashboard over HTTP on this machine's loopback address, from threads of the scheduler's process.

These threads share one object with the scheduler: its latest `Status`, which nobody modifies. The HTTP modules are
imported when the first request arrives.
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
from urllib.parse import quote

from kvstore.config import MIN_SECRET_LENGTH
from kvstore.errors import AddressError, ConfigError
from kvstore.network.messages import Status
from kvstore.server.observe.history import JobHistory
from kvstore.server.observe.progress import ProgressReporter

LOOPBACK = "127.0.0.1"
DASHBOARD_VARIABLE = "KVSTORE_PAGE"
"""The environment variable in which a launcher passes a `DashboardAddress` to the scheduler that it starts."""
TOKEN_VARIABLE = "KVSTORE_DASHBOARD_TOKEN"
"""The environment variable with a token of the user's choice, which Prometheus can know before the job starts."""
EVERY = 1.0
"""Seconds between two samples of the job's status."""
REQUEST_TIMEOUT = 10.0
"""Seconds for which a request's connection may stall before it is closed."""
MAX_CONCURRENT_REQUESTS = 32
"""The maximum number of concurrent requests. More are refused, since the scheduler needs descriptors for the job."""


@dataclass(frozen=True)
class DashboardAddress:
    """The dashboard's listening socket and access token.

    The launcher opens the socket and passes it to the scheduler, so a bad port is reported before anything runs, and
    the address survives a restart. `token` is part of the URL, because other users of the machine can reach the port
    too.
    """

    listener: socket.socket
    token: str

    @classmethod
    def at(cls, port: int) -> Self:
        """Listen on the loopback `port`, or on a free one if it is 0, and return the address.

        Its token is the value of `TOKEN_VARIABLE`, or else a new random one.

        Raises:
            AddressError: The port is taken, or may not be used.
            ConfigError: The user's token is too short.
        """
        token = os.environ.get(TOKEN_VARIABLE, "").strip() or secrets.token_urlsafe(12)
        if len(token) < MIN_SECRET_LENGTH:
            raise ConfigError(
                f"{TOKEN_VARIABLE} needs at least {MIN_SECRET_LENGTH} characters; generate one with: "
                "openssl rand -hex 32"
            )

        try:
            return cls(socket.create_server((LOOPBACK, port), backlog=16), token)
        except OSError as error:
            reason = os.strerror(error.errno or 0)
            text = f"no dashboard at {LOOPBACK}:{port}: {reason}; set --dashboard or KVSTORE_DASHBOARD to PORT or off"
            raise AddressError(text, address=f"{LOOPBACK}:{port}") from error

    @classmethod
    def inherited(cls, text: str) -> Self:
        """Return the address whose socket this process has inherited, given the `text` of `DASHBOARD_VARIABLE`."""
        descriptor, _, token = text.partition(" ")
        return cls(socket.socket(fileno=int(descriptor)), token)

    @property
    def text(self) -> str:
        """The value of `DASHBOARD_VARIABLE` for this address: the socket's descriptor and the token."""
        return f"{self.listener.fileno()} {self.token}"

    @property
    def url(self) -> str:
        """The dashboard's URL on the loopback address, including the token."""
        return f"http://{LOOPBACK}:{self.listener.getsockname()[1]}/?token={quote(self.token)}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        """Close the listening socket."""
        self.listener.close()


class Observer:
    """Records a job's history in background threads, serves the dashboard, and prints progress lines.

    Args:
        address: Where to serve the dashboard, or None for no dashboard.
        say: Prints one progress line or warning, or None to print nothing.
    """

    def __init__(self, address: DashboardAddress | None = None, say: Callable[[str], None] | None = None) -> None:
        """Create an empty `JobHistory` and a `ProgressReporter`. No thread runs until `start` is called."""
        self._address = address
        self._say = say
        self._progress = ProgressReporter()
        self._status: Status | None = None
        self._next_status = 0.0
        self._history = JobHistory()
        self._guard = threading.Lock()
        """Guards the history, since each request has a thread of its own."""

        # Has one permit for each request that may still be answered concurrently.
        self._room = threading.Semaphore(MAX_CONCURRENT_REQUESTS)
        self._closed = threading.Event()

    def start(self) -> None:
        """Start the thread that records the history, and the dashboard's server thread if there is an address."""
        threading.Thread(target=self._keep_history, name="kvstore-history", daemon=True).start()
        if self._address is not None:
            threading.Thread(target=self._serve, args=(self._address,), name="kvstore-page", daemon=True).start()

    def look(self, status: Callable[[int, float], Status]) -> None:
        """Store a new `Status` from the callable `status`, unless the last one is less than `EVERY` seconds old.

        This runs on the scheduler's thread. See `Membership.status` for the callable's arguments.
        """
        now = time.monotonic()
        if now >= self._next_status:
            self._next_status = now + EVERY
            self._status = status(0, now)

    def close(self) -> None:
        """Tell the background threads to stop, without waiting for them.

        The dashboard's listening socket stays open.
        """
        self._closed.set()

    def _keep_history(self) -> None:
        """Add the latest status to the history every `EVERY` seconds, and print the due lines, until `close`."""
        while not self._closed.wait(EVERY):
            if self._status is None:
                continue
            with self._guard:
                self._history.add(self._status, time.monotonic())
                lines = self._progress.lines(self._history) if self._say else []
            if self._say is not None:
                for line in lines:
                    self._say(line)

    def _serve(self, address: DashboardAddress) -> None:
        """Accept connections until `close`, and answer each on its own thread. Close any beyond the limit."""
        address.listener.settimeout(EVERY)
        while not self._closed.is_set():
            with contextlib.suppress(OSError):  # The wait has timed out, or the client has gone.
                connection, _ = address.listener.accept()
                if self._room.acquire(blocking=False):
                    threading.Thread(target=self._answer, args=(connection, address.token), daemon=True).start()
                else:
                    connection.close()

    def _answer(self, connection: socket.socket, token: str) -> None:
        """Answer one HTTP request on `connection`, then close it and free its place among the concurrent requests."""
        from kvstore.server.observe.requests import Handler, HttpResponse, respond

        def answer(path: str, authorization: str) -> HttpResponse:
            """Return the response for `path`, computed under the history's lock."""
            with self._guard:
                return respond(self._history, path, token, authorization)

        try:
            with connection, contextlib.suppress(OSError):  # The browser has gone.
                connection.settimeout(REQUEST_TIMEOUT)
                Handler(connection, answer)
        finally:
            self._room.release()
