"""Decides when a job with `--checkpoint-dir` takes a periodic checkpoint, and writes this worker's files.

A step ends when a key is about to be pushed again. All ranks count the same rounds, so this worker's pushes until then
define the same *moment* for all ranks, also for keys that are not pushed in every step. A moment is a round of this
job, whereas a checkpoint's `number` also counts the rounds before the job.

The lowest live rank leads: it tells the servers to write. The others save their own state at the same moment, so the
leader announces the checkpoint one round earlier. Servers forward the announcement, and repeat it with that round's
values, so every worker that has pulled them has it.

`LocalSteps` pushes its fragments in different steps, so it chooses the moment itself (`steps`). It copies every round.
A copy that is not due stays *in reserve*, in memory, and is written only if a worker is told to stop (`stop`).
"""

from __future__ import annotations

import logging
import math
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

from kvstore.checkpoint.drafts import wants_checkpoints
from kvstore.checkpoint.format import Checkpoint, in_a_hurry
from kvstore.checkpoint.late_uploads import upload_rate, upload_seconds
from kvstore.checkpoint.pending import PendingCheckpointTracker
from kvstore.checkpoint.periodic import (
    PAUSE_BUDGET,
    CapturedChunk,
    PeriodicCheckpoint,
    job_hash,
    jobs_resumed,
    log_skipped,
    resumed,
    write_part,
)
from kvstore.checkpoint.registry import Entry
from kvstore.config import Config
from kvstore.distributed.checkpoint.copies import CheckpointCopy
from kvstore.distributed.checkpoint.failures import MAX_FAILURES, CheckpointFailureCounter, Stage
from kvstore.distributed.checkpoint.local_copy import LocalCopy
from kvstore.distributed.checkpoint.own_files import OwnFiles
from kvstore.distributed.checkpoint.resume import Resumption
from kvstore.distributed.checkpoint.taken import CheckpointWriteTask
from kvstore.distributed.checkpoint.worker_state import WorkerState
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Request
from kvstore.distributed.settings import to_all_servers
from kvstore.distributed.worker import WorkerStateMachine
from kvstore.errors import CheckpointError, ClosedError, ConfigError, KVStoreError
from kvstore.network.messages import AnnounceSnapshot, TakeSnapshot, WriteSnapshot
from kvstore.network.wire import to_frames
from kvstore.runtime.data_loaders import SIGTERM_GRACE_SECONDS
from kvstore.runtime.handle import Handle
from kvstore.runtime.state_machine import server_address
from kvstore.runtime.termination import SIGTERM_RECEIVED, is_ending
from kvstore.runtime.thread import fail_at_exit
from kvstore.shared_types import Key
from kvstore.terminal import inform
from kvstore.values.progress import UserState
from kvstore.values.state import VALUE

log = logging.getLogger("kvstore")
T = TypeVar("T")

MIN_INTERVAL_SECONDS = 2.0
"""The minimum seconds between two checkpoints, unless the user sets a number of rounds."""
USUAL_INTERVAL_SECONDS = 30.0
"""The seconds between two checkpoints of 30 to 500 MB."""
MAX_INTERVAL_SECONDS = 900.0
"""The maximum seconds between two checkpoints, however large they are."""
SECONDS_PER_GB = 60.0
"""The interval for each gigabyte of a large checkpoint."""
WRITE_TIMEOUT = 600.0
"""Seconds beyond the usual timeout that servers have to write their files."""
MIN_STALL_SECONDS = 60.0
"""Seconds for which `kv.round` must stand still during training to count as a failure, even for a small model."""
MAX_LAG_ROUNDS = 10
"""The rounds by which trained keys may lag behind `kv.round` for any time, as after a few sums before the training."""


