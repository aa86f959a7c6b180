"""`DistCheckpoints`: `store.checkpoints` of a distributed store. It connects the store to the rest of this package."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from kvstore.checkpoint.finished import Finished, read_finished
from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.interface import Checkpoints
from kvstore.checkpoint.layouts import source_of
from kvstore.checkpoint.periodic import is_named, resumed
from kvstore.checkpoint.placement import MachinePlacement
from kvstore.checkpoint.registry import Entry
from kvstore.checkpoint.start import Origin, Start
from kvstore.config import Config
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.checkpoint.load import CheckpointLoader
from kvstore.distributed.checkpoint.own_files import OwnFiles
from kvstore.distributed.checkpoint.periodic import PeriodicWriter
from kvstore.distributed.checkpoint.resume import Resumption
from kvstore.distributed.checkpoint.save import Saver
from kvstore.distributed.checkpoint.steps import DistStepCheckpoints
from kvstore.distributed.checkpoint.stop import StopCheckpoint
from kvstore.distributed.checkpoint.worker_state import WorkerState
from kvstore.distributed.key import DistKey
from kvstore.distributed.settings import JobSettings
from kvstore.distributed.worker import WorkerStateMachine
from kvstore.errors import (
    ConfigError,
    KVStoreError,
    NotSupportedError,
    OperationTimeoutError,
    PeerLeftError,
    PeerLostError,
)
from kvstore.group.command import Command
from kvstore.group.description import Subject, decode
from kvstore.group.initial_weights import InitialWeights
from kvstore.group.mismatch import accepts_mismatch
from kvstore.network.addresses import is_on_another_host
from kvstore.optimizer.spec import OptimizerSpec
from kvstore.runtime.state_machine import server_address
from kvstore.runtime.termination import SigtermWatch
from kvstore.runtime.thread import AtExit
from kvstore.shared_types import Key, Role
from kvstore.values.dtypes import NDArray


class DistCheckpoints(Checkpoints):
    """A distributed store's `checkpoints` object, which sets up resuming, periodic checkpoints, `save` and `load`.

    The store holds its lock when it calls `before_push`, `save`, `save_optimizer` and `load`, and when it uses
    `resumption`.
    """

    def __init__(
        self,
        config: Config,
        state_machine: WorkerStateMachine,
        calls: OperationRunner,
        settings: JobSettings,
        keys: Mapping[Key, DistKey],
        locked: Callable[[], contextlib.AbstractContextManager[None]],
        sync: bool,
    ) -> None:
        """Open the checkpoint that the job resumes from, if any, and set up periodic checkpoints.

        With periodic checkpoints, this also starts watching for SIGTERM. A replacement worker fetches the user state
        from server 0. `locked` returns a context that holds the store's lock. Without `sync`, there are no common
        rounds, and so no periodic checkpoints.
        """
        super().__init__()
        self._config = config
        self._member = state_machine.member
        self._locked = locked
        self._calls = calls
        self._settings = settings
        self._keys = keys
        self._group = settings.group
        self.periodic = bool(config.checkpoint_dir)
        self.round_offset = 0
        """The number of rounds that the training had before this job."""
        self.resumption: Resumption | None = None

        # The incarnation counts the processes that held this rank before.
        is_replacement = self._member.incarnation > 0
        self.elastic = bool(config.max_workers)
        self._own_files = OwnFiles(config, self._member)

        # A replacement restores nothing from the checkpoint, and gets the current user state from the servers.
        if config.resume:
            checkpoint, self.user_state = resumed(config.resume)
            self.round_offset = checkpoint.round
            self.is_named = is_named(config.resume)
        if (self.periodic or config.resume) and sync and not is_replacement:
            self.initial_weights = InitialWeights(lambda: self.library_state, self._member.rank == 0, self.is_named)

        if config.resume and not is_replacement:
            finished = read_finished(checkpoint)
            self._compare_command(finished)

            # Find this worker's own file in the checkpoint, and prepare to restore the state as the script defines it.
            own_file = self._own_files.match_resumed(self._group)
            self.resumption = Resumption(self._worker(), source_of(checkpoint), own_file, self.is_named, self.elastic)
            self.start = Start(
                Origin.CHECKPOINT,
                is_elastic=self.elastic,
                lacks_own_file=bool(self.resumption.restorer.own_file_problem),
                was_finished=self._member.rank == 0 and finished is not None,
            )
        if self.initial_weights is not None and not self.library_state.command:
            self.library_state.command = Command.of_process().encode()
        if is_replacement:
            self.start = Start(Origin.RUNNING_JOB, is_elastic=self.elastic)
            self.user_state = settings.status(server_address(0)).user_state

        self._writer = PeriodicWriter(
            worker=self._worker(),
            config=config,
            state_machine=state_machine,
            own_files=self._own_files,
            round_offset=self.round_offset,
            enabled=self.periodic and sync,
        )
        self._writer.resumption = self.resumption
        self.failures = self._writer.failures
        self.on_stop = StopCheckpoint(self._writer, calls, self._member)

        # On SIGTERM, `on_stop` saves a last checkpoint.
        self._watch: SigtermWatch | None = None
        if self._writer.enabled:
            self._watch = SigtermWatch(self.on_stop.save)
            self.steps = DistStepCheckpoints(
                self._worker(), self._writer, lambda: self.user_state, locked, config.num_servers
            )

            # The exit status of the process is not that of a worker in another thread.
            if threading.current_thread() is threading.main_thread():
                AtExit(self._writer.at_exit)

    def _compare_command(self, finished: Finished | None) -> None:
        """Compare this worker's command with that of the resumed training, and record the one for later checkpoints.

        All workers that begin the job call this. `finished` is the training's `finished` file, if this worker sees one.
        If the checkpoint has no description of its data, a difference raises MismatchError on all of them.
        """
        command = Command.of_process()
        difference = ""
        if finished is not None and finished.command is not None:
            difference = command.difference_from_finished(finished.command)
        elif self.library_state.command:
            first = Command.decode(self.library_state.command)
            difference = command.difference_from_unfinished(first)
            if not difference:
                # The record keeps the first inputs, since later commands may name the training's own files.
                command = msgspec.structs.replace(first, script=command.script)
        self.library_state.command = command.encode()

        # Machines may have data of their own, and any of them may have written the record, so one match is enough.
        # If the training has finished, only the workers that know it can judge.
        vote = finished is not None, "" if self.is_named or accepts_mismatch() else difference
        votes = self._group.all_gather(vote, "the checkpoint's command", tuple[bool, str]).values()
        is_finished = any(knows_end for knows_end, _ in votes)
        self.command_difference = min((text for knows_end, text in votes if knows_end == is_finished), default="")

        if Subject.DATA not in decode(self.library_state.description):
            self.refuse_other_command()

    @property
    def periodic_due(self) -> bool:
        """Whether a periodic checkpoint has been announced for the end of the current step.

        It is always False under `LocalSteps`, which chooses the moment itself.
        """
        return self._writer.due

    @property
    def workers_replaceable(self) -> bool:
        """Whether the job continues when workers are lost, as it does if it has a `min_workers`."""
        return self._member.min_workers > 0

    def placement(self) -> MachinePlacement:
        """Return which of the job's processes start on this machine, and where its periodic checkpoints go.

        A worker knows only of the lower local ranks, so only the last worker on a machine counts them all.
        """
        config = self._config
        servers = self._member.servers
        local_workers = 1
        local_servers = 0

        # A late worker finds the others' memory already in use.
        if not self._member.incarnation:
            local_workers = (config.local_rank or 0) + 1
            local_servers = sum(not is_on_another_host(server, config) for server in servers)

        if not self._writer.enabled:
            return MachinePlacement(local_workers, local_servers / len(servers))

        # Without access to the job's checkpoint folder, this worker writes to its machine's own disk.
        folder = Path(config.checkpoint_dir)
        if config.gateway or not os.path.isdir(folder):  # noqa: PTH112  # `Path.is_dir` may raise
            keeps_copy = self._writer.local_copy is not None
            return MachinePlacement(
                local_workers, local_servers / len(servers), self._own_files.local_disk.folder, True, keeps_copy
            )
        return MachinePlacement(local_workers, local_servers / len(servers), folder)

    def register(self, name: str, entry: Entry) -> NDArray | None:
        """Include an object in checkpoints, and return the state that was already read for `name`, or None.

        Raise ConfigError for a replicated entry in an elastic job. Log a warning if the entry's state is missing
        because this worker's file could not be read.
        """
        if self.elastic and entry.replicated:
            raise ConfigError(
                "a job with --max-workers needs the model on its servers, where joiners download it, but only the "
                "workers hold it with DistributedOptimizer or a torch.optim optimizer in Trainer: use LocalSteps, or "
                "launch without --max-workers"
            )

        state = super().register(name, entry)
        if entry.serialize_periodic is not None:
            self._writer.include(entry)

        # An entry that can be restored should have had a state in this worker's own file.
        is_missed = state is None and entry.restore is not None and not (entry.replicated or self.lacks_own_checkpoint)
        if self.resumption is not None and is_missed:
            self.resumption.restorer.warn_of_own_file()
        return state

    def set_optimizer(self, spec: OptimizerSpec, table: Key | None) -> None:
        """Record the learning rate of the optimizer that the script has just set, and restore its state if resuming.

        `table` names a row-sparse key if `spec` is that key's own optimizer.
        """
        rate = (table, spec.params.get("learning_rate"), dict(spec.lr_mult))
        is_new_rate = None if self.initial_weights is None else self.initial_weights.note_setting(rate)
        if self.resumption is not None:
            self.resumption.set_optimizer(spec, table, is_new_rate)

    def forget_earlier_run(self) -> None:
        """Discard the unrestored parts of the resumed checkpoint, and release the earlier run's entries."""
        super().forget_earlier_run()

        # A later run may begin from an earlier one's result. Its name identifies it instead.
        self.initial_weights = None
        del self.library_state.initial_weights
        if self.resumption is not None:
            self.resumption = self._writer.resumption = None
            self.registry.unclaimed = {}
        self._writer.unpin()

    def save_servers(self, path: Path) -> Checkpoint:
        """Flush pushes, write the servers' state to `path` on the lowest live rank, and return the codec state.

        Every caller flushes and gets its own codec state, but only the lowest live rank writes. This is not a
        collective.
        """
        with self._locked():
            self._calls.flush()

            # This is not a collective, so replacement workers count too.
            lower_ranks = range(self._member.rank or 0)
            is_lowest = all(self._member.roster.worker(rank).gone is not None for rank in lower_ranks)
            return Saver(self._worker()).save_servers(path, writes=is_lowest)

    def latest_worker_state(self, ranks: Sequence[int]) -> tuple[str, Checkpoint] | None:
        """Return a description and the content of the latest periodic file of one of `ranks`, or None.

        The search covers the checkpoint directory, then the local disk, and in an elastic job the resumed checkpoint.
        """
        return self._own_files.latest(ranks)

    def before_push(self, pushed: Sequence[DistKey]) -> None:
        """Let a resumed job restore the state of the pushed keys, and take a periodic checkpoint if one is due."""
        if self.resumption is not None:
            self.resumption.before_push(pushed)
        self.initial_weights = None  # The values of later keys may be results of the training.
        self._writer.before_push(pushed, dict(self.user_state))

    def close(self) -> None:
        """Stop watching for SIGTERM, and drop the checkpoint in reserve. Call this before the worker leaves the job.

        It also releases the pinned registry entries. Files that are still being written are awaited by
        `finish_writing`.

        It waits for a checkpoint that SIGTERM has already asked for.
        """
        if self._watch is not None:
            self._watch.close()
        self._writer.latest = None
        self._writer.unpin()

    def finish_writing(self) -> None:
        """Wait until this worker's files are written, since a program may resume from them or copy them next.

        The writers skip their pauses meanwhile. The wait ends silently after the store's timeout.
        """
        self._writer.finish(self._config.timeout)

    def skip_missed(self) -> None:
        """Skip the periodic checkpoints that were announced for rounds which this worker has missed.

        This only advances the `PeriodicWriter`'s current step to the keys' rounds.
        """
        self._writer.skip_missed()

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write a checkpoint to `path`. Every rank must call this."""
        self._saver().save(Path(path), dict(self.user_state))

    def save_optimizer(self, path: str | os.PathLike[str], dump_optimizer: bool) -> None:
        """Write the optimizer's state to `path`. Every rank must call this."""
        self._saver().save_optimizer(os.fspath(path), dump_optimizer)

    def _saver(self) -> Saver:
        """Flush this worker's pushes, wait for all ranks, and return a `Saver` that reports a failed push to them."""
        push_error = None
        try:
            self._calls.flush()
        except KVStoreError as error:
            push_error = error
        self._barrier()
        return Saver(self._worker(), push_error)

    def load(self, path: str | os.PathLike[str], values: bool) -> Checkpoint:
        """Wait for all ranks, discard the periodic checkpoints in memory, and load `path` with a `CheckpointLoader`.

        Without `values`, only the optimizer's state is loaded. Return the checkpoint's header.
        """
        self._barrier()
        self.steps.discard()
        self._writer.latest = None
        return CheckpointLoader(self._worker(), path, values).load()

    def _worker(self) -> WorkerState:
        """Return a `WorkerState` of this worker, with the ranks whose original processes are still in the rounds."""
        member = self._member
        num_workers = self._config.num_workers
        slots = {rank: member.roster.worker(rank) for rank in range(num_workers)}
        live_ranks = tuple(rank for rank, slot in slots.items() if slot.in_rounds and slot.incarnation == 0)
        return WorkerState(
            calls=self._calls,
            settings=self._settings,
            keys=self._keys,
            registry=self.registry,
            rank=member.rank or 0,
            num_workers=num_workers,
            live=live_ranks,
        )

    def _barrier(self) -> None:
        """Flush this worker's pushes and wait for all ranks, so that no state changes during a save or load.

        A lost or departed worker is no error, because the remaining state can still be saved.

        Raises:
            NotSupportedError: This is a replacement worker.
            PeerLostError: A server or the scheduler was lost.
            OperationTimeoutError: Another rank did not arrive in time.
        """
        if self._member.incarnation > 0:
            raise NotSupportedError(
                f"rank {self._member.rank} is a replacement worker, and cannot take part in save or load: launch the "
                "job with --checkpoint-dir instead",
                rank=self._member.rank,
            )

        # A lost server or scheduler makes the checkpoint impossible, so say what the user can still save.
        for process in self._member.roster.gone():
            if process.lost and process.role != Role.WORKER:
                name = f"server {process.rank}" if process.role == Role.SERVER else "the scheduler"
                raise PeerLostError(
                    f"cannot save: {name} was lost, and with it the values and optimizer state on the servers. This "
                    "worker's own arrays still hold the values that it last pulled: save those, for example with "
                    "numpy.savez or torch.save",
                    role=process.role.value,
                    rank=process.rank,
                    age=process.age,
                )

        self._calls.flush()
        try:
            with contextlib.suppress(PeerLostError, PeerLeftError):
                self._settings.barrier()
        except OperationTimeoutError as error:
            raise OperationTimeoutError(f"{error}. Every rank must call save and load", **error.facts) from None
