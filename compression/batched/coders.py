"""One `Coder` per codec, which turns chunks with the same parameters into slots and back, using `kernels.torch`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from kvstore.compression.batched.decorrelation import decorrelated
from kvstore.compression.batched.slots import THRESHOLD_BYTES, rotation_key
from kvstore.compression.codec import Context, Params
from kvstore.compression.codecs.balanced import Balanced, columns_of
from kvstore.compression.codecs.eden import Eden
from kvstore.compression.codecs.twobit import LARGEST, LARGEST_HALF, TwoBitParams
from kvstore.compression.kernels.reference.balanced import min_live_rows
from kvstore.compression.kernels.torch.balanced import LineScaler, MatrixPiece, RunIndex
from kvstore.compression.kernels.torch.eden import EdenKernels, Streams
from kvstore.compression.kernels.torch.tensors import Fragments, as_bytes, flattened, joined, upload
from kvstore.compression.kernels.torch.twobit import TwoBitKernels
from kvstore.compression.registry import make_codec
from kvstore.validation import FLOAT32_MAX

_ASSUMPTIONS: ContextVar[list[tuple[BalancedCoder, Tensor]] | None] = ContextVar("assumptions", default=None)
"""The list that the enclosing `assuming_live_rows` collects, or None if no assumption is allowed."""


@contextmanager
def assuming_live_rows(enabled: bool = True) -> Iterator[list[tuple[BalancedCoder, Tensor]]]:
    """Within this context, let `BalancedCoder` assume that no row is all zeros, to save a wait for the device.

    It yields a list that collects each coder that assumed so, with its row codes. If any of those codes is 0, the
    result is invalid, and the caller must encode again. With `enabled=False`, the list stays empty.
    """
    assumptions: list[tuple[BalancedCoder, Tensor]] = []
    token = _ASSUMPTIONS.set(assumptions if enabled else None)
    try:
        yield assumptions
    finally:
        _ASSUMPTIONS.reset(token)


class Coder(ABC):
    """Encodes and decodes a fixed list of non-empty chunks on a PyTorch device. Their elements are float32.

    `sizes` has the number of elements of each chunk.
    """

    def __init__(self, layout: Sequence[Context]) -> None:
        self.sizes = [ctx.n for ctx in layout]

    @abstractmethod
    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        """Encode the chunks, and return each chunk's slot as a list of uint8 fragments."""

    @abstractmethod
    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        """Decode the slots, and return each chunk's float32 elements as a list of fragments.

        `readable` holds the same slots in host memory if they are available there, and otherwise on the device.
        """

    def encode_feedback(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> tuple[Fragments, Fragments]:
        """Encode the chunks, and return their slots and their compression errors (input minus decoded slot).

        By default, this calls `encode`, and decodes the slots again to find the errors.
        """
        slots = self.encode(chunks, contexts)

        # Join each slot's fragments into one tensor, which `decode` needs, and decode it to find the error.
        joined_slots = joined(flattened(slots)).split([sum(len(part) for part in slot) for slot in slots])
        errors = joined(chunks) - joined(flattened(self.decode(joined_slots, contexts, joined_slots)))
        return [[slot] for slot in joined_slots], self._chunks(errors)

    def _chunks(self, values: Tensor) -> Fragments:
        """Split the concatenated elements of all chunks into one fragment per chunk."""
        return [[part] for part in values.split(self.sizes)]


class NoneCoder(Coder):
    """Sends the elements uncompressed, in their key's dtype. Finite values are clamped to its range."""

    def __init__(self, layout: Sequence[Context]) -> None:
        """Record the chunks' sizes, and the PyTorch dtype of the first chunk, which all share."""
        super().__init__(layout)
        self._dtype = torch_dtype(layout[0].dtype)

    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        """Return each chunk's bytes in the key's dtype. For float32 they are views of the input."""
        if self._dtype != torch.float32:
            values = joined(chunks)
            limit = torch.finfo(self._dtype).max
            saturated = torch.where(values.abs() == torch.inf, values, values.clamp(-limit, limit))
            chunks = saturated.to(self._dtype).split(self.sizes)
        return [[as_bytes(chunk)] for chunk in chunks]

    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        """Read the slots as elements of the key's dtype, and convert them to float32."""
        return self._chunks(torch.cat(list(slots)).view(self._dtype).float())  # The copy in `cat` aligns the bytes.


class EdenCoder(Coder):
    """Encodes and decodes chunks with `eden` or `drive`. Each chunk's rotation follows from its context."""

    def __init__(self, codec: Eden, layout: Sequence[Context], device: torch.device) -> None:
        """Build EDEN's kernels on `device` for the chunks' sizes, with the codec's block, bits and scaling."""
        super().__init__(layout)
        self._kernels = EdenKernels(self.sizes, codec.block, codec.bits, codec.params.scaled, device)

    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        """Rotate and quantise the chunks, and return each chunk's slot as a list of uint8 fragments."""
        return self._kernels.encode(chunks, _streams(contexts))

    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        """Decode the slots and undo their rotation, and return each chunk's float32 fragments. `readable` is unused."""
        return self._kernels.decode(slots, _streams(contexts))


class TwoBitCoder(Coder):
    """Encodes and decodes chunks with `2bit`. A slot is the packed codes, followed by the threshold as float32."""

    def __init__(self, params: TwoBitParams, layout: Sequence[Context], device: torch.device) -> None:
        """Build the 2-bit kernels on `device`, and upload each chunk's threshold unless it is `auto`."""
        super().__init__(layout)
        self._kernels = TwoBitKernels(self.sizes, device)

        # The limit of an automatic threshold.
        self._largest = LARGEST_HALF if layout[0].dtype == np.float16 else LARGEST
        self._fixed = None if params.threshold == "auto" else upload([params.threshold] * len(layout), device, "f4")

    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        """Return the slots of `encode_feedback`, and discard its compression errors."""
        return self.encode_feedback(chunks, contexts)[0]

    def encode_feedback(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> tuple[Fragments, Fragments]:
        """Quantise the chunks to 2 bits, and return their slots and their compression errors.

        With a fixed threshold, an element is sent once its magnitude reaches it. With `auto`, each chunk's threshold is
        chosen on the device, and an element is sent from half of it.
        """
        lines = self._kernels.lines(chunks)
        thresholds = self._fixed
        least_share = 1.0
        if thresholds is None:
            rounds = [ctx.earlier + ctx.round for ctx in contexts]
            thresholds = self._kernels.thresholds(lines, rounds).clamp_(max=self._largest)
            least_share = 0.5

        payloads, errors = self._kernels.encode(lines, thresholds, least_share)
        trailers = as_bytes(thresholds).split(THRESHOLD_BYTES)
        return [[*payload, trailer] for payload, trailer in zip(payloads, trailers, strict=True)], errors

    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        """Decode each slot's 2-bit codes with the threshold in its last four bytes."""
        thresholds = torch.cat([slot[-THRESHOLD_BYTES:] for slot in slots]).view(torch.float32)
        return self._kernels.decode([slot[:-THRESHOLD_BYTES] for slot in slots], thresholds)


class _LiveRows:
    """The plan for the stages of `balanced` after row scaling, given which rows are *live* (not all zeros).

    Args:
        pieces: Each chunk's place in its matrix.
        live: A NumPy bool array with an entry for each row of each piece.

    Attributes:
        sizes: The number of each chunk's elements that lie in live rows.
        sent: The indices of the chunks that have live rows.
        eden: The kernels that encode these chunks. It exists only if `sent` is not empty.
        tall: The indices of the chunks that have enough live rows for column scales.
        columns: The column scaling of these chunks. It exists only if `tall` is not empty.
        are_all_tall: Whether `tall` equals `sent`, so that the elements need no splitting and joining.
        places: The positions of the live elements among all elements, or None if none or all of the rows are live.
    """

    def __init__(self, codec: Eden, pieces: Sequence[MatrixPiece], live: Any, device: torch.device) -> None:
        """Count each chunk's live elements, and build the kernels and indices for them on `device`."""
        lengths = np.concatenate([piece.row_lengths() for piece in pieces])
        first_rows = np.cumsum([0, *(piece.rows for piece in pieces[:-1])])
        self.sizes: list[int] = np.add.reduceat(lengths * live, first_rows).tolist()

        # Describe each chunk without its all-zero rows. It starts in mid-row only if its first row is live.
        compacted = [
            MatrixPiece(n, piece.columns, piece.first if live[row] else 0)
            for piece, n, row in zip(pieces, self.sizes, first_rows, strict=True)
        ]
        self.sent = [i for i, n in enumerate(self.sizes) if n]
        self.tall = [
            i for i, piece in enumerate(compacted) if piece.rows >= min_live_rows(pieces[i].rows, piece.columns)
        ]
        self.are_all_tall = self.tall == self.sent

        # Plan EDEN for the live elements, and their positions if some rows are left out.
        self.places = None
        if self.sent:
            sizes = [self.sizes[i] for i in self.sent]
            self.eden = EdenKernels(
                sizes=sizes,
                block=codec.block,
                bits=codec.bits,
                scaled=codec.params.scaled,
                device=device,
                whole=codec.whole_levels,
            )
            if not live.all():
                row_starts = np.cumsum(lengths) - lengths
                self.places = RunIndex(row_starts[live], lengths[live], 1, device)
        if self.tall:
            self.columns = LineScaler([compacted[i] for i in self.tall], device, by_columns=True)

    def split_tall(self, values: Tensor) -> dict[int, Tensor]:
        """Split the concatenated elements of the `tall` chunks, and return them by chunk index."""
        return dict(zip(self.tall, values.split([self.sizes[i] for i in self.tall]), strict=True))


class BalancedCoder(Coder):
    """Encodes and decodes chunks with `balanced`: row scaling, column scaling, then EDEN.

    The row codes decide the layout of everything after them, so each call reads them on the host, except within
    `assuming_live_rows`.
    """

    def __init__(self, codec: Balanced, layout: Sequence[Context], device: torch.device) -> None:
        """Locate each chunk in its key's matrix, and build the row scaling and the plan for all rows being live."""
        super().__init__(layout)
        self._codec = codec
        self._device = device
        self._pieces = [MatrixPiece(ctx.n, columns_of(ctx.shape), ctx.offset % columns_of(ctx.shape)) for ctx in layout]
        self._rows = LineScaler(self._pieces, device, by_columns=False)
        self._all_rows = _LiveRows(codec, self._pieces, np.ones(sum(p.rows for p in self._pieces), bool), device)
        self._padding = upload([0] * 3, device, np.uint8)
        self.expects_zero_rows = False
        """Whether to ignore `assuming_live_rows`, because the assumption has failed before, as it does for embeddings.
        """

    def encode(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        """Scale the rows and columns of the chunks, and quantise the rows that are not all zeros with EDEN.

        Each slot has the row codes, the column codes if any, padding to a multiple of four bytes, and EDEN's payload.
        Pseudo-gradients are decorrelated first. Their slots end with the factors, and only the host can decode them.
        """
        if not self._codec.decorrelates:
            return self._quantise(chunks, contexts)
        chunks, endings = decorrelated(self._codec, chunks, contexts)
        return [slot + ending for slot, ending in zip(self._quantise(chunks, contexts), endings, strict=True)]

    def _quantise(self, chunks: Sequence[Tensor], contexts: Sequence[Context]) -> Fragments:
        """Return the slots of `encode` for chunks that need no further decorrelation, without any factors."""
        # Scale the rows, and drop those that are all zeros.
        y, bases, codes = self._rows.divide(chunks)
        slots = self._rows.fragments(bases, codes)
        live = self._live_rows(codes)
        if live.places is not None:
            y = y.index_select(0, live.places.index())
        parts = dict(enumerate(y[: sum(live.sizes)].split(live.sizes)))

        # Scale the columns of the chunks that have enough rows left.
        if live.tall:
            y, bases, codes = live.columns.divide([y] if live.are_all_tall else [parts[i] for i in live.tall])
            parts |= live.split_tall(y)
            for i, fragments in zip(live.tall, live.columns.fragments(bases, codes), strict=True):
                slots[i] += fragments

        # Pad the codes to a multiple of four bytes, and append EDEN's payload.
        for slot in slots:
            slot.append(self._padding[: -sum(map(len, slot)) % 4])
        if live.sent:
            payloads = live.eden.encode([parts[i] for i in live.sent], _streams([contexts[i] for i in live.sent]))
            for i, fragments in zip(live.sent, payloads, strict=True):
                slots[i] += fragments
        return slots

    def decode(self, slots: Sequence[Tensor], contexts: Sequence[Context], readable: Sequence[Tensor]) -> Fragments:
        """Decode the slots with EDEN, and undo the column and row scaling. Omitted rows become zeros.

        The results are clamped to the range of float32.
        """
        # A slot begins with the base of the row scales in one byte, followed by a code for each row.
        row_codes = [slot[: 1 + piece.rows] for slot, piece in zip(slots, self._pieces, strict=True)]
        readable_codes = [slot[1 : 1 + piece.rows] for slot, piece in zip(readable, self._pieces, strict=True)]
        live = self._live_rows(joined(readable_codes))
        if not live.sent:
            return self._chunks(slots[0].new_zeros(sum(self.sizes), dtype=torch.float32))

        # Scatter the live elements to their places among zeros.
        values = self._decode_live_rows(slots, contexts, live)
        if live.places is not None:
            places = live.places.index().long()
            values = values.new_zeros(sum(self.sizes)).index_put_((places,), values)
            del places

        # Adding 0.0 turns -0.0 into 0.0.
        return self._chunks(self._rows.multiply([values], row_codes).clamp_(-FLOAT32_MAX, FLOAT32_MAX).add_(0.0))

    def _decode_live_rows(self, slots: Sequence[Tensor], contexts: Sequence[Context], live: _LiveRows) -> Tensor:
        """Decode the live rows of all chunks, and undo their column scaling.

        The result is one flat tensor, in order, whose elements are still divided by their rows' scales.
        """
        # Locate the column codes in each slot. EDEN's payload follows at the next multiple of four bytes.
        starts = [1 + piece.rows for piece in self._pieces]
        ends = list(starts)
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
        """Return the `_LiveRows` for these row codes, in which 0 marks an all-zero row.

        Reading the codes waits for the device. Within `assuming_live_rows`, they are recorded instead, and all rows are
        assumed to be live, unless `expects_zero_rows` is set.
        """
        if (assumptions := _ASSUMPTIONS.get()) is not None and not self.expects_zero_rows:
            assumptions.append((self, codes))
            return self._all_rows

        live = codes.cpu().numpy() > 0
        return self._all_rows if live.all() else _LiveRows(self._codec, self._pieces, live, self._device)


def make_coder(params: Params, layout: Sequence[Context], device: torch.device) -> Coder:
    """Return the `Coder` for chunks that share a dtype and `params`, which is their result of `slot_params`.

    It is a new `BalancedCoder`, `EdenCoder` or `TwoBitCoder`, or a `NoneCoder` for any other parameters.
    """
    codec = make_codec(params)
    if isinstance(codec, Balanced):
        return BalancedCoder(codec, layout, device)
    if isinstance(codec, Eden):
        return EdenCoder(codec, layout, device)
    return TwoBitCoder(params, layout, device) if isinstance(params, TwoBitParams) else NoneCoder(layout)


def torch_dtype(dtype: np.dtype[Any]) -> torch.dtype:
    """Return the PyTorch dtype with the same name as a floating-point NumPy dtype."""
    return cast(torch.dtype, getattr(torch, dtype.name))


def _streams(contexts: Sequence[Context]) -> Streams:
    """Return each chunk's Philox key and chunk number, which determine its EDEN rotation."""
    return [(rotation_key(ctx), ctx.chunk) for ctx in contexts]
