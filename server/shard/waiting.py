"""Keeps the requests that a server cannot answer yet, with their deadlines, and collects the server's replies.

A function that returns `OnTimeout | None` is one *attempt* to serve a request. None means that the request has been
answered.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from kvstore.errors import KVStoreError, OperationTimeoutError
from kvstore.network.messages import Ack, ChunkEntry, Failed, ReadState, ValueEntry, Values
from kvstore.network.wire import batched
from kvstore.runtime.state_machine import Action, Send
from kvstore.shared_types import Failure, Frame, PatientRequest

type OnTimeout = Callable[[], KVStoreError]
"""A function that builds the error for a request that times out, saying what the request was waiting for."""
_JOB = "job"
"""The subject of the requests that wait for a change in the job, and not for one chunk."""


class PendingRequest(msgspec.Struct, eq=False):
    """One pending request, with its deadline and the function that tries to serve it.

    Attributes:
        attempt: Answers the request and returns None, returns an `OnTimeout` if it must wait, or raises its error.
        entry: The chunk that a pull asks for.
        on_timeout: The result of the latest attempt. While it is None, the request never expires.
    """

    sender: str
    sequence: int
    deadline: float
    attempt: Callable[[], OnTimeout | None]
    entry: ChunkEntry | None = None
    on_timeout: OnTimeout | None = None
    timeout: float = 0.0
    """How many seconds the request may wait after the latest progress of a transfer, or notice of a busy worker."""
    extended: float = 0.0
    """The total number of seconds by which such notices have postponed the deadline."""
    rank: int | None = None
    """The rank of the pulling worker. `PendingRequests.take_late_pulls` clears it, to report each pull once."""

    def timed_out(self, error: KVStoreError) -> KVStoreError:
        """Return `error` as an `OperationTimeoutError` that also names the timeout setting, and any extended wait."""
        total_wait = f"; in all it waited {self.timeout + self.extended:.0f} s" if self.extended else ""
        return OperationTimeoutError(f"{error.text}{total_wait} (KVSTORE_TIMEOUT sets the limit)", **error.facts)


class PendingRequests:
    """A server's pending requests, grouped by the *subject* whose change may end their wait: a chunk or the job."""

    def __init__(self, out: Outbox) -> None:
        self._out = out
        self._by_subject: dict[object, dict[object, PendingRequest]] = {}
        self.job_changed = False
        """Set this after a change that may end the wait of a request whose subject is the job."""

    @property
    def is_empty(self) -> bool:
        """Whether no request is waiting."""
        return not self._by_subject

    @property
    def has_job_requests(self) -> bool:
        """Whether any request waits for a change in the job, and not for one chunk."""
        return _JOB in self._by_subject

    def serve_for_job(
        self, sender: str, message: PatientRequest | ReadState, now: float, attempt: Callable[[], OnTimeout | None]
    ) -> None:
        """Try `attempt` now. If the request must wait, keep it until the job changes or `message.timeout` passes."""
        self.serve(
            _JOB, PendingRequest(sender, message.sequence, now + message.timeout, attempt, timeout=message.timeout)
        )

    def retry_for_job(self) -> None:
        """Retry the requests that wait for the job, for as long as `job_changed` is set.

        A request that is answered may change the job again.
        """
        while self.job_changed:
            self.job_changed = False
            self.retry(_JOB)

    def serve(self, subject: object, waiter: PendingRequest) -> None:
        """Try to answer a request now, and keep it under `subject` if it must wait."""
        if not self._try_to_answer(waiter):
            self.keep(subject, waiter)

    def keep(self, subject: object, waiter: PendingRequest) -> None:
        """Add a request to the end of the queue of `subject`.

        A request that is sent again replaces its earlier copy.
        """
        waiters = self._by_subject.setdefault(subject, {})
        request_id = waiter.sender, waiter.sequence, waiter.entry
        waiters.pop(request_id, None)
        waiters[request_id] = waiter

    def retry(self, subject: object) -> None:
        """Retry the requests that wait for `subject`, in order of arrival, and keep those that must still wait."""
        if not (waiters := self._by_subject.pop(subject, None)):
            return
        still_waiting = {
            request_id: waiter for request_id, waiter in waiters.items() if not self._try_to_answer(waiter)
        }
        if still_waiting:
            # An attempt may have queued new requests under this subject. They go after the older ones.
            self._by_subject[subject] = still_waiting | self._by_subject.get(subject, {})

    def retry_all(self) -> None:
        """Retry all waiting requests, whatever their subject."""
        for subject in list(self._by_subject):
            self.retry(subject)

    def extend(self, now: float) -> list[str]:
        """Restart the timeout of every waiting request at `now`, and return the addresses of their senders.

        No deadline is moved earlier. The addresses are sorted and distinct.
        """
        waiters = [waiter for waiters in self._by_subject.values() for waiter in waiters.values()]
        for waiter in waiters:
            extension = max(now + waiter.timeout - waiter.deadline, 0.0)
            waiter.deadline = waiter.deadline + extension
            waiter.extended = waiter.extended + extension
        return sorted({waiter.sender for waiter in waiters})

    def take_late_pulls(self, now: float) -> list[tuple[int, ChunkEntry]]:
        """Return the rank and the entry of each pull that has used up half of its timeout. Each is returned once.

        The pulls keep waiting. Only their `rank` is cleared, which marks them as reported.
        """
        late = []
        for waiters in self._by_subject.values():
            for waiter in waiters.values():
                if waiter.rank is not None and waiter.entry and waiter.deadline - now <= waiter.timeout / 2:
                    late.append((waiter.rank, waiter.entry))
                    waiter.rank = None
        return late

    def expire(self, now: float) -> None:
        """Remove the requests whose deadline has passed, and queue each sender's timeout error in the outbox.

        They are not tried again first. A request without `on_timeout` never expires.
        """
        for subject, waiters in list(self._by_subject.items()):
            for request_id, waiter in list(waiters.items()):
                # A request without `on_timeout`, such as a delayed acknowledgement, never expires.
                if waiter.deadline <= now and waiter.on_timeout is not None:
                    del waiters[request_id]
                    self._out.failed(
                        waiter.sender, waiter.sequence, waiter.timed_out(waiter.on_timeout()), waiter.entry
                    )
            if not waiters:
                del self._by_subject[subject]

    def _try_to_answer(self, waiter: PendingRequest) -> bool:
        """Attempt to serve a request, and return whether it is done.

        A `KVStoreError` is sent as its answer, and counts as done. Otherwise the attempt's result is stored in
        `on_timeout`. No queue is changed here.
        """
        try:
            waiter.on_timeout = waiter.attempt()
        except KVStoreError as error:
            self._out.failed(waiter.sender, waiter.sequence, error, waiter.entry)
            return True
        return waiter.on_timeout is None


