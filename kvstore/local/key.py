"""`LocalKey`: the state of one dense key in a single-process store, and the steps of a push to it.

A push brings a list of arrays, usually one for each device; an array's index in it is its position. With compression
each position is encoded and decoded as if it were a worker. `current(array)` makes the array's device the current one.
"""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from kvstore.checkpoint.state import filled_encoder
from kvstore.compression.codec import Context, Params
from kvstore.compression.conversions import moved_to, on_host
from kvstore.compression.encoder import EncodedChunk, KeyEncoder, PreparedGradient
from kvstore.compression.policy import RAW, CompressionPolicy, for_pseudo_gradients
from kvstore.compression.sent_share import SentShare
from kvstore.errors import CheckpointError
from kvstore.optimizer.spec import Optimizer
from kvstore.shared_types import Key
from kvstore.store import Updater
from kvstore.values.arrays import (
    describe,
    device_context,
    flattened,
    host_view,
    steps_on,
    sum_in_order,
)
from kvstore.values.contribution import PseudoGradient
from kvstore.values.counters import Counters
from kvstore.values.cupy_batches import WriteBatch
from kvstore.values.dtypes import NDArray, accumulator, is_float
from kvstore.values.feedback import Feedback, has_feedback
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

MAX_POSITIONS = 4096
"""The highest position that `restore` accepts in a file, since it creates an encoder for each position."""


