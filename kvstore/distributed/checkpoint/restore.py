"""`Restorer`: the steps that restore a checkpoint in a distributed job.

`load.py` runs them at once for all keys. `resume.py` runs them for each key as the script creates it.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from typing import Any

from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.layouts import Source
from kvstore.checkpoint.periodic import WorkerFile
from kvstore.checkpoint.state import Extent, check_states, filled_encoder
from kvstore.compression.encoder import KeyEncoder
from kvstore.config import ALLOW_MISMATCH
from kvstore.distributed.checkpoint.server_state import KeyState, write_states
from kvstore.distributed.checkpoint.worker_state import WorkerState, is_increment_state
from kvstore.distributed.key import DistKey
from kvstore.errors import CheckpointError
from kvstore.group.mismatch import accepts_mismatch
from kvstore.optimizer.spec import Optimizer
from kvstore.shared_types import Key, encodable
from kvstore.values.state import CODEC

log = logging.getLogger("kvstore")


class Restorer:
    """Reads one checkpoint on one rank, and restores its encoders and keys. Its methods raise CheckpointError."""

    def __init__(self, worker: WorkerState, source: Source) -> None:
        """Keep the checkpoint's `source`. Nothing is read yet, so `own` starts empty."""
        self.source = source
        self.own = Checkpoint()
        """The content of this rank's file, after `read_own`. `restore_encoder` removes each key that it restores."""
        self.own_file_problem = ""
        """Why that file could not be read, until `warn_of_own_file` has logged it."""
        self._worker = worker

    def read_own(self, required: bool, file: WorkerFile | None = None) -> None:
        """Read `file`, or by default this rank's file, into `own`.

        An error is raised only if the file is `required`. Otherwise it is kept for `warn_of_own_file`.
        """
        try:
            self.own = self.source.read_worker(self._worker.rank) if file is None else file.read()
        except CheckpointError as error:
            if required:
                raise
            self.own_file_problem = str(error)

    def require_own_files(self) -> None:
        """Raise CheckpointError on all ranks if `read_own` has failed on one that does not accept mismatches."""
        own_problem = "" if accepts_mismatch() else encodable(self.own_file_problem)
        problems = self._worker.settings.group.all_gather(own_problem, "the workers' checkpoint files", str)
        if problem := max(problems.values(), default=""):
            raise CheckpointError(f"{problem}. If it was lost with its machine, {ALLOW_MISMATCH}=1 resumes without it")

    def warn_of_own_file(self) -> None:
        """Log once that this worker resumes without its local state, if its file could not be read."""
        if self.own_file_problem:
            text = "worker %d is resuming without its local state (residuals, buffers, local optimizer state): %s"
            log.warning(text, self._worker.rank, self.own_file_problem)
            self.own_file_problem = ""

    def warn_of_absent_ranks(self) -> None:
        """Log a warning for each worker file in the checkpoint whose rank does not exist in this job."""
        for rank in sorted(self.source.ranks() - set(range(self._worker.num_workers))):
            log.warning(
                "%s is not loaded, because this job has no worker %s: its local state and residuals are lost. "
                "To keep them, use the same number of workers that saved",
                self.source.worker_file(rank),
                rank,
            )

    def restore_encoder(self, encoder: KeyEncoder, increments: bool) -> KeyEncoder:
        """Move this rank's saved residual and codec state for a key into `encoder`, and return the encoder.

        The state of a codec that pushes increments is restored only with `increments`.
        """
        saved = {name.removeprefix(CODEC): array for name, array in self.own.arrays.pop(encoder.key, {}).items()}
        arrays = {name: array for name, array in saved.items() if increments or not is_increment_state(name)}
        return filled_encoder(str(self.source.worker_file(self._worker.rank)), encoder, arrays)

    def check_optimizer_state(
        self, saved: Checkpoint, keys: Iterable[DistKey], optimizer: Optimizer[Any] | None
    ) -> None:
        """Raise CheckpointError unless the optimizer state in `saved` fits `keys` and `optimizer`."""
        check_states(str(self.source), saved, extents(keys), optimizer)

    def write_keys(self, keys: Collection[DistKey], states: Iterable[KeyState]) -> None:
        """Send the values and optimizer state in `states` to the servers, and wait for their answers.

        `keys` are the keys that they may belong to, whose size is the total for the progress log.
        """
        with self._worker.calls.reporting_progress("restoring keys", sum(key.nbytes for key in keys)):
            write_states(self._worker.calls, list(keys), states)


def extents(keys: Iterable[DistKey]) -> dict[Key, Extent]:
    """Return the shape and dtype of each key, by name."""
    return {key.key: (key.template.shape, key.dtype) for key in keys}
