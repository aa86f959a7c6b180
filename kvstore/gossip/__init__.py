"""The worker's side of a job without servers: the `dist_gossip` store (SAPS-PSGD)."""

from typing import TYPE_CHECKING

from kvstore.compat.names import moved_member

if not TYPE_CHECKING:  # Type checkers would otherwise accept any name.

    def __getattr__(name: str) -> object:
        """Resolve a name that an earlier release had in this package, and that has moved since."""
        return moved_member(__name__, name)
