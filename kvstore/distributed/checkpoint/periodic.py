"""Decides when a job with `--checkpoint-dir` takes a periodic checkpoint, and writes this worker's files.

A step ends when a key is about to be pushed again. All ranks count the same rounds, so the pushes of this worker until
then define the same moment for all ranks, also for keys that are not pushed in every step.

The lowest live rank leads: it tells the servers to write. The others save their own state at the same moment, so the
leader announces the checkpoint one round earlier. Servers forward the announcement ahead of that round's values, so
every worker that has pulled them has it.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from kvstore.checkpoint.format import Checkpoint, write_checkpoint
from kvstore.checkpoint.periodic import (
    PAUSE_BUDGET,
    HeldChunk,
    PeriodicCheckpoint,
    jobs_resumed,
    short_name,
    write_part,
)
from kvstore.checkpoint.registry import Entry
from kvstore.config import Config
from kvstore.distributed.checkpoint.worker_state import WorkerState
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Request
from kvstore.distributed.settings import to_all_servers
from kvstore.distributed.worker import WorkerStateMachine
from kvstore.errors import ClosedError, ConfigError, KVStoreError
from kvstore.network.messages import AnnounceSnapshot, TakeSnapshot
from kvstore.runtime.handle import Handle
from kvstore.runtime.state_machine import server_address
from kvstore.shared_types import Key
from kvstore.values.progress import UserState
from kvstore.values.state import VALUE

log = logging.getLogger("kvstore")

SHORTEST_INTERVAL, LONGEST_INTERVAL = 2.0, 30.0
"""Seconds between two checkpoints, unless the user sets a number of rounds. Within these bounds, it is one second per
megabyte of values: a failure costs the rounds since the last checkpoint, and a small model is cheap to write."""
WRITE_TIMEOUT = 600.0
"""Seconds beyond the usual timeout that servers have to write their files."""


class PeriodicWriter:
    """One worker's part in periodic checkpoints."""

    def __init__(
        self, worker: WorkerState, config: Config, state_machine: WorkerStateMachine, round_offset: int, enabled: bool
    ) -> None:
        """`round_offset`: the rounds of the training before this job."""
        self.enabled = enabled
        self._worker, self._calls, self._rank = worker, worker.calls, worker.rank
        self._state_machine = state_machine
        self._folder = Path(config.snapshot_dir)
        self._num_servers = config.num_servers
        self._earlier_jobs = jobs_resumed(config.resume)
        self._every = config.snapshot_every
        self._last_round, self._last_time = round_offset, time.monotonic()
        """When the last checkpoint was due, or else this job began."""
        self._round, self._step_began = -1, 0.0
        """The rounds of this job before the current step, and the time of its first push."""
        self._pushed_in_step: set[Key] = set()
        self._announced = -1
        """The round of this job for which this worker last announced a checkpoint."""
        self._pinned: list[Entry] = []
        """A resumed script needs the state of objects that it has since discarded, so their entries stay alive."""
        self._copied_bytes = 0
        """How much this worker itself had to write for the last checkpoint."""
        self._writes_own_file = False
        self._writing: Handle | None = None
        self._writers: list[threading.Thread] = []

    def include(self, entry: Entry) -> None:
        """Note a new entry of the registry."""
        if self.enabled:
            self._pinned.append(entry)
            self._state_machine.member.holds_model |= entry.replicated

    @property
    def due(self) -> bool:
        """Whether a checkpoint follows the current step."""
        return self._round + 1 in (self._announced, *self._state_machine.snapshot_rounds)

    def before_push(self, pushed: Sequence[DistKey], user_state: UserState) -> None:
        """If a step begins with this push, take the checkpoint that was announced, and announce one that is due."""
        if not (self.enabled and pushed):
            return
        ahead = max(pushed, key=lambda key: key.round)
        if ahead.round <= self._round:
            self._warn_of_endless_step(ahead.key)
            return
        ended = range(self._round + 1, ahead.round + 1)  # several, where rounds were left out without a push
        self._round, self._step_began, self._pushed_in_step = ahead.round, time.monotonic(), set()
        self._writers = [writer for writer in self._writers if writer.is_alive()]
        busy = bool(self._writers) or (self._writing is not None and not self._writing.done())
        leads = self._announced in ended and not busy
        # The leader does not know how far the others are with their files, so they may be one behind.
        follows = any(round in ended for round in self._state_machine.snapshot_rounds) and len(self._writers) <= 1
        number = ahead.rounds_in_all
        if leads or follows:
            _logging_failure(number, partial(self._take, number, user_state, leads))
        elif self._rank == 0 and 1 in ended:
            # The optimizer has its state now. A trial run reports at once what cannot be serialized, and allocates the
            # memory for later copies during warm-up: fresh pages cost more than the copying does.
            _logging_failure(number, partial(self._worker.registry.states, replicated=True, periodic=True))
        if self._is_time(number + 1, busy or leads):
            self._last_round, self._last_time = number + 1, self._step_began
            self._announce(number + 1, busy)

    def skip_missed(self) -> None:
        """After catching up, take no checkpoint that was announced for a round which this worker has missed."""
        self._round = max(self._round, *(key.round - 1 for key in self._worker.keys.values()))

    def _announce(self, number: int, busy: bool) -> None:
        """Tell all workers that a checkpoint follows this step, if this is the lowest live rank."""
        member = self._state_machine.member
        if not member.roster.is_leader(member.rank or 0):
            return
        if busy:
            log.warning("skipping the checkpoint of round %d: the previous one is still being written", number)
        elif self._state_machine.member.holds_model and not self._folder.is_dir():
            log.warning(
                "skipping the checkpoint of round %d: rank %d cannot find the directory %s",
                number,
                self._rank,
                self._folder,
            )
        else:
            self._announced = self._round + 1
            message = AnnounceSnapshot(sequence=0, rank=self._rank, round=self._announced)
            self._calls.start("announcing a checkpoint", to_all_servers(self._num_servers, message))

    def _warn_of_endless_step(self, key: Key) -> None:
        """Warn if pushes continue while the highest round does not advance: a round has one checkpoint at most."""
        if key in self._pushed_in_step and time.monotonic() > self._step_began + 2 * LONGEST_INTERVAL:
            self._step_began = math.inf
            log.warning(
                "no checkpoints are written while kv.round does not advance: key %r has completed fewer rounds than "
                "keys that are no longer pushed. Push one key, such as the loss, in every step from the first to the "
                "last", key,
            )  # fmt: skip
        self._pushed_in_step.add(key)

    def _take(self, number: int, user_state: UserState, leads: bool) -> None:
        """Copy what this worker has to write, and leave the rest to a thread, which the program's end waits for."""
        keys, registry = self._worker.keys, self._worker.registry
        model = registry.states(replicated=True, periodic=True) if leads else {}
        if leads:
            self._tell_servers(number, [key for key in keys.values() if key.round], user_state, bool(model))
        if not self._folder.is_dir():  # as on another machine
            return
        for key in keys.values():
            if key.has_aborted_residual:
                key.encoder.forget_unsent()  # as its next push does
        arrays = self._worker.codec_states(increments=False)
        arrays |= {name: {VALUE: state} for name, state in registry.states(replicated=False, periodic=True).items()}
        self._copied_bytes = sum(array.nbytes for named in (model, *arrays.values()) for array in named.values())
        self._writes_own_file |= bool(arrays)  # even an empty one from then on: a missing file counts as lost
        checkpoint = PeriodicCheckpoint(
            self._folder, number, short_name(self._state_machine.member.job), self._num_servers + 1
        )

        def write() -> None:
            if self._writes_own_file:
                write_checkpoint(checkpoint.worker_file(self._rank), Checkpoint(arrays), PAUSE_BUDGET)
            if model:
                chunks = [HeldChunk(name, data.shape, 0, 0, {VALUE: data}) for name, data in model.items()]
                write_part(checkpoint, self._num_servers, chunks, {}, user_state, self._earlier_jobs)

        if self._writes_own_file or model:
            self._writers.append(threading.Thread(target=_logging_failure, args=(number, write), daemon=False))
            self._writers[-1].start()

    def _tell_servers(self, number: int, pushed: list[DistKey], user_state: UserState, with_model: bool) -> None:
        def failed(error: KVStoreError) -> None:
            self.enabled = self.enabled and not isinstance(error, ConfigError)  # the next one would fail too
            if not isinstance(error, ClosedError):
                log.warning("skipping the checkpoint of round %d: %s", number, error)

        requests = []
        for server in range(self._num_servers):
            there = [key for key in pushed if server in key.servers]
            message = TakeSnapshot(
                sequence=0, rank=self._rank, round=number, keys=[key.key for key in there],
                rounds=[key.round for key in there], user_state=user_state, with_model=with_model,
            )  # fmt: skip
            requests.append(Request(server_address(server), message))
        self._writing = self._calls.start(
            f"checkpoint of round {number}", requests, failed=failed, longer=WRITE_TIMEOUT
        )

    def _is_time(self, rounds: int, busy: bool) -> bool:
        """Whether a checkpoint should follow so many rounds. `busy`: the previous one is being written."""
        if self._every:
            return rounds // self._every > self._last_round // self._every
        seconds = self._step_began - self._last_time
        if seconds >= LONGEST_INTERVAL:
            return True
        if busy or seconds < SHORTEST_INTERVAL:
            return False
        return seconds >= max(sum(key.nbytes for key in self._worker.keys.values()), self._copied_bytes) / 1e6


def _logging_failure(number: int, action: Callable[[], object]) -> None:
    """Call `action`, and only log its error: a failed checkpoint must not stop the training."""
    try:
        action()
    except KVStoreError as error:
        log.warning("the checkpoint of round %d is incomplete, or is skipped: %s", number, error)
