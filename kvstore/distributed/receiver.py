"""Reads the values that servers send: uncompressed ones, and differences to the copy that a worker holds."""

from __future__ import annotations

import math
import threading

import numpy as np
import numpy.typing as npt
from msgspec import structs

from kvstore.compression.codec import Codec, Context, Payload
from kvstore.compression.copies import Difference, add_difference
from kvstore.compression.registry import codec_named
from kvstore.errors import ProtocolError, UnknownNameError
from kvstore.network.messages import ChunkEntry, PushEntry, ValueEntry
from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame, Key
from kvstore.values.chunks import chunk_count, chunk_range
from kvstore.values.dtypes import DType, NDArray


class PullAgainError(Exception):
    """A receiver cannot use an answer, and will ask for the chunk in another form. Callers never see this."""


class Receiver:
    """Asks for the chunks of a key and reads the answers. This one takes raw values; `HeldCopy` takes any."""

    credit = 1
    """The credit of pulls counts uncompressed bytes. These pulls get this many times as much."""
    late = False
    """Whether an answer has said that the key's rounds continue without this worker."""
    times_link = False
    """Whether its answers tell a worker how fast its link is (`pull_costs.LinkTimer`)."""
    codec_lock: threading.Lock | None = None
    """What the key's codec must hold while it encodes, because this receiver decodes with it in another thread."""

    def note_push(self, server: int, entry: PushEntry, frame: Frame) -> None:
        """Note this worker's push of a chunk to a server, which the answer to its pull may build on."""

    def for_pull(self, server: int, chunk: int) -> Receiver:
        """Return the receiver for one pull of a chunk from a server."""
        return self

    def gain_outside_bucket(self, server: int, round: int) -> float:
        """Return the bytes that a small key is expected to save if it is pulled separately from its bucket."""
        return 0.0

    def lend(self) -> NDArray | None:
        """Return the copy of the value, if this receiver keeps one."""
        return None

    def take_differences(self) -> list[Difference] | None:
        """Return what pulls have added to the lent copy since the last call; None if that is not all that changed."""
        return None

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        """Return what to send for a pull, at the moment when it leaves."""
        return entry

    def take(self, value: ValueEntry, frame: Frame) -> npt.NDArray[np.uint8]:
        """Return the bytes of the chunk that has arrived. Raises ProtocolError."""
        if value.codec != "none" or value.lossless is not None:
            form = "a lossless pull" if value.codec == "none" else value.codec
            raise refused(value, f"it has {frame_bytes(frame)} bytes of {form}, but was requested uncompressed")
        return np.frombuffer(frame, np.uint8)

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        """Write the chunk that has arrived. Raises ProtocolError, PayloadError or PullAgainError before it writes."""
        self.late |= value.late
        data = self.take(value, frame)
        if data.size != target.size:
            text = f"chunk {value.asked.chunk} of key {value.asked.key!r} arrived with {data.size} bytes"
            raise ProtocolError(f"{text}, expected {target.size}", key=value.asked.key)
        target[:] = data


