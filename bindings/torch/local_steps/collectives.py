"""Notices a script's own collectives between replicas, which make every step wait although no round is due.

Nothing is patched. A process group's sequence number shows that collectives ran. While they are frequent, a thread
samples the stack of the training thread, which gives their place and the time that they block it.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
import time
import traceback
from collections import Counter, deque
from collections.abc import Collection
from types import FrameType
from typing import Any

import torch.distributed as dist

log = logging.getLogger("kvstore")

WINDOW, SAMPLE_FROM, WARN_FROM = 10, 2, 5
"""Of the last WINDOW steps between rounds, how many must have a collective for sampling, and for the warning."""
SAMPLE_SECONDS = 0.01
_FRAMEWORKS = {"torch", "accelerate", "lightning", "lightning_fabric", "lightning_utilities", "pytorch_lightning"}
"""The place of a collective is the innermost frame outside of these packages."""


class CollectiveWatch:
    """`seconds` estimates how long the script was blocked in collectives between replicas, while they were frequent."""

    def __init__(self, near_ranks: Collection[int]) -> None:
        """`near_ranks`: those of this replica. If it is empty, no process group reaches another replica."""
        self.seconds = 0.0
        self._near = set(near_ranks)
        self._count: int | None = None
        self._recent: deque[bool] = deque(maxlen=WINDOW)
        self._places: Counter[str] = Counter()
        self._stop: threading.Event | None = None
        self._warned = False

    def step(self, is_round: bool) -> None:
        """Call it in each step. Collectives just before or after a round do not count: replicas meet there anyway."""
        if not self._near:
            return
        count = self._count_collectives()
        if self._count is not None and not is_round:
            self._recent.append(count > self._count)
        self._count = None if is_round else count
        steps = sum(self._recent)
        if steps < SAMPLE_FROM:
            self.pause()
        elif self._stop is None:
            self._stop = threading.Event()
            arguments = (threading.get_ident(), self._stop)
            threading.Thread(target=self._sample, args=arguments, name="kvstore-collectives", daemon=True).start()
        if steps >= WARN_FROM and not self._warned:
            self._warned = True
            self._warn(steps)

    def pause(self) -> None:
        """Stop sampling until the next step."""
        if self._stop is not None:
            self._stop.set()
        self._stop = None

    def _far_groups(self) -> list[Any]:
        groups = dict(dist.distributed_c10d._world.pg_group_ranks)
        return [group for group, ranks in groups.items() if not self._near.issuperset(ranks)]

    def _count_collectives(self) -> int:
        count = 0
        for group in self._far_groups():
            with contextlib.suppress(RuntimeError, AttributeError):  # some backends, such as MPI, do not count
                count += group._get_sequence_number_for_group()
        return count

    def _sample(self, thread: int, stop: threading.Event) -> None:
        before = time.monotonic()
        while not stop.wait(SAMPLE_SECONDS):
            now = time.monotonic()
            if place := self._waiting_at(sys._current_frames().get(thread)):
                self.seconds += now - before
                self._places[place] += 1
            before = now

    def _waiting_at(self, frame: FrameType | None) -> str | None:
        """Return the script's line, if this innermost frame is a collective between replicas."""
        if frame is None or frame.f_globals is not vars(dist.distributed_c10d) or "group" not in frame.f_locals:
            return None
        if (frame.f_locals["group"] or dist.group.WORLD) not in self._far_groups():
            return None
        for caller, line in traceback.walk_stack(frame):
            package = caller.f_globals.get("__name__", "").partition(".")[0]
            if package not in _FRAMEWORKS:
                return None if package == "kvstore" else f"{caller.f_code.co_filename}:{line}"
        return None

    def _warn(self, steps: int) -> None:
        if dist.get_rank() == 0:
            place = "".join(f", mostly at {place}" for place, _ in self._places.copy().most_common(1))
            log.warning(
                "replicas wait for each other between rounds: %d of the last %d steps ran a collective across replicas"
                "%s. Run it only at multiples of sync_every, or in a process group of one replica",
                steps, len(self._recent), place,
            )  # fmt: skip
