"""Riders are small tables that travel with the rounds of `LocalSteps`, at no extra round trip.

Each worker fills its own row, the servers add the rows up, and all workers pull the same table. The row of a worker
that did not count in the round is zero. The entries are integers, which no optimizer or codec changes.
"""

from __future__ import annotations

from typing import Any

from kvstore.values.dtypes import NDArray


class Rider:
    """Each round writes `table`, the value of `key`. Checkpoints have its state under `name`."""

    name: str
    key: str
    table: NDArray

    def before_round(self) -> NDArray:
        """Return an array like `table`, with only this worker's row filled."""
        raise NotImplementedError

    def after_round(self) -> None:
        """`table` is that of a completed round, with or without this worker. It may be the same as in the last call."""
        raise NotImplementedError

    def after_abort(self) -> None:
        """The round was aborted on all ranks. The next one sends its progress."""

    def after_reset(self) -> None:
        """The worker has discarded its steps since its last counted round, and continues from the global weights."""

    def state(self, round_arrived: bool) -> Any:
        """Return what `LocalSteps.state_dict` keeps, or None. `round_arrived`: `after_round` is about to be called."""
        return None

    def load_state(self, state: Any) -> None:
        """Continue from a result of `state`. None means that the checkpoint has none."""