class Outbox:
    """Collects the messages that a shard sends in one step.

    Values for the same receiver are batched into messages of up to `message_bytes`.
    """

    def __init__(self, message_bytes: int) -> None:
        self.checkpoints: tuple[int, ...] = ()
        """The rounds of the last few announced periodic checkpoints, which every `Values` message repeats."""
        self._message_bytes = message_bytes
        self._actions: list[Action] = []
        self._values: list[tuple[str, ValueEntry, Frame]] = []

    def add(self, action: Action) -> None:
        """Queue any message or other action, which `take` returns unchanged."""
        self._actions.append(action)

    def value(self, to: str, entry: ValueEntry, frame: Frame) -> None:
        """Queue one answer to a pull, which `take` batches into a `Values` message for the address `to`."""
        self._values.append((to, entry, frame))

    def done(self, to: str, sequence: int) -> None:
        """Queue an `Ack` of the request `sequence`."""
        self._actions.append(Send(to, Ack(sequences=[sequence])))

    def failed(self, to: str, sequence: int, error: KVStoreError, entry: ChunkEntry | None = None) -> None:
        """Queue a `Failed` reply with `error` for the request `sequence`, or only for its chunk `entry`."""
        entries = [] if entry is None else [entry]
        self._actions.append(Send(to, Failed(failure=Failure.of(error), sequence=sequence, entries=entries)))

    def take(self) -> list[Action]:
        """Return all queued messages, with the batched `Values` last, and empty the outbox."""
        actions = self._actions
        if self._values:
            for to, entries, frames in batched(self._values, self._message_bytes):
                actions.append(Send(to, Values(entries=entries, checkpoints=self.checkpoints), frames))

        self._actions = []
        self._values = []
        return actions
