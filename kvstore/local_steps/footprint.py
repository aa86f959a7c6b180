"""The host memory and disk space that local steps need on one machine, and what to do if it has less. Pure.

The figures assume AdamW, whose state is twice the weights, and outer momentum. `scripts/bench/memory.py` measures them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from kvstore.checkpoint.local_disk import KEPT_ROUNDS, MOST_COPIES
from kvstore.checkpoint.periodic import KEPT
from kvstore.checkpoint.placement import Placement
from kvstore.config import STATE_DIR
from kvstore.runtime.resources import FreeMemory
from kvstore.wording import describe_size, setting

WORKER_BUFFERS, SERVER_BUFFERS = 1, 3
"""Bytes per parameter for messages and scratch arrays."""


@dataclass(frozen=True)
class Footprint:
    """All results are in bytes, beyond what training itself needs. `itemsize` is that of a trained parameter."""

    parameters: int
    itemsize: float
    placement: Placement
    has_delay: bool = True
    has_fragments: bool = False
    export_copy: int = 0
    """The memory that the model's files take while a worker uploads them for `gradkv export`, if TMPDIR is a tmpfs."""

    @property
    def worker_memory(self) -> float:
        # With fragments, at most half of the model is in flight.
        snapshot = self._weights * self.has_delay * (0.5 if self.has_fragments else 1)
        return self._weights + snapshot + self._worker_file + WORKER_BUFFERS * self.parameters

    @property
    def server_memory(self) -> float:
        """Of all servers together. With checkpoints, one more state is in reserve, and another is being written."""
        return (3 if self.placement.folder else 1) * self._server_state + SERVER_BUFFERS * self.parameters

    @property
    def memory(self) -> float:
        place = self.placement
        return place.workers * self.worker_memory + place.servers * self.server_memory + self.export_copy

    @property
    def disk(self) -> float:
        place = self.placement
        if place.folder is None:
            return 0
        if place.has_joined:
            return (
                KEPT_ROUNDS + 1
            ) * place.workers * self._worker_file + place.keeps_copy * MOST_COPIES * self._weights
        checkpoint = place.workers * self._worker_file + place.servers * self._server_state
        return (KEPT + 1) * checkpoint + place.servers * self._weights  # with the final weights

    def memory_warning(self, free: FreeMemory | None, stored: int | None = None) -> str | None:
        """Return a warning if memory is short. `stored` is the result of `Placement.stored_in_memory`."""
        files = 0 if stored is None else max(self.disk - stored, 0)
        if free is None or (needed := self.memory + files) <= free.size:
            return None
        place = self.placement
        remedies = {
            f"point {self._folder_option} to a disk, since the checkpoints in {place.folder} take memory": files,
            "point TMPDIR to a disk, since the model is saved there for `gradkv export`": self.export_copy,
            "raise the container's limit" if free.is_container_limit else "choose a machine with more memory": True,
            "launch the job on another machine and join from this one": place.servers and not place.has_joined,
            f"set {setting('delay', 0)}": self.has_delay,
        }
        limit = " within its container's limit" * free.is_container_limit
        return self._warning("memory", needed, f"{describe_size(free.size)} are free{limit}", remedies)

    def disk_warning(self, free: int | None) -> str | None:
        """`free` includes the job's earlier checkpoints, which it replaces."""
        if free is None or self.disk <= free:
            return None
        place = self.placement
        remedies = {
            f"point {self._folder_option} to a larger disk": True,
            "pass --no-local-checkpoints to `gradkv join`": place.keeps_copy,
        }
        return self._warning("disk space", self.disk, f"{place.folder} has room for {describe_size(free)}", remedies)

    def _warning(self, resource: str, needed: float, free: str, remedies: Mapping[str, object]) -> str:
        advice = ", or ".join(text for text, applies in remedies.items() if applies)
        return (
            f"this machine may run out of {resource}: for {self.parameters:,} trained parameters with AdamW, local "
            f"steps need up to {describe_size(needed)} beyond the training itself, but {free}. To make the job fit, "
            f"{advice}. With an 8-bit optimizer or fewer trained parameters, it needs less"
        )

    @property
    def _folder_option(self) -> str:
        return STATE_DIR if self.placement.has_joined else "--checkpoint-dir"

    @property
    def _weights(self) -> float:
        return self.parameters * self.itemsize

    @property
    def _wide_weights(self) -> float:
        return self.parameters * max(self.itemsize, 4)

    @property
    def _worker_file(self) -> float:
        """The optimizer's state, and the fragments' unsent progress."""
        return 2 * self._weights + self.has_fragments * self._wide_weights if self.placement.folder else 0

    @property
    def _server_state(self) -> float:
        """The master weights and the outer momentum, and the workers' values if those have 16 bits."""
        return 2 * self._wide_weights + self._weights * (self.itemsize < 4)
