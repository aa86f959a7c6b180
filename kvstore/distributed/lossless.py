"""A worker's side of lossless pulls, which `server/shard/lossless.py` describes.

In place of a chunk's value, a server may send a *short answer*: the round's gradient in a compact, exact form. The
worker computes the value from it, if necessary by repeating the optimizer's update on its own *copy* of the chunk. A
*plain* answer is the uncompressed value.

This module decides which form to request and which data to keep. `short_answers.py` does the arithmetic, and
`pull_costs.py` measures whether that arithmetic pays.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from msgspec import structs

from kvstore.compression.codec import Context, Params, Payload
from kvstore.compression.plugins import is_built_in
from kvstore.compression.sums import decode_sparse, read_pushes, rescaled
from kvstore.config import Config
from kvstore.distributed.pull_costs import Prices, PullCosts
from kvstore.distributed.receiver import PullAgainError, Receiver, invalid_answer_error
from kvstore.distributed.short_answers import repeat_update, sum_of_levels, sum_of_pushes
from kvstore.network.addresses import is_on_another_host
from kvstore.network.messages import ChunkEntry, PushEntry, ValueEntry
from kvstore.network.messages.data import INCREMENTS, LosslessEntry, LosslessTerms
from kvstore.network.wire import frame_bytes
from kvstore.optimizer.replay import checksum, has_standard_arithmetic
from kvstore.optimizer.spec import State
from kvstore.runtime.spare_memory import Reservation, SpareMemory
from kvstore.shared_types import Frame, Key, Limits
from kvstore.timings import parse_timings
from kvstore.values.chunks import chunk_count, chunk_range
from kvstore.values.dtypes import DType, NDArray, accumulator, is_float

log = logging.getLogger("kvstore")

MIN_LOSSLESS_ELEMENTS = 256
"""The smallest key with lossless pulls. Below that, a short form's header takes about as many bytes as it saves."""
STATE_FETCH_INTERVAL = 16
"""The minimum number of pulls from one fetch of a chunk's optimizer state to the next.

A worker whose copy is often outdated, as by `set_value`, would otherwise receive several times the bytes of
uncompressed pulls. The pause doubles for as long as copies become outdated early.
"""
USEFUL_UPDATES = 4
"""The number of updates after which a copy has paid for its transfer, since it has at most four arrays."""
PLAIN_ROUNDS = 4
"""The number of consecutive rounds without a short answer after which a key pauses its lossless pulls."""
REST_ROUNDS = 32
"""The length of that pause, in rounds.

Meanwhile the server prepares no short answers, which would take up to a tenth of a CPU-bound round.
"""


def remote_servers(config: Config, servers: Sequence[str]) -> frozenset[int]:
    """Return the ranks of the servers that this worker reaches over a network. With a `rate_limit`, return all."""
    is_limited = config.rate_limit is not None
    return frozenset(rank for rank, server in enumerate(servers) if is_limited or is_on_another_host(server, config))


@dataclass(eq=False)
class LosslessContext:
    """The settings, measurements and memory that the lossless pulls of all keys of one worker share.

    Attributes:
        servers: The ranks of the servers that are asked for lossless pulls. Within a host, a plain copy is faster.
        costs: The worker's measurements, or None to take the shortest form whatever it costs.
        memory: Limits the bytes of the copies and pushes that are kept.
        codec_lock: Held while a third-party codec encodes or decodes, since its author may have assumed one thread.
        has_warned: Whether a failed lossless pull has been logged.
    """

    servers: Collection[int]
    costs: PullCosts | None = None
    memory: SpareMemory = field(default_factory=SpareMemory.unlimited)
    clock: Callable[[], float] = time.perf_counter
    codec_lock: threading.Lock = field(default_factory=threading.Lock)
    has_warned: bool = False

    @classmethod
    def of(cls, config: Config, remote: Collection[int]) -> LosslessContext | None:
        """Return a new context for a worker whose remote servers are `remote`, with a limit on its memory.

        Return None if there are no remote servers, or if `config` turns lossless pulls off. The context measures costs
        unless `config.timings` fixes the step time.
        """
        if not (config.lossless_pulls and remote):
            return None
        is_measured = parse_timings(config.timings).step is None
        return cls(remote, PullCosts() if is_measured else None, SpareMemory())


