"""`LocalCopy`: the servers' part of a periodic checkpoint, as a worker of local steps makes it without any traffic.

It has the global weights as this worker has pulled them, and the job's user state. It lacks what only the servers hold:
the outer momentum, and the float32 remainder of 16-bit weights.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec
import numpy as np

from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.memory import ReusedMemory
from kvstore.checkpoint.periodic import HeldChunk, jobs_resumed, part_of, short_name
from kvstore.distributed.settings import JobSettings
from kvstore.errors import KVStoreError
from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import UserState
from kvstore.values.state import VALUE


class LocalCopy:
    def __init__(self, settings: JobSettings, job: str, resume: str) -> None:
        self._settings, self._job = settings, short_name(job)
        # A job that resumes from the copy is a new run; see `kvstore.checkpoint.continuations`.
        self._earlier_jobs = [short_name(secrets.token_hex()), *jobs_resumed(resume)]
        self._optimizer: dict[str, Any] | None = None
        self._memory: dict[Key, ReusedMemory] = {}

    def begin_run(self) -> None:
        self._optimizer = None

    def learn_optimizer(self) -> None:
        """Ask the servers once in a run. Call it before a round, when no push delays the answer."""
        if self._optimizer is None:
            with suppress(KVStoreError):  # the round reports it
                self._optimizer = msgspec.to_builtins(self._settings.optimizer())

    def of(self, global_weights: Mapping[Key, NDArray], user_state: UserState) -> Checkpoint | None:
        if self._optimizer is None or not global_weights:
            return None
        self._memory = {key: self._memory.get(key) or ReusedMemory() for key in global_weights}
        chunks = []
        for key, weights in global_weights.items():
            value = self._memory[key].take(weights.nbytes).view(weights.dtype)
            np.copyto(value.reshape(weights.shape), weights)
            chunks.append(HeldChunk(key, weights.shape, 0, 0, {VALUE: value}))  # the outer optimizer starts at step 0
        return part_of(self._job, chunks, self._optimizer, dict(user_state), self._earlier_jobs)
