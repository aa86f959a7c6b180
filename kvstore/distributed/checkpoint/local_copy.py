"""`LocalCopy`: the servers' part of a periodic checkpoint, which a local-steps worker makes without any traffic.

It has the global weights as this worker has pulled them, and the job's user state. It lacks the state that only the
servers hold: the outer momentum, and the float32 remainder of 16-bit weights.
"""

from __future__ import annotations

import os
import secrets
import tempfile
import weakref
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.local_disk import LocalDisk
from kvstore.checkpoint.memory import ReusedMemory
from kvstore.checkpoint.periodic import CapturedChunk, job_hash, jobs_resumed, part_of
from kvstore.distributed.checkpoint.copies import LARGE_BYTES
from kvstore.distributed.settings import JobSettings
from kvstore.errors import CheckpointError, KVStoreError
from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray, as_bytes_view
from kvstore.values.progress import UserState
from kvstore.values.state import VALUE
from kvstore.values.streamed import Streamed


class LocalCopy:
    """Builds the servers' part of each checkpoint from a remote worker's own global weights.

    With that part on its disk, this machine can take over if the first machine is lost.
    """

    def __init__(self, settings: JobSettings, job: str, resume: str, disk: LocalDisk) -> None:
        """Derive the hashes of this job and of the earlier jobs that a copy will name. No weights are copied yet.

        `resume` is the path that this job resumed from, if any.
        """
        self._settings = settings
        self._job = job_hash(job)
        self._disk = disk
        # A job that resumes from the copy is a new run; see `kvstore.checkpoint.continuations`.
        self._earlier_jobs = [job_hash(secrets.token_hex()), *jobs_resumed(resume)]
        self._optimizer: dict[str, Any] | None = None
        self._memory: dict[Key, ReusedMemory] = {}

    def begin_run(self) -> None:
        """Forget the cached optimizer, because a new training run may install another one."""
        self._optimizer = None

    def learn_optimizer(self) -> None:
        """Fetch the servers' optimizer, once in each run. Call this before a round, when no push delays the answer.

        The result is cached. A KVStoreError is ignored, and the next call then asks again.
        """
        if self._optimizer is None:
            with suppress(KVStoreError):  # The round reports the error.
                self._optimizer = msgspec.to_builtins(self._settings.optimizer())

    def of(self, global_weights: Mapping[Key, NDArray], user_state: UserState) -> Checkpoint | None:
        """Return the servers' part of a checkpoint, with copies of `global_weights` and `user_state`.

        Return None if there are no weights, or if the optimizer is not known yet.
        """
        if self._optimizer is None or not global_weights:
            return None
        chunks = [
            CapturedChunk(key, global_weights[key].shape, 0, 0, {VALUE: value})  # The outer optimizer starts at step 0.
            for key, value in self._copies_of(global_weights).items()
        ]
        return part_of(self._job, chunks, self._optimizer, dict(user_state), self._earlier_jobs)

    def _copies_of(self, arrays: Mapping[Key, NDArray]) -> dict[Key, Any]:
        """Return flat copies of `arrays`, in reused memory or, if they are large, in a temporary file.

        The copies wait in reserve for a whole round, which is why large ones are kept out of memory.
        """
        if 2 * sum(array.nbytes for array in arrays.values()) >= LARGE_BYTES:
            with suppress(OSError, CheckpointError):  # Writing the checkpoint reports a full disk.
                file = _TemporaryFile(self._disk.ensure_folder())
                return {key: file.add(array) for key, array in arrays.items()}

        # Small copies, and large ones that could not be written to a file, use memory that is reused for each key.
        self._memory = {key: self._memory.get(key) or ReusedMemory() for key in arrays}
        copies = {key: self._memory[key].take(array.nbytes).view(array.dtype) for key, array in arrays.items()}
        for key, array in arrays.items():
            np.copyto(copies[key].reshape(array.shape), array)
        return copies


class _TemporaryFile:
    """An unnamed file that holds copies of arrays, and lives as long as one of them is referenced.

    If that time is brief, the data never leaves the page cache.
    """

    def __init__(self, folder: Path) -> None:
        """Create an empty unnamed file in `folder`, which is closed when this object is garbage-collected."""
        with tempfile.TemporaryFile(dir=folder) as file:
            self._handle = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._handle).atexit = False  # A checkpoint may be written at exit.

    def add(self, array: NDArray) -> Streamed:
        """Append the bytes of `array` to the file, and return a flat `Streamed` that reads them back on demand."""
        dtype = array.dtype
        with open(self._handle, "ab", closefd=False) as file:
            offset = file.tell()
            file.write(as_bytes_view(np.ravel(array)))

        def read(start: int, stop: int) -> NDArray:
            """Read the elements from `start` to `stop` of the stored array from the file."""
            data = os.pread(self._handle, (stop - start) * dtype.itemsize, offset + start * dtype.itemsize)
            return np.frombuffer(data, dtype, stop - start)

        return Streamed((array.size,), dtype, read)
