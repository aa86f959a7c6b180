"""The steps of an exchange of tensors that the workers of a machine sum first.

With NCCL, owners, pushes and results are the same as over sockets. Say that rank 0 owns key 'w':

    GPU of rank 1                   GPU of rank 0                    host of rank 0
    gradient ──────── NCCL ───────▶ add in rank order, encode ─────▶ push the payload
    result ◀───────── NCCL ──────── result ◀──────────────────────── pull, decode

Both transfers take place in `Meetings`, in the thread of a caller. If a worker withdraws from the first, the servers
abort the round, since it lacks gradients. If it withdraws from the second, the others pull the result themselves.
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
from kvstore.bindings.torch.hierarchy.gpus import Gpus, find_obstacle
from kvstore.compression.batched.transfers import copy_to_device
from kvstore.distributed.hierarchy.meetings import Meetings, Notice, Offer
from kvstore.distributed.hierarchy.peers import Peers, Topic
from kvstore.distributed.hierarchy.sum_within_machine import (
    POLL_SECONDS,
    Hierarchy,
    Reduction,
    Steps,
    until_done,
    with_residual,
)
from kvstore.distributed.store import DistStore
from kvstore.errors import PeerLostError, listed_ranks
from kvstore.runtime.handle import Handle, without_frames
from kvstore.runtime.interrupts import held
from kvstore.shared_types import Key
from kvstore.values.arrays import host_view, torch_tensor
from kvstore.values.dtypes import NDArray
from kvstore.values.machine_sum import MachineSum
from torch import Tensor

log = logging.getLogger("kvstore")

PATIENCE = 0.2
"""Seconds that a call waits for a meeting. A peer may be unable to come before this worker goes on with backward, as
in SyncBatchNorm's. The sum is then made in a later call or wait."""
WARN_FROM_BYTES = 2**28
"""From this size of a model on GPUs, sums in host memory get a warning."""

_SUM = "sum"
_RESULT = "result"


@dataclass
class _Transfer:
    """Where a meeting finds the tensors of one stage of a call, and leaves its outcome."""

    tensors: Mapping[Key, Tensor]
    pulled: dict[Key, Tensor] = field(default_factory=dict)
    """Results in host memory that are not in `tensors` yet."""
    done: dict[Key, Tensor | None] = field(default_factory=dict)
    """The keys that were transferred. On their owner, sums have a value."""


