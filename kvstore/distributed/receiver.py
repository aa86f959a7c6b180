"""Reads the values that servers send: uncompressed ones, and differences to the copy that a worker holds."""

from __future__ import annotations

import math
import threading

import numpy as np
import numpy.typing as npt
from msgspec import structs

from kvstore.compression.codec import Codec, Context, Payload
from kvstore.compression.copies import EncodedDifference, add_difference
from kvstore.compression.registry import codec_named
from kvstore.errors import ProtocolError, UnknownNameError
from kvstore.network.messages import ChunkEntry, PushEntry, ValueEntry
from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame, Key
from kvstore.values.chunks import chunk_count, chunk_range
from kvstore.values.dtypes import DType, NDArray


class PullAgainError(Exception):
    """Raised by a receiver that cannot use an answer, so that the chunk is requested again in another form.

    Callers of the store never see it.
    """


class Receiver:
    """Decides in which form a key's chunks are requested, and decodes the answers into their targets.

    This base class handles uncompressed values. `HeldCopy` handles compressed pulls, and `LosslessReceiver` lossless
    ones.
    """

    credit = 1
    """The factor by which these pulls may exceed the usual credit, which counts uncompressed bytes."""
    late = False
    """Whether an answer has said that the key's rounds continue without this worker."""
    times_link = False
    """Whether the answers are used to measure the speed of the worker's link (`pull_costs.LinkTimer`)."""
    codec_lock: threading.Lock | None = None
    """A lock that the key's codec must hold while it encodes, if this receiver decodes with it in another thread."""

    def note_push(self, server: int, entry: PushEntry, frame: Frame) -> None:
        """Record this worker's push of a chunk, which the answer to its pull may build on. Does nothing here."""

    def for_pull(self, server: int, chunk: int) -> Receiver:
        """Return the receiver for one pull of a chunk from a server. This base class returns itself."""
        return self

    def gain_outside_bucket(self, server: int, round: int) -> float:
        """Return the bytes that a small key should save if it is pulled apart from its bucket. That is 0 here."""
        return 0.0

    def lend(self) -> NDArray | None:
        """Return the worker's copy of the value for read-only use. This base class keeps none, and returns None."""
        return None

    def take_differences(self) -> list[EncodedDifference] | None:
        """Return the differences that pulls have added to the lent copy since the last call.

        Return None if the copy has also changed in other ways, or if there is no copy, as in this base class.
        """
        return None

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        """Return the entry to send for a pull, unchanged. Subclasses add the version that they hold.

        This is called just before the entry is sent.
        """
        return entry

    def take(self, value: ValueEntry, frame: Frame) -> npt.NDArray[np.uint8]:
        """Return the frame of an uncompressed answer as a uint8 view. Raise ProtocolError for any other form."""
        if value.codec != "none" or value.lossless is not None:
            form = "a lossless pull" if value.codec == "none" else value.codec
            raise invalid_answer_error(
                value, f"it has {frame_bytes(frame)} bytes of {form}, but was requested uncompressed"
            )
        return np.frombuffer(frame, np.uint8)

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        """Copy the received chunk to `target`, and record in `late` whether the rounds continue without us.

        The answer must be uncompressed and have exactly the size of `target`.

        Raises:
            ProtocolError, PayloadError, PullAgainError: The answer is unusable. Nothing was written.
        """
        self.late |= value.late
        data = self.take(value, frame)
        if data.size != target.size:
            text = f"chunk {value.asked.chunk} of key {value.asked.key!r} arrived with {data.size} bytes"
            raise ProtocolError(f"{text}, expected {target.size}", key=value.asked.key)
        target[:] = data


