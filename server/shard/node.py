"""A server process: the state machine that combines job membership with a shard, and the function that runs it."""

from __future__ import annotations

import gc
import logging
import os
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np

from kvstore.checkpoint import final
from kvstore.checkpoint.format import in_a_hurry
from kvstore.checkpoint.late_uploads import upload_rate
from kvstore.checkpoint.periodic import PeriodicCheckpoint, job_hash, jobs_resumed, resumed, write_part
from kvstore.compression.kernels.threads import RunTasks, in_order, in_parallel
from kvstore.compression.policy import policy_from_json, warm_up
from kvstore.config import Config
from kvstore.errors import ConfigError, KVStoreError, ServerError
from kvstore.network import messages
from kvstore.network.addresses import advertise, bind_endpoints, is_loopback, scheduler_endpoint, split_tcp
from kvstore.network.messages import Gone, Message, SetCompression, TakeSnapshot, WriteFinal, WriteSnapshot
from kvstore.network.packed import PackedTransport
from kvstore.network.report import Report
from kvstore.network.security import why_refused
from kvstore.network.shared import SharedTransport
from kvstore.network.wire import from_frames
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.loop import Loop, failure_of
from kvstore.runtime.member import Member, MemberState, MemberStateMachine
from kvstore.runtime.spare_memory import SpareMemory
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.runtime.thread import avoid_preempting
from kvstore.runtime.trace import Timer, Trace
from kvstore.server.grace import GracePeriod, cause
from kvstore.server.imports import import_modules
from kvstore.server.process import FLUSH_SECONDS, SIGNAL_EXIT_BASE, caught_signals, release_memory, tune_malloc
from kvstore.server.shard.aggregate import NewArray
from kvstore.server.shard.checkpoint.final import FinalWriter
from kvstore.server.shard.checkpoint.periodic import PartWriter, at_once
from kvstore.server.shard.mailbox import ParcelMailbox
from kvstore.server.shard.shard import Shard
from kvstore.shared_types import Count, Failure, Frame, Key, Role

log = logging.getLogger("kvstore.server")
type Submit = Callable[[Callable[[], None]], "Future[None]"]


