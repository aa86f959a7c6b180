"""The steps of an exchange in which the workers of a machine sum their tensors before they are pushed.

With NCCL, the owners, pushes and results are the same as over sockets. Say that rank 0 owns key 'w':

    GPU of rank 1                   GPU of rank 0                    host of rank 0
    gradient ──────── NCCL ───────▶ add in rank order, encode ─────▶ push the payload
    result ◀───────── NCCL ──────── result ◀──────────────────────── pull, decode

Both transfers take place in `TransferAgreement`, in the thread of a caller. If a worker withdraws from the first, the
servers abort the round, since it lacks gradients. If it withdraws from the second, the others pull the result
themselves.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from kvstore.bindings.torch.communication.staging import copy_to_host, host_buffers, through_host
from kvstore.bindings.torch.hierarchy.gpus import MachineGpus, find_obstacle
from kvstore.compression.batched.transfers import copy_to_device
from kvstore.distributed.hierarchy.meetings import Notice, Offer, TransferAgreement
from kvstore.distributed.hierarchy.peers import MachinePeers, Topic
from kvstore.distributed.hierarchy.sum_within_machine import (
    POLL_SECONDS,
    MachineReducer,
    Reduction,
    Steps,
    until_done,
    with_residual,
)
from kvstore.distributed.store import DistStore
from kvstore.errors import PeerLostError, listed_ranks
from kvstore.runtime.handle import Handle, without_frames
from kvstore.runtime.interrupts import defer_interrupts
from kvstore.shared_types import Key
from kvstore.values.arrays import host_view, torch_tensor
from kvstore.values.dtypes import NDArray
from kvstore.values.machine_sum import MachineSum
from torch import Tensor

log = logging.getLogger("kvstore")

MEETING_TIMEOUT_SECONDS = 0.2
"""How many seconds a call waits for a meeting, after which the sum is left to a later call or wait.

In a *meeting*, all of the machine's workers make the same NCCL calls. A peer may be unable to join until this worker
continues its backward pass, as with SyncBatchNorm.
"""
WARN_FROM_BYTES = 2**28
"""For a model of at least this size on GPUs, summing in host memory causes a warning."""

_SUM = "sum"
_RESULT = "result"


@dataclass
class _Transfer:
    """The tensors of one stage of a call, for a meeting to send, and the outcome of that transfer."""

    tensors: Mapping[Key, Tensor]
    pulled: dict[Key, Tensor] = field(default_factory=dict)
    """The results in host memory that have not been copied into `tensors` yet."""
    done: dict[Key, Tensor | None] = field(default_factory=dict)
    """The keys that have been transferred. The value is the sum on the key's owner, and otherwise None."""


