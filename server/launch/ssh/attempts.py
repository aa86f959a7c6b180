"""Decides when to log in to which host, whether ssh may prompt, and whether a failed login is retried.

A login is first tried without the terminal, since several can then run at once. But sshd refuses an address after about
three failed logins (`PerSourcePenalties`), and hosts may share an sshd, such as a jump host. So only
`MAX_UNTRIED_LOGINS` logins can fail for lack of a prompt: after such a failure, all remaining hosts get the terminal,
one after another.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum

MAX_CONCURRENT_LOGINS = 8
"""The maximum number of logins in progress. By default, sshd drops connections when ten await authentication."""
MAX_UNTRIED_LOGINS = 2
"""The maximum number of logins in progress to hosts without a successful one. The very first runs alone."""

# The first and the maximum pause between attempts, in seconds. Each pause is twice the previous one.
FIRST_PAUSE = 0.5
MAX_RETRY_PAUSE = 8.0
PROXY_PAUSE = 15.0
"""Seconds to pause after `PROXY_CLOSED`. This outlasts sshd's penalty for `MAX_UNTRIED_LOGINS` failed logins."""


class LoginFailure(Enum):
    """The reason for a failed ssh login. Each value is a regular expression that matches ssh's error message.

    The first member that matches counts, because the failure of a jump host is followed by the message for a dropped
    connection. `PROXY_CLOSED` may be a dropped connection, or a failed login at a jump host that has `LogLevel QUIET`.
    """

    NEEDS_PROMPT = r"Permission denied( \(|, please)|Host key verification failed"
    REJECTED = r"Too many authentication failures"
    UNREACHABLE = r"Could not resolve hostname|connect to host .*: (?!Connection reset)|stdio forwarding failed"
    PROXY_CLOSED = r"Connection closed by UNKNOWN port 65535"
    DROPPED = r"exchange_identification|banner exchange|Connection (closed|reset)|closed by remote host|Broken pipe"
    OTHER = r"\S"

    @property
    def is_drop(self) -> bool:
        """Whether the connection was closed during the login, directly or behind a proxy."""
        return self in (LoginFailure.PROXY_CLOSED, LoginFailure.DROPPED)


def cause_of(errors: Sequence[str]) -> tuple[LoginFailure, str]:
    """Return why ssh failed, and the line of its stderr `errors` that says so, or `OTHER` and "" if there is none.

    The cause is the first `LoginFailure` whose pattern matches any line. The line is the last one that it matches,
    without a final period.
    """
    for cause in LoginFailure:
        for line in reversed(errors):
            if re.search(cause.value, line):
                return cause, line.strip().rstrip(".")
    return LoginFailure.OTHER, ""


@dataclass
class LoginAttempts:
    """The attempts to reach one host, from the first until a worker joins through it or the launcher gives up.

    Attributes:
        patience: The seconds that all attempts together may take.
        due: The time at which the next attempt may start.
        deadline: The time at which `patience` runs out. It is set when the first attempt starts.
        prompts: Whether the latest attempt has the terminal.
        is_in_progress: Whether an attempt has started, and has neither logged in nor failed.
        failures: The number of failed attempts, except for those that only lacked the terminal.
        pause: The seconds to wait after the next failure.
    """

    patience: float
    due: float
    deadline: float = math.inf
    prompts: bool = False
    is_in_progress: bool = False
    failures: int = 0
    pause: float = FIRST_PAUSE