class ServerStateMachine(MemberStateMachine):
    """The state machine of a server, which routes the scheduler's messages to `member` and workers' to `shard`.

    It also handles checkpoints, parcels and status requests, and leaves the job once all workers are gone.

    Args:
        config: The job's settings.
        member: This server's registration with the scheduler.
        new_array: Allocates the arrays for sums, possibly in shared memory.
        compile_kernels: Runs a function on the compiler thread. Compiling the kernels of a compression setting takes
            seconds at the first start. The setting is acknowledged afterwards, and other requests are answered
            meanwhile.
        write: Runs a function on the thread that writes checkpoints.
        timer: Records the duration of steps for a trace.
        run: Runs the tasks for the chunks of one message, possibly in parallel.
        memory: The memory budget for lossless pulls.
    """

    def __init__(
        self,
        config: Config,
        member: Member,
        new_array: NewArray = np.empty,
        compile_kernels: Submit = at_once,
        write: Submit = at_once,
        timer: Timer | None = None,
        run: RunTasks = in_order,
        memory: SpareMemory | None = None,
    ) -> None:
        """Create the shard, the mailbox and the checkpoint writers, and set `member.report`.

        A resumed job's user state is read from its checkpoint. No thread is started, and the job is not joined yet.
        """
        self.member = member
        self.shard = Shard(
            config=config, roster=member.roster, new_array=new_array, timer=timer, run=run, memory=memory
        )
        self._config = config
        self._mailbox = ParcelMailbox()
        self._early: list[tuple[str, Message, Sequence[Frame]]] = []
        """Messages from workers that learned of the job's start before this server did.

        They are replayed once the server has joined, since it needs the job's id to answer them.
        """

        self._compile = compile_kernels
        self._checkpoints = PartWriter(write)
        self._upload_rate = upload_rate(config)
        self._has_checkpoints = False
        """Whether this server has written its part of any periodic checkpoint."""
        self._final = FinalWriter(self.shard, config.num_servers)
        self._write = write
        self._in_flight: list[tuple[str, SetCompression | TakeSnapshot | WriteSnapshot | WriteFinal, Future[None]]] = []
        """Requests that another thread is working on, each with its sender and the future of that work."""

        if config.resume:
            _, self._checkpoints.user_state = resumed(config.resume)
        member.report = self._report

    @property
    def finished(self) -> bool:
        """Whether this server has left the job or has failed."""
        return self.member.state in (MemberState.LEFT, MemberState.FAILED)

    @property
    def is_needed(self) -> bool:
        """Whether to keep serving after a signal: a worker is still in the job, or the server is about to leave it.

        It is False while the server is still joining the job.
        """
        roster = self.member.roster
        has_workers = len(roster.gone(Role.WORKER)) < self._config.num_workers

        # A server is also in this state after the scheduler has exited, and no other scheduler will be started.
        if self.member.state is MemberState.JOINING:
            return False
        return has_workers or roster.job_is_over

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        """Route one message to the member, the shard, the mailbox or a background thread, and return the actions.

        Workers' messages that arrive before this server has joined are queued. Checkpoint announcements,
        `WriteSnapshot` and `Overwritten` are also forwarded to the other workers. A request that needs a background
        thread is answered when the thread is done, usually by a later `tick`.
        """
        # Fast path: nearly all messages are pushes and pulls.
        if type(message) in (messages.Push, messages.Pull) and sender != SCHEDULER and self.member.joined:
            return self.shard.receive(sender, message, frames, now)

        if isinstance(message, messages.AskStatus):
            return [Send(sender, self._status(message))]
        if sender == SCHEDULER and isinstance(message, messages.Progress):
            return self.shard.progressed(message, now)
        if sender == SCHEDULER:
            return [*self.member.receive(message, now), *self._handle_member_events(now)]
        if not self.member.joined:
            self._early.append((sender, message, frames))
            return []

        # Workers have no connections to each other, so the server forwards these messages to all other workers.
        forwarded: list[Action] = []
        if isinstance(message, messages.AnnounceSnapshot | WriteSnapshot | messages.Overwritten):
            forwarded = [Send(worker, message) for worker in self.shard.addresses.all() if worker != sender]

        match message:
            case messages.AnnounceSnapshot():
                self.shard.announce_checkpoint(message.round)
                return [*forwarded, Send(sender, messages.Ack(sequences=[message.sequence]))]
            case messages.Overwritten():
                return [*forwarded, Send(sender, messages.Ack(sequences=[message.sequence]))]
            case messages.PutPiece() | messages.GetPiece() | messages.DropParcel():
                return [self._mailbox.receive(sender, message, frames)]
            case SetCompression():
                policy = policy_from_json(message.params)  # An invalid setting is refused here.
                future = self._compile(lambda: warm_up(policy))
            case TakeSnapshot():
                future = self._take_checkpoint(message, frames)
            case WriteFinal():
                folder = self._checkpoint_dir() / final.FOLDER
                job = self.member.job
                rank = self.member.rank or 0
                future = self._write(self._final.receive(message, b"".join(frames), folder, job, rank))
            case WriteSnapshot():
                future = self._checkpoints.write(message.round)
            case _:
                return self.shard.receive(sender, message, frames, now)

        # Only the cases that have started background work get here. The work may be done already.
        self._in_flight.append((sender, message, future))
        return forwarded + self._answer_done(now)

    def unreachable(self, to: str, now: float) -> list[Action]:
        """Ignore a broken connection to a worker. The worker will ask again, or the scheduler will report it lost."""
        return []

    def tick(self, now: float) -> list[Action]:
        """Answer requests whose background work is done, and run the timers of the member and the shard.

        Membership events are handled too, so the server leaves the job here if all workers are gone. Return all
        resulting actions.
        """
        answers = self._answer_done(now)
        return [*self.member.tick(now), *self._handle_member_events(now), *answers, *self.shard.tick(now)]

    def _checkpoint_dir(self) -> Path:
        """Return the job's checkpoint directory. Raise `ConfigError` if this server was not given one."""
        if not self._config.checkpoint_dir:
            raise ConfigError(f"{self.member.name} has no checkpoint directory: set KVSTORE_CHECKPOINT_DIR for it too")
        return Path(self._config.checkpoint_dir)

    def _take_checkpoint(self, message: TakeSnapshot, frames: Sequence[Frame]) -> Future[None]:
        """Capture this server's part of a periodic checkpoint, and return the future that answers the request.

        Raises `ConfigError` if this server has no checkpoint directory.

        The part records which workers are out of the rounds.
        """
        config = self._config
        job = job_hash(self.member.job)

        # Each server writes one part of the checkpoint. `with_model` adds one more part.
        checkpoint = PeriodicCheckpoint(
            self._checkpoint_dir(), message.round, job, config.num_servers + message.with_model
        )
        slots = [self.member.roster.worker(rank) for rank in range(config.num_workers)]
        has_first_workers = all(slot.in_rounds and slot.incarnation == 0 for slot in slots)
        write = partial(
            write_part,
            checkpoint,
            self.member.rank or 0,
            earlier_jobs=jobs_resumed(config.resume),
            absent=[rank for rank, slot in enumerate(slots) if not slot.in_rounds],
            upload_rate=self._upload_rate,
            num_workers=config.num_workers if has_first_workers else 0,
        )
        return self._checkpoints.take(message, from_frames(frames, dict[Key, Count]), self.shard, write)

    def _answer_done(self, now: float) -> list[Action]:
        """Return the replies to the in-flight requests whose background work has finished or failed.

        A `SetCompression` whose kernels have been compiled is passed on to the shard, which applies and answers it.
        """
        actions: list[Action] = []

        # A request is (sender, message, future).
        done = [request for request in self._in_flight if request[2].done()]
        self._in_flight = [request for request in self._in_flight if request not in done]

        for sender, message, future in done:
            error = future.exception()
            if isinstance(message, SetCompression) and error is not None:
                text = f"{self.member.name} cannot use the codecs of {message.params}: {type(error).__name__}: {error}"
                error = ServerError(text)

            # A worker that has just become the leader cannot know that earlier checkpoints have succeeded.
            if isinstance(message, TakeSnapshot) and not message.in_reserve:
                self._has_checkpoints |= error is None
                if isinstance(error, KVStoreError):
                    error = error.fresh(has_checkpoints=int(self._has_checkpoints))

            if error is not None:
                actions.append(Send(sender, messages.Failed(failure=Failure.of(error), sequence=message.sequence)))
            elif isinstance(message, SetCompression):
                actions += self.shard.receive(sender, message, (), now)
            else:
                actions.append(Send(sender, messages.Ack(sequences=[message.sequence])))
        return actions

    def _handle_member_events(self, now: float) -> list[Action]:
        """Pass membership changes on to the shard, and leave the job once all workers are gone for good.

        When the job starts, this sets the quorum's `min_workers` and replays the messages that arrived early. When a
        worker's slot becomes vacant, any checkpoint part in reserve is marked for writing. An error that ends the
        membership is logged.
        """
        actions: list[Action] = []
        for event in self.member.take_events():
            match event:
                case messages.Start() as start:
                    self.shard.quorum.min_workers = start.min_workers
                    actions += self._replay_early_messages(now)
                case Gone() as gone:
                    # A worker that leaves an elastic job is gone before it could ask for this checkpoint.
                    if gone.vacant:
                        self._checkpoints.write_reserve()
                    actions += self.shard.peer_gone(gone)
                case KVStoreError() as error:
                    log.error("%s ends: %s", self.member.name, error)

        if self.member.roster.job_is_over and self.member.state is MemberState.ACTIVE:
            actions += self.member.leave(now)
        return actions

    def _replay_early_messages(self, now: float) -> list[Action]:
        """Serve the workers' messages that arrived before this server had joined. Errors become failure replies."""
        actions: list[Action] = []
        early = self._early
        self._early = []

        for sender, message, frames in early:
            try:
                actions += self.receive(sender, message, frames, now)
            except KVStoreError as error:
                actions.append(failure_of(sender, error, getattr(message, "sequence", None)))
        return actions

    def _report(self) -> Report | None:
        """Return the staleness histogram as a report for the scheduler, or None if the histogram is empty."""
        histogram = self.shard.staleness.histogram()
        return Report(staleness=histogram) if histogram else None

    def _status(self, message: messages.AskStatus) -> messages.Status:
        """Build the reply to `AskStatus`: this server's settings and traffic totals, and per-key figures on request."""
        key_stats = [stored.status() for stored in self.shard.stored.values()]
        summed_fields = ("elements", "raw_bytes", "received_bytes", "pulled_bytes")
        sums = {name: sum(key[name] for key in key_stats) for name in summed_fields}
        totals: dict[str, int | float] = {
            "keys": len(key_stats),
            **sums,
            # The keys' shares of elements sent as nonzero are weighted by their uncompressed bytes.
            "sent_share": sum(key["sent_share"] * key["raw_bytes"] for key in key_stats) / max(sums["raw_bytes"], 1),
            "rounds": max((key["rounds"] for key in key_stats), default=0),
            "arriving_chunks": self.shard.arriving_chunks,
            "dropped_pushes": self.shard.staleness.dropped,
            "scaled_pushes": self.shard.staleness.scaled,
        }

        per_key = (
            {name: [key[name] for key in key_stats] for name in key_stats[0]} if key_stats and message.keys else {}
        )
        return messages.Status(
            sequence=message.sequence,
            role=Role.SERVER,
            rank=self.member.rank or 0,
            job=self.member.job,
            num_workers=self._config.num_workers,
            num_servers=self._config.num_servers,
            keys=list(self.shard.stored) if message.keys else [],
            per_key=per_key,
            totals=totals,
            optimizer=self.shard.optimizer,
            compression=self.shard.compression,
            staleness=self.shard.staleness.histogram(),
            user_state=self._checkpoints.user_state,
        )


