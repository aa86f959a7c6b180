"""Which ranks sum their gradients uncompressed, and which of them exchange the sums."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Layout(NamedTuple):
    """The ranks of each machine. The k-th ranks of all machines form the k-th *rail*, which encodes its share.

    There are as many rails as the smallest machine has ranks. In a *flat* layout each rank counts as a machine.
    With `leaders_only`, only the first rank of each machine can reach the others, so there is one rail.
    """

    machines: tuple[tuple[int, ...], ...]
    leaders_only: bool = False

    @classmethod
    def flat(cls, world_size: int) -> Layout:
        return cls(tuple((rank,) for rank in range(world_size)))

    @classmethod
    def of(cls, machines: Sequence[Sequence[int]]) -> Layout:
        """A single machine gets the flat layout, so that compression can be tried on it."""
        return cls(tuple(map(tuple, machines))) if len(machines) > 1 else cls.flat(sum(map(len, machines)))

    @property
    def world_size(self) -> int:
        return sum(map(len, self.machines))

    @property
    def is_flat(self) -> bool:
        return len(self.machines) == self.world_size

    @property
    def rails(self) -> int:
        return 1 if self.leaders_only else min(map(len, self.machines))

    @property
    def weight(self) -> float:
        """The factor of each machine's sum that makes the mean over machines the mean over ranks."""
        return len(self.machines) / self.world_size

    def place(self, rank: int) -> tuple[int, int]:
        """Return the number of a rank's machine, and its number within that machine."""
        return next((machine, ranks.index(rank)) for machine, ranks in enumerate(self.machines) if rank in ranks)
