"""A worker's side of lossless pulls, which `server/shard/lossless.py` describes."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from msgspec import structs

from kvstore.compression.codec import Params
from kvstore.compression.codecs.twobit import TwoBitParams
from kvstore.compression.levels import MOST_LEVELS, are_valid, decode_levels, packed_bytes
from kvstore.config import Config
from kvstore.distributed.receiver import PullAgainError, Receiver, refused
from kvstore.errors import ParameterError, ProtocolError
from kvstore.network.addresses import is_on_another_host
from kvstore.network.messages import ChunkEntry, ValueEntry
from kvstore.network.messages.data import UpdateEntry
from kvstore.network.wire import frame_bytes
from kvstore.optimizer.replay import checksum, has_standard_arithmetic, rule_from_json
from kvstore.optimizer.rules import Rates
from kvstore.optimizer.spec import State
from kvstore.shared_types import Frame, Limits
from kvstore.values.dtypes import DType, NDArray

log = logging.getLogger("kvstore")

LEAST_ELEMENTS = 256
"""For smaller keys, the table and the optimizer's settings take about as many bytes as the codes save."""
STATE_EVERY = 16
"""A chunk's optimizer state is fetched at most once in so many pulls. A worker that often skips a round cannot use it,
and would otherwise receive several times the bytes of uncompressed pulls."""


def wants_lossless_pulls(config: Config, servers: Sequence[str]) -> bool:
    """Within a host, a copy is faster and takes no memory."""
    return config.lossless_pulls and crosses_network(config, servers)


def crosses_network(config: Config, servers: Sequence[str]) -> bool:
    """Return whether a worker's pulls cross a network."""
    return config.rate_limit is not None or any(is_on_another_host(server, config) for server in servers)


def suits_lossless_pulls(params: Params, elements: int, dtype: DType) -> bool:
    """Return whether a dense, synchronous key whose pushes have these `params` can have lossless pulls."""
    return isinstance(params, TwoBitParams) and dtype == np.float32 and elements >= LEAST_ELEMENTS


class _Held(NamedTuple):
    """A chunk as its server had it at one version."""

    version: int
    value: NDArray
    state: State


class LosslessReceiver(Receiver):
    """Takes uncompressed values, sums as codes, and updates that it repeats on its copy of a chunk.

    It keeps a copy only of chunks that have an optimizer. An outdated copy stays until it is replaced, because the
    answer to another pull in flight may build on it.

    A chunk whose answer fails a check is pulled again, and uncompressed from then on: the cause, such as a server that
    rounds differently, is likely to stay.
    """

    credit = 4

    def __init__(self, chunk_elements: int) -> None:
        # A frame always has room for two float32 arrays of a chunk (`Config.limits`).
        self._most_state_arrays = max(Limits.frame // (4 * chunk_elements) - 1, 1)
        self._held: dict[int, _Held] = {}
        self._pulls_until_state: dict[int, int] = {}
        self._uncompressed: set[int] = set()

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        if entry.chunk in self._uncompressed or not has_standard_arithmetic():
            return structs.replace(entry, held=-1, lossless=-1)
        held = self._held.get(entry.chunk)
        state_arrays = 0 if self._pulls_until_state.get(entry.chunk) else self._most_state_arrays
        return structs.replace(entry, held=0 if held is None else held.version, lossless=state_arrays)

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        try:
            self._fill(value, frame, target)
        except ProtocolError as error:
            if value.asked.lossless < 0:
                raise
            if not self._uncompressed:
                log.warning("%s. Such chunks are pulled uncompressed from now on, which gives the same values", error)
            self._uncompressed.add(value.asked.chunk)
            self._held.pop(value.asked.chunk, None)
            raise PullAgainError from error

    def _fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        self.late |= value.late
        chunk, form, out = value.asked.chunk, value.lossless, target.view(np.float32)
        if self._pulls_until_state.get(chunk):
            self._pulls_until_state[chunk] -= 1
        held = self._held.get(chunk)
        if held is not None and held.version == value.version:
            out[:] = held.value
        elif form is None:
            super().fill(value, frame, target)
        elif not form.levels:
            out[:] = self._keep(value, form.state, frame, out.size)
        elif form.update is None:
            _decode(value, form.levels, frame, out)
        else:
            gradient = np.empty(out.size, np.float32)
            _decode(value, form.levels, frame, gradient)
            out[:] = self._repeat(value, form.update, gradient)

    def _keep(self, value: ValueEntry, names: Sequence[str], frame: Frame, elements: int) -> NDArray:
        """Keep the uncompressed value and optimizer state of a chunk, and return the value."""
        expected = 4 * elements * (1 + len(names))
        if frame_bytes(frame) != expected:
            raise refused(value, f"it has {frame_bytes(frame)} bytes, expected {expected}")
        first, *others = (array.copy() for array in np.frombuffer(frame, np.float32).reshape(1 + len(names), elements))
        self._held[value.asked.chunk] = _Held(value.version, first, dict(zip(names, others, strict=True)))
        if names:
            self._pulls_until_state[value.asked.chunk] = STATE_EVERY - 1
        return first

    def _repeat(self, value: ValueEntry, update: UpdateEntry, gradient: NDArray) -> NDArray:
        """Update the copy of a chunk as the server did, and return the new value."""
        chunk = value.asked.chunk
        held = self._held.get(chunk)
        if held is None or held.version != value.base:
            has = "no copy" if held is None else f"version {held.version}"
            raise refused(value, f"it is an update of version {value.base}, but this worker has {has}")
        try:
            rule = rule_from_json(update.rule)
        except ParameterError as error:
            raise refused(value, str(error)) from None
        names = rule.create_state(0, gradient.dtype).keys()
        state = held.state if names else {}  # the optimizer before may have had some
        if names != state.keys():
            raise refused(value, f"optimizer {rule.spec.name!r} does not have the state {sorted(held.state)}")
        del self._held[chunk]  # the state changes in place, so after an error the next pull has to start from scratch
        try:
            with np.errstate(all="ignore"):
                rates = Rates(update.lr, update.wd, update.step, update.powers)
                new: NDArray = rule.apply(held.value, gradient, state, rates)
        except (ArithmeticError, ValueError) as error:
            raise refused(value, f"its rates do not suit optimizer {rule.spec.name!r}: {error}") from None
        if checksum(new) != update.checksum:
            reason = f"this worker has repeated the update of {rule.spec.name!r} with another result than the server's"
            raise refused(value, reason)
        self._held[chunk] = _Held(value.version, new, state)
        return new


def _decode(value: ValueEntry, levels: int, frame: Frame, out: NDArray) -> None:
    """Write the sum that a frame holds as a table and codes. Raises ProtocolError before anything is written."""
    if not 3 <= levels <= MOST_LEVELS:
        raise refused(value, f"it has {levels} levels, expected 3 to {MOST_LEVELS}")
    expected = 4 * levels + packed_bytes(out.size, levels)
    if frame_bytes(frame) != expected:
        raise refused(value, f"it has {frame_bytes(frame)} bytes, expected {expected}")
    packed = np.frombuffer(frame, np.uint8, offset=4 * levels)
    if not are_valid(packed, levels):
        raise refused(value, f"it has a code beyond its {levels} levels")
    decode_levels(packed, np.frombuffer(frame, np.float32, levels), out)
