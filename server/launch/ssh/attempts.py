"""Decides when to log in to which host, whether ssh may prompt, and whether a failed login is repeated. Pure.

A login is first tried without the terminal, since several can then run at once. But sshd refuses an address after
about three failed logins (`PerSourcePenalties`), and hosts may share an sshd, as a jump host. So only `UNTRIED_AT_ONCE`
logins can fail for want of a prompt: after such a failure, all remaining hosts get the terminal, one after another.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum

AT_ONCE = 8
"""Logins in progress. By default sshd drops connections when ten are waiting to be authenticated."""
UNTRIED_AT_ONCE = 2
"""The same, for hosts that have not had a login yet. The very first login runs alone."""
FIRST_PAUSE, LONGEST_PAUSE = 0.5, 8.0  # seconds between attempts; each pause is twice the last
PROXY_PAUSE = 15.0
"""The pause after `PROXY_CLOSED`. It is longer than sshd's penalty for `UNTRIED_AT_ONCE` failed logins."""


class Cause(Enum):
    """Why a login failed, with ssh's words for it.

    The first that matches counts, because the failure of a jump host is followed by the words for a dropped connection.
    `PROXY_CLOSED` may be a dropped connection, or a failed login at a jump host that has `LogLevel QUIET`.
    """

    NEEDS_PROMPT = r"Permission denied( \(|, please)|Host key verification failed"
    REJECTED = r"Too many authentication failures"
    UNREACHABLE = r"Could not resolve hostname|connect to host .*: (?!Connection reset)|stdio forwarding failed"
    PROXY_CLOSED = r"Connection closed by UNKNOWN port 65535"
    DROPPED = r"exchange_identification|banner exchange|Connection (closed|reset)|closed by remote host|Broken pipe"
    OTHER = r"\S"

    @property
    def is_drop(self) -> bool:
        return self in (Cause.PROXY_CLOSED, Cause.DROPPED)


def cause_of(errors: Sequence[str]) -> tuple[Cause, str]:
    """Return why ssh failed, and the line of its standard error that says so."""
    for cause in Cause:
        for line in reversed(errors):
            if re.search(cause.value, line):
                return cause, line.strip().rstrip(".")
    return Cause.OTHER, ""


@dataclass
class Attempts:
    """Those to reach one host, from the first until a worker has joined through it or the launcher gives up.

    prompts: the latest one has the terminal. patience: seconds for all of them. due: when the next may start.
    """

    patience: float
    due: float
    deadline: float = math.inf
    prompts: bool = False
    is_in_progress: bool = False
    failures: int = 0
    pause: float = FIRST_PAUSE


class Logins:
    """The logins of a launch. Hosts are known by their destination, and times are monotonic seconds.

    timeout: seconds for a host's first login, with its retries. join_timeout: the same for a reconnection.
    """

    def __init__(self, timeout: float, join_timeout: float) -> None:
        self.attempts: dict[str, Attempts] = {}
        self._timeout = timeout
        self._join_timeout = join_timeout
        self._had_terminal: dict[str, bool] = {}  # in its latest successful login
        self._had_worker: set[str] = set()
        self._needed_prompt: set[str] = set()

    def start(self, hosts: Collection[str], now: float, has_terminal: bool) -> list[str]:
        """Return those of `hosts` to log in to now. `hosts`: all that need a connection and have none."""
        for host in hosts:
            patience = self._join_timeout if host in self._had_worker else self._timeout
            self.attempts.setdefault(host, Attempts(patience, due=now))
        started = []
        for host in sorted(hosts, key=lambda host: self.attempts[host].due):
            attempts = self.attempts[host]
            prompts = has_terminal and self._may_need_prompt(host)
            if now >= attempts.due and self._has_room(host, prompts, hosts):
                attempts.prompts = prompts
                attempts.is_in_progress = True
                attempts.deadline = min(attempts.deadline, now + attempts.patience)  # waiting in line is not counted
                started.append(host)
        return started

    def logged_in(self, host: str) -> None:
        """The host has accepted the login in progress, which makes room for the next."""
        attempts = self.attempts[host]
        attempts.is_in_progress = False
        self._had_terminal[host] = attempts.prompts

    def joined(self, host: str) -> None:
        """A worker has joined through the host's connection. Any later login is a reconnection."""
        self._had_worker.add(host)
        self.attempts.pop(host, None)

    def failed(self, host: str, cause: Cause, now: float, has_terminal: bool) -> bool:
        """The connection has ended before a worker has joined through it. Return whether to try again."""
        attempts = self.attempts[host]
        attempts.is_in_progress = False
        if cause in (Cause.NEEDS_PROMPT, Cause.PROXY_CLOSED) and has_terminal and not attempts.prompts:
            self._needed_prompt.add(host)
            return True
        pause = PROXY_PAUSE if cause is Cause.PROXY_CLOSED else attempts.pause
        attempts.due = min(now + pause, attempts.deadline)
        attempts.pause = min(2 * attempts.pause, LONGEST_PAUSE)
        attempts.failures += 1
        is_denied = cause in (Cause.NEEDS_PROMPT, Cause.REJECTED)
        may_be_rebooting = host in self._had_worker and not is_denied
        if (cause.is_drop or may_be_rebooting) and now < attempts.deadline:
            return True
        del self.attempts[host]
        return False

    def _may_need_prompt(self, host: str) -> bool:
        if host in self._needed_prompt:
            return True
        return self._had_terminal.get(host, bool(self._needed_prompt))

    def _has_room(self, host: str, prompts: bool, waiting: Collection[str]) -> bool:
        running = [name for name, attempts in self.attempts.items() if attempts.is_in_progress]
        if len(running) >= AT_ONCE:
            return False
        if prompts:
            return not any(self.attempts[name].prompts for name in running)
        pausing = [name for name in waiting if self.attempts[name].failures]  # these keep their turn
        if host in self._had_terminal or host in pausing:
            return True
        untried = {*running, *pausing} - self._had_terminal.keys()
        return len(untried) < (UNTRIED_AT_ONCE if self._had_terminal else 1)
