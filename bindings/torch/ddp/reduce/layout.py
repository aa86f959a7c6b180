"""Which ranks sum their gradients uncompressed, and which of them exchange the sums."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class RailLayout(NamedTuple):
    """The ranks of each machine. The k-th ranks of all machines form the k-th *rail*, which encodes its share.

    There are as many rails as the smallest machine has ranks. In a *flat* layout each rank counts as a machine.
    With `leaders_only`, only the first rank of each machine can reach the others, so there is one rail.
    """

    machines: tuple[tuple[int, ...], ...]
    leaders_only: bool = False

    @classmethod
    def flat(cls, world_size: int) -> RailLayout:
        """Return the layout in which each rank counts as a machine of its own."""
        return cls(tuple((rank,) for rank in range(world_size)))

    @classmethod
    def of(cls, machines: Sequence[Sequence[int]]) -> RailLayout:
        """Return the layout of these machines. A single machine gets the flat one, so it can try compression."""
        return cls(tuple(map(tuple, machines))) if len(machines) > 1 else cls.flat(sum(map(len, machines)))

    @property
    def world_size(self) -> int:
        """The number of ranks on all machines together."""
        return sum(map(len, self.machines))

    @property
    def is_flat(self) -> bool:
        """Whether every machine has exactly one rank, so that nothing is summed within a machine."""
        return len(self.machines) == self.world_size

    @property
    def rails(self) -> int:
        """The number of rails: the ranks of the smallest machine, or 1 with `leaders_only`."""
        return 1 if self.leaders_only else min(map(len, self.machines))

    @property
    def weight(self) -> float:
        """The number of machines divided by the number of ranks.

        This factor on each machine's sum turns the mean over machines into the mean over ranks.
        """
        return len(self.machines) / self.world_size

    def place(self, rank: int) -> tuple[int, int]:
        """Return the index of the machine that has `rank`, and the rank's index within that machine."""
        return next((machine, ranks.index(rank)) for machine, ranks in enumerate(self.machines) if rank in ranks)
