"""`Session`: tracks a worker's unanswered requests to the servers and the scheduler.

The session has no socket, thread or clock. The background thread notifies it of three things: that a caller submits
parts (`queue`), that a message has arrived (`receive`), and that time has passed (`tick`). Each call returns the
messages to send. The session has one `Lane` for each process that it talks to, which holds all parts that are queued or
unanswered there.

A caller waits for an `Operation`, such as a push, a pull or a barrier. It has a deadline and a number of parts, and it
ends when its last part is done, or with the first error. There are three kinds of parts:

    Push     an encoded chunk; done when the server has acknowledged it
    Pull     a chunk as it is after a round; done when its value has been copied into `target`
    Request  any other message; done when it is answered

A push. Say that a worker pushes round 7 of key 'w', which has two chunks on two servers. The caller's thread encodes
one chunk after the other (`exchange`) and hands them over, a few megabytes at a time, to the background thread, which
calls `queue` here. So some chunks are sent while others are encoded. The session puts each chunk into the `Lane` of its
server. A lane limits the bytes that are in flight, so a chunk may have to wait there for credit, and small chunks share
a message. The server acknowledges the message by its sequence number on receipt, whether or not the other workers have
pushed round 7, as long as they are not far behind. The acknowledgement returns the credit, and the part is done.

A pull. The worker then asks for both chunks as they are after round 7. These parts go into the same lanes, where pulls
have credit of their own. The server answers once round 7 is complete (`server/shard/quorum`). Its answer echoes the
request's entry, by which the session finds the waiting part and copies the value to the caller's array. When the last
chunk has arrived, the operation ends, and the caller's `Handle` has the result.

Buckets. One push or pull may cover many small keys (`plan`). It is split into one part for each key if some of these
keys have to wait and others do not.

Order. Messages between two processes arrive in the order in which they were sent. In addition, a push of a chunk waits
until every pull of that chunk at an earlier round is answered, so that a pull sees exactly the rounds that preceded it.
Pushes never wait for pulls of other chunks, so workers that use different orders of keys cannot block each other.

Failures. Nothing is repeated because an answer is slow: messages are lost only with their connection. The connection is
then reopened, which drops the data that was queued for it, and its unanswered messages are sent again. Servers apply
each push once, and send `Again` for a push that came too early to be kept. A deadline ends the caller's wait, but not
the delivery of its pushes, because the other workers wait for these rounds.

Deadlines. An operation times out when there has been no progress for its timeout. Progress of this worker's own
transfers extends all its operations. Progress of other workers extends an operation only if each process that it waits
for has said so (`Progress`), so a broken link times out while the rest of the job continues. Pulling the same version
of a value repeatedly is not progress. The same notices keep an operation waiting for a busy worker
(`runtime/peer_wait`).

Memory. Pushed arrays are encoded or copied before they reach the session, so the caller may change them at once. Pulled
values are written to the caller's arrays until the operation is done, and never after.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from operator import attrgetter

from kvstore.compression.kernels.threads import RunTasks, in_order
from kvstore.config import Config
from kvstore.distributed.operation import Answer, Operation, Part, PullPart, PushPart, part_address
from kvstore.distributed.pull_costs import LinkTimer, PullCosts
from kvstore.distributed.receiver import PullAgainError
from kvstore.distributed.session.lane import Lane
from kvstore.errors import KVStoreError, OperationTimeoutError, ProtocolError
from kvstore.network.bandwidth import LinkEstimate
from kvstore.network.messages import (
    Ack,
    Again,
    AllGathered,
    Awaited,
    Declared,
    Failed,
    Message,
    Piece,
    Progress,
    State,
    Status,
    ValueEntry,
    Values,
)
from kvstore.network.messages.rows import ROWS
from kvstore.network.wire import frame_bytes
from kvstore.runtime.peer_wait import Stall
from kvstore.runtime.state_machine import SCHEDULER, Action, server_address
from kvstore.runtime.trace import DECODE, SEND, Timer
from kvstore.runtime.transfer import Transfer
from kvstore.shared_types import Frame, Key

PROGRESS_DELAY_SECONDS = 20.0
"""Seconds before the progress of a push or pull is shown, so that ordinary training steps print nothing."""

LARGE_TRANSFER = 500_000
"""The bytes in flight from which a timeout's message names the link's bandwidth as a likely cause."""

_OPERATION = attrgetter("operation")
_SIZE = attrgetter("size")


class Session:
    """A worker's state machine for its operations: it routes their parts to lanes, matches answers, and times out.

    `send_queued`, `receive` and `tick` return the messages to send.
    """

    def __init__(
        self, config: Config, rank: int, num_servers: int, timer: Timer | None = None, run: RunTasks = in_order
    ) -> None:
        """Create an empty lane for the scheduler and for each server, with no operations and zeroed statistics.

        `run` runs the tasks that decode the chunks of one message. `timer` records steps for a trace.
        """
        self._rank = rank
        self._run = run
        self._timer = timer

        numbers = itertools.count(1)
        addresses = [SCHEDULER, *map(server_address, range(num_servers))]
        self._lanes = {address: Lane(config, address, rank, numbers) for address in addresses}
        self._operations: set[Operation] = set()
        self._pushing: set[Lane] = set()
        """The lanes that have a push in flight."""
        self._has_ended_parts = False
        """Whether lanes still hold parts of operations that have ended."""

        self.push_seconds = 0.0
        """The total time for which at least one push was in flight to a server."""
        self.link_seconds = 0.0
        """The total time that those pushes would take at the link's best recent rate."""
        self._uplink = LinkEstimate()
        """The rate of pushes, for all lanes together, since they share one link."""
        self._pumped_at = 0.0

        self.progressed_at = -math.inf
        """When a transfer of this worker last made progress."""
        self.extended_at = -math.inf
        """When deadlines were last extended, for any progress in the job."""
        self.answered_bytes = 0
        """The total bytes of all answered pulls and requests, by their `size`. It measures a transfer's progress."""
        self._has_progress = False
        """Whether any progress has been seen since the last tick, which then extends the deadlines."""
        self._heartbeat = config.heartbeat

        self._versions: dict[tuple[Key, int], int] = {}
        """The version of each chunk that was pulled last."""
        self._awaited: dict[int, Key] = {}
        """By rank, a key whose pull by that rank waits for a push of this worker. Any push clears this."""
        self._remote: frozenset[str] = frozenset()
        self._link_timer: LinkTimer | None = None

    def watch_links(self, remote: Collection[int], costs: PullCosts | None) -> None:
        """Record the ranks of the servers that are across a network, and time their answers if there are `costs`."""
        self._remote = frozenset(map(server_address, remote))
        self._link_timer = None if costs is None else costs.link

    def queue(self, operation: Operation, parts: Sequence[Part], now: float) -> list[Action]:
        """Put an operation's parts into their lanes, and return the messages of the requests among them.

        The parts may come in several batches. Pushes and pulls wait for `send_queued`, so that those of several
        operations share messages. A part for a lost peer fails the operation. Of an operation that has ended, only the
        pushes are still queued.
        """
        actions: list[Action] = []
        if not operation.done:
            self._operations.add(operation)

        # A departure marks the start of a measurement of the link's rate. The pushes of this call share one.
        departure = None
        for part in parts:
            part.operation = operation
            lane = self._lanes[part_address(part)]
            if lane.lost is not None:
                self.fail(operation, lane.lost)
                operation.release(part)
                continue

            # A push is queued even if its operation has ended, because other workers wait for its round.
            if isinstance(part, PushPart):
                self._awaited.clear()
                part.departure = departure = departure or self._uplink.depart(now, idle=not self._pushing)
                lane.queue_push(part)
            elif operation.done:
                continue
            elif isinstance(part, PullPart):
                lane.queue_pull(part)
            else:
                actions.append(lane.send_request(part, now))
        return actions

    def send_queued(self, now: float) -> list[Action]:
        """Return the messages for the queued pushes and pulls of all lanes, as far as their credits allow."""
        return self._pump(self._lanes.values(), now)

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        """Handle a message from a server or the scheduler, and return the messages that its lane may then send.

        A late or repeated answer is dropped. Raise ProtocolError for an unknown sender or an unexpected type of
        message.
        """
        lane = self._lanes.get(sender)
        if lane is None:
            raise ProtocolError(f"message from {sender}, which is not a server of this job")

        match message:
            case Values(entries=entries) if sender != SCHEDULER:
                self._receive_values(lane, entries, frames, message.sent_at, now)
            case Ack(sequences=sequences):
                if self._link_timer is not None and sender in self._remote:
                    self._link_timer.note_message(sender, message.sent_at, now)
                for sequence in sequences:
                    self._receive_answer(lane, sequence, (message, ()), now)
            case AllGathered() | Piece() | Declared() | State() | Status():
                self._receive_answer(lane, message.sequence, (message, frames), now)
            case Progress():
                lane.notified_at = now
                self._has_progress = True
            case Again(sequence=sequence):
                return lane.repeat_push(sequence)
            case Awaited(rank=rank, key=key):
                self._awaited[rank] = key
            case Failed(sequence=int(sequence)):
                for operation in lane.operations_of(sequence, message.entries):
                    self.fail(operation, self._explained(message.failure.to_error()))
            case Failed():
                # A failure without a sequence number means that the peer could not read a message.
                lane.complaint = message.failure.text
            case _:
                raise ProtocolError(f"a worker received an unexpected {type(message).__name__} from {sender}")

        return self._pump([lane], now)

    def tick(self, now: float) -> list[Action]:
        """Extend the deadlines after progress, fail the operations that have timed out, and return messages to send.

        This also drops the parts of ended operations, and stretches the credit of waiting pulls.
        """
        if self._has_progress:
            self._extend_deadlines(now)

        # A timeout's error names the lanes that still hold a part of the operation.
        if expired := [operation for operation in self._operations if operation.deadline <= now]:
            operations_by_lane = {lane: lane.operations() for lane in self._lanes.values()}
            for operation in expired:
                silent_lanes = [lane for lane, operations in operations_by_lane.items() if operation in operations]
                self.fail(operation, self._timed_out(operation, silent_lanes, now))

        if self._has_ended_parts:
            self._forget_ended()
        for lane in self._lanes.values():
            lane.stretch()
        return self._pump(self._lanes.values(), now)

    def transfer(self) -> Transfer | None:
        """Return the progress of the oldest partly finished operation, or None if there is no long transfer.

        Its share is that of the parts that are done. A transfer counts as long if this worker has made progress at
        least a heartbeat after that operation began.
        """
        partly_done = (operation for operation in self._operations if operation.parts < operation.all_parts)
        oldest = min(partly_done, key=lambda operation: operation.started, default=None)
        if oldest is None or self.progressed_at < oldest.started + self._heartbeat:  # It only waits for other workers.
            return None
        return Transfer(oldest.what, oldest.started, 1 - oldest.parts / oldest.all_parts, PROGRESS_DELAY_SECONDS)

    def stall(self) -> Stall | None:
        """Return the oldest operation that may be waiting for other workers, with the start of its wait, or None.

        That is the oldest unfinished operation whose deadline progress may extend. Its wait starts when it began or at
        this worker's last progress, whichever is later.
        """
        waiting = (operation for operation in self._operations if operation.extends)
        oldest = min(waiting, key=lambda operation: operation.started, default=None)
        return None if oldest is None else Stall(oldest.what, max(oldest.started, self.progressed_at))

    def _extend_deadlines(self, now: float) -> None:
        """Restart each operation's timeout from the latest progress that concerns it.

        That is this worker's own progress, or the time by which all lanes of the operation had sent a `Progress`
        notice.
        """
        self._has_progress = False
        self.extended_at = now

        # An operation counts as notified only as recently as its most silent lane.
        notified_at: dict[Operation, float] = {}
        for lane in self._lanes.values():
            for operation in lane.operations():
                notified_at[operation] = min(notified_at.get(operation, now), lane.notified_at)
        for operation in self._operations:
            operation.extend(max(self.progressed_at, notified_at.get(operation, -math.inf)))

    def _progressed(self, operation: Operation, now: float) -> None:
        """Record that a transfer of this worker made progress `now`, and restart the timeout of `operation`."""
        self.progressed_at = now
        self._has_progress = True
        operation.extend(now)

    def unreachable(self, to: str, now: float) -> list[Action]:
        """Mark the connection to `to` as broken, so that its lane reconnects and repeats its unanswered messages.

        Any message in flight, in either direction, may have been lost.
        """
        self._lanes[to].disconnected = True
        return self._pump([self._lanes[to]], now)

    def note_link(self, to: str, problem: str) -> bool:
        """Record why a peer cannot be reached, or "" if it can. Return whether this is a new outage of a live peer."""
        lane = self._lanes[to]
        is_new_outage = bool(problem) and not lane.link_problem and lane.lost is None
        lane.link_problem = problem
        return is_new_outage

    def note_distance(self, to: str, is_far: bool) -> None:
        """Record whether the link to `to` has a long round trip, which changes how its lane batches messages."""
        self._lanes[to].is_far = is_far

    def fail(self, operation: Operation, error: KVStoreError) -> None:
        """Fail an operation.

        Its pulls and requests are dropped at the next tick, but its pushes are still delivered.
        """
        operation.fail(error)
        self._operations.discard(operation)
        self._has_ended_parts = True

    def fail_all(self, error: KVStoreError) -> None:
        """Fail every operation, present and future, because the job is over for this worker.

        Every lane is marked as lost with `error`, and all queued parts are dropped, including pushes.
        """
        for lane in self._lanes.values():
            lane.lost = error
        for operation in list(self._operations):
            self.fail(operation, error)
        self._forget_ended()

    def fail_server(self, server: int, error: KVStoreError) -> None:
        """Fail every operation, present and future, that needs a server which is lost.

        The server's lane is marked as lost, and its parts are dropped. An unknown server number is ignored.
        """
        if lane := self._lanes.get(server_address(server)):  # The number came over the network.
            lane.lost = lane.lost or error
            for operation in lane.operations():
                self.fail(operation, error)
            self._forget_ended()

    def _receive_values(
        self, lane: Lane, entries: Sequence[ValueEntry], frames: Sequence[Frame], sent_at: float, now: float
    ) -> None:
        """Match the values of one `Values` message with their pulls, decode them, and complete those pulls.

        An unusable answer is requested again if its receiver asks for that, and otherwise fails its operation.
        """
        if len(entries) != len(frames):
            raise ProtocolError(f"{len(entries)} values but {len(frames)} frames from {lane.address}")

        # Find the waiting pulls. A bucket's entry without a version says that its keys are answered separately, and the
        # answer to a pull of rows may come in several pieces.
        fills: list[tuple[PullPart, ValueEntry, Frame]] = []
        for value, frame in zip(entries, frames, strict=True):
            if value.asked.bucket is not None and not value.version:
                lane.split_pull(value.asked)
                continue
            row_pull = None if value.asked.rows is None else lane.sent_pull(value.asked)
            if row_pull is not None and not row_pull.gather(value, frame):
                self._progressed(row_pull.operation, now)
                continue
            for pull in lane.take_pulls(value.asked):
                operation = pull.operation
                chunk_id = (value.asked.key, value.asked.chunk)

                # Pulling the same version again is no progress of the job, unless the pull has taken longer than a
                # heartbeat.
                if self._versions.get(chunk_id) != value.version or now - operation.started > self._heartbeat:
                    self.progressed_at = now
                    self._has_progress = True
                operation.extend(now)
                operation.note_value(now)
                self._versions[chunk_id] = value.version
                fills.append((pull, value, frame))

        if fills and lane.address in self._remote:
            self._note_transfer(lane, fills, sent_at, now)

        # Decode the values into their targets.
        try:
            errors = self._fill_all(fills)
        except Exception:
            # A user's codec has failed. The other workers still need this worker's later pushes.
            for pull, _, _ in fills:
                lane.end_pull(pull)
            raise

        # Complete each pull, or queue it again if its receiver wants the value in another form.
        for (pull, _, _), error in zip(fills, errors, strict=True):
            if isinstance(error, PullAgainError):
                lane.queue_pull(pull)
                continue
            lane.end_pull(pull)
            self.answered_bytes += pull.size
            if error is not None:
                self.fail(pull.operation, error)
            self._part_done(pull.operation)

    def _note_transfer(
        self, lane: Lane, fills: Sequence[tuple[PullPart, ValueEntry, Frame]], sent_at: float, now: float
    ) -> None:
        """Time a message from a remote server, if this worker times its links."""
        if self._link_timer is not None:
            chunks = [(value.asked.key, value.asked.chunk) for pull, value, _ in fills if pull.receiver.times_link]
            received_bytes = sum([frame_bytes(frame) for _, _, frame in fills])
            saved_bytes = sum(
                [max(pull.size - frame_bytes(frame), 0) for pull, value, frame in fills if value.lossless]
            )
            self._link_timer.note_values(
                server=lane.address,
                sent_at=sent_at,
                now=now,
                chunks=chunks,
                size=received_bytes,
                plain_size=received_bytes + saved_bytes,
            )

    def _fill_all(
        self, fills: Sequence[tuple[PullPart, ValueEntry, Frame]]
    ) -> list[KVStoreError | PullAgainError | None]:
        """Decode each value into its pull's target, and return each one's error or None.

        Compressed values of distinct chunks go through `run`, which may decode them in parallel.
        """
        needs_decoding = any(value.codec not in ("none", ROWS) for _, value, _ in fills)
        if needs_decoding and len({(value.asked.key, value.asked.chunk) for _, value, _ in fills}) == len(fills):
            return self._run([partial(self._fill, *fill) for fill in fills])
        return list(itertools.starmap(self._fill, fills))

    def _fill(self, part: PullPart, value: ValueEntry, frame: Frame) -> KVStoreError | PullAgainError | None:
        """Write one value to its pull's target, unless the operation has ended. Return the error, or None.

        Only a KVStoreError or a PullAgainError is returned. Other exceptions are raised.
        """
        if part.operation.done:
            return None  # Its caller has got an error, and may use the memory for something else.
        try:
            if self._timer is None:
                part.take(value, frame)
            else:
                with self._timer(DECODE, part.entry.key, part.entry.round):
                    part.take(value, frame)
        except KVStoreError as error:
            return error.fresh()
        except PullAgainError:
            return PullAgainError()  # A new one has no traceback, which would hold the caller's arrays.
        return None

    def _receive_answer(self, lane: Lane, sequence: int, answer: Answer, now: float) -> None:
        """Complete the request or the pushes that were sent in the message `sequence`.

        A request gets `answer`. Acknowledged pushes free their queue space, count as progress, and update the uplink's
        rate.
        """
        if request := lane.requests.pop(sequence, None):
            request.answer = answer

            # Only a request that moves data counts as progress. `answer[1]` is the answer's frames.
            self.answered_bytes += request.size
            if request.size or request.frames or answer[1]:
                self._progressed(request.operation, now)
            self._part_done(request.operation)

        if acknowledged := lane.acknowledge(sequence, now):
            size = sum(map(_SIZE, acknowledged))
            self._uplink.deliver(acknowledged[0].departure, size, now)
            self.link_seconds += self._uplink.seconds_for(size)

        # One message may hold the pushes of several operations.
        for operation, group in itertools.groupby(acknowledged, _OPERATION):
            pushes = list(group)
            self._progressed(operation, now)
            operation.acknowledged_at = now
            operation.on_acknowledged(sum(map(_SIZE, pushes)))
            if self._timer is not None:
                for push in pushes:
                    with self._timer(SEND, push.entry.key, push.entry.round):
                        pass  # This only records the time of the acknowledgement.
            self._part_done(operation, len(pushes))

    def _part_done(self, operation: Operation, count: int = 1) -> None:
        """Count `count` parts of `operation` as done, which resolves its handle after the last one.

        An operation that has ended is forgotten.
        """
        operation.part_done(count)
        if operation.done:
            self._operations.discard(operation)

    def _pump(self, lanes: Iterable[Lane], now: float) -> list[Action]:
        """Return the messages that these lanes may send now, and keep `push_seconds` up to date."""
        if self._pushing:
            self.push_seconds += max(now - self._pumped_at, 0.0)
        self._pumped_at = now

        actions: list[Action] = []
        for lane in lanes:
            actions += lane.pump(now)
            if lane.pushing:
                self._pushing.add(lane)
            else:
                self._pushing.discard(lane)
        return actions

    def _forget_ended(self) -> None:
        """Drop the parts of ended operations from all lanes."""
        self._has_ended_parts = False
        for lane in self._lanes.values():
            lane.forget_ended()

    def _explained(self, error: KVStoreError) -> KVStoreError:
        """Return `error`, with an explanation added if it is a timeout for a rank that itself waits for this one."""
        missing_ranks = str(error.missing).split() if isinstance(error, OperationTimeoutError) else []
        rank = next((rank for rank in self._awaited if str(rank) in missing_ranks), None)
        if rank is None:
            return error
        return OperationTimeoutError(
            f"{error.text}. The ranks wait for each other: worker {rank} pulls key {self._awaited[rank]!r}, which "
            f"worker {self._rank} has not pushed, so a longer KVSTORE_TIMEOUT will not help. Use the same order of "
            "keys on all ranks, or push all keys before the first pull",
            **error.facts,
        )

    def _timed_out(self, operation: Operation, silent: Sequence[Lane], now: float) -> OperationTimeoutError:
        """Return the error for an operation whose deadline has passed while the `silent` lanes had not answered.

        It names a rejected message or a broken link as the cause, or else a slow link if many bytes are in flight.
        """
        waited_seconds = now - operation.started
        problems = "".join(
            f"; {lane.address} rejected a message: {lane.complaint}" for lane in silent if lane.complaint
        )
        problems += "".join(
            f"; cannot reach {lane.address} at {lane.link_problem}" for lane in silent if lane.link_problem
        )
        names = ", ".join(lane.address for lane in silent)
        cause = f"no response yet from {names}{problems}"
        if not problems and (in_flight := sum(lane.bytes_in_flight for lane in silent)) >= LARGE_TRANSFER:
            cause = (
                f"up to {in_flight / 1e6:.1f} MB are still in flight between this machine and {names}. Unless the "
                "other end is overloaded, this machine's link is too slow: allow more time, or use a faster link"
            )

        return OperationTimeoutError(
            f"{operation.what} did not finish within {waited_seconds:.1f} s: {cause} "
            "(KVSTORE_TIMEOUT sets the limit; `gradkv status` lists the job's processes)",
            rank=self._rank,
        )
