"""The job that `gradkv plan` makes predictions for: its model, its machines, and what TCP achieves on their links."""

from __future__ import annotations

import math
from dataclasses import dataclass

from kvstore.local_steps.auto_scale.division import StepSize, parts_for
from kvstore.local_steps.timing.source import share_of_time
from kvstore.timings import PASS_FLOOR_SECONDS

PACKET = 1448
"""Bytes of payload in a TCP packet."""
FIRST_WINDOW = 10 * PACKET
"""Bytes in flight on a TCP connection after a pause."""
MAX_WINDOW_BYTES = 3e6
"""The maximum bytes in flight on a TCP connection, with the buffers of a stock Linux."""
HEADERS = 1.065
"""Bytes on a link for each byte of payload: Ethernet, IP and TCP add their headers, and acknowledgements come back."""


def gigabytes_per_hour(payload: float, seconds: float) -> str:
    """Format `payload` bytes in `seconds` as 'N GB per hour', including headers and rounded to two digits."""
    rounded = float(f"{HEADERS * payload / seconds * 3600 / 1e9:.2g}")
    return f"{rounded:g} GB per hour"


@dataclass(frozen=True)
class PlannedJob:
    """A description of a model and the machines' links, for which `gradkv plan` makes its predictions.

    Attributes:
        workers: The number of workers.
        elements: The number of the model's float32 parameters.
        step: The seconds that one training step computes.
        bandwidth: The bytes per second that each machine can upload, and also download unless `download` is given.
        latency: The round-trip time in seconds.
        loss: The probability that a packet is lost.
        download: The bytes per second that each machine can download, if that differs.
        per_machine: The number of workers that share a machine.
        first_bandwidth: The bandwidth each way of the machine of `gradkv launch`, if it differs from the others'.
        accumulation: The number of batches in a step, which local steps may divide.
        trains_on_cpu: Whether the training step runs on the CPU, which the exchange needs too, and not on a GPU.
        copy_seconds: That CPU's time to copy a byte in memory.
        batch_size: The number of samples in a batch if local steps may split it, and otherwise 1.
        floor: The seconds below which splitting a batch does not shorten its pass.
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
    batch_size: int = 1
    floor: float = PASS_FLOOR_SECONDS

    @property
    def script_step(self) -> StepSize:
        """The size of the script's whole step, which takes `step` seconds."""
        return StepSize(self.accumulation, self.batch_size)

    @property
    def parts(self) -> float:
        """The number of optimizer steps into which local steps divide the script's step."""
        return parts_for(self.machines, self.script_step)

    def part_seconds(self, parts: float) -> float:
        """Return the seconds that a machine computes for one of the `parts` of the script's step."""
        return self.step * share_of_time(self.step, self.script_step, self.script_step.divided(parts), self.floor)

    @property
    def machines(self) -> int:
        """The number of machines, each of which has `per_machine` workers."""
        return self.workers // self.per_machine

    def ring(self, size: float) -> tuple[float, float]:
        """Return the bytes on each link, and the round trips, of a ring all-reduce of `size` bytes.

        Each link carries `2 * (workers - 1) / workers` times `size`. The trips are that factor times the number of
        machines.

        The data goes twice around all workers, machine by machine.
        """
        laps = 2 * (self.workers - 1) / self.workers
        return laps * size, laps * self.machines

    @property
    def rate(self) -> float:
        """The link's payload bytes per second: the lower of `bandwidth` and `download`, divided by `HEADERS`.

        Every worker sends as much as it receives, so the slower direction decides.
        """
        return min(self.bandwidth, self.download or math.inf) / HEADERS

    @property
    def window(self) -> float:
        """The bytes that a CUBIC connection sustains per round trip at this loss rate.

        It is the greater of CUBIC's and Reno's mean windows, and at most `MAX_WINDOW_BYTES`.
        """
        if not self.loss:
            return MAX_WINDOW_BYTES

        # These are the mean windows in packets, by the two algorithms' response functions.
        cubic = 1.054 * math.pow(self.latency / self.loss, 0.75)
        reno = 1.22 / math.sqrt(self.loss)
        return min(PACKET * max(cubic, reno), MAX_WINDOW_BYTES)

    def throughput(self, connections: int) -> float:
        """Return the payload bytes per second over `connections`, limited by the link and by TCP's window.

        It is the lower of `rate` and `connections * window / latency`, or `rate` if there is no latency.
        """
        return min(self.rate, connections * self.window / self.latency) if self.latency else self.rate

    def tcp_delay(self, size: float, connections: int) -> float:
        """Return the seconds that slow start and retransmission add to a transfer of `size` bytes after a pause."""
        in_flight = min(self.throughput(connections) * self.latency, size)
        growth = max(in_flight / (connections * FIRST_WINDOW), 1.0)
        slow_start = math.log2(growth) - (1 - 1 / growth)  # The window doubles in each round trip.
        retransmission = 1 - math.pow(1 - self.loss, in_flight / PACKET)  # A loss in the last window costs a trip.
        return (slow_start + retransmission) * self.latency
