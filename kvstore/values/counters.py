"""The statistics that a store keeps for each key, and their form in `KVStore.stats`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from kvstore.compression.sent_share import SentShare, share_of
from kvstore.shared_types import Key


@dataclass(slots=True)
class Counters:
    """The statistics of one key since the store was created. The names are those of `KVStore.stats`."""

    pushes: int = 0
    pulls: int = 0
    raw_bytes: int = 0
    sent_bytes: int = 0
    pulled_bytes: int = 0
    encode_seconds: float = 0.0
    decode_seconds: float = 0.0
    wait_seconds: float = 0.0


def stats_of(keys: Iterable[tuple[Key, Counters, Sequence[SentShare]]]) -> dict[str, Any]:
    """Return the result of `KVStore.stats` for these keys: each key's counters, and their totals.

    Each row of "keys", and "total", also has "sent_share", the share of elements that were sent. The entry "servers" is
    left empty.
    """
    by_key: dict[Key, dict[str, Any]] = {}
    total: dict[str, Any] = asdict(Counters())
    shares: list[SentShare] = []
    for key, counters, sent in keys:
        row = {name: getattr(counters, name) for name in total}  # `asdict` is far slower.
        for name, count in row.items():
            total[name] += count
        by_key[key] = row | {"sent_share": share_of(sent)}
        shares += sent

    return {"keys": by_key, "servers": {}, "total": total | {"sent_share": share_of(shares)}}
