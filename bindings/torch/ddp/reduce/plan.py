"""Cuts gradients into pieces, and assigns each piece to the ranks that encode and sum it. All ranks get the same plan.

A piece is encoded by one *rail* (see `RailLayout`), and summed by that rail's rank on one machine, its *owner*.

A parameter is cut once, when it first appears. So results do not change when DDP regroups its buckets, and a rank can
keep a residual for a piece. Large tensors are divided equally among all machines, and each piece goes to the rank with
the fewest bytes so far. That balances every run of consecutive parameters, and thus every bucket.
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

_MIN_PIECE_ELEMENTS = 8 * BLOCK
"""The preferred minimum size of a piece. Below it, padding and column scales take over about 6 % of the bytes."""
_MIN_PIECE_ROWS = 64
"""The preferred minimum number of rows in a piece, for the same reason."""
_MAX_PIECE_ELEMENTS = 8 * CHUNK_ELEMENTS
"""The limit on a piece's target size in elements, however long the gradient's rows are."""
_PIECES_PER_RANK = 8
"""Small models are cut below the preferred minimum size, so that each rank gets about this many pieces."""


class GradientSpec(NamedTuple):
    """Describes one parameter's part of a flat tensor.

    `shape` lists the dimensions in memory order, and an `exempt` gradient is sent uncompressed.
    """

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    exempt: bool = False

    @property
    def n(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)


class Cut(NamedTuple):
    """One piece of a gradient: its next `n` elements, the machine that sums them, and the rail that carries them."""

    n: int
    owner: int
    rail: int = 0


@dataclass
class ParameterCuts:
    """The plan's record of one parameter, the same on all ranks: its shape, its number of rounds, and its cuts.

    `cuts` is empty if the parameter has yet to be cut for this layout.
    """

    shape: tuple[int, ...]
    round: int = 0
    cuts: list[Cut] = field(default_factory=list)


class TensorPiece(NamedTuple):
    """The elements `start .. start + n` of the flat tensor, which are encoded as one chunk in one round.

    Attributes:
        gradient: The gradient that the piece is part of.
        place: The piece's index within that gradient.
        owner: The machine that sums the piece, or `EVERY_RANK`.
        rail: The rail that carries the piece.
        params: The codec parameters for this round.
        round: The gradient's round number, from 1.
    """

    gradient: GradientSpec
    place: int
    start: int
    n: int
    owner: int
    rail: int
    params: Params
    round: int

    @property
    def key(self) -> str:
        """The name of the piece, 'parameter/index', under which its residual and codec state are kept."""
        return f"{self.gradient.name}/{self.place}"

    def context(self, rank: int) -> Context:
        """Return the codec context with which `rank` encodes this piece."""
        _, shape, dtype, _ = self.gradient
        return Context(self.key, self.n, rank=rank, round=self.round, seed=self.params.seed, dtype=dtype, shape=shape)


class PiecePlan:
    """Records how each parameter seen so far is cut into pieces, and how many rounds it has had."""

    def __init__(
        self, params: Params, machines: int, entries: dict[str, ParameterCuts] | None = None, rails: int = 1
    ) -> None:
        """Create a plan for `machines` machines and `rails` rails, with no load on any rank.

        `entries` are the cuts and rounds of a loaded state. Without them, the plan starts empty.
        """
        self.params = params
        self.machines = machines
        self.entries = entries or {}
        # An uncompressed gradient keeps the momentum, because the optimizer has none if the codec does.
        self._uncompressed = NoneParams(momentum=params.momentum, on_nonfinite=params.on_nonfinite)
        self._loads = [0.0] * (rails * machines)
        """The bytes of the owned pieces that each rank sums, rail after rail."""
        self._gathered = [0.0] * rails
        """The bytes of the all-gathered pieces that each rail carries."""

    def is_uncut(self, gradient: GradientSpec) -> bool:
        """Return whether a gradient has loaded state from another layout, and has no cuts for this one yet.

        It is False for an empty gradient, and for one that the plan has never seen.
        """
        return gradient.n > 0 and gradient.name in self.entries and not self.entries[gradient.name].cuts

    def next_round(self, gradients: Sequence[GradientSpec]) -> list[TensorPiece]:
        """Count a round for these consecutive gradients of a flat tensor, and return their pieces in order.

        New gradients are cut first. During the warm-up rounds, the pieces are uncompressed.

        Raises:
            CheckpointError: A loaded state has another shape for one of the gradients. Nothing has changed.
        """
        for name, shape, _, _ in gradients:
            if name in self.entries and self.entries[name].shape != shape:
                raise CheckpointError(
                    f"parameter {name!r} has shape {shape}, but {self.entries[name].shape} in the hook's state: "
                    f"load a state that was saved with the same model and the same arguments of DDP",
                    key=name,
                )

        # The bucket's encoded size is computed only once, and only if a gradient has to be cut.
        pieces = []
        start = 0
        bucket_bytes = 0.0
        for gradient in gradients:
            entry = self.entries.setdefault(gradient.name, ParameterCuts(gradient.shape))
            if gradient.n and not entry.cuts:
                bucket_bytes = bucket_bytes or sum(map(self._bytes, gradients))
                entry.cuts = self._cut(gradient, bucket_bytes)

            entry.round += 1
            params = self._uncompressed if entry.round <= self.params.warmup_rounds else self._params_for(gradient)
            for place, (n, owner, rail) in enumerate(entry.cuts):
                pieces.append(
                    TensorPiece(
                        gradient=gradient,
                        place=place,
                        start=start,
                        n=n,
                        owner=owner,
                        rail=rail,
                        params=params,
                        round=entry.round,
                    )
                )
                start += n
        return pieces

    def _params_for(self, gradient: GradientSpec) -> Params:
        """Return the codec parameters for a gradient: uncompressed if it is exempt, small, or unfit for the codec."""
        is_unsuited = gradient.n < self.params.min_elements or not make_codec(self.params).compresses(gradient.shape)
        return self._uncompressed if gradient.exempt or is_unsuited else self.params

    def _bytes(self, gradient: GradientSpec) -> int:
        """Return a gradient's size in bytes under the codec of `_params_for`: at least 1, or 0 if it is empty."""
        if not gradient.n:
            return 0
        return max(make_codec(self._params_for(gradient)).key_bytes(gradient.shape, gradient.dtype), 1)

    def _cut(self, gradient: GradientSpec, total: float) -> list[Cut]:
        """Cut a gradient into pieces, and assign each to the least loaded rank or rail, whose load then grows.

        `total` is the encoded size of the whole bucket, in bytes. Pieces have no owner with up to two machines, or if
        the codec cannot encode twice. A codec that needs whole arrays gets a single piece, also without an owner.
        """
        codec = make_codec(self._params_for(gradient))
        n = gradient.n
        ranks = self.machines
        encoded_bytes = self._bytes(gradient)

        if codec.unit == "key":
            return [Cut(n, EVERY_RANK, _assign(self._gathered, encoded_bytes))]

        # The `auto` codec, `Balanced`, works on the rows of a matrix, so its pieces consist of whole rows where
        # possible.
        columns = columns_of(gradient.shape) if isinstance(codec, Balanced) else 1
        max_elements = min(max(CHUNK_ELEMENTS, 2 * _MIN_PIECE_ROWS * columns), _MAX_PIECE_ELEMENTS)

        # With two ranks, an all-gather sends as much as the two stages do, and quantizes only once.
        if ranks <= 2 or not encodes_twice(codec):
            lengths = _lengths(n, math.ceil(n / max_elements), columns, codec.bucket_elements)
            return [Cut(length, EVERY_RANK, _assign(self._gathered, encoded_bytes * length / n)) for length in lengths]

        # Choose the number of pieces. If there are enough for all ranks, make it a multiple of their number.
        worthwhile = n // max(_MIN_PIECE_ELEMENTS, _MIN_PIECE_ROWS * columns)
        count = max(
            worthwhile, math.ceil(_PIECES_PER_RANK * ranks * encoded_bytes / total), math.ceil(n / max_elements)
        )
        if count >= ranks:
            count = ranks * math.ceil(n / (ranks * max_elements))

        # `_loads` is indexed by rail, and within a rail by machine.
        cuts = []
        for length in _lengths(n, count, columns, codec.bucket_elements):
            rail, owner = divmod(_assign(self._loads, encoded_bytes * length / n), ranks)
            cuts.append(Cut(length, owner, rail))
        return cuts


