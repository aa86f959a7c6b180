"""`PassTracker`: adapts a `SharedLoader` to a user's own loop, which counts batches, steps and epochs itself."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator
from itertools import cycle, islice

from kvstore.bindings.torch.internals import count_autograd_nodes
from kvstore.bindings.torch.local_steps.data.arguments import DataSettings
from kvstore.bindings.torch.local_steps.data.samples import Samples
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.errors import ConfigError

MAX_IDLE_ITERATIONS = 10**6
"""The number of skipped batches, or of empty passes, beyond which a loop is taken to be endless."""
_CHECKED_STEPS = 4
"""The number of initial steps whose batches are counted against `accumulation_steps`."""
END_OF_PASS = (
    "this pass over the shared data has ended, which can happen before len(loader) batches. Instead of calling next() "
    "a fixed number of times, read each step's batches with "
    "`while batches := list(itertools.islice(iterator, accumulation_steps)):`"
)
"""The message of the `StopIteration`, which only a loop with a bare `next` sees."""


class PassTracker:
    """Implements `len` and iteration for a `SharedLoader`, and checks the script's loop against the job.

    A *pass* is one iteration over the loader. This class keeps a script's own counts from ending the job early, or from
    skipping its data.

    Attributes:
        limits: The step counts at which the script may leave its loop, in the belief that it has seen all data.
        drives_schedule: Whether the job sets a scheduler, so that the script does not derive its schedule from
            `length`.
        may_skip: Whether the script has asked for a checkpoint, whether or not the job has used it.
    """

    def __init__(
        self, batches: Callable[[float], Iterator[object]], settings: DataSettings, samples: Samples, link: WorkerLink
    ) -> None:
        """Start before the first pass, and have `samples` call `_count_step` before it counts each step.

        `batches` yields the batches of whole steps, up to the epoch that it is given.
        """
        self._batches = batches
        self._settings = settings
        self._samples = samples
        self._link = link
        self.limits = samples.limits
        self.drives_schedule = self.may_skip = False
        self._announced: int | None = None
        """The steps of a pass, according to a length that the script has read before training."""

        self._until_epoch = math.inf  # The epoch at which the current pass ends.
        self._last_epoch_of_script: int | None = None

        # `_in_step` and `_in_pass` count the batches of the current step, and of the pass's completed steps.
        self._in_step = self._in_pass = self._empty_passes = 0
        self._first_sizes: list[int] = []  # The batches that each of the first steps had.
        samples.before_count = self._count_step

    def length(self) -> int:
        """Return `len(loader)`: an estimate of the batches in one pass.

        Normally it is the job's steps per epoch, times the accumulation. Before training, a job whose length may vary
        and that drives the schedule returns at least one machine's whole epoch. At the end of a pass of varying length,
        the result is the number of batches that the pass really had.
        """
        epochs = self._settings.epochs
        steps = math.ceil(self._samples.plan.end / (epochs or 1))

        if not self._samples.steps_taken:
            if epochs is not None and self.drives_schedule and self._may_vary:
                steps = max(steps, self._samples.steps_per_epoch_alone)  # All other machines may leave.
            self._announced = steps
            self.limits.add(self._steps_in_passes_of(steps))
        elif self._may_vary and self._in_pass and (self._samples.is_done or self._epoch >= self._until_epoch):
            return self._in_pass

        return steps * self._settings.accumulation_steps

    @property
    def has_announced_true_length(self) -> bool:
        """Whether the script has read a length before training, and that length will hold."""
        return self._announced is not None and not self._may_vary

    @property
    def _epoch(self) -> float:
        """The epochs that the job has trained so far."""
        return self._samples.epochs_at(self._link.steps)

    @property
    def _may_vary(self) -> bool:
        """Whether the length of a pass may change, because the shares of the data or the accumulation may."""
        return self._link.status.shares_may_change or self._samples.divides

    @property
    def _follows_checkpoint(self) -> bool:
        """Whether the script has loaded or asked for a checkpoint, and has not taken a step yet."""
        return (self.may_skip or self._samples.has_loaded) and not self._samples.steps_taken

    def _steps_in_passes_of(self, steps: int) -> int:
        """Return the job's total steps if each pass has `steps` steps: `steps` times the epochs, rounded up.

        A job that ends by steps has one pass, so the result is then `steps`.
        """
        return math.ceil(steps * (self._settings.epochs or 1))

    def new_pass(self) -> Generator[object, None, str]:
        """Yield the batches of one pass, up to the end of the current epoch or of the job, and return `END_OF_PASS`.

        A finished job gives an empty pass. After a checkpoint, the first step's batches are repeated for a script that
        skips ahead.
        """
        if self._samples.is_done:
            self._count_empty_pass()
            return END_OF_PASS

        self._until_epoch = self._end_of_pass()
        self._in_pass = 0
        self._in_step = 0

        batches = self._batches(self._until_epoch)
        try:
            if self._follows_checkpoint:
                yield from self._repeat_until_step(batches)
            for batch in batches:
                self._count_batch()
                yield batch
        finally:
            self._in_step = 0  # A script may look at some batches before it trains.
        return END_OF_PASS

    def _end_of_pass(self) -> float:
        """Return the epoch at which the new pass ends, or infinity if it lasts until the end of the job.

        After a checkpoint, this follows the epoch that the script will assume, and records in `limits` where the script
        may stop.
        """
        epoch = math.floor(self._epoch)
        epochs = self._settings.epochs
        if self._follows_checkpoint and epochs is not None:
            # Scripts derive their first epoch in this way. If that is ahead of the job's epoch, they make too few
            # passes.
            epoch = max(epoch, self._link.steps // self._samples.steps_per_epoch_alone)
            # A shorter length must not move the pass's end, since other processes may not have read it.
            if self._announced and (epochs_ahead := self._link.steps // self._announced - epoch) > 0:
                self._last_epoch_of_script = math.ceil(epochs) - epochs_ahead

            # After a checkpoint at the end of an epoch, scripts allow only the remaining epochs' steps, although
            # samples may be left.
            steps = self._announced or self._samples.steps_per_epoch_alone
            self.limits.add(self._link.steps + math.ceil((epochs - epoch) * steps))

        return math.inf if epochs is None or epoch + 1 >= epochs else epoch + 1

    def _repeat_until_step(self, batches: Iterator[object]) -> Iterator[object]:
        """Yield the first step's batches in a cycle until the script takes a step, since it may be fast-forwarding.

        The job is already at the checkpoint's position. Wherever the script stops skipping, the next batches of the
        cycle are those of the first step. A loop that computes a loss from them without a step, or skips more than any
        checkpoint explains, is dropping a bad batch instead. The cycle then ends, so that it gets new batches.
        """
        step_batches = self._samples.step.batches
        trained_batches = 0
        # The script's own count may be ahead of the job's, so allow a whole pass.
        longest_pass = self._samples.plan.end if self._settings.epochs is None else self._samples.steps_per_epoch_alone
        max_repeats = (max(self._link.steps, longest_pass) + 1) * self._settings.accumulation_steps

        # New autograd nodes show that the script has computed a loss from a batch, instead of skipping it.
        for batch in islice(cycle(islice(batches, step_batches)), max_repeats):
            nodes = count_autograd_nodes()
            yield batch
            if self._samples.steps_taken:
                return
            if trained_batches or count_autograd_nodes() > nodes:
                trained_batches += 1
            if trained_batches == step_batches:
                break
        self._in_step = step_batches

    def _count_batch(self) -> None:
        """Count a batch of the current step. Raise `ConfigError` if a resumed loop seems to skip batches forever."""
        self._in_step += 1
        if self._in_step > MAX_IDLE_ITERATIONS and self._follows_checkpoint:
            raise ConfigError(
                f"the loop has read {MAX_IDLE_ITERATIONS:,} batches of the shared data without an optimizer step. The "
                "job resumes at its checkpoint's position in the data: remove the lines that skip batches"
            )

    def _count_empty_pass(self) -> None:
        """Count a pass after the job's end, and raise `ConfigError` after `MAX_IDLE_ITERATIONS` of them."""
        self._empty_passes += 1
        if self._empty_passes > MAX_IDLE_ITERATIONS:
            raise ConfigError(
                f"the job has ended at step {self._link.steps}, of which this machine has taken "
                f"{self._samples.steps_taken}, but its loop keeps asking for batches: end it with "
                "`while not loader.is_done:` instead of its own count of steps"
            )

    def _count_step(self) -> None:
        """Add a completed step to the pass, and check the batch count of the first steps.

        In the last pass that the script is expected to make, each step count is also added to `limits`.
        """
        if self._samples.steps_taken < _CHECKED_STEPS:
            self._check_size(self._in_step)

        self._in_pass = self._in_pass + self._samples.step.batches
        self._in_step = 0

        if self._until_epoch == self._last_epoch_of_script:
            self.limits.add(self._link.status.next_step)

    def _check_size(self, size: int) -> None:
        """Raise `ConfigError` if a step of `size` batches shows that the loop does not use the declared accumulation.

        Too few batches are refused at once, and too many only if they persist over the first steps.
        """
        declared = self._settings.accumulation_steps
        if 0 < size < self._samples.step.batches:
            raise ConfigError(
                f"the loop has taken an optimizer step after {size} of the {declared} batches that it accumulates. "
                "With shared data every step must accumulate all of its batches: change a test such as "
                f"`index % {declared} == 0` to `(index + 1) % {declared} == 0`"
            )

        self._first_sizes.append(size)

        # A single long step is tolerated, since a loop may drop a bad batch now and then.
        if size > declared and self._first_sizes[1:] == [size] * (_CHECKED_STEPS - 1):
            raise ConfigError(
                f"the loop takes an optimizer step after every {size} batches, but the job expects {declared}: pass "
                f"accumulation_steps={size} to share_data. Under accelerate, its default is the accelerator's "
                "gradient_accumulation_steps"
            )
