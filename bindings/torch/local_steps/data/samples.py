"""`Samples`: one process's part of its replica's samples, behind `ElasticSampler`.

All processes of a replica draw the same sequence from equal readers, and each takes every n-th sample. Only a round or
a checkpoint changes the leader's reader in another way, and the other processes then copy it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fractions import Fraction

import msgspec

from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.errors import ConfigError
from kvstore.local_steps.auto_scale.division import INDIVISIBLE, StepSize
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.sampling.progress import ProgressPlan
from kvstore.local_steps.sampling.reader import Order, SampleReader

MAX_GROWING_STEPS = 20
"""The number of consecutive steps with a growing lead that shows a wrong `samples_per_step`.

Prefetching has a fixed depth, so it cannot explain such growth.
"""


class Samples:
    """Yields one process's sample indices of the shared data, and counts them as trained step by step.

    The argument `ledger` is None in all processes but the leader.

    Attributes:
        per_step: The samples in each step of this process. It is a fraction for `DivisibleBatches`.
        divides: Whether the job divides the script's step.
        limits: The step counts at which the script may leave its loop, shared with the ledger.
        script_step: The batches that make up `per_step`, and how finely they may be split.
        step: The part of `script_step` that the next step has.
        steps_taken: The steps of this process. Unlike the job's count, it also rises with a joiner's first step.
        shares_taken: The same steps, each counted by its share of `script_step`.
        has_loaded: Whether the position in the data is that of a checkpoint which the script has loaded.
        before_count: Called in each step, before its samples are counted.
    """

    _reader_type: type[SampleReader] = SampleReader

    def __init__(
        self, link: WorkerLink, ledger: LedgerPiggyback | None, per_step: int | Fraction, script_step: StepSize
    ) -> None:
        """Start at the leader's position in the data. All processes of the replica must call this, to copy it."""
        self._replica = link.replica
        self._link = link
        self._ledger = ledger
        self.per_step = per_step
        self.begun = Fraction()
        """The share of its next item that this process has trained on."""
        self.framework_order: Order | None = None
        """How the framework shuffles without gradkv, if a binding knows that."""
        self._lead = 0
        """How many indices this process has yielded beyond its steps."""
        self._last_lead = self._growing_steps = 0
        self._iterator: object = None  # The token of the only valid iterator.

        self.script_step = self.step = script_step
        self.divides = False
        self.steps_taken = 0
        self.shares_taken = Fraction()
        self.has_loaded = False
        self.before_count: Callable[[], None] = lambda: None
        self.limits: set[int] = set() if ledger is None else ledger.limits
        self.follow_leader()

    @property
    def epoch(self) -> int:
        """The number of epochs of which the rounds have counted every sample."""
        return self._reader.ledger.epoch

    @property
    def plan(self) -> ProgressPlan:
        """The job's current plan. It exists only under `LocalSteps.share_data`."""
        assert self._reader.ledger.plan is not None
        return self._reader.ledger.plan

    @property
    def is_done(self) -> bool:
        """Whether the job has reached the last step of its `plan`, or another worker waits in `finish`."""
        return self._link.steps >= self.plan.end or self._link.status.should_stop

    def epochs_at(self, step: int) -> float:
        """Return the epochs that the job has trained at `step`, by the plan in this process's copy of the ledger.

        A stream counts its completed shards instead. This works only under `LocalSteps.share_data`.
        """
        return self._reader.ledger.epochs_at(step)

    def keep_accumulation(self) -> None:
        """Stop dividing the script's gradient accumulation from the current step on. Every process must call this.

        Split batches keep their size until the next round, because some are in the current step. From that round on,
        the leader offers the job nothing to divide. The call itself does not communicate.
        """
        self.step = self.step._replace(batches=self.script_step.batches)
        if self._ledger is not None:
            self._ledger.offer_step(INDIVISIBLE)

    @property
    def fewest_steps_per_epoch(self) -> int:
        """The steps in an epoch, rounded down, if every slot had a replica like this one."""
        ledger = self._reader.ledger
        return ledger.size // (ledger.workers * self._replica.size * self.per_step)

    @property
    def steps_per_epoch_alone(self) -> int:
        """The steps in an epoch, rounded up, if this replica trained alone."""
        return math.ceil(self._reader.ledger.size / (self.per_step * self._replica.size))

    @property
    def is_unread(self) -> bool:
        """Whether this process's copy of the ledger has a plan, and is still at version 0, before any round."""
        return self._reader.ledger.plan is not None and self._reader.ledger.version == 0

    @property
    def repeats_goal(self) -> bool:
        """Whether the job has resumed from a checkpoint with the same target. It is always False in a follower."""
        return self._ledger is not None and self._ledger.repeats_goal

    def epoch_alone(self, steps: int) -> float:
        """Return the epochs that this replica would train in `steps` steps without gradkv.

        Every `steps_per_epoch_alone` steps make a whole epoch, and the remaining steps add their samples' share of the
        dataset.
        """
        size = self._reader.ledger.size
        per_step = self.per_step * self._replica.size
        epochs, extra_steps = divmod(steps, self.steps_per_epoch_alone)
        return epochs + float(extra_steps * per_step / size)

    def continue_run(self, steps: int, epoch: float | None) -> None:
        """Skip the data that a run without gradkv has trained on in `steps` steps. Every process must call this.

        The first worker's `epoch` counts. If that is None, it is derived from that worker's batch size.
        """
        own_epoch = self.epoch_alone(steps) if epoch is None else epoch
        with self._link.call() as worker:
            if worker is not None and self._ledger is not None:
                epochs = worker.kvstore.group.all_gather(own_epoch, "the epoch of the checkpoint", float)
                self._ledger.continue_run(steps, epochs[epochs.root], self.framework_order is not None)

    def indices(self) -> Iterator[int]:
        """Yield this process's shuffled dataset indices without end. Starting a new iterator invalidates this one."""
        for place in self._places():
            yield self._reader.index(place, self.framework_order)

    def positions(self) -> Iterator[tuple[int, int]]:
        """Yield this process's unshuffled (epoch, position) pairs without end, for items that already have an order."""
        for place in self._places():
            yield self._reader.position(place)

    def _places(self) -> Iterator[int]:
        """Yield this process's indices into the reader's `drawn` list without end: every n-th, for n processes.

        Samples that an earlier iterator has prefetched come first. An outdated iterator raises `ConfigError`.
        """
        self._lead = self._last_lead = 0

        # A newer iterator or a loaded checkpoint replaces the token, which ends this loop.
        self._iterator = token = object()
        while self._iterator is token:
            self._lead += 1
            yield (self._lead - 1) * self._replica.size + self._replica.position
        raise ConfigError(
            "this iterator of ElasticSampler is out of date, because a newer one exists or a checkpoint was loaded: "
            "iterate over the DataLoader again"
        )

    def count_step(self) -> None:
        """Mark one step's samples of the whole replica as trained, and report them to the ledger in the leader.

        Raises `ConfigError` if the script draws fewer samples than it has declared, or keeps drawing more.
        """
        self.before_count()

        # A step may end in the middle of an item, which then counts in a later step. The lead must stay bounded.
        share = Fraction(self.step.units, self.script_step.units)
        completed, begun = divmod(self.begun + self.per_step * share, 1)
        lead = self._lead - completed
        self._growing_steps = self._growing_steps + 1 if lead > self._last_lead else 0
        if lead < 0 or self._growing_steps >= MAX_GROWING_STEPS:
            raise ConfigError(
                f"ElasticSampler has samples_per_step={self.per_step}, but this process draws "
                f"{'fewer' if lead < 0 else 'more'} for each local.step(): pass its batch size times the number of "
                "gradient accumulation steps. With share_data, pass accumulation_steps and train on the loader that "
                "it returns"
            )

        self._lead = self._last_lead = lead
        self.begun = begun
        self.steps_taken += 1
        self.shares_taken += share

        # Every process counts the samples of the whole replica, so that all readers stay equal.
        self._draw_until(completed * self._replica.size)
        self._reader.train(completed * self._replica.size)
        if self._ledger is not None:
            self._ledger.count_samples(completed * self._replica.size)

    @contextmanager
    def round(self, step: int) -> Iterator[None]:
        """Enclose the round at `step`, and afterwards copy the leader's reader to the followers, also after an error.

        Before the round, every reader draws as far as any process has prefetched, so that the leader's row covers those
        samples.
        """
        if self._ledger is not None:
            self._ledger.step = step
        self._draw_until(max(self._replica.run_on_all_ranks(lambda: self._lead)) * self._replica.size)

        try:
            yield
        except Exception:  # The error has reached all processes, and training may continue.
            self.follow_leader()
            raise
        self.follow_leader()

    def _draw_until(self, count: int) -> None:
        """Have the reader draw until it has `count` samples that are not trained yet."""
        self._reader.draw_until(count)

    def follow_leader(self, is_new_position: bool = False) -> None:
        """Copy the leader's reader and the size of its step to all processes, which must all call this.

        With `is_new_position`, a checkpoint was loaded. Existing iterators then become invalid, so that their
        prefetched samples do not count, and the job is planned again.
        """
        if is_new_position:
            self._iterator = None
            self._lead = 0
            self.begun = Fraction()
            self.has_loaded = True

            # A new division changes the status, whose factors the next optimizer step applies. The call updates it.
            with self._link.call():
                if self._ledger is not None:
                    self._ledger.step = self._link.steps
                    self._ledger.plan_start()

        if self._ledger is not None:
            self._reader = self._ledger.reader
            self.divides = self._ledger.divides
            share = self._ledger.share_of(self._ledger.script_step)
            self.step = self.script_step.resized(int(self.script_step.units * share))

        # Followers have no ledger, and rebuild the reader from the leader's JSON.
        if self._replica.size > 1:
            leader_state = self._ledger and (msgspec.json.encode(self._reader).decode(), *self.step, self.divides)
            reader_json, batches, batch_units, self.divides = self._replica.leader_value(leader_state)
            if self._ledger is None:
                self._reader = msgspec.json.decode(reader_json, type=self._reader_type)
                self.step = StepSize(batches, batch_units)
