"""`JobChecks`: sends each worker's measurements with the rounds, and turns the checks' findings into warnings.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple, Protocol, SupportsFloat

import numpy as np

from kvstore.checkpoint.interface import Checkpoints
from kvstore.local_steps.checks.loss_curve import decode_first_loss, encode_first_loss, find_rise
from kvstore.local_steps.checks.optimizer_settings import WIDTH, SettingsComparison
from kvstore.local_steps.checks.pauses import PauseTracker
from kvstore.local_steps.checks.update_sizes import FACTOR, STEADY_ROUNDS, UpdateSizes, warning_factor
from kvstore.local_steps.columns import Encoding, float32_from_bits, float32_to_bits, from_row, to_row
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.values.magnitude import Magnitude
from kvstore.values.progress import FIRST_LOSS
from kvstore.values.tally import Tally

log = logging.getLogger("kvstore")

MARKED_EXCESS = 0.1
"""The fraction of the requested samples that a job may train in excess, beyond `EXCESS_STEPS`, without a warning."""
EXCESS_STEPS = 2
"""The steps that a job may always train in excess, because all batches are full and all workers stop together."""
_SETTINGS = Encoding(
    lambda settings: map(float32_to_bits, [*settings, *[math.nan] * WIDTH][:WIDTH]),
    lambda cells: [float32_from_bits(next(cells)) for _ in range(WIDTH)],
)
"""A row has `WIDTH` optimizer settings. Those that a worker lacks are NaN."""


class _Loss(SupportsFloat, Protocol):
    """A number, or a tensor of one element."""

    def __add__(self, other: Any, /) -> _Loss: ...


class _Measurements(NamedTuple):
    """One worker's measurements for one round, which form its row in the table of `JobChecks`.

    Attributes:
        is_present: True in every row that was sent.
        step: The step count before the worker's last step, in which it had the optimizer `settings`.
        own_steps: The steps that the worker has trained since its previous round.
        steps_with_loss: How many of those steps have contributed to `loss_sum`.
        update_steps, update_norm: The steps and the norm of the worker's previous pseudo-gradient.
        first_loss: The mean loss of the job's first round, or NaN if the worker does not know it. A joiner learns it
            from the others' rows.
    """

    is_present: bool = True
    step: int = 0
    own_steps: int = 0
    steps_with_loss: int = 0
    update_steps: int = 0
    update_norm: float = 0.0
    loss_sum: float = 0.0
    pause_seconds: float = 0.0
    first_loss: float = math.nan
    settings: Annotated[Sequence[float], _SETTINGS] = ()


class JobChecks(Piggyback):
    """A piggyback that shares the workers' losses, settings, pauses and update norms, and collects warnings about them.

    The lowest rank of a round, the speaker, gives the warnings for the job. A worker that causes a warning gives it
    too.
    """

    def __init__(self, rank: int, workers: int) -> None:
        """Create a table with a row for each of the `workers`, and checks that have seen no round yet."""
        super().__init__("checks", (workers, len(to_row(_Measurements()))))
        self._rank = rank
        self._speaker = 0  # The rank that gives the job's warnings.

        self._settings = SettingsComparison()
        self._pauses = PauseTracker()
        self._sizes = UpdateSizes()

        # This worker's measurements for its next row.
        self._update = Magnitude(0.0, 0, FACTOR)
        self._last_step: tuple[int, Sequence[float]] = 0, ()
        self._own_steps = self._steps_with_loss = 0
        self._loss_sum: _Loss = 0.0
        self._has_new_loss = False
        self._losses: list[float] = []  # The job's mean loss in each round that this worker has seen.
        self._first_loss = math.nan  # The job's mean loss in its first round, which checkpoints keep.
        self._checkpoints: Checkpoints | None = None
        self._seconds = 0.0  # The job's total time so far.

        self._warnings: list[str] = []
        self._has_named_rise = self._has_judged_tally = False

    @property
    def is_speaker(self) -> bool:
        """Whether this worker was the lowest rank of the last round."""
        return self._rank == self._speaker

    def initial_table(self, kv: KVStore) -> NDArray:
        """Begin a new loss curve, since a run starts or restarts from other weights, and return a table of zeros."""
        self._losses = []
        self._first_loss = math.nan
        self._checkpoints = kv.checkpoints
        return super().initial_table(kv)

    def user_state(self) -> dict[str, str]:
        """Return the checkpoint's entry with the job's first loss, once that is known."""
        return {FIRST_LOSS: encode_first_loss(self._first_loss)} if math.isfinite(self._first_loss) else {}

    def add_loss(self, loss: _Loss) -> None:
        """Add `loss` to the sum of this round's losses, and mark the current step as having a loss.

        It may be a tensor on a device, which only the next round reads.
        """
        self._loss_sum = self._loss_sum + loss
        self._has_new_loss = True

    def note_step(self, step: int, settings: Sequence[float]) -> None:
        """Record that this worker has trained a step from step count `step`, with these optimizer `settings`.

        It keeps the first `WIDTH` settings for the next row and for comparisons, and counts the step, also as a step
        with a loss if `add_loss` was called since the last one.

        The module `optimizer_settings` describes their layout.
        """
        self._last_step = step, settings[:WIDTH]
        self._settings.note_step(*self._last_step)
        self._own_steps += 1
        self._steps_with_loss += self._has_new_loss
        self._has_new_loss = False

    def note_duration(self, seconds: float, follows_common_step: bool, job_seconds: float) -> None:
        """Record a step's duration for the detection of pauses, and the job's total time so far, both in seconds."""
        self._pauses.note_step(seconds, follows_common_step)
        self._seconds = job_seconds

    def note_update(self, norm: float, steps: int, outlier_factor: float | None) -> None:
        """Record the norm of this worker's last pseudo-gradient, and the number of steps that it contained.

        They replace the earlier values, and are sent in the next row. `outlier_factor` sets the ratio that causes a
        warning, through `warning_factor`.
        """
        self._update = Magnitude(norm, steps, warning_factor(outlier_factor))

    def before_round(self) -> NDArray:
        """Write the measurements since the last round into this worker's row, reset them, and return the table."""
        # The entry is read only now, because a script may load a checkpoint at any time before its first round.
        if math.isnan(self._first_loss) and self._checkpoints is not None:
            self._first_loss = decode_first_loss(self._checkpoints.library_state.first_loss)

        step, settings = self._last_step
        measurements = _Measurements(
            step=step,
            own_steps=self._own_steps,
            steps_with_loss=self._steps_with_loss,
            update_steps=self._update.steps,
            update_norm=self._update.norm,
            loss_sum=float(self._loss_sum),
            pause_seconds=self._pauses.take_own(),
            first_loss=self._first_loss,
            settings=settings,
        )
        self.own[self._rank] = to_row(measurements)
        self._start_counting()
        return self.own

    def after_round(self) -> None:
        """Run the checks on the table of a completed round, and record its mean loss. A repeated table is ignored.

        The lowest rank in the table becomes the speaker. Settings, pauses and update norms are compared, and warnings
        are queued for `take_warnings`.
        """
        if np.array_equal(self.table, self.result):
            return

        super().after_round()

        # Decode the rows. The lowest rank among them speaks for the job.
        rows = [from_row(_Measurements, cells) for cells in self.result.tolist()]
        present = {rank: row for rank, row in enumerate(rows) if row.is_present}
        self._speaker = min(present, default=self._speaker)

        trained = {rank: row for rank, row in present.items() if row.own_steps}
        self._compare_settings(trained)
        self._compare_pauses(trained)
        self._compare_updates(present)

        # Record the round's mean loss per step, over all workers that have reported a finite loss.
        with_loss = [row for row in trained.values() if row.steps_with_loss and math.isfinite(row.loss_sum)]
        if with_loss:
            mean_loss = sum(entry.loss_sum for entry in with_loss) / sum(entry.steps_with_loss for entry in with_loss)
            self._losses.append(mean_loss)

        # If no worker knows the job's first loss, then this round has it. It is rounded as in a row, so that all
        # workers save the same number.
        known = [self._first_loss, *(row.first_loss for row in present.values()), *self._losses[:1]]
        self._first_loss = float(np.float32(next(filter(math.isfinite, known), math.nan)))

    def after_reset(self) -> None:
        """Discard the steps, losses and pauses that were measured since the last round."""
        self._pauses.take_own()
        self._start_counting()

    def after_finish(self, tally: Tally | None, samples_per_step: float) -> None:
        """Queue warnings if the loss has ended well above its best, or the job has trained too little or too much.

        Only the speaker warns, and it gives each warning once. `tally` is None without shared data.
        """
        if not self.is_speaker:
            return

        if not self._has_named_rise and (rise := find_rise(self._losses, self._first_loss)):
            self._has_named_rise = True
            cause = (
                "Unless the later data is harder, the learning rate is too high for this job: "
                "train again with half of it"
            )
            if self._sizes.named:
                cause = f"Worker {self._sizes.named[0]} sent far larger updates than the others: train again without it"
            self._warnings.append(
                f"the training loss ends at {rise.last:.4g}, well above its best, {rise.best:.4g} after "
                f"{100 * rise.share:.0f} % of this run. {cause}, in an empty checkpoint directory"
            )

        # The tally compares the trained amount with the requested one. A job that was stopped is judged only if it
        # falls short.
        if tally is None or (tally.is_stopped and not tally.falls_short) or self._has_judged_tally:
            return
        self._has_judged_tally = True
        if tally.falls_short:
            self._warnings.append(tally.describe_shortfall())
        elif (
            tally.unit != "steps"
            and tally.trained > (1 + MARKED_EXCESS) * tally.asked + EXCESS_STEPS * samples_per_step
        ):
            self._warnings.append(
                f"the job has trained more than was asked, so some samples were repeated: {tally}. Machines were "
                "lost, late or replaced when little data was left: use shorter rounds"
            )

    def take_warnings(self) -> list[str]:
        """Return the queued warnings, and clear the queue."""
        warnings = self._warnings
        self._warnings = []
        return warnings

    def _start_counting(self) -> None:
        """Reset the step counts and the loss sum for the next round."""
        self._own_steps = self._steps_with_loss = 0
        self._loss_sum = 0.0

    def _compare_settings(self, trained: dict[int, _Measurements]) -> None:
        """Log a debug message for each optimizer setting that keeps differing between this worker and another.

        Workers with other optimizers or schedules are refused at their first step. A later difference is ordinary: a
        scheduler may follow a machine's own metric, or lag by the steps that its `GradScaler` has skipped.

        The speaker compares itself with all other workers, and they compare themselves with the speaker. Settings of
        earlier steps are then dropped.
        """
        for rank, row in trained.items():
            if rank == self._rank or self._speaker not in (rank, self._rank):
                continue
            for setting, own, other in self._settings.compare(rank, row.step, row.settings):
                text = "the %s differs between machines: in step %d, worker %d has %.4g and worker %d has %.4g"
                log.debug(text, setting, row.step + 1, rank, other, self._rank, own)

        if trained:
            self._settings.forget_before(min(row.step for row in trained.values()))

    def _compare_updates(self, present: dict[int, _Measurements]) -> None:
        """Queue a warning for each worker whose updates keep being far larger, on that worker and on the speaker."""
        factor = self._update.factor
        updates = {rank: Magnitude(row.update_norm, row.update_steps, factor) for rank, row in present.items()}
        for rank in self._sizes.compare(updates):
            if self._rank in (self._speaker, rank):
                self._warnings.append(
                    f"worker {rank} may be faulty: in {STEADY_ROUNDS} rounds before step {present[rank].step + 1}, its "
                    f"updates were over {factor:.0f} times larger than the other machines', and the job has merged "
                    "them. Compare the machines' data, precision and hardware. If the loss has risen, stop that "
                    "worker, and go back to an earlier checkpoint"
                )

    def _compare_pauses(self, trained: dict[int, _Measurements]) -> None:
        """Queue a warning if one worker's pauses hold up the job, on that worker and on the speaker."""
        pauses = {rank: row.pause_seconds for rank, row in trained.items()}
        holdup = self._pauses.after_round(pauses, self._seconds)
        if holdup is not None and self._rank in (self._speaker, holdup.rank):
            self._warnings.append(
                f"worker {holdup.rank} holds up the job with its evaluations or checkpoints: they have taken "
                f"{holdup.seconds:.0f} s longer than another machine's, in {self._seconds:.0f} s of training. Every "
                "machine evaluates the whole set, so evaluate less often or on fewer samples, or take that machine out"
            )
