"""One process's part of its replica's samples, behind `ElasticSampler`.

All processes of a replica draw the same sequence from equal readers, and each takes every n-th sample. Only a round or
a checkpoint changes the leader's reader in another way, and the others then copy it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fractions import Fraction

import msgspec

from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.errors import ConfigError
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.sampling.progress import Plan
from kvstore.local_steps.sampling.reader import Order, Reader
from kvstore.store import KVStore
from kvstore.wording import remedy, setting

log = logging.getLogger("kvstore")

MAX_GROWING_STEPS = 20
"""Prefetching has a fixed depth. A lead that grows in this many steps in a row means a wrong `samples_per_step`."""


class Samples:
    """`ledger` is None in all processes but the leader. `per_step` is a fraction for `DivisibleBatches`.

    Attributes:
        divides, limits: as in the ledger.
        share: the share of `per_step` that the next step has.
        steps_taken: by this process. Unlike the job's count, it also rises with a joiner's first step.
        has_loaded: the position in the data is that of a checkpoint which the script has loaded.
        before_count: is called in each step.
    """

    _reader_type: type[Reader] = Reader

    def __init__(
        self, replica: Replica, link: WorkerLink, ledger: LedgerPiggyback | None, per_step: int | Fraction
    ) -> None:
        self._replica = replica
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
        self._iterator: object = None
        self.share = Fraction(1)
        self.divides = False
        self.steps_taken = 0
        self.has_loaded = False
        self.before_count: Callable[[], None] = lambda: None
        self.limits: set[int] = set() if ledger is None else ledger.limits
        self.follow_leader()

    @property
    def epoch(self) -> int:
        return self._reader.ledger.epoch

    @property
    def plan(self) -> Plan:
        """It exists under `LocalSteps.share_data`."""
        assert self._reader.ledger.plan is not None
        return self._reader.ledger.plan

    def epochs_at(self, step: int) -> float:
        """It exists under `LocalSteps.share_data`."""
        return self._reader.ledger.epochs_at(step)

    def keep_accumulation(self) -> None:
        """Use the script's whole accumulation, from the current step on. Every process calls it."""
        self.share = Fraction(1)
        if self._ledger is not None:
            self._ledger.offer(1)

    @property
    def fewest_steps_per_epoch(self) -> int:
        """The length of an epoch if every slot had a replica like this one."""
        ledger = self._reader.ledger
        return ledger.size // (ledger.workers * self._replica.size * self.per_step)

    @property
    def steps_per_epoch_alone(self) -> int:
        return math.ceil(self._reader.ledger.size / (self.per_step * self._replica.size))

    @property
    def is_unread(self) -> bool:
        """Whether the job has a plan, and no round has counted any samples."""
        return self._reader.ledger.plan is not None and self._reader.ledger.version == 0

    @property
    def repeats_goal(self) -> bool:
        """As in the ledger, so only the leader knows it."""
        return self._ledger is not None and self._ledger.repeats_goal

    def epoch_alone(self, steps: int) -> float:
        """Return the epochs that this replica trains in so many steps without gradkv."""
        size = self._reader.ledger.size
        per_step = self.per_step * self._replica.size
        epochs, rest = divmod(steps, self.steps_per_epoch_alone)
        return epochs + float(rest * per_step / size)

    def continue_run(self, steps: int, epoch: float | None) -> None:
        """Skip the data that a run without gradkv has trained on, by the first worker's `epoch` or batch size."""
        own = self.epoch_alone(steps) if epoch is None else epoch
        with self._link.call() as worker:
            if worker is not None and self._ledger is not None:
                epochs = worker.kvstore.group.all_gather(own, "the epoch of the checkpoint", float)
                self._ledger.continue_run(steps, epochs[epochs.root], self.framework_order is not None)

    def indices(self) -> Iterator[int]:
        for place in self._places():
            yield self._reader.index(place, self.framework_order)

    def positions(self) -> Iterator[tuple[int, int]]:
        """As `indices`, for items that have an order already; see `Reader.position`."""
        for place in self._places():
            yield self._reader.position(place)

    def _places(self) -> Iterator[int]:
        """Yield this process's places in the reader's draws, without end. What was prefetched earlier comes first."""
        self._lead = self._last_lead = 0
        self._iterator = token = object()
        while self._iterator is token:
            self._lead += 1
            yield (self._lead - 1) * self._replica.size + self._replica.position
        raise ConfigError(
            "this iterator of ElasticSampler is out of date, because a newer one exists or a checkpoint was loaded: "
            "iterate over the DataLoader again"
        )

    def count_step(self) -> None:
        """Raises ConfigError if the script draws another number of samples in each step than it has declared."""
        self.before_count()
        completed, begun = divmod(self.begun + self.per_step * self.share, 1)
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
        self._draw_until(completed * self._replica.size)
        self._reader.train(completed * self._replica.size)
        if self._ledger is not None:
            self._ledger.count_samples(completed * self._replica.size)

    @contextmanager
    def round(self, step: int) -> Iterator[None]:
        """Enclose the round at this step. Before it, the leader's reader has to cover what any process prefetched."""
        if self._ledger is not None:
            self._ledger.step = step
        self._draw_until(max(self._replica.run_on_all_ranks(lambda: self._lead)) * self._replica.size)
        try:
            yield
        except Exception:  # it has reached all processes, and training may continue
            self.follow_leader()
            raise
        self.follow_leader()

    def _draw_until(self, count: int) -> None:
        self._reader.draw_until(count)

    def follow_leader(self, is_new_position: bool = False) -> None:
        """Copy the leader's reader. At a new position, the samples that iterators have prefetched must not count."""
        if is_new_position:
            self._iterator, self._lead, self.begun = None, 0, Fraction()
            self.has_loaded = True
            with self._link.call():  # new parts change the status, whose factors the next optimizer step applies
                if self._ledger is not None:
                    self._ledger.step = self._link.steps
                    self._ledger.plan_start()
        if self._ledger is not None:
            self._reader, self.divides = self._ledger.reader, self._ledger.divides
            self.share = self._ledger.share_of_accumulation()
        if self._replica.size > 1:
            own = self._ledger and (msgspec.json.encode(self._reader).decode(), str(self.share), self.divides)
            text, share, self.divides = self._replica.leader_value(own)
            if self._ledger is None:
                self._reader, self.share = msgspec.json.decode(text, type=self._reader_type), Fraction(share)


def warn_if_elastic(store: KVStore) -> None:
    """Call it at the first step of a script without an `ElasticSampler`. One worker that began the job warns."""
    if store.checkpoints.elastic and store.rank == store.workers[0] and not store.replaces:
        advice = remedy(
            script="Pass share_data=True to a framework's LocalStepsCallback, or call local.share_data(loader), unless "
            "each worker samples from all of the data with a seed of its own. Do not shard the data by rank and "
            f"num_workers: num_workers counts all {store.num_workers} slots (--max-workers), so the shares of vacant "
            "slots would stay unread",
            command=f"Give each machine data or a data_seed of its own, or use {setting('share_data', True)}",
        )
        log.warning("this elastic job does not share its data. %s", advice)