class LocalKey:
    """One dense key of a single-process store, with its value, optimizer state, residuals and counters."""

    trainable = True
    """False for a key that holds the sum of its last push: no optimizer, updater or codec applies to it."""

    def __init__(self, key: Key, value: Any) -> None:
        """Make a key from `value`, an array of any library, without optimizer state or encoders.

        The key keeps a flat copy on the host, in the accumulator's dtype, and a template that describes the original.
        """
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
        """The flat sum of all pushes under a codec that sends only changes (ef21), and otherwise None."""
        self.contributors = 0
        """The number of positions, or arrays per push, from which `increments` was summed."""

    @property
    def sent(self) -> list[SentShare]:
        """The statistics of elements sent as nonzero: for uncompressed pushes, then for each position's encoder."""
        return [self.raw, *(encoder.sent for encoder in self.encoders)]

    @property
    def n(self) -> int:
        """The number of elements in the key."""
        return int(self.master.size)

    def value(self) -> Any:
        """Return the flat value in the key's type, on the master's device. Half precision may overflow to infinity.

        If no cast is needed, this is `master` itself and not a copy.
        """
        with device_context(self.master), np.errstate(over="ignore"):
            return self.master.astype(self.template.dtype, copy=False)

    def read(self, outs: Sequence[Any], writes: WriteBatch, value: Any = None) -> Any:
        """Count a pull, and write the value into each array of `outs`.

        Without `outs`, return it as a new array instead.

        The new array has the library and device of the one given to `init`. The caller must flush `writes` afterwards.
        `value` is the result of `value()`, if the caller already has it.
        """
        self.counters.pulls += 1
        value = self.value() if value is None else value
        self.counters.pulled_bytes += int(value.nbytes)
        for out in outs:
            writes.write(out, value, self.key)
        return None if outs else writes.like(self.template, value, self.key)

    # --- a push: `prepare_push` checks and changes no value, `reduce` sums, the others set the value
    # ------------------------

    def prepare_push(
        self, arrays: Sequence[Any], policy: CompressionPolicy | None, on_device: bool
    ) -> tuple[Sequence[Any], Sequence[PreparedGradient]]:
        """Validate a push without changing any value, and return its flat arrays and their prepared encodings.

        The second list is empty if the arrays are to be summed uncompressed. With `on_device`, device arrays stay
        there.

        Raises:
            NonFiniteError: An array that is to be compressed holds NaN or infinity.
            ParameterError: The policy names a codec for a key that cannot be compressed.
        """
        dtype = self.template.dtype
        flats = [flattened(array, self.key, dtype, on_device) for array in arrays]
        if (params := self.params(policy)) is None:
            return flats, ()
        if isinstance(arrays[0], PseudoGradient):
            params = for_pseudo_gradients(params)

        push_number = self.counters.pushes + 1
        prepared = []

        # Each position, an array's index in the pushed list, has its own encoder and residual.
        for encoder, flat in zip(self.encoders_for(len(flats)), flats, strict=True):
            with device_context(flat):
                prepared.append(encoder.prepare(flat, params, push_number))
        return flats, prepared

    def params(self, policy: CompressionPolicy | None) -> Params | None:
        """Return the codec parameters for the next push, or None if its arrays are summed without encoders.

        They come from `policy`, or are `RAW` if there is none or the key is not `trainable`. A key that is not
        floating-point always gives None.

        An uncompressed floating-point key still needs encoders if it has a momentum, or residuals to flush.
        """
        dtype = self.template.dtype
        params = RAW if policy is None or not self.trainable else policy.params_for(self.key, self.n, dtype)
        is_raw = params.type == RAW.type and not params.momentum
        is_plain = not is_float(dtype) or (is_raw and all(encoder.residual is None for encoder in self.encoders))
        return None if is_plain else params

    def feedback(self, policy: CompressionPolicy | None) -> Feedback | None:
        """Return access to the state that pushes of single arrays leave under `policy`, or None if they leave none."""
        params = self.params(policy)
        if params is None or not has_feedback(params):
            return None
        (encoder,) = self.encoders_for(1)

        def roll_back(state: Mapping[str, Any]) -> None:
            """Restore the encoder, and restart the running sum of an accumulating codec."""
            encoder.load_state(state)
            self._forget_increments()

        return Feedback(encoder.state, roll_back)

    def encoders_for(self, positions: int) -> list[KeyEncoder]:
        """Return the encoders of the first `positions` positions, creating the missing ones."""
        while len(self.encoders) < positions:
            self.encoders.append(self._new_encoder())
        return self.encoders[:positions]

    def count_raw(self, flats: Sequence[Any]) -> None:
        """Update the counters for an uncompressed push of `flats`, and drop the state of an accumulating codec."""
        self._forget_increments()
        self.counters.sent_bytes += self._count_push(len(flats))
        self.raw.count_raw(self.n * len(flats), self.counters.pushes)

    def count_encoded(
        self, pushes: Sequence[PreparedGradient], chunks: Sequence[Sequence[EncodedChunk]], decode_seconds: float
    ) -> None:
        """Update the counters for a push that `GpuPush` has encoded and summed, and drop any `increments`.

        `pushes` and `chunks` have one entry for each pushed array. `increments` is the running sum of an accumulating
        codec.
        """
        self._forget_increments()
        self._count_push(len(pushes))
        sent_bytes = sum(chunk.nbytes for position in chunks for chunk in position)
        self.counters.sent_bytes += sent_bytes
        self.counters.encode_seconds += sum(push.done.seconds for push in pushes if push.done is not None)
        self.counters.decode_seconds += decode_seconds

    def _count_push(self, positions: int) -> int:
        """Add a push of `positions` arrays to the counters `pushes` and `raw_bytes`, and return its raw bytes."""
        self.counters.pushes += 1
        self.counters.raw_bytes += (size := positions * self.n * self.template.dtype.itemsize)
        return size

    def reduce(self, flats: Sequence[Any], prepared: Sequence[PreparedGradient]) -> Any:
        """Count a push and return the flat sum of its arrays, in list order and in the accumulator's dtype.

        Encoding updates the residuals. The key's value is not changed.

        The arguments are the results of `prepare_push`. If `prepared` is not empty, every array is encoded and decoded
        first.
        """
        if not prepared:
            self.count_raw(flats)
            return sum_in_order(flats, self.template.dtype)
        self._count_push(len(flats))
        with device_context(flats[0]):
            return self._sum_encoded(flats, prepared)

    def set_value(self, value: NDArray) -> None:
        """Replace `master` by a flat copy of `value`, in the accumulator's dtype.

        Optimizer state and residuals are kept.
        """
        self.master = value.reshape(-1).astype(accumulator(value.dtype))

    def replace(self, total: Any) -> None:
        """Make the sum `total` the new value. The key keeps the array itself, so the caller must not change it."""
        self.master = total

    def update(self, rule: Optimizer[Any], total: Any) -> None:
        """Apply the optimizer to the summed gradient `total` on the host, and advance `step`.

        If the optimizer fails, the value is unchanged.
        """
        value = on_host(self.master)
        gradient = on_host(total)
        shape = self.template.shape
        next_step = self.step + 1
        self.master, self.state = rule.checked_update(self.key, shape, 0, value, gradient, self.state, next_step)
        self.step += 1

    def update_by(self, updater: Updater, total: Any) -> None:
        """Apply a user's updater to a copy of the value on the host, and keep the result unless the updater raises.

        It is called as `updater(key, gradient, value)` with arrays of the key's shape, and changes `value` in place.
        Its return value is ignored, and `step` does not advance.
        """
        shape = self.template.shape
        value = on_host(self.master).copy()
        updater(self.key, on_host(total).reshape(shape), value.reshape(shape))
        self.master = value.copy()  # The updater may have kept its argument.

    # --- everything that `save` keeps, by the names of `kvstore/values/state` ------------------------------------

    def arrays(self) -> Arrays:
        """Return the key's value, optimizer state, residuals and codec state, by their names in a checkpoint.

        'codec/3/NAME' belongs to position 3. The residuals of all positions are concatenated.
        """
        shape = self.template.shape
        arrays: Arrays = {VALUE: on_host(self.value()).reshape(shape)}
        if self.master.dtype != self.template.dtype:
            arrays[MASTER] = on_host(self.master).reshape(shape)
        arrays |= prefixed(OPTIMIZER, self.state or {})

        # A position, one of the arrays of a push, may have no residual. It gets zeros, so that all have the same
        # length.
        encoder_states = [encoder.state() for encoder in self.encoders]
        if any(RESIDUAL in state for state in encoder_states):
            zero_residual = np.zeros(self.n, np.float32)
            arrays[RESIDUAL] = np.concatenate([state.pop(RESIDUAL, zero_residual) for state in encoder_states])
        for position, state in enumerate(encoder_states):
            arrays |= prefixed(f"{CODEC}{position}/", state)

        # The running sum of an accumulating codec (ef21) is saved under a name that ends in its number of summands.
        if self.increments is not None:
            arrays[f"{LOCAL_INCREMENTS}{self.contributors}"] = on_host(self.increments)
        return arrays

    def restore(self, path: str, arrays: Arrays, step: int) -> None:
        """Load the master copy, optimizer state, residuals and codec state from a checkpoint into a new key.

        `arrays` is a result of `arrays()`, and the key was already created with its value. `step` is the optimizer's
        update count. Raises CheckpointError, naming `path`, for an invalid entry.
        """
        if MASTER in arrays:
            self.master = arrays[MASTER].reshape(-1)
        self.restore_optimizer(arrays, step)

        # Collect the saved residual and codec state of each position.
        positions: defaultdict[int, Arrays] = defaultdict(dict)
        if RESIDUAL in arrays and self.n:
            for position, residual in enumerate(arrays[RESIDUAL].reshape(-1, self.n)):
                positions[position][RESIDUAL] = residual

        for name, array in arrays.items():
            if not name.startswith(CODEC) or name.startswith(SERVER_INCREMENTS):
                continue  # Servers' increments are useless without the files of their job's ranks.

            # The number in the name is a position, or for the running sum of ef21 the number of its summands.
            is_increments = name.startswith(LOCAL_INCREMENTS)
            number, _, entry_name = name.removeprefix(LOCAL_INCREMENTS if is_increments else CODEC).partition("/")
            if not (number.isdecimal() and int(number) <= MAX_POSITIONS):
                text = f"{path}: key {self.key!r} has an unknown entry {name!r} in its codec state"
                raise CheckpointError(text, path=path, key=self.key)
            if is_increments:
                self.increments = array
                self.contributors = int(number)
            else:
                positions[int(number)][entry_name] = array

        # Create the encoders of all positions up to the highest saved one, in order.
        for position in range(max(positions, default=-1) + 1):
            self.encoders.append(filled_encoder(path, self._new_encoder(), positions[position]))

    def restore_optimizer(self, arrays: Arrays, step: int) -> None:
        """Set the optimizer's state from the entries in `arrays`, and its update count.

        With none, the state is reset.
        """
        self.state = below(OPTIMIZER, arrays) or None
        self.step = step

    # --- compression ----------------------------------------------------------------------------------------------

    def _new_encoder(self) -> KeyEncoder:
        """Return a new encoder for the next position, without appending it to `encoders`."""
        template = self.template
        position = len(self.encoders)
        return KeyEncoder(self.key, self.n, template.dtype, place=position, shape=template.shape, raw_on_error=True)

    def _forget_increments(self) -> None:
        """Discard the running sum of an accumulating codec (ef21), and with it the encoders' codec state.

        Without a running sum, nothing changes.
        """
        if self.increments is not None:
            self.increments = None
            for encoder in self.encoders:
                encoder.forget_codec()

    def _sum_encoded(self, flats: Sequence[Any], prepared: Sequence[PreparedGradient]) -> Any:
        """Encode each position's array, decode the chunks, and return their flat sum on the first array's device.

        This also updates the byte and time counters, and the `increments` of an accumulating codec.
        """
        # An accumulating codec (ef21) sends only changes, which are added to the running sum `increments`. That sum is
        # valid only while such a codec and the number of pushed arrays stay the same.
        codec = prepared[0].codec
        accumulates = codec is not None and codec.accumulates
        if not accumulates or self.contributors != len(flats):
            self._forget_increments()

        total = np.zeros_like(flats[0], accumulator(self.template.dtype), shape=(self.n,))
        if accumulates:
            previous_sum = np.zeros_like(total) if self.increments is None else self.increments
            self.increments = moved_to(total, previous_sum)
            self.contributors = len(flats)

        # Encode lazily, one chunk of every position at a time.
        chunk_streams = [steps_on(push.flat, push.encoder.encode(push)) for push in prepared]
        for _ in range(prepared[0].parts):
            started_at = time.perf_counter()
            chunks = [next(stream) for stream in chunk_streams]
            encoded_at = time.perf_counter()
            self._sum_chunk(chunks, total)
            self.counters.encode_seconds += encoded_at - started_at
            self.counters.decode_seconds += time.perf_counter() - encoded_at
            self.counters.sent_bytes += sum(chunk.nbytes for chunk in chunks)

        # Exhaust the generators, so that each encoder finishes its bookkeeping of the residual.
        for stream in chunk_streams:
            next(stream, None)
        return total

    def _sum_chunk(self, chunks: Sequence[EncodedChunk], total: Any) -> None:
        """Decode the same chunk of every position, and write their sum to its part of `total`, which must be zero.

        Chunks of an accumulating codec are added to `increments`, and that running sum is then added to `total`.
        """
        span = slice(chunks[0].offset, chunks[0].offset + chunks[0].n)
        key = self.key
        push_number = self.counters.pushes
        dtype = self.template.dtype

        # The positions' chunks may have different codecs. Neighbours with the same codec are decoded in one call.
        accumulated = False
        for codec, group in itertools.groupby(chunks, key=lambda chunk: chunk.decoder):
            opened = [
                codec.open(
                    chunk.payload, Context(key, chunk.n, chunk.index, chunk.offset, round=push_number, dtype=dtype)
                )
                for chunk in group
            ]
            target = self.increments if codec.accumulates else total
            codec.add_all(opened, target[span])
            accumulated |= codec.accumulates
        if accumulated:
            total[span] += self.increments[span]
