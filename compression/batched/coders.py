"""One coder per codec: it turns chunks that share their parameters into slots and back, by `kernels.torch`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import numpy as np
import torch
from torch import Tensor

from kvstore.compression.batched.slots import THRESHOLD_BYTES, rotation_key
from kvstore.compression.codec import Context, Params
from kvstore.compression.codecs.balanced import Balanced, columns_of
from kvstore.compression.codecs.eden import Eden
from kvstore.compression.codecs.twobit import LARGEST, LARGEST_HALF, TwoBitParams
from kvstore.compression.kernels.reference.balanced import least_live
from kvstore.compression.kernels.torch.balanced import Piece, Runs, Scaling
from kvstore.compression.kernels.torch.eden import EdenKernels, Streams
from kvstore.compression.kernels.torch.tensors import Fragments, as_bytes, flattened, joined, upload
from kvstore.compression.kernels.torch.twobit import TwoBitKernels
from kvstore.compression.registry import make_codec
from kvstore.validation import FLOAT32_MAX

_ASSUMPTIONS: ContextVar[list[tuple[BalancedCoder, Tensor]] | None] = ContextVar("assumptions", default=None)


@contextmanager
def assuming_live_rows(enabled: bool = True) -> Iterator[list[tuple[BalancedCoder, Tensor]]]:
    """Let `BalancedCoder` assume that no row is all zeros, which saves it a wait for the device.

    The list collects each coder that did, with its row codes. If one of those is 0, the result is invalid.
    """
    assumptions: list[tuple[BalancedCoder, Tensor]] = []
    token = _ASSUMPTIONS.set(assumptions if enabled else None)
    try:
        yield assumptions
    finally:
        _ASSUMPTIONS.reset(token)


class Coder(ABC):
    """Encodes and decodes chunks of fixed sizes, none of which is 0. Their elements are float32."""

    def __init__(self, layout: Sequence[Context]) -> None:
        self.sizes = [ctx.n for ctx in layout]

    @abstractmethod
    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        """Return the slots of the chunks."""

    @abstractmethod
    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        """Return the elements that the slots stand for. `readable` is the host's copy of them, or else they again."""

    def encode_feedback(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> tuple[Fragments, Fragments]:
        """Return the slots of the chunks, and what they leave unsent."""
        slots = self.encode(chunks, contexts)
        whole = joined(flattened(slots)).split([sum(len(part) for part in slot) for slot in slots])
        unsent = joined(chunks) - joined(flattened(self.decode(whole, contexts, whole)))
        return [[slot] for slot in whole], self._chunks(unsent)

    def _chunks(self, values: Tensor) -> Fragments:
        return [[part] for part in values.split(self.sizes)]


class NoneCoder(Coder):
    """Sends the elements in their key's dtype. Finite values stay finite."""

    def __init__(self, layout: Sequence[Context]) -> None:
        super().__init__(layout)
        self._dtype = torch_dtype(layout[0].dtype)

    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        if self._dtype != torch.float32:
            values = joined(chunks)
            most = torch.finfo(self._dtype).max
            saturated = torch.where(values.abs() == torch.inf, values, values.clamp(-most, most))
            chunks = saturated.to(self._dtype).split(self.sizes)
        return [[as_bytes(chunk)] for chunk in chunks]

    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        return self._chunks(torch.cat(list(slots)).view(self._dtype).float())  # the copy aligns them


class EdenCoder(Coder):
    def __init__(self, codec: Eden, layout: Sequence[Context], device: torch.device) -> None:
        super().__init__(layout)
        self._kernels = EdenKernels(self.sizes, codec.block, codec.bits, codec.params.scaled, device)

    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        return self._kernels.encode(chunks, _streams(contexts))

    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        return self._kernels.decode(slots, _streams(contexts))


class TwoBitCoder(Coder):
    def __init__(self, params: TwoBitParams, layout: Sequence[Context], device: torch.device) -> None:
        super().__init__(layout)
        self._kernels = TwoBitKernels(self.sizes, device)
        self._largest = LARGEST_HALF if layout[0].dtype == np.float16 else LARGEST
        self._fixed = None if params.threshold == "auto" else upload([params.threshold] * len(layout), device, "f4")

    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        return self.encode_feedback(chunks, contexts)[0]

    def encode_feedback(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> tuple[Fragments, Fragments]:
        lines = self._kernels.lines(chunks)
        thresholds = self._fixed
        least_share = 1.0
        if thresholds is None:
            rounds = [ctx.earlier + ctx.round for ctx in contexts]
            thresholds = self._kernels.thresholds(lines, rounds).clamp_(max=self._largest)
            least_share = 0.5
        payloads, unsent = self._kernels.encode(lines, thresholds, least_share)
        trailers = as_bytes(thresholds).split(THRESHOLD_BYTES)
        return [[*payload, trailer] for payload, trailer in zip(payloads, trailers, strict=True)], unsent

    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        thresholds = torch.cat([slot[-THRESHOLD_BYTES:] for slot in slots]).view(torch.float32)
        return self._kernels.decode([slot[:-THRESHOLD_BYTES] for slot in slots], thresholds)


class _LiveRows:
    """What `balanced` does after the row scaling, which depends on the rows that are not all zeros.

    Attributes:
        sizes: the number of each chunk's elements in those rows.
        sent: the chunks that have some. `eden` encodes them.
        tall: the chunks that have enough of them for column scales. `columns` scales them.
        are_all_tall: whether `tall` has all chunks in `sent`, so that their elements need no splitting and joining.
        places: of these elements among all; None if no row is left out.
    """

    def __init__(self, codec: Eden, pieces: Sequence[Piece], live: Any, device: torch.device) -> None:
        lengths = np.concatenate([piece.row_lengths() for piece in pieces])
        first_rows = np.cumsum([0, *(piece.rows for piece in pieces[:-1])])
        self.sizes: list[int] = np.add.reduceat(lengths * live, first_rows).tolist()
        left = [
            Piece(n, piece.columns, piece.first if live[row] else 0)
            for piece, n, row in zip(pieces, self.sizes, first_rows, strict=True)
        ]
        self.sent = [i for i, n in enumerate(self.sizes) if n]
        self.tall = [i for i, piece in enumerate(left) if piece.rows >= least_live(pieces[i].rows, piece.columns)]
        self.are_all_tall = self.tall == self.sent
        self.places = None
        if self.sent:
            sizes = [self.sizes[i] for i in self.sent]
            self.eden = EdenKernels(sizes, codec.block, codec.bits, codec.params.scaled, device, codec.whole_levels)
            if not live.all():
                self.places = Runs((np.cumsum(lengths) - lengths)[live], lengths[live], 1, device)
        if self.tall:
            self.columns = Scaling([left[i] for i in self.tall], device, by_columns=True)

    def split_tall(self, values: Tensor) -> dict[int, Tensor]:
        """Split a result of `columns` by chunk."""
        return dict(zip(self.tall, values.split([self.sizes[i] for i in self.tall]), strict=True))


class BalancedCoder(Coder):
    """The row codes decide the layout of everything after them, so each call needs them on the host."""

    def __init__(self, codec: Balanced, layout: Sequence[Context], device: torch.device) -> None:
        super().__init__(layout)
        self._codec = codec
        self._device = device
        self._pieces = [Piece(ctx.n, columns_of(ctx.shape), ctx.offset % columns_of(ctx.shape)) for ctx in layout]
        self._rows = Scaling(self._pieces, device, by_columns=False)
        self._all_rows = _LiveRows(codec, self._pieces, np.ones(sum(p.rows for p in self._pieces), bool), device)
        self._padding = upload([0] * 3, device, np.uint8)
        self.expects_zero_rows = False
        """Whether to ignore `assuming_live_rows`, because it has been wrong, as it is for embeddings."""

    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        y, bases, codes = self._rows.divide(chunks)
        slots = self._rows.fragments(bases, codes)
        live = self._live_rows(codes)
        if live.places is not None:
            y = y.index_select(0, live.places.index())
        parts = dict(enumerate(y[: sum(live.sizes)].split(live.sizes)))
        if live.tall:
            y, bases, codes = live.columns.divide([y] if live.are_all_tall else [parts[i] for i in live.tall])
            parts |= live.split_tall(y)
            for i, fragments in zip(live.tall, live.columns.fragments(bases, codes), strict=True):
                slots[i] += fragments
        for slot in slots:
            slot.append(self._padding[: -sum(map(len, slot)) % 4])
        if live.sent:
            payloads = live.eden.encode([parts[i] for i in live.sent], _streams([contexts[i] for i in live.sent]))
            for i, fragments in zip(live.sent, payloads, strict=True):
                slots[i] += fragments
        return slots

    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        row_codes = [slot[: 1 + piece.rows] for slot, piece in zip(slots, self._pieces, strict=True)]
        readable_codes = [slot[1 : 1 + piece.rows] for slot, piece in zip(readable, self._pieces, strict=True)]
        live = self._live_rows(joined(readable_codes))
        if not live.sent:
            return self._chunks(slots[0].new_zeros(sum(self.sizes), dtype=torch.float32))
        values = self._decode_live_rows(slots, contexts, live)
        if live.places is not None:
            places = live.places.index().long()
            values = values.new_zeros(sum(self.sizes)).index_put_((places,), values)
            del places
        return self._chunks(self._rows.multiply([values], row_codes).clamp_(-FLOAT32_MAX, FLOAT32_MAX).add_(0.0))

    def _decode_live_rows(self, slots: Sequence[Tensor], contexts: Sequence[Context], live: _LiveRows) -> Tensor:
        """Return their elements in order, still divided by the rows' scales."""
        starts = [1 + piece.rows for piece in self._pieces]
        ends = list(starts)  # of the column codes
        for i in live.tall:
            ends[i] += 1 + self._pieces[i].columns
        payloads = [slots[i][ends[i] + -ends[i] % 4 :] for i in live.sent]
        decoded = live.eden.decode(payloads, _streams([contexts[i] for i in live.sent]), signed_zeros=True)
        parts = dict(zip(live.sent, decoded, strict=True))
        if live.tall:
            column_codes = [slots[i][starts[i] : ends[i]] for i in live.tall]
            y = live.columns.multiply(flattened([parts[i] for i in live.tall]), column_codes)
            if live.are_all_tall:
                return y
            parts |= {i: [part] for i, part in live.split_tall(y).items()}
        return joined(flattened(list(parts.values())))

    def _live_rows(self, codes: Tensor) -> _LiveRows:
        if (assumptions := _ASSUMPTIONS.get()) is not None and not self.expects_zero_rows:
            assumptions.append((self, codes))
            return self._all_rows
        live = codes.cpu().numpy() > 0
        return self._all_rows if live.all() else _LiveRows(self._codec, self._pieces, live, self._device)


def make_coder(params: Params, layout: Sequence[Context], device: torch.device) -> Coder:
    """Return the coder for chunks of one dtype. `params` is their result of `slot_params`."""
    codec = make_codec(params)
    if isinstance(codec, Balanced):
        return BalancedCoder(codec, layout, device)
    if isinstance(codec, Eden):
        return EdenCoder(codec, layout, device)
    return TwoBitCoder(params, layout, device) if isinstance(params, TwoBitParams) else NoneCoder(layout)


def torch_dtype(dtype: np.dtype[Any]) -> torch.dtype:
    """Return PyTorch's floating point type of the same name."""
    return getattr(torch, dtype.name)


def _streams(contexts: Sequence[Context]) -> Streams:
    return [(rotation_key(ctx), ctx.chunk) for ctx in contexts]
