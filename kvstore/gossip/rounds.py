"""Runs a gossip worker's rounds, in each of which it exchanges a part of its model with a peer and reports the outcome.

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
from kvstore.gossip.model import Change, GossipCall, LocalModel, Values, undo
from kvstore.gossip.peers import PeerConnections, Probes, RetryTimer
from kvstore.gossip.transfers import Outflow
from kvstore.network.messages.gossip import Exchange, Exchanged, Exchanging, Outcome, Round, RoundEnd
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.shared_types import Frame
from kvstore.values.dtypes import as_bytes_view


@dataclass
class _Sending:
    """The state of sending this worker's values in the exchange that is in progress.

    Attributes:
        outflow: The transfer of the values.
        repeats: Decides when to ask the peer about them again.
        stall_limit: The seconds without progress after which the exchange fails.
        awaited_until: The time until which the coordinator knows that it has to wait.
        told_at: The time since which it knows that.
    """

    outflow: Outflow
    repeats: RetryTimer
    stall_limit: float
    awaited_until: float
    told_at: float


class GossipRounds:
    """The part of a gossip worker that runs its exchanges, one per round, and reports them to the coordinator.

    Methods return the messages to send.

    Attributes:
        closed: Why this worker no longer exchanges, or '' while it does.
        exchange: The exchange that is in progress, if any. It ends with the round at the latest.
        must_undo: Whether the coordinator has said that the last exchange has to be undone.
        probes: Measures the speeds to other workers.
        counters: The number of rounds by their `Outcome`, and of exchanges that were "undone".
    """

    def __init__(self, config: Config, model: LocalModel, peers: PeerConnections) -> None:
        """Start as if a round 0 had ended idle, with no waiting call and no exchange. Nothing is sent."""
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
        """The time by which both workers must have begun that round's exchange."""
        self._sending: _Sending | None = None
        self._report: RoundEnd | None = RoundEnd(rank=0, round=0, outcome=Outcome.IDLE)
        """The report on that round, or None until the round is over on this worker."""
        self._call: GossipCall | None = None
        """The user's call that waits for an exchange, with the trained model."""
        self._last: PairExchange | None = None
        """The previous exchange, kept in case its peer repeats its values."""
        self._early: dict[str, tuple[Exchange, Sequence[Frame]]] = {}
        """The values of peers that were faster, by address. They are not sent again, so no others may displace them."""
        self._change: Change = {}
        """The last exchange's change to the model, which may have to be undone."""

    # --- the user -------------------------------------------------------------------------------------------------

    def begin(self, call: GossipCall, now: float) -> list[Action]:
        """Accept the user's `call` with its trained model, and start the exchange if the round has been announced.

        An exchange that is still in progress fails, since its call was interrupted, as by Ctrl-C. If this worker is too
        late for the current round, it reports a failure and the call waits for the next round, unless this one was the
        last.
        """
        interrupted = self._end_exchange("interrupted by the user")
        self._call = call

        if self._report is None and now >= self._ends:
            # The peer has given up by now. The report lets the coordinator count on this worker in the next round.
            schema = self._model.schema
            reason = "this worker arrived too late for the round"

            # After the job's last round, no later round would end the call, so it must end here.
            was_last = schema is not None and schema.settings.rounds == self._round.round
            return self._finish(Outcome.FAILED, reason) if was_last else self._send_round_end(Outcome.FAILED, reason)

        return interrupted + self._start(now)

    def give_up(self) -> None:
        """Forget the user's waiting call, unless its exchange is already in progress.

        The call's handle is neither resolved nor failed.
        """
        if self.exchange is None:
            self._call = None

    def close(self, reason: str) -> list[Action]:
        """Stop taking part in exchanges, for `reason`.

        If the current round is open and its exchange has not begun, the round is reported as idle, and a waiting peer
        is refused at once.
        """
        self.closed = reason
        if self._report is not None or self.exchange is not None:
            return []
        return self._send_round_end(Outcome.IDLE, reason) + self._answer_early()

    def undo(self, values: Values) -> None:
        """Revert the last exchange's change in `values`, in place, because the peer did not complete that exchange.

        This also counts it as "undone" if there was a change, forgets the change, and clears `must_undo`.
        """
        undo(self._change, values)
        self.counters["undone"] += bool(self._change)
        self._change = {}
        self.must_undo = False

    # --- messages -------------------------------------------------------------------------------------------------

    def receive_round(self, message: Round, now: float) -> list[Action]:
        """Handle the coordinator's `Round`, which announces a new round or repeats the current one.

        A new round fails an unfinished exchange, starts any requested probe, and starts the new exchange if the user's
        call is waiting. A repeat of a finished round is answered with its report again, and a repeat without the peer
        ends the exchange. Older rounds are ignored.
        """
        current = self._round
        if message.round < current.round:
            return []

        # The coordinator repeats the current round to ask for a lost report, or to withdraw the peer.
        if message.round == current.round:
            if self._report is not None:
                return [Send(SCHEDULER, self._report)]
            if self.exchange is not None:  # Without a peer, the round is over, and the exchange would be undone.
                return [] if message.peer else self._end_exchange("the coordinator has ended the round")
            if current.peer is not None and message.peer is None:
                self._ends = now  # The peer is lost, or the others have continued.
                return []

        # Open the round. This also restarts the timeout of a repeated round whose exchange has not begun.
        actions = self._end_exchange("the coordinator advanced to the next round")
        self._round = message
        self._ends = now + message.timeout
        self._report = None
        self.must_undo |= message.undo
        if self.closed:
            return self._send_round_end(Outcome.IDLE, self.closed)

        schema = self._model.schema

        # The peer needs no probe, because the exchange itself measures that link.
        if message.round > current.round and message.probe is not None and message.probe != message.peer:
            actions += self.probes.start_probe(
                self._model.rank, message.probe, schema.exchanged_bytes if schema else 0, now
            )

        actions += self._start(now)
        if self.exchange is None and message.peer is not None and schema is not None:
            schema.positions(message.round)  # Compute and cache them while the user trains.
        return actions

    def receive_exchange(self, sender: str, message: Exchange, frames: Sequence[Frame] | None) -> list[Action]:
        """Handle a peer's `Exchange`, and return the answer if one is due.

        Values for the current or the previous exchange go to that exchange. Those for a round that has ended, or to a
        closed worker, are refused. Those for a round that has not begun here are stored. Without `frames`, the values
        are still in flight, or have arrived before.
        """
        # The peer of the previous exchange asks again if our answer was lost.
        for exchange in (self.exchange, self._last):
            if exchange is not None and message.round == exchange.offer.round:
                answer = exchange.receive(message, frames)
                return [Send(sender, answer), *self._complete_exchange()] if answer else []

        last_ended = self._round.round - (self._report is None)  # Without a report, the current round is still open.
        if self.closed or message.round <= last_ended:
            reason = (
                self.closed
                or (self._report and self._report.reason)
                or f"round {message.round} has already ended on this worker"
            )
            return [Send(sender, refusal(self._model.rank, message, reason))]

        # The peer is ahead of this worker. `_answer_early` handles its values when the exchange begins.
        if frames is not None:
            self._early[sender] = message, frames
        return []

    def receive_exchanged(self, message: Exchanged) -> list[Action]:
        """Handle the peer's promise to average, or its refusal, and complete the exchange if that decides it."""
        if self.exchange is not None:
            self.exchange.receive_answer(message)
        return self._complete_exchange()

    def lost(self, ranks: Sequence[int]) -> list[Action]:
        """Fail the exchange in progress if its peer is among the lost `ranks`.

        The round is then reported as failed, and the user's call is resolved without averaging. Otherwise the result is
        empty.
        """
        return self._end_exchange("the peer was lost") if self.exchange and self.exchange.peer.rank in ranks else []

    def tick(self, now: float) -> list[Action]:
        """Advance the probes, and enforce the deadline of the exchange in progress.

        The exchange fails if the peer has not begun in time, or if the transfer has stalled. While it advances beyond
        the round's timeout, the coordinator is told to wait. Unanswered values are asked about again.
        """
        actions = self.probes.tick(now)
        exchange = self.exchange
        sending = self._sending
        if exchange is None or sending is None:
            return actions

        # Once our values have arrived, a peer that sends nothing has until the round's end to begin. Otherwise the
        # deadline depends on the transfer's progress.
        peer_rank = exchange.peer.rank
        outflow = sending.outflow
        transfers = self._peers.transfers
        delivered = outflow.seconds is not None or exchange.answered
        if delivered and not exchange.answered and exchange.received is None and not transfers.arriving(peer_rank):
            deadline = self._ends
            reason = f"worker {peer_rank} did not begin the exchange in time"
        else:
            progressed_at = max(outflow.began, transfers.progressed_at(peer_rank))
            deadline = transfer_deadline(self._ends, progressed_at, sending.stall_limit)
            reason = f"worker {peer_rank} did not respond: no data arrived for {sending.stall_limit:.3g} s"

        # A peer that has not even acknowledged our values is reported as unreachable.
        if now >= deadline:
            if not delivered:
                self.probes.unreachable(peer_rank)
            return actions + self._end_exchange(reason)

        # Tell the coordinator about a later deadline, at most twice per heartbeat.
        if deadline > sending.awaited_until and now >= sending.told_at + self._config.heartbeat / 2:
            sending.awaited_until = deadline
            sending.told_at = now
            notice = Exchanging(rank=self._model.rank, round=self._round.round, timeout=deadline - now)
            actions.append(Send(SCHEDULER, notice))

        # Ask what has arrived, since a segment or the peer's answer may have been lost.
        if not exchange.answered and sending.repeats.due(now, outflow.active_at):
            actions += transfers.ask(outflow, now)
        return actions

    # --- one exchange ---------------------------------------------------------------------------------------------

    def _start(self, now: float) -> list[Action]:
        """Begin the exchange by sending the selected values, once both the `Round` and the user's call are here.

        A pending undo is applied first. Without a peer, the call ends at once as an idle round. If the selected values
        are not finite, the call fails.
        """
        announcement = self._round
        call = self._call
        schema = self._model.schema

        # An exchange needs the user's call, a complete model, and an open round whose exchange has not begun.
        if call is None or schema is None or self._report is not None or self.exchange is not None:
            return []

        # This is the last chance to undo the previous exchange, whose change is forgotten here.
        if self.must_undo:
            call.changes.append(self._change)
            self.undo(call.values)
        self._change = {}

        if announcement.peer is None:
            return self._finish(Outcome.IDLE, "")
        try:
            sent = schema.select(announcement.round, call.values)
        except NonFiniteError as error:  # The peer is notified at once, and continues training.
            self._call = None
            self._model.round = announcement.round  # The round counts as over. If it was the last, no other will come.
            call.handle.fail(error.fresh(rank=self._model.rank))
            return self._send_round_end(Outcome.FAILED, error.text) + self._answer_early()

        # Send the values. The limits of the transfer depend on its size and on the link's measured speed.
        offer = Exchange(rank=self._model.rank, round=announcement.round, schema=schema.hash)
        self.exchange = PairExchange(announcement.peer, offer, sent)
        outflow, actions = self._peers.transfer(announcement.peer, offer, as_bytes_view(sent), now)
        limit_args = self._config, sent.nbytes, announcement.speed
        self._sending = _Sending(
            outflow,
            RetryTimer(now, repeat_pause(*limit_args)),
            stall_limit(*limit_args),
            awaited_until=self._ends,
            told_at=self._ends - announcement.timeout,
        )
        return actions + self._answer_early()

    def _answer_early(self) -> list[Action]:
        """Pass the stored values of faster peers through `receive_exchange` again, and return the answers."""
        early = self._early
        self._early = {}
        return [action for sender, values in early.items() for action in self.receive_exchange(sender, *values)]

    def _end_exchange(self, reason: str) -> list[Action]:
        """Fail the exchange in progress, if there is one, with `reason`, and end its round.

        Its transfer is cancelled, the round is reported as failed, and the user's call is resolved without averaging.
        The messages are returned.
        """
        if self.exchange is not None:
            self.exchange.fail(reason)
        return self._complete_exchange()

    def _complete_exchange(self) -> list[Action]:
        """If the exchange has an outcome, average the values on success, report the round, and end the user's call.

        Otherwise do nothing.
        """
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

        # Keep the change, which must be undone if it turns out that the peer did not average.
        if exchange.outcome is Outcome.DONE:
            assert exchange.received is not None
            values = call.values
            round = self._round.round
            self._change, distance = schema.average(round, values, exchange.sent, exchange.received)
            call.changes.append(self._change)

        # Keep the exchange, in order to answer a peer that asks again.
        self._last = exchange
        self.exchange = None
        return self._peers.transfers.cancel(outflow) + self._finish(exchange.outcome, exchange.reason, distance)

    def _send_round_end(self, outcome: Outcome, reason: str, distance: float | None = None) -> list[Action]:
        """Count the round's `outcome`, and store and return its report to the coordinator.

        A closed worker does not count the outcome. The user's call is left waiting.

        The report also carries the measured speeds, the call's loss, and the `distance` between the two models.
        """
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
        """Report the round's outcome, and resolve the user's call with its values, which become the current model.

        Other workers may fetch this model from now on, so it must not be written to any more.
        """
        actions = self._send_round_end(outcome, reason, distance)
        call = self._call
        self._call = None
        assert call is not None
        self._model.values = call.values
        self._model.round = self._round.round
        call.handle.resolve(call.values)
        return actions
