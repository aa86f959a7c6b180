"""Requests that a server cannot answer yet, and their deadlines. Pure.

A function that returns `OnTimeout | None` is one attempt at a request. None means that the request is answered.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import msgspec

from kvstore.errors import KVStoreError, OperationTimeoutError
from kvstore.network.messages import Ack, ChunkEntry, Failed, ReadState, ValueEntry, Values
from kvstore.network.wire import batched
from kvstore.runtime.state_machine import Action, Send
from kvstore.shared_types import Failure, Frame, PatientRequest

OnTimeout: TypeAlias = Callable[[], KVStoreError]
"""Makes the error for a request that times out, which says what it was waiting for."""
_JOB = "job"
"""The subject of the requests that do not wait for one chunk."""


class Waiter(msgspec.Struct, eq=False):
    """A request. `attempt` answers it and returns None, returns an `OnTimeout` if it must wait, or raises."""

    sender: str
    sequence: int
    deadline: float
    attempt: Callable[[], OnTimeout | None]
    entry: ChunkEntry | None = None
    on_timeout: OnTimeout | None = None
    timeout: float = 0.0
    """Seconds that it may wait after the latest progress of a transfer, or notice that a worker is busy."""
    extended: float = 0.0
    """Seconds by which these have moved its deadline."""
    rank: int | None = None
    """The worker that pulls, until `Waiting.take_late_pulls` has returned the request."""

    def timed_out(self, error: KVStoreError) -> KVStoreError:
        """Complete the text of an `OnTimeout`."""
        total = f"; in all it waited {self.timeout + self.extended:.0f} s" if self.extended else ""
        return OperationTimeoutError(f"{error.text}{total} (KVSTORE_TIMEOUT sets the limit)", **error.facts)


class Waiting:
    """All requests that wait, by the subject that may end their wait: a chunk or the job."""

    def __init__(self, out: Outbox) -> None:
        self._out = out
        self._by_subject: dict[object, dict[object, Waiter]] = {}
        self.job_changed = False
        """Set after a change that may end the wait of a request for the job."""

    @property
    def is_empty(self) -> bool:
        return not self._by_subject

    @property
    def has_job_requests(self) -> bool:
        return _JOB in self._by_subject

    def serve_for_job(
        self, sender: str, message: PatientRequest | ReadState, now: float, attempt: Callable[[], OnTimeout | None]
    ) -> None:
        """Answer a request now, or keep it until the job changes."""
        self.serve(_JOB, Waiter(sender, message.sequence, now + message.timeout, attempt, timeout=message.timeout))

    def retry_for_job(self) -> None:
        """Retry such requests if the job has changed. One that is answered may change it again."""
        while self.job_changed:
            self.job_changed = False
            self.retry(_JOB)

    def serve(self, subject: object, waiter: Waiter) -> None:
        """Answer a request now, or keep it."""
        if not self._is_answered(waiter):
            self.keep(subject, waiter)

    def keep(self, subject: object, waiter: Waiter) -> None:
        """Let a request wait. If the same one already does (it was sent again), that is replaced."""
        waiters = self._by_subject.setdefault(subject, {})
        same = waiter.sender, waiter.sequence, waiter.entry
        waiters.pop(same, None)
        waiters[same] = waiter

    def retry(self, subject: object) -> None:
        """Let the requests that wait for a subject try again, in order of arrival."""
        if not (waiters := self._by_subject.pop(subject, None)):
            return
        left = {same: waiter for same, waiter in waiters.items() if not self._is_answered(waiter)}
        if left:
            self._by_subject[subject] = left | self._by_subject.get(subject, {})

    def retry_all(self) -> None:
        """Let all requests try again, because the job has changed."""
        for subject in list(self._by_subject):
            self.retry(subject)

    def extend(self, now: float) -> list[str]:
        """Give all requests their timeouts again; return their senders."""
        waiters = [waiter for waiters in self._by_subject.values() for waiter in waiters.values()]
        for waiter in waiters:
            more = max(now + waiter.timeout - waiter.deadline, 0.0)
            waiter.deadline, waiter.extended = waiter.deadline + more, waiter.extended + more
        return sorted({waiter.sender for waiter in waiters})

    def take_late_pulls(self, now: float) -> list[tuple[int, ChunkEntry]]:
        """Return the rank and the entry of each pull that has used up half of its time since the last call."""
        late = []
        for waiters in self._by_subject.values():
            for waiter in waiters.values():
                if waiter.rank is not None and waiter.entry and waiter.deadline - now <= waiter.timeout / 2:
                    late.append((waiter.rank, waiter.entry))
                    waiter.rank = None
        return late

    def expire(self, now: float) -> None:
        for subject, waiters in list(self._by_subject.items()):
            for same, waiter in list(waiters.items()):
                if waiter.deadline <= now and waiter.on_timeout is not None:
                    del waiters[same]
                    self._out.failed(
                        waiter.sender, waiter.sequence, waiter.timed_out(waiter.on_timeout()), waiter.entry
                    )
            if not waiters:
                del self._by_subject[subject]

    def _is_answered(self, waiter: Waiter) -> bool:
        try:
            waiter.on_timeout = waiter.attempt()
        except KVStoreError as error:
            self._out.failed(waiter.sender, waiter.sequence, error, waiter.entry)
            return True
        return waiter.on_timeout is None


class Outbox:
    """Collects what one step wants sent; values to one receiver share messages of up to `message_bytes`."""

    def __init__(self, message_bytes: int) -> None:
        self._message_bytes = message_bytes
        self._actions: list[Action] = []
        self._values: list[tuple[str, ValueEntry, Frame]] = []

    def add(self, action: Action) -> None:
        self._actions.append(action)

    def value(self, to: str, entry: ValueEntry, frame: Frame) -> None:
        self._values.append((to, entry, frame))

    def done(self, to: str, sequence: int) -> None:
        self._actions.append(Send(to, Ack(sequences=[sequence])))

    def failed(self, to: str, sequence: int, error: KVStoreError, entry: ChunkEntry | None = None) -> None:
        entries = [] if entry is None else [entry]
        self._actions.append(Send(to, Failed(failure=Failure.of(error), sequence=sequence, entries=entries)))

    def take(self) -> list[Action]:
        """Return everything that was collected, and start empty."""
        actions = self._actions
        if self._values:
            for to, entries, frames in batched(self._values, self._message_bytes):
                actions.append(Send(to, Values(entries=entries), frames))
        self._actions = []
        self._values = []
        return actions
