"""The job that `gradkv plan` makes predictions for: its model, its machines, and what TCP achieves on their links."""

from __future__ import annotations

import math
from dataclasses import dataclass

from kvstore.local_steps.auto_scale.division import Division, next_division
from kvstore.server.observe.traffic import HEADERS

PACKET = 1448
"""Bytes of payload in a TCP packet."""
FIRST_WINDOW, LARGEST_WINDOW = 10 * PACKET, 3e6
"""Bytes in flight on a TCP connection after a pause, and at most with a stock Linux's buffers."""


@dataclass(frozen=True)
class Job:
    """What is to be trained, and over which links.

    elements: parameters of the model, float32. step: seconds that one training step computes. bandwidth: bytes per
    second that each machine can upload, and also download unless `download` is given. latency: seconds there and back.
    loss: the probability that a packet is lost. per_machine: how many of the workers share a machine.
    first_bandwidth: that of the machine of `gradkv launch`, each way, if it differs from the others'.
    accumulation: the batches of a step, which local steps may divide.
    trains_on_cpu: the training step runs on the CPU, which the exchange needs too, and not on a GPU.
    copy_seconds: that CPU's time to copy a byte in memory.
    """

    workers: int
    elements: float
    step: float
    bandwidth: float
    latency: float
    loss: float = 0.0
    download: float | None = None
    per_machine: int = 1
    first_bandwidth: float | None = None
    accumulation: int = 1
    trains_on_cpu: bool = False
    copy_seconds: float = 0.0

    @property
    def parts(self) -> float:
        """Into so many optimizer steps local steps divide a step, as long as the machines' updates agree."""
        return next_division(Division(), self.machines, self.accumulation).parts

    @property
    def machines(self) -> int:
        return self.workers // self.per_machine

    def ring(self, size: float) -> tuple[float, float]:
        """Bytes on a link, and trips, of a ring all-reduce. It goes twice around all workers, machine by machine."""
        laps = 2 * (self.workers - 1) / self.workers
        return laps * size, laps * self.machines

    @property
    def rate(self) -> float:
        """Bytes of payload per second. Every worker sends as much as it receives, so the slower direction decides."""
        return min(self.bandwidth, self.download or math.inf) / HEADERS

    @property
    def window(self) -> float:
        """Bytes that a CUBIC connection sustains per round trip: the greater of its own and Reno's mean window."""
        if not self.loss:
            return LARGEST_WINDOW
        cubic = 1.054 * math.pow(self.latency / self.loss, 0.75)
        reno = 1.22 / math.sqrt(self.loss)
        return min(PACKET * max(cubic, reno), LARGEST_WINDOW)

    def throughput(self, connections: int) -> float:
        """Bytes of payload per second over so many connections."""
        return min(self.rate, connections * self.window / self.latency) if self.latency else self.rate

    def tcp_delay(self, size: float, connections: int) -> float:
        """Seconds that slow start and retransmission add to a transfer of `size` bytes after a pause."""
        in_flight = min(self.throughput(connections) * self.latency, size)
        growth = max(in_flight / (connections * FIRST_WINDOW), 1.0)
        slow_start = math.log2(growth) - (1 - 1 / growth)  # the window doubles in each round trip
        retransmission = 1 - math.pow(1 - self.loss, in_flight / PACKET)  # a loss in the last window costs a trip
        return (slow_start + retransmission) * self.latency
