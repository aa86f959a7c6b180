"""`LocalSteps` (DiLoCo): workers run local steps; the servers apply an outer optimizer to the mean pseudo-gradient.

Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", arXiv 2311.08105. One round:

- Each worker w takes H steps with its inner optimizer, from the shared weights x to x_w.
- It pushes the pseudo-gradient x - x_w.
- The servers average over the workers and take one step of the outer optimizer, `diloco`: SGD with Nesterov momentum.
  By default they flatten the singular values of the mean first (`optimizer/spectral`).
- All workers continue from the new x. Their inner optimizers keep their state.

A worker thus communicates once every H steps, and its traffic can be compressed to two bits per element.

Two techniques from "Streaming DiLoCo" (arXiv 2501.18512) hide that communication. With a `delay`, workers keep training
while a round is in flight. When its result x is applied, x_w becomes x + (x_w - x_s), where x_s is the value that x_w
had when it was sent; x_w - x_s counts towards the next round. With `fragments`, groups of arrays synchronize at
staggered steps, which spreads the traffic evenly.

Weights y that the user loads between rounds (`set_weights`) are not treated as a pseudo-gradient. Before its next push,
rank 0 sets the servers' x to y, uncompressed, and pushes y - x_w. Other workers need not know about it: their pushes
stay small.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Annotated, Any, cast
from weakref import WeakKeyDictionary

import numpy as np
from msgspec import Meta

from kvstore.compression.copies import LazyDifference, copy_past_caches
from kvstore.compression.policy import AUTO
from kvstore.errors import ArrayError, ConfigError, KVStoreError
from kvstore.local_steps.fragments import Fragment, dealt, is_void, wait_for_round
from kvstore.local_steps.jumps import distance, warn_of_dropped
from kvstore.local_steps.outer import aliased, is_default, outer_optimizer, sync_interval
from kvstore.local_steps.pace import Pace, note_round, steps_after
from kvstore.machines.handle import Handle
from kvstore.machines.interrupts import held
from kvstore.optimizer.rules import Decay, Merge
from kvstore.optimizer.schedules import Rate
from kvstore.optimizer.spec import OptimizerSpec
from kvstore.parameters import convert_value, wrong_parameter
from kvstore.store import KVStore
from kvstore.terms import Key
from kvstore.values.arrays import (
    Template,
    check_match,
    check_writable,
    describe,
    host_view,
    is_immutable,
    like,
    write_into,
)
from kvstore.values.dtypes import NDArray, as_bytes_view, is_float
from kvstore.values.keys import mirrored, single_values

SPEEDS = "LocalSteps: speeds"
"""The key of `Pace.speeds`."""


_LATEST: WeakKeyDictionary[KVStore, object] = WeakKeyDictionary()
"""The token of the `LocalSteps` that was made last on each store, which has set its optimizer, compression and keys."""


class LocalSteps:
    """Local SGD with an outer optimizer (DiLoCo), for arrays of any library. It communicates every `sync_every` steps::

        local = kvstore.LocalSteps(kv, weights, sync_every=100)
        weights = local.start
        for batch in data:                                  # this worker's shard
            weights = update(weights, batch)                # any inner optimizer; never reset it
            weights = local.step(weights)                   # every 100th call synchronizes

    All ranks must create it at the same point and call `step` the same number of times. It sets the store's optimizer
    and compression, so a store supports only one instance at a time: the one created last.
    """

    def __init__(
        self,
        kv: KVStore,
        arrays: Mapping[Any, Any],
        every: int | None = None,
        *,
        sync_every: int | None = None,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        outer_merge: Merge | None = None,
        compression_params: Mapping[str, Any] | str | None = AUTO,
        delay: int = 0,
        fragments: int = 1,
        balance: bool = False,
        learning_rate: float | None = None,
        momentum: float | None = None,
    ) -> None:
        """Args:
            kv: a synchronous store.
            arrays: a mapping, possibly nested, from names to floating-point arrays. They are overwritten with rank 0's
                values. Jax arrays are immutable, so continue from `start` instead.
            sync_every: the number of steps per round, H in the paper; typically 20 to 500. None means 100.
            outer_lr, outer_momentum: settings of the outer optimizer, SGD with Nesterov momentum. If neither is given,
                the rate is 1 and the momentum rises from 0 to 0.5 over 16 rounds. If one is given, the other is
                DiLoCo's 0.7 or 0.9. Momentum defaults to 0 if `sync_every` is below 50 or the codec uses error
                feedback, and without momentum the rate defaults to 1.
            outer_merge: 'spectral' takes the square roots of the singular values of the mean pseudo-gradient, and keeps
                its norm; 'mean' is the plain mean. None means 'spectral', unless `outer_lr` or `outer_momentum` is
                given or the codec uses error feedback.
            compression_params: as in `KVStore.set_gradient_compression`; None sends full precision.
            delay: the number of steps between starting a round and applying its result; less than `sync_every`.
            fragments: the number of groups of arrays that synchronize in turn, `sync_every / fragments` steps apart.
            balance: let stragglers take fewer steps per round, so that no worker waits. `steps` then counts the fastest
                worker's steps. Ranks call `step` different numbers of times, so loop `while local.steps < total`.
            every, learning_rate, momentum: aliases of `sync_every`, `outer_lr` and `outer_momentum`.

        Raises:
            ConfigError: the store is asynchronous or a gossip store.
            ParameterError: a parameter is out of range, or a codec with error feedback is combined with momentum or
                the spectral merge.
            ArrayError: an array is read-only or not floating-point.
        """  # fmt: skip
        if not isinstance(kv, KVStore) or not kv.is_capable("optimizer") or kv.type.endswith("_async"):
            name = kv.type if isinstance(kv, KVStore) else type(kv).__name__
            raise ConfigError(f"LocalSteps requires a synchronous store such as 'dist_sync', got {name!r}")
        named = _checked(arrays)
        every = sync_interval(sync_every, every)
        learning_rate = aliased(Rate, outer_lr=outer_lr, learning_rate=learning_rate)
        momentum = aliased(Decay, outer_momentum=outer_momentum, momentum=momentum)
        delay = convert_value(delay, Annotated[int, Meta(ge=0, lt=every)], "delay", "LocalSteps")
        most = min(every, len(named))
        fragments = convert_value(fragments, Annotated[int, Meta(ge=1, le=most)], "fragments", "LocalSteps")
        outer = outer_optimizer(learning_rate, momentum, every, compression_params, outer_merge)
        self.kvstore = kv
        self.sync_every = self.every = every
        self.delay = delay
        self.steps = 0
        """Steps that the training has behind it. A worker in the place of a lost one, and a job that was resumed,
        do not begin at 0: so train `while local.steps < total`."""
        self.frozen: Container[Key] = ()
        """The names of arrays that are no longer trained. The outer momentum does not move them."""
        self._token = _take_over(kv, outer, compression_params)
        self._balance = balance
        self._pace = Pace(every, kv.rank, kv.num_workers)
        if balance:
            kv.broadcast(SPEEDS, self._pace.speeds, out=self._pace.speeds)
        self._common = self._broadcast(named)
        """What all workers went on from after the last round. Only pulls may write to it: it may be the store's."""
        self.steps = steps_after(kv, kv.joined_at, every) if kv.joined_at else 0
        self._synced = True
        """Whether all workers have the same values, once they have applied the result of the last round."""
        self._fragments = dealt(list(named), fragments, every)
        self._loaded: dict[Key, NDArray] = {}
        """Values from `set_weights` that wait for their next round."""
        self._restored: bool | None = None
        """From `load_state_dict` to the next step: whether the servers have the values that belong to that state."""
        self.start = self._written(arrays, self._common.items())
        """The arrays with rank 0's values: `arrays` itself, or new ones where nobody can write into them."""

    def step(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Call it after each step of the inner optimizer. Every `sync_every` calls, it synchronizes the workers.

        Args:
            arrays: the current values, with the initial names, shapes and dtypes.

        Returns:
            The values to continue from: `arrays` itself, updated in place after a round. Immutable arrays are replaced
                by new ones.

        Raises:
            ParameterError, ArrayError: names, shapes or dtypes have changed. The call does not count as a step.
            ConfigError: a newer LocalSteps uses this store.
            NonFiniteError: one rank's weights contain NaN or infinity. All ranks raise it in the same step.
            KVStoreError: a worker was lost or timed out.

        After the last two, no value has changed. Training may continue after them or after Ctrl-C, and the call counts
        as a step.
        """
        self._check_latest()
        steps, begin, end = self._due()
        named = self._fitting(arrays) if begin or end or not self.steps or self._restored is False else {}
        if self._restored is False:
            self.set_weights(named)
        self._restored = None
        for fragment in self._fragments if not self.steps else ():
            first = (distance(self._base(fragment, key), host_view(named[key], key)) for key in fragment.keys)
            fragment.warnings.first_step = math.hypot(*first)
        self.steps = steps
        self._synced = bool(begin) and not self.delay and len(self._fragments) == 1
        self._pace.count()
        try:
            with held(), self._borrowing():  # Ctrl-C ends waits only: all ranks have to begin equally many rounds
                for fragment in begin:
                    self._begin(fragment, named, waits=not self.delay)
                if begin and self.kvstore.replaces:  # a replacement skips ahead to the others' step
                    before = steps_after(self.kvstore, self.kvstore.round - 1, self.every)
                    self.steps = max(self.steps, before - before % self.every + (begin[0].shift or self.every))
                if begin and begin[0] is self._fragments[0]:
                    note_round(self.kvstore, self.steps)
                for fragment in end:
                    self._wait(fragment)
                return self._take_up(end, arrays, named) if end else arrays
        finally:
            self._pace.go_on()

    def finish(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Synchronize all workers with a final, shorter round. Every rank must call it after the same step.

        It does nothing if they already have the same weights. Training may continue, with rounds at the usual steps.
        With `balance`, `steps` first advances to a multiple of `sync_every`. Result and errors are as in `step`.
        """
        self._check_latest()
        named = self._fitting(arrays)
        if self._restored is False:
            self.set_weights(named)
        while self._balance and self.steps % self.every:  # ranks stop at different counts, so some may be a round ahead
            arrays = self.step(arrays)
        with held(), self._borrowing():
            arrays = self._complete([fragment for fragment in self._fragments if fragment.sent], arrays)
            if not self._synced:
                named, self._restored, self._synced = self._fitting(arrays), None, True
                fragments = [fragment for fragment in self._fragments if fragment.keys]
                for fragment in fragments:
                    self._begin(fragment, named, waits=True)
                note_round(self.kvstore, self.steps)
                arrays = self._complete(fragments, arrays)
        return arrays

    def _complete(self, fragments: list[Fragment], arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        for fragment in fragments:
            self._wait(fragment)
        return self._take_up(fragments, arrays, self._fitting(arrays))

    @property
    def syncs_next(self) -> bool:
        """Whether the next call of `step` sends weights or writes them."""
        _, begin, end = self._due()
        return bool(begin or end)

    def set_weights(self, arrays: Mapping[Any, Any]) -> None:
        """Continue from weights that were loaded or reinitialized. Call it before the next update modifies them.

        The change is not compressed, averaged or scaled by the outer optimizer, whose momentum for these arrays is
        reset. All workers get rank 0's values in the next round, whether or not they make the same call.

        Args:
            arrays: all of the arrays, or only those that changed.

        Raises:
            ParameterError, ArrayError: names, shapes or dtypes have changed.
        """
        named = self._fitting(arrays, whole=False)
        if not self._restored:  # otherwise they are this worker's part of the checkpoint
            self._loaded |= {key: host_view(array, key).copy() for key, array in named.items()}
            self._restored = False if self._restored is False and len(named) < len(self._common) else None

    def rebind(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Train a different set of arrays from now on. Every rank must call it with the same names, at the same step.

        New arrays, and those with a different shape or dtype, get rank 0's values. The others are not affected. The
        result is as in `step`, and the errors are as in the constructor.
        """
        named = _checked(arrays)
        forms = {key: describe(array, key) for key, array in named.items()}
        kept = {
            key: common
            for key, common in self._common.items()
            if key in forms and (forms[key].shape, forms[key].dtype) == (common.shape, common.dtype)
        }
        for fragment in self._fragments:
            if fragment.answer is not None:
                is_void(fragment.answer)  # waits for the round in flight
        new = self._broadcast({key: array for key, array in named.items() if key not in kept})
        for fragment in self._fragments:
            fragment.keys = [key for key in fragment.keys if key in kept]
            by_key: list[dict[Key, Any]] = [*fragment.sent, fragment.loaded, fragment.gaps, self._loaded]
            for values in by_key:
                for key in values.keys() - kept.keys():
                    del values[key]
        for key in new:
            min(self._fragments, key=lambda fragment: len(fragment.keys)).keys.append(key)
        self._common = kept | new
        return self._written(arrays, new.items())

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's state: its step count and, if a round is in flight, the values that it sent.

        It waits for such a round, which may be aborted. `kv.save(path)` saves the model and the outer momentum on the
        servers. With both, and the worker's own arrays and inner optimizer, training resumes bit for bit.
        """
        sent: dict[Key, NDArray] = {}
        loaded, synced = dict(self._loaded), self._synced
        for fragment in self._fragments:
            void = fragment.answer is not None and is_void(fragment.answer)
            loaded, synced = (fragment.loaded | loaded, False) if void else (loaded, synced)
            for values in fragment.sent[:-1] if void else fragment.sent:
                sent |= values
        checksum = _checksum(self._common.values())
        return {"steps": self.steps, "sent": sent, "loaded": loaded, "checksum": checksum, "synced": synced}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a `state_dict`. Call `kv.load(path)` before it, and restore the worker's own arrays after it.

        Without `kv.load`, all workers continue from rank 0's arrays, and the outer momentum is reset.
        """
        if not isinstance(state, Mapping) or not isinstance(state.get("steps"), int) or "sent" not in state:
            raise wrong_parameter("LocalSteps", "state", state, "the result of state_dict")
        for fragment in self._fragments:
            if fragment.answer is not None:
                is_void(fragment.answer)  # a round in flight must not write later
        self.kvstore.pull(list(self._common), out=list(self._common.values()))
        self.steps = state["steps"]
        if "checksum" in state:
            self._restored = state["checksum"] == _checksum(self._common.values())
        else:  # written by an earlier version
            self._restored = self.kvstore.round > 0 or self.steps < self.every
        self._synced = self._restored and bool(state.get("synced"))
        sent, loaded = (state.get(part, {}) if self._restored else {} for part in ("sent", "loaded"))
        self._loaded = {key: host_view(loaded[key], key) for key in self._common if key in loaded}
        for fragment in self._fragments:
            values = {key: host_view(sent[key], key) for key in fragment.keys if key in sent}
            fragment.sent, fragment.answer, fragment.loaded, fragment.gaps = [values] if values else [], None, {}, {}

    def _check_latest(self) -> None:
        if _LATEST[self.kvstore] is not self._token:
            raise ConfigError(
                f"a newer LocalSteps has taken over this {self.kvstore.type!r} store, which supports only one at a "
                "time: create one for the arrays of all models, LocalSteps(kv, {'first': ..., 'second': ...})"
            )

    def _broadcast(self, named: Mapping[Key, Any]) -> dict[Key, NDArray]:
        """Return rank 0's values on the host, in the store's own copy if it has one. Writable arrays get them too."""
        outs = {key: host_view(array, key).copy() if is_immutable(array) else array for key, array in named.items()}
        if outs:
            self.kvstore.broadcast(list(named), list(named.values()), out=list(outs.values()))
        lent = {key: self.kvstore.borrow_pulled_copy(key) for key in outs}
        return {
            key: host_view(out, key).copy() if lent[key] is None else lent[key].reshape(describe(out, key).shape)
            for key, out in outs.items()
        }

    @contextmanager
    def _borrowing(self) -> Iterator[None]:
        """Rounds that end within this block need no copy of the weights that they sent, unless they fail."""
        try:
            yield
        finally:
            for fragment in self._fragments:
                fragment.keep_sent()

    def _due(self) -> tuple[int, list[Fragment], list[Fragment]]:
        """Return the count after the next step, the fragments whose round begins in it, and those whose round ends."""
        steps = self._pace.after(self.steps)
        begin, end = [], []
        for fragment in self._fragments:
            if not fragment.keys and not (self._balance and fragment is self._fragments[0]):
                continue  # `rebind` has removed its arrays
            # A fragment's rounds begin at `shift` plus multiples of `every`. With `balance` a step may jump past one.
            rounds, age = divmod(steps - fragment.shift, self.every)
            if begins := rounds > (self.steps - fragment.shift) // self.every:
                begin.append(fragment)
            if age >= self.delay and (begins or fragment.sent):
                end.append(fragment)
        return steps, begin, end

    def _base(self, fragment: Fragment, key: Key) -> NDArray:
        """Return the values from which this worker's progress counts: loaded, last sent, or the common ones."""
        sent = fragment.sent[-1] if fragment.sent else {}
        return self._loaded.get(key, sent.get(key, self._common[key]))

    def _begin(self, fragment: Fragment, named: Mapping[Key, Any], waits: bool) -> None:
        """Send what this worker has learnt since it last did, or since the common values. Errors surface in `_wait`."""
        values = {
            key: host_view(named[key], key) if waits else host_view(named[key], key).copy() for key in fragment.keys
        }
        progress: list[Any] = [LazyDifference(self._base(fragment, key), value) for key, value in values.items()]
        sizes = {key: change.norm for key, change in zip(values, progress, strict=True)}
        fragment.warnings.round(math.hypot(*sizes.values()), self.steps)
        fragment.loaded = {key: self._loaded.pop(key) for key in fragment.keys if key in self._loaded}
        fragment.pin({key for key, size in sizes.items() if not size and key in self.frozen}, self._common)
        leads = self.kvstore.rank == self.kvstore.workers[0]
        fragment.gaps = {
            key: max(distance(array, self._common[key]) / 2, 4 * sizes[key])
            for key, array in fragment.loaded.items()
            if sizes[key] and not leads
        }
        fragment.sent, fragment.borrowed = [*fragment.sent[-1:], values], waits
        keys, common = list(fragment.keys), [self._common[key] for key in fragment.keys]
        if self._balance and fragment is self._fragments[0]:
            keys, common = [*keys, SPEEDS], [*common, self._pace.speeds]
            progress = [*progress, self._pace.take_own_speed()]
        try:
            if fragment.loaded and leads:
                self.kvstore.set_value(list(fragment.loaded), list(fragment.loaded.values()), reset_optimizer=True)
            fragment.answer = self.kvstore.pushpull_async(keys, progress, out=common)
        except KVStoreError as error:
            fragment.answer = Handle("a round of LocalSteps")
            fragment.answer.fail(error)

    def _wait(self, fragment: Fragment) -> None:
        """Wait for the new common values. What was sent has arrived also if this fails, unless the round is void."""
        answer, fragment.answer = fragment.answer, None
        if answer is None:  # an earlier wait failed, or state was loaded: pull the result again
            answer = self.kvstore.pull_async(fragment.keys, out=[self._common[key] for key in fragment.keys])
        if is_void(answer):
            fragment.sent.pop()
            fragment.borrowed = False
            self._synced = False
            self._loaded = fragment.loaded | self._loaded
        wait_for_round(answer)
        warn_of_dropped(fragment.loaded, fragment.gaps, self._common)
        fragment.loaded, fragment.gaps = {}, {}
        if fragment is self._fragments[0]:
            self._pace.adapt_to_speeds()

    def _take_up(
        self, fragments: list[Fragment], arrays: Mapping[Any, Any], named: Mapping[Key, Any]
    ) -> Mapping[Any, Any]:
        """Go on from the new common values, with what the worker has learnt since it sent its own."""
        values = (
            (key, self._common[key] if fragment.borrowed else self._common[key] + (host_view(named[key], key) - sent))
            for fragment in fragments
            for key, sent in fragment.sent[-1].items()
            if key not in self._loaded  # weights that were loaded since take the place of this result
        )
        written = self._written(arrays, values)
        for fragment in fragments:
            fragment.sent = []
        return written

    def _fitting(self, arrays: Mapping[Any, Any], whole: bool = True) -> dict[Key, Any]:
        """Return the arrays by name, in their first order. Raises unless they are like the first ones, or a part."""
        named = _checked(arrays)
        if differing := named.keys() ^ self._common.keys() if whole else named.keys() - self._common.keys():
            listed = ", ".join(sorted(map(str, differing))[:3])
            allowed = (
                f"the names that were passed initially; these differ: {listed}. Call rebind if the model has changed"
            )
            raise wrong_parameter("LocalSteps", "arrays", list(named), allowed)
        for key, array in named.items():
            first = Template(self._common[key].shape, self._common[key].dtype)
            check_match(first, array, key, "call rebind if the model has changed: the array")
        return {key: named[key] for key in self._common if key in named}

    def _written(self, arrays: Mapping[Any, Any], values: Iterable[tuple[Key, NDArray]]) -> Mapping[Any, Any]:
        """Write the values into `arrays` and return it, or return new arrays where they are immutable."""
        named, renewed = dict(single_values(arrays, None, "LocalSteps")), False
        for key, value in values:
            if is_immutable(named[key]):
                named[key], renewed = like(describe(named[key], key), value), True
            else:
                write_into(named[key], value, key, copy=copy_past_caches)
        return cast(Mapping[Any, Any], mirrored(arrays, list(named.values()))) if renewed else arrays


def _take_over(kv: KVStore, outer: OptimizerSpec, compression_params: Mapping[str, Any] | str | None) -> object:
    """Set the store's optimizer and compression, and return the token of its new owner."""
    kv.set_optimizer(outer)
    if is_default(outer):  # a resumed job keeps the settings it began with, whatever the default was then
        kv.restore_optimizer_settings()
    token = _LATEST[kv] = object()
    if compression_params is not None:
        kv.set_gradient_compression(compression_params)
    elif kv.is_capable("compression"):
        kv.clear_gradient_compression()
    return token


def _checked(arrays: Mapping[Any, Any]) -> dict[Key, Any]:
    """Return the arrays by name. Raises unless they are floating-point, and either writable or immutable by nature."""
    if not isinstance(arrays, Mapping) or not arrays:
        allowed = "a mapping from names to arrays, such as dict(enumerate(arrays))"
        raise wrong_parameter("LocalSteps", "arrays", type(arrays), allowed)
    named = dict(single_values(arrays, None, "LocalSteps"))
    for key, array in named.items():
        template = describe(array, key) if is_immutable(array) else check_writable(array, key)
        if not is_float(template.dtype):
            raise ArrayError(
                f"key {key!r} has dtype {template.dtype.name}: only floating-point arrays can be trained", key=key
            )
    return named


def _checksum(arrays: Iterable[NDArray]) -> int:
    """Return a number that depends on the arrays' bytes, and not on their order."""
    return sum(zlib.crc32(as_bytes_view(np.ravel(array))) for array in arrays)
