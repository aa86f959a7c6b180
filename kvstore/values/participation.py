"""How a training algorithm follows a job whose rounds may complete without this worker."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from kvstore.shared_types import Key
from kvstore.values.tally import Tally
from kvstore.values.throughput import Throughput


class Entered(NamedTuple):
    """The `step` at which a worker takes part again. `final` means that all workers have the same weights there."""

    step: int
    final: bool


UNMERGED = (
    "with steps that no round has merged, so a model that the script has saved lacks other workers' training. Call "
    "local.finish() on every worker after the last optimizer step, and before saving the model"
)
"""The end of the error message about a missing `finish`."""


class Participation:
    """A store's interface for catching up with missed rounds, and the training state that its heartbeats report.

    This is `KVStore.participation`. The base class serves a store with one worker, which misses no round. Local steps
    report their events to it, and the worker's heartbeats and reports carry its attributes to the scheduler.
    """

    step: int | None = None
    """The step count that this worker's heartbeats carry. See `kvstore.local_steps.departure`."""
    takes_fewer_steps = False
    """Whether `balance` has given this worker fewer steps than the fastest one."""
    straggler_seconds = 0.0
    """The time that its local steps have waited for other workers in the current training run. See `TimeSplit`."""
    samples = 0
    """The number of samples of shared data that it has trained on, or of batches if those are shared whole."""
    tally: Tally | None = None
    """The job's `Tally` as of the last round, if the job shares its data."""
    answers_for_tally = False
    """Whether this worker fails at its exit if the `tally` falls short. At most the job's lowest rank does."""
    throughput: Throughput | None = None
    """This worker's `Throughput` as of the last round, if the job shares its data and knows its end."""
    overhead_seconds = 0.0
    """The time for which the CPU work of rounds, including encoding, has blocked its local steps."""
    has_finished = False
    """Whether its local steps have called `finish`, and have taken no step since."""
    is_unmerged = False
    """Whether it may have training that neither a round has merged, nor a checkpoint of the script has saved."""
    shortfall = ""
    """Why the model of its last finished run may be worse than one machine's, and the remedy."""
    raised_at: float | None = None
    """The monotonic time at which an exception ended its training loop, unless it has trained or finished since."""
    first_step: int | None = None
    """The step at which it began to train, if it has joined a running job."""
    has_read_num_workers = False
    """Whether its script has read `num_workers` or `num_replicas`, and so may shard its data by them."""
    shares_data = False
    """Whether its training run shares a dataset among the workers that are present."""
    has_checked_shards = False
    """Whether `check_shards` has passed."""

    @property
    def lacks_finish(self) -> bool:
        """Whether this worker `is_unmerged`, although no exception has ended its training loop."""
        return self.is_unmerged and self.raised_at is None

    def note_training(self, has_peers: bool) -> None:
        """Record that a run has begun or taken a step. Its training has to be merged if this worker `has_peers`."""
        self.has_finished = False
        self.is_unmerged = has_peers

    def note_round(self, takes_fewer_steps: bool, straggler_seconds: float, overhead_seconds: float) -> None:
        """Record the figures after a round. `overhead_seconds` is the increase since the last round."""
        self.takes_fewer_steps = takes_fewer_steps
        self.straggler_seconds = straggler_seconds
        self.overhead_seconds += overhead_seconds

    def note_finish(self, shortfall: str) -> None:
        """Record that `finish` has merged all training, with the run's `shortfall` or an empty string."""
        self.has_finished = True
        self.is_unmerged = False
        self.shortfall = shortfall

    def report_step(self, step: int | None) -> None:
        """Report the step of the script's loop, or None if it is unknown. An earlier exception no longer counts."""
        self.step = step
        self.raised_at = None

    def note_end_of_loop(self, tally: Tally | None, answers_for_tally: bool) -> None:
        """Record the final tally of a loop that has called `finish`. An earlier exception no longer counts."""
        self.tally = tally
        self.answers_for_tally = answers_for_tally
        self.raised_at = None

    @property
    def job_step(self) -> int | None:
        """The job's step when this worker last asked the servers, if they know it. Always None in this base class."""
        return None

    def check_shards(self) -> None:
        """Raise `ConfigError` if the script may have sharded its data over vacant slots. Call this as training begins.

        This base class does nothing, since only a distributed store has vacant slots.
        """

    def announce(
        self, keys: Collection[Key], starting: Collection[Key], step: int, final: bool, deadline: float | None
    ) -> None:
        """Notify the servers that this worker is at `step`, and is about to push `starting`, which are among `keys`.

        This base class does nothing; `DistParticipation` overrides it.

        Their rounds complete without late workers after `deadline` seconds.
        """

    def is_behind(self, keys: Collection[Key]) -> bool:
        """Return whether this worker has joined a running job, or a pull has shown that it was late.

        This base class always returns False.
        """
        return False

    def missed_finish(self, key: Key) -> int | None:
        """Return the step at which the other workers have finished since this one's last position, or None.

        This base class always returns None. A distributed store asks the servers.
        """
        return None

    def catch_up(
        self, outs: Mapping[Key, Any], rounds_adapt: bool = False, stays_out: Callable[[], bool] | None = None
    ) -> Entered | None:
        """Pull the keys into `outs` until they are up to date, and take part in their rounds from the next one on.

        This base class pulls nothing and returns None. The following describes `DistParticipation`.

        With `rounds_adapt`, the rounds will become as long as this worker's link needs, so it enters even if it cannot
        keep up with the current ones.

        While `stays_out` returns True for the values in `outs`, the worker follows the rounds without entering them. It
        enters anyway once the others finish, or have completed no round for the peer timeout.

        Returns:
            The step at which this worker has entered, or None if no worker has taken a step yet.

        Raises:
            JoinError: This worker joins a job with `max_workers`, and its link is too slow to catch up.
        """
        return None
