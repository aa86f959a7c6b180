"""`ScheduleReporter`: logs the messages of the `Advisor`, and passes a worker's figures to the dashboard."""

from __future__ import annotations

import logging

from kvstore.local_steps.time_split import LapTimer
from kvstore.local_steps.timing.advice import Advisor
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.store import KVStore
from kvstore.terminal import inform

log = logging.getLogger("kvstore")


class ScheduleReporter:
    """Logs one worker's advice about its schedule, and publishes its timing figures for the dashboard."""

    def __init__(self, kv: KVStore, schedule: Schedule) -> None:
        """Create the `Advisor` of `schedule`. The overhead is counted only from the first round."""
        self._kv = kv
        self._schedule = schedule
        self._advisor = Advisor(schedule)
        self._laps: LapTimer | None = None

    def after_step(self) -> None:
        """Log the factors of `auto_scale` if they are new, or the reason why it cannot apply."""
        self.log_for_job(self._advisor.scaling_message(), is_routine=True)

    def after_round(self, last_step: int | None) -> None:
        """Publish this worker's timing figures, and log the messages and warnings that are due after a round.

        The figures are written to the store's `participation`, from which the scheduler gets them. The job's first
        worker logs the advice, and a worker with a slow link or on standby also logs its own warning.
        """
        kv = self._kv
        schedule = self._schedule
        advisor = self._advisor

        # The scheduler gets these figures through `participation`.
        kv.participation.note_round(
            takes_fewer_steps=schedule.own_steps < schedule.length,
            straggler_seconds=schedule.time.straggler_seconds,
            overhead_seconds=self._take_overhead(),
        )

        self.log_for_job(advisor.chosen_length(len(kv.workers)), is_routine=True)
        self.log_for_job(advisor.after_round(len(kv.workers), last_step))
        if len(kv.workers) > 1:  # One machine's choice would not suit the job once others have joined.
            self.log_for_job(advisor.pinning_settings(), is_routine=True)

        # These warnings are also logged by the worker that they concern.
        if slow_link := advisor.slow_link_warning(kv.rank, speaker=kv.workers[0]):
            log.warning("%s", slow_link)
        if standby := advisor.standby_warning(kv.rank):
            log.warning("%s", standby)

    def _take_overhead(self) -> float:
        """Return the seconds since the last call for which rounds have blocked training, apart from waits.

        Counting starts at the first round, since the set-up blocks too. The scheduler compares the figure with real
        time, so modelled times are not counted.
        """
        self._laps = self._laps or LapTimer(self._schedule.time)
        lap = self._laps.take()
        timings = self._kv.timings
        return (lap.blocked_seconds - lap.waited_seconds) / timings.scale if timings.step is None else 0.0

    def shortfall(self) -> str:
        """Return the warning of a worse model for the launcher's summary, or an empty string if none is due."""
        return self._advisor.shortfall() or ""

    def after_finish(self, workers: int, last_step: int | None) -> None:
        """Log the last advice of the run."""
        self.log_for_job(self._advisor.too_few_rounds(last_step or self._schedule.steps, workers))
        self.log_for_job(self._advisor.pinning_settings(is_last_chance=True), is_routine=True)

    def log_for_job(self, advice: str | None, is_routine: bool = False) -> None:
        """Log `advice` on the job's first worker only, as information if `is_routine` and otherwise as a warning.

        A job with a single worker slot logs nothing.
        """
        if advice and self._kv.num_slots > 1 and self._kv.rank == self._kv.workers[0]:
            emit = inform if is_routine else log.warning
            emit("%s", advice)
