"""Lets the workers of a machine make the same NCCL calls in the same order, whatever the order of their gradients.

A worker *offers* the transfers that it is ready for. In a *meeting*, all workers of the machine send each other their
offers over the sockets, and then make the transfers that all of them have offered:

    rank 0                                rank 1
    offers a, b  ──────────────────────▶
                 ◀──────────────────────  offers b, c
    votes yes    ◀─────────────────────▶  votes yes
    transfers b                           transfers b

An NCCL call cannot be cancelled, but a worker must be able to stop waiting for the others: to continue its backward
pass, or after Ctrl-C. So it votes yes once it has everybody's offers, and no if it leaves earlier. No worker is ever
alone in an NCCL call, unless a peer dies after its vote. A worker that will not make an offer *withdraws*, which
cancels the others' matching offers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import msgspec

from kvstore.shared_types import Key


class Offer(NamedTuple):
    """A transfer that a worker is ready for: one `stage` of one round of a key."""

    stage: str
    key: Key
    round: int


class Offers(msgspec.Struct, tag=True):
    """The notice with which a worker joins the meeting numbered `meeting`. It lists all of the worker's open offers."""

    meeting: int
    offers: list[Offer]


class Vote(msgspec.Struct, tag=True):
    """A worker's vote on a meeting: yes once it has everybody's offers, or no if it leaves before that."""

    meeting: int
    yes: bool


class Withdrawal(msgspec.Struct, tag=True):
    """The notice that its sender makes no more offers for these rounds of these keys, or for earlier ones."""

    rounds: list[tuple[Key, int]]


type Notice = Offers | Vote | Withdrawal


class TransferAgreement:
    """One worker's state machine for agreeing with its peers on the next NCCL transfers.

    In a meeting, all workers exchange their offers (the transfers that they are ready for), and then vote. This class
    does no I/O. The caller sends the notices in `outbox` to every peer, in order, and passes theirs to `receive`.
    """

    def __init__(self, rank: int, ranks: Collection[int]) -> None:
        """Start at meeting 0, with no offers. `ranks` are all workers of the machine, including `rank`."""
        self.outbox: list[Notice] = []
        self._rank = rank
        self._ranks = set(ranks)
        self._own: dict[Offer, None] = {}
        """This worker's open offers, as an ordered set."""
        self._discussed: set[Offer] = set()
        """This worker's offers in the last meeting that took place. They are no reason to open another meeting."""
        self._withdrawn: dict[Key, int] = {}
        """By key, the highest round that any worker has withdrawn."""
        self._meeting = 0
        self._offers: defaultdict[int, dict[int, list[Offer]]] = defaultdict(dict)
        self._votes: defaultdict[int, dict[int, bool]] = defaultdict(dict)
        """The votes by meeting and rank. `_offers` is indexed in the same way."""

    def offer(self, offers: Iterable[Offer]) -> None:
        """Add `offers` to this worker's open offers, except those whose round has been withdrawn. Nothing is sent."""
        self._own |= {offer: None for offer in offers if offer.round > self._withdrawn.get(offer.key, 0)}

    def is_pending(self, offer: Offer) -> bool:
        """Return whether an offer of this worker has been neither transferred nor withdrawn by any worker."""
        return offer in self._own

    def withdraw(self, rounds: Mapping[Key, int]) -> None:
        """Leave the current meeting, and cancel all workers' offers up to these rounds of these keys.

        This worker's offers are dropped at once, and a `Withdrawal` for the peers is put in `outbox`.

        A worker that `is_committed` must not call this.
        """
        self.leave()
        self._send(Withdrawal(list(rounds.items())))

    @property
    def is_due(self) -> bool:
        """Whether this worker should `join` now: it has new offers, or it has any offers and a peer is waiting.

        It is False without open offers, and once this worker has joined the current meeting. An offer is new if it was
        not in the last meeting that took place.
        """
        joined = self._offers[self._meeting]
        if not self._own or self._rank in joined:
            return False
        return bool(joined) or not self._discussed.issuperset(self._own)

    @property
    def is_committed(self) -> bool:
        """Whether this worker has voted yes. It must then stay until the other votes arrive, which happens soon."""
        return self._rank in self._votes[self._meeting]

    def absent(self) -> set[int]:
        """Return the peers whose offers are missing or, once this worker has voted, whose votes are missing."""
        heard = self._votes if self.is_committed else self._offers
        return self._ranks - {self._rank, *heard[self._meeting]}

    def join(self) -> None:
        """Join the current meeting: put all of this worker's open offers in `outbox`, and record them here too."""
        self._send(Offers(self._meeting, list(self._own)))

    def leave(self) -> None:
        """Vote no if this worker has joined the current meeting and has not voted yet, which cancels the meeting."""
        if self._rank in self._offers[self._meeting] and not self.is_committed:
            self._send(Vote(self._meeting, yes=False))

    def conclude(self) -> list[Offer] | None:
        """Vote yes if everybody has joined. Once all have voted yes, end the meeting and return its transfers.

        These are the offers that all workers have made, in the lowest rank's order. None means that the meeting is
        still open.
        """
        offers = self._offers[self._meeting]
        if offers.keys() == self._ranks and not self.is_committed:
            self._send(Vote(self._meeting, yes=True))
        if self._votes[self._meeting].keys() != self._ranks:
            return None

        # All votes are yes, since a no would have cancelled the meeting. The common offers are no longer open.
        common_offers = set.intersection(*map(set, offers.values()))
        self._own = {offer: None for offer in self._own if offer not in common_offers}
        self._discussed = set(offers[self._rank])
        self._next_meeting()
        return [offer for offer in offers[min(offers)] if offer in common_offers]

    def receive(self, rank: int, notice: Notice) -> None:
        """Apply a notice from `rank`: record its offers or its vote, or drop the offers that it withdraws.

        A no vote cancels its meeting. Notices for past meetings are ignored.
        """
        if isinstance(notice, Withdrawal):
            self._withdrawn |= {key: max(round, self._withdrawn.get(key, 0)) for key, round in notice.rounds}

            # Offer everything again, which filters out the withdrawn rounds.
            offers = self._own
            self._own = {}
            self.offer(offers)
        elif notice.meeting < self._meeting:  # A third worker has left that meeting.
            return
        elif isinstance(notice, Offers):
            self._offers[notice.meeting][rank] = notice.offers
        else:
            self._votes[notice.meeting][rank] = notice.yes
            if not all(self._votes[self._meeting].values()):
                self._next_meeting()

    def _send(self, notice: Notice) -> None:
        """Queue `notice` for the peers, and apply it to this worker too."""
        self.outbox.append(notice)
        self.receive(self._rank, notice)

    def _next_meeting(self) -> None:
        """Advance to the first later meeting that nobody has left, and forget the earlier ones."""
        while True:
            self._offers.pop(self._meeting, None)
            self._votes.pop(self._meeting, None)
            self._meeting += 1

            # A later meeting may already have a no vote from a faster peer. One without votes passes this test.
            if all(self._votes[self._meeting].values()):
                return
