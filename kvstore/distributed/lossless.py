"""A worker's side of lossless pulls, which `server/shard/lossless.py` describes.

This module decides what to ask for and what to keep. `short_answers.py` does the arithmetic, and `pull_costs.py` says
what that arithmetic is worth.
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
from kvstore.distributed.receiver import PullAgainError, Receiver, refused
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

LEAST_ELEMENTS = 256
"""For smaller keys, the description of a short form takes about as many bytes as the form saves."""
STATE_EVERY = 16
"""A chunk's optimizer state is fetched at most once in so many pulls. A worker whose copy is often outdated, as by
`set_value`, would otherwise receive several times the bytes of uncompressed pulls. The pause doubles while that goes
on."""
USEFUL_UPDATES = 4
"""A copy has paid for its transfer after this many rounds, since it has at most four arrays."""
PLAIN_ROUNDS = 4
REST_ROUNDS = 32
"""After `PLAIN_ROUNDS` without a short answer, a key asks for none in so many rounds. Its server then prepares none,
which would take up to a tenth of a round that is limited by the CPU."""


def remote_servers(config: Config, servers: Sequence[str]) -> frozenset[int]:
    """Return the ranks of the servers that a worker reaches over a network. A `rate_limit` makes all of them so."""
    is_limited = config.rate_limit is not None
    return frozenset(rank for rank, server in enumerate(servers) if is_limited or is_on_another_host(server, config))


@dataclass(eq=False)
class LosslessContext:
    """What the lossless pulls of all keys of one worker share.

    Attributes:
        servers: the ranks of the servers that are asked for them. Within a host, a plain copy is faster.
        costs: the worker's measurements; None to take the shortest form whatever it costs.
        codec_lock: held while a third-party codec encodes or decodes. Its author may have assumed one thread.
    """

    servers: Collection[int]
    costs: PullCosts | None = None
    memory: SpareMemory = field(default_factory=SpareMemory.unlimited)
    clock: Callable[[], float] = time.perf_counter
    codec_lock: threading.Lock = field(default_factory=threading.Lock)
    has_warned: bool = False

    @classmethod
    def of(cls, config: Config, remote: Collection[int]) -> LosslessContext | None:
        """Return the context of a worker with these `remote_servers`, or None if it takes no lossless pulls."""
        if not (config.lossless_pulls and remote):
            return None
        is_measured = parse_timings(config.timings).step is None
        return cls(remote, PullCosts() if is_measured else None, SpareMemory())


def suits_lossless_pulls(params: Params, elements: int, dtype: DType) -> bool:
    """Return whether a dense, synchronous key whose pushes have these `params` can have lossless pulls."""
    return params.type != "none" and is_float(dtype) and elements >= LEAST_ELEMENTS


class _OwnPush(NamedTuple):
    """This worker's push of a chunk, kept until its pull is answered. Without room for it, `reservation` is None."""

    entry: PushEntry
    frame: Frame
    reservation: Reservation | None


@dataclass(eq=False, slots=True)
class _Copy:
    """A chunk's master `weights` as its server had them at one `version`, after so many repeated `updates`.

    `state` has the optimizer's state, and the running sum of a codec that accumulates.
    """

    version: int
    weights: NDArray
    state: State
    reservation: Reservation
    updates: int = 0


class _MissingError(Exception):
    """An answer builds on something that this worker has given up since it asked."""


