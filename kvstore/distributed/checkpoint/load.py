"""`kv.load` and `load_optimizer_states` in a distributed job: restores a checkpoint of either layout at once.

All ranks first read and validate, so that either all of them load the checkpoint or none does. The lowest live rank
reads the servers' state. The others read its header, which says what their own files must hold.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from functools import cached_property

from kvstore.checkpoint.format import USER_STATE, Checkpoint, read_header
from kvstore.checkpoint.layouts import SavedFile, find_checkpoint
from kvstore.checkpoint.state import check_trainable, load_state, own_optimizers
from kvstore.compression.encoder import KeyEncoder
from kvstore.distributed.checkpoint.restore import Restorer, extents
from kvstore.distributed.checkpoint.server_state import KeyState
from kvstore.distributed.checkpoint.worker_state import WORKERS, WorkerState, has_increments, is_increment_state
from kvstore.distributed.key import DistKey
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.rows.state import own_optimizer
from kvstore.errors import CheckpointError, MismatchError
from kvstore.optimizer.spec import OptimizerSpec, create_optimizer
from kvstore.shared_types import Key
from kvstore.values.progress import check_user_state
from kvstore.values.state import CODEC


class CheckpointLoader:
    """One rank's part in one collective `load`. Without `values`, only the optimizer's state is loaded."""

    def __init__(self, worker: WorkerState, path: str | os.PathLike[str], values: bool) -> None:
        """Keep the arguments, with an empty header and no state. No file is read until `load`."""
        self._worker = worker
        self._path = path
        self._values = values
        self._header = Checkpoint()
        self._encoders: dict[Key, KeyEncoder] = {}
        """The new encoders with the restored codec state. `load` installs them once all ranks have succeeded."""
        self._servers = Checkpoint()
        """The servers' state, on the leader."""
        self._optimizer: OptimizerSpec | None = None
        """The optimizer that the leader installs with that state."""

    @cached_property
    def _restorer(self) -> Restorer:
        """The `Restorer` of the checkpoint at `path`, which is located on first use."""
        path = self._path
        return Restorer(self._worker, path if isinstance(path, SavedFile) else find_checkpoint(os.fspath(path)))

    def load(self) -> Checkpoint:
        """Load the checkpoint together with all other ranks, and return its header with this rank's registered state.

        Raises:
            CheckpointError: A file cannot be read or does not fit, here or on another rank, and nothing was changed. Or
                writing to the servers failed on another rank. The message says which.
            ConfigError: The file holds no optimizer, only its state, and none is set.
        """
        worker = self._worker
        name = os.fspath(self._path)
        unchanged_note = f"{name} was not loaded, and nothing was changed"
        partial_note = f"{name}: the servers may now hold a partially loaded state; call load or broadcast again"
        group = worker.settings.group

        # All ranks read and validate, and check that they have the same checkpoint.
        group.run_on_all_ranks(self._read, "load", unchanged_note)
        try:
            group.check_equal(self._identity(), "load")
        except MismatchError as error:
            raise CheckpointError(f"{unchanged_note}: {error}") from error

        # Restore the registered objects, then the servers, and last this worker's encoders.
        if self._values:
            with ExitStack() as stack:
                restoring = worker.registry.restoring(self._header, str(self._restorer.source))
                group.run_on_all_ranks(lambda: stack.enter_context(restoring), "state loaded", unchanged_note)
        group.run_on_all_ranks(self._write_servers, "loaded", partial_note)

        for key, encoder in self._encoders.items():
            worker.keys[key].encoder = encoder
        if self._values and worker.leads:
            self._restorer.warn_of_absent_ranks()

        # The leader, which is the lowest live rank, may have installed other optimizers, so all ranks refresh what they
        # know.
        worker.settings.learn_optimizer()
        worker.settings.with_own_optimizer.update(filter(self._header.has_own_optimizer, self._header.tables))
        return self._header

    def _read(self) -> None:
        """Read and validate the header, the servers' state on the leader, and with `values` this rank's file.

        The results are kept in this loader. Neither the store nor the servers change yet.
        """
        source = self._restorer.source
        if self._worker.leads:
            self._read_servers()

        # Without `values`, a saved file is one of optimizer state, whose header is read directly.
        is_optimizer_file = isinstance(source, SavedFile) and not self._values
        self._header = header = read_header(os.fspath(self._path)) if is_optimizer_file else source.header()
        if self._values:
            check_user_state(header.extra.get(USER_STATE, {}))
            self._read_own()

    def _identity(self) -> str:
        """Return a phrase for the ranks to compare, with the header's digest, or else the checkpoint's round."""
        if self._header.digest:
            return f"the file with digest {self._header.digest}"
        return f"round {self._restorer.source.round}"

    def _read_servers(self) -> None:
        """Read the values and optimizer state for the servers, and check them against the store's keys and optimizers.

        The results are kept in `_servers` and `_optimizer`. The servers are asked for their current optimizers, but
        nothing is written to them.

        Only the leader calls this. Raise CheckpointError if the saved optimizer needs whole arrays, but a key is
        sharded.
        """
        keys = self._worker.keys.values()
        source = self._restorer.source

        # The saved state is checked against the installed optimizers: the store's, and those of single row-sparse keys.
        spec = self._worker.settings.optimizer()
        installed = None if spec is None else create_optimizer(spec)
        table_specs = {key.key: own_optimizer(self._worker.calls, key) for key in keys if isinstance(key, RowKey)}
        table_optimizers = {
            key: None if table_spec is None else create_optimizer(table_spec) for key, table_spec in table_specs.items()
        }
        self._servers, optimizer = load_state(
            source, extents(keys), installed, values=self._values, tables=table_optimizers
        )
        check_trainable(str(source), self._servers, [key.key for key in keys if key.trainable])

        # The checkpoint's optimizer is installed later, if it has one and that suits the placement of the keys.
        if self._servers.optimizer is None or optimizer is None:
            return
        sharded = [key.key for key in keys if not key.on_one_server and len(key.chunks) > 1]
        if optimizer.whole and sharded:
            raise CheckpointError(
                f"{source}: its optimizer {optimizer.spec.name!r} requires whole arrays, but key {sharded[0]!r} is "
                "sharded across servers: call set_optimizer before init",
                path=str(source),
                key=sharded[0],
            )
        self._optimizer = optimizer.spec

    def _read_own(self) -> None:
        """Read this rank's file, and put its codec state into new encoders, which are not installed yet.

        The file's registered state is added to the header. Raise CheckpointError if it has a key that the store lacks.
        """
        worker = self._worker
        restorer = self._restorer
        source = self._restorer.source
        restorer.read_own(required=isinstance(source, SavedFile))
        if source.ranks():  # Otherwise no worker had state of its own.
            restorer.warn_of_own_file()
        if unknown_keys := [name for name in restorer.own.arrays if name not in worker.keys]:
            file = str(source.worker_file(worker.rank))
            text = f"{file}: it has state for key {unknown_keys[0]!r}, which is not in this store: call init first"
            raise CheckpointError(text, path=file, key=unknown_keys[0])

        # Build each key's new encoder. `earlier` is the number of rounds that the key had before this job's own.
        saved_rounds = self._header.rounds | restorer.own.rounds
        for key in worker.keys.values():
            if has_increments(self._header.arrays.get(key.key, ())):
                self._check_increments(key.key)
            encoder = self._encoders[key.key] = restorer.restore_encoder(key.new_encoder(), increments=True)
            # The round offset must be equal on all ranks, so it changes only if they all load.
            encoder.earlier = saved_rounds.get(key.key, 0) - key.round if worker.all_live else key.encoder.earlier
        self._header.registered |= restorer.own.registered

    def _check_increments(self, key: Key) -> None:
        """Raise CheckpointError unless the saved sum of increments of `key` can be continued.

        That needs the same number of workers, and the codec state of every rank that contributed to the sum.
        """
        path = str(self._restorer.source)
        workers = self._header.extra.get(WORKERS)
        if workers != self._worker.num_workers:
            raise CheckpointError(
                f"{path} contains sums of increments from {workers} workers, but this job has "
                f"{self._worker.num_workers}: load it with the same number of workers",
                path=path,
                key=key,
            )
        if not any(is_increment_state(name.removeprefix(CODEC)) for name in self._restorer.own.arrays.get(key, ())):
            raise CheckpointError(
                f"{path} contains the servers' sum of increments for key {key!r}, but there is no codec state in "
                f"{path}.rank{self._worker.rank}: keep the PATH.rankN files together",
                path=path,
                key=key,
            )

    def _write_servers(self) -> None:
        """On the leader, install the checkpoint's optimizers, and send its values and state to the servers."""
        if not self._worker.leads:
            return
        saved = self._servers
        keys = self._worker.keys.values()

        # Install the store's optimizer, and then those of single row-sparse keys.
        if self._optimizer is not None:
            self._worker.settings.restore_optimizer(self._optimizer)
        for table, table_optimizer in own_optimizers(os.fspath(self._path), saved).items():
            self._worker.settings.restore_optimizer(table_optimizer.spec, table)

        def state(key: DistKey) -> KeyState:
            """Return the saved arrays, update count and round offset of `key`."""
            round_offset = self._encoders.get(key.key, key.encoder).earlier
            return KeyState(key, saved.arrays.get(key.key, {}), saved.steps.get(key.key, 0), round_offset)

        # A full load skips keys without saved arrays. A load of the optimizer's state sends all keys.
        self._restorer.write_keys(
            keys, (key_state for key_state in map(state, keys) if key_state.arrays or not self._values)
        )
