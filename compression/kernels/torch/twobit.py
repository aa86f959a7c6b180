"""The 2bit codec for many chunks at once; `reference.twobit` describes the format, `codecs.twobit` the threshold.

The chunks are padded to *lines* of 16 elements, which take 4 bytes each, and concatenated after one line of zeros.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from kvstore.compression.codecs.twobit import SAMPLE
from kvstore.compression.kernels.torch.tensors import Fragments, as_bytes, has_float64, upload, widest_float

_LINE = 16
_EXPONENT = 0x7F800000
"""The mask of a float32's exponent. It rounds a magnitude down to a power of two."""
_TWELVE_DIGITS = -1 << 12
"""The mask that keeps the 12 leading binary digits of a float32, so that sums of a sample are exact."""
_CANDIDATES = 2.0 ** np.arange(-16, 2)
"""The thresholds that can be best for 2 * SAMPLE elements, in units of the power of two below the largest of them."""
_LEAST_UNIT = 2.0**-109
_LARGEST_UNIT = 2.0**126
"""With these, the candidates stay within the reference's range, 2**-125 to 2**127."""


class TwoBitKernels:
    """Encodes and decodes a fixed list of non-empty chunks with `2bit`, on a PyTorch device.

    `sizes` has the number of elements of each chunk.
    """

    def __init__(self, sizes: Sequence[int], device: torch.device) -> None:
        """Lay out the chunks in lines of 16 elements, and upload the lookup tables to `device`."""
        self._sizes = sizes
        self._device = device

        # Line 0 is the line of zeros, so the first chunk starts at line 1. `_limits` has the position of the element
        # before each chunk, and of the very last element.
        self._lines = [-(-n // _LINE) for n in sizes]
        self._first_lines = np.cumsum([1, *self._lines])
        self._repeats = upload(self._lines, device, np.int32)
        self._limits = upload(_LINE * self._first_lines - 1, device, np.int32)
        self._zeros = upload(np.zeros(_LINE), device, np.float32)

        # A byte holds four codes, the first in its top bits. `_values` maps each byte to its four multiples of the
        # threshold.
        self._shifts = upload([6, 4, 2, 0], device, np.uint8)
        self._values = upload(np.array([0, 0, -1, 1])[np.arange(256)[:, None] >> [6, 4, 2, 0] & 3], device, np.float32)

        # The remaining tables serve the choice of thresholds. A histogram times `_gains` gives each candidate's gain.
        self._sample_lines = min(max(self._lines), 2 * SAMPLE // _LINE)
        self._ranks = upload(np.arange(2 * SAMPLE), device, np.int32)
        self._candidates = upload(_CANDIDATES, device, np.float32)
        self._halves = upload(_CANDIDATES / 2, device, np.float32)
        t = _CANDIDATES[:, None]

        # Bin b holds the elements that b candidates would send. Sending v with the threshold t reduces the squared
        # error by 2 t |v| - t^2, so the first half of a row weighs the bins' sums and the second their counts.
        sent = np.arange(t.size + 1) > np.arange(t.size)[:, None]
        self._gains = upload(np.hstack([2 * t * sent, -t * t * sent]), device, widest_float(device))

    def lines(self, chunks: Sequence[Tensor]) -> Tensor:
        """Return a copy of the float32 chunks, shaped (1 + lines, 16): a line of zeros, then each padded chunk."""
        padded = [
            part for chunk, n in zip(chunks, self._sizes, strict=True) for part in (chunk, self._zeros[: -n % 16])
        ]
        return torch.cat([self._zeros, *padded]).view(-1, _LINE)

    def thresholds(self, lines: Tensor, rounds: Sequence[int]) -> Tensor:
        """Return each chunk's automatic threshold as a float32 tensor, or 1 for a chunk with nothing to send.

        The rule is that of `threshold_for`. `lines` is a result of the method `lines`, and each chunk's round selects
        its sample.
        """
        samples = lines.index_select(0, self._sampled_lines(rounds)).view(1, len(rounds), -1)

        # The fallback sample of non-zero elements is always taken, because a decision would make the host wait.
        if max(self._sizes) > 2 * SAMPLE:
            samples = torch.cat([samples, self._sample_nonzero(lines.view(-1))[None]])

        # Prefer the regular sample's threshold, then the fallback sample's, and then 1.
        best, sends_anything = self._best(samples)
        thresholds = torch.where(sends_anything[-1], best[-1], 1.0)
        return torch.where(sends_anything[0], best[0], thresholds) if len(samples) > 1 else thresholds

    def encode(self, lines: Tensor, thresholds: Tensor, least_share: float) -> tuple[Fragments, Fragments]:
        """Quantise the chunks in `lines` to 2-bit codes, and return each chunk's packed bytes and compression error.

        `lines` is not modified: the errors are views of a new tensor, without the padding.

        An element is sent if its magnitude is at least `least_share` times its chunk's threshold.
        """
        lines = lines[1:]
        t = self._for_lines(thresholds)
        send_from = t * least_share
        sent = lines.abs() >= send_from

        # The code is 0b11 for +t, 0b10 for -t, and 0 otherwise. Four shifted codes add up to a byte.
        codes = (lines >= send_from).view(torch.uint8).add(sent.view(torch.uint8), alpha=2)
        packed = codes.view(-1, 4).bitwise_left_shift_(self._shifts).sum(dim=1, dtype=torch.uint8)
        errors = torch.where(sent, lines - torch.copysign(t, lines), lines)
        return [[part] for part in as_bytes(packed).split([4 * count for count in self._lines])], self._chunks(errors)

    def decode(self, payloads: Sequence[Tensor], thresholds: Tensor) -> Fragments:
        """Decode each chunk's packed codes to -t, 0 or t, and return the float32 elements by chunk."""
        values = self._values.index_select(0, torch.cat(list(payloads)).int()).view(-1, _LINE)
        return self._chunks(values.mul_(self._for_lines(thresholds)))

    def _for_lines(self, thresholds: Tensor) -> Tensor:
        """Repeat each chunk's threshold for each of its lines, and return them with the shape (lines, 1)."""
        return thresholds.repeat_interleave(self._repeats, output_size=sum(self._lines))[:, None]

    def _chunks(self, lines: Tensor) -> Fragments:
        """Split padded lines into one view per chunk, without the padding."""
        parts = lines.view(-1).split([size for n in self._sizes for size in (n, -n % _LINE)])
        return [[part] for part in parts[::2]]

    def _sampled_lines(self, rounds: Sequence[int]) -> Tensor:
        """Return the flat indices of the lines from which each chunk's threshold is chosen in its round.

        A chunk of up to `2 * SAMPLE` elements gives all its lines. A larger one gives evenly spaced lines, from an
        offset that moves with the round. The result is an int32 tensor on the device.

        All chunks get equally many indices, padded with 0, the line of zeros.
        """
        index = np.zeros((len(rounds), self._sample_lines), np.int32)
        for row, n, first_line, round in zip(index, self._sizes, self._first_lines, rounds, strict=False):
            # A small chunk is sampled whole. A large one gives every `stride`-th line, from an offset that moves with
            # the round. `| 1` makes the stride odd.
            stride = n // SAMPLE | 1
            chosen = np.arange(round % stride, n // _LINE, stride) if n > 2 * SAMPLE else np.arange(-(-n // _LINE))
            row[: chosen.size] = first_line + chosen
        return upload(index.reshape(-1), self._device)

    def _sample_nonzero(self, values: Tensor) -> Tensor:
        """Return evenly spaced non-zero elements of each chunk, zero-padded to the shape (chunks, 2 * SAMPLE)."""
        # With a running count of non-zero elements, a search finds the element of any rank without a wait for the
        # device.
        running_counts = (values != 0).cumsum(0, dtype=torch.int32)

        # `before` and `after` count the non-zero elements up to each chunk's start and end.
        limits = running_counts.index_select(0, self._limits)[:, None]
        before = limits[:-1]
        after = limits[1:]
        strides = (after - before).floor_divide_(SAMPLE).clamp_(min=1)
        ranks = torch.addcmul(before, strides, self._ranks)

        # Ranks beyond the chunk's end read element 0, which lies in the line of zeros.
        places = torch.searchsorted(running_counts, ranks, right=True, out_int32=True).masked_fill_(ranks >= after, 0)
        return values.index_select(0, places.view(-1)).view(places.shape)

    def _best(self, samples: Tensor) -> tuple[Tensor, Tensor]:
        """Return the best threshold for each sample, and whether that threshold sends anything. See `best_threshold`.

        `samples` has the shape (samples per chunk, chunks, elements), and is overwritten.
        """
        # Express the magnitudes in units of the power of two below each sample's largest, and bin them.
        magnitudes = samples.abs_()
        units = (magnitudes.amax(dim=2).view(torch.int32) & _EXPONENT).view(torch.float32)
        units.clamp_(_LEAST_UNIT, _LARGEST_UNIT)
        magnitudes.div_(units[..., None])
        bins = torch.bucketize(magnitudes, self._halves, right=True)

        # The sums of a bin are exact, and so do not depend on the order in which the device adds.
        if has_float64(self._device):
            magnitudes = magnitudes.double()
        else:
            magnitudes.view(torch.int32).bitwise_and_(_TWELVE_DIGITS)

        # For each bin, the histogram has the sum of its magnitudes and their count.
        histogram = magnitudes.new_zeros((*units.shape, 2, _CANDIDATES.size + 1))
        histogram[:, :, 0].scatter_add_(2, bins, magnitudes)
        histogram[:, :, 1].scatter_add_(2, bins, torch.ones_like(magnitudes))

        # A candidate's gain is the reduction of the squared error that it would give.
        gains = (histogram.view(*units.shape, 1, -1) * self._gains).sum(dim=3)
        best = self._candidates.index_select(0, gains.argmax(dim=2).view(-1)).view(units.shape)
        return best.mul_(units), gains.amax(dim=2) > 0
