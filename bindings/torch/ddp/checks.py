"""What the ranks compare in their first steps: settings, which must be equal, and gradients, which should not be."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Collection, Mapping, Sequence
from typing import TypeAlias

import torch
from kvstore.bindings.torch.ddp.channel import BaseChannel
from kvstore.bindings.torch.ddp.plan import Entry, Gradient
from kvstore.compression.codec import Params
from kvstore.compression.registry import params_to_strings
from torch import Tensor

log = logging.getLogger("kvstore")

Settings: TypeAlias = dict[str, dict[str, str]]
"""What must be the same on every rank: kind -> name -> value."""

_BLOCKS = 64
_TOLERANCE = 1e-4
"""The relative distance up to which gradients count as the same: GPUs do not reproduce every bit."""
_MOST_COMPARISONS = 16


def settings_of(
    params: Params, exempt: Collection[str], gradients: Sequence[Gradient], entries: Mapping[str, Entry]
) -> Settings:
    """Describe a hook with these entries in its plan, whose next tensor holds `gradients`."""
    exempt_names = {*exempt, *(gradient.name for gradient in gradients if gradient.exempt)}
    parameters = {}
    for place, gradient in enumerate(gradients):
        parameters[str(place)] = f"{gradient.name!r} ({gradient.dtype.name}, shape {gradient.shape})"
    states = {}
    for name, entry in sorted(entries.items()):
        states[name] = f"at step {entry.round} (chunks {zlib.crc32(repr(entry.cuts).encode()):08x})"
    return {
        "compression_params": dict(sorted(params_to_strings(params).items())),
        "exempt": dict.fromkeys(sorted(exempt_names), "yes"),
        "parameters of the bucket": parameters,
        "loaded states": states,
    }


class SameBatches:
    """Warns if ranks read the same batches: then their gradients are the same in two steps, and change between them.

    The ranks compare the sums of some blocks of one bucket, in most jobs once. All come to the same decisions.
    """

    def __init__(self) -> None:
        self._comparisons_left = _MOST_COMPARISONS
        self._watched: str | None = None
        self._last: tuple[Sequence[Gradient], Tensor] | None = None

    @property
    def decided(self) -> bool:
        return not self._comparisons_left

    def wants(self, gradients: Sequence[Gradient]) -> bool:
        """Whether the tensor with these gradients has to be compared."""
        return not self.decided and self._watched in (None, *(gradient.name for gradient in gradients))

    def compare(self, channel: BaseChannel, flat: Tensor, gradients: Sequence[Gradient]) -> None:
        """Compare a tensor before it is summed. Blocks, and raises as `exchange`."""
        own, length = torch.zeros(_BLOCKS), max(len(flat) // _BLOCKS, 1)
        blocks = flat[: length * _BLOCKS].view(-1, length)
        own[: len(blocks)] = blocks.sum(1).cpu()
        sums = torch.tensor(channel.all_gather_numbers(own.view(torch.int32).tolist()), dtype=torch.int32).view(
            torch.float32
        )
        if (pair := self._judge(sums.double(), len(blocks), gradients)) and channel.rank == 0:
            log.warning(
                "ranks %d and %d compute the same gradients, so they seem to read the same batches, and one of them "
                "adds nothing to training. Give each rank its own data: use DistributedSampler, or seed the order of "
                "batches with the rank",
                *pair,
            )

    def _judge(self, sums: Tensor, blocks: int, gradients: Sequence[Gradient]) -> tuple[int, int] | None:
        """Return two ranks that read the same batches, once that is certain. Zeros and constants prove nothing."""
        self._comparisons_left -= 1
        telling = [rank for rank, row in enumerate(sums) if row.isfinite().all() and len(row.unique()) > blocks / 4 + 1]
        if len(telling) < min(2, len(sums)):
            self._watched = None
            return None
        pairs = [(one, other) for one in telling for other in _near(sums, one) if other > one]
        if not pairs:
            self._comparisons_left = 0
            return None
        last, self._last = self._last, (gradients, sums[pairs[0][0]])
        self._watched = max(gradients, key=lambda gradient: gradient.n).name
        if last is None or last[0] != gradients or 1 in _near(torch.stack([last[1], self._last[1]]), 0):
            return None
        self._comparisons_left = 0
        return pairs[0]


def _near(rows: Tensor, one: int) -> list[int]:
    """Return the numbers of the rows that are the same as this one."""
    near = (rows - rows[one]).norm(dim=1) <= _TOLERANCE * rows[one].norm()
    return [row for row, found in enumerate(near.tolist()) if found]
