"""`Reports`: logs what the `Advisor` finds, and passes a worker's figures on to the dashboard."""

from __future__ import annotations

import logging

from kvstore.local_steps.settings import Settings
from kvstore.local_steps.time_split import LapTimer
from kvstore.local_steps.timing.advice import Advisor
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.store import KVStore
from kvstore.terminal import inform

log = logging.getLogger("kvstore")


class Reports:
    def __init__(self, kv: KVStore, schedule: Schedule, settings: Settings) -> None:
        self._kv = kv
        self._schedule = schedule
        self._advisor = Advisor(schedule, settings)
        self._laps: LapTimer | None = None

    def after_step(self) -> None:
        auto_scale = self._schedule.auto_scale
        self.tell(self._advisor.scaling(), is_routine=auto_scale is not None and not auto_scale.obstacle)

    def after_round(self, last_step: int | None) -> None:
        kv = self._kv
        schedule = self._schedule
        advisor = self._advisor
        advisor.last_step = last_step
        self._count_overhead()
        kv.participation.takes_fewer_steps = schedule.own_steps < schedule.length
        kv.participation.straggler_seconds = schedule.time.straggler_seconds
        kv.participation.server_link_suffices = advisor.server_link_suffices()
        self.tell(advisor.chosen_length(len(kv.workers)), is_routine=True)
        self.tell(advisor.after_round(len(kv.workers)))
        self.tell(advisor.division_obstacle())
        if len(kv.workers) > 1:  # one machine's choice would not suit the job once others have joined
            self.tell(advisor.pinning_settings(), is_routine=True)
        if slow_link := advisor.slow_link(kv.rank, speaker=kv.workers[0]):
            log.warning("%s", slow_link)
        if standby := advisor.standby(kv.rank):
            log.warning("%s", standby)

    def _count_overhead(self) -> None:
        """From the first round on, since the set-up blocks too. The scheduler compares it with real time."""
        self._laps = self._laps or LapTimer(self._schedule.time)
        lap = self._laps.take()
        timings = self._kv.timings
        if timings.step is None:
            self._kv.participation.overhead_seconds += (lap.blocked_seconds - lap.waited_seconds) / timings.scale

    def after_finish(self, workers: int, last_step: int | None) -> None:
        self._kv.participation.shortfall = self._advisor.shortfall() or ""
        self.tell(self._advisor.too_few_rounds(last_step or self._schedule.steps, workers))
        self.tell(self._advisor.pinning_settings(is_last_chance=True), is_routine=True)

    def tell(self, advice: str | None, is_routine: bool = False) -> None:
        """One worker speaks for the job."""
        if advice and self._kv.num_workers > 1 and self._kv.rank == self._kv.workers[0]:
            say = inform if is_routine else log.warning
            say("%s", advice)