class HeldCopy(Receiver):
    """What a worker holds of a key whose pulls are compressed, with each chunk's version.

    An optimizer's value arrives as a difference to the version before, and users change the arrays that they pull into.
    So the worker keeps a flat copy, equal on all workers, and a pull ends with copying from it. A sum arrives whole
    instead: it is decoded straight into the target, and only its payload is kept. All of this belongs to the worker's
    thread.
    """

    credit = 8

    def __init__(self, key: Key, elements: int, dtype: DType, chunk_elements: int) -> None:
        self._key = key
        self._elements = elements
        self._dtype = dtype
        self._chunk_elements = chunk_elements
        self._versions: dict[int, int] = {}
        self._values: NDArray | None = None
        self._payloads: dict[int, tuple[Codec, Payload]] = {}
        """The chunks that are held as the payload of a whole value, and not in `_values`."""
        self._lent = False
        self._detached: dict[int, NDArray] = {}
        """The chunks that have moved out of `_values`, because it is lent and a pull had another target."""
        self._added: dict[int, Difference] | None = None
        """By chunk, for `take_differences`. None until its first call, so other borrowers keep no payloads."""

    def gain_outside_bucket(self, server: int, round: int) -> float:
        return math.inf  # the values of a bucket would not reach the copy

    def version(self, chunk: int) -> int:
        """Return the version of a chunk that is here, 0 for none."""
        return self._versions.get(chunk, 0)

    def lend(self) -> NDArray | None:
        """Return the copy to a caller who never writes to it; None if it is incomplete or lent already.

        From now on it changes only by pulls that have it as their `out`.
        """
        if self._lent or self._payloads or len(self._versions) < chunk_count(self._elements, self._chunk_elements):
            return None
        self._lent = True
        return self._values

    def take_differences(self) -> list[Difference] | None:
        added = self._added
        self._added = {}
        if added is None or self._detached or not self._lent:
            return None
        return [added[chunk] for chunk in sorted(added)]

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        return structs.replace(entry, held=self.version(entry.chunk))

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        """Bring a chunk to the version that has arrived, and write it. After an error the copy is unchanged."""
        self.late |= value.late
        chunk = value.asked.chunk
        out = target.view(self._dtype)
        held = self.version(chunk)
        context = self._context(chunk)
        is_difference = value.codec != "none" and value.base == held != 0 and not value.missed
        if value.version == held and chunk in self._payloads:
            add_difference(out, *self._payloads[chunk], context, from_zero=True)
        elif value.version == held:
            out[:] = self._array(context)
        elif value.codec == "none":
            if frame_bytes(frame) != out.nbytes:
                raise refused(value, f"it has {frame_bytes(frame)} bytes, expected {out.nbytes}")
            self._payloads.pop(chunk, None)
            copy = self._to_change(context, out)
            copy.view(np.uint8)[:] = np.frombuffer(frame, np.uint8)
            out[:] = copy
        elif value.base == 0:
            whole = _codec_of(value, value.codec), Payload(np.frombuffer(frame, np.uint8).copy(), value.meta)
            add_difference(out, *whole, context, from_zero=True)
            self._payloads[chunk] = whole
            if len(self._payloads) == chunk_count(self._elements, self._chunk_elements):
                self._values = None
                self._detached = {}
                self._lent = False
        elif value.base == held:
            copy = self._to_change(context, out)
            if value.missed:
                copy[:] = _with_differences(copy, value, frame, context)
            else:
                add_difference(copy, _codec_of(value, value.codec), Payload(frame, value.meta), context)
            out[:] = copy
        else:
            raise refused(value, f"it is a delta against version {value.base}, but this worker has version {held}")
        self._versions[chunk] = value.version
        if self._added is None or value.version == held:
            return
        if is_difference and chunk not in self._added:
            payload = Payload(np.frombuffer(frame, np.uint8).copy(), value.meta)
            self._added[chunk] = Difference(value.codec, payload, context)
        else:
            self._added = None

    def _context(self, chunk: int) -> Context:
        start, stop = chunk_range(chunk, self._elements, self._chunk_elements)
        return Context(self._key, stop - start, chunk, start, dtype=self._dtype)

    def _array(self, context: Context) -> NDArray:
        if self._values is None:
            self._values = np.zeros(self._elements, self._dtype)
        return self._detached.get(context.chunk, self._values[context.offset : context.offset + context.n])

    def _to_change(self, context: Context, out: NDArray) -> NDArray:
        """Return the chunk's current value, in memory that a pull into `out` may change."""
        whole = self._payloads.pop(context.chunk, None)
        copy = self._array(context)
        if self._lent and context.chunk not in self._detached and not np.may_share_memory(copy, out):
            copy = self._detached[context.chunk] = copy.copy()
        if whole is not None:
            add_difference(copy, *whole, context, from_zero=True)
        return copy


def _with_differences(held: NDArray, value: ValueEntry, frame: Frame, context: Context) -> NDArray:
    """Return a new array: the chunk after the differences of several rounds, added one by one as the server did."""
    result = held.copy()
    data = np.frombuffer(frame, np.uint8)
    if (rest := data.size - sum(missed.size for missed in value.missed)) < 0:
        raise refused(value, f"its {data.size} bytes are fewer than its {len(value.missed)} missed updates have")
    for codec, meta, size in [*map(structs.astuple, value.missed), (value.codec, value.meta, rest)]:
        add_difference(result, _codec_of(value, codec), Payload(data[:size].copy(), meta), context)
        data = data[size:]
    return result


def _codec_of(value: ValueEntry, name: str) -> Codec:
    try:
        return codec_named(name)
    except UnknownNameError as error:
        raise refused(value, str(error)) from None


def refused(value: ValueEntry, reason: str) -> ProtocolError:
    """Return the error for an answer that breaks the protocol."""
    text = f"the pulled value of key {value.asked.key!r}, chunk {value.asked.chunk}, is invalid: {reason}"
    return ProtocolError(text, key=value.asked.key)