def suits_lossless_pulls(params: Params, elements: int, dtype: DType) -> bool:
    """Return whether a dense, synchronous key whose pushes have these `params` can have lossless pulls.

    It must be compressed, have a floating-point dtype, and have at least `MIN_LOSSLESS_ELEMENTS` elements.
    """
    return params.type != "none" and is_float(dtype) and elements >= MIN_LOSSLESS_ELEMENTS


class _OwnPush(NamedTuple):
    """This worker's push of a chunk, kept until the pull is answered, so that the server need not send it back.

    If the push is uncompressed or does not fit into memory, `frame` is empty and `reservation` is None.
    """

    entry: PushEntry
    frame: Frame
    reservation: Reservation | None


@dataclass(eq=False, slots=True)
class _Copy:
    """A worker's copy of a chunk's master weights and optimizer state, as the server had them at `version`.

    `state` also has the running sum of a codec that accumulates. `updates` counts the updates that the worker has
    repeated on this copy since it was downloaded.
    """

    version: int
    weights: NDArray
    state: State
    reservation: Reservation
    updates: int = 0


class _MissingError(Exception):
    """Raised when an answer builds on a copy, push or sum that this worker has dropped since it asked."""


class LosslessReceiver(Receiver):
    """Requests the lossless pulls of one key, and computes the key's values from the answers.

    It keeps a copy only of chunks that need one, and only while their answers are short. If an answer fails a check,
    the chunk is pulled again, and the key's pulls are uncompressed from then on: the cause, such as a server that
    rounds differently, is likely to persist.

    The pushing thread calls `note_push`, `for_pull` and `gain_outside_bucket`. All other methods run in the background
    thread.
    """

    credit = 4

    def __init__(
        self, context: LosslessContext, key: Key, rank: int, elements: int, dtype: DType, chunk_elements: int
    ) -> None:
        """Derive the key's chunk sizes, and start with no copies, no kept pushes and lossless pulls enabled."""
        self._context = context
        self._key = key
        self._rank = rank
        self._elements = elements
        self._dtype = dtype
        self._wide = accumulator(dtype)
        """The dtype of sums, master weights and optimizer state, which may be wider than the key's."""
        self._chunk_elements = chunk_elements
        self._chunks = chunk_count(elements, chunk_elements)
        self._chunk_size = self._range(0)[1]
        self._kind = ("", 0)
        """The label under which costs are measured: the push parameters, and the bit length of the chunk size."""

        # A frame always has room for eight bytes per element of a chunk (`Config.limits`).
        self._max_arrays = max(Limits.frame // (self._wide.itemsize * self._chunk_size), 8 // self._wide.itemsize)
        self._has_failed = False
        self._own_pushes: dict[int, _OwnPush] = {}
        self._copies: dict[int, _Copy] = {}
        self._answered_rounds: dict[int, int] = {}
        """By chunk, the round of the latest answered pull, or -1 while the first pull is in flight."""
        self._pulls_until_state: dict[int, int] = {}
        """By chunk, the number of pulls that must pass before its optimizer state may be fetched again."""
        self._next_pauses: dict[int, int] = {}
        """By chunk, the length in pulls of the pause that follows the next fetch of its optimizer state."""
        self._sum_of_key: tuple[int, NDArray] | None = None
        """A round number and the round's decoded sum, kept while the chunks of a key that is pushed whole arrive."""

        self._gain = math.inf, 0
        """The bytes that the latest lossless pull of a chunk saved, minus its price, and the round of that pull."""
        self._plain_since: int | None = None
        """The first round of the current run of plain answers to lossless requests, or None."""
        self._rest_until = 0
        """Lossless pulls are paused in all rounds before this one."""

    def set_push_params(self, params: Params) -> None:
        """Adopt new codec parameters for the key's pushes, and forget whether lossless pulls have paid so far.

        This ends any pause, but keeps the copies and an earlier failure. It also sets `codec_lock`, to the shared lock
        for a third-party codec and to None for a built-in one.
        """
        self._kind = repr(params), self._chunk_size.bit_length()
        self.codec_lock = None if is_built_in(params) else self._context.codec_lock
        self._gain = math.inf, 0
        self._plain_since = None
        self._rest_until = 0

    def _range(self, chunk: int) -> tuple[int, int]:
        """Return the start and stop of a chunk's elements in the flattened key."""
        return chunk_range(chunk, self._elements, self._chunk_elements)

    # --- the thread that pushes ---------------------------------------------------------------------------------------

    def note_push(self, server: int, entry: PushEntry, frame: Frame) -> None:
        """Keep this worker's push until the chunk is pulled, because a short answer may omit it.

        Nothing is kept while lossless pulls are paused or have failed, or if `server` is not asked for them.
        """
        if self._has_failed or entry.round < self._rest_until or server not in self._context.servers:
            return

        # The payload is kept only if it is compressed and fits into the spare memory. A push of the whole key counts
        # for every chunk.
        reservation = None if entry.codec == "none" else self._context.memory.reserve(frame_bytes(frame))
        own_push = _OwnPush(entry, b"" if reservation is None else frame, reservation)
        for chunk in range(self._chunks) if entry.whole else (entry.chunk,):
            self._own_pushes[chunk] = own_push

    def for_pull(self, server: int, chunk: int) -> Receiver:
        """Return a new receiver for one pull: a lossless one if `server` is remote, and otherwise a plain one.

        A lossless one takes over the chunk's kept push, which this object then forgets.
        """
        if server not in self._context.servers:
            return _PlainPull(self)
        return _LosslessPull(self, self._own_pushes.pop(chunk, None))

    def gain_outside_bucket(self, server: int, round: int) -> float:
        """Return the net bytes that the latest lossless pull saved, as the gain of pulling this key separately.

        The result is 0 if no lossless pull is possible. It is infinite if there is no measurement from the last
        `REST_ROUNDS` rounds, so that lossless pulls are tried again.
        """
        if self._has_failed or server not in self._context.servers:
            return 0.0
        gain, measured_round = self._gain
        return gain if round <= measured_round + REST_ROUNDS else math.inf

    # --- asking -------------------------------------------------------------------------------------------------------

    def ask_lossless(self, entry: ChunkEntry, own: _OwnPush | None, takes_pushes: bool) -> ChunkEntry:
        """Return the entry to send for a pull, with the terms on which this worker accepts a short answer.

        The entry asks for the plain value instead if the link has to be timed, if no short answer can pay, or if
        lossless pulls are paused, have failed or cannot be computed exactly here.

        Args:
            entry: The entry of an ordinary pull of the chunk.
            own: This worker's latest push of the chunk, if it was kept.
            takes_pushes: Whether the answer may consist of the other workers' payloads.
        """
        memory = self._context.memory
        costs = self._context.costs
        start, stop = self._range(entry.chunk)

        # Prices express this worker's CPU time on a short answer as the bytes that its link could carry meanwhile.
        prices = Prices() if costs is None else costs.prices(self._kind, stop - start, entry.round)

        # `held=-1` tells the server that this worker keeps no copy, and takes the uncompressed value.
        plain_entry = structs.replace(entry, held=-1, lossless=None)
        if prices is None:  # The copy is dropped only to time the link, so it may be fetched again at once.
            self._pulls_until_state.pop(entry.chunk, None)
            return plain_entry

        # With such prices, even an empty answer would cost as much as the plain value.
        cannot_pay = sum(prices) >= (stop - start) * self._dtype.itemsize
        if cannot_pay or entry.round < self._rest_until or self._has_failed or not has_standard_arithmetic():
            self._gain = (0 if costs is None else -costs.handling_price()), entry.round
            return plain_entry

        # If the spare memory is overdrawn, give up this chunk's copy.
        spare_bytes = memory.room()
        if memory.is_overdrawn:
            self._copies.pop(entry.chunk, None)
        copy = self._copies.get(entry.chunk)

        # Count the chunk-sized arrays that a copy may have, within the spare memory and one frame.
        arrays_that_fit = min(spare_bytes / ((stop - start) * self._wide.itemsize), self._max_arrays)
        max_arrays = max(int(arrays_that_fit), 0)

        # A worker that skips rounds, or asks before it has the previous answer, could not use a copy. It takes only one
        # that is no larger than the plain value.
        is_in_step = self._answered_rounds.get(entry.chunk, entry.round - 1) == entry.round - 1
        self._answered_rounds.setdefault(entry.chunk, -1)
        if not is_in_step or self._pulls_until_state.get(entry.chunk):
            max_arrays = min(max_arrays, int(self._wide == self._dtype))

        # Payloads of a whole key are summed in an array of the whole key's size, which needs room.
        if own is not None and own.entry.whole and spare_bytes < self._elements * self._wide.itemsize:
            takes_pushes = False

        # The server may omit this worker's own payload only if that of this very round was kept.
        has_own_push = own is not None and own.reservation is not None and own.entry.round == entry.round
        terms = LosslessTerms(max_arrays, takes_pushes, has_own_push, *prices)
        held_version = 0 if copy is None else copy.version
        return structs.replace(entry, held=held_version, lossless=terms)

    # --- reading an answer --------------------------------------------------------------------------------------------

    def fill_lossless(
        self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8], own: _OwnPush | None
    ) -> None:
        """Write a chunk's value to `target` from an answer of any form: plain, unchanged, a copy, or a short answer.

        `own` is this worker's push of the chunk, which a short answer may omit. If a short answer fails, lossless pulls
        are turned off for this key.

        Raises:
            PullAgainError: The answer is unusable, so the chunk must be pulled again. Nothing was written.
            ProtocolError: A plain answer is malformed. Nothing was written.
        """
        chunk = value.asked.chunk
        lossless = value.lossless
        self.late |= value.late
        self._answered_rounds[chunk] = value.asked.round
        if self._pulls_until_state.get(chunk):
            self._pulls_until_state[chunk] -= 1

        # The plain value was requested.
        if value.asked.lossless is None:
            self.fill(value, frame, target)
            self._note_plain_answer(value, own)
            return

        copy = self._copies.get(chunk)
        try:
            if copy is not None and copy.version == value.version:
                # The value has not changed, so the copy is current.
                weights = copy.weights
            elif lossless is None and value.asked.held == value.version:
                # The server has sent no value because this worker had that version, but the copy is gone since.
                raise _MissingError
            elif lossless is None:
                # The server has chosen the plain value.
                self.fill(value, frame, target)
                self._note_plain_answer(value, own)
                return
            elif lossless.form == "copy":
                weights = self._keep(value, lossless.state, frame)
            else:
                weights = self._compute(value, lossless, frame, own)
        except _MissingError:
            raise PullAgainError from None
        except Exception as error:  # A third-party codec may fail here in any way, although it worked on the server.
            self._give_up(error)
            raise PullAgainError from error
        finally:
            # The decoded sum of a whole key is not needed after its last chunk.
            if chunk == self._chunks - 1:
                self._sum_of_key = None

        # This rounds the master weights to the key's dtype, in which they may overflow.
        with np.errstate(over="ignore"):
            target.view(self._dtype)[:] = weights

    def _give_up(self, error: Exception) -> None:
        """Turn off lossless pulls for this key after `error`, and free its memory. Warn once for each worker."""
        if not self._context.has_warned:
            self._context.has_warned = True
            advice = ". If your codec's decoder is random or keeps state, remove decodes_on_workers from its class"
            log.warning(
                "a lossless pull of key %r has failed: %s. Such keys are pulled uncompressed from now on, which gives "
                "the same values%s",
                self._key,
                error,
                "" if self.codec_lock is None else advice,
            )

        self._has_failed = True
        self._copies.clear()
        self._own_pushes.clear()
        self._sum_of_key = None

    def _note_plain_answer(self, value: ValueEntry, own: _OwnPush | None) -> None:
        """Drop the chunk's copy after a plain answer, and pause lossless pulls after `PLAIN_ROUNDS` such rounds.

        The pause lasts `REST_ROUNDS`, and needs a worker that measures its costs. The count of rounds starts over if
        the plain value was requested, if the push was uncompressed, or if the chunk waits to fetch its optimizer state.
        """
        chunk = value.asked.chunk
        self._copies.pop(chunk, None)
        self._sum_of_key = None

        # After a warm-up or a pause, short answers may come again at once.
        round_number = value.asked.round
        is_warm_up = own is not None and own.entry.codec == "none"
        if value.asked.lossless is None or is_warm_up or self._pulls_until_state.get(chunk):
            self._plain_since = None
        elif self._plain_since is None:
            self._plain_since = round_number
        elif round_number - self._plain_since + 1 >= PLAIN_ROUNDS and self._context.costs is not None:
            self._rest_until = round_number + 1 + REST_ROUNDS

    def _keep(self, value: ValueEntry, names: Sequence[str], frame: Frame) -> NDArray:
        """Return the weights in an answer of the form "copy", and keep the copy if there is memory for it.

        The returned weights are a view of `frame`, and the chunk's old copy is dropped in any case. A copy that is
        larger than the plain value starts a pause before the chunk's next such fetch.

        `frame` has the weights, followed by the state arrays that `names` lists. Raise ProtocolError if its size is
        wrong.
        """
        chunk = value.asked.chunk
        start, stop = self._range(chunk)
        expected_bytes = (1 + len(names)) * (stop - start) * self._wide.itemsize
        if frame_bytes(frame) != expected_bytes:
            raise invalid_answer_error(value, f"it has {frame_bytes(frame)} bytes, expected {expected_bytes}")
        arrays = np.frombuffer(frame, self._wide).reshape(1 + len(names), stop - start)

        # A copy that is larger than the plain value starts a pause, which is twice as long the next time.
        if expected_bytes > (stop - start) * self._dtype.itemsize:
            pause = self._next_pauses.get(chunk, STATE_FETCH_INTERVAL)
            self._pulls_until_state[chunk] = pause - 1
            self._next_pauses[chunk] = min(2 * pause, 64 * STATE_FETCH_INTERVAL)

        # Drop the old copy first, so that its memory is available for the new one.
        self._copies.pop(chunk, None)
        if (reservation := self._context.memory.reserve(expected_bytes)) is not None:
            weights, *state = (array.copy() for array in arrays)
            self._copies[chunk] = _Copy(value.version, weights, dict(zip(names, state, strict=True)), reservation)
        sent_weights: NDArray = arrays[0]
        return sent_weights

    @np.errstate(all="ignore")
    def _compute(self, value: ValueEntry, entry: LosslessEntry, frame: Frame, own: _OwnPush | None) -> NDArray:
        """Compute a chunk's master weights from a short answer, and advance the chunk's copy to their version.

        It also records the answer's saved bytes and CPU time.

        This decodes the round's sum, rescales it, repeats the optimizer's update if there is one, and verifies the
        server's checksum.

        Raises:
            _MissingError: The answer builds on a copy or a push that this worker no longer has.
            ProtocolError: The answer is inconsistent, or the checksum differs.
        """
        chunk = value.asked.chunk
        clock = self._context.clock

        # The state changes in place, so after an error the next pull has to start without a copy.
        copy = self._copies.pop(chunk, None)

        # `value.base` is the version on which the answer builds, or 0 if it needs no copy.
        if value.base and (copy is None or copy.version != value.base):
            raise _MissingError
        state = {} if copy is None or not value.base else copy.state
        increments = state.pop(INCREMENTS, None)

        started_at = clock()
        total, accumulates = self._sum(value, entry, frame, own)
        decoded_at = clock()

        # An accumulating codec sends increments, so the round's gradient is their running sum.
        if accumulates:
            if increments is None:
                raise invalid_answer_error(
                    value, "it contains increments, but this worker lacks the running sum to add them to"
                )
            increments = np.add(increments, total)
            total[:] = increments

        # Without an optimizer, the rescaled sum is the value. Otherwise it is the gradient of the update to repeat.
        weights: NDArray = rescaled(total, entry.divisor, entry.factor)
        if entry.update is None:
            state = {}
        elif copy is None or not value.base:
            raise invalid_answer_error(value, "it is an optimizer update without a base version to apply it to")
        else:
            weights, state = repeat_update(value, entry.update, copy.weights, weights, state)
        if checksum(weights) != entry.checksum:
            raise invalid_answer_error(value, "this worker's result differs from the server's")

        # Only a verified result becomes the new copy. Once a copy has paid for its transfer, the pause between fetches
        # returns to its initial length.
        if copy is not None and value.base:
            if increments is not None and accumulates:
                state[INCREMENTS] = increments
            self._copies[chunk] = _Copy(value.version, weights, state, copy.reservation, copy.updates + 1)
            if copy.updates + 1 == USEFUL_UPDATES:
                self._next_pauses.pop(chunk, None)

        self._note_short_answer(value, entry, frame_bytes(frame), decoded_at - started_at, clock() - decoded_at)
        return weights

    def _sum(self, value: ValueEntry, entry: LosslessEntry, frame: Frame, own: _OwnPush | None) -> tuple[NDArray, bool]:
        """Decode the chunk's gradient sum from a short answer of the form "levels", "sparse" or "pushes".

        Return an array that the caller may overwrite, and whether it is an increment of an accumulating codec.
        """
        start, stop = self._range(value.asked.chunk)
        if entry.form == "levels":
            return sum_of_levels(value, entry.count, frame, stop - start), False
        if entry.form == "sparse":
            total = np.empty(stop - start, self._wide)
            decode_sparse(frame, entry.count, total)
            return total, False

        # The form is "pushes": the server has forwarded the workers' payloads.
        if (forwarded := entry.forwarded) is None:
            raise invalid_answer_error(value, "it does not say which pushes it has")
        if not forwarded.whole:
            return self._sum_pushes(value, entry, frame, own, stop - start)

        # The payloads of a whole key come with its first chunk. Later chunks take their slice of that sum.
        if value.asked.chunk == 0:
            self._sum_of_key = forwarded.round, self._sum_pushes(value, entry, frame, own, self._elements)[0]
        if self._sum_of_key is None or self._sum_of_key[0] != forwarded.round:
            raise _MissingError
        return self._sum_of_key[1][start:stop].copy(), False

    def _sum_pushes(
        self, value: ValueEntry, entry: LosslessEntry, frame: Frame, own: _OwnPush | None, elements: int
    ) -> tuple[NDArray, bool]:
        """Decode and sum the pushes in `frame`, together with this worker's `own` if the server omitted it.

        Each push has `elements` elements. Return the sum, and whether it is an increment of an accumulating codec.
        """
        assert entry.forwarded is not None
        pushes = list(read_pushes(frame))
        if entry.forwarded.lacks_own:
            if own is None or own.reservation is None:
                raise _MissingError
            data = np.frombuffer(own.frame, np.uint8).copy()  # aligned and writable, as the others are
            pushes.append((self._rank, own.entry.codec, Payload(data, own.entry.meta)))
        if not pushes or len(pushes) != entry.count:
            raise invalid_answer_error(value, f"it has {len(pushes)} pushes, expected {entry.count}")

        # Give each payload the context of the rank that encoded it.
        chunk = value.asked.chunk
        round_number = entry.forwarded.round
        offset = self._range(chunk)[0]
        with_contexts = [
            (
                codec_name,
                payload,
                Context(
                    key=self._key,
                    n=elements,
                    chunk=chunk,
                    offset=offset,
                    rank=rank,
                    round=round_number,
                    dtype=self._dtype,
                ),
            )
            for rank, codec_name, payload in pushes
        ]
        if self.codec_lock is None:
            return sum_of_pushes(with_contexts)
        with self.codec_lock:
            return sum_of_pushes(with_contexts)

    def _note_short_answer(
        self, value: ValueEntry, entry: LosslessEntry, size: int, decode_seconds: float, other_seconds: float
    ) -> None:
        """Record the net bytes that a short answer of `size` bytes saved, and the CPU time that it took.

        This also ends the current run of plain answers. The time is recorded only if the worker measures its costs.
        """
        terms = value.asked.lossless
        costs = self._context.costs
        assert terms is not None
        start, stop = self._range(value.asked.chunk)
        decodes = entry.count if entry.form == "pushes" else 1

        # The price is the CPU work, in the bytes that the link could have carried meanwhile.
        self._plain_since = None
        price = terms.price_of_answer + decodes * terms.price_of_decode
        saved_bytes = (stop - start) * self._dtype.itemsize - size
        self._gain = saved_bytes - price, value.asked.round
        if costs is None:
            return

        if entry.forwarded is None or not entry.forwarded.whole:
            costs.note_work(self._kind, stop - start, decodes, decode_seconds, other_seconds)
        elif value.asked.chunk == 0:  # This answer decoded the whole key, but is charged only for its own share.
            share = (stop - start) / self._elements
            costs.note_work(self._kind, stop - start, decodes, share * decode_seconds, other_seconds)
            costs.link.note_work((1 - share) * decode_seconds)
        else:
            costs.link.note_work(decode_seconds + other_seconds)


