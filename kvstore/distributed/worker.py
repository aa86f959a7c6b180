"""A worker's protocol logic as a pure state machine, and the background thread that runs it over a transport.

The state machine consists of the worker's membership in the job and its session with the servers.
"""

from __future__ import annotations

import logging
import math
import os
import socket
from collections.abc import Callable, Sequence
from functools import partial

from kvstore.compression.kernels.threads import RunTasks, in_order, in_parallel
from kvstore.config import Config
from kvstore.distributed.operation import Operation, Part, PushPart
from kvstore.distributed.session.session import Session
from kvstore.errors import KVStoreError, PeerLostError
from kvstore.network.addresses import scheduler_endpoint
from kvstore.network.bandwidth import FAR_ROUND_TRIP_SECONDS
from kvstore.network.messages import (
    Ack,
    AnnounceSnapshot,
    Failed,
    Gone,
    Message,
    Overwritten,
    Progress,
    Start,
    Values,
    WriteSnapshot,
)
from kvstore.network.packed import PackedTransport
from kvstore.network.shared import SharedTransport
from kvstore.network.transport import Transport
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.member import Member, MemberState, MemberStateMachine
from kvstore.runtime.state_machine import SCHEDULER, Action, Connect, server_address
from kvstore.runtime.thread import StateMachineThread
from kvstore.runtime.trace import Timer, Trace
from kvstore.runtime.transfer import Transfer
from kvstore.shared_types import Failure, Frame, Role
from kvstore.timings import parse_timings

log = logging.getLogger("kvstore")


