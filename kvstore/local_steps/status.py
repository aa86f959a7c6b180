"""What a worker tells the other processes of its replica."""

from __future__ import annotations

import msgspec

from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.piggyback import is_piggyback_key
from kvstore.store import KVStore

_BYTE_COUNTERS = ("raw_bytes", "sent_bytes", "pulled_bytes")


class Status(msgspec.Struct, frozen=True):
    """The state of a worker that every process of its replica knows after each call."""

    steps: int = 0
    next_step: int = 1
    """The step count after the next step, unless the worker catches up in it or goes on standby."""
    syncs_next: bool = False
    last_round: int = 0
    """The step count at which the current round began. The next one begins `sync_every` steps later."""
    sync_every: int = 1
    rounds: int = 0
    step_jumps: int = 0
    """How often the step count has moved ahead of the registered state, such as a learning-rate scheduler's."""
    byte_counts: dict[str, int] = {}
    straggler_seconds: float = 0.0
    times_left_out: int = 0
    """The binding sets it once it has reset the inner optimizer, or followers would miss that in a failed call."""
    workers: tuple[int, ...] = ()
    should_stop: bool = False
    stands_by: bool = False
    scaling: Scaling | None = None
    """None without `auto_scale`."""


def count_bytes(store: KVStore) -> dict[str, int]:
    """`LocalSteps.stats` reports the traffic of the model, so the small tables are left out."""
    stats = store.stats()
    tables = [counts for key, counts in stats["keys"].items() if is_piggyback_key(key)]
    return {name: stats["total"][name] - sum(table.get(name, 0) for table in tables) for name in _BYTE_COUNTERS}
