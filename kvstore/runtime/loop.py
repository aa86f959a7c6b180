"""The event loop of one state machine: it decodes messages, carries out the resulting actions, and ticks.

The tests' simulator runs its state machines with this loop too.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Self

from msgspec import structs

from kvstore.config import Config, Throttle
from kvstore.errors import KVStoreError, to_wire
from kvstore.network.messages import Ack, Failed, Message, Values
from kvstore.network.transport import Transport
from kvstore.network.wire import Wire
from kvstore.runtime.state_machine import Action, Connect, Reconnect, Send, StateMachine
from kvstore.shared_types import Failure, Frame

_log = logging.getLogger(__name__)
TEXT_LIMIT = 4000
"""An error's text is cut to this many characters before it is sent, since it may quote what was refused."""


class Loop:
    """Runs one state machine over a transport, in the transport's thread. The transport's creator closes it."""

    def __init__(
        self,
        state_machine: StateMachine,
        transport: Transport,
        wire: Wire,
        clock: Callable[[], float] = time.monotonic,
        tick_every: float = 0.1,
    ) -> None:
        """Keep the loop's parts, and make the first tick due at once. Nothing runs until `run` or `step`.

        `clock` and `tick_every` are in seconds. There should be several ticks per heartbeat.
        """
        self.state_machine = state_machine
        self.transport = transport
        self.wire = wire
        self._clock = clock
        self._tick_every = tick_every
        self._next_tick = clock()

        self._connected: set[str] = set()
        """The peers to which this process has connected, as opposed to those that have connected to it."""
        self._refusals = Throttle(1.0, clock)
        self._bugs = Throttle(1.0, clock)
        self.after_refusals: Callable[[], object] = lambda: None
        """Called at the first tick after unreadable messages have arrived."""
        self._has_refused = False

    @classmethod
    def for_job(cls, config: Config, state_machine: StateMachine, transport: Transport, job: str = "") -> Self:
        """Return a loop configured by `config`. `job`, if given, overrides the job's id there.

        Its `Wire` has the limits and the checksum setting of `config`. It ticks four times per heartbeat, and at least
        every 0.1 seconds.
        """
        wire = Wire(job or config.job, config.limits, config.checksum)
        return cls(state_machine, transport, wire, tick_every=min(0.1, config.heartbeat / 4))

    def run(self, stopped: Callable[[], bool] = lambda: False, after_step: Callable[[], object] = lambda: None) -> None:
        """Call `step` and `after_step` until the state machine has finished or `stopped` returns True.

        `transport.wake` makes the loop notice a stop at once.
        """
        while not (self.state_machine.finished or stopped()):
            self.step(self._tick_every)
            after_step()

    def step(self, timeout: float) -> bool:
        """Wait for messages and handle them, report broken connections, and tick if that is due.

        The wait lasts up to `timeout` seconds, but not past the next tick. Return whether any message has arrived.
        """
        wait = min(timeout, self._next_tick - self._clock())
        arrived = self.transport.receive(max(wait, 0.0))
        for sender, frames in arrived:
            self.handle(sender, frames)

        now = self._clock()
        for name in self.transport.broken():
            self._perform_safely(partial(self.state_machine.unreachable, name, now))
        if now >= self._next_tick:
            self._next_tick = now + self._tick_every
            self.tick()
        return bool(arrived)

    def perform(self, actions: Iterable[Action]) -> None:
        """Carry out `actions` in order.

        If a send fails, the state machine is told once that its peer is unreachable, and its reaction is carried out
        too.

        Raises:
            AddressError: A `Connect` names an address that does not resolve or cannot be used from here.
        """
        pending = deque(actions)
        reported: set[str] = set()
        while pending:
            action = pending.popleft()
            if isinstance(action, Send):
                if not self.send(action) and action.to not in reported:
                    reported.add(action.to)
                    pending.extend(self.state_machine.unreachable(action.to, self._clock()))
            elif isinstance(action, Connect):
                self.transport.connect(action.to, action.endpoint)
                self._connected.add(action.to)
            elif isinstance(action, Reconnect):
                self.transport.reconnect(action.to)
            else:
                # The remaining action is `Adopt`, which sets the job's id in all later messages.
                self.wire = replace(self.wire, job=action.job)

    def send(self, action: Send) -> bool:
        """Encode and send one message, and return False if there is no connection to its recipient.

        An `Ack` or `Values` message is first stamped with the current time, in `sent_at`.
        """
        message = action.message

        # Stamp the message only now, after the work that followed the state machine's `now`.
        if type(message) in (Ack, Values):
            message = structs.replace(message, sent_at=self._clock())
        return self.transport.send(action.to, self.wire.encode(message, action.frames))

    def handle(self, sender: str, frames: Sequence[Frame]) -> None:
        """Decode a message, pass it to the state machine, and carry out its actions. Answer an error with `Failed`.

        An unreadable message is not answered if we connected to its sender, because two processes that cannot read each
        other would answer each other's answers forever. For the same reason, a `Failed` is never answered.
        """
        message: Message | None = None
        try:
            message, payload = self.wire.decode(frames)
            actions = list(self.state_machine.receive(sender, message, payload, self._clock()))
        except Exception as error:
            # An error is a bug, an unreadable message, or a request that the state machine has refused.
            message_type = type(message).__name__
            if not isinstance(error, KVStoreError):
                self.report_bug("handling %s from %s failed", message_type, sender)
            elif message is None:
                self._has_refused = True
                self._refusals.log("rejected a message from %s: %s", sender, error.text[:TEXT_LIMIT])
            else:
                _log.debug("refused %s from %s: %s", message_type, sender, error)

            stays_silent = sender in self._connected if message is None else isinstance(message, Failed)
            actions = [] if stays_silent else [failure_of(sender, error, getattr(message, "sequence", None))]

        if actions:
            self._perform_safely(actions.copy)

    def tick(self) -> None:
        """Tick the state machine and carry out its actions. Call `after_refusals` if messages were unreadable."""
        self._perform_safely(lambda: self.state_machine.tick(self._clock()))
        if self._has_refused:
            self._has_refused = False
            self.after_refusals()

    def _perform_safely(self, actions: Callable[[], Iterable[Action]]) -> None:
        """Call `actions` and carry out its result. A bug is only logged, so it ends neither the process nor the job.

        A KVStoreError is raised.
        """
        try:
            self.perform(list(actions()))
        except KVStoreError:
            raise
        except Exception:
            self.report_bug("the state machine's actions failed")

    def report_bug(self, text: str, *arguments: object) -> None:
        """Log the current exception as an error, at most about once a second. The simulator raises it instead."""
        self._bugs.log(text, *arguments, level=logging.ERROR, traceback=True)


def failure_of(sender: str, error: Exception, sequence: int | None) -> Send:
    """Return the `Send` of a `Failed` message that reports `error` to `sender`, for its message `sequence`.

    The error's text is cut to `TEXT_LIMIT` characters.
    """
    name, text, facts = to_wire(error)
    return Send(sender, Failed(failure=Failure(name, text[:TEXT_LIMIT], facts), sequence=sequence))