def interval_for(size: int) -> float:
    """Return the seconds between two checkpoints of `size` bytes, unless the user sets a number of rounds.

    It is a second for each MB up to 30 seconds, or 60 seconds for each GB if that is more, and always between 2 and 900
    seconds.

    The interval grows with the size. A failure costs the rounds since the last checkpoint. A small model is cheap to
    write, while a large one would keep the disk busy all the time.
    """
    # A checkpoint gets a second for each MB, up to the usual interval. For a large one, the rate per GB takes over.
    small_model_seconds = min(size / 1e6, USUAL_INTERVAL_SECONDS)
    seconds = max(MIN_INTERVAL_SECONDS, small_model_seconds, size / 1e9 * SECONDS_PER_GB)
    return min(seconds, MAX_INTERVAL_SECONDS)


class PeriodicWriter:
    """One worker's part in periodic checkpoints: it schedules them, copies the state, and starts the writing.

    Attributes:
        latest: The last checkpoint that this worker has copied, whether it is written or in reserve.
        pending: The checkpoint of `LocalSteps` that will replace `latest`.
        has_stopped: Whether the training thread is blocked in `stop_if_ending`, and waits for the process to end.
    """

    def __init__(
        self,
        worker: WorkerState,
        config: Config,
        state_machine: WorkerStateMachine,
        own_files: OwnFiles,
        round_offset: int,
        enabled: bool,
    ) -> None:
        """Start the interval to the first checkpoint, and register for the state machine's notices of stopping workers.

        A remote worker with `local_checkpoints` also gets a `LocalCopy`. Nothing is written yet. `round_offset` is the
        number of rounds that the training had before this job.
        """
        self.enabled = enabled
        self.follows_pushes = True
        """Whether `before_push` finds the moment of a checkpoint. It is False under `LocalSteps`."""
        self._worker = worker
        self._calls = worker.calls
        self._rank = worker.rank
        self._state_machine = state_machine
        self.own_files = own_files
        self.resumption: Resumption | None = None
        """The job's resumption, whose saved keys belong in every checkpoint, even before they are pushed again."""

        self.local_copy = None
        if config.gateway and config.local_checkpoints:
            self.local_copy = LocalCopy(worker.settings, state_machine.member.job, config.resume, own_files.local_disk)

        self._folder = Path(config.checkpoint_dir)
        self._num_servers = config.num_servers
        self._earlier_jobs = jobs_resumed(config.resume)
        self._every = config.checkpoint_every
        """The number of rounds between two checkpoints, if the user has set one."""
        self._upload_rate = upload_rate(config)
        self._uploading_workers = 1 if config.gateway else config.num_workers - config.remote_workers

        self._has_been_due = False
        self._is_required = wants_checkpoints(config.checkpoint_dir)
        """Whether the job fails if it cannot write checkpoints."""
        self.failures = CheckpointFailureCounter()
        if config.resume and resumed(config.resume)[0].folder == self._folder:
            self.failures.succeeded.add("servers")
            if own_files.has_resumed_file:
                self.failures.succeeded.add("own files")

        self._last_round = round_offset
        self._last_time = time.monotonic()
        """When the last checkpoint was due, or else when this job began."""
        self._last_idle_time = self._last_time
        """When a round last began while no checkpoint was being written."""
        self._round = -1
        """The number of this job's rounds before the current step."""
        self._stall_began: float | None = None
        """When `note_stall` was first called since the round last advanced."""
        self._pushed_in_step: set[Key] = set()
        self._announced: set[int] = set()
        """The moments for which this worker has announced a checkpoint that it has not copied yet."""
        self._pinned: list[Entry] = []
        """Keeps registry entries alive, because a resumed script needs the state of objects that it has discarded.

        The entries of `LocalSteps` are not pinned, since its checkpoints end with it.
        """

        self._copied_bytes = 0
        """The bytes that this worker itself had to write for the last checkpoint."""
        self._writes_own_file = False
        self._writing: Handle | None = None
        """The handle of this worker's last request that the servers write a checkpoint."""
        self._writers: list[CheckpointWriteTask] = []
        """The tasks that may still be writing this worker's files."""
        self.latest: CheckpointWriteTask | None = None
        self._latest_copy: Callable[[], CheckpointCopy | None] = lambda: None
        """A weak reference to the content of `latest`, which lives until it is written."""
        self.pending = PendingCheckpointTracker()
        self.has_stopped = False
        self.is_urgent = False
        """Whether a worker that is told to stop is waiting for a checkpoint. This is never set under `LocalSteps`."""
        self._wanted_rounds: deque[int] = deque(maxlen=4)
        """The rounds that stopping workers have asked for, perhaps before this worker has copied them."""
        state_machine.on_other_stops = self._on_other_stops

    def include(self, entry: Entry) -> None:
        """Pin a new registry entry for periodic checkpoints, and note whether this worker then holds the model.

        This does nothing if periodic checkpoints are off. Under `LocalSteps`, an entry that ends with it is not pinned.
        """
        if self.enabled:
            if self.follows_pushes or not entry._ends_with_local_steps:
                self._pinned.append(entry)
            self._state_machine.member.holds_model |= entry.replicated

    def unpin(self) -> None:
        """Release the pinned entries, which frees those that nothing else holds."""
        self._pinned.clear()

    @property
    def due(self) -> bool:
        """Whether any worker has announced a checkpoint after the current step. Always False under `LocalSteps`."""
        return self.follows_pushes and self._round + 1 in (*self._announced, *self._state_machine.snapshot_rounds)

    def before_push(self, pushed: Sequence[DistKey], user_state: UserState) -> None:
        """If a step begins with this push, take the checkpoint that was announced, and announce one that is due.

        This does nothing if checkpoints are off, or under `LocalSteps`. After a fatal SIGTERM, it blocks forever once
        it has taken a checkpoint. After the first step, the registered state is serialized once as a trial.

        Raises:
            CheckpointError: The job cannot write checkpoints.
        """
        if not (self.enabled and self.follows_pushes and pushed):
            return

        # A new step begins only when a key is pushed that has already completed the current step's round.
        furthest_key = max(pushed, key=lambda key: key.round)
        if furthest_key.round <= self._round:
            if furthest_key.trainable and furthest_key.key in self._pushed_in_step:
                lag = self._round - furthest_key.round
                self.note_stall(furthest_key.key, furthest_key.rounds_in_all + lag + 1, furthest_key.rounds_in_all)
            self._pushed_in_step.add(furthest_key.key)
            return

        ended_moments = range(
            self._round + 1, furthest_key.round + 1
        )  # Several, if rounds were aborted without a push.
        self._round = furthest_key.round
        self._pushed_in_step = set()
        round_number = furthest_key.rounds_in_all

        # Take the checkpoint if one was announced for a moment (a round of this job) that has just ended.
        copy = self.copy_if_announced(ended_moments, round_number, user_state)
        if copy is not None:
            self.is_urgent = False
            self.write(copy)
            self.stop_if_ending()
        elif 1 in ended_moments:
            # The optimizer has its state now. A trial run reports at once what cannot be serialized, and allocates the
            # memory for later copies during warm-up: fresh pages cost more than the copying does.
            states = partial(self._worker.registry.states, periodic=True)
            self._serialized("own copy", None, partial(states, replicated=False))
            if self._rank == 0:
                self._serialized("copy of the model", None, partial(states, replicated=True))
        self.announce_if_due(round_number + 1, self._round + 1, has_just_led=copy is not None and copy.leads)

    def stop_if_ending(self) -> None:
        """Block forever if a fatal SIGTERM has arrived. Call this where a push would take the job beyond `latest`.

        It sets `has_stopped` before it blocks, and otherwise returns at once.
        """
        if is_ending():
            self.has_stopped = True
            threading.Event().wait()  # The saving thread ends the process within a bounded time.

    def join(self, timeout: float) -> None:
        """Wait up to `timeout` seconds in total for the files that this worker is writing."""
        deadline = time.monotonic() + timeout
        for writer in self._writers:
            writer.join(max(deadline - time.monotonic(), 0.0))

    def finish(self, timeout: float) -> None:
        """Wait for this worker's files like `join`, but make the writers skip their pauses, since training is over."""
        if not any(writer.is_being_written for writer in self._writers):
            return

        # The flag is shared by the whole process, so it is cleared only if this call has set it.
        was_in_a_hurry = in_a_hurry.is_set()
        in_a_hurry.set()
        try:
            self.join(timeout)
        finally:
            if not was_in_a_hurry:
                in_a_hurry.clear()

    def at_exit(self, failed: bool) -> None:
        """Fail the process if it could never write a checkpoint, and mark a training that follows pushes as finished.

        This does nothing if an exception or SIGTERM ends the program. `LocalSteps` marks its trainings by `finish`.
        """
        if failed or SIGTERM_RECEIVED.is_set() or not self._is_required:
            return

        # The only attempt may still be in flight.
        self.finish(WRITE_TIMEOUT)
        if self._writing is not None and "servers" not in self.failures.succeeded:
            self._writing.join(WRITE_TIMEOUT)

        try:
            self.failures.check(is_final=True)
        except CheckpointError as error:
            log.error("%s", error)
            fail_at_exit()
        if self._rank == 0 and self.follows_pushes and self._round > 0:
            self.own_files.mark_finished()

    def _on_other_stops(self, request: WriteSnapshot | None) -> None:
        """React to another worker that is told to stop, or that has left (`request` is None).

        A request without a round makes the next checkpoint urgent. Otherwise the checkpoint in reserve is written, if
        it is of the requested round or if a worker has left. The store's background thread calls this.
        """
        if request is not None and request.round is None:
            self.is_urgent = self.follows_pushes
            return

        # Remember the round, because this worker may not have copied it yet.
        if request is not None and request.round is not None and request.round not in self._wanted_rounds:
            self._wanted_rounds.append(request.round)
        latest = self.latest
        if latest is not None and (request is None or request.round == latest.number):
            latest.start()

    def skip_missed(self) -> None:
        """Advance the current step after catching up, so that no checkpoint is taken for a missed round."""
        self._round = max(self._round, *(key.round - 1 for key in self._worker.keys.values()))

    def announce_if_due(self, number: int, moment: int, has_just_led: bool = False) -> None:
        """If round `number` is due for a checkpoint, let the lowest live rank tell all workers to copy at `moment`.

        Every rank calls this whenever the round advances, and restarts its interval. The leader skips the checkpoint if
        the previous one is still being written, or if it cannot find the directory. `has_just_led` means that this
        worker started the previous checkpoint in the same call, so that being busy with it is expected.

        Raises:
            CheckpointError: The job cannot write checkpoints.
        """
        self._stall_began = None
        if self._is_required:
            self.failures.check()

        busy = self._is_busy()
        now = time.monotonic()
        if not busy:
            self._last_idle_time = now
        if not self._is_time(number, now, busy or has_just_led):
            return
        is_late = now - self._last_idle_time >= self._interval(busy=True) + PAUSE_BUDGET
        if busy and not (has_just_led or self._every or is_late):
            return  # The writer pauses on purpose, so it is not late yet.

        # All ranks restart the interval, even if the leader then skips the checkpoint.
        self._last_round = number
        self._last_time = now
        self._has_been_due = True

        member = self._state_machine.member
        if not member.roster.is_leader(member.rank or 0):
            return
        if busy and not has_just_led:
            if is_late:
                log_skipped(number, "the previous one is still being written")
        elif self._state_machine.member.holds_model and not self._folder.is_dir():
            self.failures.note("servers", number, f"worker {self._rank} cannot find the directory {self._folder}")
        else:
            self._announced.add(moment)
            message = AnnounceSnapshot(sequence=0, rank=self._rank, round=moment)
            self._calls.start("announcing a checkpoint", to_all_servers(self._num_servers, message))

    def note_stall(self, key: Key, store_round: int, key_round: int) -> None:
        """Record a step that trains `key` in its round `key_round`, and so does not advance the `store_round`.

        A round has at most one checkpoint, so none is written meanwhile. A long stall counts as one failure, and raises
        CheckpointError in a job that has written no checkpoint.
        """
        now = time.monotonic()
        if self._stall_began is None:
            self._stall_began = now

        is_long = now - self._stall_began >= max(MIN_STALL_SECONDS, MAX_FAILURES * self._interval(busy=False))
        if is_long and store_round - key_round > max(MAX_LAG_ROUNDS, self._every):
            self._stall_began = math.inf
            cause = (
                f"kv.round does not advance, because key {key!r} has completed fewer rounds than keys that are no "
                "longer pushed. Push one key in every step from the first to the last, such as a loss that is created "
                "with kv.init('loss', 0.0, trainable=False)"
            )
            self.failures.note("servers", store_round, cause)
            self.failures.give_up("servers", cause)
        if self._is_required:
            self.failures.check()

    def _is_busy(self) -> bool:
        """Return whether the previous checkpoint is still being written, by this worker or by the servers.

        This also drops the tasks that are not being written from `_writers`.
        """
        self._writers = [writer for writer in self._writers if writer.is_being_written]
        return bool(self._writers) or (self._writing is not None and not self._writing.done())

    def copy_if_announced(self, moments: Collection[int], number: int, user_state: UserState) -> CheckpointCopy | None:
        """Copy the state for the checkpoint of round `number`, if one was announced for any of `moments`.

        Return None if none was, if this worker is too far behind with its files, or if copying fails.
        """
        busy = self._is_busy()

        # This worker leads if it has announced one of these moments itself, and follows if another worker has.
        leads = any(moment in moments for moment in self._announced) and not busy
        self._announced = {moment for moment in self._announced if moment > max(moments)}
        # The leader does not know how far the others are with their files, so they may be one behind.
        may_follow = len(self._writers) <= 1 or self.is_urgent
        follows = may_follow and any(moment in moments for moment in self._state_machine.snapshot_rounds)

        if not (leads or follows):
            return None
        return self._fill_copy(CheckpointCopy(number, leads, user_state))

    def copy_for_reserve(self, number: int, user_state: UserState) -> CheckpointCopy | None:
        """Copy the state of a round that has no checkpoint due. Return None if no copy can be made now.

        That is the case if checkpoints are off, if the model's memory or a large previous copy is still being written,
        or if the model cannot be serialized. The copy is marked `in_reserve`, and is not yet handed to `write`.
        """
        member = self._state_machine.member
        if not self.enabled or (member.holds_model and self._is_busy()):  # The model's memory is being written.
            return None
        return self._fill_copy(CheckpointCopy(number, member.roster.is_leader(self._rank), user_state, in_reserve=True))

    def _fill_copy(self, copy: CheckpointCopy) -> CheckpointCopy | None:
        """Serialize the registered state into `copy` and return it: the worker's own, and on the leader the model.

        Return None if the model cannot be serialized, or if a large previous copy is still being written.
        """
        # Under `LocalSteps`, this copy takes over the memory of a large previous one, once that is written.
        previous = None if self.follows_pushes or self.latest is None else self._latest_copy()
        if previous is not None and previous.is_large:
            if in_a_hurry.is_set() or not copy.in_reserve:  # The other workers write this round.
                self.join(SIGTERM_GRACE_SECONDS)
            if any(writer.is_being_written for writer in self._writers):
                if not copy.in_reserve:
                    text = "worker %d skips the checkpoint of round %d: it is still writing the previous one"
                    log.debug(text, self._rank, copy.number)
                return None
            copy.previous = previous

        if copy.leads:
            serialize = partial(self._worker.registry.states, replicated=True, periodic=True)
            model = self._serialized("copy of the model", copy, serialize)
            if model is None:
                return None
            # The next copy may reuse that memory while this one is in reserve.
            copy.model = {name: state.copy() for name, state in model.items()} if copy.in_reserve else model

        self.copy_own(copy)
        return copy

    def copy_own(self, copy: CheckpointCopy, names: Collection[str] | None = None) -> None:
        """Serialize this worker's own registered entries into `copy`: all of them, or those in `names`.

        This does nothing if `copy.own` is None. If serializing fails with a KVStoreError, `copy.own` becomes None.
        """
        if copy.own is not None:
            serialize = partial(self._worker.registry.states, replicated=False, periodic=True, names=names)
            all_optimizers = self._worker.registry.optimizers()
            optimizers = {
                name: keep_settings for name, keep_settings in all_optimizers.items() if names is None or name in names
            }
            copy.update_own(partial(self._serialized, "own copy", copy, serialize), optimizers)

    def _serialized(self, stage: Stage, copy: CheckpointCopy | None, serialize: Callable[[], T]) -> T | None:
        """Return the result of `serialize` for `copy`, or for a trial. Return None if it raises KVStoreError.

        State that cannot be serialized stays so, and therefore the job gives up at once if `stage` has never succeeded.
        Only the outcome of a checkpoint that is due is logged and counted.
        """
        if copy is not None and not copy.in_reserve:
            serialize = self.failures.watching(stage, copy.number, serialize)
        try:
            return serialize()
        except KVStoreError as error:
            self.failures.give_up(stage, error)
            return None

    def write(self, copy: CheckpointCopy, in_reserve: bool = False) -> None:
        """Start writing `copy` on the servers and in a thread, or with `in_reserve` have all of them hold it.

        Errors are logged and not raised. This worker must not have pushed since it made the copy, because that would
        change its residuals and the servers' state.
        """
        try:
            self._write(copy, in_reserve)
        except KVStoreError as error:
            if not in_reserve:
                self.failures.note("own files", copy.number, error)

    def _write(self, copy: CheckpointCopy, in_reserve: bool) -> None:
        """Notify the servers if this worker leads, add the codec state, and make `copy` the `latest` checkpoint.

        Its writing thread starts now, unless the copy is `in_reserve` and no stopping worker has asked for its round.
        """
        keys = self._worker.keys
        number = copy.number
        model = copy.model
        user_state = copy.user_state

        # The checkpoint has one part for each server, and one more for what only the leader holds.
        chunks = [CapturedChunk(name, data.shape, 0, 0, {VALUE: data}) for name, data in model.items()]
        if copy.leads:
            restored: Collection[Key] = ()
            if self.resumption is not None:
                restored = self.resumption.restored_keys
                chunks += self.resumption.uninitialized_chunks()
            trained = [key for key in keys.values() if key.round or key.key in restored]
            self._tell_servers(copy, trained, bool(chunks), in_reserve)

        # Collect the codec state, without the residuals of aborted rounds, and measure the size of the copy.
        for key in keys.values():
            if key.has_aborted_residual:
                key.encoder.forget_unsent()  # The key's next push would do the same.
        codec_arrays = self._worker.codec_states(increments=False)
        copied_states = (model, copy.own or {}, *codec_arrays.values())
        self._copied_bytes = sum(array.nbytes for states in copied_states for array in states.values())

        # Once a worker has written a file, it writes even an empty one, because a missing file counts as lost.
        self._writes_own_file |= bool(codec_arrays or copy.own)
        has_own_file = self._writes_own_file and copy.own is not None

        checkpoint = PeriodicCheckpoint(
            self._folder, number, job_hash(self._state_machine.member.job), self._num_servers + 1
        )

        # The next round needs the memory of a large copy, so it is written without pauses.
        pauses = 0.0 if copy.is_large and not self.follows_pushes else PAUSE_BUDGET

        def write() -> None:
            """Write this worker's own file, and on the leader the replicated model's part.

            Runs in the writing thread.
            """
            own = copy.own_to_write()  # It may have been corrected while it was in reserve.
            content = None
            if has_own_file and own is not None:
                if copy.has_newer_moments:
                    text = "worker %d saves round %d with its optimizer's moments of the next round, which has begun"
                    inform(text, self._rank, number)
                content = Checkpoint(codec_arrays | {name: {VALUE: state} for name, state in own.items()})

            self.own_files.write(checkpoint, content, copy.servers_part, pauses)
            if chunks:
                write_part(
                    periodic=checkpoint,
                    part=self._num_servers,
                    chunks=chunks,
                    optimizer={},
                    user_state=user_state,
                    earlier_jobs=self._earlier_jobs,
                    absent=(),
                    upload_rate=self._upload_rate,
                    num_workers=self._worker.num_workers,
                )

        # A worker with nothing to write gets a task without an action.
        watched = self.failures.watching("own files", number, write)
        self.latest = task = CheckpointWriteTask(
            number, watched if has_own_file or chunks or copy.servers_part else None
        )
        self._latest_copy = weakref.ref(copy)
        copy.previous = None

        if not in_reserve or number in self._wanted_rounds:
            task.start()
        self._writers = [*(writer for writer in self._writers if writer.is_being_written), task]

    def _tell_servers(self, copy: CheckpointCopy, keys: list[DistKey], with_model: bool, in_reserve: bool) -> None:
        """Send each server a `TakeSnapshot` with the rounds of its `keys`, without waiting for the answers.

        `with_model` says that this worker writes one more part. With `in_reserve`, the servers hold the checkpoint
        instead of writing it. Otherwise the outcome is recorded in `failures`.
        """
        number = copy.number

        def failed(error: KVStoreError) -> None:
            """Record the servers' error for a checkpoint that was due, or turn off checkpoints that nobody needs."""
            if error.has_checkpoints:  # Another worker may have led until now.
                self.failures.succeeded.add("servers")
            if isinstance(error, ConfigError) and not self._is_required:
                self.enabled = False
            elif not (in_reserve or isinstance(error, ClosedError)):
                self.failures.note("servers", number, error)

        message = TakeSnapshot(
            sequence=0,
            rank=self._rank,
            round=number,
            user_state=copy.user_state,
            with_model=with_model,
            in_reserve=in_reserve,
        )
        requests = []
        for server in range(self._num_servers):
            rounds = {key.key: key.round for key in keys if server in key.servers}
            requests.append(Request(server_address(server), message, to_frames(rounds)))

        handle = self._calls.start(f"checkpoint of round {number}", requests, failed=failed, longer=WRITE_TIMEOUT)
        if not in_reserve:
            self._writing = handle
            handle.add_done_callback(lambda done: self.failures.note("servers", number) if done.succeeded() else None)

    def _is_time(self, rounds: int, now: float, busy: bool) -> bool:
        """Return whether a checkpoint is due after `rounds` rounds. `busy` says if the last one is still being written.

        An urgent request comes first, and then the minimum interval that uploads need. After that, the user's number of
        rounds decides if there is one, and otherwise the time since the last checkpoint.
        """
        if self.is_urgent and not (busy or self._announced):
            return True
        if self._upload_rate and self._has_been_due and now - self._last_time < self._upload_seconds():
            return False
        if self._every:
            # A checkpoint is due if a multiple of `_every` has been passed since the last one.
            return rounds // self._every > self._last_round // self._every
        seconds = now - self._last_time
        return seconds >= MIN_INTERVAL_SECONDS and seconds >= self._interval(busy)

    def _interval(self, busy: bool) -> float:
        """Return the seconds between checkpoints, and at least `USUAL_INTERVAL_SECONDS` if `busy`.

        It is `interval_for` of the bytes of all keys, or of the bytes of this worker's last copy if those are more.
        """
        seconds = interval_for(max(sum(key.nbytes for key in self._worker.keys.values()), self._copied_bytes))
        return max(seconds, USUAL_INTERVAL_SECONDS) if busy else seconds

    def _upload_seconds(self) -> float:
        """Return the minimum seconds between two checkpoints that their upload needs, from their estimated size.

        The servers are assumed to write three float32 arrays for each key, as with Adam.
        """
        # Three float32 arrays take 12 bytes for each element.
        server_bytes = 12 * sum(key.elements for key in self._worker.keys.values())
        return upload_seconds(server_bytes + self._uploading_workers * self._copied_bytes, self._upload_rate)
