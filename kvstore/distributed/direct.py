"""Lets a caller exchange one small key, or some rows of one, with the servers itself, in one message each way.

A script that pushes and pulls in turn waits for a round trip each time. On a fast network, most of that time goes
into waking the worker's thread and into its bookkeeping. So the caller first tries a connection of its own.

The caller holds the store's lock, so it must not wait for other workers. If the value has not arrived within
`PATIENCE`, it withdraws the pull. Then exactly one of two answers comes, so nothing is sent twice:

    Values  the round was complete, and only the link is slow
    Ack     the server has the push, but waits for other workers; the worker's thread sends only the pull

That is only a shortcut, and handles no failures. After an error, or without an answer within `LONGEST_WAIT`, the
worker's thread sends the push and the pull as usual. Servers ignore a push that they have. Late answers are dropped.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Mapping
from enum import IntEnum, auto

from msgspec import structs

from kvstore.config import Config
from kvstore.distributed.operation import Pull, Push
from kvstore.distributed.receiver import PullAgainError
from kvstore.network import messages
from kvstore.network.wire import Wire
from kvstore.network.zmq import ZmqTransport

log = logging.getLogger("kvstore")

PATIENCE = 0.02
"""Seconds that a caller waits here for other workers."""
LONGEST_WAIT = 1.0
"""Seconds that it then waits for the link and the server."""
SKIPPED = 100
"""After that wait has expired, so many exchanges with the server go the usual way. That bounds the share sent twice."""
MOST_BYTES = 32 << 10
"""Larger chunks gain little, and would cost more when they have to be sent again."""
MOST_ROW_BYTES = 512 << 10
"""The same for the rows of one server, which take several messages the usual way."""


class Done(IntEnum):
    """How much of an exchange is done. The rest is left to the worker's thread."""

    NOTHING = auto()
    PUSH = auto()
    BOTH = auto()


class DirectLine:
    """Connections to the servers, which are opened on first use. Any thread may call it."""

    def __init__(self, config: Config, job: str, rank: int, endpoints: Mapping[str, str]) -> None:
        self._rank = rank
        self._endpoints = endpoints
        self._wire = Wire(job, config.limits, config.checksum)
        self._config = config
        self._transport: ZmqTransport | None = None
        self._is_closed = False
        self._opened: set[str] = set()
        self._connected: set[str] = set()
        self._to_skip: Counter[str] = Counter()
        self._sequence = 0
        self._guard = threading.Lock()

    def exchange(self, parts: Mapping[str, tuple[Push, Pull]]) -> Done:
        """Try to deliver each server's push, and to write its value to the pull's target. Return the least outcome."""
        with self._guard:
            if skipped := [server for server in parts if self._to_skip[server]]:
                self._to_skip.subtract(skipped)
                return Done.NOTHING
            try:
                if self._connected.issuperset(parts) and (done := self._exchange(parts)) is not Done.NOTHING:
                    return done
                for server in parts:
                    self._check_connection(server)
            except Exception:  # the worker's thread meets the same trouble and reports it, or has no such trouble
                log.debug("the direct exchange with %s has failed", ", ".join(parts), exc_info=True)
            return Done.NOTHING

    def _check_connection(self, server: str) -> None:
        """Start to connect if need be. Nothing is sent without a connection, so that nothing piles up."""
        self._connected.discard(server)
        if self._is_closed:
            return
        transport = self._transport = self._transport or ZmqTransport(self._config)
        if server not in self._opened:
            transport.connect(server, self._endpoints[server])
            self._opened.add(server)
        transport.receive(0.0)  # reads the connections' events, and drops late answers
        if transport.link(server).connected:
            self._connected.add(server)

    def _exchange(self, parts: Mapping[str, tuple[Push, Pull]]) -> Done:
        assert self._transport is not None
        self._sequence += 1
        carried, outcomes, timeout = {}, {}, PATIENCE + LONGEST_WAIT
        for server, (push, pull) in parts.items():
            asked = messages.Pull(sequence=self._sequence, rank=self._rank, entries=[pull.ask()], timeout=timeout)
            message = messages.Push(sequence=self._sequence, rank=self._rank, entries=[push.entry], pull=asked)
            self._transport.send(server, self._wire.encode(message, [push.frame, *pull.frames]))
            carried[server] = asked
        for server, (_, pull) in parts.items():
            if (done := self._await_answer(server, pull, PATIENCE)) is None:
                break
            outcomes[server] = done
        unanswered = [server for server in parts if server not in outcomes]
        for server in unanswered:
            self._transport.send(server, self._wire.encode(structs.replace(carried[server], withdraws=True)))
        for server in unanswered:
            if (done := self._await_answer(server, parts[server][1], LONGEST_WAIT)) is None:
                self._to_skip[server] = SKIPPED
                return Done.NOTHING
            outcomes[server] = done
        return min(outcomes.values())

    def _await_answer(self, server: str, pull: Pull, seconds: float) -> Done | None:
        """Return None if there is none in time. Heartbeats and answers to earlier exchanges are skipped."""
        assert self._transport is not None
        deadline = time.monotonic() + seconds
        while seconds > 0:
            if frames := self._transport.receive_from(server, seconds):
                answer, values = self._wire.decode(frames)
                match answer:
                    case messages.Values(entries=[value]) if value.asked == pull.entry and len(values) == 1:
                        try:
                            pull.take(value, values[0])
                        except PullAgainError:
                            return Done.PUSH
                        return Done.BOTH
                    case messages.Ack() if self._sequence in answer.sequences:
                        return Done.PUSH
                    case messages.Failed() | messages.Again() if answer.sequence == self._sequence:
                        return Done.NOTHING
            seconds = deadline - time.monotonic()
        return None

    def close(self) -> None:
        with self._guard:
            self._is_closed = True
            if self._transport is not None:
                self._transport.close()
