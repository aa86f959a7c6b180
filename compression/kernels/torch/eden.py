"""EDEN for many chunks at once; `reference.eden` describes the format and the order of additions.

The blocks of all chunks become the rows of one tensor of shape (rows, 32, lanes): element (k, j) of a row belongs to
bit k of word j of a plane. The *full* blocks come first. A chunk's last block may be *short*. If its width is 1 / s of
a row's, it takes every s-th lane, and the lanes between hold -0.0. The first stages of the transform then add -0.0,
which changes no bit, and the others are those of the block's own transform. So all rows share the same operations.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from kvstore.compression.kernels.philox import words
from kvstore.compression.kernels.reference.eden import bounds_of, largest_scale, last_width, levels_of, padded_size
from kvstore.compression.kernels.torch.tensors import Fragments, as_bytes, has_float64, upload, widest_float
from kvstore.validation import FLOAT32_MAX

Streams = Sequence[tuple[int, int]]
"""For each chunk, the key and the chunk number of the Philox stream of its rotation."""

_TINY = float(np.finfo(np.float32).tiny)
_LEVELS_AT_ONCE = 2
"""The number of levels whose magnitudes are summed in one pass. Each takes a float of scratch per element."""


class EdenKernels:
    """Encodes and decodes a fixed list of non-empty chunks with EDEN, on a PyTorch device.

    It keeps index tensors only for short blocks.

    Args:
        sizes: The number of elements of each chunk.
        block: The number of elements that are rotated together.
        scaled: Use the scale of least error instead of the unbiased one.
        whole: Use integer levels; see `levels_of`.
    """

    def __init__(
        self, sizes: Sequence[int], block: int, bits: int, scaled: bool, device: torch.device, whole: bool = False
    ) -> None:
        """Lay out the chunks' blocks as rows of one width, and upload the tables and indices to `device`."""
        self._whole = whole
        self._sizes = sizes
        self._block = block
        self._bits = bits
        self._scaled = scaled
        self._device = device

        # Each chunk has `_full` full rows, and a short block of `_rests` elements, padded to `_short_widths`.
        self._width = width = min(block, max(padded_size(n, block) for n in sizes))
        self._lanes = width // 32
        self._full = [n // width for n in sizes]
        self._rests = [n % width for n in sizes]
        self._short_widths = [last_width(rest, width) if rest else 0 for rest in self._rests]
        self._full_rows = sum(self._full)
        self._short_rows = np.count_nonzero(self._rests)
        self._rows = int(self._full_rows + self._short_rows)

        self._upload_tables()
        if self._short_rows:
            self._upload_short_indices()

    def encode(self, chunks: Sequence[Tensor], streams: Streams) -> Fragments:
        """Normalize, rotate and quantise the float32 chunks, and return each chunk's payload as uint8 fragments."""
        rows = self._gather(chunks)
        norms = self._norms(rows)

        # A row is one block. Scale it to norm 1 and flip random signs in one product, and then transform it.
        factors = torch.reciprocal(norms, out=rows.new_empty(self._rows)).clamp_(max=FLOAT32_MAX)
        rotated = self._transform(rows.mul_(self._signed(factors, streams)))
        del rows

        # Round by looking up each element's class. As integers, floats are ordered by sign and then by magnitude, and
        # -0.0 is negative.
        classes = torch.bucketize(rotated.view(torch.int32), self._bounds, out_int32=True, right=True).view(-1)
        scales = self._scales(rotated, classes, norms, factors)
        del rotated
        return self._payloads(scales, self._pack(classes))

    def decode(self, payloads: Sequence[Tensor], streams: Streams, *, signed_zeros: bool = False) -> Fragments:
        """Decode the uint8 payloads, and return each chunk's float32 elements as fragments.

        With `signed_zeros`, the result may contain -0.0, which the caller has to turn into 0.0.
        """
        scales, planes = self._read(payloads)
        codes = self._unpack(planes)
        rows = self._values.index_select(0, codes.view(-1)).view(codes.shape)
        del codes

        # A short block occupies only some lanes of its row. The other lanes must add nothing to the transform.
        if self._short_rows:
            rows[self._full_rows :].masked_fill_(self._unused_lanes, 0.0)

        # Undo the rotation: transform, then apply the random signs together with the blocks' scales.
        rows = self._transform(rows)
        rows.mul_(self._signed(scales, streams))
        if not signed_zeros:
            rows.add_(0.0)  # This turns -0.0 into 0.0.

        full = rows[: self._full_rows].view(-1).split([count * self._width for count in self._full])
        if not self._short_rows:
            return [[part] for part in full]
        short = rows[self._full_rows :].view(-1).index_select(0, self._elements_from_rows).split(self._rests)
        return [list(parts) for parts in zip(full, short, strict=True)]

    def _upload_tables(self) -> None:
        """Build the lookup tables and constants for rounding, packing and scaling, and upload them to the device.

        An element's *class* is its level's index, plus the number of levels if it is positive. Its *code* is its sign
        bit plus twice that index.
        """
        device = self._device
        levels = levels_of(self._bits, self._whole)
        wide_dtype = widest_float(self._device)

        # These tables round an element to its class, and map classes to codes and codes to values.
        level_index = np.tile(np.arange(levels.size), 2)
        negative = np.repeat([1, 0], levels.size)
        bounds = bounds_of(levels)
        self._bounds = upload(np.concatenate([-bounds, [0], bounds], dtype=np.float32).view(np.int32), device)
        codes = negative + 2 * level_index

        # Bit p of a class's code goes into byte p of an int32, so that `_pack` can handle all bit planes at once.
        self._byte_per_plane = upload(sum((codes >> p & 1) << 8 * p for p in range(self._bits)), device, np.int32)
        self._values = upload(np.stack([levels, -levels], axis=1).reshape(-1), device)

        # These tables serve `_scales`. `reached` is a class's sign for each level that it reaches, and otherwise 0.
        reached = (level_index[:, None] >= np.arange(levels.size)) * (1 - 2 * negative[:, None])
        pass_starts = range(0, levels.size, _LEVELS_AT_ONCE)
        self._reached = [upload(reached[:, i : i + _LEVELS_AT_ONCE], device, np.float32) for i in pass_starts]

        # A row's width is that of its own block, which is smaller for a chunk's short last block.
        widths = np.array([self._width] * self._full_rows + [width for width in self._short_widths if width])
        copies = self._width // widths  # The transform leaves this many copies of a short block's elements.
        self._level_steps = upload(np.diff(levels.astype(np.float64), prepend=0) / copies[:, None], device, wide_dtype)
        self._squares = upload(np.square(levels[level_index], dtype=np.float64), device, wide_dtype)
        self._width_per_copy = upload(widths / copies, device, wide_dtype)

        # These constants are the operands of `_pack`, `_unpack`, `_signed`, `_transform` and `_fill`.
        self._bit_numbers = upload(np.arange(8)[:, None], device, np.uint8)
        self._to_sign_bit = upload(31 - np.arange(32)[:, None], device, np.int32)
        self._plus_minus = upload([[1], [-1]], device, np.float32)
        self._zero = upload([0], device, np.float32)

    def _upload_short_indices(self) -> None:
        """Upload the indices that spread the short blocks' elements and words over rows, and collect them again."""
        element_places = []
        word_places = []
        unused = np.ones((self._short_rows, 1, self._lanes), bool)
        short_blocks = [(rest, width) for rest, width in zip(self._rests, self._short_widths, strict=True) if rest]

        # A short block takes every `stride`-th place of its row, for its elements and for its 32-bit code words.
        for row, (rest, width) in enumerate(short_blocks):
            stride = self._width // width
            element_places.append(row * self._width + stride * np.arange(rest))
            word_places.append(row * self._bits * self._lanes + stride * np.arange(self._bits * width // 32))
            unused[row, 0, ::stride] = False

        self._unused_lanes = upload(unused, self._device)
        self._elements_from_rows, self._rows_from_elements = self._both_ways(element_places, self._width)
        self._words_from_rows, self._rows_from_words = self._both_ways(word_places, self._bits * self._lanes)

    def _both_ways(self, places: Sequence[Any], row_length: int) -> tuple[Tensor, Tensor]:
        """Upload two int32 index tensors: one gathers the items at `places` from the short rows, and one scatters back.

        The second has an entry for each place in the rows. Unused places point just past the last item.
        """
        forward = np.concatenate(places)
        inverse = np.full(self._short_rows * row_length, forward.size)
        inverse[forward] = np.arange(forward.size)
        return upload(forward, self._device, np.int32), upload(inverse, self._device, np.int32)

    def _gather(self, chunks: Sequence[Tensor]) -> Tensor:
        """Copy the chunks into a new tensor of shape (rows, 32, lanes): the full blocks, then the spread short ones."""
        rows = chunks[0].new_empty((self._rows, 32, self._lanes))
        full_and_short = [
            chunk.split([n - rest, rest]) for chunk, n, rest in zip(chunks, self._sizes, self._rests, strict=True)
        ]
        self._fill(
            rows, [full for full, _ in full_and_short], [short for _, short in full_and_short], words_not_elements=False
        )
        return rows

    def _fill(self, rows: Tensor, full: list[Tensor], short: list[Tensor], *, words_not_elements: bool) -> None:
        """Write the chunks' full and short blocks into `rows`, spreading the short ones and zeroing the unused places.

        The blocks are float32 elements, or, with `words_not_elements`, the bytes of their planes.
        """
        if self._full_rows:
            torch.cat(full, out=rows[: self._full_rows].view(-1).view(full[0].dtype))
        if self._short_rows:
            # The appended zero is the item at which the index's unused places point.
            items = torch.cat([*short, self._zero.view(short[0].dtype)]).view(rows.dtype)
            index = self._rows_from_words if words_not_elements else self._rows_from_elements
            torch.index_select(items, 0, index, out=rows[self._full_rows :].view(-1))

    def _norms(self, rows: Tensor) -> Tensor:
        """Return the L2 norm of each row, in float64 if the device has it, and otherwise in float32.

        In float32, each row is measured relative to its peak so that no square overflows, and the norm is capped at
        2**126.
        """
        if has_float64(self._device):
            return cast(Tensor, torch.linalg.vector_norm(rows, dim=(1, 2), dtype=torch.float64))

        # Dividing by the peak keeps the squares within the range of float32.
        peaks = rows.abs().amax(dim=(1, 2)).clamp_(min=_TINY)
        scaled_norms: Tensor = torch.linalg.vector_norm(rows / peaks[:, None, None], dim=(1, 2))
        return scaled_norms.mul_(peaks).clamp_(max=1 / _TINY)

    def _signed(self, numbers: Tensor, streams: Streams) -> Tensor:
        """Broadcast each row's number to the shape of the rows, with each element's random sign of the rotation.

        Unused lanes get a negative sign. The signs are drawn on the host: Philox would take a hundred tensor
        operations, and the upload is only one bit per element.
        """
        # Start with all bits set, which is the negative sign. Then fill in each chunk's full rows and its short row.
        signs = np.full((self._rows, self._lanes), 2**32 - 1, np.uint32)
        row = 0
        short_row = self._full_rows
        for (key, chunk), full_rows, short_width in zip(streams, self._full, self._short_widths, strict=True):
            random_words = words(key, chunk, full_rows * self._lanes + short_width // 32)
            signs[row : row + full_rows] = random_words[: full_rows * self._lanes].reshape(full_rows, self._lanes)
            row += full_rows
            if short_width:
                signs[short_row, :: self._width // short_width] = random_words[full_rows * self._lanes :]
                short_row += 1

        # Shift each element's bit into the sign position, where `copysign` reads it.
        shifted = upload(signs.view(np.int32), self._device)[:, None] << self._to_sign_bit
        return torch.copysign(numbers[:, None, None], shifted)

    def _transform(self, rows: Tensor) -> Tensor:
        """Return the unnormalized Walsh-Hadamard transform of each row, with one operation per stage.

        `rows` is overwritten, and the result is either `rows` or a new tensor. A stage writes the sums of neighbours
        into the first half of the row and their differences into the second (Pease 1968), so it adds the same pairs as
        the reference's. A product with 1 or -1 is exact, fused or not.
        """
        other = torch.empty_like(rows)
        half = self._width // 2

        # There are log2(width) stages, which alternate between two buffers.
        for _ in range(half.bit_length()):
            first, second = rows.view(-1, 1, half, 2).unbind(3)
            torch.addcmul(first, second, self._plus_minus, out=other.view(-1, 2, half))
            rows, other = other, rows
        return rows

    def _scales(self, y: Tensor, classes: Tensor, norms: Tensor, factors: Tensor) -> Tensor:
        """Return each block's float32 scale: the unbiased one, or with `scaled` the one of least error.

        A scale is capped at `largest_scale`.

        Both need <y, c>, where c is the rotated block `y` rounded to its `classes`. It is built from the float32 sums
        of the magnitudes that reach each level. `factors` are the inverses of the blocks' `norms`.
        """
        pass_sums = []
        for reached in self._reached:
            magnitudes = reached.index_select(0, classes).mul_(y.view(-1, 1)).view(self._rows, 32, -1)
            # Unlike `sum`, pooling adds a lane's 32 elements one after another, as the reference does.
            lane_sums = torch.nn.functional.avg_pool2d(magnitudes, (32, 1), divisor_override=1)
            pass_sums.append(lane_sums.view(self._rows, self._lanes, -1))
            del magnitudes

        # Fold the lanes in halves, in the reference's order. Weighting each sum by the step to its level gives <y, c>.
        sums = pass_sums[0] if len(pass_sums) == 1 else torch.cat(pass_sums, dim=2)
        while sums.shape[1] > 1:
            sums = torch.add(*sums.chunk(2, dim=1))
        products = (sums[:, 0] * self._level_steps).sum(dim=1)

        scales = y.new_empty(self._rows)  # As `out`, it rounds the last result to float32.
        if self._scaled:
            squares = self._squares.index_select(0, classes).view(self._rows, -1).sum(dim=1)
            torch.div(products / factors, self._width_per_copy * squares, out=scales)
        else:  # A block of zeros gets the scale 0.
            torch.mul(norms * factors / products.clamp_(min=_TINY), norms, out=scales)
        return scales.clamp_(max=largest_scale(self._bits, self._block))

    def _pack(self, classes: Tensor) -> Tensor:
        """Pack the elements' classes into bit planes, and return them as int32 of shape (rows, bits * lanes)."""
        # Each byte of an int32 holds the element's bit of one of up to four planes. So one shifted sum over eight
        # elements packs a byte of every plane.
        spread = self._byte_per_plane.index_select(0, classes).view(self._rows, 4, 8, self._lanes)
        packed = spread.bitwise_left_shift_(self._bit_numbers).sum(dim=2, dtype=torch.int32)

        # Reorder the bytes from (row, byte of the word, lane, plane) to (row, plane, lane, byte of the word).
        planes = as_bytes(packed).view(self._rows, 4, self._lanes, 4)[..., : self._bits].permute(0, 3, 2, 1)
        return planes.contiguous().view(self._rows, -1).view(torch.int32)

    def _unpack(self, planes: Tensor) -> Tensor:
        """Unpack bit planes into each element's int32 code, with the shape (rows, 32, lanes).

        Bit k of a word is bit k % 8 of its byte k // 8.
        """
        # Reorder the bytes to (plane, row, byte of the word, 1, lane). The shift expands the 1 to a byte's 8 bits.
        by_byte = as_bytes(planes).view(self._rows, self._bits, 1, self._lanes, 4).permute(1, 0, 4, 2, 3)
        bits = by_byte.new_empty((self._bits, self._rows, 4, 8, self._lanes))
        torch.bitwise_right_shift(by_byte, self._bit_numbers, out=bits).bitwise_and_(1)

        # Plane p has the weight 2**p in the code.
        lowest, *higher = bits.view(self._bits, self._rows, 32, self._lanes).unbind()
        if not higher:
            return lowest.int()
        codes = torch.add(lowest, higher[0], alpha=2, out=torch.empty_like(lowest, dtype=torch.int32))
        for plane in range(2, self._bits):
            codes.add_(higher[plane - 1], alpha=1 << plane)
        return codes

    def _byte_counts(self) -> list[tuple[int, int, int, int]]:
        """Return the byte sizes of each payload's four parts: full and short scales, then full and short planes."""
        # A scale is a float32 of 4 bytes, and an element takes `_bits` bits.
        return [
            (4 * full, 4 if width else 0, full * self._bits * self._width // 8, self._bits * width // 8)
            for full, width in zip(self._full, self._short_widths, strict=True)
        ]

    def _payloads(self, scales: Tensor, planes: Tensor) -> Fragments:
        """Split the rows' scales and planes by chunk, and return each chunk's payload as uint8 fragments.

        The words of the short blocks are first collected from their spread rows.
        """
        full = planes[: self._full_rows]
        short = planes[self._full_rows :]
        if self._short_rows:
            short = short.view(-1).index_select(0, self._words_from_rows)

        # Split each of the four parts by chunk, leaving out parts that are empty for all chunks, and regroup them by
        # chunk.
        sources = (scales[: self._full_rows], scales[self._full_rows :], full, short)
        sizes_by_part = zip(*self._byte_counts(), strict=True)
        parts = [
            as_bytes(source).split(sizes) for source, sizes in zip(sources, sizes_by_part, strict=True) if any(sizes)
        ]
        return [list(fragments) for fragments in zip(*parts, strict=True)]

    def _read(self, payloads: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Split the payloads into the rows' float32 scales and their int32 planes of shape (rows, bits, lanes)."""
        parts_by_chunk = [payload.split(counts) for payload, counts in zip(payloads, self._byte_counts(), strict=True)]
        full_scales, short_scales, full_planes, short_planes = map(list, zip(*parts_by_chunk, strict=True))
        planes = torch.empty((self._rows, self._bits, self._lanes), dtype=torch.int32, device=self._device)
        self._fill(planes, full_planes, short_planes, words_not_elements=True)
        return torch.cat(full_scales + short_scales).view(torch.float32), planes
