"""The launcher's side of workers on other machines. Each is run by a guest: a process of `kvstore-server join`.

Guests connect to the launcher, since it alone outlasts a job that starts again. Several times a second they tell it how
their worker is (`JoinHeartbeat`), and hear what should run (`JoinAssignment`). Both messages are idempotent.
`Guests` decides and is pure; `Reception` has the socket.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

from msgspec import structs

from kvstore.config import ENVIRONMENT, Config
from kvstore.errors import ProtocolError
from kvstore.launchers.machine import free_local_rank, this_machine
from kvstore.network.addresses import join_tcp, split_tcp
from kvstore.network.messages import JoinAssignment, JoinHeartbeat
from kvstore.network.wire import Wire
from kvstore.runtime.member import silence_limit
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.checkpoint_files import WINDOW, files_to_resume, read_piece
from kvstore.server.launch.plan import Plan
from kvstore.server.observe.web import LOOPBACK

LAUNCHER_ROUTE = "launcher"  # the reception's name at the gateway
FAREWELL = 1.0  # seconds that guests get to confirm that the job is over, when the launcher is in a hurry
SILENT = 5.0  # seconds without a message after which users are told of an outage
LONGEST_LOOK = 1.0  # seconds after which the launcher turns to its own processes, however many messages come
LONGEST_FRAME = 1024  # bytes. Guests say little, and what comes between two looks waits in memory
NO_PLACE = "the job has all its workers; waiting to replace one that fails or sends no heartbeat for {:g} s"
NO_SLOT = "the job has its maximum of {} workers; waiting as a spare until one leaves or is lost"
TOO_LATE = "the training has finished without this worker"


def round_trip_text(seconds: float) -> str:
    return f"round trip {seconds * 1000:.{0 if seconds >= 0.01 else 1}f} ms"


@dataclass
class Guest:
    """One guest. Each start of a worker is a *run*, with a new, higher number; `ended` is the last that has ended.

    `rank` is None while it has no place in the job. `silence` is the seconds since its last message. `was_cut_off`:
    during this run it was silent for long enough that its worker's connections were dropped.
    """

    orders: JoinAssignment
    machine: str = ""
    rank: int | None = None
    local_rank: int = 0
    ended: int = 0
    silence: float = 0.0
    was_cut_off: bool = False

    def __str__(self) -> str:
        return f"worker {self.rank} on {self.machine.partition(' ')[0] or 'an unknown host'}"


class Guests:
    """Who has which rank, and what each has to do. `by_node`: all guests, by their address."""

    def __init__(self, dead_after: float, machine: str | None = None) -> None:
        """`dead_after`: see `silence_limit`. `machine`: the launcher's, whose workers have its first local ranks."""
        self.interrupted: set[int] = set()
        """The ranks whose guests were stopped by a signal, and have not been replaced."""
        self.files: list[tuple[str, int]] = []
        """The files that a remote worker 0 resumes from, until the job has started."""
        self._news: list[str] = []
        self._departed: list[int] = []
        self._machine = machine
        self.by_node: dict[str, Guest] = {}
        self._dead_after = dead_after
        self._plan: Plan | None = None  # of the job, while it takes workers
        self._runs = itertools.count(1)
        self._closed: set[int | None] = set()  # ranks that this job's scheduler would give to nobody else

    @property
    def running(self) -> int:
        """How many workers are known to run."""
        return sum(g.orders.run > g.ended and g.silence <= self._dead_after for g in self.by_node.values())

    @property
    def responding(self) -> bool:
        """Whether a guest is left that has not been given up."""
        return any(guest.silence <= self._dead_after for guest in self.by_node.values())

    def take_news(self) -> list[str]:
        """Return lines for users about arrivals and outages."""
        news, self._news = self._news, []
        return news

    def take_departed(self) -> list[int]:
        """Return the ranks of an elastic job that guests have given up, and whose workers may still run."""
        departed, self._departed = self._departed, []
        return departed

    @property
    def present(self) -> list[Guest]:
        """The guests that have a rank and have not been given up."""
        return [g for g in self.by_node.values() if g.rank is not None and g.silence <= self._dead_after]

    def open(self, plan: Plan) -> None:
        """A job starts, perhaps again. Guests keep their ranks, except those of the launcher's own workers."""
        self._plan, self._closed = plan, set(range(plan.workers - plan.elsewhere))
        resume = plan.env.get(ENVIRONMENT["resume"])
        self.files = files_to_resume(resume) if resume and 0 not in self._closed else []
        for guest in self.by_node.values():
            if guest.rank in self._closed:
                guest.rank = None
            elif guest.rank is not None:
                self.start(guest)

    def follow_slots(self, states: Mapping[int, str], local: Collection[int]) -> None:
        """Act on the `SlotState` of an elastic job's slots. `local`: the ranks of the launcher's workers that run."""
        self._closed -= {rank for rank, state in states.items() if state in (SlotState.VACANT, SlotState.LOST)} - set(
            local
        )
        present = sorted(self.present, key=lambda guest: guest.rank or 0)
        if self._plan and states.get(0) == SlotState.JOINING and 0 not in self._closed and present and present[0].rank:
            self._unplace(0)
            self._departed += [0, present[-1].rank or 0]
            present[-1].rank = 0
            self.start(present[-1], "the job cannot start without a worker 0, so this machine takes that rank")

    def turn_away(self, states: Mapping[int, str]) -> None:
        """An elastic job has finished: end the workers that were still starting, and send the spares home."""
        for guest in self.by_node.values():
            if guest.orders.code is None and (guest.rank is None or states.get(guest.rank) != SlotState.LEFT):
                guest.rank, guest.orders = None, JoinAssignment(code=0, text=TOO_LATE)

    def start(self, guest: Guest, text: str = "") -> None:
        """Let a guest start its worker."""
        plan = self._plan
        assert plan is not None and guest.rank is not None
        guest.was_cut_off = False
        self.interrupted.discard(guest.rank)
        resume = plan.env.get(ENVIRONMENT["resume"], "")
        guest.orders = JoinAssignment(
            run=next(self._runs), rank=guest.rank if guest.rank < plan.workers else None, resume=resume, text=text,
            files=self.files if guest.rank == 0 else [], local_rank=guest.local_rank,
        )  # fmt: skip

    def dismiss(self, guest: Guest, vacant: bool) -> None:
        """Tell a guest to exit, now that its worker has ended. `vacant`: another one may take its place."""
        if not vacant:
            self._closed.add(guest.rank)
        guest.rank, guest.orders = None, structs.replace(guest.orders, code=0)

    def give_up(self, rank: int) -> None:
        """Free a rank at once, because its guest is known to have died."""
        for guest in self.by_node.values():
            if guest.orders.rank == rank:
                guest.rank, guest.orders, guest.silence = None, JoinAssignment(code=1), math.inf

    def halt(self, **fields: object) -> None:
        """Start no more workers, and change these fields of everybody's `JoinAssignment`."""
        self._plan = None
        for guest in self.by_node.values():
            if guest.orders.code is None:
                guest.orders = structs.replace(guest.orders, **fields)

    def hear(self, node: str, message: JoinHeartbeat) -> Guest | None:
        """Take the message of a guest; return the guest if it is news that its worker has ended."""
        guest = self.by_node.setdefault(node, Guest(JoinAssignment(), message.machine))
        if guest.silence > SILENT and guest.rank is not None:
            self._news.append(f"{guest} is back after {guest.silence:.0f} s")
        guest.silence = 0.0
        if message.interrupted and guest.rank is not None and self._plan and self._plan.is_elastic:
            self._news.append(f"{guest} has left")
            self._departed.append(guest.rank)
            guest.rank, guest.orders = None, JoinAssignment(code=0)
        elif message.interrupted and guest.rank is not None and guest.rank not in self.interrupted:
            self.interrupted.add(guest.rank)
            self._news.append(f"{guest} is being stopped by Ctrl-C or a signal on its machine")
        if message.leaves:
            del self.by_node[node]
        elif guest.rank is None and guest.orders.code is None and self._plan is not None and not message.interrupted:
            self._place(guest, self._plan, message)
            if guest.rank is not None:
                self._news.append(f"{guest} has joined; {round_trip_text(message.round_trip)}")
        if message.code is None or not guest.ended < message.run == guest.orders.run:
            return None  # still running, or reported before, or not the current run
        guest.ended = message.run
        return guest

    def tick(self, seconds: float) -> None:
        """Add `seconds` to each guest's silence, capped so that a pause of the launcher is not blamed on guests."""
        for guest in self.by_node.values():
            before, guest.silence = guest.silence, guest.silence + min(seconds, self._dead_after / 4)
            if before <= SILENT < guest.silence and guest.rank is not None:
                self._news.append(f"{guest} has not responded for {SILENT:g} s: its link or its machine is down")
            guest.was_cut_off |= guest.silence > self._dead_after / 2

    def _place(self, guest: Guest, plan: Plan, asked: JoinHeartbeat) -> None:
        """Give a guest a free rank, or else that of a silent one. A gossip job takes any number of workers."""
        holders = {other.rank: other for other in self.by_node.values()}
        first = 0 if plan.is_elastic else plan.workers - plan.elsewhere
        ranks = range(first, plan.workers + plan.gossip * len(self.by_node))
        ranks = ranks if asked.rank is None else range(asked.rank, min(asked.rank + 1, plan.workers))
        free = [rank for rank in ranks if rank not in holders and (plan.gossip or rank not in self._closed)]
        free = free or [rank for rank in ranks if rank in holders and holders[rank].silence > self._dead_after]
        guest.orders = self._spare_orders
        if free:
            self._unplace(free[0])
            taken = [g.local_rank for g in self.by_node.values() if g.rank is not None and g.machine == guest.machine]
            taken += range(plan.workers - plan.elsewhere) if guest.machine == self._machine else []
            guest.rank = free[0]
            guest.local_rank = free_local_rank(taken) if asked.local_rank is None else asked.local_rank
            self.start(guest)

    def _unplace(self, rank: int) -> None:
        for guest in self.by_node.values():
            if guest.rank == rank:
                guest.rank, guest.orders = None, self._spare_orders

    @property
    def _spare_orders(self) -> JoinAssignment:
        if self._plan and self._plan.is_elastic:
            return JoinAssignment(text=NO_SLOT.format(self._plan.workers))
        return JoinAssignment(text=NO_PLACE.format(self._dead_after))


