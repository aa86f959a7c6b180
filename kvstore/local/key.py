"""What a local store keeps of one key, and what a push does to it.

A push brings a list of arrays, usually one for each device; an array's index in it is its position. With compression
each position is encoded and decoded as if it were a worker. `current(array)` makes the array's device the current one.
"""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np

from kvstore.checkpoint.state import filled_encoder
from kvstore.compression.codec import Context, Params
from kvstore.compression.conversions import moved_to, on_host
from kvstore.compression.encoder import EncodedChunk, KeyEncoder, Prepared
from kvstore.compression.policy import RAW, CompressionPolicy
from kvstore.compression.sent_share import SentShare
from kvstore.errors import CheckpointError
from kvstore.optimizer.spec import Optimizer
from kvstore.shared_types import Key
from kvstore.store import Updater
from kvstore.values.arrays import (
    current,
    describe,
    flattened,
    host_view,
    steps_on,
    sum_in_order,
)
from kvstore.values.counters import Counters
from kvstore.values.cupy_batches import Writes
from kvstore.values.dtypes import NDArray, accumulator, is_float
from kvstore.values.state import (
    CODEC,
    LOCAL_INCREMENTS,
    MASTER,
    OPTIMIZER,
    RESIDUAL,
    SERVER_INCREMENTS,
    VALUE,
    Arrays,
    below,
    prefixed,
)

MOST_POSITIONS = 4096
"""`restore` refuses a file that names a higher position, since it makes an encoder for each."""