class TensorHierarchy(MachineReducer):
    """One worker's part in the all-reduces of its machine, shared by all bindings of a store."""

    def __init__(self, store: DistStore, peers: MachinePeers) -> None:
        """Set up the `MachineReducer`, and the agreement and topics for meetings. NCCL waits for `connect_gpus`."""
        super().__init__(store, peers)
        self._gpus: MachineGpus | None = None
        self._meetings = TransferAgreement(store.rank, peers.ranks)
        self._transfers: dict[Offer, _Transfer] = {}
        self._notices = Topic(peers, "notices", Notice)
        self._gathers = Topic(peers, "gathers", list)
        self._failure: BaseException | None = None
        """The error of a failed meeting. The workers may then disagree on NCCL's next call, so no more are made."""

    def connect_gpus(self, tensors: Sequence[Tensor]) -> bool:
        """Set up NCCL among the machine's workers if it can sum these parameters' gradients, and return whether so.

        All workers of the machine must call this. It returns False if the job continues after a lost worker, if
        `find_obstacle` finds an obstacle, or if a peer has exited. If NCCL cannot be used for a large model on GPUs,
        the first worker logs a warning.
        """
        name = f"{self._store.job_id}/sums/{self._peers.ranks[0]}"
        ranks = self._peers.ranks
        obstacle: str | None
        if self._store.checkpoints.workers_replaceable:
            obstacle = "this job continues after a lost worker (--min-workers or --max-restarts), and NCCL cannot"
        else:
            try:
                obstacle = find_obstacle(tensors, name, self._rank, ranks, self._all_gather)
            except PeerLostError:  # The first exchange reports it, on all ranks.
                return False

        if obstacle is None and self._gpus is None:
            self._gpus = MachineGpus(name, self._rank, ranks, tensors[0].device)

        nbytes = sum(tensor.nbytes for tensor in tensors if tensor.is_cuda)
        if obstacle is not None and nbytes >= WARN_FROM_BYTES and self._rank == ranks[0]:
            log.warning(
                "workers %s sum their gradients in host memory, %d MB each in every step, because %s",
                listed_ranks(ranks),
                nbytes // 10**6,
                obstacle,
            )
        return obstacle is None

    def all_reduce_on_host(self, values: Mapping[Key, Tensor], outs: Mapping[Key, Tensor], priority: int) -> Handle:
        """Start summing `values` over all workers into `outs`, like `pushpull_async`, and return the handle.

        Gradients reach their owners within the machine through host memory and sockets.
        """

        def place(key: Key, total: NDArray) -> Any:
            """Return the machine's sum for `key` on the device of its gradient."""
            like = values[key]
            return total if like.is_cpu else copy_to_device(like.new_empty(total.shape), torch_tensor(total))

        def start(targets: dict[Key, Tensor]) -> Handle:
            """Stage the device gradients in their host `targets`, and start the all-reduce into those buffers."""
            # A result arrives only after its gradient was read, so one buffer serves both.
            staged = {key: value for key, value in values.items() if self.covers(key) and not value.is_cpu}
            copy_to_host(targets, staged)
            return self.all_reduce({**values, **{key: targets[key] for key in staged}}, targets, priority, place)

        return through_host(outs, start)

    def all_reduce_on_gpus(self, values: Mapping[Key, Tensor], outs: Mapping[Key, Tensor], priority: int) -> Handle:
        """Start summing `values` over all workers into `outs`, with NCCL within the machine. Return the handle.

        `connect_gpus` must have returned True. This waits up to `MEETING_TIMEOUT_SECONDS` for the other
        workers, so that the sums can be made at once.
        """
        # Writing through `data` keeps a result from looking like the user's change of a gradient, whenever it is
        # written.
        summed = {key: out.data for key, out in outs.items() if self.covers(key)}

        def start(targets: dict[Key, Tensor]) -> Handle:
            """Start the reduction. `targets` receive the results of the keys that the machine does not sum."""
            return self._start(partial(self._reduce_on_gpus, values, summed, targets, priority))

        with defer_interrupts(), self._lock:
            handle = through_host({key: out for key, out in outs.items() if key not in summed}, start)
            if summed:
                self._wait_for_meeting()
        return handle

    def leave_out_on_gpus(self, keys: Iterable[Key]) -> None:
        """Withdraw from the next round of these keys, so that the machine's other workers stop waiting for them.

        It counts a round for each key that the machine sums, ignores the other keys, and exchanges notices with the
        peers.
        """
        with self._lock:
            self._meetings.withdraw(self._next_rounds([key for key in keys if self.covers(key)]))
            self._exchange_notices()

    def run(self, reduction: Reduction, timeout: float | None) -> None:
        """Drive `reduction` like the base class, with interrupts held back, and leave any open meeting afterwards."""
        with defer_interrupts():
            try:
                super().run(reduction, timeout)
            finally:
                self._leave_meeting()

    # --- one call -----------------------------------------------------------------------------------------------------

    def _reduce_on_gpus(
        self,
        values: Mapping[Key, Tensor],
        outs: Mapping[Key, Tensor],
        direct: Mapping[Key, Tensor],
        priority: int,
        parts: list[Handle],
    ) -> Steps:
        """Yield the steps of one all-reduce with NCCL: sum on the owners, exchange with the servers, and broadcast.

        On an error, this worker withdraws from the round, so that its peers do not wait.

        Args:
            values: All gradients of the call.
            outs: The outputs of the keys that the machine sums.
            direct: The outputs of the other keys, which each worker exchanges with the servers itself.
            priority: The priority of the pushes.
            parts: Collects the handles of the store's calls.
        """
        # Each key has one *owner* among the machine's workers, which pushes the machine's sum. `unpushed` lists the
        # owned keys whose round must be aborted after an error.
        start = partial(self._pushpull, parts, priority)
        gradients = {key: values[key] for key in outs}
        rounds = self._next_rounds([*outs])
        owned = [key for key in outs if self._owners[key] == self._rank]
        unpushed = owned

        try:
            self._store.fingerprint_gradients(gradients)

            # Push empty sums for the keys that other workers own, and exchange the direct keys.
            foreign = {key: MachineSum(gradients[key], 0) for key in outs if self._owners[key] != self._rank}
            if foreign:
                start(foreign, None)
            if direct:
                start({key: values[key] for key in direct}, [*direct.values()])

            # Sum on the owners' GPUs, and exchange the owned sums with the servers.
            gradients |= {key: _with_residual(key, empty) for key, empty in foreign.items()}
            sums = _Transfer(gradients)
            yield from self._offer(_SUM, rounds, sums)
            results = self._push_sums(owned, sums, start)
            unpushed = []
            yield from until_done(parts)

            # Broadcast the results from their owners. Pull any that an owner did not deliver.
            shared = _Transfer(outs, results)
            yield from self._offer(_RESULT, rounds, shared)
            if missing := host_buffers({key: outs[key] for key in foreign if key not in shared.done}):
                yield from self._pull(parts, priority, missing)
            for key, result in (shared.pulled | missing).items():
                copy_to_device(outs[key], result)
        except BaseException as error:
            self._meetings.withdraw(rounds)
            self._exchange_notices()
            if unpushed:
                self._leave_out_unsummed(unpushed)
            if isinstance(error, GeneratorExit):
                for part in parts:
                    part.give_up()
            raise

        # Finish sending to the peers, because the process may exit next.
        while peers := self._peers.sending_to():
            yield peers

    def _next_rounds(self, keys: Sequence[Key]) -> dict[Key, int]:
        """Count a round for each key, and return the new round numbers by key."""
        self._rounds.update(keys)
        return {key: self._rounds[key] for key in keys}

    def _offer(self, stage: str, rounds: Mapping[Key, int], transfer: _Transfer) -> Steps:
        """Offer the keys' tensors to the meetings, and yield until each has been transferred or never will be.

        Raises the error of a failed meeting.
        """
        offers = [Offer(stage, key, round) for key, round in rounds.items()]
        self._transfers |= dict.fromkeys(offers, transfer)
        self._meetings.offer(offers)

        try:
            while self._can_meet() and any(map(self._meetings.is_pending, offers)):
                yield self._meetings.absent()
        finally:
            for offer in offers:
                del self._transfers[offer]

        if self._failure is not None:
            raise without_frames(self._failure)

    def _push_sums(
        self, owned: Sequence[Key], sums: _Transfer, start: Callable[[Mapping[Key, Any], list[Any] | None], Handle]
    ) -> dict[Key, Tensor]:
        """Start exchanging the sums of the `owned` keys with the servers. Return host buffers for their results.

        The sums are removed from `sums.done`. If none of them is compressed, they are first copied into those buffers.
        A key whose sum is missing is pushed as empty, which aborts its round, and gets no buffer.
        """
        totals = {key: total for key in owned if (total := sums.done.pop(key, None)) is not None}
        results = host_buffers(totals)
        if all(params is None or params.type == "none" for params in map(self._store.compression_of, totals)):
            copy_to_host(results, totals)  # Otherwise the store would pin memory of its own.
            totals = dict(results)

        if unsummed := {key: MachineSum(sums.tensors[key], 0) for key in owned if key not in totals}:
            start(unsummed, None)  # The servers abort this round, and report the cause.
        if totals:
            workers = len(self._peers.ranks)
            start({key: MachineSum(total, workers) for key, total in totals.items()}, [*results.values()])
        return results

    # --- meetings -----------------------------------------------------------------------------------------------------

    def _advance_while_waiting(self) -> None:
        """Exchange notices, advance the reductions, and attend meetings for as long as any can be held."""
        with self._lock:
            self._exchange_notices()
            self.advance()
            while self._attend():
                self.advance()

    def _wait_for_meeting(self) -> None:
        """Wait up to `MEETING_TIMEOUT_SECONDS` for a meeting, and advance the reductions.

        This lets a new call's sums be made at once, so that their exchange overlaps with the rest of backward.
        """
        # Synchronize for the same reason as `_attend`, but before the timeout for the peers starts.
        self._stream().synchronize()
        deadline = time.monotonic() + MEETING_TIMEOUT_SECONDS

        try:
            # Read the count of changes before each attempt, so that a message in between ends the next wait at once.
            changes = self._peers.changes
            while not self._attend() and self._can_meet() and (seconds_left := deadline - time.monotonic()) > 0:
                self._peers.wait(changes, seconds_left)
                changes = self._peers.changes
        finally:
            self._leave_meeting()
        self.advance()

    def _attend(self) -> bool:
        """Join a meeting if one is due, and hold it if all workers come. Return True if it was held or has failed.

        A failure is stored in `_failure`, and disconnects the peers.
        """
        if not self._can_meet():
            return False

        try:
            self._exchange_notices()
            if self._meetings.is_due:
                # The stream may hold one of the script's collectives, which a peer will issue only after this one.
                if not self._stream().query():
                    self._stream().synchronize()
                self._meetings.join()

            # A meeting is a set of NCCL calls that all workers make together. Exchange votes until they agree on its
            # offers.
            while (offers := self._meetings.conclude()) is None:
                self._send_notices()
                if not self._meetings.is_committed:
                    return False
                # Every peer has joined, so it is in a wait of its own, and votes soon.
                if not self._wait_for_message(self._notices, self._meetings.absent()):
                    return False
                self._exchange_notices()

            self._send_notices()
            self._transfer(offers)
        except Exception as error:
            self._failure = without_frames(error)
            self._peers.disconnect(self._others)
        return True

    def _transfer(self, offers: Sequence[Offer]) -> None:
        """Run the NCCL calls of a meeting: first reduce the offered gradients, then broadcast the offered results.

        Each key is recorded in its transfer's `done`. An owner first copies its pulled result to its GPU.
        """
        assert self._gpus is not None
        for stage in (_SUM, _RESULT):
            staged = [(offer.key, self._transfers[offer]) for offer in offers if offer.stage == stage]
            tensors = [transfer.tensors[key] for key, transfer in staged]
            owners = [self._owners[key] for key, _ in staged]
            if stage == _SUM:
                for (key, transfer), total in zip(staged, self._gpus.reduce(tensors, owners), strict=True):
                    transfer.done[key] = total
                continue

            # An owner first copies its pulled result to its GPU, from which it is broadcast.
            for key, transfer in staged:
                transfer.done[key] = None
                if key in transfer.pulled:
                    copy_to_device(transfer.tensors[key], transfer.pulled.pop(key))
            self._gpus.broadcast(tensors, owners)

    def _leave_meeting(self) -> None:
        """Leave the current meeting, if any, and notify the peers."""
        with self._lock:
            self._meetings.leave()
            self._send_notices()

    def _can_meet(self) -> bool:
        """Return whether NCCL is connected, no meeting has failed, and no peer has exited."""
        return self._gpus is not None and self._failure is None and not self._peers.ended()

    def _stream(self) -> Any:
        """Return the current CUDA stream of this worker's GPU."""
        assert self._gpus is not None
        return torch.cuda.current_stream(self._gpus.device)

    def _exchange_notices(self) -> None:
        """Send the pending notices, and pass all notices that peers have sent to the `TransferAgreement`."""
        self._send_notices()
        for peer in self._others:
            while (notice := self._notices.receive(peer)) is not None:
                self._meetings.receive(peer, notice)

    def _send_notices(self) -> None:
        """Send the notices in the outbox of the `TransferAgreement` to the peers."""
        notices = self._meetings.outbox
        self._meetings.outbox = []
        for notice in notices:
            self._notices.send(notice)

    def _all_gather(self, value: Any) -> list[Any]:
        """Return every machine worker's `value`, in rank order. Raises PeerLostError if one has exited."""
        self._gathers.send([value])
        values = {self._rank: value}
        for peer in self._others:
            if not self._wait_for_message(self._gathers, {peer}):
                raise PeerLostError(f"worker {peer} has exited", rank=peer)
            (values[peer],) = self._gathers.receive(peer)
        return [values[rank] for rank in self._peers.ranks]

    def _wait_for_message(self, topic: Topic, peers: set[int]) -> bool:
        """Wait for a message on `topic` from one of `peers`. Return True, or False if one of them has exited.

        Raises a timeout error at the store's deadline.
        """
        started = time.monotonic()
        while True:
            # Read both before checking for messages, so that a peer's last message is not missed.
            changes = self._peers.changes
            exited = self._peers.ended()
            if any(map(topic.has_next, peers)):
                return True
            if exited & peers:
                return False
            if (now := time.monotonic()) > self._store.deadline_of_wait(started):
                raise self._timed_out(peers, now - started)
            self._peers.wait(changes, POLL_SECONDS)


def _with_residual(key: Key, empty: MachineSum) -> Tensor:
    """Return the gradient in `empty`, plus any residual that a loaded checkpoint has left with this worker.

    The addition runs on the host, and only in the first round after such a checkpoint.
    """
    gradient: Tensor = empty.array
    if empty.residual is None:
        return gradient
    total: Tensor = torch_tensor(with_residual(host_view(gradient, key), empty.residual))
    return total.view(gradient.shape)