class TensorHierarchy(Hierarchy):
    """One worker's part in the all-reduces of its machine, for all bindings of a store."""

    def __init__(self, store: DistStore, peers: Peers) -> None:
        super().__init__(store, peers)
        self._gpus: Gpus | None = None
        self._meetings = Meetings(store.rank, peers.ranks)
        self._transfers: dict[Offer, _Transfer] = {}
        self._notices = Topic(peers, "notices", Notice)
        self._gathers = Topic(peers, "gathers", list)
        self._failure: BaseException | None = None
        """What went wrong within a meeting. The workers may then disagree on NCCL's next call, so there is none."""

    def connect_gpus(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether NCCL can sum the gradients of these parameters. All workers of the machine call it."""
        name = f"{self._store.job_id}/sums/{self._peers.ranks[0]}"
        ranks = self._peers.ranks
        obstacle: str | None
        if self._store.checkpoints.workers_replaceable:
            obstacle = "this job outlives a lost worker, as with --min-workers or --max-restarts, which NCCL does not"
        else:
            try:
                obstacle = find_obstacle(tensors, name, self._rank, ranks, self._all_gather)
            except PeerLostError:  # the first exchange reports it, on all ranks
                return False
        if obstacle is None and self._gpus is None:
            self._gpus = Gpus(name, self._rank, ranks, tensors[0].device)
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
        """Like `pushpull_async`. Gradients reach their owners through host memory and sockets."""

        def place(key: Key, total: NDArray) -> Any:
            like = values[key]
            return total if like.is_cpu else copy_to_device(like.new_empty(total.shape), torch_tensor(total))

        def start(targets: dict[Key, Tensor]) -> Handle:
            # A result arrives only after its gradient was read, so one buffer serves both.
            staged = {key: value for key, value in values.items() if self.covers(key) and not value.is_cpu}
            copy_to_host(targets, staged)
            return self.all_reduce({**values, **{key: targets[key] for key in staged}}, targets, priority, place)

        return through_host(outs, start)

    def all_reduce_on_gpus(self, values: Mapping[Key, Tensor], outs: Mapping[Key, Tensor], priority: int) -> Handle:
        """Like `pushpull_async`, once `connect_gpus` has returned True."""
        # Through `data`, a result does not pass for the user's change of a gradient, whenever it is written.
        summed = {key: out.data for key, out in outs.items() if self.covers(key)}

        def start(targets: dict[Key, Tensor]) -> Handle:
            return self._start(partial(self._reduce_on_gpus, values, summed, targets, priority))

        with held(), self._lock:
            handle = through_host({key: out for key, out in outs.items() if key not in summed}, start)
            if summed:
                self._wait_for_meeting()
        return handle

    def leave_out_on_gpus(self, keys: Iterable[Key]) -> None:
        """As `leave_out`."""
        with self._lock:
            self._meetings.withdraw(self._next_rounds([key for key in keys if self.covers(key)]))
            self._exchange_notices()

    def run(self, reduction: Reduction, timeout: float | None) -> None:
        with held():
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
        """`outs` has the keys that the machine sums. Each worker exchanges the others itself, into `direct`."""
        start = partial(self._pushpull, parts, priority)
        gradients = {key: values[key] for key in outs}
        rounds = self._next_rounds([*outs])
        owned = [key for key in outs if self._owners[key] == self._rank]
        unpushed = owned
        try:
            self._store.fingerprint_gradients(gradients)
            foreign = {key: MachineSum(gradients[key], 0) for key in outs if self._owners[key] != self._rank}
            if foreign:
                start(foreign, None)
            if direct:
                start({key: values[key] for key in direct}, [*direct.values()])
            gradients |= {key: _with_residual(key, empty) for key, empty in foreign.items()}
            sums = _Transfer(gradients)
            yield from self._offer(_SUM, rounds, sums)
            results = self._push_sums(owned, sums, start)
            unpushed = []
            yield from until_done(parts)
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
        while peers := self._peers.sending_to():  # the process may exit next
            yield peers

    def _next_rounds(self, keys: Sequence[Key]) -> dict[Key, int]:
        self._rounds.update(keys)
        return {key: self._rounds[key] for key in keys}

    def _offer(self, stage: str, rounds: Mapping[Key, int], transfer: _Transfer) -> Steps:
        """Wait until each key has been transferred, or never will be."""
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
        """Start the exchange of this worker's keys with the servers. Return the host buffers for their results."""
        totals = {key: total for key in owned if (total := sums.done.pop(key, None)) is not None}
        results = host_buffers(totals)
        if all(params is None or params.type == "none" for params in map(self._store.compression_of, totals)):
            copy_to_host(results, totals)  # the store would pin memory of its own
            totals = dict(results)
        if unsummed := {key: MachineSum(sums.tensors[key], 0) for key in owned if key not in totals}:
            start(unsummed, None)  # the servers abort this round, and report the cause
        if totals:
            workers = len(self._peers.ranks)
            start({key: MachineSum(total, workers) for key, total in totals.items()}, [*results.values()])
        return results

    # --- meetings -----------------------------------------------------------------------------------------------------

    def _advance_while_waiting(self) -> None:
        with self._lock:
            self._exchange_notices()
            self.advance()
            while self._attend():
                self.advance()

    def _wait_for_meeting(self) -> None:
        """Let the sums of a new call be made now, so that their exchange overlaps with the rest of backward."""
        self._stream().synchronize()  # as in `_attend`, but before the time for the peers runs
        until = time.monotonic() + PATIENCE
        try:
            changes = self._peers.changes
            while not self._attend() and self._can_meet() and (left := until - time.monotonic()) > 0:
                self._peers.wait(changes, left)
                changes = self._peers.changes
        finally:
            self._leave_meeting()
        self.advance()

    def _attend(self) -> bool:
        """Join a meeting if one is due, and hold it if all workers have come. Return whether it was held, or failed."""
        if not self._can_meet():
            return False
        try:
            self._exchange_notices()
            if self._meetings.is_due:
                # The stream may hold a collective of the program that a peer will issue only after ours.
                if not self._stream().query():
                    self._stream().synchronize()
                self._meetings.join()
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
        assert self._gpus is not None
        for stage in (_SUM, _RESULT):
            chosen = [(offer.key, self._transfers[offer]) for offer in offers if offer.stage == stage]
            tensors = [transfer.tensors[key] for key, transfer in chosen]
            owners = [self._owners[key] for key, _ in chosen]
            if stage == _SUM:
                for (key, transfer), total in zip(chosen, self._gpus.reduce(tensors, owners), strict=True):
                    transfer.done[key] = total
                continue
            for key, transfer in chosen:
                transfer.done[key] = None
                if key in transfer.pulled:
                    copy_to_device(transfer.tensors[key], transfer.pulled.pop(key))
            self._gpus.broadcast(tensors, owners)

    def _leave_meeting(self) -> None:
        with self._lock:
            self._meetings.leave()
            self._send_notices()

    def _can_meet(self) -> bool:
        return self._gpus is not None and self._failure is None and not self._peers.ended()

    def _stream(self) -> Any:
        assert self._gpus is not None
        return torch.cuda.current_stream(self._gpus.device)

    def _exchange_notices(self) -> None:
        self._send_notices()
        for peer in self._others:
            while (notice := self._notices.receive(peer)) is not None:
                self._meetings.receive(peer, notice)

    def _send_notices(self) -> None:
        notices = self._meetings.outbox
        self._meetings.outbox = []
        for notice in notices:
            self._notices.send(notice)

    def _all_gather(self, value: Any) -> list[Any]:
        """Return the values of all workers of the machine. Raises PeerLostError if one has exited."""
        self._gathers.send([value])
        values = {self._rank: value}
        for peer in self._others:
            if not self._wait_for_message(self._gathers, {peer}):
                raise PeerLostError(f"worker {peer} has exited", rank=peer)
            (values[peer],) = self._gathers.receive(peer)
        return [values[rank] for rank in self._peers.ranks]

    def _wait_for_message(self, topic: Topic, peers: set[int]) -> bool:
        """Return True once a message of one of these peers is there, or False if one has exited."""
        started = time.monotonic()
        while True:
            changes = self._peers.changes
            gone = self._peers.ended()
            if any(map(topic.has_next, peers)):
                return True
            if gone & peers:
                return False
            if (now := time.monotonic()) > self._store.deadline_of_wait(started):
                raise self._timed_out(peers, now - started)
            self._peers.wait(changes, POLL_SECONDS)


def _with_residual(key: Key, empty: MachineSum) -> Tensor:
    """As `with_residual`. It runs on the host, and only in the first round after such a checkpoint."""
    if empty.residual is None:
        return empty.array
    total = with_residual(host_view(empty.array, key), empty.residual)
    return torch_tensor(total).view(empty.array.shape)
