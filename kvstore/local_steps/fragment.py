"""A fragment is a group of arrays that synchronize together. This is the life cycle of its rounds.

1. `prepare_sync` pushes the pseudo-gradient and starts to pull the new global weights. The round is in flight.
2. `wait` blocks until the pull has ended, in one of three ways:
   - The round completed, and the global weights are its result.
   - The round was aborted on all ranks, for example by a NaN. It is discarded, so the next round sends its progress.
   - The wait failed on this rank, by a timeout or Ctrl-C. The push still counts, and the next `wait` pulls again.
3. `result` yields the weights to continue from. The caller applies them, and calls `end_round`.

A round may complete without this worker, if the servers find its pseudo-gradient faulty. `left_out` then says why, and
the caller continues from `reset` instead of `result`.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from kvstore.errors import KVStoreError, NonFiniteError
from kvstore.local_steps.external_updates import UpdateDetector, distance, warn_if_overridden
from kvstore.piggyback import Piggyback
from kvstore.runtime.handle import Handle
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.arrays import host_view
from kvstore.values.contribution import Contribution, PseudoGradient
from kvstore.values.dtypes import NDArray
from kvstore.values.magnitude import MIN_WORKERS, Magnitude, reason_for


@dataclass
class Round:
    """A round that this worker has pushed, and whose result it has not applied yet."""

    sent: dict[Key, NDArray]
    """The worker's weights at the time of the push."""
    borrowed: bool = False
    """Whether `sent` is the worker's own memory, which is valid until training continues."""
    handle: Handle | None = None
    """The exchange, which writes the global weights; None once it was waited for."""
    external_updates: dict[Key, NDArray] = field(default_factory=dict)
    """The values that replace the global weights in this round."""
    tolerances: dict[Key, float] = field(default_factory=dict)
    """How far the result may be from each external update, if rank 0 made the same one."""
    fallback: Round | None = None
    """The preceding round, if its result was never applied. It is pending again if this one is aborted."""
    contribution: Contribution | None = None
    """What the servers judge it by, if they may leave it out."""

    def join(self) -> KVStoreError | None:
        """Block until the exchange no longer writes the global weights. Return its error, if any."""
        try:
            if self.handle is not None:
                self.handle.wait()
        except KVStoreError as error:
            return error
        self.discard_if_left_out()
        return None

    def discard_if_left_out(self) -> None:
        if self.contribution is not None and self.contribution.left_out:
            self.contribution.discard()


def is_aborted(error: KVStoreError | None) -> bool:
    """Return whether an error means that all ranks discard the round."""
    return error is not None and error.round is not None


