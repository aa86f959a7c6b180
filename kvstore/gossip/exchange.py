"""The protocol of one exchange between two gossip workers, in which either both average or neither does.

With `Exchanged`, a worker promises that the peer's values have arrived completely and will be averaged. It averages
when it has sent this promise and received the peer's. If the last promise is lost, one side has averaged and the other
has not. The coordinator notices that, and has the change undone.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from kvstore.errors import NonFiniteError, ProtocolError
from kvstore.gossip.model import flat_from
from kvstore.network.messages.gossip import Exchange, Exchanged, Outcome, Peer
from kvstore.shared_types import Failure, Frame
from kvstore.values.dtypes import NDArray


@dataclass
class PairExchange:
    """The state of this worker's side of one exchange with `peer`.

    Attributes:
        offer: The message that announces this worker's values.
        sent: Those values. The peer selects the same elements, since they follow from the schema and the round.
        received: The peer's values, once they have arrived.
        answered: Whether the peer has promised to average, or has refused.
        reason: Why the exchange failed, or '' if it has not.
    """

    peer: Peer
    offer: Exchange
    sent: NDArray
    received: NDArray | None = None
    answered: bool = False
    reason: str = ""

    @property
    def outcome(self) -> Outcome | None:
        """`FAILED`, or `DONE` once the peer's values and promise have both arrived. None while it is in progress."""
        if self.reason:
            return Outcome.FAILED
        return Outcome.DONE if self.answered and self.received is not None else None

    def receive(self, message: Exchange, frames: Sequence[Frame] | None) -> Exchanged | None:
        """Store the peer's values, and return the answer: the promise to average, or a refusal.

        A repeated message gets the same answer. Nothing is averaged here.

        Invalid values fail the exchange, and values from any other worker are refused. Without `frames`, the message
        announces the values or asks again. The result is then None while the values are still in flight.
        """
        if message.rank != self.peer.rank:
            text = f"the peer of worker {self.offer.rank} in round {self.offer.round} is worker {self.peer.rank}"
            return refusal(self.offer.rank, message, f"{text}, not {message.rank}")

        # Only the first copy of the values is read. A repeated message just gets the answer again.
        if self.outcome is None and self.received is None:
            if frames is None:
                return None
            try:
                self.received = self._read(message, frames)
            except (ProtocolError, NonFiniteError) as error:
                self.fail(error.text)

        if self.reason:
            return refusal(self.offer.rank, message, self.reason)
        return Exchanged(rank=self.offer.rank, round=self.offer.round)

    def receive_answer(self, message: Exchanged) -> None:
        """Record the peer's promise, or fail the exchange if it refused. Answers from other exchanges are ignored."""
        if message.rank != self.peer.rank or message.round != self.offer.round:
            return  # This is a late answer from an earlier exchange.
        if message.failure is not None:
            self.fail(f"worker {self.peer.rank} rejected the exchange: {message.failure.text}")
        self.answered = True

    def fail(self, reason: str) -> None:
        """End the exchange without averaging, for `reason`, unless it has already ended."""
        if self.outcome is None:
            self.reason = reason

    def _read(self, message: Exchange, frames: Sequence[Frame]) -> NDArray:
        """Decode and validate the peer's values.

        Raises:
            ProtocolError: The peer has another schema, or the frames have the wrong size.
            NonFiniteError: A value is NaN or infinite.
        """
        if message.schema != self.offer.schema:
            raise ProtocolError(
                f"the schema (names, shapes, dtypes, c, dense_below, value_dtype, seed) of worker {message.rank} is "
                f"{message.schema}, but that of worker {self.offer.rank} is {self.offer.schema}"
            )

        values = flat_from(frames, self.sent.dtype, self.sent.size)
        non_finite = np.count_nonzero(~np.isfinite(values))
        if non_finite:
            raise NonFiniteError(f"{non_finite} of {values.size} values of worker {message.rank} are NaN or infinite")
        return values


def refusal(rank: int, message: Exchange, reason: str) -> Exchanged:
    """Build the `Exchanged` answer by which worker `rank` refuses, for `reason`, to average the offered values."""
    return Exchanged(rank=rank, round=message.round, failure=Failure.of(ProtocolError(reason)))
