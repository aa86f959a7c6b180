"""Compares the digests of a broadcast: which keys all ranks share, and who supplies each server with the others."""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.network.messages import Agree
from kvstore.network.messages.broadcast import ComparedEntry


def compare(calls: Mapping[int, Agree]) -> list[ComparedEntry] | None:
    """Return an entry for each key of the ranks' calls; None if there is no value of rank 0 to compare with."""
    root = calls.get(0)
    if root is None or not root.held or any(len(call.held) != len(root.held) for call in calls.values()):
        return None
    entries = []
    for place, wanted in enumerate(root.held):
        holders = [rank for rank in sorted(calls) if calls[rank].held[place].digest == wanted.digest]
        if len(holders) == len(calls) and not any(call.held[place].needed for call in calls.values()):
            entries.append(ComparedEntry(wanted.first, shared=True))
            continue
        lowest = {server: rank for rank in reversed(holders) for server in calls[rank].beside}
        entries.append(ComparedEntry(wanted.first, suppliers=[pair for pair in lowest.items() if pair[1] != 0]))
    return entries
