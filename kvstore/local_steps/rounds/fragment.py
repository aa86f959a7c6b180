"""A fragment is a group of arrays that synchronize together. This is the life cycle of its rounds.

1. `start_round` pushes the pseudo-gradient and starts to pull the new global weights. The round is in flight.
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
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np

from kvstore.compression.codec import CHUNK_ELEMENTS
from kvstore.compression.kernels.choose import kernels_for
from kvstore.errors import KVStoreError, NonFiniteError, is_aborted
from kvstore.local_steps.arrays import read
from kvstore.local_steps.rounds.external_updates import (
    UpdateDetector,
    distance,
)
from kvstore.local_steps.rounds.piggybacks import Piggybacks
from kvstore.local_steps.rounds.precision import in_job_dtype
from kvstore.local_steps.rounds.round import RoundInFlight, pseudo_gradients
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.local_steps.timing.source import Stopwatch
from kvstore.runtime.handle import Handle
from kvstore.shared_types import Key
from kvstore.store import Array, KVStore
from kvstore.values.arrays import host_view, is_immutable
from kvstore.values.contribution import Contribution, DevicePseudoGradient, PseudoGradient
from kvstore.values.dtypes import NDArray, rounded
from kvstore.values.magnitude import MIN_WORKERS, Magnitude
from kvstore.wording import remedy

if TYPE_CHECKING:
    from kvstore.local_steps.rounds.device import DeviceWeights


class Fragment:
    """A group of arrays that synchronize together, with their global weights and their pending round.

    Attributes:
        index: The fragment's position in the schedule.
        piggybacks: The tables that its rounds also carry. Only the first fragment has them.
        pending: The round that was pushed and whose result has not been applied yet, if any.
    """

    def __init__(
        self,
        kv: KVStore,
        global_weights: dict[Key, NDArray],
        index: int,
        schedule: Schedule,
        piggybacks: Piggybacks | None,
        device: DeviceWeights | None,
    ) -> None:
        """Keep `global_weights` without copying them, and start with no pending round or steps."""
        self.global_weights = global_weights
        """The global weights on the host. Only pulls may write these arrays, since they may be the store's own copy."""
        self.index = index
        self.piggybacks = piggybacks
        self.local_steps = 0
        """The steps of this worker that its next pseudo-gradient contains. The caller counts them."""
        self.sent_norm = 0.0
        self.sent_steps = 0
        """The number of steps in the last pseudo-gradient, whose norm is `sent_norm`."""
        self.pending: RoundInFlight | None = None
        self.external_updates: dict[Key, NDArray] = {}
        """Values from `set_weights`, which the next round sends."""

        self._kv = kv
        self._schedule = schedule
        self._outlier_factor = schedule.config.settings.outlier_factor
        self._device = device
        self._detector = UpdateDetector()
        self._first_step_norm = 0.0
        self._idle: set[Key] = set()
        """Frozen keys that had no progress in the last round. Their outer momentum is already cleared."""
        self._spare: dict[Key, NDArray] = {}
        """The last round's snapshot, whose memory the next one reuses: new pages cost more than the copying does."""

    def last_start(self, steps: int) -> int:
        """Return the last step count, up to `steps`, at which a round of this fragment is due."""
        return self._schedule.last_start(self.index, steps)

    def observe_first_step(self, weights: Mapping[Key, Array]) -> None:
        """Record the norm of this fragment's change in the first step, to detect unreported loads of weights."""
        self._first_step_norm = self.unsent_norm(weights)

    def unsent_norm(self, weights: Mapping[Key, Array]) -> float:
        """Return the L2 distance of this fragment's `weights` from their `origin`."""
        origins = dict(read({key: self.origin(key) for key in self.global_weights}))
        norms = (distance(origins[key], current) for key, current in read({key: weights[key] for key in origins}))
        return math.hypot(*norms)

    def start_round(
        self,
        weights: Mapping[Key, Array],
        frozen: Container[Key],
        stopwatch: Stopwatch,
        *,
        borrow: bool,
        bits: int | None,
    ) -> Handle:
        """Push the pseudo-gradient and the piggybacks, and start to pull the new global weights, without waiting.

        The round becomes `pending`, and unsent external updates are sent first. Errors of the store are raised later,
        by `wait`. After a fault of the GPU, the round falls back to the host.

        Args:
            weights: The current weights of the whole model.
            frozen: The keys that are no longer trained.
            stopwatch: Times the exchange.
            borrow: Whether the round refers to the memory of `weights`. If such a round is still pending when training
                continues, call its `copy_borrowed` first. Otherwise the round takes a snapshot, which the store encodes
                in the background.
            bits: The bits per element, or None to keep the codec's own.

        Returns:
            The handle of the exchange.
        """
        # Gather this fragment's weights where its round runs. The round borrows them until `subtract` takes a snapshot.
        on_device = self._on_device(weights, self.global_weights)
        on_host = dict(read({key: weights[key] for key in self.global_weights if key not in on_device}))
        sent = {key: on_device[key] if key in on_device else on_host[key] for key in self.global_weights}
        round = RoundInFlight(sent, borrowed=True, stopwatch=stopwatch)
        origins = {key: self.origin(key) for key in sent}

        # Only a distributed store has a chunk size of its own.
        chunk_elements = getattr(self._kv, "chunk_elements", CHUNK_ELEMENTS)
        gradients: dict[Key, PseudoGradient | DevicePseudoGradient] = {}

        def subtract() -> bool:
            """Take the snapshot if one is needed, fill `gradients`, and return True, which `attempt` passes on.

            The first fragment's pseudo-gradients are also sampled for their direction.
            """
            if round.borrowed and not borrow:
                round.take_snapshot(self._spare)
            computed = pseudo_gradients(
                round=round,
                origins=origins,
                global_weights=self.global_weights,
                device=self._device,
                on_device=on_device,
                chunk_elements=chunk_elements,
            )
            if self.index == 0 and self._schedule.config.has_auto_scale:
                self._schedule.tables.direction.sample(computed, self._schedule.auto.direction)
            gradients.update(computed)
            return True

        def subtract_on_host() -> None:
            """Move the round's weights to the host and compute all pseudo-gradients there, after a GPU fault."""
            gradients.clear()
            on_device.clear()
            round.move_to_host()
            subtract()

        def attempt[T](stage: Callable[[], T]) -> T | None:
            """Run `stage` and return its result.

            If the round uses a device, return None after a fault of that device.
            """
            return self._device.attempt(stage) if self._device is not None and on_device else stage()

        # Compute the pseudo-gradients, on the GPU if possible.
        if not attempt(subtract):
            subtract_on_host()

        # Record their size, which also shows whether weights were loaded without `set_weights`.
        norms = {key: gradient.norm for key, gradient in gradients.items()}
        self.sent_norm = math.hypot(*norms.values())
        self.sent_steps = self.local_steps
        steps = self._schedule.steps
        self._detector.observe(self.sent_norm, self._first_step_norm, steps, self._schedule.grid.length(steps - 1))

        # Describe the push for the servers. `work` must be read before `_make_pending` resets `local_steps`.
        round.contribution = self._contribution(round.sent, norms)
        work = self._schedule.work(self.local_steps)
        round.external_updates = self._take_external_updates(norms, frozen)
        self._make_pending(round)

        tables = {} if self.piggybacks is None else self.piggybacks.before_round()
        outs = list(pull_targets([self]).values())

        def push() -> Handle:
            """Label the pseudo-gradients, start their `pushpull` with the piggybacks, and return its handle."""
            for gradient in gradients.values():
                gradient.contribution = round.contribution
                gradient.work = work
                gradient.bits = bits
            return self._kv.pushpull_async([*gradients, *tables], [*gradients.values(), *tables.values()], out=outs)

        # External updates must reach the servers before the pseudo-gradients that are measured from them.
        try:
            self._send_external_updates(round)
            round.handle = attempt(push)

            # The device has failed. A retry is safe: the store encodes all keys on the device before it sends or
            # changes anything.
            if round.handle is None:
                subtract_on_host()
                round.handle = push()
            round.stopwatch.start(round.handle)
        except KVStoreError as error:
            # The caller still has to start the other fragments' rounds, as the other ranks do.
            round.handle = Handle("a round of LocalSteps")
            round.handle.fail(error)
        return round.handle

    def wait(self) -> None:
        """Block until the pending round has delivered the new global weights, and give the piggybacks their tables.

        A failure raises `KVStoreError`, and discards the unwritten periodic checkpoint. An aborted round is undone, so
        that the next round sends its progress. After any other failure, the round stays pending and the next call pulls
        again.
        """
        round = self.pending
        assert round is not None
        handle = round.handle
        round.handle = None

        # There is no handle if an earlier wait failed, or if the round is from a checkpoint.
        if handle is None:
            targets = pull_targets([self])
            handle = self._kv.pull_async(list(targets), out=list(targets.values()))

        try:
            handle.wait()
        except KVStoreError as error:
            self._kv.checkpoints.steps.discard()  # A checkpoint that waits for its `write` depends on this round.
            if is_aborted(error):
                self._undo(round)
            if isinstance(error, NonFiniteError):
                raise _non_finite_weights(error) from None
            if is_aborted(error):
                self._pull_applied_chunks()
            raise

        # The round has completed, so its external updates no longer have to be kept for an abort.
        round.external_updates = {}
        round.discard_if_left_out()
        self._read_tables(round)

    @property
    def awaits_tables(self) -> bool:
        """Whether a round is pending whose result the piggybacks have not seen."""
        return self.pending is not None and not self.pending.has_read_tables

    def read_tables_early(self) -> None:
        """Wait for the round in flight, and give its result to the piggybacks only.

        The round stays pending. If no round is in flight or the exchange fails, the piggybacks get nothing, and the
        error is left for `wait` to raise.
        """
        round = self.pending
        if round is not None and round.handle is not None and round.join() is None:
            self._read_tables(round)

    def _read_tables(self, round: RoundInFlight) -> None:
        """Give the piggybacks the result of `round` once, and put their user state into the store's checkpoints.

        Entries that have changed are also amended in the checkpoint copy that waits for this round.
        """
        if round.has_read_tables:
            return
        round.has_read_tables = True

        checkpoints = self._kv.checkpoints
        old_state = dict(checkpoints.user_state)
        if self.piggybacks is not None:
            checkpoints.user_state.update(self.piggybacks.after_round())

        # The state that the piggybacks record now describes the step at which the round began.
        changed = {name: value for name, value in checkpoints.user_state.items() if old_state.get(name) != value}
        checkpoints.steps.amend(changed)

    @property
    def left_out(self) -> str | None:
        """The reason why the servers left this worker out of the pending round, or None. It is valid after `wait`."""
        assert self.pending is not None
        return self.pending.left_out

    def result(self, weights: Mapping[Key, Array]) -> Iterator[tuple[Key, NDArray]]:
        """Yield each key with its new weights: the global weights plus the worker's progress since its push.

        Call this after `wait`. Keys with a newer external update are skipped. Host arrays in `weights` may already be
        updated in place when they are yielded. Tensors whose round runs on a device are updated in place, and are not
        yielded.
        """
        round = self.pending
        assert round is not None
        keys = [key for key in round.sent if key not in self.external_updates]

        # The device updates its tensors in place. After a fault, the host handles them with the others.
        on_device = self._on_device(weights, keys)
        sent = None if round.borrowed else round.sent
        if self._device is not None and on_device and not self._device.apply(on_device, self.global_weights, sent):
            on_device = {}

        host_weights = {key: weights[key] for key in keys if key not in on_device}
        if round.borrowed:  # Training has not continued, so there is no progress.
            yield from ((key, self.global_weights[key]) for key in host_weights)
            return

        # Update the weights in their own memory where possible, which saves a copy.
        for key, view in read(host_weights):
            current = view.copy() if is_immutable(weights[key]) else view
            base = rounded(self.global_weights[key], current.dtype)
            kernels_for("outer", current).rebase(current, host_view(round.sent[key], key), base)
            yield key, current

    def end_round(self) -> None:
        """Clear the pending round. If this is the only fragment, keep its snapshot's memory for the next round."""
        self._spare = {}

        # Fragments take turns, so the allocator passes the memory on. If each kept its own, that would add up to a
        # whole model.
        if self.pending is not None and self.pending.is_reusable and self._schedule.fragments == 1:
            self._spare = {key: array for key, array in self.pending.sent.items() if isinstance(array, np.ndarray)}
        self.pending = None

    def reset(self) -> dict[Key, NDArray]:
        """Discard the worker's progress, and return the global weights, with unsent external updates in their place.

        This drops the pending round, zeroes the step counts, and calls each piggyback's `after_reset`. The external
        updates stay unsent, and the arrays are not copied. No round may be in flight.
        """
        self.pending = None
        self.local_steps = self.sent_steps = 0
        if self.piggybacks is not None:
            self.piggybacks.after_reset()
        return self.global_weights | self.external_updates

    def join(self) -> KVStoreError | None:
        """Block until no round is in flight, and return the pending round's error or None.

        `wait` still raises that error.
        """
        if self.pending is None:
            return None
        return self.pending.join()

    def retain(self, keys: Container[Key]) -> None:
        """Drop everything that this fragment and its pending rounds hold for keys that are not in `keys`.

        No round may be in flight.
        """
        # Collect all mappings by key, including those of the pending round and its fallback.
        mappings: list[dict[Key, Array]] = [self.global_weights, self.external_updates, self._spare]
        round = self.pending
        while round is not None:
            mappings += round.sent, round.external_updates
            round = round.fallback

        for mapping in mappings:
            for key in [key for key in mapping if key not in keys]:
                del mapping[key]

    def state(self, aborted: bool) -> tuple[dict[Key, NDArray], dict[Key, NDArray]]:
        """Return the pending round's sent weights on the host, and the unsent external updates, for a checkpoint.

        Both are as `wait` will leave them. So if the round was `aborted`, its external updates count as unsent, and the
        weights are those of its fallback. Without a round, the weights are an empty dict.
        """
        round = self.pending
        updates = self.external_updates
        if round is not None and aborted:
            updates = round.external_updates | updates
            round = round.fallback

        if round is None:
            return {}, updates
        round.is_reusable = False  # The caller may keep the snapshot.
        return round.sent | dict(read(round.sent)), updates

    def load_state(self, sent: Mapping[Key, Array], external_updates: Mapping[Key, Array]) -> None:
        """Replace the pending round and the external updates with this fragment's keys of the results of `state`.

        No round is pending afterwards if `sent` has none of those keys.
        """
        self.external_updates = self._select(external_updates)
        self.pending = None
        own_sent = self._select(sent)
        if own_sent:
            self.pending = RoundInFlight(own_sent)

    def _select(self, arrays: Mapping[Key, Array]) -> dict[Key, NDArray]:
        """Return host views of the entries of `arrays` whose keys belong to this fragment."""
        return {key: host_view(arrays[key], key) for key in self.global_weights if key in arrays}

    def _on_device(self, weights: Mapping[Key, Array], keys: Iterable[Key]) -> dict[Key, Array]:
        """Return the tensors of `weights` that are among `keys` and whose rounds run on a GPU."""
        selected = {} if self._device is None else self._device.select(weights)
        return {key: selected[key] for key in keys if key in selected}

    def origin(self, key: Key) -> Array:
        """Return the weights of `key` from which the next pseudo-gradient is measured.

        They are the unsent external update if there is one, and otherwise `pushed_weights`.
        """
        if key in self.external_updates:
            return self.external_updates[key]
        return self.pushed_weights(key)

    def pushed_weights(self, key: Key) -> Array:
        """Return the weights of `key` up to which the servers have this worker's progress.

        They are the pending round's sent weights if there are any, and otherwise the global weights.
        """
        if self.pending is not None and key in self.pending.sent:
            return self.pending.sent[key]
        return self.global_weights[key]

    def _contribution(self, sent: Mapping[Key, Array], norms: Mapping[Key, float]) -> Contribution | None:
        """Return the `Contribution` by which the servers judge whether this worker is faulty, or None.

        One is needed only if the job checks for outliers, or if a norm is not finite and there are other workers. In
        the second case it carries a `NonFiniteError`. Without the outlier check, such a contribution aborts the round,
        since no other worker sends one.
        """
        non_finite = [key for key, norm in norms.items() if not math.isfinite(norm)]
        is_checked = self._outlier_factor is not None and self._kv.num_slots >= MIN_WORKERS
        if self._kv.num_slots == 1 or not (is_checked or non_finite):
            return None

        factor = self._outlier_factor or math.inf
        contribution = Contribution(Magnitude(self.sent_norm, self.sent_steps, factor))
        if non_finite:
            key = non_finite[0]
            count = int(np.count_nonzero(~np.isfinite(host_view(sent[key], key))))
            message = f"key {key!r}, worker {self._kv.rank}: the pseudo-gradient is NaN or infinite"
            contribution.error = NonFiniteError(message, key=key, rank=self._kv.rank, count=count)
        return contribution

    def _take_external_updates(self, norms: Mapping[Key, float], frozen: Container[Key]) -> dict[Key, NDArray]:
        """Remove and return the unsent external updates, which replace the global weights in the round that begins.

        If no round is pending, the result also has the current global weights of frozen keys whose progress has just
        stopped. Setting those clears their outer momentum.
        """
        updates = self.external_updates
        self.external_updates = {}

        # With a pending round, the global weights are out of date, so they must not be written back.
        if self.pending is not None:
            return updates

        # Setting a frozen key to its global weights clears its outer momentum, which would keep moving it.
        idle = {key for key, norm in norms.items() if norm == 0 and key in frozen}
        newly_idle = sorted(idle - self._idle, key=str)
        self._idle = idle
        return {key: self.global_weights[key].copy() for key in newly_idle} | updates

    def _make_pending(self, round: RoundInFlight) -> None:
        """Make `round` the pending round, and move the count in `local_steps` to `round.steps`.

        A previous pending round becomes its fallback, and loses its own handle and fallback.
        """
        previous = self.pending
        if previous is not None:
            # The new round's pull includes the result of the previous round. Only one fallback is kept, to bound the
            # memory.
            previous.handle = None
            previous.fallback = None
        round.fallback = previous
        round.steps = self.local_steps
        self.pending = round
        self.local_steps = 0

    def _send_external_updates(self, round: RoundInFlight) -> None:
        """Set the round's external updates on the servers and clear their momentum, on the lowest live rank."""
        updates = round.external_updates
        if not updates:
            return

        # `workers` lists the live ranks, lowest first.
        if self._kv.rank == self._kv.workers[0]:
            values = [in_job_dtype(value, self.global_weights[key]) for key, value in updates.items()]
            self._kv.set_value(list(updates), values, reset_optimizer=True)

    def _pull_applied_chunks(self) -> None:
        """Pull the global weights after an aborted round, ignoring errors.

        Servers abort a round chunk by chunk, so they have applied the chunks that a rank sent before it failed. The
        next pseudo-gradient must be measured from their weights, or it would contain that progress a second time.
        """
        with suppress(KVStoreError):  # The caller raises the original error.
            self._kv.pull(list(self.global_weights), out=list(self.global_weights.values()))

    def _undo(self, round: RoundInFlight) -> None:
        """Restore the state from before the aborted `round`, so that the next round sends its progress.

        Its fallback becomes pending again, its steps return to `local_steps`, and its external updates count as unsent
        unless there are newer ones. Each piggyback gets `after_abort`.
        """
        self.pending = round.fallback
        self.external_updates = round.external_updates | self.external_updates
        self.local_steps += round.steps
        if self.piggybacks is not None:
            self.piggybacks.after_abort()


def pull_targets(fragments: Iterable[Fragment]) -> dict[Key, NDArray]:
    """Return the arrays that these fragments' rounds pull into, by key: global weights and piggybacks' tables."""
    targets: dict[Key, NDArray] = {}
    for fragment in fragments:
        targets |= fragment.global_weights
        for piggyback in fragment.piggybacks or ():
            targets[piggyback.key] = piggyback.table
    return targets


def _non_finite_weights(error: NonFiniteError) -> NonFiniteError:
    """Return a new `NonFiniteError` with the facts of `error`, and a message about weights instead of gradients.

    The store's advice for a non-finite gradient is to continue, which does not hold for weights.
    """
    advice = remedy(
        script="The servers keep the last synchronized model. To continue, restore that worker's weights and its inner "
        "optimizer's state, for example from a checkpoint",
        command="Lower the learning rate, or train in bf16 or float32 instead of fp16",
    )
    message = (
        f"the weights {error.key!r} of worker {error.rank} contain NaN or infinity, so all workers skip this round. "
        f"{advice}"
    )
    return NonFiniteError(message, **error.facts)