class _PlainPull(Receiver):
    """The receiver of one uncompressed chunk from a nearby server, for a key that otherwise has lossless pulls."""

    credit = LosslessReceiver.credit

    def __init__(self, receiver: LosslessReceiver) -> None:
        """Keep the key's receiver, to which `fill` delegates."""
        self._receiver = receiver

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        """Copy an uncompressed answer to `target` through the key's receiver, which records whether it is late."""
        self._receiver.fill(value, frame, target)


class _LosslessPull(Receiver):
    """The receiver of one lossless pull of a chunk, which delegates to the key's `LosslessReceiver`.

    It holds the worker's `own` push of the chunk, which later pushes would otherwise replace.
    """

    credit = LosslessReceiver.credit
    times_link = True

    def __init__(self, receiver: LosslessReceiver, own: _OwnPush | None) -> None:
        """Keep the key's receiver and this worker's push. At first, forwarded pushes are accepted as an answer."""
        self._receiver = receiver
        self._own = own
        self._takes_pushes = True

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        """Return the entry to send, as `LosslessReceiver.ask_lossless` builds it for this pull's own push."""
        return self._receiver.ask_lossless(entry, self._own, self._takes_pushes)

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        """Write the chunk to `target` through `LosslessReceiver.fill_lossless`, and then release the kept push.

        If the answer is unusable, PullAgainError is re-raised, and the next request refuses forwarded pushes.
        """
        try:
            self._receiver.fill_lossless(value, frame, target, self._own)
        except PullAgainError:
            self._takes_pushes = False  # The same answer would come again.
            raise
        self._own = None
