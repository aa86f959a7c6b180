"""One server process: its part in the job's membership together with its shard, run over a transport."""

from __future__ import annotations

import gc
import logging
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TypeAlias

import numpy as np

from kvstore.checkpoint import final
from kvstore.checkpoint.format import in_a_hurry
from kvstore.checkpoint.late_uploads import upload_rate
from kvstore.checkpoint.periodic import PeriodicCheckpoint, jobs_resumed, resumed, short_name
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
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.loop import Loop, failure_of
from kvstore.runtime.member import Member, MemberState, MemberStateMachine
from kvstore.runtime.spare_memory import SpareMemory
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.runtime.thread import avoid_preempting
from kvstore.runtime.trace import Timer, Trace
from kvstore.server.grace import GracePeriod, cause
from kvstore.server.imports import import_modules
from kvstore.server.process import FLUSH, STOPPED, caught_signals, release_memory, tune_malloc
from kvstore.server.shard.aggregate import NewArray
from kvstore.server.shard.checkpoint.final import FinalWriter
from kvstore.server.shard.checkpoint.periodic import PartWriter, at_once
from kvstore.server.shard.mailbox import Mailbox
from kvstore.server.shard.shard import Shard
from kvstore.shared_types import Failure, Frame, Role

log = logging.getLogger("kvstore.server")
Submit: TypeAlias = Callable[[Callable[[], None]], "Future[None]"]


