"""The coordinator's part in the rounds of a gossip job.

One round is in progress at a time. It begins when `advance` sends each training worker a `Round` with its peer. It ends
when all have answered with `RoundEnd`, or at its deadline. The reports of each pair are then compared. If only one side
has averaged, its next `Round` or `Gather` makes it undo that, so that the mean of all models is unchanged. A worker
that reports too late has to undo it too, because its peer has already undone its half.

Each pair has its own deadline (`kvstore/gossip/deadlines.py`), and extends it while its values are in flight. A worker
that misses the deadline is `SUSPECT`, and gets no peer until it has reported. A worker whose connection has closed is
not awaited until the deadline, and its peer is told to give up the exchange.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable
from statistics import fmean

import msgspec
import numpy as np
from msgspec.structs import replace

from kvstore.config import Config
from kvstore.errors import ProtocolError
from kvstore.gossip.deadlines import MEDIAN_WINDOW_ROUNDS, round_timeout
from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages.gossip import Exchanging, Finish, GossipStatus, Outcome, Round, RoundEnd
from kvstore.runtime.state_machine import Send
from kvstore.server.gossip.bridges import MixingMonitor
from kvstore.server.gossip.gather import Answer, FinalModelCoordinator
from kvstore.server.gossip.journal import Journal
from kvstore.server.gossip.matching import Pairing, PairingPlanner
from kvstore.server.gossip.workers import GossipWorkerPhase, GossipWorkerSlot, GossipWorkerSlots

log = logging.getLogger("kvstore.server")

RETURN_BEATS = 5
"""How many heartbeat intervals a restarted coordinator waits for the workers to return before the next round."""
SPEEDS_SHOWN = 128
"""The largest number of workers for which the status includes the speeds between them."""


class GossipRoundCoordinator:
    """Runs the rounds of a gossip job on the coordinator: pairs the training workers, and collects their reports.

    Attributes:
        settings, settings_text: The job's settings, parsed and as the JSON that rank 0 sent.
        schema: The hash of the structure of the job's model, which is the lowest rank's. It is '' until it is known.
        round: The number of the last round that has begun.
        in_progress: Whether that round has not ended yet.
        waiting: The ranks that have not reported on this round yet.
        plan: The pairs and probes of the last round.
        distance: How far apart the paired models were. See `GossipStatus`.
        gathering: Coordinates the final model.
    """

    def __init__(self, config: Config, settings: str, workers: GossipWorkerSlots) -> None:
        """Parse the job's JSON `settings`, and start at round 0 with no round in progress."""
        self.settings_text = settings
        self.settings = msgspec.json.decode(settings, type=GossipSettings)
        self.schema = ""
        self.round = 0
        self.in_progress = False
        self.waiting: set[int] = set()
        self.plan = Pairing((), ())
        self.distance: float | None = None
        self.pairings = PairingPlanner(self.settings)

        self._config = config
        self._workers = workers
        self._ends: dict[int, RoundEnd] = {}  # The reports on this round so far, by rank.
        self._begun = 0.0
        self._peers: dict[int, int] = {}  # Each worker's peer in this round.
        self._deadlines: dict[int, float] = {}  # By rank, the deadline of this round as it was planned.
        self._extended: dict[int, float] = {}
        """By rank, a later deadline, which the worker has asked for because its values are in flight."""

        self._bridges = MixingMonitor(self.settings.t_thres)
        self._taken: deque[float] = deque(maxlen=MEDIAN_WINDOW_ROUNDS)
        """The durations of the last rounds, in seconds."""
        self.gathering = FinalModelCoordinator(
            self.settings.final, workers, lambda ranks: self.pairings.speeds(ranks, self.round)
        )
        self._failed = self._asymmetric = 0

    def resume(self, journal: Journal, now: float) -> None:
        """Continue from another coordinator's `journal`. The next round waits up to `RETURN_BEATS` for its workers.

        The schema, the round and the last final model are adopted. The wait is set up as a round in progress, and the
        call returns at once.
        """
        self.schema = journal.schema
        self.round = journal.round
        self.gathering.final = journal.final
        self._wait({known.rank: RETURN_BEATS * self._config.heartbeat for known in journal.workers}, now)

    @property
    def timeout(self) -> float:
        """How many seconds the workers have to begin the next round, not counting the time for a slow link.

        It is `round_timeout` of the last rounds' durations: a multiple of their median, or `config.timeout` while too
        few have been timed.
        """
        return round_timeout(self._config, self._taken)

    # --- workers join and leave ------------------------------------------------------------------------------------

    def ready(self, worker: GossipWorkerSlot, schema: str) -> list[GossipWorkerSlot]:
        """Record that `worker` has its model, with this `schema`, and add it to the pairings.

        Once known, it stays fixed. The phase is the caller's to set, except that a worker with an unanswered earlier
        round becomes suspect.

        The job's schema is that of the lowest live rank. Return the workers whose schema differs from it, which must
        leave.
        """
        worker.schema = schema
        self.pairings.join(worker.rank, self.round)
        if worker.open_round is not None and worker.rank not in self.waiting:
            # The worker has entered again, and first has to report how its last round went.
            worker.phase = GossipWorkerPhase.SUSPECT

        if self.schema:
            return [worker] if schema != self.schema else []

        # The job has no schema yet, so adopt that of the lowest rank, which is still '' if that worker is not ready.
        live_workers = self._workers.live()
        self.schema = live_workers[0].schema
        return [other for other in live_workers if self.schema and other.schema not in ("", self.schema)]

    def peers_of(self, workers: Iterable[GossipWorkerSlot]) -> list[GossipWorkerSlot]:
        """Return the workers that are paired with one of `workers` in this round, and have not reported yet."""
        ranks = {worker.rank for worker in workers}
        pairs = [pair for pair in self.plan.pairs if ranks & set(pair)]
        return [self._workers[rank] for pair in pairs for rank in pair if rank not in ranks and rank in self.waiting]

    def leave(self, worker: GossipWorkerSlot) -> None:
        """Remove `worker` from the current round, from the pairings, and from the making of the final model."""
        self.waiting.discard(worker.rank)
        self.pairings.leave(worker.rank)
        self._bridges.leave(worker.rank)
        self.gathering.leave(worker.rank)

    # --- messages --------------------------------------------------------------------------------------------------

    def finish(self, worker: GossipWorkerSlot, message: Finish, now: float) -> list[Send]:
        """Mark `worker` as done, record its loss, and pass its `Finish` on to `gathering`. Return the replies."""
        worker.phase = GossipWorkerPhase.DONE
        worker.loss = worker.loss if message.loss is None else message.loss

        # A worker that already holds a final model has no exchange left to undo.
        worker.undo = worker.undo and message.result is None
        return self._answer(self.gathering.finish(message, now))

    def extend(self, worker: GossipWorkerSlot, message: Exchanging, now: float) -> None:
        """Extend the deadline of a worker and its peer in this round, because their values are in flight.

        The new deadline is the message's timeout, capped at `config.timeout`, plus one heartbeat from `now`. A message
        about another round, or from a worker that is not awaited, is ignored.
        """
        if message.round == self.round and worker.rank in self.waiting:
            self._extended[worker.rank] = now + min(message.timeout, self._config.timeout) + self._config.heartbeat

    def end_round(self, worker: GossipWorkerSlot, message: RoundEnd, now: float) -> None:
        """Record a worker's report on the last round that it was sent, and make a suspect worker train again.

        A duplicate is ignored. A worker that reports a completed exchange after the round has ended must undo it.
        Raises `ProtocolError` if the report is for a round that has not begun.
        """
        if worker.open_round is None or message.round != worker.open_round.round:
            if message.round > self.round:
                raise ProtocolError(
                    f"{worker.describe()} reported the end of round {message.round}, but the latest round is "
                    f"{self.round}"
                )
            return  # This is a duplicate.

        worker.open_round = None
        worker.undo = False
        worker.loss = worker.loss if message.loss is None else message.loss

        if worker.rank in self.waiting:
            self.waiting.discard(worker.rank)
            self._ends[worker.rank] = message
            if message.outcome is not Outcome.DONE:
                self._extended.pop(worker.rank, None)  # It is no longer a reason to wait for its peer.
        else:
            self._taken.append(now - worker.sent_at)  # The report is late, so the next rounds may take longer.
            worker.undo = message.outcome is Outcome.DONE  # Its peer had to undo the exchange.

        if worker.phase is GossipWorkerPhase.SUSPECT:
            worker.phase = GossipWorkerPhase.TRAINING

    def repeat(self, worker: GossipWorkerSlot, now: float) -> list[Send]:
        """Return the `Round` or `Gather` to send again at a worker's heartbeat, since it or its answer may be lost."""
        return self._repeat_round(worker, now) + self._answer(self.gathering.repeat(worker.rank))

    def _repeat_round(self, worker: GossipWorkerSlot, now: float) -> list[Send]:
        """Return a worker's unanswered `Round` to send again, once two heartbeat intervals have passed.

        The copy has no peer if the round is over for this worker, or if its peer has disconnected. A worker that sat
        out the job's last round is sent that round too.
        """
        if worker.open_round is None:
            # A worker that sat out the last round of the job still has to learn of it. `rounds` is 0 without a limit.
            missed_last_round = (
                worker.phase is GossipWorkerPhase.TRAINING and 0 < self.settings.rounds <= self.round > worker.round
            )
            return [self._send_round(worker, now)] if missed_last_round else []

        if now - worker.sent_at < 2 * self._config.heartbeat:
            return []

        # A worker that is still awaited gets its remaining time.
        peer = worker.open_round.peer
        if worker.rank in self.waiting and not (peer and self._is_disconnected(peer.rank, now)):
            seconds_left = max(0.0, self._deadlines[worker.rank] - self._config.heartbeat - now)
            return [Send(worker.node, replace(worker.open_round, timeout=seconds_left))]
        return [Send(worker.node, replace(worker.open_round, timeout=self.timeout, peer=None, probe=None))]

    # --- beginning and ending rounds -------------------------------------------------------------------------------

    def advance(self, now: float) -> list[Send]:
        """End the current round if it is due, begin the next, and advance the final model. Return the messages.

        A round ends once every worker has reported, missed its deadline or disconnected.
        """
        given_up = (now >= self._deadline(rank) or self._is_disconnected(rank, now) for rank in self.waiting)
        if self.in_progress and all(given_up):
            self._conclude(now)
        sends = [] if self.in_progress else self._begin(now)

        # The final model is made only if a worker has asked for it. It needs to know whether any worker still trains.
        if not (self.gathering.calls or self.gathering.tree):
            return sends
        with_model = [worker for worker in self._workers.live() if worker.has_model]
        any_training = any(worker.phase is not GossipWorkerPhase.DONE or worker.open_round for worker in with_model)
        return sends + self._answer(self.gathering.settle(any_training, now))

    def _wait(self, seconds: dict[int, float], now: float) -> None:
        """Mark a round as in progress, and wait for each rank in `seconds` for its own number of seconds.

        This does not block. It only sets `waiting` and the deadlines, and clears the reports and extensions of the
        previous round.
        """
        self.in_progress = True
        self.waiting = set(seconds)
        self._ends = {}
        self._begun = now
        self._deadlines = {rank: now + wait for rank, wait in seconds.items()}
        self._extended = {}

    def _deadline(self, rank: int) -> float:
        """Return when the wait for `rank` ends: its planned deadline, or a later extension by it or by its peer."""
        pair = rank, self._peers.get(rank, rank)
        return max(self._deadlines[rank], *(self._extended.get(either, self._begun) for either in pair))

    def _is_disconnected(self, rank: int, now: float) -> bool:
        """Return whether a worker is unreachable, and has been silent for more than two heartbeat intervals."""
        process = self._workers[rank].process
        return process is not None and process.is_dead(now, 2 * self._config.heartbeat)

    def _conclude(self, now: float) -> None:
        """End the round: mark the silent workers as suspect, evaluate the reports, and have one-sided exchanges undone.

        This also updates the link speeds and the statistics, and warns of groups of workers that do not mix.
        """
        # Only a round in which all workers reported in time counts towards the usual duration.
        for rank in self.waiting:
            if self._workers[rank].phase is GossipWorkerPhase.TRAINING:
                self._workers[rank].phase = GossipWorkerPhase.SUSPECT
        if self._ends and not self.waiting:
            self._taken.append(now - self._begun)
        self.in_progress = False
        self.waiting = set()

        reports = [self._ends[rank] for rank in sorted(self._ends)]
        self.pairings.report(reports, self.round)
        distances = [end.distance for end in reports if end.distance is not None]
        self.distance = fmean(distances) if distances else self.distance

        # Compare the two reports of each pair.
        outcomes = {rank: end.outcome for rank, end in self._ends.items()}
        for pair in self.plan.pairs:
            pair_outcomes = [outcomes.get(rank) for rank in pair]
            self._failed += Outcome.FAILED in pair_outcomes and Outcome.IDLE not in pair_outcomes
            if pair_outcomes.count(Outcome.DONE) == 1:  # If the peer reports DONE late, `end_round` has it undone too.
                self._asymmetric += 1
                self._workers[pair[pair_outcomes.index(Outcome.DONE)]].undo = True
            if pair_outcomes == [Outcome.DONE, Outcome.DONE]:
                self._bridges.mixed(pair)
            elif Outcome.IDLE not in pair_outcomes and set(pair) <= self.pairings.ranks:
                self.pairings.forget(pair)
                reasons = [self._ends[rank].reason for rank in pair if rank in self._ends]
                self._bridges.failed(pair, self.round, next(filter(None, reasons), "a report came too late"))

        for text in self._bridges.warnings(self.round):
            log.warning("%s", text)

    def _begin(self, now: float) -> list[Send]:
        """Begin the next round if possible: pair the training workers, and return their `Round` messages.

        No round begins without a training worker or a schema, or after the job's last round.
        """
        members = self._workers.live(GossipWorkerPhase.TRAINING)
        if not members or not self.schema or 0 < self.settings.rounds <= self.round:
            return []
        if self.round == 0 and any(not worker.schema for worker in self._workers.live()):
            return []  # The first round waits for all workers.

        self.round += 1
        ranks = [worker.rank for worker in members]
        self.plan = plan = self.pairings.plan(self.round, ranks)
        self._peers = {rank: peer for pair in plan.pairs for rank, peer in (pair, pair[::-1])}
        sends = [
            self._send_round(worker, now, self._peers.get(worker.rank), plan.probes.get(worker.rank))
            for worker in members
        ]

        # The coordinator waits one heartbeat interval longer than the workers, for their reports to arrive.
        heartbeat = self._config.heartbeat
        self._wait({worker.rank: worker.open_round.timeout + heartbeat for worker in members if worker.open_round}, now)
        return sends

    def _send_round(
        self, worker: GossipWorkerSlot, now: float, peer: int | None = None, probe: int | None = None
    ) -> Send:
        """Build a worker's `Round` message, and record it as the worker's open round.

        The worker is to exchange with rank `peer`, and to measure its speed to rank `probe`. Either may be None.
        """
        workers = self._workers
        size, speed = (0, None) if peer is None else (worker.size, self.pairings.speed((worker.rank, peer), self.round))
        worker.open_round = Round(
            round=self.round,
            timeout=round_timeout(self._config, self._taken, size, speed),
            speed=speed,
            undo=worker.undo,
            peer=None if peer is None else workers[peer].peer,
            probe=None if probe is None else workers[probe].peer,
        )

        worker.sent_at = now
        worker.round = self.round
        return Send(worker.node, worker.open_round)

    def _answer(self, answers: Iterable[Answer]) -> list[Send]:
        """Address each message in `answers` to the node of its rank."""
        return [Send(self._workers[rank].node, message) for rank, message in answers]

    # --- inspection ------------------------------------------------------------------------------------------------

    def status(self) -> GossipStatus:
        """Return the job's gossip figures: the round, its pairs, the link speeds (-1 if unknown) and failure counts.

        The ranks are those of the training and suspect workers. With more than `SPEEDS_SHOWN` of them, the speeds are
        left out.
        """
        training = [worker.rank for worker in self._workers.live(GossipWorkerPhase.TRAINING, GossipWorkerPhase.SUSPECT)]

        # The other workers have yet to come back with a model.
        ranks = [rank for rank in training if rank in self.pairings.ranks]
        speeds = self.pairings.speeds(ranks, self.round) if len(ranks) <= SPEEDS_SHOWN else np.empty(0)
        return GossipStatus(
            round=self.round,
            pairs=list(self.plan.pairs),
            ranks=ranks,
            speeds=np.nan_to_num(speeds, nan=-1.0).tolist(),
            threshold=self.pairings.threshold,
            distance=self.distance,
            failed_exchanges=self._failed,
            asymmetric_exchanges=self._asymmetric,
            partitioned=self.plan.partitioned,
        )
