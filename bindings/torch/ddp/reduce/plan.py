"""Cuts gradients into pieces, and assigns each piece to the ranks that encode and sum it. All ranks plan the same.

A piece is encoded by one *rail* (see `Layout`), and summed by that rail's rank on one machine, its *owner*.

A parameter is cut once, when it first appears. So results do not change when DDP regroups its buckets, and a rank can
keep a residual for a piece. Large tensors are divided equally among all machines, and each piece goes to the rank with
the fewest bytes so far, which balances every run of consecutive parameters, and thus every bucket.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from kvstore.compression.codec import BLOCK, CHUNK_ELEMENTS, Context, Params
from kvstore.compression.codecs.balanced import Balanced, columns_of
from kvstore.compression.codecs.none import NoneParams
from kvstore.compression.registry import make_codec
from kvstore.compression.two_stages import encodes_twice
from kvstore.errors import CheckpointError

EVERY_RANK = -1
"""The owner of a piece that is all-gathered, and then summed by every rank."""

_LEAST_ELEMENTS, _LEAST_ROWS = 8 * BLOCK, 64
"""In smaller pieces, padding and column scales take more than about 6 % of the bytes."""
_MOST_ELEMENTS = 8 * CHUNK_ELEMENTS
_PIECES_PER_RANK = 8
"""Small models are cut into smaller pieces nevertheless, so that each rank gets about this many."""


class Gradient(NamedTuple):
    """One parameter's part of a flat tensor. `shape` lists the dimensions in the order in which they lie in memory."""

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    exempt: bool = False

    @property
    def n(self) -> int:
        return math.prod(self.shape)


class Cut(NamedTuple):
    """The next `n` elements of a gradient, the machine that sums them, and the rail that carries them."""

    n: int
    owner: int
    rail: int = 0


@dataclass
class Entry:
    """What all ranks know about one parameter. `cuts` is empty if it has yet to be cut for this layout."""

    shape: tuple[int, ...]
    round: int = 0
    cuts: list[Cut] = field(default_factory=list)


class Piece(NamedTuple):
    """Elements `start .. start + n` of the flat tensor, which are encoded as one chunk: a gradient's `place`-th."""

    gradient: Gradient
    place: int
    start: int
    n: int
    owner: int
    rail: int
    params: Params
    round: int

    @property
    def key(self) -> str:
        return f"{self.gradient.name}/{self.place}"

    def context(self, rank: int) -> Context:
        """Return the context in which `rank` encodes this piece."""
        _, shape, dtype, _ = self.gradient
        return Context(self.key, self.n, rank=rank, round=self.round, seed=self.params.seed, dtype=dtype, shape=shape)