class WorkerStateMachine(MemberStateMachine):
    """A worker's protocol logic, which routes each message to the membership or to the session.

    The scheduler's messages about membership go to `member`. Notices of checkpoints and overwritten values are handled
    here. Everything else goes to `session`, which is None until the job has started.
    """

    def __init__(self, config: Config, member: Member, timer: Timer | None = None, run: RunTasks = in_order) -> None:
        """Keep the membership and the settings. The session is created later, when the job starts.

        `timer` and `run` are passed on to the session.
        """
        self.member = member
        self._run = run
        self._timer = timer
        self.session: Session | None = None
        self.snapshot_rounds: tuple[int, ...] = ()
        """The rounds of the last few announced periodic checkpoints. The announcing worker may be several ahead."""
        self.on_other_stops: Callable[[WriteSnapshot | None], None] = lambda request: None
        """Called with the checkpoint request of a worker that is told to stop, or with None if a worker has left."""
        self.overwrites = 0
        """Grows whenever another worker may have called `set_value`, so that prefetched values are outdated."""
        self._config = config
        self.announced: tuple[Transfer, int, int] | None = None
        """A caller's transfer of many operations, with `Session.answered_bytes` at its start, and its bytes."""

    def transfer(self) -> Transfer | None:
        """Return the progress of the transfer that a caller has `announced`, or else that of the session, or None."""
        if self.session is None:
            return None
        if (announced := self.announced) is None:
            return self.session.transfer()
        transfer, bytes_before, size = announced
        return transfer._replace(share=(self.session.answered_bytes - bytes_before) / max(size, 1))

    def submit(self, operation: Operation, parts: Sequence[Part], now: float, lingers: bool = False) -> list[Action]:
        """Queue an operation's parts in the session, and return the messages to send now.

        With `lingers`, pushes and pulls stay queued until `Session.send_queued`. The first push also marks this worker
        as training.
        """
        assert self.session is not None  # A store exists only after `Start`.
        is_first_push = not self.member.trains and any(isinstance(part, PushPart) for part in parts)
        actions = (self.member.begin_training() if is_first_push else []) + self.session.queue(operation, parts, now)
        return actions if lingers else actions + self.session.send_queued(now)

    def give_up(self, operation: Operation, error: KVStoreError) -> list[Action]:
        """Fail `operation` with `error` in the session. Nothing is sent."""
        assert self.session is not None
        self.session.fail(operation, error)
        return []

    def end(self, error: KVStoreError) -> None:
        """Fail all of the session's operations with `error` when the network closes. Do nothing without a session."""
        if self.session is not None:
            self.session.fail_all(error)

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        """Dispatch a message to the membership, the session or this class's own notices, and return the actions."""
        # This is the fast path, which nearly all messages take.
        if self.session is not None and sender != SCHEDULER and type(message) in (Ack, Values):
            # A joiner has no part in the checkpoints of earlier rounds.
            if type(message) is Values and message.checkpoints and (self.member.trains or not self.member.incarnation):
                self._note_announced(message.checkpoints)
            return self.session.receive(sender, message, frames, now)
        if sender == SCHEDULER and self.member.concerns(message):
            return [*self.member.receive(message, now), *self._handle_member_events()]

        # These notices concern neither the membership nor the session.
        if isinstance(message, AnnounceSnapshot):
            self._note_announced([message.round])
            return []
        if isinstance(message, Overwritten):
            self.overwrites += 1
            return []
        if isinstance(message, WriteSnapshot):
            self.on_other_stops(message)
            return []

        # All other messages go to the session. Two kinds first update the membership.
        if sender == SCHEDULER and isinstance(message, Progress):
            self.member.peer_wait.receive(message, self.member.name, now)
        if isinstance(message, Failed):
            self._learn_from(message.failure)
        return [
            *self._handle_member_events(),
            *(self.session.receive(sender, message, frames, now) if self.session else []),
        ]

    def _note_announced(self, rounds: Sequence[int]) -> None:
        """Add `rounds` to `snapshot_rounds`, which keeps eight: each server repeats four, and some servers may lag."""
        for number in rounds:
            if number not in self.snapshot_rounds:
                self.snapshot_rounds = (*self.snapshot_rounds[-7:], number)

    def unreachable(self, to: str, now: float) -> list[Action]:
        """Handle a broken connection to `to`: outdate prefetched values, and notify the session.

        Before the job's start, anything that was lost is sent again with the next heartbeat.
        """
        self.overwrites += 1  # An `Overwritten` notice may have been lost.
        return self.session.unreachable(to, now) if self.session else []

    def tick(self, now: float) -> list[Action]:
        """Run the timers of the membership and the session, report progress, and return the messages to send."""
        self.member.peer_wait.stall = self.session.stall() if self.session else None
        actions = [*self.member.tick(now), *self._handle_member_events()]
        if self.session is None:
            return actions
        return actions + self.member.report_progress(self.session.progressed_at, now) + self.session.tick(now)

    def _learn_from(self, failure: Failure) -> None:
        """Record a lost peer in the membership if `failure` is a PeerLostError with a valid role and rank.

        The user may ask about that peer before the scheduler's roster arrives. Other failures are ignored.
        """
        error = failure.to_error()
        if isinstance(error, PeerLostError) and error.role in tuple(Role) and isinstance(error.rank, int):
            self.member.learn_of(Gone(Role(error.role), error.rank, True, error.age or 0.0))

    def _handle_member_events(self) -> list[Action]:
        """Apply the membership's new events to the session, and return the connections to open.

        The job's start creates the session. A lost server fails the operations that need it, and a fatal error fails
        all. A vacated slot is reported to `on_other_stops`.
        """
        actions: list[Action] = []
        for event in self.member.take_events():
            match event:
                case Start(rank=rank, servers=servers):
                    self.session = Session(self._config, rank, len(servers), self._timer, self._run)
                    actions += [
                        Connect(server_address(server_rank), server) for server_rank, server in enumerate(servers)
                    ]
                case Gone(role=Role.SERVER) as gone:
                    if self.session:
                        self.session.fail_server(gone.rank, _server_lost(gone))
                case Gone(vacant=True):
                    self.on_other_stops(None)
                case Gone():
                    pass  # For a lost worker, the servers and the scheduler end the waits that need it.
                case KVStoreError() as error:
                    if self.session:
                        self.session.fail_all(error)
        return actions


def _server_lost(gone: Gone) -> PeerLostError:
    """Return the error for operations that need a server which has exited or was lost."""
    how = f"exited with code {gone.exit_code}" if gone.exit_code is not None else "was lost"
    return PeerLostError(
        f"server {gone.rank} {how} (last heartbeat {gone.age:.1f} s earlier); the chunks that it held are lost",
        role=Role.SERVER.value,
        rank=gone.rank,
        age=gone.age,
    )