class ServerStateMachine(MemberStateMachine):
    """Hands messages of the scheduler to the member, and those of workers to the shard. It ends after all workers.

    `compile_kernels` and `write` run calls in a thread each. To compile the kernels of a compression setting takes
    seconds at the first start: the setting is acknowledged once they are there, and everybody else is answered
    meanwhile.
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
        self.member = member
        self.shard = Shard(config, member.roster, new_array, timer, run, memory)
        self._config = config
        self._mailbox = Mailbox()
        self._early: list[tuple[str, Message, Sequence[Frame]]] = []
        """Messages of workers that learned of the start before this server, which needs the job's id to answer them."""
        self._announcements: deque[messages.AnnounceSnapshot] = deque(maxlen=4)
        """The last few, for workers that start slowly: their addresses are unknown until they declare a key."""
        self._compile = compile_kernels
        self._checkpoints = PartWriter(write, jobs_resumed(config.resume), upload_rate(config))
        self._final = FinalWriter(self.shard, config.num_servers)
        self._write = write
        self._in_flight: list[tuple[str, SetCompression | TakeSnapshot | WriteSnapshot | WriteFinal, Future[None]]] = []
        """Requests that are answered when what another thread does for them is done."""
        if config.resume:
            _, self._checkpoints.user_state = resumed(config.resume)
        member.report = self._report

    @property
    def finished(self) -> bool:
        return self.member.state in (MemberState.LEFT, MemberState.FAILED)

    @property
    def is_needed(self) -> bool:
        """Whether a worker is in the job, or this server is about to leave a job that is over."""
        roster = self.member.roster
        has_workers = len(roster.gone(Role.WORKER)) < self._config.num_workers
        if self.member.state is MemberState.JOINING:  # also after the scheduler has exited, which nobody replaces now
            return False
        return has_workers or roster.job_is_over

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        if type(message) in (messages.Push, messages.Pull) and sender != SCHEDULER and self.member.joined:
            return self.shard.receive(sender, message, frames, now)  # nearly all messages
        if isinstance(message, messages.AskStatus):
            return [Send(sender, self._status(message))]
        if sender == SCHEDULER and isinstance(message, messages.Progress):
            return self.shard.progressed(message, now)
        if sender == SCHEDULER:
            return [*self.member.receive(message, now), *self._follow(now)]
        if not self.member.joined:
            self._early.append((sender, message, frames))
            return []
        passed_on: list[Action] = []
        if isinstance(message, messages.AnnounceSnapshot | WriteSnapshot | messages.Overwritten):
            passed_on = [Send(worker, message) for worker in self.shard.addresses.all() if worker != sender]
        match message:
            case messages.AnnounceSnapshot():
                self._announcements.append(message)
                return [*passed_on, Send(sender, messages.Ack(sequences=[message.sequence]))]
            case messages.Overwritten():
                return [*passed_on, Send(sender, messages.Ack(sequences=[message.sequence]))]
            case messages.Declare(incarnation=0) if sender not in self.shard.addresses.all():
                # A joiner gets none, since it has no part in the rounds before it.
                missed = [Send(sender, announcement) for announcement in self._announcements]
                return [*missed, *self.shard.receive(sender, message, frames, now)]
            case messages.PutPiece() | messages.GetPiece() | messages.DropParcel():
                return [self._mailbox.receive(sender, message, frames)]
            case SetCompression():
                policy = policy_from_json(message.params)  # a wrong one is refused here
                work = self._compile(lambda: warm_up(policy))
            case TakeSnapshot():
                work = self._take_checkpoint(message)
            case WriteFinal():
                folder = self._checkpoint_dir() / final.FOLDER
                job = self.member.job
                rank = self.member.rank or 0
                work = self._write(self._final.receive(message, b"".join(frames), folder, job, rank))
            case WriteSnapshot():
                work = self._checkpoints.write(message.round)
            case _:
                return self.shard.receive(sender, message, frames, now)
        self._in_flight.append((sender, message, work))
        return passed_on + self._answer_done(now)

    def unreachable(self, to: str, now: float) -> list[Action]:
        """A worker's connection is down: it will ask again, or the scheduler will report that it is lost."""
        return []

    def tick(self, now: float) -> list[Action]:
        answers = self._answer_done(now)
        return [*self.member.tick(now), *self._follow(now), *answers, *self.shard.tick(now)]

    def _checkpoint_dir(self) -> Path:
        if not self._config.snapshot_dir:
            raise ConfigError(f"{self.member.name} has no checkpoint directory: set KVSTORE_CHECKPOINT_DIR for it too")
        return Path(self._config.snapshot_dir)

    def _take_checkpoint(self, message: TakeSnapshot) -> Future[None]:
        config = self._config
        job = short_name(self.member.job)
        checkpoint = PeriodicCheckpoint(
            self._checkpoint_dir(), message.round, job, config.num_servers + message.with_model
        )
        absent = [rank for rank in range(config.num_workers) if not self.member.roster.worker(rank).in_rounds]
        return self._checkpoints.take(message, self.shard, checkpoint, self.member.rank or 0, absent)

    def _answer_done(self, now: float) -> list[Action]:
        actions: list[Action] = []
        done = [request for request in self._in_flight if request[2].done()]
        self._in_flight = [request for request in self._in_flight if request not in done]
        for sender, message, work in done:
            error = work.exception()
            if isinstance(message, SetCompression) and error is not None:
                text = f"{self.member.name} cannot use the codecs of {message.params}: {type(error).__name__}: {error}"
                error = ServerError(text)
            if error is not None:
                actions.append(Send(sender, messages.Failed(failure=Failure.of(error), sequence=message.sequence)))
            elif isinstance(message, SetCompression):
                actions += self.shard.receive(sender, message, (), now)
            else:
                actions.append(Send(sender, messages.Ack(sequences=[message.sequence])))
        return actions

    def _follow(self, now: float) -> list[Action]:
        """Pass changes of membership on to the shard, and leave the job once all workers are gone for good."""
        actions: list[Action] = []
        for event in self.member.take_events():
            match event:
                case messages.Start() as start:
                    self.shard.quorum.min_workers = start.min_workers
                    actions += self._catch_up(now)
                case Gone() as gone:
                    if gone.vacant:  # a worker that leaves an elastic job is out before it could ask
                        self._checkpoints.write_reserve()
                    actions += self.shard.peer_gone(gone)
                case KVStoreError() as error:
                    log.error("%s ends: %s", self.member.name, error)
        if self.member.roster.job_is_over and self.member.state is MemberState.ACTIVE:
            actions += self.member.leave(now)
        return actions

    def _catch_up(self, now: float) -> list[Action]:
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
        ages = self.shard.staleness.histogram()
        return Report(staleness=ages) if ages else None

    def _status(self, message: messages.AskStatus) -> messages.Status:
        keys = [stored.status() for stored in self.shard.stored.values()]
        summed = ("elements", "raw_bytes", "received_bytes", "pulled_bytes")
        sums = {name: sum(key[name] for key in keys) for name in summed}
        totals: dict[str, int | float] = {
            "keys": len(keys),
            **sums,
            "sent_share": sum(key["sent_share"] * key["raw_bytes"] for key in keys) / max(sums["raw_bytes"], 1),
            "rounds": max((key["rounds"] for key in keys), default=0),
            "arriving_chunks": self.shard.arriving_chunks,
            "dropped_pushes": self.shard.staleness.dropped,
            "scaled_pushes": self.shard.staleness.scaled,
        }
        per_key = {name: [key[name] for key in keys] for name in keys[0]} if keys and message.keys else {}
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
    """Serve until all workers are gone; blocks. Belongs to the main thread, whose signals end it: see `grace`.

    `imports`: see `import_modules`. `ready` is called with the first endpoint once it listens. Returns 0 when the job
    is over, 1 when this server could not join or lost the job, 128 + n for signal n. Raises ConfigError if a module
    does not import, or the address cannot be used.
    """
    tune_malloc()
    avoid_preempting()
    gc.set_threshold(20_000)  # by default it would search the thousands of objects of a round for cycles, several times
    import_modules(imports)
    trace = Trace(config.trace) if config.trace else None
    network = ZmqTransport(config)
    transport = SharedTransport(PackedTransport(network), config)
    compiler = ThreadPoolExecutor(1, "kernels")
    writer = ThreadPoolExecutor(1, "snapshots")
    grace = GracePeriod(config.signal_grace, "a server")
    with caught_signals(transport.wake) as caught:
        try:
            bound = [transport.bind(wanted) for wanted in bind_endpoints(config)]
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
                config,
                member,
                transport.empty,
                compiler.submit,
                writer.submit,
                trace.step if trace else None,
                in_parallel,
                SpareMemory(),
            )
            loop = Loop.for_job(config, server, transport)
            loop.perform(server.member.join(time.monotonic()))
            loop.after_refusals = release_memory
            loop.run(lambda: bool(caught))
            in_a_hurry.set()  # from now on checkpoints are written without pauses: the machine may be gone in seconds
            loop.run(lambda: grace.is_over(caught, server.is_needed, time.monotonic()))
            if trace is not None:
                trace.write(member.job, Role.SERVER, member.rank or 0)
            if caught and member.state is not MemberState.LEFT:
                return STOPPED + cause(caught)
            if server.member.error is not None:
                if member.rank is None and (refused := why_refused(member.scheduler, config)):
                    log.error("%s: %s", *refused)
                return 1
            return 0
        finally:
            compiler.shutdown(wait=False, cancel_futures=True)
            transport.close(flush=0.0 if caught else FLUSH)  # after a signal, the scheduler has mostly ended too
            writer.shutdown()  # while signals are still caught, so that none cuts a checkpoint short