class Fragment:
    """Its rounds begin at `offset` plus multiples of `sync_every`. They also carry the tables of its `piggybacks`."""

    def __init__(
        self,
        kv: KVStore,
        global_weights: dict[Key, NDArray],
        offset: int,
        sync_every: int,
        outlier_factor: float | None,
    ) -> None:
        self.global_weights = global_weights
        """Only pulls may write these arrays: they may be the store's own copy."""
        self.offset = offset
        self.piggybacks: list[Piggyback] = []
        self.local_steps = 0
        """The steps of this worker that its next pseudo-gradient contains. The caller counts them."""
        self.pending: Round | None = None
        self.external_updates: dict[Key, NDArray] = {}
        """Values from `set_weights`, which the next round sends."""
        self._kv = kv
        self._outlier_factor = outlier_factor if kv.num_workers >= MIN_WORKERS else None
        self._detector = UpdateDetector(sync_every)
        self._idle: set[Key] = set()
        """Frozen keys that had no progress in the last round. Their outer momentum is already cleared."""

    def outs(self) -> dict[Key, NDArray]:
        """Return the arrays that a round pulls into: the global weights and the piggybacks' tables."""
        return self.global_weights | {piggyback.key: piggyback.table for piggyback in self.piggybacks}

    def observe_first_step(self, weights: Mapping[Key, Any]) -> None:
        norms = (distance(self._origin(key), host_view(weights[key], key)) for key in self.global_weights)
        self._detector.first_step_norm = math.hypot(*norms)

    def prepare_sync(self, weights: Mapping[Key, Any], steps: int, frozen: Container[Key], *, borrow: bool) -> None:
        """Begin a round. Its errors surface in `wait`. With `borrow`, call `copy_borrowed` before training goes on."""
        sent = {key: host_view(weights[key], key) for key in self.global_weights}
        if not borrow:
            sent = _copies(sent)
        pseudo_gradients = {key: PseudoGradient(self._origin(key), value) for key, value in sent.items()}
        norms = {key: gradient.norm for key, gradient in pseudo_gradients.items()}
        self._detector.observe(math.hypot(*norms.values()), steps)

        updates, self.external_updates = self.external_updates, {}
        if self.pending is None:  # otherwise the global weights are out of date
            # Setting a frozen key to its global weights clears its outer momentum, which would keep moving it.
            idle = {key for key, norm in norms.items() if not norm and key in frozen}
            updates = {key: self.global_weights[key].copy() for key in sorted(idle - self._idle, key=str)} | updates
            self._idle = idle
        else:
            self.pending.fallback = self.pending.handle = None
        self.pending = round = Round(sent, borrow, external_updates=updates, fallback=self.pending)
        round.contribution, self.local_steps = self._contribution(sent, norms), 0
        for gradient in pseudo_gradients.values():
            gradient.contribution = round.contribution
        is_leader = self._kv.rank == self._kv.workers[0]
        if not is_leader:
            round.tolerances = {
                key: max(distance(value, self.global_weights[key]) / 2, 4 * norms[key])
                for key, value in updates.items()
                if norms[key]
            }
        round.handle = self._exchange(pseudo_gradients, updates if is_leader else {})

    def wait(self) -> None:
        """Wait for the global weights that result from the pending round."""
        round = self.pending
        assert round is not None
        handle, round.handle = round.handle, None
        if handle is None:  # an earlier wait failed, or the round is from a checkpoint
            pulled = self.outs()
            handle = self._kv.pull_async(list(pulled), out=list(pulled.values()))
        try:
            handle.wait()
        except KVStoreError as error:
            if is_aborted(error):
                self.pending, self.external_updates = round.fallback, round.external_updates | self.external_updates
                self.local_steps += round.contribution.magnitude.steps if round.contribution else 0
                for piggyback in self.piggybacks:
                    piggyback.after_abort()
            if isinstance(error, NonFiniteError):
                raise _non_finite_weights(error) from None
            raise
        warn_if_overridden(round.external_updates, round.tolerances, self.global_weights)
        round.external_updates, round.tolerances = {}, {}
        round.discard_if_left_out()
        for piggyback in self.piggybacks:
            piggyback.after_round()

    @property
    def left_out(self) -> str | None:
        """After `wait`: why the servers left this worker out of the pending round, or None."""
        contribution = None if self.pending is None else self.pending.contribution
        return reason_for(contribution.magnitude.norm) if contribution and contribution.left_out else None

    def reset(self) -> dict[Key, NDArray]:
        """Discard the worker's progress, and return the weights to continue from. No round may be in flight."""
        self.pending, self.local_steps = None, 0
        for piggyback in self.piggybacks:
            piggyback.after_reset()
        return self.global_weights | self.external_updates

    def result(self, weights: Mapping[Key, Any]) -> Iterator[tuple[Key, NDArray]]:
        """Yield the new global weights plus the worker's progress since its push. A newer external update wins."""
        round = self.pending
        assert round is not None
        for key, sent in round.sent.items():
            if key not in self.external_updates:
                result = self.global_weights[key]
                yield key, result if round.borrowed else result + (host_view(weights[key], key) - sent)

    def end_round(self) -> None:
        self.pending = None

    def copy_borrowed(self) -> None:
        """Copy the sent weights of a round that is still pending, before training changes them."""
        if self.pending is not None and self.pending.borrowed:
            self.pending.sent, self.pending.borrowed = _copies(self.pending.sent), False

    def join(self) -> KVStoreError | None:
        """Block until no round is in flight. Return its error, which `wait` still raises later."""
        return None if self.pending is None else self.pending.join()

    def retain(self, keys: Container[Key]) -> None:
        """Forget all other keys. No round may be in flight."""
        tables: list[dict[Key, Any]] = [self.global_weights, self.external_updates]
        round = self.pending
        while round is not None:
            tables += round.sent, round.external_updates, round.tolerances
            round = round.fallback
        for table in tables:
            for key in [key for key in table if key not in keys]:
                del table[key]

    def state(self, aborted: bool) -> tuple[dict[Key, NDArray], dict[Key, NDArray]]:
        """Return the sent weights and the external updates as `wait` will leave them."""
        round, updates = self.pending, self.external_updates
        if round is not None and aborted:
            updates = round.external_updates | updates
            round = round.fallback
        return {} if round is None else round.sent, updates

    def piggyback_states(self, aborted: bool) -> dict[str, Any]:
        """Return the piggybacks' states as `wait` will leave them, by name. No round may be in flight."""
        arrived = self.pending is not None and not aborted
        return {
            piggyback.name: state for piggyback in self.piggybacks if (state := piggyback.state(arrived)) is not None
        }

    def load_state(self, sent: Mapping[Key, Any], external_updates: Mapping[Key, Any]) -> None:
        """Take this fragment's part of the results of `state`."""
        own_sent = self._select(sent)
        self.pending, self.external_updates = Round(own_sent) if own_sent else None, self._select(external_updates)

    def _select(self, arrays: Mapping[Key, Any]) -> dict[Key, NDArray]:
        return {key: host_view(arrays[key], key) for key in self.global_weights if key in arrays}

    def _origin(self, key: Key) -> NDArray:
        """Return the weights from which the next pseudo-gradient counts."""
        sent = {} if self.pending is None else self.pending.sent
        return self.external_updates.get(key, sent.get(key, self.global_weights[key]))

    def _contribution(self, sent: Mapping[Key, NDArray], norms: Mapping[Key, float]) -> Contribution | None:
        if self._outlier_factor is None:
            return None
        contribution = Contribution(Magnitude(math.hypot(*norms.values()), self.local_steps, self._outlier_factor))
        if (key := next((key for key, norm in norms.items() if not math.isfinite(norm)), None)) is not None:
            count = int(np.count_nonzero(~np.isfinite(sent[key])))
            text = f"key {key!r}, rank {self._kv.rank}: the pseudo-gradient is NaN or infinite"
            contribution.error = NonFiniteError(text, key=key, rank=self._kv.rank, count=count)
        return contribution

    def _exchange(self, pseudo_gradients: Mapping[Key, Any], external_updates: Mapping[Key, NDArray]) -> Handle:
        pushed: dict[Key, Any] = dict(pseudo_gradients) | {
            piggyback.key: piggyback.before_round() for piggyback in self.piggybacks
        }
        pulled = self.outs()
        try:
            if external_updates:
                self._kv.set_value(list(external_updates), list(external_updates.values()), reset_optimizer=True)
            return self._kv.pushpull_async(list(pushed), list(pushed.values()), out=list(pulled.values()))
        except KVStoreError as error:
            handle = Handle("a round of LocalSteps")
            handle.fail(error)
            return handle


def partition(
    kv: KVStore, global_weights: Mapping[Key, NDArray], count: int, sync_every: int, outlier_factor: float | None
) -> list[Fragment]:
    """Assign the keys round-robin to `count` fragments with evenly staggered rounds."""
    items = list(global_weights.items())
    return [
        Fragment(kv, dict(items[i::count]), i * sync_every // count, sync_every, outlier_factor) for i in range(count)
    ]


def _copies(arrays: Mapping[Key, NDArray]) -> dict[Key, NDArray]:
    return {key: array.copy() for key, array in arrays.items()}


def _non_finite_weights(error: NonFiniteError) -> NonFiniteError:
    """The store's advice on a non-finite gradient, to continue, does not hold for weights."""
    text = (
        f"the weights {error.key!r} of rank {error.rank} contain NaN or infinity, so all ranks skip this round. "
        "The servers keep the last synchronized model. To continue, restore that rank's weights and its inner "
        "optimizer's state, for example from a checkpoint"
    )
    return NonFiniteError(text, **error.facts)