class LocalKey:
    """Value, optimizer state, residuals and counters of one key."""

    trainable = True
    """False for a key that holds the sum of its last push: no optimizer, updater or codec applies to it."""

    def __init__(self, key: Key, value: Any) -> None:
        """Make a key with a copy of `value`, which is an array of any library."""
        self.key = key
        self.counters = Counters()
        self.raw = SentShare()
        self.template = describe(value, key)
        self.master: Any = host_view(value, key).reshape(-1).astype(accumulator(self.template.dtype))
        """The flat value, in float32 for half-precision keys. It is a CuPy array where a sum was left on a device."""
        self.state: dict[str, NDArray] | None = None
        """The optimizer's arrays, or None before its first update."""
        self.step = 0
        self.encoders: list[KeyEncoder] = []
        """Each position in the list of pushed arrays has an encoder, which holds its residual."""
        self.increments: Any = None
        """The flat sum of all pushes under a codec that sends only its changes (ef21); else None."""
        self.contributors = 0
        """From how many positions of the list the increments came."""

    @property
    def sent(self) -> list[SentShare]:
        """What got through of each array of the list, and of pushes that were summed as they were."""
        return [self.raw, *(encoder.sent for encoder in self.encoders)]

    @property
    def n(self) -> int:
        return int(self.master.size)

    def value(self) -> Any:
        """Return the flat value in the key's type, on the master's device. Half precision may overflow to infinity."""
        with current(self.master), np.errstate(over="ignore"):
            return self.master.astype(self.template.dtype, copy=False)

    def read(self, outs: Sequence[Any], writes: Writes, value: Any = None) -> Any:
        """Write the value into every out; without any, return a new array like the one given to `init`.

        `value` is the result of `value()`, if the caller has it.
        """
        self.counters.pulls += 1
        value = self.value() if value is None else value
        self.counters.pulled_bytes += int(value.nbytes)
        for out in outs:
            writes.write(out, value, self.key)
        return None if outs else writes.like(self.template, value, self.key)

    # --- a push: `fit` checks and changes no value, `reduce` sums, the others set the value ------------------------

    def fit(
        self, arrays: Sequence[Any], policy: CompressionPolicy | None, on_device: bool
    ) -> tuple[Sequence[Any], Sequence[Prepared]]:
        """Return the flat arrays, and how each is to be encoded. The latter is empty if they are summed raw.

        Raises:
            NonFiniteError: one of them is to be compressed and holds NaN or infinity.
            ParameterError: the policy names a codec for a key that cannot be compressed.
        """
        dtype = self.template.dtype
        flats = [flattened(array, self.key, dtype, on_device) for array in arrays]
        if (params := self.params(policy)) is None:
            return flats, ()
        turn = self.counters.pushes + 1
        prepared = []
        for encoder, flat in zip(self.encoders_for(len(flats)), flats, strict=True):
            with current(flat):
                prepared.append(encoder.prepare(flat, params, turn))
        return flats, prepared

    def params(self, policy: CompressionPolicy | None) -> Params | None:
        """Return the parameters of the next push's encoders, or None if its arrays are summed as they are."""
        dtype = self.template.dtype
        params = RAW if policy is None or not self.trainable else policy.params_for(self.key, self.n, dtype)
        raw = params.type == RAW.type and not params.momentum
        is_plain = not is_float(dtype) or (raw and all(encoder.residual is None for encoder in self.encoders))
        return None if is_plain else params

    def encoders_for(self, positions: int) -> list[KeyEncoder]:
        while len(self.encoders) < positions:
            self.encoders.append(self._new_encoder())
        return self.encoders[:positions]

    def count_raw(self, flats: Sequence[Any]) -> None:
        """Note a push whose arrays are summed as they are."""
        self._forget_increments()
        self.counters.sent_bytes += self._count_push(len(flats))
        self.raw.count_raw(self.n * len(flats), self.counters.pushes)

    def count_encoded(
        self, pushes: Sequence[Prepared], chunks: Sequence[Sequence[EncodedChunk]], decode_seconds: float
    ) -> None:
        """Note a push that was encoded and summed with other keys. `chunks` are those of each position."""
        self._forget_increments()
        self._count_push(len(pushes))
        self.counters.sent_bytes += sum(chunk.nbytes for position in chunks for chunk in position)
        self.counters.encode_seconds += sum(push.done.seconds for push in pushes if push.done is not None)
        self.counters.decode_seconds += decode_seconds

    def _count_push(self, positions: int) -> int:
        """Return the push's uncompressed bytes."""
        self.counters.pushes += 1
        self.counters.raw_bytes += (size := positions * self.n * self.template.dtype.itemsize)
        return size

    def reduce(self, flats: Sequence[Any], prepared: Sequence[Prepared]) -> Any:
        """Return the sum (n,) of a push in the accumulator's type, in list order; every array is encoded if one is."""
        if not prepared:
            self.count_raw(flats)
            return sum_in_order(flats, self.template.dtype)
        self._count_push(len(flats))
        with current(flats[0]):
            return self._sum_encoded(flats, prepared)

    def set_value(self, value: NDArray) -> None:
        self.master = value.reshape(-1).astype(accumulator(value.dtype))

    def replace(self, total: Any) -> None:
        """Let the sum be the value. The key keeps `total` itself, so the caller must not change it."""
        self.master = total

    def update(self, rule: Optimizer[Any], total: Any) -> None:
        """Let the optimizer update the value by the sum, on the host. If it fails, the value is as it was."""
        value = on_host(self.master)
        gradient = on_host(total)
        shape = self.template.shape
        turn = self.step + 1
        self.master, self.state = rule.checked_update(self.key, shape, 0, value, gradient, self.state, turn)
        self.step += 1

    def update_by(self, updater: Updater, total: Any) -> None:
        """Let a Python function change the value. If it fails, the value is as it was."""
        shape = self.template.shape
        value = on_host(self.master).copy()
        updater(self.key, on_host(total).reshape(shape), value.reshape(shape))
        self.master = value.copy()  # the function may have kept its argument

    # --- everything that `save` keeps, by the names of `kvstore/values/state` ------------------------------------

    def arrays(self) -> Arrays:
        """Return what `save` keeps. 'codec/3/NAME' belongs to position 3; the positions' residuals are concatenated."""
        shape = self.template.shape
        arrays: Arrays = {VALUE: on_host(self.value()).reshape(shape)}
        if self.master.dtype != self.template.dtype:
            arrays[MASTER] = on_host(self.master).reshape(shape)
        arrays |= prefixed(OPTIMIZER, self.state or {})
        encoder_states = [encoder.state() for encoder in self.encoders]
        if any(RESIDUAL in state for state in encoder_states):
            nothing = np.zeros(self.n, np.float32)
            arrays[RESIDUAL] = np.concatenate([state.pop(RESIDUAL, nothing) for state in encoder_states])
        for position, state in enumerate(encoder_states):
            arrays |= prefixed(f"{CODEC}{position}/", state)
        if self.increments is not None:
            arrays[f"{LOCAL_INCREMENTS}{self.contributors}"] = on_host(self.increments)
        return arrays

    def restore(self, path: str, arrays: Arrays, step: int) -> None:
        """Let a new key take up the rest of what `arrays` returned, beside the value. Raises CheckpointError."""
        if MASTER in arrays:
            self.master = arrays[MASTER].reshape(-1)
        self.restore_optimizer(arrays, step)
        positions: defaultdict[int, Arrays] = defaultdict(dict)
        if RESIDUAL in arrays and self.n:
            for position, residual in enumerate(arrays[RESIDUAL].reshape(-1, self.n)):
                positions[position][RESIDUAL] = residual
        for name, array in arrays.items():
            if not name.startswith(CODEC) or name.startswith(SERVER_INCREMENTS):
                continue  # a job's servers wrote those, and they go with the files of its ranks
            summed = name.startswith(LOCAL_INCREMENTS)
            number, _, part = name.removeprefix(LOCAL_INCREMENTS if summed else CODEC).partition("/")
            if not (number.isdecimal() and int(number) <= MOST_POSITIONS):
                text = f"{path}: key {self.key!r} has an unknown entry {name!r} in its codec state"
                raise CheckpointError(text, path=path, key=self.key)
            if summed:
                self.increments = array
                self.contributors = int(number)
            else:
                positions[int(number)][part] = array
        for position in range(max(positions, default=-1) + 1):
            self.encoders.append(filled_encoder(path, self._new_encoder(), positions[position]))

    def restore_optimizer(self, arrays: Arrays, step: int) -> None:
        """Take up the optimizer's arrays; without any it starts afresh."""
        self.state = below(OPTIMIZER, arrays) or None
        self.step = step

    # --- compression ----------------------------------------------------------------------------------------------

    def _new_encoder(self) -> KeyEncoder:
        template = self.template
        place = len(self.encoders)
        return KeyEncoder(self.key, self.n, template.dtype, place=place, shape=template.shape, raw_on_error=True)

    def _forget_increments(self) -> None:
        if self.increments is not None:
            self.increments = None
            for encoder in self.encoders:
                encoder.forget_codec()

    def _sum_encoded(self, flats: Sequence[Any], prepared: Sequence[Prepared]) -> Any:
        codec = prepared[0].codec
        accumulates = codec is not None and codec.accumulates
        if not accumulates or self.contributors != len(flats):
            self._forget_increments()
        total = np.zeros_like(flats[0], accumulator(self.template.dtype), shape=(self.n,))
        if accumulates:
            before = np.zeros_like(total) if self.increments is None else self.increments
            self.increments = moved_to(total, before)
            self.contributors = len(flats)
        sources = [steps_on(push.flat, push.encoder.encode(push)) for push in prepared]
        for _ in range(prepared[0].parts):
            start = time.perf_counter()
            chunks = [next(source) for source in sources]
            middle = time.perf_counter()
            self._sum_chunk(chunks, total)
            self.counters.encode_seconds += middle - start
            self.counters.decode_seconds += time.perf_counter() - middle
            self.counters.sent_bytes += sum(chunk.nbytes for chunk in chunks)
        for source in sources:
            next(source, None)  # lets each encoder finish its account of the residual
        return total

    def _sum_chunk(self, chunks: Sequence[EncodedChunk], total: Any) -> None:
        """Write the sum of one chunk of every array to its part of `total`, which is zero.

        What a codec that accumulates has sent is added to all increments before, and their sum counts.
        """
        span = slice(chunks[0].offset, chunks[0].offset + chunks[0].n)
        key = self.key
        turn = self.counters.pushes
        dtype = self.template.dtype
        accumulated = False
        for codec, group in itertools.groupby(chunks, key=lambda chunk: chunk.decoder):
            opened = [
                codec.open(chunk.payload, Context(key, chunk.n, chunk.index, chunk.offset, round=turn, dtype=dtype))
                for chunk in group
            ]
            codec.add_all(opened, (self.increments if codec.accumulates else total)[span])
            accumulated |= codec.accumulates
        if accumulated:
            total[span] += self.increments[span]