class Plan:
    """The pieces of all parameters seen so far, and how many rounds each has had."""

    def __init__(self, params: Params, machines: int, entries: dict[str, Entry] | None = None, rails: int = 1) -> None:
        self.params = params
        self.machines = machines
        self.entries = entries or {}
        # An uncompressed gradient keeps the momentum, because the optimizer has none if the codec does.
        self._uncompressed = NoneParams(momentum=params.momentum, on_nonfinite=params.on_nonfinite)
        self._loads = [0.0] * (rails * machines)
        """The bytes that each rank sums, rail after rail."""
        self._gathered = [0.0] * rails

    def is_uncut(self, gradient: Gradient) -> bool:
        """Whether a gradient has had rounds, but only in another layout."""
        return gradient.n > 0 and gradient.name in self.entries and not self.entries[gradient.name].cuts

    def next_round(self, gradients: Sequence[Gradient]) -> list[Piece]:
        """Count a round for these gradients, which lie one after the other, and return their pieces in that order.

        Raises:
            CheckpointError: a loaded state has another shape for one of them. Nothing has changed then.
        """
        for name, shape, _, _ in gradients:
            if name in self.entries and self.entries[name].shape != shape:
                raise CheckpointError(
                    f"parameter {name!r} has shape {shape}, but {self.entries[name].shape} in the hook's state: "
                    f"load a state that was saved with the same model and the same arguments of DDP",
                    key=name,
                )
        pieces = []
        start = 0
        total = 0.0
        for gradient in gradients:
            entry = self.entries.setdefault(gradient.name, Entry(gradient.shape))
            if gradient.n and not entry.cuts:
                total = total or sum(map(self._bytes, gradients))
                entry.cuts = self._cut(gradient, total)
            entry.round += 1
            params = self._uncompressed if entry.round <= self.params.warmup_rounds else self._params_for(gradient)
            for place, (n, owner, rail) in enumerate(entry.cuts):
                pieces.append(Piece(gradient, place, start, n, owner, rail, params, entry.round))
                start += n
        return pieces

    def _params_for(self, gradient: Gradient) -> Params:
        small = gradient.n < self.params.min_elements or not make_codec(self.params).compresses(gradient.shape)
        return self._uncompressed if gradient.exempt or small else self.params

    def _bytes(self, gradient: Gradient) -> int:
        if not gradient.n:
            return 0
        return max(make_codec(self._params_for(gradient)).key_bytes(gradient.shape, gradient.dtype), 1)

    def _cut(self, gradient: Gradient, total: float) -> list[Cut]:
        """Cut a gradient that came with `total` bytes of others, and give each piece to the least loaded rank."""
        codec = make_codec(self._params_for(gradient))
        n = gradient.n
        ranks = self.machines
        size = self._bytes(gradient)
        if codec.unit == "key":
            return [Cut(n, EVERY_RANK, _assign(self._gathered, size))]
        columns = columns_of(gradient.shape) if isinstance(codec, Balanced) else 1
        most = min(max(CHUNK_ELEMENTS, 2 * _LEAST_ROWS * columns), _MOST_ELEMENTS)
        # With two ranks an all-gather sends as much as the two stages do, and quantises only once.
        if ranks <= 2 or not encodes_twice(codec):
            lengths = _lengths(n, math.ceil(n / most), columns, codec.bucket_elements)
            return [Cut(length, EVERY_RANK, _assign(self._gathered, size * length / n)) for length in lengths]
        worthwhile = n // max(_LEAST_ELEMENTS, _LEAST_ROWS * columns)
        count = max(worthwhile, math.ceil(_PIECES_PER_RANK * ranks * size / total), math.ceil(n / most))
        if count >= ranks:
            count = ranks * math.ceil(n / (ranks * most))
        cuts = []
        for length in _lengths(n, count, columns, codec.bucket_elements):
            rail, owner = divmod(_assign(self._loads, size * length / n), ranks)
            cuts.append(Cut(length, owner, rail))
        return cuts


def _assign(loads: list[float], load: float) -> int:
    """Add a load to the lowest one, and return its place."""
    place = min(range(len(loads)), key=loads.__getitem__)
    loads[place] += load
    return place


def _lengths(n: int, count: int, columns: int, bucket: int) -> list[int]:
    """Divide n elements into at most `count` nearly equal runs: of whole rows if there are enough, else of blocks.

    No run ends inside one of the codec's buckets.
    """
    unit = BLOCK if n >= count * _LEAST_ELEMENTS else 64
    if columns > 1 and n >= 8 * count * columns:
        unit = math.lcm(columns, 64) if columns < 64 else columns
        bucket = math.lcm(bucket, columns)
    bounds = {round(n * place / count / unit) * unit for place in range(count)}
    bounds = {round(bound / bucket) * bucket for bound in bounds if bound < n}
    return [end - start for start, end in pairwise([*sorted(bound for bound in bounds if bound < n), n])]


def segments(pieces: Sequence[Piece], machines: int, least: float) -> list[list[Piece]]:
    """Group pieces into segments of about `least` elements or more, which pass through the all-reduce one by one.

    Pieces with an owner and all-gathered ones never share a segment. A segment does not end within a run of pieces
    that is divided among all machines.
    """
    found: list[list[Piece]] = []
    for gathered in (False, True):
        size = math.nan
        for piece in pieces:
            if (piece.owner == EVERY_RANK) != gathered:
                continue
            if math.isnan(size) or (size >= least and (gathered or piece.place % machines == 0)):
                found.append([])
                size = 0
            found[-1].append(piece)
            size += piece.n
    return found