class LosslessReceiver(Receiver):
    """Asks for the lossless pulls of one key, and computes its values from the answers.

    It keeps a copy only of chunks that need one, and only while their answers are short. If an answer fails a check,
    the chunk is pulled again, and the key is uncompressed from then on: the cause, such as a server that rounds
    differently, is likely to stay.

    The thread that pushes calls `note_push`, `for_pull` and `gain_outside_bucket`. All other methods run in the
    background thread.
    """

    credit = 4

    def __init__(
        self, context: LosslessContext, key: Key, rank: int, elements: int, dtype: DType, chunk_elements: int
    ) -> None:
        self._context = context
        self._key = key
        self._rank = rank
        self._elements = elements
        self._dtype = dtype
        self._wide = accumulator(dtype)
        self._chunk_elements = chunk_elements
        self._chunks = chunk_count(elements, chunk_elements)
        self._chunk_size = self._range(0)[1]
        self._kind = ("", 0)

        # A frame always has room for eight bytes per element of a chunk (`Config.limits`).
        self._max_arrays = max(Limits.frame // (self._wide.itemsize * self._chunk_size), 8 // self._wide.itemsize)
        self._has_failed = False
        self._own_pushes: dict[int, _OwnPush] = {}
        self._copies: dict[int, _Copy] = {}
        self._answered_rounds: dict[int, int] = {}
        """By chunk, the round of the latest pull that was answered; -1 while the first one is on its way."""
        self._pulls_until_state: dict[int, int] = {}
        self._next_pauses: dict[int, int] = {}
        self._sum_of_key: tuple[int, NDArray] | None = None
        """A round and its sum, while the chunks of a key that is pushed whole arrive."""

        self._gain = math.inf, 0
        """The bytes that a lossless pull of a chunk has saved, less its price, and the round in which it did."""
        self._plain_since: int | None = None
        self._rest_until = 0

    def follow(self, params: Params) -> None:
        """Note the parameters of the key's pushes."""
        self._kind = repr(params), self._chunk_size.bit_length()
        self.codec_lock = None if is_built_in(params) else self._context.codec_lock
        self._gain = math.inf, 0
        self._plain_since = None
        self._rest_until = 0

    def _range(self, chunk: int) -> tuple[int, int]:
        return chunk_range(chunk, self._elements, self._chunk_elements)

    # --- the thread that pushes ---------------------------------------------------------------------------------------

    def note_push(self, server: int, entry: PushEntry, frame: Frame) -> None:
        if self._has_failed or entry.round < self._rest_until or server not in self._context.servers:
            return
        reservation = None if entry.codec == "none" else self._context.memory.reserve(frame_bytes(frame))
        own = _OwnPush(entry, b"" if reservation is None else frame, reservation)
        for chunk in range(self._chunks) if entry.whole else (entry.chunk,):
            self._own_pushes[chunk] = own

    def for_pull(self, server: int, chunk: int) -> Receiver:
        if server not in self._context.servers:
            return _PlainPull(self)
        return _LosslessPull(self, self._own_pushes.pop(chunk, None))

    def gain_outside_bucket(self, server: int, round: int) -> float:
        if self._has_failed or server not in self._context.servers:
            return 0.0
        gain, found_in = self._gain
        return gain if round <= found_in + REST_ROUNDS else math.inf

    # --- asking -------------------------------------------------------------------------------------------------------

    def ask_lossless(self, entry: ChunkEntry, own: _OwnPush | None, takes_pushes: bool) -> ChunkEntry:
        """Return the entry of a pull with this worker's terms. `own` is its latest push of the chunk."""
        memory = self._context.memory
        costs = self._context.costs
        start, stop = self._range(entry.chunk)
        prices = Prices() if costs is None else costs.prices(self._kind, stop - start, entry.round)

        plain = structs.replace(entry, held=-1, lossless=None)
        if prices is None:  # the copy is given up only to time the link, and may be fetched again at once
            self._pulls_until_state.pop(entry.chunk, None)
            return plain

        cannot_pay = sum(prices) >= (stop - start) * self._dtype.itemsize  # not even if the answer were empty
        if cannot_pay or entry.round < self._rest_until or self._has_failed or not has_standard_arithmetic():
            self._gain = (0 if costs is None else -costs.handling_price()), entry.round
            return plain

        room = memory.room()
        if memory.is_overdrawn:
            self._copies.pop(entry.chunk, None)
        copy = self._copies.get(entry.chunk)

        fitting = min(room / ((stop - start) * self._wide.itemsize), self._max_arrays)
        arrays = max(int(fitting), 0)
        if not arrays and copy is None:
            memory.warn_once()

        # A worker that skips rounds, or asks before it has the previous answer, could not use a copy. It takes only one
        # that is no larger than the plain value.
        is_in_step = self._answered_rounds.get(entry.chunk, entry.round - 1) == entry.round - 1
        self._answered_rounds.setdefault(entry.chunk, -1)
        if not is_in_step or self._pulls_until_state.get(entry.chunk):
            arrays = min(arrays, int(self._wide == self._dtype))
        if own is not None and own.entry.whole and room < self._elements * self._wide.itemsize:
            takes_pushes = False

        has_own_push = own is not None and own.reservation is not None and own.entry.round == entry.round
        terms = LosslessTerms(arrays, takes_pushes, has_own_push, *prices)
        return structs.replace(entry, held=0 if copy is None else copy.version, lossless=terms)

    # --- reading an answer --------------------------------------------------------------------------------------------

    def fill_lossless(
        self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8], own: _OwnPush | None
    ) -> None:
        """Write the chunk that has arrived. Raises PullAgainError or ProtocolError before anything is written."""
        chunk = value.asked.chunk
        entry = value.lossless
        self.late |= value.late
        self._answered_rounds[chunk] = value.asked.round
        if self._pulls_until_state.get(chunk):
            self._pulls_until_state[chunk] -= 1
        if value.asked.lossless is None:
            self.fill(value, frame, target)
            self._note_plain_answer(value, own)
            return

        copy = self._copies.get(chunk)
        try:
            if copy is not None and copy.version == value.version:
                weights = copy.weights
            elif entry is None and value.asked.held == value.version:
                raise _MissingError
            elif entry is None:
                self.fill(value, frame, target)
                self._note_plain_answer(value, own)
                return
            elif entry.form == "copy":
                weights = self._keep(value, entry.state, frame)
            else:
                weights = self._compute(value, entry, frame, own)
        except _MissingError:
            raise PullAgainError from None
        except Exception as error:  # a third-party codec may fail here in any way, although it worked on the server
            self._give_up(error)
            raise PullAgainError from error
        finally:
            if chunk == self._chunks - 1:
                self._sum_of_key = None

        with np.errstate(over="ignore"):
            target.view(self._dtype)[:] = weights

    def _give_up(self, error: Exception) -> None:
        if not self._context.has_warned:
            self._context.has_warned = True
            advice = ". If your codec's decoder is random or keeps state, give its class decodes_on_workers = False"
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
        chunk = value.asked.chunk
        self._copies.pop(chunk, None)
        self._sum_of_key = None

        # After a warm-up or a pause, short answers may come again at once.
        number = value.asked.round
        is_warm_up = own is not None and own.entry.codec == "none"
        if value.asked.lossless is None or is_warm_up or self._pulls_until_state.get(chunk):
            self._plain_since = None
        elif self._plain_since is None:
            self._plain_since = number
        elif number - self._plain_since + 1 >= PLAIN_ROUNDS and self._context.costs is not None:
            self._rest_until = number + 1 + REST_ROUNDS

    def _keep(self, value: ValueEntry, names: Sequence[str], frame: Frame) -> NDArray:
        """Keep the copy of a chunk that a frame holds, if there is room, and return its weights."""
        chunk = value.asked.chunk
        start, stop = self._range(chunk)
        expected = (1 + len(names)) * (stop - start) * self._wide.itemsize
        if frame_bytes(frame) != expected:
            raise refused(value, f"it has {frame_bytes(frame)} bytes, expected {expected}")
        arrays = np.frombuffer(frame, self._wide).reshape(1 + len(names), stop - start)

        if expected > (stop - start) * self._dtype.itemsize:
            pause = self._next_pauses.get(chunk, STATE_EVERY)
            self._pulls_until_state[chunk] = pause - 1
            self._next_pauses[chunk] = min(2 * pause, 64 * STATE_EVERY)

        self._copies.pop(chunk, None)
        if (reservation := self._context.memory.reserve(expected)) is not None:
            weights, *state = (array.copy() for array in arrays)
            self._copies[chunk] = _Copy(value.version, weights, dict(zip(names, state, strict=True)), reservation)
        first: NDArray = arrays[0]
        return first

    @np.errstate(all="ignore")
    def _compute(self, value: ValueEntry, entry: LosslessEntry, frame: Frame, own: _OwnPush | None) -> NDArray:
        """Return the master weights that a short answer leads to, and bring the chunk's copy to their version."""
        chunk = value.asked.chunk
        clock = self._context.clock

        # The state changes in place, so after an error the next pull has to start without a copy.
        copy = self._copies.pop(chunk, None)
        if value.base and (copy is None or copy.version != value.base):
            raise _MissingError
        state = {} if copy is None or not value.base else copy.state
        increments = state.pop(INCREMENTS, None)

        started = clock()
        total, accumulates = self._sum(value, entry, frame, own)
        decoded = clock()

        if accumulates:
            if increments is None:
                raise refused(value, "it has increments, but this worker lacks their sum")
            increments = np.add(increments, total)
            total[:] = increments
        weights: NDArray = rescaled(total, entry.divisor, entry.factor)
        if entry.update is None:
            state = {}
        elif copy is None or not value.base:
            raise refused(value, "it is an update of no version")
        else:
            weights, state = repeat_update(value, entry.update, copy.weights, weights, state)
        if checksum(weights) != entry.checksum:
            raise refused(value, "this worker has computed another result than the server")

        if copy is not None and value.base:
            if increments is not None and accumulates:
                state[INCREMENTS] = increments
            self._copies[chunk] = _Copy(value.version, weights, state, copy.reservation, copy.updates + 1)
            if copy.updates + 1 == USEFUL_UPDATES:
                self._next_pauses.pop(chunk, None)

        self._note_short_answer(value, entry, frame_bytes(frame), decoded - started, clock() - decoded)
        return weights

    def _sum(self, value: ValueEntry, entry: LosslessEntry, frame: Frame, own: _OwnPush | None) -> tuple[NDArray, bool]:
        """Return the sum that a short answer stands for, as an array to overwrite, and whether it is an increment."""
        start, stop = self._range(value.asked.chunk)
        if entry.form == "levels":
            return sum_of_levels(value, entry.count, frame, stop - start), False
        if entry.form == "sparse":
            total = np.empty(stop - start, self._wide)
            decode_sparse(frame, entry.count, total)
            return total, False

        if (forwarded := entry.forwarded) is None:
            raise refused(value, "it does not say which pushes it has")
        if not forwarded.whole:
            return self._sum_pushes(value, entry, frame, own, stop - start)

        if value.asked.chunk == 0:
            self._sum_of_key = forwarded.round, self._sum_pushes(value, entry, frame, own, self._elements)[0]
        if self._sum_of_key is None or self._sum_of_key[0] != forwarded.round:
            raise _MissingError
        return self._sum_of_key[1][start:stop].copy(), False

    def _sum_pushes(
        self, value: ValueEntry, entry: LosslessEntry, frame: Frame, own: _OwnPush | None, elements: int
    ) -> tuple[NDArray, bool]:
        """Decode the pushes in a frame and this worker's own, which have so many `elements` each."""
        assert entry.forwarded is not None
        pushes = list(read_pushes(frame))
        if entry.forwarded.lacks_own:
            if own is None or own.reservation is None:
                raise _MissingError
            data = np.frombuffer(own.frame, np.uint8).copy()  # aligned and writable, as the others are
            pushes.append((self._rank, own.entry.codec, Payload(data, own.entry.meta)))
        if not pushes or len(pushes) != entry.count:
            raise refused(value, f"it has {len(pushes)} pushes, expected {entry.count}")

        chunk = value.asked.chunk
        number = entry.forwarded.round
        offset = self._range(chunk)[0]
        in_context = [
            (name, payload, Context(self._key, elements, chunk, offset, rank, number, dtype=self._dtype))
            for rank, name, payload in pushes
        ]
        if self.codec_lock is None:
            return sum_of_pushes(in_context)
        with self.codec_lock:
            return sum_of_pushes(in_context)

    def _note_short_answer(
        self, value: ValueEntry, entry: LosslessEntry, size: int, decode_seconds: float, other_seconds: float
    ) -> None:
        terms = value.asked.lossless
        costs = self._context.costs
        assert terms is not None
        start, stop = self._range(value.asked.chunk)
        decodes = entry.count if entry.form == "pushes" else 1

        self._plain_since = None
        price = terms.price_of_answer + decodes * terms.price_of_decode
        self._gain = (stop - start) * self._dtype.itemsize - size - price, value.asked.round
        if costs is None:
            return

        if entry.forwarded is None or not entry.forwarded.whole:
            costs.note_work(self._kind, stop - start, decodes, decode_seconds, other_seconds)
        elif value.asked.chunk == 0:  # it has decoded the whole key, and is charged for its own share
            share = (stop - start) / self._elements
            costs.note_work(self._kind, stop - start, decodes, share * decode_seconds, other_seconds)
            costs.link.note_work((1 - share) * decode_seconds)
        else:
            costs.link.note_work(decode_seconds + other_seconds)


class _PlainPull(Receiver):
    """Takes one uncompressed chunk of a key whose other chunks may have lossless pulls."""

    credit = LosslessReceiver.credit

    def __init__(self, receiver: LosslessReceiver) -> None:
        self._receiver = receiver

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        self._receiver.fill(value, frame, target)


class _LosslessPull(Receiver):
    """One lossless pull of a chunk. It holds the worker's `own` push, which later pushes would otherwise replace."""

    credit = LosslessReceiver.credit
    times_link = True

    def __init__(self, receiver: LosslessReceiver, own: _OwnPush | None) -> None:
        self._receiver = receiver
        self._own = own
        self._takes_pushes = True

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        return self._receiver.ask_lossless(entry, self._own, self._takes_pushes)

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        try:
            self._receiver.fill_lossless(value, frame, target, self._own)
        except PullAgainError:
            self._takes_pushes = False  # the same answer would come again
            raise
        self._own = None
