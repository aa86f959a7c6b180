"""A gossip worker's state machine: it decides what the worker sends, to the coordinator and to other workers.

Theory of operation

A gossip job has no servers. Each worker trains a model of its own, and the models are kept close to each other by
averaging a small part of them in pairs. One process, the coordinator, knows which workers there are and says who
exchanges with whom, but no model ever passes through it. `kvstore.network.messages.gossip` lists the messages.

*Entering.* A worker sends `Register` to the coordinator until it gets `Start`. This answer gives the worker its rank,
the settings of rank 0, which hold for everybody, and the address of a worker from which it can fetch the first model.
Rank 0 starts with the user's values. At the start of the job the other workers get the same values, passed on from
worker to worker. A worker that joins later gets the model that another worker has at that time.

*Rounds.* The first `pushpull` completes the list of keys, and the worker tells the coordinator that it is `Ready`. A
round begins for a worker when it has both the coordinator's `Round`, which names its peer, and the trained model of the
user; either may come first. The two workers of a pair compute the same selection of elements from the job's seed and
the number of the round, so they need not send positions. They send each other the selected values, and each replaces
its own by the mean of both. A worker does this only when it has the peer's values and the peer's promise to average
too. If the last promise is lost, one side has averaged and the other has not. The coordinator sees that in their
reports (`RoundEnd`) and tells the side that averaged to take its change back. This is why no exchange changes the mean
of all models.

*The final model.* The user's `final_model` stops the exchanges of this worker. The coordinator arranges the workers in
a tree, in which the models are added on the way up and their mean is handed down; the setting `final` can choose one
worker's model instead. The call returns when all workers that wait for the final model have the same one.

*Failures.* Messages that get no answer are sent again, but payloads only if they were lost. An exchange with a
worker that is lost fails, which leaves the model as it was, and training goes on. If the coordinator is lost, the
worker keeps its model and enters again once there is a new one. Each call of the user has a deadline; an exchange that
has begun may pass it, because it has limits of its own (`deadlines.py`). A slow transfer anywhere in the job extends
the deadlines of all calls for as long as it advances.

*Parts.* `Member` enters the job and stays known in it, `ModelSources` gets the first model and hands models to others,
`GossipRounds` exchanges, and `FinalModelExchange` takes part in the tree. They share a `LocalModel`, and
`PeerConnections` for connections and for the `Transfers` of payloads. `GossipWorker` gives each message to the part
that it is for. It also holds the user's call, of which there is one at a time: the user's thread hands it over with a
handle, and the state machine ends the handle with a result or an error.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable, Sequence

import msgspec

from kvstore.config import Config
from kvstore.errors import KVStoreError, OperationTimeoutError, ProtocolError
from kvstore.gossip.final import FinalModelExchange
from kvstore.gossip.model import GossipCall, LocalModel, Schema
from kvstore.gossip.peers import Outage, PeerConnections
from kvstore.gossip.rounds import GossipRounds
from kvstore.gossip.settings import GossipSettings
from kvstore.gossip.sources import ModelSources
from kvstore.gossip.transfers import Arrival
from kvstore.network.messages import Ack, Barrier, Failed, Message, Probe, Progress, Roster, Start
from kvstore.network.messages.gossip import (
    Agreed,
    Exchange,
    Exchanged,
    Fetch,
    Gather,
    Load,
    Model,
    Ready,
    Receipt,
    Round,
    Segment,
    Unreachable,
)
from kvstore.runtime.member import Member, MemberState, MemberStateMachine
from kvstore.runtime.peer_wait import Stall
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.runtime.transfer import Transfer
from kvstore.shared_types import Frame, Role

log = logging.getLogger("kvstore")


class GossipWorker(MemberStateMachine):
    """The state machine of a gossip worker, which dispatches the user's calls and all messages to its parts.

    Its methods take the time, and return the messages to send. The module docstring describes the protocol.
    """

    def __init__(
        self, config: Config, settings: GossipSettings, *, scheduler: str, pid: int = 0, host: str = ""
    ) -> None:
        """Create the worker's parts. Its own `settings` apply only until it has entered the job and adopts rank 0's."""
        settings_json = msgspec.json.encode(settings).decode()
        self.config = config
        self.settings = settings
        self.model = LocalModel()
        self.member = Member(
            config,
            Role.WORKER,
            wanted_rank=config.worker_id,
            pid=pid,
            host=host,
            scheduler=scheduler,
            settings=settings_json,
            returns=True,
        )
        self.num_workers = config.num_workers
        """The number of workers at the time that this one entered the job."""

        self.peers = PeerConnections(config)
        self.transfers = self.peers.transfers
        self.sources = ModelSources(config, self.model, self.peers)
        self.rounds = GossipRounds(config, self.model, self.peers)
        self.final = FinalModelExchange(config, self.model, self.peers)

        self._outage = Outage()
        self._sequences = itertools.count(1)
        self._waiting: dict[tuple[int, int, bool], tuple[str, Fetch]] = {}
        """Requests that cannot be answered yet, with their senders, by (rank, sequence, is for the final model)."""
        self._user: GossipCall | None = None
        """The user's current call."""
        self._called_at = 0.0
        self._turn = 0  # The number of this worker's barriers so far.
        self._barrier: Barrier | None = None
        """The message that asks for a barrier, if the user's call is waiting for one."""
        self._barrier_again = math.inf
        """The time at which to repeat an unanswered `Barrier`."""
        self._ready_again = math.inf
        """The time at which to repeat an unanswered `Ready`."""

    @property
    def rank(self) -> int:
        """This worker's rank, which is 0 until the coordinator has assigned one."""
        return self.model.rank

    # --- the user -------------------------------------------------------------------------------------------------

    def call(
        self, begin: Callable[[GossipWorker, GossipCall, float], list[Action]], call: GossipCall, now: float
    ) -> list[Action]:
        """Make `call` the user's current call, and start it with `begin`.

        The result has the messages from `begin`, and the answers to other workers' fetches that have become possible.
        It does not wait for the call to end.

        `begin` is `init`, `train`, `final_model` or `barrier`. If this worker is out of the job, the call fails at once
        with that error.
        """
        if self.member.error is not None:
            call.handle.fail(self.member.error)
            return []

        self._user = call
        self._barrier = None
        self._called_at = now
        return begin(self, call, now) + self._answer_waiting(now)

    def init(self, call: GossipCall, now: float) -> list[Action]:
        """Begin the user's `init`, which gets the job's values for its keys.

        This delegates to `ModelSources.init`, and returns its messages without waiting. The call is resolved at once if
        nothing has to be fetched.
        """
        return self.sources.init(call, now)

    def train(self, call: GossipCall, now: float) -> list[Action]:
        """Begin the user's call for one round's exchange.

        The first such call completes the list of keys, and tells the coordinator that this worker is `Ready`. So does
        the first one after `final_model`.
        """
        must_announce = self.model.schema is None or bool(self.rounds.closed)
        self._close_schema()

        # Reopen the exchanges, which `final_model` closes.
        self.rounds.closed = ""
        return (self._send_ready(now) if must_announce else []) + self.rounds.begin(call, now)

    def final_model(self, call: GossipCall, now: float) -> list[Action]:
        """Begin the user's `final_model`: stop this worker's exchanges, and take part in forming the final model.

        This fixes the schema if necessary, and returns the messages, including the `Finish` for the coordinator. The
        call is resolved later, by `Agreed`. The call's values, if it has any, replace those of the last round.
        """
        self._close_schema()
        actions = self.rounds.close(f"worker {self.rank} has finished training")
        self.model.values = call.values or self.model.values
        return actions + self.final.begin(call, next(self._sequences), now)

    def barrier(self, call: GossipCall, now: float) -> list[Action]:
        """Begin the user's barrier by sending a `Barrier` to the coordinator, which `tick` repeats until answered."""
        self._turn += 1
        timeout = max(call.deadline - now, 0.0) * 0.9  # The coordinator times out first, and says who is missing.
        self._barrier = Barrier(sequence=next(self._sequences), rank=self.rank, turn=self._turn, timeout=timeout)
        self._barrier_again = now + self.config.retry
        return [Send(SCHEDULER, self._barrier)]

    def transfer(self) -> Transfer | None:
        """Return the progress of the first model's download for display, or None if none is arriving."""
        return self.sources.transfer()

    def _stall(self) -> Stall | None:
        """Return the name of the user's unfinished call and the time since which it has made no progress, or None."""
        if self._user is None or self._user.handle.done():
            return None
        return Stall(self._user.handle.what, max(self._called_at, self.transfers.slow_progress_at))

    def _extend(self, progressed_at: float) -> None:
        """Extend the deadline of the user's call to a full timeout after the time `progressed_at`, if that is later.

        That is the time of a transfer's progress, or of a notice about busy workers.
        """
        if self._user is not None:
            self._user.deadline = max(self._user.deadline, progressed_at + self.config.timeout)

    def end(self, error: KVStoreError) -> None:
        """Fail the user's current call with `error`, and make all parts give it up.

        A call that is already done is left as it is. An exchange in progress continues, and nothing is sent.
        """
        user_call = self._user
        self._user = None
        self._barrier = None
        for part in (self.sources, self.rounds, self.final):
            part.give_up()
        if user_call is not None and not user_call.handle.done():
            user_call.handle.fail(error)

    # --- messages -------------------------------------------------------------------------------------------------

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        """Handle a message from the coordinator or another worker, and answer the fetches that have become possible."""
        if sender == SCHEDULER:
            actions = self._receive_coordinator(message, now)
        else:
            self.peers.answered(sender)
            actions = self._receive_worker(sender, message, frames, now)
        return actions + self._answer_waiting(now)

    def _receive_worker(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> list[Action]:
        """Dispatch a message from another worker to the transfers, the rounds or the waiting fetches.

        Raises `ProtocolError` for an unexpected type of message.
        """
        match message:
            case Exchange() | Model() | Load():
                return self._deliver(sender, self.transfers.receive_head(sender, message, frames, now), now)
            case Segment():
                return self._deliver(sender, self.transfers.receive_segment(sender, message, frames, now), now)
            case Receipt():
                return self.transfers.receive_receipt(sender, message, now) + self.sources.advance_race(now)
            case Probe():
                return [Send(sender, Ack(sequences=[]))]
            case Ack():
                return []
            case Exchanged():
                return self.rounds.receive_exchanged(message)
            case Fetch():
                # A repeated fetch whose answer is already being sent only prompts a question about that transfer.
                outflow = self.transfers.outflow(sender, Model)
                if outflow is not None and isinstance(outflow.head, Model) and _answers(outflow.head, message):
                    return self.transfers.ask(outflow, now)

                # `_answer_waiting` answers the fetch as soon as the requested values are here.
                self._waiting[message.rank, message.sequence, message.attempt > 0] = (sender, message)
                return []
            case Failed():
                return []  # The peer has rejected a message. The wait for its answer will time out.
            case _:
                raise ProtocolError(f"a gossip worker received an unexpected {type(message).__name__} from {sender}")

    def _deliver(self, sender: str, arrival: Arrival, now: float) -> list[Action]:
        """Pass the head and payload of `arrival` to the rounds, the final model or the sources, with its receipts.

        A `Model` is passed on only when it is complete. A probe needs nothing but its receipt.
        """
        receipts, head, frames = arrival
        if isinstance(head, Exchange):
            return receipts + self.rounds.receive_exchange(sender, head, frames)
        if not isinstance(head, Model) or frames is None:
            return receipts
        if head.attempt:  # Attempts at the final model count from 1.
            return receipts + self.final.receive_model(head, frames, now)
        return receipts + self.sources.receive_model(head, frames)

    def _answer_waiting(self, now: float) -> list[Action]:
        """Start a transfer for each waiting `Fetch` whose model is now available, and return its messages."""
        actions: list[Action] = []
        for request_id, (sender, fetch) in list(self._waiting.items()):
            answer = self.final.answer(fetch) if fetch.attempt else self.sources.answer(fetch)
            if answer is not None:
                del self._waiting[request_id]
                actions += self.transfers.send(sender, fetch.rank, *answer, now)[1]
        return actions

    def unreachable(self, to: str, now: float) -> list[Action]:
        """Ignore that a message to `to` could not be sent: the worker that waits for it asks again."""
        return []

    def tick(self, now: float) -> list[Action]:
        """Advance all parts, repeat unanswered messages, and fail the user's call if its deadline has passed.

        The call does not time out while its exchange is in progress.
        """
        # Give the member the current round and any stalled call, for its heartbeats.
        self.member.round = self.model.round
        self.member.peer_wait.stall = self._stall()
        actions = self.member.tick(now)
        if now >= self._ready_again and not self.rounds.closed:  # Once closed, `Finish` takes the place of `Ready`.
            actions += self._send_ready(now)
        actions += self.transfers.tick(now) + self.sources.tick(now) + self.rounds.tick(now) + self.final.tick(now)
        if self.member.state is MemberState.ACTIVE:
            actions += self.peers.tick(self.rank, now)
        actions += self.member.report_progress(self.transfers.slow_progress_at, now)

        # The rest concerns the user's call, whose deadline moves for as long as a slow transfer advances.
        self._extend(self.transfers.slow_progress_at)
        user_call = self._user
        if user_call is None:
            return actions
        if self._barrier is not None and now >= self._barrier_again:
            self._barrier_again = now + self.config.retry
            actions.append(Send(SCHEDULER, self._barrier))
        if self.member.error is not None:
            self.end(self.member.error)
        elif now >= user_call.deadline and self.rounds.exchange is None and not user_call.handle.done():
            self.end(self._timed_out(user_call, now))
        return actions

    def _receive_coordinator(self, message: Message, now: float) -> list[Action]:
        """Dispatch a message from the coordinator to the member, the rounds, the final model or the user's barrier.

        Raises `ProtocolError` for an unexpected type of message.
        """
        if self.member.concerns(message):
            return self.member.receive(message, now) + self._follow(message, now)

        match message:
            case Round():
                # A round answers `Ready`, which need not be repeated any more.
                self._ready_again = math.inf
                self.member.waiting_text = ""
                return self.rounds.receive_round(message, now)
            case Gather():
                # Undo on a copy, because other workers may be fetching the current values.
                if message.undo or self.rounds.must_undo:
                    values = {key: value.copy() for key, value in self.model.values.items()}
                    self.rounds.undo(values)
                    self.model.values = values
                return self.final.receive_gather(message, now)
            case Progress():
                # A slow transfer elsewhere in the job is advancing, so the user's call gets more time.
                self.member.peer_wait.receive(message, self.member.name, now)
                self._extend(now)
                return []
            case Unreachable():
                # Warn once per outage, although its report is repeated.
                is_news = not self._outage.text(now)
                self._outage.note(message, now)
                if is_news:
                    log.warning("%s", self._outage.text(now))
                return []
            case Agreed():
                return self.final.receive_agreed(message)
            case Ack(sequences=sequences):
                # The coordinator has released the barrier.
                if self._user and self._barrier and self._barrier.sequence in sequences:
                    self._user.handle.resolve(None)
                    self._user = self._barrier = None
                return []
            case Failed(sequence=sequence, failure=failure):
                # Ignore the failure of any call but the current one.
                if sequence == (self._barrier.sequence if self._barrier else self.final.sequence):
                    self.end(failure.to_error())
                return []
            case _:
                raise ProtocolError(
                    f"a gossip worker received an unexpected {type(message).__name__} from the coordinator"
                )

    def _follow(self, message: Message, now: float) -> list[Action]:
        """React to a message that `Member` has handled: apply any `Start`, and pass a roster's lost workers on."""
        actions: list[Action] = []
        for event in self.member.take_events():
            if isinstance(event, Start):
                actions += self._started(event, now)

        # React to all lost workers each time, because the first reaction may have been lost too.
        if isinstance(message, Roster):
            lost = [gone.rank for gone in self.member.roster.gone(Role.WORKER)]
            self.peers.lost(lost)
            actions += self.rounds.lost(lost) + self.sources.lost(lost)
        return actions

    def _started(self, start: Start, now: float) -> list[Action]:
        """Apply a `Start`, by which the coordinator admits this worker or names another source of the model.

        The worker adopts its rank and the job's settings, and fetches from the source.
        """
        self.num_workers = start.num_workers
        self.model.rank = start.rank
        self.settings = msgspec.json.decode(start.settings, type=GossipSettings)
        actions = self.sources.assign(start, now)

        # This worker is rejoining, so it repeats its last message to the coordinator.
        if self.model.schema is not None:
            actions += self.final.send_finish(now) if self.rounds.closed else self._send_ready(now)
        return actions

    # --- shared ---------------------------------------------------------------------------------------------------

    def _close_schema(self) -> None:
        """Fix the model's list of keys as its `Schema`, unless that has been done.

        Others may then fetch the whole model.

        This happens in the first round, or in `final_model`.
        """
        self.model.schema = self.model.schema or Schema(self.model.entries, self.settings)

    def _send_ready(self, now: float) -> list[Action]:
        """Return a `Ready` with the model's schema for the coordinator, and schedule its repetition."""
        schema = self.model.schema
        assert schema is not None
        self._ready_again = now + self.config.retry
        return [Send(SCHEDULER, Ready(rank=self.rank, schema=schema.hash, size=schema.exchanged_bytes))]

    def _timed_out(self, user: GossipCall, now: float) -> OperationTimeoutError:
        """Return the timeout error for the user's call, with the most specific reason that is known.

        Once the worker has joined, the reasons are tried in this order: a source that has not sent its values, a silent
        coordinator, and the coordinator's text about what the job waits for. A known outage between workers is added.
        """
        # The reasons are ordered from the most specific, and only the first is shown. A known outage is added to it.
        reasons = [self.member.waiting_text]
        if self.member.state is MemberState.ACTIVE:
            silence = self.member.silence_text
            silence = silence and f"{silence}; if it was restarted, it needs its journal to recover this job"
            reasons = [self.sources.waits, silence, *reasons]

        causes = next(filter(None, reasons), ""), self._outage.text(now)
        reason = "; ".join(filter(None, causes)) or "the coordinator is waiting for other workers"
        waited = round(user.deadline - self._called_at, 1)
        text = f"{user.handle.what} did not complete within {waited:g} s (KVSTORE_TIMEOUT): {reason}"
        return OperationTimeoutError(text, rank=self.rank)


def _answers(model: Model, fetch: Fetch) -> bool:
    """Return whether the `Model` message is the answer to `fetch`, by its sequence number, attempt and kind."""
    return (model.sequence, model.attempt, model.models is not None) == (fetch.sequence, fetch.attempt, fetch.sums)
