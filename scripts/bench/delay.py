"""Latency and random loss for `network.py`, since not every kernel has `netem`.

    python delay.py SECONDS LOSS DESCRIPTOR...

Each descriptor is an open TUN device. A packet that is read from one is written back to it after SECONDS, or dropped
with the probability LOSS. The process ends when its standard input closes.
"""

from __future__ import annotations

import os
import random
import select
import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

TICK = 0.001
"""The longest sleep while packets arrive. Waking for each packet would cost more CPU time than moving it."""
LARGEST_PACKET = 1500
LARGEST_BATCH = 512


def receive(device: int) -> list[bytes]:
    packets = []
    with suppress(BlockingIOError):
        for _ in range(LARGEST_BATCH):
            packets.append(os.read(device, LARGEST_PACKET))
    return packets


def relay(devices: Sequence[int], delay: float, loss: float) -> None:
    chance, tick = random.Random(0).random, min(TICK, delay / 10)
    in_flight: deque[tuple[float, int, list[bytes]]] = deque()
    while True:
        timeout = max(in_flight[0][0] - time.monotonic(), 0) if in_flight else None
        readable = select.select([0, *devices], [], [], timeout)[0]
        if 0 in readable:
            return
        now = time.monotonic()
        for device in readable:
            in_flight.append((now + delay, device, [packet for packet in receive(device) if chance() >= loss]))
        while in_flight and in_flight[0][0] <= now:
            _, device, packets = in_flight.popleft()
            for packet in packets:
                os.write(device, packet)
        if readable:
            time.sleep(max(now + tick - time.monotonic(), 0))


if __name__ == "__main__":
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))  # a busy worker must not add to the latency
    print("ready", flush=True)
    relay([int(device) for device in sys.argv[3:]], float(sys.argv[1]), float(sys.argv[2]))
