"""A gossip worker's model: flat arrays by key, how they are sent, and their average with a peer's selected elements.

No code writes to the arrays in `LocalModel.values`. So they can be sent without a copy, and read from another thread.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any

import msgspec
import numpy as np

from kvstore.errors import NonFiniteError, ProtocolError
from kvstore.gossip.mask import masks
from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages.gossip import Model, ModelEntry
from kvstore.network.wire import frame_bytes
from kvstore.runtime.handle import Handle
from kvstore.shared_types import Frame, Key, Limits
from kvstore.values.dtypes import DTYPES, NDArray, as_bytes_view, from_bytes, is_float

MAX_MODEL_BYTES = Limits.frame * (Limits.frames - 1)
"""The maximum size of a model in bytes, which is what the frames of one message can hold."""
type Values = Mapping[Key, NDArray]
"""Flat arrays by key."""
type Change = Mapping[Key, tuple[NDArray, NDArray]]
"""The change that an exchange made to a model: by key, the positions and the differences that were added."""


@dataclass
class LocalModel:
    """This worker's model, as other workers may fetch it. The parts of its state machine share this object.

    `entries` has each key's shape and dtype. `schema` is None until the list of keys is complete. `round` is the last
    round that is over.
    """

    rank: int = 0
    values: dict[Key, NDArray] = field(default_factory=dict)
    entries: dict[Key, ModelEntry] = field(default_factory=dict)
    schema: Schema | None = None
    round: int = 0

    def entries_of(self, values: Values) -> list[ModelEntry]:
        """Describe the flat `values` for a message, with this model's shapes and the values' own dtypes."""
        return [ModelEntry(key, self.entries[key].shape, value.dtype.name) for key, value in values.items()]

    def answer(self, values: Values, **fields: Any) -> tuple[Model, list[Frame]]:
        """Return a `Model` message with `fields` that sends `values` to another worker, and its uncopied frames.

        Nothing is sent here. The message has this worker's rank, and describes each of the `values`.
        """
        frames: list[Frame] = [as_bytes_view(value) for value in values.values()]
        return Model(rank=self.rank, entries=self.entries_of(values), **fields), frames


@dataclass
class GossipCall:
    """The one blocking call that the user is waiting for. Its handle gets the resulting flat arrays, by key.

    Attributes:
        values: The arrays given to `init`, or a copy of the trained model, into which an exchange writes.
        entries: The shapes and dtypes of the arrays given to `init`.
        loss: The loss that the user passed, if any.
        changes: The changes that were written into `values`.
    """

    handle: Handle
    deadline: float
    values: dict[Key, NDArray] = field(default_factory=dict)
    entries: dict[Key, ModelEntry] = field(default_factory=dict)
    loss: float | None = None
    changes: list[Change] = field(default_factory=list)


class Schema:
    """The complete list of a model's arrays, and the selection and averaging of the elements that are exchanged.

    It holds no values: its methods are given the model's arrays.

    Only floating-point arrays are exchanged.

    Attributes:
        keys: The keys of the exchanged arrays, sorted, with integers before strings.
        sizes: The number of elements of each of them.
        hash: Covers the keys, shapes and dtypes of all arrays, and the settings that both sides of an exchange must
            share.
    """

    def __init__(self, entries: Mapping[Key, ModelEntry], settings: GossipSettings) -> None:
        """Sort the keys of the floating-point arrays, and hash all `entries` with the settings that peers share."""
        ordered = [entries[key] for key in sorted(entries, key=lambda key: (isinstance(key, str), key))]
        exchanged = [entry for entry in ordered if is_float(DTYPES[entry.dtype])]

        self.settings = settings
        self.keys: list[Key] = [entry.key for entry in exchanged]
        self.sizes = [math.prod(entry.shape) for entry in exchanged]
        shared_settings = (settings.c, settings.dense_below, settings.seed, settings.value_dtype)
        self.hash = hashlib.blake2b(msgspec.msgpack.encode([ordered, shared_settings]), digest_size=8).hexdigest()
        self._drawn: tuple[int, list[NDArray]] = (0, [])  # Caches the last round's positions.

    def positions(self, round: int) -> list[NDArray]:
        """Return, for each of `keys`, the positions that are exchanged in `round`. They are the same on both sides.

        The result is cached for the round that was last asked for.
        """
        if self._drawn[0] != round:
            settings = self.settings
            self._drawn = round, [*masks(settings.seed, round, self.sizes, settings.c, settings.dense_below)]
        return self._drawn[1]

    @property
    def exchanged_bytes(self) -> int:
        """The bytes that a worker sends in one exchange, on average."""
        settings = self.settings

        # Arrays below `dense_below` elements are sent whole, and of the others one element in `c`.
        elements = sum(size if size < settings.dense_below else size / settings.c for size in self.sizes)
        return round(elements * DTYPES[settings.value_dtype].itemsize)

    def select(self, round: int, values: Values) -> NDArray:
        """Return the elements of the model `values` that `round` exchanges, as one flat array in the dtype for sending.

        Raises:
            NonFiniteError: An element is NaN or infinite, or too large for that dtype.
        """
        dtype = DTYPES[self.settings.value_dtype]
        with np.errstate(over="ignore"):  # An overflow is detected below.
            parts = [values[key][at].astype(dtype) for key, at in zip(self.keys, self.positions(round), strict=True)]
        sent: NDArray = np.concatenate([np.empty(0, dtype), *parts])

        # Report the first key that has a non-finite element.
        if not np.isfinite(sent).all():
            counts = [int(np.count_nonzero(~np.isfinite(part))) for part in parts]
            key, count, size = next(stats for stats in zip(self.keys, counts, map(len, parts), strict=True) if stats[1])
            raise NonFiniteError(
                f"key {key!r} of the model contains NaN, infinity, or values out of range for {dtype.name} (in {count} "
                f"of the {size} elements that this round exchanges); nothing was sent, and no other worker is "
                "affected",
                key=key,
                count=count,
            )
        return sent

    def average(self, round: int, values: Values, sent: NDArray, received: NDArray) -> tuple[Change, float | None]:
        """Replace the selected elements in `values`, in place, by their mean with the peer's.

        A value that is sent in a shorter dtype leaves its rounding error with its owner, so that the mean of both
        models is preserved: x <- (sent + received) / 2 + (x - sent).

        Returns:
            The change, and the mean square distance between `sent` and `received`, which is None if they are empty.
        """
        ours = sent.astype(np.float32)
        theirs = received.astype(np.float32)
        distance = float(np.mean(np.square(ours - theirs, dtype=np.float64))) if sent.size else None
        mean = ours * np.float32(0.5) + theirs * np.float32(0.5)

        # `sent` is the concatenation of the keys' selected elements, of which `part` is one key's range.
        change = {}
        start = 0
        for key, positions in zip(self.keys, self.positions(round), strict=True):
            part = slice(start, start + positions.size)
            start = part.stop

            # Compute in at least float32. `before_wide - ours[part]` is the rounding error that stays with this worker.
            before = sent[part] if sent.dtype == values[key].dtype else values[key][positions]
            before_wide = before if before.dtype == np.float64 else before.astype(np.float32)
            after = (mean[part] + (before_wide - ours[part])).astype(before.dtype)
            values[key][positions] = after
            change[key] = positions, after.astype(before_wide.dtype) - before_wide
        return change, distance


def undo(change: Change, values: Values) -> None:
    """Subtract an exchange's `change` from `values` in place. The model may have been trained further since."""
    for key, (positions, difference) in change.items():
        old = values[key][positions]
        values[key][positions] = (old.astype(difference.dtype) - difference).astype(old.dtype)