class HeldCopy(Receiver):
    """The receiver of a key with compressed pulls, which keeps a copy of the value and each chunk's version.

    An optimizer's value arrives as a difference to the previous version, and users change the arrays that they pull
    into. So the worker keeps a flat copy, equal on all workers, and a pull ends by copying from it. A sum arrives whole
    instead: it is decoded straight into the target, and only its payload is kept. All of this state belongs to the
    background thread.
    """

    credit = 8

    def __init__(self, key: Key, elements: int, dtype: DType, chunk_elements: int) -> None:
        """Start with no version of any chunk. The array of the copy is allocated only when it is first needed."""
        self._key = key
        self._elements = elements
        self._dtype = dtype
        self._chunk_elements = chunk_elements
        self._versions: dict[int, int] = {}
        self._values: NDArray | None = None
        self._payloads: dict[int, tuple[Codec, Payload]] = {}
        """The chunks that are held as the payload of a whole value, and not in `_values`."""
        self._lent = False
        """Whether `lend` has handed out `_values`."""
        self._detached: dict[int, NDArray] = {}
        """The chunks that have moved out of `_values`, because it is lent and a pull had another target."""
        self._added: dict[int, EncodedDifference] | None = None
        """The difference that each chunk has received since the last `take_differences`.

        It is None until that is first called, so that no payloads are kept for other borrowers. It is also None after
        any change other than one difference for each chunk.
        """

    def gain_outside_bucket(self, server: int, round: int) -> float:
        """Return infinity, because values that are pulled as a bucket would not reach the copy."""
        return math.inf

    def version(self, chunk: int) -> int:
        """Return the version of a chunk that this worker holds, or 0 if it holds none."""
        return self._versions.get(chunk, 0)

    def lend(self) -> NDArray | None:
        """Return the copy to a caller that never writes to it, or None if it is incomplete or already lent.

        From then on, the lent array changes only in pulls that have it as their `out`.
        """
        if self._lent or self._payloads or len(self._versions) < chunk_count(self._elements, self._chunk_elements):
            return None
        self._lent = True
        return self._values

    def take_differences(self) -> list[EncodedDifference] | None:
        """Return the differences that pulls have added to the lent copy since the last call, in chunk order.

        Return None in the first call, if the copy is not lent, or if these differences do not account for all changes.
        """
        added = self._added
        self._added = {}
        if added is None or self._detached or not self._lent:
            return None
        return [added[chunk] for chunk in sorted(added)]

    def ask(self, entry: ChunkEntry) -> ChunkEntry:
        """Return `entry` with the chunk's version that this worker holds, so the server can send a difference."""
        return structs.replace(entry, held=self.version(entry.chunk))

    def fill(self, value: ValueEntry, frame: Frame, target: npt.NDArray[np.uint8]) -> None:
        """Update the copy of a chunk to the received version, and write the chunk's value to `target`.

        The answer is one of four kinds: the version that is already held, an uncompressed value, a whole compressed
        value, or differences to the held version. Anything else raises ProtocolError. After an error the copy is
        unchanged.
        """
        self.late |= value.late
        chunk = value.asked.chunk
        out = target.view(self._dtype)
        held_version = self.version(chunk)
        context = self._context(chunk)

        # Only a single compressed difference to the held version can be recorded for `take_differences`.
        is_difference = value.codec != "none" and value.base == held_version != 0 and not value.missed

        if value.version == held_version and chunk in self._payloads:
            # The version is unchanged, and is held as a payload here or as an array in the next branch.
            add_difference(out, *self._payloads[chunk], context, from_zero=True)
        elif value.version == held_version:
            out[:] = self._array(context)
        elif value.codec == "none":
            # An uncompressed value replaces the copy.
            if frame_bytes(frame) != out.nbytes:
                raise invalid_answer_error(value, f"it has {frame_bytes(frame)} bytes, expected {out.nbytes}")
            self._payloads.pop(chunk, None)
            copy = self._to_change(context, out)
            copy.view(np.uint8)[:] = np.frombuffer(frame, np.uint8)
            out[:] = copy
        elif value.base == 0:
            # Base 0 marks a whole value. Only its payload is kept, and the array is freed once all chunks are such.
            encoded = _codec_of(value, value.codec), Payload(np.frombuffer(frame, np.uint8).copy(), value.meta)
            add_difference(out, *encoded, context, from_zero=True)
            self._payloads[chunk] = encoded
            if len(self._payloads) == chunk_count(self._elements, self._chunk_elements):
                self._values = None
                self._detached = {}
                self._lent = False
        elif value.base == held_version:
            # The answer has differences to the held version: those of missed rounds, if any, and the latest.
            copy = self._to_change(context, out)
            if value.missed:
                copy[:] = _with_differences(copy, value, frame, context)
            else:
                add_difference(copy, _codec_of(value, value.codec), Payload(frame, value.meta), context)
            out[:] = copy
        else:
            raise invalid_answer_error(
                value, f"it is a delta against version {value.base}, but this worker has version {held_version}"
            )
        self._versions[chunk] = value.version

        # Keep the difference for `take_differences`. Any other change makes that record incomplete.
        if self._added is None or value.version == held_version:
            return
        if is_difference and chunk not in self._added:
            payload = Payload(np.frombuffer(frame, np.uint8).copy(), value.meta)
            self._added[chunk] = EncodedDifference(value.codec, payload, context)
        else:
            self._added = None

    def _context(self, chunk: int) -> Context:
        """Return the codec context of a chunk: its key, size, offset and dtype."""
        start, stop = chunk_range(chunk, self._elements, self._chunk_elements)
        return Context(self._key, stop - start, chunk, start, dtype=self._dtype)

    def _array(self, context: Context) -> NDArray:
        """Return the array that holds a chunk's copy: its detached array, or else its slice of `_values`.

        `_values` is allocated with zeros on first use.
        """
        if self._values is None:
            self._values = np.zeros(self._elements, self._dtype)
        return self._detached.get(context.chunk, self._values[context.offset : context.offset + context.n])

    def _to_change(self, context: Context, out: NDArray) -> NDArray:
        """Return the chunk's current value, in memory that a pull into `out` may change.

        A chunk that is held as a payload is decoded first. If the copy is lent and is not `out`, the chunk moves to a
        detached array, so that the borrower sees no change.
        """
        encoded = self._payloads.pop(context.chunk, None)
        copy = self._array(context)
        if self._lent and context.chunk not in self._detached and not np.may_share_memory(copy, out):
            copy = self._detached[context.chunk] = copy.copy()
        if encoded is not None:
            add_difference(copy, *encoded, context, from_zero=True)
        return copy