class WorkerThread(StateMachineThread[WorkerStateMachine]):
    """The background thread that runs a worker's state machine. Any thread may call its methods."""

    def __init__(self, config: Config) -> None:
        """Create the worker's membership and state machine, and a trace if `config` asks for one.

        The thread does not run until `start` is called.
        """
        member = Member(
            config,
            Role.WORKER,
            wanted_rank=config.worker_id,
            pid=os.getpid(),
            host=socket.gethostname(),
            scheduler=scheduler_endpoint(config),
        )
        self._far_servers: set[str] = set()
        """The servers with a long round trip. The transport reads this set, and `check_links` updates it."""
        self._single_connection: set[str] = set()
        """The peers about whose unreachable gateway a warning has been logged."""
        self._hurry = self.hurry  # Bound once for all handles.
        self.trace = Trace(config.trace) if config.trace else None
        super().__init__(
            config, WorkerStateMachine(config, member, self.trace.step if self.trace else None, in_parallel)
        )

    @property
    def extended_at(self) -> float:
        """The monotonic time at which the job's progress last extended the deadlines. It is -inf without a session."""
        return -math.inf if self.state_machine.session is None else self.state_machine.session.extended_at

    def close(self, leave: bool = True) -> None:
        """End the thread, leaving the job cleanly only with `leave`, and write the trace if there is one."""
        super().close(leave)
        if self.trace is not None:
            self.trace.write(self.state_machine.member.job, Role.WORKER, self.state_machine.member.rank or 0)

    def submit(self, operation: Operation, parts: Sequence[Part], may_linger: bool = False) -> None:
        """Hand parts of an operation to the thread, which owns the sequence from then on. Errors fail the operation.

        Parts that `may_linger` wait briefly for the parts of the next calls, to share messages with them. They are sent
        at once when the caller waits for them.
        """
        task = partial(self.state_machine.submit, operation, parts, lingers=may_linger)
        operation.handle.before_blocking = self._hurry
        self.post(task, partial(operation.refuse, parts), may_linger)

    def after_lingering(self, now: float) -> list[Action]:
        """Return the messages for the parts that have been lingering in the session's queue."""
        return self.state_machine.session.send_queued(now) if self.state_machine.session else []

    def give_up(self, operation: Operation, error: KVStoreError) -> None:
        """Ask the thread to fail an abandoned operation, without waiting.

        Once its handle is done, nothing writes to the caller's arrays any more.
        """
        # The second callback runs instead of the first if the thread has ended.
        self.post(lambda now: self.state_machine.give_up(operation, error), lambda _: operation.fail(error))

    def open(self) -> Transport:
        """Create the worker's transport: ZeroMQ, with shared memory for large frames to servers on this host.

        Connections are watched, so that messages which were lost with one are sent again.
        """
        self.network = ZmqTransport(self._config, watch=True)
        return SharedTransport(PackedTransport(self.network, self._far_servers), self._config)

    def check_links(self, network: ZmqTransport) -> None:
        """Classify each server as near or far by its round-trip time, and log connection problems.

        An outage is logged once, and is recorded so that a timeout can name the address and the cause. A server whose
        gateway cannot be reached is also logged once.
        """
        super().check_links(network)
        member = self.state_machine.member
        session = self.state_machine.session
        if session is None or member.state is not MemberState.ACTIVE:
            return

        for name in (SCHEDULER, *map(server_address, range(len(member.servers)))):
            link = network.link(name)
            if name != SCHEDULER and link.connected:
                round_trip = parse_timings(self._config.timings).round_trip_of(link.round_trip)
                session.note_distance(name, is_far=round_trip >= FAR_ROUND_TRIP_SECONDS)
                if round_trip >= FAR_ROUND_TRIP_SECONDS:
                    self._far_servers.add(name)
                else:
                    self._far_servers.discard(name)

            # `note_link` returns True only for a new outage. A connected link with a problem cannot reach its gateway.
            if session.note_link(name, "" if link.connected else link.problem):
                log.warning("%s cannot reach %s at %s; retrying", member.name, name, link.problem)
            elif link.connected and link.problem and name not in self._single_connection:
                self._single_connection.add(name)
                log.warning(
                    "%s has only one connection to %s, which is slow on a long link: cannot reach its gateway at %s. "
                    "Open that port, or choose an open one with KVSTORE_GATEWAY_PORT on that server",
                    member.name,
                    name,
                    link.problem,
                )
