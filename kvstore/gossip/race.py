"""Finds a nearby source for a worker's first model, before the rounds have measured any link.

The worker sends a series of small probes to each candidate, each after the receipt for the one before. The race ends
when one series is complete. So a slow link carries hardly any data if there is a fast one.

At the start of a job, the candidates are the lower ranks. Only the lowest rank of a site finds none at its own site, so
the model enters each site once.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.gossip.deadlines import SEGMENT_BYTES
from kvstore.gossip.peers import PeerConnections
from kvstore.gossip.transfers import Outflow
from kvstore.network.messages.gossip import Load, Peer
from kvstore.runtime.state_machine import Action

MIN_RACE_MODEL_BYTES = 256 * 1024
"""The minimum size of a model, in bytes, for which a race is worth its connections and round trips."""
TRIPS = 8
"""The number of probes in the series to one candidate."""


class SourceRace:
    """A race of probes by which worker `rank` picks the fastest of the `candidates` as the source of its model.

    The constructor sends nothing. `advance` starts and continues the probes, until `winner` is known.

    `size` is the model's size in bytes. All probes together have at most an eighth of that.
    """

    def __init__(self, peers: PeerConnections, rank: int, candidates: Sequence[Peer], size: int) -> None:
        self._peers = peers
        self._rank = rank

        # Each probe has at most one segment, and all series together at most an eighth of the model.
        self._payload = bytes(min(size // (8 * TRIPS * len(candidates)), SEGMENT_BYTES))
        self._trips = dict.fromkeys(candidates, 0)  # The number of completed probes, by candidate.
        self._open: dict[Peer, Outflow] = {}  # The probe in flight to each candidate.

    @property
    def winner(self) -> Peer | None:
        """The chosen candidate, or None until one has completed `TRIPS` probes. A sole candidate wins immediately.

        It is the first candidate that was at least half as fast as the fastest, since their order spreads the load.
        """
        most_trips = max(self._trips.values())
        if most_trips < TRIPS and len(self._trips) > 1:
            return None
        return next(peer for peer, trips in self._trips.items() if 2 * trips >= most_trips)

    def advance(self, now: float) -> list[Action]:
        """Count the probes that have arrived, and return the actions that send the next, until there is a winner."""
        actions: list[Action] = []
        for peer in self._trips:
            # A transfer has `seconds` once its last byte is acknowledged.
            if peer in self._open and self._open[peer].seconds is not None:
                del self._open[peer]
                self._trips[peer] += 1
            if peer not in self._open and self.winner is None:
                self._open[peer], sends = self._peers.transfer(peer, Load(rank=self._rank), self._payload, now)
                actions += sends
        return actions

    def repeat(self, now: float) -> list[Action]:
        """Return the actions that ask about the probes in flight, which may have been lost."""
        return [action for outflow in self._open.values() for action in self._peers.transfers.ask(outflow, now)]
