"""A worker's end of a job without servers: `dist_gossip` (SAPS-PSGD)."""

from typing import TYPE_CHECKING

from kvstore.compat.names import moved_member

if not TYPE_CHECKING:  # type checkers would accept any name

    def __getattr__(name: str) -> object:
        return moved_member(__name__, name)
