"""Keeps one ssh `SshSession` to each host until the launch is over. `LoginScheduler` decides when to open them."""

from __future__ import annotations

import os
import selectors
import termios
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from kvstore.errors import KVStoreError
from kvstore.launchers import guard
from kvstore.server.launch.plan import new_job
from kvstore.server.launch.processes.children import TICK
from kvstore.server.launch.ssh.attempts import LoginFailure, LoginScheduler, cause_of
from kvstore.server.launch.ssh.login import SSH_FAILED, SshLogin
from kvstore.server.launch.ssh.session import SshSession, TaskOutput

HANG_UP_TIMEOUT = 3.0
"""Seconds that ssh gets to exit after its input has been closed."""
_TERMINAL = Path("/dev/tty")


class SshConnections:
    """The ssh processes of a launch, one for each host. Hosts are identified by their ssh destination.

    Args:
        login: How to start gradkv on a host.
        timeout: The seconds for a login.
        join_timeout: The seconds for a login with prompts, and for reconnecting.
    """

    def __init__(self, login: SshLogin, timeout: float, join_timeout: float) -> None:
        """Start the guard process that ends the ssh processes if the launcher dies, but connect to no host yet.

        Raises `KVStoreError` if the guard cannot be started.
        """
        self._login = login
        self._logins = LoginScheduler(timeout, join_timeout)
        self._timeout = timeout
        self._join_timeout = join_timeout
        self._sessions: dict[str, SshSession] = {}
        self._shown: defaultdict[str, set[bytes]] = defaultdict(set)
        """For each host, the start-up lines that have been shown, and that a retry does not repeat."""

        # The terminal's settings from before a login that may still be prompting.
        self._terminal_modes: list[Any] | None = None
        self._news: list[str] = []

        self.selector = selectors.DefaultSelector()
        self._mark = new_job()
        try:
            self._guard = guard.Guard(self._mark)
        except OSError as error:
            raise KVStoreError(f"cannot start the launcher's guard process: {error}") from error

    def copy_output(self, seconds: float = 0.0) -> None:
        """Wait up to `seconds` for output from the ssh processes, and copy it to its destinations."""
        for key, _ in self.selector.select(seconds):
            key.data()

    def ready(self, host: str) -> SshSession | None:
        """Return `host`'s session if it can run tasks, or else None.

        It can if it has no known problem, the host has reported that it is ready, and the forwarded port is known if
        one is needed. This does not wait or poll.
        """
        session = self._sessions.get(host)
        if session and not session.problem and session.is_ready and (session.port or not self._login.forwards):
            return session
        return None

    def joined(self, host: str) -> None:
        """Tell the `LoginScheduler` that a worker has joined through `host`, so later logins are reconnections."""
        self._logins.joined(host)

    def take_news(self) -> list[str]:
        """Return and clear the lines for the user that have accumulated."""
        news = self._news
        self._news = []
        return news

    def poll(self, now: float) -> dict[str, str]:
        """Check all sessions: record finished logins, remove exited sessions, and kill those that cannot start.

        Returns the hosts that have been given up, each with a message that gives the cause and the remedy.
        """
        failures = {}
        for host, session in list(self._sessions.items()):
            code = session.poll()

            # A host has `attempts` until a worker joins through it. After a completed login, no prompt is left that
            # would need the terminal to be restored.
            attempts = self._logins.attempts.get(host)
            if attempts and attempts.is_in_progress and session.is_logged_in:
                self._logins.logged_in(host)
                if session.prompts:
                    self._terminal_modes = None

            if code is not None:
                del self._sessions[host]
                if attempts and (failure := self._failed(host, session, code, now)):
                    failures[host] = failure
            elif not self.ready(host):
                self._end_if_hopeless(session, now)
        return failures

    def connect(self, hosts: Mapping[str, TaskOutput], port: int, now: float) -> dict[str, str]:
        """Start an ssh session to each of `hosts` that has none, if `LoginScheduler` says that it is its turn.

        `hosts` maps each host to the destination of ssh's own output, and `port` is the gateway's. Returns the hosts
        that have been given up because ssh could not be started, each with the error.
        """
        waiting = [host for host in hosts if host not in self._sessions]
        if not waiting:
            return {}

        failures = {}
        modes = _terminal_modes()
        for host in self._logins.start(waiting, now, has_terminal=modes is not None):
            prompts = self._logins.attempts[host].prompts
            environment = {**os.environ, guard.REMOTE_MARK: self._mark}
            if prompts:
                self._terminal_modes = self._terminal_modes or modes
            else:  # BatchMode does not reach the ssh of a ProxyJump.
                environment["SSH_ASKPASS_REQUIRE"] = "never"

            try:
                session = SshSession(self._login.argv(host, port, prompts), environment, self._login.script, prompts)
            except OSError as error:
                if not self._logins.failed(host, LoginFailure.OTHER, now, has_terminal=False):
                    failures[host] = str(error)
            else:
                session.show(self.selector, hosts[host], self._shown[host])
                self._sessions[host] = session
        return failures

    def wait(self, is_over: Callable[[], bool], seconds: float) -> None:
        """Poll the sessions and copy their output until `is_over` returns True, for at most `seconds`."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for session in self._sessions.values():
                session.poll()
            if is_over():
                return
            self.copy_output(TICK)

    def close(self) -> None:
        """End all sessions, and with them the processes that still run on the hosts.

        It then dismisses the guard, and restores the terminal's settings if a login may still have been prompting.

        Sessions that have run a task get `HANG_UP_TIMEOUT` seconds to exit before they are killed.
        """
        sessions = self._sessions.values()
        try:
            for session in sessions:
                session.hang_up()
            self.wait(lambda: all(one.poll() is not None for one in sessions if one.has_task), HANG_UP_TIMEOUT)
        finally:
            guard.end(self._mark, [], patience=0.0)
            for session in sessions:
                session.process.kill()
                session.process.wait()
                session.poll()
            self._guard.dismiss()
            self.selector.close()

            # Restore the terminal, because ssh leaves the echo off if it is killed at a prompt.
            if self._terminal_modes and _terminal_modes():
                with suppress(OSError, termios.error), _TERMINAL.open("rb", buffering=0) as terminal:
                    termios.tcsetattr(terminal, termios.TCSANOW, self._terminal_modes)

    def _end_if_hopeless(self, session: SshSession, now: float) -> None:
        """Kill a session that is not ready, if it has a known problem or its login has timed out.

        The limit is the join timeout for a login with prompts, and otherwise the timeout. A timeout is recorded as the
        session's `problem`.
        """
        limit = self._join_timeout if session.prompts else self._timeout
        if not session.problem and now > session.started + limit:
            symptom = "ssh reported no forwarded port" if session.is_ready else "it did not respond"
            session.problem = f"{symptom} within {limit:g} s. --timeout allows more time"
        if session.problem:
            session.process.kill()

    def _failed(self, host: str, session: SshSession, code: int, now: float) -> str:
        """Handle the exit of ssh with `code` before a worker has joined through it.

        It classifies the failure from ssh's stderr, and reports it to the `LoginScheduler`, which decides on the retry.
        The first dropped connection adds a line to the news.

        Returns '' if the login will be retried, and otherwise a message with the cause and the remedy.
        """
        attempts = self._logins.attempts[host]
        cause, line = cause_of(session.errors)

        # A code below ssh's own comes from the remote script, so the login itself has worked.
        if session.problem or 0 <= code < SSH_FAILED:
            cause = LoginFailure.OTHER
        elif session.is_logged_in:  # An earlier line may be about a mistyped password.
            cause = LoginFailure.DROPPED
            line = cause_of(list(session.errors)[-1:])[1]

        if self._logins.failed(host, cause, now, has_terminal=_terminal_modes() is not None):
            if cause.is_drop and attempts.failures == 1:
                self._news.append(f"{host} dropped the ssh connection; retrying for up to {attempts.patience:g} s")
            return ""
        return session.problem or self._login.diagnose(host, code, cause, line, attempts)


def _terminal_modes() -> list[Any] | None:
    """Return the terminal's termios settings if this process is in its foreground, or else None.

    None thus means that no user can answer a prompt.
    """
    with suppress(OSError, termios.error), _TERMINAL.open("rb", buffering=0) as terminal:
        if os.tcgetpgrp(terminal.fileno()) == os.getpgrp():
            return termios.tcgetattr(terminal)
    return None
