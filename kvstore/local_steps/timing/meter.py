"""`WorkerMeter`: measures one worker's steps and rounds, and builds the report that it sends with each round.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import deque
from statistics import median_low

from kvstore.local_steps.auto_scale.division import INDIVISIBLE
from kvstore.local_steps.run_config import RunConfig
from kvstore.local_steps.time_split import LapTimer, RoundTiming, TimeSplit
from kvstore.local_steps.timing.agreement import Agreement
from kvstore.local_steps.timing.auto_length_rule import RoundCosts
from kvstore.local_steps.timing.balance import Balancer
from kvstore.local_steps.timing.round_report import RoundReport, WorkerReport

USUAL_BETA1 = 0.9
"""Adam's default beta1, which is assumed if a script does not show its optimizer."""
_RECENT_ROUNDS = 3
"""The number of rounds from which a worker's typical costs are computed."""
_MAX_LEARNING_RATE = 1000
"""A learning rate from this value on is treated as unknown."""


class WorkerMeter:
    """Collects one worker's measurements between two rounds, for its next `RoundReport`."""

    def __init__(self, time: TimeSplit) -> None:
        """Start without measurements. `time` supplies this worker's steps and times."""
        self._learning_rate = 0.0
        self._beta1 = USUAL_BETA1
        self._step_laps = LapTimer(time)  # A lap of these ends with every round, and one of `_laps` with regular ones.
        self._laps = LapTimer(time)
        self._flight = RoundTiming()  # The longest exchange since the last measurement.
        self._recent: deque[RoundCosts] = deque(maxlen=_RECENT_ROUNDS)
        self._backgrounds: deque[float] = deque(maxlen=_RECENT_ROUNDS)  # The recent seconds of background work.

    def note_optimizer(self, rate: float, beta1: float) -> None:
        """Record the script's learning rate and beta1 in this step. Implausible values are ignored."""
        if 0 < rate < _MAX_LEARNING_RATE:
            self._learning_rate = float(rate)
        if 0 <= beta1 < 1:
            self._beta1 = float(beta1)

    def note_round(self, flight: RoundTiming) -> None:
        """Record the times of a completed exchange. Of several fragments' exchanges, the longest counts."""
        self._flight = max(self._flight, flight)

    def forget_rounds(self) -> None:
        """Discard the costs of earlier rounds, after the number of fragments has changed."""
        self._recent.clear()
        self._flight = RoundTiming()

    def forget_steps(self) -> None:
        """Leave the steps since the last round out of the next report, because the worker has discarded them."""
        self._step_laps.take()

    def report(
        self, agreement: Agreement, config: RunConfig, balancer: Balancer | None, is_regular: bool
    ) -> RoundReport:
        """Return this worker's report for the round that begins, and start to measure the next one.

        Args:
            agreement: The agreement to send.
            config: The run's configuration.
            balancer: Measures the worker's speed, if the job balances.
            is_regular: False for the extra round of `finish`, which says nothing about the costs of a round.
        """
        speed = 0 if balancer is None else balancer.measure()

        costs = RoundCosts()
        if is_regular:
            costs = self._measure_costs(balancer)._replace(fragment_share=config.split.largest_share)

        # While the job is held, rounds must not become longer for a straggler.
        if balancer is not None and config.may_skip and not balancer.is_held:
            costs = costs._replace(speed=speed)

        row = WorkerReport(
            agreement=agreement,
            step=config.script_step if config.is_scaled else INDIVISIBLE,
            learning_rate=self._learning_rate,
            beta1=self._beta1,
            costs=costs,
        )
        self._learning_rate = 0.0  # The worker may go on standby, and must not repeat a stale rate.
        return RoundReport(row=row, own_steps=self._step_laps.take().own_steps, speed=speed, holds=not config.may_skip)

    def _measure_costs(self, balancer: Balancer | None) -> RoundCosts:
        """Measure the round that has just ended, and return this worker's typical costs over the recent rounds.

        The costs are in steps of the fastest worker. They are all 0 until two rounds have been measured, and
        on standby.
        """
        lap = self._laps.take()
        flight = self._flight
        self._flight = RoundTiming()

        if not lap.own_steps:
            # The others' recent exchanges include their wait for this worker, so no decision may rest on those.
            is_settled = balancer is None or balancer.standby_rounds >= _RECENT_ROUNDS
            return RoundCosts(stands_by=is_settled)

        # Convert seconds to steps, at the pace that training has without the exchange's background work.
        if flight.seconds and lap.training_seconds > 0:
            self._backgrounds.append(lap.background_seconds)
            background = min(self._backgrounds)  # Steps also vary for other reasons.
            pace = lap.undivided_steps / max(lap.training_seconds - background, 1e-9)
            if balancer is not None:
                pace = balancer.fastest_pace(pace)
            pace *= lap.own_steps / lap.undivided_steps  # The balancer counts whole steps, but a round counts parts.

            transfer = flight.seconds - flight.idle_seconds
            overhead = lap.blocked_seconds - lap.waited_seconds
            costs = RoundCosts(
                flight=pace * flight.seconds,
                transfer=pace * transfer,
                overhead=pace * overhead,
                flight_seconds=flight.seconds,
                background=pace * background,
                upload=pace * flight.push_seconds,
            )
            self._recent.append(costs)

        # The first round is slower than later ones, because it opens connections and loads kernels.
        if len(self._recent) < 2:
            return RoundCosts()

        # The median ignores a single round that met an evaluation, a checkpoint or an outage.
        typical = RoundCosts._make(median_low(values) for values in zip(*self._recent, strict=True))
        return typical._replace(
            transfer=max(cost.transfer for cost in self._recent),
            longest_flight=max(cost.flight for cost in self._recent),
            background=self._recent[-1].background,
        )
