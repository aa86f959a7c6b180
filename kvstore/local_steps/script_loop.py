"""`ScriptLoop`: tells the job how one worker's training loop is doing, at each event of the engine."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from kvstore.local_steps.checks.piggyback import JobChecks
from kvstore.local_steps.departure import Departure
from kvstore.local_steps.rounds.facts import Fact, RoundFacts
from kvstore.local_steps.run_state import RunState
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.piggyback import is_piggyback_key
from kvstore.store import KVStore

_BYTE_COUNTERS = ("raw_bytes", "sent_bytes", "pulled_bytes")


class StoreFigures(NamedTuple):
    """The store's number of rounds, its live ranks, and its byte counts for the model."""

    rounds: int
    workers: tuple[int, ...]
    byte_counts: dict[str, int]


class ScriptLoop:
    """The part of an engine that exists only if a binding follows the script's loop. It lasts through restarts.

    The `Engine` calls the methods that are named after its events.

    Attributes:
        facts, checks: The binding's piggybacks, in which this object fills some columns.
        departure: Lets the workers' loops end at different steps.
        ledger: The piggyback in which the workers record who has read which samples, once the script shares its data.
        last_step: The job's last step, by the ledger's plan before the latest round.
    """

    def __init__(self, kv: KVStore, run: RunState, facts: RoundFacts, checks: JobChecks) -> None:
        """Follow `run`, and withdraw everything that the store still reports about an earlier run's loop."""
        self._kv = kv
        self.facts = facts
        self.checks = checks
        self.departure = Departure(kv, run)
        self.ledger: LedgerPiggyback | None = None
        self.last_step: int | None = None
        self._figures: StoreFigures | None = None  # None once they are stale.
        kv.participation.tally = kv.participation.throughput = None

    def share_samples(self, run: RunState, size: int, seed: int, job_runs_loop: bool) -> LedgerPiggyback:
        """Attach a ledger for a shared dataset to the rounds of `run`, and return it. All ranks must call this.

        `LoopEngine.share_samples` describes the arguments.
        """
        schedule = run.schedule
        ledger = LedgerPiggyback(self._kv, size, seed, schedule)
        run.check_new(ledger)

        # Sharing may turn on `balance`, which the constructor's comparison could not cover.
        if schedule.config.length_adapts and job_runs_loop:
            balances = replace(schedule.config, job_runs_loop=True).balances
            self._kv.group.check_settings("LocalSteps with shared data", {"balance": balances})

        run.attach(ledger)
        self.ledger = ledger
        schedule.reconfigure(job_runs_loop=job_runs_loop)
        run.piggybacks.define_schedule_tables()
        return ledger

    @property
    def is_too_late_to_join(self) -> Callable[[], bool] | None:
        """The test of whether too little data is left for a joiner, or None. Only shared data can run out."""
        return self.ledger.is_too_late_to_join if self.ledger else None

    def store_figures(self, is_at_round: bool) -> StoreFigures:
        """Return the store's figures, which take too long to compute in every step.

        The byte counts are those of the last round that has ended. The others also change when a round begins.
        """
        kv = self._kv
        if self._figures is None or is_at_round:
            byte_counts = _count_bytes(kv) if self._figures is None else self._figures.byte_counts
            self._figures = StoreFigures(kv.round, kv.workers, byte_counts)
        return self._figures

    # The engine's events

    def before_step(self, run: RunState) -> None:
        """Report the step that begins to the scheduler, and prepare its rounds if it has any.

        A joiner first checks that the others have not finished without it.
        """
        run.catch_up.notice_missed_finish()
        self.departure.before_step()
        if run.syncs_next:
            self.before_round(run, run.writes_next)

    def after_step(self, run: RunState) -> None:
        """Report the real step count, which differs from the expected one if the worker has caught up."""
        self._kv.participation.report_step(run.steps)

    def before_round(self, run: RunState, writes: bool) -> None:
        """Update `last_step`, and the facts and checks that the next round carries.

        `writes` says that a round will end, which changes the store's figures.
        """
        if writes:
            self._figures = None
        if self.ledger is not None and self.ledger.plan is not None:
            self.last_step = self.ledger.plan.end

        # These are the norms of the previous round, so no device has to be waited for.
        fragments = [fragment for fragment in run.partition if fragment.global_weights]
        norm = math.hypot(*(fragment.sent_norm for fragment in fragments))
        steps = min((fragment.sent_steps for fragment in fragments), default=0)
        self.checks.note_update(norm, steps, run.schedule.config.settings.outlier_factor)

        self.facts.compare_idle_times(run.schedule.time)
        self.facts.set(Fact.STOP, self.departure.asks_to_stop)

    def after_finish(self, now: float) -> None:
        """Count the finish, withdraw the request to stop, and run the final checks of the loss and the samples."""
        self.departure.after_finish()
        self.facts.clear(Fact.STOP)

        # The tally counts the samples that the job has trained on. Only a job with shared data has one.
        ledger = self.ledger
        if ledger is not None:
            ledger.time_finish(now)
        tally = ledger.tally() if ledger else None
        self._kv.participation.note_end_of_loop(tally, answers_for_tally=self.checks.is_speaker)
        self.checks.after_finish(tally, ledger.samples_per_step() if ledger else 0.0)

    def forget_position(self) -> None:
        """Forget any `finish` and the store's figures, before a load or a restart sets the step count."""
        self.departure.forget_finish()
        self._figures = None

    def before_restart(self, run: RunState) -> None:
        """Forget the position in `run`, and release the keys that it no longer trains. All ranks must call this."""
        self.forget_position()
        run.partition.join()
        self.departure.release_keys(keep=run.partition.templates)

    def after_restart(self, run: RunState) -> None:
        """Let the departure and the ledger follow the new `run`."""
        self.departure.follow(run)
        if self.ledger is not None:
            self.ledger.after_restart(run.schedule)


def _count_bytes(store: KVStore) -> dict[str, int]:
    """Return the store's raw, sent and pulled byte counts without the piggybacks' keys.

    `LocalSteps.stats` reports only the traffic of the model.
    """
    stats = store.stats()
    piggyback_counts = [counts for key, counts in stats["keys"].items() if is_piggyback_key(key)]
    return {
        name: stats["total"][name] - sum(counts_of_key.get(name, 0) for counts_of_key in piggyback_counts)
        for name in _BYTE_COUNTERS
    }
