"""Maps the store's rounds to step counts, for resumed jobs and replacement workers."""

from __future__ import annotations

from kvstore.store import KVStore


def record_round(kv: KVStore, steps: int) -> None:
    """Record in the store's checkpoints that its current round began at step `steps`.

    This only sets this worker's `library_state.last_round` to the text 'ROUND STEPS'.
    """
    kv.checkpoints.library_state.last_round = f"{kv.round} {steps}"


def recorded_step(kv: KVStore) -> int:
    """Return the step count of the last recorded round. A worker that has just joined gets the last checkpoint's.

    It is parsed from this worker's copy of `library_state.last_round`, without communication.
    """
    return _recorded(kv)[1]


def _recorded(kv: KVStore) -> tuple[int, int]:
    """Return the round number and the step count that `record_round` stored last, or (0, 0)."""
    rounds, steps = (kv.checkpoints.library_state.last_round or "0 0").split()
    return int(rounds), int(steps)


def steps_after(kv: KVStore, rounds: int, sync_every: int) -> int:
    """Return the step count after `rounds` rounds. Each round since the last recorded one counts `sync_every` steps.

    For a round other than the recorded one, the recorded step count is first rounded down to a multiple of
    `sync_every`.
    """
    recorded_round, recorded_steps = _recorded(kv)
    return (
        recorded_steps
        if rounds == recorded_round
        else (recorded_steps // sync_every + rounds - recorded_round) * sync_every
    )