def _with_differences(held: NDArray, value: ValueEntry, frame: Frame, context: Context) -> NDArray:
    """Return a copy of `held` with the differences of the missed rounds and the latest one added in order.

    They are added one by one, as the server did. `frame` has their payloads back to back.
    """
    result = held.copy()
    data = np.frombuffer(frame, np.uint8)

    # The latest difference takes the bytes that the missed ones leave.
    if (latest_size := data.size - sum(missed.size for missed in value.missed)) < 0:
        raise invalid_answer_error(
            value, f"it has {data.size} bytes, too few for its {len(value.missed)} missed updates"
        )

    for codec, meta, size in [*map(structs.astuple, value.missed), (value.codec, value.meta, latest_size)]:
        add_difference(result, _codec_of(value, codec), Payload(data[:size].copy(), meta), context)
        data = data[size:]
    return result


def _codec_of(value: ValueEntry, name: str) -> Codec:
    """Return the codec that an answer names, or raise ProtocolError if it is unknown."""
    try:
        return codec_named(name)
    except UnknownNameError as error:
        raise invalid_answer_error(value, str(error)) from None


def invalid_answer_error(value: ValueEntry, reason: str) -> ProtocolError:
    """Return the ProtocolError for an invalid answer to a pull, which names its key, its chunk and `reason`."""
    text = f"the pulled value of key {value.asked.key!r}, chunk {value.asked.chunk}, is invalid: {reason}"
    return ProtocolError(text, key=value.asked.key)
