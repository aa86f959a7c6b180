"""A gossip worker's model: flat arrays by key, how they are sent, and the average with a peer's selected elements.

Nobody writes to the arrays in `LocalModel.values`. So they can be sent without a copy, and read from another thread.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, TypeAlias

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

LARGEST = Limits.frame * (Limits.frames - 1)
"""The most bytes that a model may have."""
Values: TypeAlias = Mapping[Key, NDArray]
"""Flat arrays by key."""
Change: TypeAlias = Mapping[Key, tuple[NDArray, NDArray]]
"""What an exchange added to a model: by key the positions and the differences."""


@dataclass
class LocalModel:
    """This worker's model as other workers may get it. The parts of its state machine share this object.

    `schema` is None until the list of keys is complete. `round` is the last round that is over.
    """

    rank: int = 0
    values: dict[Key, NDArray] = field(default_factory=dict)
    entries: dict[Key, ModelEntry] = field(default_factory=dict)
    schema: Schema | None = None
    round: int = 0

    def entries_of(self, values: Values) -> list[ModelEntry]:
        """Describe flat values by the shapes of this model and by their own types."""
        return [ModelEntry(key, self.entries[key].shape, value.dtype.name) for key, value in values.items()]

    def answer(self, values: Values, **fields: Any) -> tuple[Model, list[Frame]]:
        """Return the message that hands `values` to another worker, and its frames."""
        frames: list[Frame] = [as_bytes_view(value) for value in values.values()]
        return Model(rank=self.rank, entries=self.entries_of(values), **fields), frames


@dataclass
class Call:
    """What the user waits for, one call at a time. Its handle gets the values that result, {key: flat array}.

    Attributes:
        values: what `init` gives, or a copy of the trained model, which the exchange writes into.
        entries: the shapes and types of the arrays that `init` gives.
        changes: what was written into `values`.
    """

    handle: Handle
    deadline: float
    values: dict[Key, NDArray] = field(default_factory=dict)
    entries: dict[Key, ModelEntry] = field(default_factory=dict)
    loss: float | None = None
    changes: list[Change] = field(default_factory=list)


class Schema:
    """The complete list of a model's arrays. Workers exchange those of a floating type.

    Attributes:
        keys: the keys of the exchanged arrays, sorted, integers before text.
        sizes: the number of elements of each of them.
        hash: covers keys, shapes and types of all arrays, and the settings that both sides of an exchange must share.
    """

    def __init__(self, entries: Mapping[Key, ModelEntry], settings: GossipSettings) -> None:
        ordered = [entries[key] for key in sorted(entries, key=lambda key: (isinstance(key, str), key))]
        exchanged = [entry for entry in ordered if is_float(DTYPES[entry.dtype])]
        self.settings = settings
        self.keys: list[Key] = [entry.key for entry in exchanged]
        self.sizes = [math.prod(entry.shape) for entry in exchanged]
        shared = (settings.c, settings.dense_below, settings.seed, settings.value_dtype)
        self.hash = hashlib.blake2b(msgspec.msgpack.encode([ordered, shared]), digest_size=8).hexdigest()
        self._drawn: tuple[int, list[NDArray]] = (0, [])  # caches the last round's positions

    def positions(self, round: int) -> list[NDArray]:
        """Return which elements of each array are exchanged in a round, the same on both sides."""
        if self._drawn[0] != round:
            settings = self.settings
            self._drawn = round, [*masks(settings.seed, round, self.sizes, settings.c, settings.dense_below)]
        return self._drawn[1]

    @property
    def exchanged_bytes(self) -> int:
        """The bytes that a worker sends in one exchange, on average."""
        settings = self.settings
        elements = sum(size if size < settings.dense_below else size / settings.c for size in self.sizes)
        return round(elements * DTYPES[settings.value_dtype].itemsize)

    def select(self, round: int, values: Values) -> NDArray:
        """Return the elements of a model that are exchanged in a round, as they are sent.

        Raises:
            NonFiniteError: one is NaN, infinite, or too large for the type in which values are sent.
        """
        dtype = DTYPES[self.settings.value_dtype]
        with np.errstate(over="ignore"):  # found below
            parts = [values[key][at].astype(dtype) for key, at in zip(self.keys, self.positions(round), strict=True)]
        sent: NDArray = np.concatenate([np.empty(0, dtype), *parts])
        if not np.isfinite(sent).all():
            counts = [int(np.count_nonzero(~np.isfinite(part))) for part in parts]
            key, count, size = next(found for found in zip(self.keys, counts, map(len, parts), strict=True) if found[1])
            raise NonFiniteError(
                f"key {key!r} of the model contains NaN, infinity, or values out of range for {dtype.name} (in {count} "
                f"of the {size} elements that this round exchanges); nothing was sent, and no other worker is "
                "affected",
                key=key,
                count=count,
            )
        return sent

    def average(self, round: int, values: Values, sent: NDArray, received: NDArray) -> tuple[Change, float | None]:
        """Replace the selected elements in `values` by their mean with the peer's.

        A value sent in a shorter type leaves its rounding error with its owner, so that the mean of both models is
        kept: x <- (sent + received) / 2 + (x - sent).

        Returns:
            What has changed, and the mean square distance between `sent` and `received`; None if they are empty.
        """
        ours = sent.astype(np.float32)
        theirs = received.astype(np.float32)
        distance = float(np.mean(np.square(ours - theirs, dtype=np.float64))) if sent.size else None
        mean = ours * np.float32(0.5) + theirs * np.float32(0.5)
        change = {}
        start = 0
        for key, positions in zip(self.keys, self.positions(round), strict=True):
            part = slice(start, start + positions.size)
            start = part.stop
            before = sent[part] if sent.dtype == values[key].dtype else values[key][positions]
            wide = before if before.dtype == np.float64 else before.astype(np.float32)
            after = (mean[part] + (wide - ours[part])).astype(before.dtype)
            values[key][positions] = after
            change[key] = positions, after.astype(wide.dtype) - wide
        return change, distance


def undo(change: Change, values: Values) -> None:
    """Take a change back from a model that may have been trained on since."""
    for key, (positions, difference) in change.items():
        old = values[key][positions]
        values[key][positions] = (old.astype(difference.dtype) - difference).astype(old.dtype)


def is_finite(values: Values) -> bool:
    return all(np.isfinite(value).all() for value in values.values() if is_float(value.dtype))


def flat_from(frames: Sequence[Frame], dtype: np.dtype[np.generic], elements: int) -> NDArray:
    """Put a flat array together again; without a copy if it came in one frame.

    Raises:
        ProtocolError: the frames hold more or less than `elements`.
    """
    size = sum(map(frame_bytes, frames))
    if size != elements * dtype.itemsize:
        raise ProtocolError(f"received {size} bytes, but expected {elements} elements of {dtype.name}")
    return from_bytes(frames[0] if len(frames) == 1 else b"".join(frames), dtype)


def model_from(entries: Sequence[ModelEntry], frames: Sequence[Frame]) -> dict[Key, NDArray]:
    """Read the arrays of a `Model`.

    Raises:
        ProtocolError: an unknown type, or the frames do not match the entries.
    """
    for entry in entries:
        if entry.dtype not in DTYPES:
            raise ProtocolError(f"key {entry.key!r} has the unsupported dtype {entry.dtype!r}")
    sizes = [math.prod(entry.shape) * DTYPES[entry.dtype].itemsize for entry in entries]
    content = flat_from(frames, np.dtype(np.uint8), sum(sizes))
    return {  # copies, which begin at aligned addresses
        entry.key: from_bytes(content[end - size : end].tobytes(), DTYPES[entry.dtype])
        for entry, size, end in zip(entries, sizes, accumulate(sizes), strict=True)
    }