class Reception:
    """The launcher's socket for guests. It listens on a loopback `port`, to which the gateway leads."""

    def __init__(self, config: Config) -> None:
        """`config`: the scheduler's. Raises AddressError."""
        from kvstore.network.zmq import ZmqTransport

        self.guests = Guests(silence_limit(config), this_machine())
        self._transport, self._wire = ZmqTransport(config, longest_frame=LONGEST_FRAME), Wire()
        self.port = int(split_tcp(self._transport.bind(join_tcp(LOOPBACK, "0")))[1])
        self._looked = time.monotonic()

    def receive(self, seconds: float = 0.0) -> list[tuple[Guest, JoinHeartbeat]]:
        """Answer all who have called; return those whose worker has ended, and what they said."""
        now, ends = time.monotonic(), []
        self.guests.tick(now - self._looked)
        self._looked = now
        while time.monotonic() < now + LONGEST_LOOK and (arrived := self._transport.receive(seconds)):
            for node, frames in arrived:
                with suppress(ProtocolError):
                    message, _ = self._wire.decode(frames)
                    if isinstance(message, JoinHeartbeat) and (guest := self.guests.hear(node, message)):
                        ends.append((guest, message))
                    if isinstance(message, JoinHeartbeat) and message.pieces:
                        self._send_pieces(node, message)
                self._tell(node)
        return ends

    def halt(self, **fields: object) -> None:
        """See `Guests.halt`. All hear it at once, before their workers miss those that end here."""
        self.guests.halt(**fields)
        for node in self.guests.by_node:
            self._tell(node)

    def end(self, code: int, text: str, hurries: Callable[[], bool], say: Callable[[str], None]) -> None:
        """Announce that the job is over. Wait out an outage, unless the launcher `hurries`."""
        deadline = time.monotonic() + FAREWELL
        self.halt(code=code, text=text)
        while self.guests.responding and not (hurries() and time.monotonic() > deadline):
            self.guests.halt(code=code, text=text)  # for those who arrive now
            self.receive(0.02)
            for line in self.guests.take_news():
                say(line)

    def close(self) -> None:
        self._transport.close()

    def _send_pieces(self, node: str, message: JoinHeartbeat) -> None:
        guest = self.guests.by_node.get(node)
        if guest is None or guest.orders.run != message.run:
            return
        for piece in message.pieces[:WINDOW]:
            try:
                data = read_piece(guest.orders.files, piece)
            except (IndexError, OSError) as error:
                guest.rank, guest.orders = (
                    None,
                    JoinAssignment(code=1, text=f"the launcher cannot read its checkpoint: {error}"),
                )
                return
            self._transport.send(node, self._wire.encode(structs.replace(guest.orders, piece=piece), [data]))

    def _tell(self, node: str) -> None:
        if guest := self.guests.by_node.get(node):
            self._transport.send(node, self._wire.encode(guest.orders))
