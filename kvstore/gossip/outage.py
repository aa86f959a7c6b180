"""Tells the user about two workers that both reach the coordinator, but cannot reach each other.

A worker reports a peer that answers nothing (`PeerConnections.tick`). Only the coordinator can distinguish that from a
peer that is dead or hangs. It forwards the report to all workers, since their calls may be waiting for those two.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

from kvstore.gossip.peers import CHECK_EVERY
from kvstore.network.messages.gossip import Unreachable


class Outage:
    """The latest confirmed report that one worker cannot reach another.

    Only its time and a text for the user are kept. Nothing is logged or sent here.

    The report is repeated while the outage lasts, and is forgotten soon afterwards.
    """

    def __init__(self) -> None:
        self.noted_at = -math.inf
        self._text = ""

    def note(self, report: Unreachable, now: float) -> None:
        """Record a confirmed report, with its time and an explanation for the user. It replaces the previous one."""
        self.noted_at = now
        address = report.peer.endpoint.partition("|")[0]  # The rest is for workers on the same host.
        self._text = (
            f"worker {report.rank} cannot connect to worker {report.peer.rank} at {address}, although "
            "both reach the coordinator. Gossip workers must be able to connect to each other: check the routes and "
            "firewalls between them, or set DMLC_NODE_HOST to an address that the other workers can reach"
        )

    def text(self, now: float) -> str:
        """Return the outage's cause and remedy, or '' if none was reported within three `CHECK_EVERY` intervals."""
        return self._text if now < self.noted_at + 3 * CHECK_EVERY else ""
