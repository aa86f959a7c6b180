"""Estimates the host memory and disk space that local steps need on one machine, and words warnings. No I/O.

The figures assume AdamW, whose state is twice the weights, and outer momentum. `scripts/bench/memory.py` measures them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from kvstore.checkpoint.local_disk import KEPT_ROUNDS, MAX_COPIES_ON_DISK
from kvstore.checkpoint.periodic import KEPT_CHECKPOINTS
from kvstore.checkpoint.placement import MachinePlacement
from kvstore.config import STATE_DIR
from kvstore.runtime.resources import FreeMemory
from kvstore.wording import describe_size, setting

WORKER_BUFFERS, SERVER_BUFFERS = 1, 3
"""The bytes per parameter that a worker and the servers need for messages and scratch arrays."""


@dataclass(frozen=True)
class Footprint:
    """An estimate of the memory and disk space that local steps need on one machine, beyond the training itself.

    All sizes are in bytes.

    Attributes:
        parameters: The number of trained parameters.
        itemsize: The mean size of a trained parameter.
        placement: The job's processes on this machine, and its checkpoint folder.
        has_delay: Whether rounds overlap with training, which needs a snapshot of the weights.
        has_fragments: Whether the model is or may be split into fragments.
    """

    parameters: int
    itemsize: float
    placement: MachinePlacement
    has_delay: bool = True
    has_fragments: bool = False
    export_copy: int = 0
    """The memory that the model's files take while a worker uploads them for `gradkv export`, if TMPDIR is a tmpfs."""

    @property
    def worker_memory(self) -> float:
        """The bytes that one worker needs for the global weights, a snapshot, a checkpoint copy and buffers."""
        # With fragments, at most half of the model is in flight.
        snapshot = self._weights * self.has_delay * (0.5 if self.has_fragments else 1)
        return self._weights + snapshot + self._worker_file + WORKER_BUFFERS * self.parameters

    @property
    def server_memory(self) -> float:
        """The bytes that all servers together need for their state and buffers.

        With periodic checkpoints the state counts three times: one more copy is in reserve, and another is being
        written.
        """
        state_copies = 3 if self.placement.folder else 1
        return state_copies * self._server_state + SERVER_BUFFERS * self.parameters

    @property
    def memory(self) -> float:
        """The bytes of memory that this machine needs for its workers, its share of the servers and the export."""
        place = self.placement
        return place.workers * self.worker_memory + place.servers * self.server_memory + self.export_copy

    @property
    def disk(self) -> float:
        """The bytes that periodic checkpoints take in this machine's folder at most, or 0 if the job has none.

        This counts the checkpoints that are kept, and one more that is being written.
        """
        place = self.placement
        if place.folder is None:
            return 0

        # A joined machine keeps only its workers' files, and perhaps copies of the global weights for a takeover.
        if place.has_joined:
            worker_files = (KEPT_ROUNDS + 1) * place.workers * self._worker_file
            return worker_files + place.keeps_copy * MAX_COPIES_ON_DISK * self._weights

        checkpoint_bytes = place.workers * self._worker_file + place.servers * self._server_state

        # The last term is for the final weights.
        return (KEPT_CHECKPOINTS + 1) * checkpoint_bytes + place.servers * self._weights

    def memory_warning(self, free: FreeMemory | None, stored: int | None = None) -> str | None:
        """Return a warning with remedies if the job needs more than the `free` memory, and otherwise None.

        Args:
            free: The available memory, or None if it is unknown.
            stored: The bytes of earlier checkpoints if the checkpoint folder is in memory, and otherwise None. The
                remaining checkpoint files then count as memory too.
        """
        file_bytes = 0 if stored is None else max(self.disk - stored, 0)
        if free is None or (needed := self.memory + file_bytes) <= free.size:
            return None

        # Each remedy is offered only if its value is true.
        place = self.placement
        remedies = {
            f"point {self._folder_option} to a disk, since the checkpoints in {place.folder} take memory": file_bytes,
            "point TMPDIR to a disk, since the model is saved there for `gradkv export`": self.export_copy,
            "raise the container's limit" if free.is_container_limit else "choose a machine with more memory": True,
            "launch the job on another machine and join from this one": place.servers and not place.has_joined,
            f"set {setting('delay', 0)}": self.has_delay,
        }
        limit_note = " within its container's limit" * free.is_container_limit
        return self._warning("memory", needed, f"{describe_size(free.size)} are free{limit_note}", remedies)

    def disk_warning(self, free: int | None) -> str | None:
        """Return a warning with remedies if the checkpoints need more than `free` bytes, and otherwise None.

        `free` includes the job's earlier checkpoints, which it replaces. It is None if it is unknown.
        """
        if free is None or self.disk <= free:
            return None

        place = self.placement
        remedies = {
            f"point {self._folder_option} to a larger disk": True,
            "pass --no-local-checkpoints to `gradkv join`": place.keeps_copy,
        }
        return self._warning("disk space", self.disk, f"{place.folder} has room for {describe_size(free)}", remedies)

    def _warning(self, resource: str, needed: float, free: str, remedies: Mapping[str, object]) -> str:
        """Return the warning that `resource` may run out, with each key of `remedies` whose value is true as advice."""
        advice = ", or ".join(text for text, applies in remedies.items() if applies)
        return (
            f"this machine may run out of {resource}: for {self.parameters:,} trained parameters with AdamW, local "
            f"steps need up to {describe_size(needed)} beyond the training itself, but {free}. To make the job fit, "
            f"{advice}. With an 8-bit optimizer or fewer trained parameters, it needs less"
        )

    @property
    def _folder_option(self) -> str:
        """The setting for this machine's checkpoint folder: `STATE_DIR` if it has joined, else `--checkpoint-dir`."""
        return STATE_DIR if self.placement.has_joined else "--checkpoint-dir"

    @property
    def _weights(self) -> float:
        """The bytes of the trained weights."""
        return self.parameters * self.itemsize

    @property
    def _wide_weights(self) -> float:
        """The bytes of the trained weights in at least 32-bit precision."""
        return self.parameters * max(self.itemsize, 4)

    @property
    def _worker_file(self) -> float:
        """The bytes of one worker's part of a periodic checkpoint, or 0 if the job has no checkpoints.

        It holds the optimizer's state and, with fragments, the unsent progress.
        """
        # AdamW's two moments each have the size of the weights.
        return 2 * self._weights + self.has_fragments * self._wide_weights if self.placement.folder else 0

    @property
    def _server_state(self) -> float:
        """The bytes of the servers' master weights and outer momentum, plus a copy in the workers' dtype if 16-bit."""
        # Weights and momentum make two wide arrays. An item size below 4 bytes means 16-bit weights.
        return 2 * self._wide_weights + self._weights * (self.itemsize < 4)
