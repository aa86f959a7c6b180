"""How a training algorithm follows a job whose rounds may complete without this worker."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from kvstore.shared_types import Key
from kvstore.values.tally import Tally
from kvstore.values.throughput import Throughput


class Entered(NamedTuple):
    """The step at which a worker takes part again. `final`: all workers have the same weights there."""

    step: int
    final: bool


class Participation:
    """`KVStore.participation`. This base class is that of a store with one worker, which misses no round."""

    step: int | None = None
    """The step count that this worker's heartbeats carry; see `kvstore.local_steps.loop_engine`."""
    takes_fewer_steps = False
    """Whether `balance` has given it fewer steps than the fastest worker. Its reports say so."""
    straggler_seconds = 0.0
    """How long its local steps have waited for other workers in the current training run; see `TimeSplit`."""
    server_link_suffices = False
    """Whether its local steps would gain little from a faster link at the servers. Its reports say so."""
    samples = 0
    """How many samples of shared data it has trained on, or batches if those are shared whole. Its reports say so."""
    tally: Tally | None = None
    """The job's, as of the last round, if it shares its data. Its reports say so."""
    throughput: Throughput | None = None
    """As of the last round, if the job shares its data and knows its end. Its reports say so."""
    overhead_seconds = 0.0
    """How long the CPU work of rounds has blocked its local steps, encoding included. Its reports say so."""
    has_finished = False
    """Whether its local steps have called `finish`, and taken no step since. Its reports say so."""
    shortfall = ""
    """Why the model of its last finished run may be worse than one machine's, and the remedy. Its reports say so."""
    raised_at: float | None = None
    """The monotonic time at which an exception ended its training loop, unless it has trained or finished since."""
    first_step: int | None = None
    """The step at which it began to train, if it has joined a running job. Its reports say so."""

    @property
    def job_step(self) -> int | None:
        """The job's step when this worker last asked the servers, if they know it."""
        return None

    def announce(
        self, keys: Collection[Key], starting: Collection[Key], step: int, final: bool, deadline: float | None
    ) -> None:
        """Notify the servers that this worker is at `step`, and is about to push `starting`, which are among `keys`.

        Their rounds complete without late workers after `deadline` seconds.
        """

    def is_behind(self, keys: Collection[Key]) -> bool:
        """Return whether this worker has joined a running job, or a pull has shown that it was late."""
        return False

    def missed_finish(self, key: Key) -> int | None:
        """Ask the servers for the step at which other workers have finished since this one's last position, if any."""
        return None

    def catch_up(self, outs: Mapping[Key, Any], rounds_adapt: bool = False) -> Entered | None:
        """Pull the keys until they are up to date, and take part in their rounds from the start of the next one.

        Returns None if no worker has taken a step yet. `rounds_adapt`: the rounds will become as long as this
        worker's link needs, so it enters even if it cannot keep up with the current ones.

        Raises:
            JoinError: this worker joins a job with `max_workers`, and its link is too slow to catch up.
        """
        return None
