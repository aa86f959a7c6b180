"""The report that each worker sends with a round, the round's result, and the tables that carry them.

All workers receive the same `RoundResult`, and derive their next schedule from it. So a joiner needs only the latest
one.

To send another value, append a field with a default to `WorkerReport`, fill it in `WorkerMeter.report`, and read it
from `RoundResult.workers`, as `next_agreement` does. `columns` converts it by its annotation. Only a job that adapts
its rounds or has `auto_scale` sends these rows.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, NamedTuple

import numpy as np

from kvstore.local_steps.auto_scale.direction import Direction
from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.auto_scale.rule import count_machines
from kvstore.local_steps.columns import from_row, thousandths, to_row
from kvstore.local_steps.run_config import RunConfig
from kvstore.local_steps.timing.agreement import Agreement
from kvstore.local_steps.timing.auto_length_rule import RoundCosts
from kvstore.local_steps.timing.balance import SPEEDS
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray


class WorkerReport(NamedTuple):
    """One worker's row in the round's table: its agreement, its optimizer's settings and its costs.

    The defaults describe the row that starts a job, which only carries an agreement.
    """

    agreement: Agreement
    """The worker's agreement, with its pivot at the start of the next round."""
    step: StepSize = StepSize(0, 0)
    """The script's step, as far as the job may divide it."""
    learning_rate: float = 0.0
    """The script's learning rate in the round's last step, or 0 if it is unknown or must not be raised."""
    beta1: Annotated[float, thousandths(int)] = 0.0
    """The script's beta1 for Adam in that step, before any scaling."""
    costs: RoundCosts = RoundCosts()
    """In steps of the fastest worker, as long as they were in the recent rounds."""


@dataclass(frozen=True, kw_only=True)
class RoundReport:
    """Everything that one worker tells the others with a round: its row, and three values with tables of their own."""

    row: WorkerReport
    own_steps: int
    """The steps that the worker has taken since its last round."""
    speed: int
    """The worker's speed in steps per 1e6 seconds, or 0 if it is not measured."""
    holds: bool
    """Whether its script forbids stragglers to skip step counts."""


@dataclass(frozen=True, kw_only=True)
class UpdateStatistics:
    """The measurements of one round's mean pseudo-gradient."""

    direction: bytes
    """The mean pseudo-gradient at the sampled coordinates, as int8. The next round's is compared with it."""
    cosine: float | None = None
    """The cosine between it and the last round's. None if the last is unknown."""


@dataclass(frozen=True, kw_only=True)
class RoundResult:
    """Everything that a round tells the workers, from which they derive their next schedule."""

    workers: Mapping[int, WorkerReport]
    """By rank, for the workers that took part. It is empty if the job sends no rows."""
    machines: float = 1.0
    """N, the sum of the machines' speeds, with the fastest as 1."""
    speeds: tuple[int, ...] = ()
    """Each rank's `RoundReport.speed`, or 0 if it was absent."""
    is_held: bool = False
    """Whether any worker's script forbids stragglers to skip step counts."""
    updates: UpdateStatistics | None = None
    """None without `auto_scale`, and before the first round."""

    def measured_costs(self) -> dict[int, RoundCosts] | None:
        """Return each rank's costs, or None until every worker that trains has measured.

        A decision has to wait for all of them, because a worker that has just joined may be the slowest.
        """
        costs = {rank: report.costs for rank, report in self.workers.items()}
        training = [cost for cost in costs.values() if not cost.stands_by]
        return costs if training and all(cost.flight for cost in training) else None


def is_initial(workers: Mapping[int, WorkerReport]) -> bool:
    """Return whether these rows are those that start a job, as opposed to the reports of a round."""
    return not any(report.step.units for report in workers.values())


class _Rows(Piggyback):
    """The table with a `WorkerReport` for each rank. The row of an absent worker is all zeros."""

    def __init__(self, workers: int, first_agreement: Callable[[str], Agreement]) -> None:
        any_report = WorkerReport(agreement=Agreement(pivot=0, length_before=1, length_after=1))
        super().__init__("length", (workers, len(to_row(any_report))))
        self._first_agreement = first_agreement

    def initial_table(self, kv: KVStore) -> NDArray:
        """Return the table that starts the job, with the checkpoint's agreement or else a new job's in row 0.

        The agreement goes through the servers, so that workers without that checkpoint get it too.
        """
        table = np.zeros_like(self.table)
        table[0] = to_row(WorkerReport(agreement=self._first_agreement(kv.checkpoints.library_state.round_length)))
        return table


class ScheduleTables:
    """Writes a worker's `RoundReport` into the tables of a round, and reads the `RoundResult` from their sums.

    The tables only hold numbers, so their order does not matter. A job sends only those that its features need.

    Attributes:
        rows: The workers' `WorkerReport`.
        steps, speeds, held: The other fields of their `RoundReport`.
        direction: The samples of their pseudo-gradients, which are filled in when a round begins.
    """

    def __init__(
        self, config: RunConfig, rank: int, is_timed: bool, first_agreement: Callable[[str], Agreement]
    ) -> None:
        """Create empty tables for the job's slots.

        Args:
            config: The run's configuration.
            rank: This worker's rank.
            is_timed: Whether measured times affect the length or the delay of rounds.
            first_agreement: Returns the agreement to start from, given a checkpoint's text or the empty string.
        """
        self._rank = rank
        self._sends_rows = is_timed or config.has_auto_scale
        self.rows = _Rows(config.slots, first_agreement)
        self.steps = Piggyback("machines", (config.slots, 1))
        self.direction = Direction()
        self.held = Piggyback("held", (1,), bool)

        # Checkpoints keep the speeds under `balance=True`, so that key and its shape cannot change. A job that balances
        # by default uses a key that they do not need, so that they load with and without it.
        if config.settings.balance:
            self.speeds = Piggyback(SPEEDS, (config.slots,), key=SPEEDS)
        else:
            self.speeds = Piggyback(SPEEDS, (config.slots, 1))

    def sent_under(self, config: RunConfig) -> list[Piggyback]:
        """Return the tables that the rounds of a run with this configuration carry."""
        for_balance = [self.held, self.speeds] if config.balances else []
        for_scaling = [self.steps, self.direction] if config.has_auto_scale else []
        return [*for_balance, *for_scaling, *([self.rows] if self._sends_rows else [])]

    def write(self, report: RoundReport) -> None:
        """Put `report` into this worker's part of the tables, for the round that begins."""
        self.rows.own[self._rank] = to_row(report.row)
        self.steps.own[self._rank] = report.own_steps
        self.speeds.own[self._rank] = report.speed
        self.held.own[0] = report.holds

    def read(self, config: RunConfig, machines: float) -> RoundResult:
        """Return the result in the tables that were last pulled. No pull may be in flight.

        `machines` is the number so far, which stays valid if no worker has taken a step in the round.
        """
        workers = {rank: from_row(WorkerReport, row) for rank, row in enumerate(self.rows.table.tolist()) if any(row)}
        steps = self.steps.table.ravel().tolist()

        updates = None
        if config.has_auto_scale and not is_initial(workers):
            updates = UpdateStatistics(direction=self.direction.keep_direction(), cosine=self.direction.cosine())

        return RoundResult(
            workers=workers,
            machines=count_machines(steps) if any(steps) else machines,
            speeds=tuple(self.speeds.table.ravel().tolist()),
            is_held=bool(self.held.table.any()),
            updates=updates,
        )
