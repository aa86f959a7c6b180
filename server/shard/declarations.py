"""Handles `Declare` messages, which check that all workers agree on the keys.

Rank 0 *defines* each key that it has assigned. The other ranks *declare* their view of the key, which must match. A
declaration is also how a replacement or a late worker enters the rounds of a key, or withdraws from them.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from functools import partial

from kvstore.config import Config
from kvstore.errors import (
    ArrayError,
    KVStoreError,
    MismatchError,
    OperationTimeoutError,
    PeerLeftError,
    PeerLostError,
    ProtocolError,
)
from kvstore.network import messages
from kvstore.network.messages import DeclaredEntry, KeyEntry
from kvstore.runtime.roster import RosterCopy
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.addresses import WorkerAddresses
from kvstore.server.shard.assignments import Supplies
from kvstore.server.shard.keys import ServerKeys
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.schedule import AnnouncedPositions
from kvstore.server.shard.stored import new_key
from kvstore.server.shard.waiting import OnTimeout, Outbox, PendingRequests
from kvstore.shared_types import Key, Role
from kvstore.wording import remedy


class Declarations:
    """A server's handler of `Declare` messages, which records rank 0's keys and checks other ranks against them.

    Attributes:
        definitions: Rank 0's definition of every key of the job, including keys that are stored on other servers.
    """

    def __init__(
        self,
        config: Config,
        keys: ServerKeys,
        quorum: Quorum,
        addresses: WorkerAddresses,
        schedule: AnnouncedPositions,
        supplies: Supplies,
        waiting: PendingRequests,
        out: Outbox,
    ) -> None:
        self.definitions: dict[Key, KeyEntry] = {}
        self._num_servers = max(1, config.num_servers)
        self._keys = keys
        self._quorum = quorum
        self._addresses = addresses
        self._schedule = schedule
        self._supplies = supplies
        self._waiting = waiting
        self._out = out

    def declare(self, sender: str, message: messages.Declare, now: float) -> None:
        """Serve a `Declare` message now, or queue it until rank 0 has defined all its keys."""
        self._waiting.serve_for_job(sender, message, now, partial(self._try_declare, sender, message, now))

    def _try_declare(self, sender: str, message: messages.Declare, now: float) -> OnTimeout | None:
        """Record rank 0's definitions, or check a worker's declaration against them and reply with `Declared`.

        Definitions are only acknowledged. The reply to a declaration has each key's latest round, the job's position in
        its schedule, and the time until the next round is expected. The worker also enters or withdraws from the keys'
        rounds, if the message says so. A replacement that no longer holds its rank gets no answer. A mismatch raises an
        error, and so does an undefined key if rank 0 is gone.

        Returns:
            None if the message is done. If a key is still undefined, a function that builds the timeout error.
        """
        # An incarnation above 0 is a replacement. If it has lost its rank since, nobody waits for the answer.
        if message.incarnation and not self._addresses.is_current(message.rank, sender):
            return None

        if message.defines:
            self._define(message)
            self._out.done(sender, message.sequence)
            return None

        # The last key is defined last, so searching backwards finds a missing key soonest.
        for entry in reversed(message.entries):
            if self._is_undefined(entry):
                require_rank_0(self._quorum.roster, f"initialized key {entry.key!r}")
                return partial(self._timeout_error, message)

        # Check all keys before applying the declaration to any of them.
        for entry in message.entries:
            check_declaration(entry, self.definitions[entry.key], message.rank, message.any_dtype)
        if message.enters:
            self._quorum.roster.note_replacement(message.rank, message.incarnation, has_entered=True)
        entries = [self._declare_key(message, entry) for entry in message.entries]

        # A position is a point in the job's schedule of rounds, at which a worker that is behind can enter.
        position = self._schedule.reached()
        latest_position = self._schedule.latest

        # If the rounds cannot continue without this worker, it must not wait for the next round.
        wait_seconds = 0.0
        if all(self._quorum.has_enough_workers(entry.key) for entry in message.entries):
            wait_seconds = self._schedule.next_expected_in(now)
            if (
                latest_position is not None and latest_position.final
            ):  # The other workers have agreed to finish without it.
                position = latest_position

        answer = messages.Declared(sequence=message.sequence, entries=entries, position=position, wait=wait_seconds)
        self._out.add(Send(sender, answer))
        return None

    def _declare_key(self, message: messages.Declare, entry: KeyEntry) -> DeclaredEntry:
        """Apply a worker's declaration to one key, and return the key's entry for the reply.

        If the message says so, the worker enters or withdraws from the key's rounds, which may complete some of them.
        The requests that wait for the key are retried.
        """
        definition = self.definitions[entry.key]
        updates = self._keys.updates.get(entry.key)
        if updates is None or updates.stored.latest_epoch < definition.epoch:
            # In its current shape, the key has no chunk on this server. Use a temporary object without chunks.
            updates = self._keys.new_updates(new_key(definition))

        latest_round = updates.declare(message.rank, entry.round, message.enters)
        if message.enters:
            self._quorum.enter(message.rank, entry.key, latest_round)
            updates.apply_complete_rounds()
        elif message.withdraws:
            self._quorum.withdraw(message.rank, entry.key)
            updates.apply_complete_rounds()

        for chunk_index in updates.stored.chunks:
            self._waiting.retry((entry.key, chunk_index))
        return DeclaredEntry(definition, latest_round, updates.stored.earlier)

    def _define(self, message: messages.Declare) -> None:
        """Record rank 0's definitions of keys, add the keys to the quorum, and drop their supplied chunks.

        A definition of an older epoch than the recorded one is ignored. The job is marked as changed, so that waiting
        requests are retried.

        Raises:
            ProtocolError: The sender is not rank 0, or a key is placed on a server that does not exist.
        """
        if message.rank != 0:
            raise ProtocolError(f"keys defined by rank {message.rank}: only rank 0 may define keys", rank=message.rank)

        highest_server = max((entry.first for entry in message.entries), default=0)
        if highest_server >= self._num_servers:
            raise ProtocolError(
                f"a key is placed on server {highest_server}, but the job has {self._num_servers} servers", rank=0
            )

        for entry in message.entries:
            if self.definitions.get(entry.key, entry).epoch <= entry.epoch:  # Otherwise it is a late duplicate.
                self.definitions[entry.key] = entry
                self._supplies.forget(entry.key)
                self._quorum.add_key(entry.key)
        self._waiting.job_changed = True

    def forget_undefined_epochs(self) -> None:
        """Roll the epochs of all keys and chunks back to the last epoch that rank 0 has defined.

        An epoch counts a key's assignments. This is for a rank 0 that died during a broadcast. The broadcast of its
        replacement would otherwise be taken for a duplicate. Values are not rolled back.
        """
        for key in self._keys.stored.keys() & self.definitions.keys():
            stored = self._keys.stored[key]
            stored.latest_epoch = min(stored.latest_epoch, self.definitions[key].epoch)
            for chunk in stored.chunks.values():
                chunk.epoch = min(chunk.epoch, stored.latest_epoch)

    @property
    def arriving_chunks(self) -> int:
        """The number of chunks received so far for the assignments that rank 0 has not finished sending.

        These are the stored chunks whose epoch is above the last one that rank 0 has defined for their key.
        """
        # An assignment raises a chunk's epoch, and rank 0 defines that epoch only after it has sent all chunks.
        epochs = {key: definition.epoch for key, definition in self.definitions.items()}
        return sum(chunk.epoch > epochs.get(chunk.key, 0) for chunk in self._keys.chunks())

    def _is_undefined(self, entry: KeyEntry) -> bool:
        """Return whether rank 0 has yet to define the key of `entry`, in that epoch or a later one."""
        return entry.key not in self.definitions or self.definitions[entry.key].epoch < entry.epoch

    def _timeout_error(self, message: messages.Declare) -> KVStoreError:
        """Return an `OperationTimeoutError` that counts the undefined keys of `message`, and names the first."""
        keys = [entry.key for entry in message.entries if self._is_undefined(entry)]
        text = f"worker 0 has not completed init or broadcast for {len(keys)} keys, first {keys[0]!r}"
        return OperationTimeoutError(text, key=keys[0])


def require_rank_0(roster: RosterCopy, deed: str) -> None:
    """Raise `PeerLostError` or `PeerLeftError` if rank 0 is gone, so that no request waits for it in vain.

    `deed` completes the message "worker 0 left before it ...".
    """
    gone = roster.worker(0).gone
    if gone is None:
        return

    if gone.lost:
        text = f"worker 0 {'failed' if gone.has_failed else 'was lost'} before it {deed}"
        raise PeerLostError(text, role=Role.WORKER.value, rank=0, age=gone.age)
    raise PeerLeftError(f"worker 0 left before it {deed}", role=Role.WORKER.value, rank=0)


def check_declaration(entry: KeyEntry, definition: KeyEntry, rank: int, any_dtype: bool = False) -> None:
    """Raise ArrayError or MismatchError if a worker's view of a key differs from rank 0's.

    ArrayError is for the shape, and for the dtype unless `any_dtype` is set. MismatchError is for the storage type,
    `trainable`, `sync`, `average`, `staleness` and `on_stale`.
    """
    if definition.shape != entry.shape or not (any_dtype or definition.dtype == entry.dtype):
        advice = remedy(script="", command=": configure the same model and adapters on all machines")
        raise ArrayError(
            f"key {entry.key!r}: worker {rank} passed shape {entry.shape} and dtype {entry.dtype}, but worker 0 passed "
            f"{definition.shape} and {definition.dtype}{advice}",
            key=entry.key,
            rank=rank,
        )

    if entry.row_sparse != definition.row_sparse:
        kind, rank0_kind = ("row-sparse", "dense") if entry.row_sparse else ("dense", "row-sparse")
        text = f"rank {rank} gave a {kind} value, rank 0 a {rank0_kind} one: give the same storage type on all ranks"
        raise MismatchError(f"key {entry.key!r}: {text}", key=entry.key, rank=rank)
    if entry.trainable != definition.trainable:
        text = f"rank {rank} has trainable={entry.trainable}, but rank 0 has trainable={definition.trainable}"
        raise MismatchError(f"key {entry.key!r}: {text}: pass the same on all ranks", key=entry.key, rank=rank)

    # These settings belong to the whole store, and are sent with each key.
    for name in ("sync", "average", "staleness", "on_stale"):
        declared = getattr(entry, name)
        defined = getattr(definition, name)
        if declared != defined:
            text = f"rank {rank} created its store with {name}={declared}, rank 0 with {name}={defined}"
            raise MismatchError(f"key {entry.key!r}: {text}", key=entry.key, rank=rank)
