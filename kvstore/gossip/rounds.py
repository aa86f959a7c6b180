"""The rounds of a gossip worker. In each one it exchanges a part of its model with a peer, and reports how that went.

A round begins for this worker when it has both the coordinator's `Round` and the user's trained model, in either order.
If the peer is faster, its values arrive before that. They are stored, and answered when the exchange begins.

The worker sends its selected values (`Exchange`), and asks about them until the peer answers; `exchange.py` says when
both sides average. The exchange fails if the peer refuses or is lost, if it does not begin in time, or if the transfer
stalls (`deadlines.py`). Either way the user's call returns, and the coordinator gets a report (`RoundEnd`). If a
transfer may outlast the round's timeout, the worker tells the coordinator to wait (`Exchanging`).

Three things outlive a round, because messages may be lost: the report, for which the coordinator may ask again; the
exchange, whose peer may ask again; and the change to the model, which is undone if the peer did not average.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from kvstore.config import Config
from kvstore.errors import NonFiniteError
from kvstore.gossip.deadlines import repeat_pause, stall_limit, transfer_deadline
from kvstore.gossip.exchange import PairExchange, refusal
from kvstore.gossip.model import Call, Change, LocalModel, Values, undo
from kvstore.gossip.peers import Peers, Probes, Repeats
from kvstore.gossip.transfers import Outflow
from kvstore.network.messages.gossip import Exchange, Exchanged, Exchanging, Outcome, Round, RoundEnd
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.shared_types import Frame
from kvstore.values.dtypes import as_bytes_view


@dataclass
class _Sending:
    """This worker's values in the exchange that is in progress.

    `awaited_until`: how long the coordinator knows that it has to wait. `told_at`: since when it knows that.
    """

    outflow: Outflow
    repeats: Repeats
    stall_limit: float
    awaited_until: float
    told_at: float


class Rounds:
    """Runs this worker's exchanges.

    Attributes:
        closed: why this worker exchanges no more; '' while it does.
        exchange: the exchange that is in progress, if any; it ends with the round at the latest.
        must_undo: the coordinator said that the last exchange has to be taken back.
        probes: measures the speeds to other workers.
        counters: rounds by their `Outcome`, and those `undone`.
    """

    def __init__(self, config: Config, model: LocalModel, peers: Peers) -> None:
        self.counters: Counter[str] = Counter()
        self.closed = ""
        self.exchange: PairExchange | None = None
        self.must_undo = False
        self.probes = Probes(config, peers)
        self._config = config
        self._model = model
        self._peers = peers
        self._round = Round(round=0, timeout=0.0)
        """The latest round that the coordinator began."""
        self._ends = -math.inf
        """When both workers must have begun its exchange."""
        self._sending: _Sending | None = None
        self._report: RoundEnd | None = RoundEnd(rank=0, round=0, outcome=Outcome.IDLE)
        """The report on that round; None until it is over here."""
        self._call: Call | None = None
        self._last: PairExchange | None = None
        """The previous exchange, kept in case its peer repeats its values."""
        self._early: dict[str, tuple[Exchange, Sequence[Frame]]] = {}
        """Values of a peer that was faster, by its address. They are not sent again, so no others displace them."""
        self._change: Change = {}
        """What the last exchange did to the model; it may have to be undone."""

    # --- the user -------------------------------------------------------------------------------------------------

    def begin(self, call: Call, now: float) -> list[Action]:
        """Take the user's trained model for the next round. A call that still waited was interrupted, as by Ctrl-C."""
        interrupted = self._end_exchange("interrupted by the user")
        self._call = call
        if self._report is None and now >= self._ends:
            # The peer has given up by now. The report lets the coordinator count on this worker in the next round.
            schema = self._model.schema
            text = "this worker arrived too late for the round"
            was_last = schema is not None and schema.settings.rounds == self._round.round  # no other will end the call
            return self._finish(Outcome.FAILED, text) if was_last else self._send_round_end(Outcome.FAILED, text)
        return interrupted + self._start(now)

    def give_up(self) -> None:
        if self.exchange is None:
            self._call = None

    def close(self, reason: str) -> list[Action]:
        """Exchange no more, for this reason. If a peer waits for this worker, it is notified at once."""
        self.closed = reason
        if self._report is not None or self.exchange is not None:
            return []
        return self._send_round_end(Outcome.IDLE, reason) + self._answer_early()

    def undo(self, values: Values) -> None:
        """Take back what the last exchange changed, because the peer did not complete it."""
        undo(self._change, values)
        self.counters["undone"] += bool(self._change)
        self._change = {}
        self.must_undo = False

    # --- messages -------------------------------------------------------------------------------------------------

    def receive_round(self, message: Round, now: float) -> list[Action]:
        """Take the message by which the coordinator begins a round. It may be a repeated one."""
        current = self._round
        if message.round < current.round:
            return []
        if message.round == current.round:
            if self._report is not None:
                return [Send(SCHEDULER, self._report)]
            if self.exchange is not None:  # without a peer, the round is over, and the exchange would be undone
                return [] if message.peer else self._end_exchange("the coordinator has ended the round")
            if current.peer is not None and message.peer is None:
                self._ends = now  # the peer is lost, or the others have gone on
                return []
        actions = self._end_exchange("the coordinator advanced to the next round")
        self._round = message
        self._ends = now + message.timeout
        self._report = None
        self.must_undo |= message.undo
        if self.closed:
            return self._send_round_end(Outcome.IDLE, self.closed)
        schema = self._model.schema
        # The exchange measures the link to the peer.
        if message.round > current.round and message.probe is not None and message.probe != message.peer:
            actions += self.probes.load(self._model.rank, message.probe, schema.exchanged_bytes if schema else 0, now)
        actions += self._start(now)
        if self.exchange is None and message.peer is not None and schema is not None:
            schema.positions(message.round)  # compute and cache them while the user trains
        return actions

    def receive_exchange(self, sender: str, message: Exchange, frames: Sequence[Frame] | None) -> list[Action]:
        """Take a peer's values, and answer them. The exchange may be in progress, be over, or not have begun.

        Without `frames`, the values are still in flight, or have arrived before.
        """
        for exchange in (self.exchange, self._last):
            if exchange is not None and message.round == exchange.offer.round:
                answer = exchange.receive(message, frames)
                return [Send(sender, answer), *self._complete_exchange()] if answer else []
        last_ended = self._round.round - (self._report is None)  # without a report, the current round is still open
        if self.closed or message.round <= last_ended:
            reason = (
                self.closed
                or (self._report and self._report.reason)
                or f"round {message.round} has already ended on this worker"
            )
            return [Send(sender, refusal(self._model.rank, message, reason))]
        if frames is not None:
            self._early[sender] = message, frames
        return []

    def receive_exchanged(self, message: Exchanged) -> list[Action]:
        if self.exchange is not None:
            self.exchange.receive_answer(message)
        return self._complete_exchange()

    def lost(self, ranks: Sequence[int]) -> list[Action]:
        return self._end_exchange("the peer was lost") if self.exchange and self.exchange.peer.rank in ranks else []

    def tick(self, now: float) -> list[Action]:
        actions = self.probes.tick(now)
        exchange = self.exchange
        sending = self._sending
        if exchange is None or sending is None:
            return actions
        rank = exchange.peer.rank
        outflow = sending.outflow
        transfers = self._peers.transfers
        has_arrived = outflow.seconds is not None or exchange.answered
        if has_arrived and not exchange.answered and exchange.received is None and not transfers.arriving(rank):
            deadline = self._ends
            reason = f"worker {rank} did not begin the exchange in time"
        else:
            progressed_at = max(outflow.began, transfers.progressed_at(rank))
            deadline = transfer_deadline(self._ends, progressed_at, sending.stall_limit)
            reason = f"worker {rank} did not respond: no data arrived for {sending.stall_limit:.3g} s"
        if now >= deadline:
            if not has_arrived:
                self.probes.unreachable(rank)
            return actions + self._end_exchange(reason)
        if deadline > sending.awaited_until and now >= sending.told_at + self._config.heartbeat / 2:
            sending.awaited_until = deadline
            sending.told_at = now
            notice = Exchanging(rank=self._model.rank, round=self._round.round, timeout=deadline - now)
            actions.append(Send(SCHEDULER, notice))
        if not exchange.answered and sending.repeats.due(now, outflow.active_at):
            actions += transfers.ask(outflow, now)
        return actions

    # --- one exchange ---------------------------------------------------------------------------------------------

    def _start(self, now: float) -> list[Action]:
        """Begin the exchange if both the coordinator's round and the user's model are here."""
        message = self._round
        call = self._call
        schema = self._model.schema
        if call is None or schema is None or self._report is not None or self.exchange is not None:
            return []
        if self.must_undo:
            call.changes.append(self._change)
            self.undo(call.values)
        self._change = {}
        if message.peer is None:
            return self._finish(Outcome.IDLE, "")
        try:
            sent = schema.select(message.round, call.values)
        except NonFiniteError as error:  # the peer is notified at once, and trains on
            self._call = None
            self._model.round = message.round  # the round counts as over; if it was the last, no other will come
            call.handle.fail(error.fresh(rank=self._model.rank))
            return self._send_round_end(Outcome.FAILED, error.text) + self._answer_early()
        offer = Exchange(rank=self._model.rank, round=message.round, schema=schema.hash)
        self.exchange = PairExchange(message.peer, offer, sent)
        outflow, actions = self._peers.transfer(message.peer, offer, as_bytes_view(sent), now)
        link = self._config, sent.nbytes, message.speed
        self._sending = _Sending(
            outflow,
            Repeats(now, repeat_pause(*link)),
            stall_limit(*link),
            awaited_until=self._ends,
            told_at=self._ends - message.timeout,
        )
        return actions + self._answer_early()

    def _answer_early(self) -> list[Action]:
        """Answer the values that a peer sent before this worker was ready for them."""
        early = self._early
        self._early = {}
        return [action for sender, values in early.items() for action in self.receive_exchange(sender, *values)]

    def _end_exchange(self, reason: str) -> list[Action]:
        if self.exchange is not None:
            self.exchange.fail(reason)
        return self._complete_exchange()

    def _complete_exchange(self) -> list[Action]:
        """Average if both sides have promised to, and end the round here if the exchange is over."""
        exchange = self.exchange
        call = self._call
        schema = self._model.schema
        distance = None
        if exchange is None or exchange.outcome is None:
            return []
        assert call is not None and schema is not None and self._sending is not None
        outflow = self._sending.outflow
        self._sending = None
        self.probes.note(outflow)
        if exchange.outcome is Outcome.DONE:
            assert exchange.received is not None
            values = call.values
            round = self._round.round
            self._change, distance = schema.average(round, values, exchange.sent, exchange.received)
            call.changes.append(self._change)
        self._last = exchange
        self.exchange = None
        return self._peers.transfers.cancel(outflow) + self._finish(exchange.outcome, exchange.reason, distance)

    def _send_round_end(self, outcome: Outcome, reason: str, distance: float | None = None) -> list[Action]:
        if not self.closed:
            self.counters[outcome] += 1
        self._report = RoundEnd(
            rank=self._model.rank,
            round=self._round.round,
            outcome=outcome,
            reason=reason,
            speeds=self.probes.take(),
            distance=distance,
            loss=self._call.loss if self._call else None,
        )
        return [Send(SCHEDULER, self._report)]

    def _finish(self, outcome: Outcome, reason: str, distance: float | None = None) -> list[Action]:
        """Report, and end the user's call. Others may get this model from now on, so nobody writes to it any more."""
        actions = self._send_round_end(outcome, reason, distance)
        call = self._call
        self._call = None
        assert call is not None
        self._model.values, self._model.round = call.values, self._round.round
        call.handle.resolve(call.values)
        return actions