def is_finite(values: Values) -> bool:
    """Return whether all floating-point arrays in `values` are free of NaN and infinity."""
    return all(np.isfinite(value).all() for value in values.values() if is_float(value.dtype))


def flat_from(frames: Sequence[Frame], dtype: np.dtype[np.generic], elements: int) -> NDArray:
    """Join `frames` into a flat array of `elements` values of `dtype`. A single frame is not copied.

    Raises:
        ProtocolError: The frames have another size.
    """
    size = sum(map(frame_bytes, frames))
    if size != elements * dtype.itemsize:
        raise ProtocolError(f"received {size} bytes, but expected {elements} elements of {dtype.name}")
    return from_bytes(frames[0] if len(frames) == 1 else b"".join(frames), dtype)


def model_from(entries: Sequence[ModelEntry], frames: Sequence[Frame]) -> dict[Key, NDArray]:
    """Decode the frames of a `Model` message into flat arrays by key, which are copies.

    Raises:
        ProtocolError: A dtype is unknown, or the frames do not match the entries.
    """
    for entry in entries:
        if entry.dtype not in DTYPES:
            raise ProtocolError(f"key {entry.key!r} has the unsupported dtype {entry.dtype!r}")

    sizes = [math.prod(entry.shape) * DTYPES[entry.dtype].itemsize for entry in entries]
    content = flat_from(frames, np.dtype(np.uint8), sum(sizes))

    # Copy each array, so that it begins at an aligned address.
    return {
        entry.key: from_bytes(content[end - size : end].tobytes(), DTYPES[entry.dtype])
        for entry, size, end in zip(entries, sizes, accumulate(sizes), strict=True)
    }
