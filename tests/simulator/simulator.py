"""A whole cluster of machines in one process, on simulated time, with faults; everything follows from a seed.

    simulator = Simulator(seed=7, faults=Faults(disconnect=0.01, duplicate=0.01))
    simulator.add("scheduler", Membership(...), listen_as="memory://scheduler")
    simulator.add("worker-0", Session(...), connect={"scheduler": "memory://scheduler"})
    simulator.call("worker-0", lambda session: session.submit(..., simulator.now))
    simulator.run_until(lambda: done, limit=10.0)

Each machine is run by the product's own loop, and messages pass through the wire format. After each event the machine
is checked by `invariants.check`. Whatever a machine raises carries the seed and the last events as a note.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any

import msgspec

from kvstore.network.messages import Message
from kvstore.network.wire import Wire
from kvstore.runtime.loop import Loop
from kvstore.runtime.state_machine import Action, Connect, Send, StateMachine
from kvstore.shared_types import Frame
from tests.simulator.invariants import check
from tests.simulator.network import Faults, Network, SimulatedClock
from tests.simulator.transport import MemoryTransport

FLUSH = 1.0
"""Seconds that the last messages of a finished machine have to arrive."""
LINE = 220
"""Characters of a message that a line of the story shows."""

MessageFilter = Callable[[str, str, Message], bool]
"""Called as filter(sender's name, address, message)."""


_Event = tuple[float, str, str, str, Message | bytes | None]
"""Time, node, arrow, peer, and a message or its header. Few stories are read, so headers are decoded only then."""


class _Header(msgspec.Struct):
    body: Message


def _line(event: _Event) -> str:
    time, node, arrow, peer, message = event
    if isinstance(message, bytes):
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
            message = msgspec.msgpack.decode(message, type=_Header).body
    text = "" if message is None else repr(message)
    text = text if len(text) <= LINE else text[: LINE - 3] + "..."
    return f"{time:12.6f}  {' '.join(part for part in (node, arrow, peer, text) if part)}"


class _Process(Loop):
    """One simulated process: the product's loop, driven by events of the simulator instead of `step`."""

    transport: MemoryTransport

    def __init__(
        self, simulator: Simulator, name: str, lives: int, machine: StateMachine, listen_as: str | None,
        connect: Mapping[str, str], wire: Wire,
    ) -> None:  # fmt: skip
        self.simulator, self.name, self.lives = simulator, name, lives
        self.listen_as, self.connect = listen_as, connect
        self.stopped = False
        self.ended = ""
        self._check = check.dispatch(type(machine))
        self.node = name if lives == 1 else f"{name}#{lives}"
        transport = MemoryTransport(simulator.network, self.node, self._arrive, name, self._broken)
        super().__init__(machine, transport, wire, simulator.clock)

    def event(self, call: Callable[..., object], *arguments: Any) -> None:
        """Run one event of this process, then check its machine."""
        try:
            call(*arguments)
            self._check(self.state_machine)
            finished = self.state_machine.finished
        except Exception as error:
            error.add_note(f"in {self.node} at {self.simulator.now:.6f}; {self.simulator.story()}")
            raise
        if finished:
            self.end("finished", FLUSH)

    def end(self, how: str, flush: float) -> None:
        """Take the process off the network, unless it has ended before."""
        if not self.ended:
            self.simulator.note(f"{self.node} {how}")
            self.ended = how
            self.transport.close(flush)

    def send(self, action: Send) -> bool:
        """Write down the message, send it, and lose it if the test wants that."""
        self.simulator.note(self.node, "->", action.to, action.message)
        if not super().send(action):
            self.simulator.note(f"{self.node} cannot reach {action.to}")
            return False
        self.simulator.lose_if_chosen(self, action)
        return True

    def report_bug(self, text: str, *arguments: object) -> None:
        """Let the exception under way end the test."""
        raise

    def _arrive(self, sender: str, frames: list[Frame]) -> None:
        self.simulator.note(self.node, "<-", sender, frames[0] if frames else None)
        self.event(self.handle, sender, frames)

    def _broken(self, to: str) -> None:
        self.event(lambda: self.perform(self.state_machine.unreachable(to, self.simulator.now)))


class Simulator:
    """Runs machines by name. A restarted process keeps its name and gets a new node id, as a real one does.

    Args:
        seed: of every random choice; the same calls with the same seed give the same `story`.
        faults: what the network does, see `Faults`.
        tick: mean seconds between two ticks of a machine; each one comes after 0.5 to 1.5 times this.
        start: the first time; not 0, as a machine must not take 0 for "now" or "never".
        remember: events kept for `story`.
    """

    def __init__(
        self,
        seed: int = 0,
        faults: Faults | None = None,
        *,
        tick: float = 0.25,
        start: float = 1000.0,
        remember: int = 100_000,
    ) -> None:
        self.seed = seed
        self.clock = SimulatedClock(start)
        self.network = Network(self.clock, faults or Faults(), seed)
        self.network.note = self.note
        self.random = self.network.random
        self._tick = tick
        self._processes: dict[str, _Process] = {}
        self._story: deque[_Event] = deque(maxlen=remember)
        self._losses: list[MessageFilter] = []

    @property
    def now(self) -> float:
        """Simulated seconds."""
        return self.clock.now

    def add(
        self,
        name: str,
        machine: StateMachine,
        listen_as: str | None = None,
        connect: Mapping[str, str] | None = None,
        wire: Wire | None = None,
    ) -> None:
        """Start a process: `listen_as` is its own endpoint, `connect` gives the endpoints it connects to, by name."""
        if name in self._processes:
            raise AssertionError(f"{name!r} was added before: use restart for a new process in its place")
        self._launch(name, 1, machine, listen_as, connect or {}, wire or Wire())

    def restart(self, name: str, machine: StateMachine, wire: Wire | None = None) -> None:
        """Start a new process in place of `name` (killed first if it lives), on the same endpoints."""
        old = self._processes[name]
        self.kill(name)
        self._launch(name, old.lives + 1, machine, old.listen_as, old.connect, wire or Wire())

    def kill(self, name: str) -> None:
        """End a process as SIGKILL does: connections break, and what it had under way is lost."""
        self._processes[name].end("was killed", 0.0)

    def stop(self, name: str) -> None:
        """Stop a process as SIGSTOP does; its connections break after `Faults.silence`."""
        process = self._alive(name)
        self.note(f"{process.node} was stopped")
        process.stopped = True
        self.network.freeze(process.transport.port, True)

    def resume(self, name: str) -> None:
        """Let a stopped process go on: it receives what waited in connections that still stand."""
        process = self._processes[name]
        self.note(f"{process.node} was resumed")
        process.stopped = False
        self.network.freeze(process.transport.port, False)

    def cut(self, a: str, b: str) -> None:
        """Let nothing pass between two processes; their connections break after `Faults.silence`."""
        self.note(f"{a} and {b} were cut off from each other")
        self.network.cut(a, b)

    def heal(self, a: str, b: str) -> None:
        """End a `cut`."""
        self.note(f"{a} and {b} can reach each other again")
        self.network.heal(a, b)

    def disconnect(self, name: str, to: str) -> None:
        """Break the standing connection of `name` to an address as `name` calls it; it is opened again."""
        if not self._alive(name).transport.sever(to):
            raise AssertionError(f"no connection from {name} to {to} stands")

    def lose(self, chosen: MessageFilter) -> None:
        """Lose the next message for which `chosen` holds, and its connection with it."""
        self._losses.append(chosen)

    def lose_if_chosen(self, process: _Process, send: Send) -> None:
        """Break the connection that has just taken a message that a test wants to be lost."""
        for chosen in self._losses:
            if chosen(process.name, send.to, send.message) and process.transport.sever(send.to):
                self._losses.remove(chosen)
                break

    def machine(self, name: str) -> Any:
        """Return the machine that runs, or ran last, under a name."""
        return self._processes[name].state_machine

    @property
    def names(self) -> list[str]:
        """Every name that was added."""
        return list(self._processes)

    def is_alive(self, name: str) -> bool:
        """False once a process has finished or was killed."""
        return not self._processes[name].ended

    def call(self, name: str, method: Callable[[Any], Iterable[Action] | None]) -> None:
        """Do as user code does: call `method(machine)` now and perform the actions it returns.

        What it raises passes to the caller.
        """
        process = self._alive(name)
        process.event(lambda: process.perform(method(process.state_machine) or ()))

    def at(self, time: float, action: Callable[..., object], *arguments: Any) -> None:
        """Run `action(*arguments)` at a simulated time, for example `at(now + 3, kill, 'server-1')`."""
        self.clock.at(time, action, *arguments)

    def run(self, seconds: float) -> None:
        """Let simulated time pass."""
        self.clock.advance(seconds)

    def run_until(self, predicate: Callable[[], bool], limit: float, what: str = "") -> None:
        """Run until `predicate()` holds, asked after each event.

        Raises:
            AssertionError: it does not hold after `limit` simulated seconds; the text gives the last events.
        """
        until = self.now + limit
        while not predicate():
            if not self.clock.step(until):
                if predicate():
                    return
                raise AssertionError(
                    f"{what or 'what was waited for'} did not happen within {limit} simulated seconds\n{self.story()}"
                )

    def story(self, last: int = 60) -> str:
        """Return the seed and the last events, one a line: time, node id, what it sent (->) or received (<-)."""
        events = list(islice(reversed(self._story), last))[::-1]
        return "\n".join([f"seed {self.seed}; the last {len(events)} events:", *map(_line, events)])

    def forget_story(self) -> None:
        self._story.clear()

    def note(self, node: str, arrow: str = "", peer: str = "", message: Message | bytes | None = None) -> None:
        """Add an event to the story."""
        self._story.append((self.clock.now, node, arrow, peer, message))

    def _launch(
        self,
        name: str,
        lives: int,
        machine: StateMachine,
        listen_as: str | None,
        connect: Mapping[str, str],
        wire: Wire,
    ) -> None:
        process = _Process(self, name, lives, machine, listen_as, connect, wire)
        self._processes[name] = process
        self.note(f"{process.node} started")
        if listen_as is not None:
            process.transport.bind(listen_as)
        process.perform(Connect(to, endpoint) for to, endpoint in connect.items())
        self.clock.after(self.random.uniform(0.0, self._tick), self._tick_process, process)

    def _tick_process(self, process: _Process) -> None:
        if process.ended:
            return
        self.clock.after(self._tick * self.random.uniform(0.5, 1.5), self._tick_process, process)
        if not process.stopped:
            process.event(process.tick)

    def _alive(self, name: str) -> _Process:
        process = self._processes[name]
        if process.ended or process.stopped:
            raise AssertionError(f"{name} {process.ended or 'was stopped'}\n{self.story()}")
        return process
