"""The state machine for one server's keys, which dispatches each request to the module that serves it.

    `assignments.py`     values from `init` and `broadcast`
    `declarations.py`    each rank's view of a key, and entering its rounds
    `push_pull.py`       pushes and pulls; `quorum.py` decides when a round is complete, and `updates.py` applies it
    `buckets.py`         buckets of small keys, which are summed together
    this file            optimizers, compression, checkpoint state, and changes of the roster

A chunk belongs to one shard, and a shard to one thread, so there are no locks. A request that cannot be answered
immediately is kept in `PendingRequests` until the chunk or the job changes, or its deadline passes.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial

import numpy as np

from kvstore.compression.kernels.threads import RunTasks, in_order
from kvstore.compression.policy import policy_from_json
from kvstore.config import Config
from kvstore.errors import KeyNotInitializedError, OperationTimeoutError, ProtocolError
from kvstore.network import messages
from kvstore.network.messages import Gone, Message
from kvstore.network.messages.broadcast import Supply
from kvstore.network.messages.participation import AnnouncePosition
from kvstore.network.messages.rows import ReadRows, WriteRows
from kvstore.runtime.roster import RosterCopy
from kvstore.runtime.spare_memory import SpareMemory
from kvstore.runtime.state_machine import Action, Send
from kvstore.runtime.trace import Timer
from kvstore.server.shard.addresses import WorkerAddresses
from kvstore.server.shard.aggregate import NewArray
from kvstore.server.shard.assignments import Assignments, Supplies
from kvstore.server.shard.declarations import Declarations, require_rank_0
from kvstore.server.shard.installed_optimizer import ActiveOptimizers, OptimizerInstaller
from kvstore.server.shard.keys import ServerKeys
from kvstore.server.shard.push_pull import PushPullHandler
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.rows.requests import read_rows, write_rows
from kvstore.server.shard.schedule import AnnouncedPositions
from kvstore.server.shard.waiting import OnTimeout, Outbox, PendingRequests
from kvstore.shared_types import Frame, Key, Role

log = logging.getLogger("kvstore.server")


class Shard:
    """The keys of one server, as a state machine without I/O. `receive` and `tick` return the messages to send.

    A `KVStoreError` that `receive` raises is the reply to the message's sender.

    Attributes:
        stored: The keys on this server, by name.
        compression: The current compression setting as JSON, or None.
    """

    def __init__(
        self,
        config: Config,
        roster: RosterCopy,
        new_array: NewArray = np.empty,
        timer: Timer | None = None,
        run: RunTasks = in_order,
        memory: SpareMemory | None = None,
    ) -> None:
        """Create a shard without keys.

        Args:
            config: The job's settings.
            roster: This server's copy of the roster.
            new_array: Allocates the arrays for sums, possibly in shared memory.
            timer: Records the duration of steps for a trace.
            run: Runs the tasks for the chunks of one message, possibly in parallel.
            memory: The memory budget for lossless pulls.
        """
        self.quorum = Quorum(config.num_workers, roster)
        self.addresses = WorkerAddresses(config.num_workers, roster)
        self.compression: str | None = None

        self._optimizers = ActiveOptimizers()
        self._installers: dict[Key | None, OptimizerInstaller] = {}
        """The installer of the store's optimizer under None, and those of row-sparse keys' own optimizers by key."""
        self._keys = ServerKeys(self.quorum, self._optimizers, new_array, timer, memory)
        self.stored = self._keys.stored
        self.staleness = self._keys.staleness

        self._out = Outbox(config.message_bytes)
        self._waiting = PendingRequests(self._out)
        self._schedule = AnnouncedPositions(self.stored)
        self._supplies = Supplies()

        self._assignments = Assignments(
            config=config,
            keys=self._keys,
            optimizers=self._optimizers,
            supplies=self._supplies,
            waiting=self._waiting,
            out=self._out,
        )
        self._declarations = Declarations(
            config=config,
            keys=self._keys,
            quorum=self.quorum,
            addresses=self.addresses,
            schedule=self._schedule,
            supplies=self._supplies,
            waiting=self._waiting,
            out=self._out,
        )
        self._push_pull = PushPullHandler(
            config=config,
            keys=self._keys,
            quorum=self.quorum,
            addresses=self.addresses,
            waiting=self._waiting,
            out=self._out,
            run=run,
        )

    @property
    def optimizer(self) -> str | None:
        """The specification of the store's optimizer as JSON, or None if none is installed."""
        return self._installer(None).current

    @property
    def has_own_optimizers(self) -> bool:
        """Whether any row-sparse key has an optimizer of its own."""
        return bool(self._optimizers.own)

    def own_optimizer(self, key: Key) -> str | None:
        """Return the JSON specification of a row-sparse key's own optimizer, or None if it has none on this server."""
        if key in self._installers and key in self.stored and self.stored[key].row_sparse:
            return self._installers[key].current
        return None

    @property
    def arriving_chunks(self) -> int:
        """The number of chunks received so far for the assignments that rank 0 has not finished sending."""
        return self._declarations.arriving_chunks

    def announce_checkpoint(self, moment: int) -> None:
        """Have all later `Values` name this announced checkpoint, until four more are announced."""
        if moment not in self._out.checkpoints:
            self._out.checkpoints = (*self._out.checkpoints[-3:], moment)

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        """Dispatch one worker's message to its handler, retry the waiting requests, and return the messages to send.

        Raises a `KVStoreError` if the message is refused, for example because its type is unknown or its sender was
        declared lost.
        """
        # Other messages may look at open rounds, so held buckets are split first. These three come in every step, and
        # leave the buckets alone.
        if not isinstance(message, (messages.Push, messages.Pull, messages.SetLearningRate)):
            self._push_pull.split_buckets()

        if isinstance(message, messages.Declare) and self.addresses.note(sender, message):
            self._admit_replacement(message.rank)
        if self.quorum.min_workers:  # In other jobs, the loss of a worker ends the rounds.
            self.addresses.check(sender, message)

        match message:
            # A push may carry a pull, whose frames follow those of the push.
            case messages.Push(entries=entries, pull=pull):
                self._push_pull.push(sender, message, frames if pull is None else frames[: len(entries)], now)
                if pull is not None:
                    self._push_pull.pull(sender, pull, frames[len(entries) :], now)
            case messages.Pull():
                self._push_pull.pull(sender, message, frames, now)
            case messages.Assign():
                self._assignments.assign(sender, message, frames, now)
            case Supply():
                self._assignments.supply(sender, message, frames)
            case messages.Declare():
                self._declarations.declare(sender, message, now)
            case AnnouncePosition():
                self._schedule.announce(message.position, now)
                self.quorum.deadline = message.deadline
                self._out.done(sender, message.sequence)
            case messages.SetOptimizer():
                self._waiting.serve_for_job(sender, message, now, partial(self._set_optimizer, sender, message))
            case messages.SetLearningRate():
                self._installer(message.key).set_learning_rate(message.learning_rate, message.multipliers)
                self._out.done(sender, message.sequence)
            case messages.SetCompression():
                self._set_compression(message)
                self._out.done(sender, message.sequence)
            case messages.ReadState():
                self._waiting.serve_for_job(sender, message, now, partial(self._read_state, sender, message))
            case messages.WriteState():
                updater, chunk = self._keys.find(message.key, message.chunk)
                chunk.write_state(message, frames, updater.stored, self._optimizers.of(updater.stored))
                self._out.done(sender, message.sequence)
            case ReadRows():
                _, chunk = self._keys.find(message.key, message.chunk)
                self._out.add(read_rows(sender, message, chunk))
            case WriteRows():
                _, chunk = self._keys.find(message.key, message.chunk)
                write_rows(message, frames, chunk)
                self._out.done(sender, message.sequence)
            case _:
                raise ProtocolError(f"a server received an unexpected {type(message).__name__}")

        # The message may have changed something that other requests wait for.
        self._waiting.retry_for_job()
        return self._out.take()

    def progressed(self, notice: messages.Progress, now: float) -> list[Action]:
        """Extend the deadlines of waiting requests, and forward the progress `notice` to their senders.

        The scheduler sends this notice when a transfer in the job has made progress.
        """
        return [Send(sender, notice) for sender in self._waiting.extend(now)]

    def tick(self, now: float) -> list[Action]:
        """Run the shard's timers, and return the messages to send.

        This splits expired buckets, drops the workers that have missed the round deadline, and fails the requests that
        have timed out.
        """
        self._push_pull.tick(now)

        position = self._schedule.latest
        if position is not None:
            late_ranks = self.quorum.drop_late(self._schedule.pending_rounds(position), position.keys, now)
            text = "worker %d missed the round deadline of %g s at step %d: rounds continue without it until it is back"
            for rank in late_ranks:
                log.warning(text, rank, self.quorum.deadline, position.step)
            if late_ranks:
                self._continue_rounds()

        self._waiting.expire(now)
        return self._out.take()

    # --- changes of the roster ----------------------------------------------------------------------------------------

    def peer_gone(self, gone: Gone) -> list[Action]:
        """Handle a departure that the roster has just recorded, and return the messages to send.

        Held buckets are split first, whatever the role of the process.

        A worker's rank is vacated, which may complete rounds, or fail the requests that waited for that worker.
        """
        self._push_pull.split_buckets()
        if gone.role == Role.WORKER:
            self._vacate(gone.rank)
        return self._out.take()

    def _admit_replacement(self, rank: int) -> None:
        """Clear the state of the previous process with `rank`, including an unfinished broadcast if it is rank 0.

        The rank is vacated as after a loss, which may complete rounds. For rank 0, the keys' epochs are rolled back,
        but not their values. The replacement does not enter any round here.
        """
        self._vacate(rank)  # This server may not have heard of the predecessor's loss.
        if rank == 0:
            self._declarations.forget_undefined_epochs()

    def _vacate(self, rank: int) -> None:
        """Remove the process with `rank` from the quorum, drop its pull state in all chunks, and continue the rounds.

        Rounds stop waiting for it only in a job with `min_workers`. Its pushes stay in the open rounds. All waiting
        requests are retried.
        """
        self.quorum.vacate(rank)
        for chunk in self._keys.chunks():
            chunk.forget_worker(rank)
        self._continue_rounds()

    def _continue_rounds(self) -> None:
        """Apply the rounds that no longer await any worker, and retry all waiting requests."""
        for updater in self._keys.updates.values():
            updater.apply_complete_rounds()
        self._waiting.retry_all()

    # --- settings and state -------------------------------------------------------------------------------------------

    def _installer(self, key: Key | None) -> OptimizerInstaller:
        """Return the installer of a key's own optimizer, or with None of the store's. It is created on first use.

        Raises `KeyNotInitializedError` if rank 0 has not defined the key.
        """
        if key not in self._installers:
            if key is not None and key not in self._declarations.definitions:
                raise KeyNotInitializedError(f"key {key!r} is not initialized: call init first", key=key)
            self._installers[key] = OptimizerInstaller(self._optimizers, key)
        return self._installers[key]

    def _set_optimizer(self, sender: str, message: messages.SetOptimizer) -> OnTimeout | None:
        """Try to serve `SetOptimizer`: install rank 0's optimizer or check another rank's, and acknowledge it.

        Rank 0's call waits for the rounds that it has already pushed. Another rank's call waits for rank 0's.

        Returns:
            None if the message is done. If it must wait, a function that builds its timeout error.
        """
        installer = self._installer(message.key)

        # The rounds that rank 0 pushed before its call belong to the previous optimizer.
        if message.rank == 0 and not installer.has_turn(message.turn) and self._rank_0_has_open_rounds(message.key):
            text = "set_optimizer: earlier rounds of rank 0 did not complete"
            return lambda: OperationTimeoutError(text, rank=0)

        if not installer.offer(message.rank, message.turn, message.spec, self.stored):
            require_rank_0(self.quorum.roster, "called set_optimizer")
            return lambda: OperationTimeoutError(f"rank 0 has not made call number {message.turn} of set_optimizer")

        self._out.done(sender, message.sequence)
        self._waiting.job_changed = True
        return None

    def _rank_0_has_open_rounds(self, key: Key | None) -> bool:
        """Return whether rank 0 has pushed a round of `key`, or with None of any key, that is not applied yet.

        Raises the round's error if it can never complete.
        """
        has_open_round = False
        for chunk in self._keys.chunks():
            if key in (None, chunk.key) and any(0 in open_round.settled for open_round in chunk.open.values()):
                has_open_round = True
                error = self._keys.updates[chunk.key].permanent_error(chunk)
                if error is not None:
                    raise error.fresh()
        return has_open_round

    def _set_compression(self, message: messages.SetCompression) -> None:
        """Apply the compression policy in `message` to all keys, and record it in `compression`."""
        policy = policy_from_json(message.params)  # An invalid setting is refused here, not at the first push.
        self._keys.set_policy(policy, message.flush)
        if policy is None:
            self.compression = None
        else:
            self.compression = message.params

    def _read_state(self, sender: str, message: messages.ReadState) -> OnTimeout | None:
        """Try to serve `ReadState`: reply with a chunk's state once the chunk has reached the requested round.

        With `counts_only`, the reply has only the step count, the round count and the key's own optimizer.

        Returns:
            None if the message is done. If it must wait, a function that builds its timeout error.
        """
        updater, chunk = self._keys.find(message.key, message.chunk)

        # Complete the rounds that lack only absent workers, so that all chunks are saved at the same round.
        if self.quorum.has_absent_workers() and not message.counts_only:
            updater.apply_complete_rounds(excuse_absent=True)

        if updater.rounds_until(chunk, message.round) > 0:
            if message.counts_only and (error := updater.permanent_error(chunk)) is not None:
                raise error.fresh()
            text = updater.waiting_text(chunk, message.rank, message.round)
            return lambda: OperationTimeoutError(text, key=message.key)

        own_optimizer = self.own_optimizer(message.key)
        if message.counts_only:
            state = messages.State(
                sequence=message.sequence,
                key=message.key,
                chunk=message.chunk,
                step=chunk.step,
                names=[],
                dtypes=[],
                round=chunk.done[updater.owner(message.rank)],
                optimizer=own_optimizer,
            )
            self._out.add(Send(sender, state))
        else:
            self._out.add(chunk.read_state(sender, message, own_optimizer))
        return None