def run_server(
    config: Config, *, imports: Sequence[str] = (), ready: Callable[[str], None] = lambda endpoint: None
) -> int:
    """Run a server until all workers are gone, and return its exit code.

    Call this on the main thread, because signals stop the server, after a grace period (see `server/grace.py`).

    Args:
        config: The job's settings.
        imports: Modules to import first. See `import_modules`.
        ready: Called with the server's first endpoint once it is listening.

    Returns:
        0 if the job is over, 1 if this server could not join or lost the job, and 128 + n after signal n.

    Raises:
        ConfigError: A module cannot be imported, or the address cannot be used.
    """
    tune_malloc()
    avoid_preempting()

    # With the default threshold, the collector would search a round's thousands of objects for cycles several times.
    gc.set_threshold(20_000)
    import_modules(imports)

    trace = Trace(config.trace) if config.trace else None
    network = ZmqTransport(config)
    transport = SharedTransport(PackedTransport(network), config)
    compiler = ThreadPoolExecutor(1, "kernels")
    writer = ThreadPoolExecutor(1, "snapshots")
    grace = GracePeriod(config.signal_grace, "a server")

    with caught_signals(transport.wake) as signals:
        try:
            # Listen, and work out the address to announce. A server on a public address also offers a gateway, which
            # accepts connections that are striped over several TCP streams.
            bound = [transport.bind(address) for address in bind_endpoints(config)]
            is_public = bound[0].startswith("tcp://") and not is_loopback(split_tcp(bound[0])[0])
            endpoint = advertise(config, bound, network.offer_gateway(bound[0]) if is_public else 0)
            ready(bound[0])

            member = Member(
                config,
                Role.SERVER,
                endpoint=endpoint,
                wanted_rank=config.server_id,
                pid=os.getpid(),
                host=socket.gethostname(),
                scheduler=scheduler_endpoint(config),
            )
            server = ServerStateMachine(
                config=config,
                member=member,
                new_array=transport.empty,
                compile_kernels=compiler.submit,
                write=writer.submit,
                timer=trace.step if trace else None,
                run=in_parallel,
                memory=SpareMemory(),
            )

            # Serve until the job ends or a signal arrives.
            loop = Loop.for_job(config, server, transport)
            loop.perform(server.member.join(time.monotonic()))
            loop.after_refusals = release_memory
            loop.run(lambda: bool(signals))

            # Keep serving during the grace period. Checkpoints are written without pauses from here on, because the
            # machine may be gone in seconds.
            in_a_hurry.set()
            loop.run(lambda: grace.is_over(signals, server.is_needed, time.monotonic()))

            if trace is not None:
                trace.write(member.job, Role.SERVER, member.rank or 0)

            # A signal decides the exit code only if the server had not left the job in the regular way.
            if signals and member.state is not MemberState.LEFT:
                return SIGNAL_EXIT_BASE + cause(signals)
            if server.member.error is not None:
                if member.rank is None and (refused := why_refused(member.scheduler, config)):
                    log.error("%s: %s", *refused)
                return 1
            return 0
        finally:
            compiler.shutdown(wait=False, cancel_futures=True)

            # After a signal, the scheduler has usually exited too, so there is no point in flushing.
            transport.close(flush=0.0 if signals else FLUSH_SECONDS)

            # Wait for the writer while signals are still caught, so that none cuts a checkpoint short.
            writer.shutdown()