class LoginScheduler:
    """Schedules the ssh logins of a launch and their retries. It starts no process itself.

    Hosts are identified by their ssh destination, and times are monotonic seconds.

    Args:
        timeout: The seconds for a host's first login, with its retries.
        join_timeout: The seconds for a reconnection, with its retries.
    """

    def __init__(self, timeout: float, join_timeout: float) -> None:
        self.attempts: dict[str, LoginAttempts] = {}
        self._timeout = timeout
        self._join_timeout = join_timeout
        self._had_terminal: dict[str, bool] = {}
        """For each host with a successful login, whether the latest one had the terminal."""
        self._had_worker: set[str] = set()  # The hosts through which a worker has joined.
        self._needed_prompt: set[str] = set()  # The hosts at which a login may have failed for lack of a prompt.

    def start(self, hosts: Collection[str], now: float, has_terminal: bool) -> list[str]:
        """Return the hosts to log in to now, and mark their attempts as in progress.

        A host is chosen if its next attempt is due and `_has_room` allows it. Hosts that have been due for the longest
        go first. A new host gets its `LoginAttempts` here.

        `hosts` are all hosts that need a connection and have none. `has_terminal` says whether a user could answer a
        prompt. Each host's `LoginAttempts.prompts` says whether its login gets the terminal.
        """
        for host in hosts:
            patience = self._join_timeout if host in self._had_worker else self._timeout
            self.attempts.setdefault(host, LoginAttempts(patience, due=now))

        # The hosts that have been due for the longest go first.
        started = []
        for host in sorted(hosts, key=lambda host: self.attempts[host].due):
            attempts = self.attempts[host]
            prompts = has_terminal and self._may_need_prompt(host)
            if now >= attempts.due and self._has_room(host, prompts, hosts):
                attempts.prompts = prompts
                attempts.is_in_progress = True
                attempts.deadline = min(attempts.deadline, now + attempts.patience)  # Waiting in line is not counted.
                started.append(host)
        return started

    def logged_in(self, host: str) -> None:
        """Record that `host` has accepted the login in progress, which makes room for the next login.

        It also remembers whether the login had the terminal. The host's `LoginAttempts` stay until `joined`.
        """
        attempts = self.attempts[host]
        attempts.is_in_progress = False
        self._had_terminal[host] = attempts.prompts

    def joined(self, host: str) -> None:
        """Record that a worker has joined through `host`'s connection. Any later login is a reconnection.

        The host's `LoginAttempts` are discarded.
        """
        self._had_worker.add(host)
        self.attempts.pop(host, None)

    def failed(self, host: str, cause: LoginFailure, now: float, has_terminal: bool) -> bool:
        """Record that `host`'s connection has ended before a worker joined through it. Return whether to retry.

        If the result is False, the host's `LoginAttempts` are discarded.

        A login that may have lacked a prompt is retried at once with the terminal, if there is one. A dropped
        connection, or a host that had a worker and may be rebooting, is retried with growing pauses until the deadline.
        """
        attempts = self.attempts[host]
        attempts.is_in_progress = False
        if cause in (LoginFailure.NEEDS_PROMPT, LoginFailure.PROXY_CLOSED) and has_terminal and not attempts.prompts:
            self._needed_prompt.add(host)
            return True

        # Back off exponentially, but not beyond the deadline.
        pause = PROXY_PAUSE if cause is LoginFailure.PROXY_CLOSED else attempts.pause
        attempts.due = min(now + pause, attempts.deadline)
        attempts.pause = min(2 * attempts.pause, MAX_RETRY_PAUSE)
        attempts.failures += 1

        # A denied login would be denied again, so it is not retried.
        is_denied = cause in (LoginFailure.NEEDS_PROMPT, LoginFailure.REJECTED)
        may_be_rebooting = host in self._had_worker and not is_denied
        if (cause.is_drop or may_be_rebooting) and now < attempts.deadline:
            return True
        del self.attempts[host]
        return False

    def _may_need_prompt(self, host: str) -> bool:
        """Return whether the next login to `host` should get the terminal.

        It should if that host has needed a prompt, or had the terminal in its last successful login. A host without a
        successful login gets it once any host has needed a prompt.
        """
        if host in self._needed_prompt:
            return True
        return self._had_terminal.get(host, bool(self._needed_prompt))

    def _has_room(self, host: str, prompts: bool, waiting: Collection[str]) -> bool:
        """Return whether a login to `host` may start now, given the logins in progress.

        The limits are `MAX_CONCURRENT_LOGINS` logins in all, one that `prompts`, and `MAX_UNTRIED_LOGINS` to hosts
        without a successful login. `waiting` has all hosts that need a connection.
        """
        running = [name for name, attempts in self.attempts.items() if attempts.is_in_progress]
        if len(running) >= MAX_CONCURRENT_LOGINS:
            return False
        if prompts:
            return not any(self.attempts[name].prompts for name in running)

        # Hosts that pause between retries keep their turn.
        pausing = [name for name in waiting if self.attempts[name].failures]
        if host in self._had_terminal or host in pausing:
            return True

        # Until any login has succeeded, only one host is tried at a time.
        untried = {*running, *pausing} - self._had_terminal.keys()
        limit = MAX_UNTRIED_LOGINS if self._had_terminal else 1
        return len(untried) < limit