def _assign(loads: list[float], load: float) -> int:
    """Add `load` to the lowest entry of `loads`, and return that entry's index."""
    index = min(range(len(loads)), key=loads.__getitem__)
    loads[index] += load
    return index


def _lengths(n: int, count: int, columns: int, bucket: int) -> list[int]:
    """Divide `n` elements into at most `count` nearly equal runs, and return their lengths.

    Runs consist of whole rows if there are enough rows, and otherwise of blocks. No run ends inside one of the codec's
    buckets of `bucket` elements.
    """
    # Choose the unit of which each run is a multiple. Whole rows are used if each run gets at least 8.
    unit = BLOCK if n >= count * _MIN_PIECE_ELEMENTS else 64
    if columns > 1 and n >= 8 * count * columns:
        unit = math.lcm(columns, 64) if columns < 64 else columns
        bucket = math.lcm(bucket, columns)

    # Round the even bounds to units, and then to the codec's buckets. Bounds that coincide merge, which gives fewer
    # runs.
    bounds = {round(n * place / count / unit) * unit for place in range(count)}
    bounds = {round(bound / bucket) * bucket for bound in bounds if bound < n}
    return [end - start for start, end in pairwise([*sorted(bound for bound in bounds if bound < n), n])]


def segments(pieces: Sequence[TensorPiece], machines: int, least: float) -> list[list[TensorPiece]]:
    """Group pieces into segments of about `least` elements or more, which pass through the all-reduce in turn.

    Pieces with an owner come first, and never share a segment with all-gathered ones. A segment does not end within a
    run of pieces that is divided among all machines.
    """
    result: list[list[TensorPiece]] = []
    for is_gathered in (False, True):
        # NaN means that no segment of this kind has been started.
        size = math.nan
        for piece in pieces:
            if (piece.owner == EVERY_RANK) != is_gathered:
                continue
            if math.isnan(size) or (size >= least and (is_gathered or piece.place % machines == 0)):
                result.append([])
                size = 0
            result[-1].append(piece)
            size += piece.n
    return result
