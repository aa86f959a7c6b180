"""The coordinator's part in the rounds of a gossip job. It is pure.

One round is in progress at a time. It begins when `advance` sends each training worker a `Round` with its peer, and
ends when all have answered with `RoundEnd`, or at its deadline. The reports of each pair are compared then. If only one
side has averaged, its next `Round` or `Gather` makes it undo that, so the mean of all models stays as it was. A worker
that reports too late has to undo it too, because its peer has undone its half already.

Each pair has its own deadline (`kvstore/gossip/deadlines.py`), and extends it while its values are in flight.
A worker that misses the deadline is `SUSPECT`, and gets no peer until it has reported. A worker whose connection has
closed is not awaited until the deadline, and its peer is told to give up the exchange.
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
from kvstore.gossip.deadlines import REMEMBERED, round_timeout
from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages.gossip import Exchanging, Finish, GossipStatus, Outcome, Round, RoundEnd
from kvstore.runtime.state_machine import Send
from kvstore.server.gossip.bridges import Bridges
from kvstore.server.gossip.gather import Answer, Gathering
from kvstore.server.gossip.journal import Journal
from kvstore.server.gossip.matching import Pairing, Pairings
from kvstore.server.gossip.workers import Phase, Worker, Workers

log = logging.getLogger("kvstore.server")

RETURN_BEATS = 5
"""Heartbeats that the workers of an earlier coordinator have to come back before the next round."""
SPEEDS_SHOWN = 128
"""With more workers, the status leaves the speeds between them out."""


class Training:
    """Pairs active workers round by round.

    Attributes:
        settings, settings_text: the job's settings, parsed and as the JSON that rank 0 sent.
        schema: hash of the job's model, that of the lowest rank; '' until it is known.
        round: number of the last round begun; `in_progress`: it has not ended.
        waiting: the ranks that have not reported on this round yet.
        plan, distance: the pairs of the last round, and how far apart their models were; see `GossipStatus`.
        gathering: how the final model comes about.
    """

    def __init__(self, config: Config, settings: str, workers: Workers) -> None:
        self.settings_text = settings
        self.settings = msgspec.json.decode(settings, type=GossipSettings)
        self.schema = ""
        self.round = 0
        self.in_progress = False
        self.waiting: set[int] = set()
        self.plan = Pairing((), ())
        self.distance: float | None = None
        self.pairings = Pairings(self.settings)
        self._config = config
        self._workers = workers
        self._ends: dict[int, RoundEnd] = {}
        self._begun = 0.0
        self._peers: dict[int, int] = {}
        self._deadlines: dict[int, float] = {}
        self._extended: dict[int, float] = {}
        """Until when each rank is awaited: as the round was planned, and because its values are in flight."""
        self._bridges = Bridges(self.settings.t_thres)
        self._taken: deque[float] = deque(maxlen=REMEMBERED)
        """How many seconds the last rounds took."""
        self.gathering = Gathering(self.settings.final, workers, lambda ranks: self.pairings.speeds(ranks, self.round))
        self._failed = self._asymmetric = 0

    def resume(self, journal: Journal, now: float) -> None:
        """Go on after another coordinator, once its workers have come back, or some beats later."""
        self.schema = journal.schema
        self.round = journal.round
        self.gathering.final = journal.final
        self._wait({known.rank: RETURN_BEATS * self._config.heartbeat for known in journal.workers}, now)

    @property
    def timeout(self) -> float:
        """How many seconds the workers have to begin the next round, not counting the time for a slow link."""
        return round_timeout(self._config, self._taken)

    # --- workers come and go ---------------------------------------------------------------------------------------

    def ready(self, worker: Worker, schema: str) -> list[Worker]:
        """Note that a worker has its model; return the workers that have another model than the job, and must go."""
        worker.schema = schema
        self.pairings.join(worker.rank, self.round)
        if worker.open_round is not None and worker.rank not in self.waiting:
            worker.phase = Phase.SUSPECT  # it has entered again, and first has to report how its last round went
        if self.schema:
            return [worker] if schema != self.schema else []
        ready = self._workers.among()
        self.schema = ready[0].schema
        return [other for other in ready if self.schema and other.schema not in ("", self.schema)]

    def peers_of(self, workers: Iterable[Worker]) -> list[Worker]:
        """Return the workers whose exchange with one of `workers` is in progress."""
        ranks = {worker.rank for worker in workers}
        pairs = [pair for pair in self.plan.pairs if ranks & set(pair)]
        return [self._workers[rank] for pair in pairs for rank in pair if rank not in ranks and rank in self.waiting]

    def leave(self, worker: Worker) -> None:
        self.waiting.discard(worker.rank)
        self.pairings.leave(worker.rank)
        self._bridges.leave(worker.rank)
        self.gathering.leave(worker.rank)

    # --- messages --------------------------------------------------------------------------------------------------

    def finish(self, worker: Worker, message: Finish, now: float) -> list[Send]:
        """Note that a worker trains no more, and whether it waits for the final model."""
        worker.phase = Phase.DONE
        worker.loss = worker.loss if message.loss is None else message.loss
        worker.undo = worker.undo and message.result is None
        return self._answer(self.gathering.finish(message, now))

    def extend(self, worker: Worker, message: Exchanging, now: float) -> None:
        """Wait longer for a worker and its peer, whose values are in flight."""
        if message.round == self.round and worker.rank in self.waiting:
            self._extended[worker.rank] = now + min(message.timeout, self._config.timeout) + self._config.heartbeat

    def end_round(self, worker: Worker, message: RoundEnd, now: float) -> None:
        """Take a worker's report on the last round that it was sent."""
        if worker.open_round is None or message.round != worker.open_round.round:
            if message.round > self.round:
                raise ProtocolError(
                    f"{worker.describe()} reported the end of round {message.round}, but the latest round is "
                    f"{self.round}"
                )
            return  # reported twice
        worker.open_round = None
        worker.undo = False
        worker.loss = worker.loss if message.loss is None else message.loss
        if worker.rank in self.waiting:
            self.waiting.discard(worker.rank)
            self._ends[worker.rank] = message
            if message.outcome is not Outcome.DONE:
                self._extended.pop(worker.rank, None)  # it is no reason to wait for its peer any more
        else:
            self._taken.append(now - worker.sent_at)  # late: the next rounds may take longer
            worker.undo = message.outcome is Outcome.DONE  # its peer had to take the exchange back
        if worker.phase is Phase.SUSPECT:
            worker.phase = Phase.TRAINING

    def repeat(self, worker: Worker, now: float) -> list[Send]:
        """Answer a worker's heartbeat. Its `Round`, or its answer, may have been lost."""
        return self._repeat_round(worker, now) + self._answer(self.gathering.repeat(worker.rank))

    def _repeat_round(self, worker: Worker, now: float) -> list[Send]:
        """Send an unanswered `Round` again after two heartbeats, without a peer if there is none to wait for."""
        if worker.open_round is None:
            # A worker that sat out the last round of the job still has to learn of it. `rounds` is 0 without a limit.
            missed = worker.phase is Phase.TRAINING and 0 < self.settings.rounds <= self.round > worker.round
            return [self._send_round(worker, now)] if missed else []
        if now - worker.sent_at < 2 * self._config.heartbeat:
            return []
        peer = worker.open_round.peer
        if worker.rank in self.waiting and not (peer and self._is_disconnected(peer.rank, now)):
            left = max(0.0, self._deadlines[worker.rank] - self._config.heartbeat - now)
            return [Send(worker.node, replace(worker.open_round, timeout=left))]
        return [Send(worker.node, replace(worker.open_round, timeout=self.timeout, peer=None, probe=None))]

    # --- what is due -----------------------------------------------------------------------------------------------

    def advance(self, now: float) -> list[Send]:
        """End the round if all have reported or its time is over; begin the next; begin to gather the final model."""
        given_up = (now >= self._deadline(rank) or self._is_disconnected(rank, now) for rank in self.waiting)
        if self.in_progress and all(given_up):
            self._conclude(now)
        sends = [] if self.in_progress else self._begin(now)
        if not (self.gathering.calls or self.gathering.tree):
            return sends
        having = [worker for worker in self._workers.among() if worker.has_model]
        training = any(worker.phase is not Phase.DONE or worker.open_round for worker in having)
        return sends + self._answer(self.gathering.settle(training, now))

    def _wait(self, seconds: dict[int, float], now: float) -> None:
        """Begin to wait for some ranks, each for its own number of seconds."""
        self.in_progress = True
        self.waiting = set(seconds)
        self._ends = {}
        self._begun, self._deadlines, self._extended = now, {rank: now + wait for rank, wait in seconds.items()}, {}

    def _deadline(self, rank: int) -> float:
        pair = rank, self._peers.get(rank, rank)
        return max(self._deadlines[rank], *(self._extended.get(either, self._begun) for either in pair))

    def _is_disconnected(self, rank: int, now: float) -> bool:
        """Return whether a worker's connection has closed, and has not been opened again at once."""
        process = self._workers[rank].process
        return process is not None and process.is_dead(now, 2 * self._config.heartbeat)

    def _conclude(self, now: float) -> None:
        """End the round: suspect the silent workers, take in the reports, and have one-sided exchanges undone."""
        for rank in self.waiting:
            if self._workers[rank].phase is Phase.TRAINING:
                self._workers[rank].phase = Phase.SUSPECT
        if self._ends and not self.waiting:
            self._taken.append(now - self._begun)
        self.in_progress = False
        self.waiting = set()
        reports = [self._ends[rank] for rank in sorted(self._ends)]
        self.pairings.report(reports, self.round)
        distances = [end.distance for end in reports if end.distance is not None]
        self.distance = fmean(distances) if distances else self.distance
        outcomes = {rank: end.outcome for rank, end in self._ends.items()}
        for pair in self.plan.pairs:
            of_pair = [outcomes.get(rank) for rank in pair]
            self._failed += Outcome.FAILED in of_pair and Outcome.IDLE not in of_pair
            if of_pair.count(Outcome.DONE) == 1:  # if the peer reports DONE late, `end_round` has it undone too
                self._asymmetric += 1
                self._workers[pair[of_pair.index(Outcome.DONE)]].undo = True
            if of_pair == [Outcome.DONE, Outcome.DONE]:
                self._bridges.mixed(pair)
            elif Outcome.IDLE not in of_pair and set(pair) <= self.pairings.ranks:
                self.pairings.forget(pair)
                reasons = [self._ends[rank].reason for rank in pair if rank in self._ends]
                self._bridges.failed(pair, self.round, next(filter(None, reasons), "a report came too late"))
        for text in self._bridges.warnings(self.round):
            log.warning("%s", text)

    def _begin(self, now: float) -> list[Send]:
        """Pair the training workers and send them the next round, if one can begin."""
        members = self._workers.among(Phase.TRAINING)
        if not members or not self.schema or 0 < self.settings.rounds <= self.round:
            return []
        if self.round == 0 and any(not worker.schema for worker in self._workers.among()):
            return []  # the first round waits for all
        self.round += 1
        ranks = [worker.rank for worker in members]
        self.plan = plan = self.pairings.plan(self.round, ranks)
        self._peers = {rank: peer for pair in plan.pairs for rank, peer in (pair, pair[::-1])}
        sends = [
            self._send_round(worker, now, self._peers.get(worker.rank), plan.probes.get(worker.rank))
            for worker in members
        ]
        beat = self._config.heartbeat
        self._wait({worker.rank: worker.open_round.timeout + beat for worker in members if worker.open_round}, now)
        return sends

    def _send_round(self, worker: Worker, now: float, peer: int | None = None, probe: int | None = None) -> Send:
        """Return a worker's `Round`. It is to exchange with rank `peer`, and to measure its speed to rank `probe`."""
        known = self._workers
        size, speed = (0, None) if peer is None else (worker.size, self.pairings.speed((worker.rank, peer), self.round))
        worker.open_round = Round(
            round=self.round,
            timeout=round_timeout(self._config, self._taken, size, speed),
            speed=speed,
            undo=worker.undo,
            peer=None if peer is None else known[peer].peer,
            probe=None if probe is None else known[probe].peer,
        )
        worker.sent_at = now
        worker.round = self.round
        return Send(worker.node, worker.open_round)

    def _answer(self, answers: Iterable[Answer]) -> list[Send]:
        return [Send(self._workers[rank].node, message) for rank, message in answers]

    # --- inspection ------------------------------------------------------------------------------------------------

    def status(self) -> GossipStatus:
        training = [worker.rank for worker in self._workers.among(Phase.TRAINING, Phase.SUSPECT)]
        ranks = [rank for rank in training if rank in self.pairings.ranks]  # others have yet to come back with a model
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
