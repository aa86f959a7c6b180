"""`StoreView`: `local.kvstore` in a replica of several processes, where not every process is a worker of a store."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from os import PathLike, environ, fspath
from typing import Any

from kvstore.bindings.torch.communication.store import open_store
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.layout import has_more_workers_than
from kvstore.checkpoint import shard_files
from kvstore.errors import CheckpointError, ConfigError, PeerLeftError, PeerLostError
from kvstore.launchers.place import foreign_local_rank
from kvstore.local.store import LocalStore
from kvstore.store import KVStore
from kvstore.values.progress import UserState

_PROCESS_METHODS = ("stats", "metrics", "log", "num_dead_node", "is_capable", "average", "on_change", "close")
"""The methods that each process answers from its own store. A follower's store has sent nothing."""
_WORKER_METHODS = (
    *("set_optimizer", "set_learning_rate", "save_optimizer_states", "load_optimizer_states"),
    *("set_gradient_compression", "clear_gradient_compression"),
)
"""The methods that concern the rounds of `LocalSteps`, and that a follower therefore ignores."""


class StoreView:
    """Imitates a store in which every process is a worker, so that `rank`, for example, identifies the process.

    Calls that exchange the script's own keys go to a real store of that kind, which is created on first use.
    """

    def __init__(self, link: WorkerLink, name: str, finish_load: Callable[[], None]) -> None:
        """Create the view, and copy the leader's resume state to all processes, each of which must call this.

        `name` is the store's type. `finish_load` is called in every process after a `load`.
        """
        self._link = link
        self.type = name
        self._placement = link.placement
        self.rank = link.placement.rank
        self.num_slots = link.placement.processes
        self._finish_load = finish_load

        # A follower has no store of the job, so a local one answers for it.
        self._store: KVStore = link.layout.store or LocalStore("device")
        self.workers_replaceable: bool = link.replica.leader_value(self._store.checkpoints.workers_replaceable)
        """Whether the replicas' job can replace workers. Reading it from `checkpoints` would create `store_of_all`."""
        self.refresh()

    @property
    def num_workers(self) -> int:
        """The number of processes. As with `KVStore.num_workers`, an elastic job refuses to shard its data by it."""
        self._store.participation.has_read_num_workers = True
        return self.num_slots

    @property
    def workers(self) -> tuple[int, ...]:
        """The ranks of the processes whose replicas were present at the last round.

        They are derived from the worker's last status in a nested layout, where each replica has its own process group.
        In any other layout, they are all ranks.
        """
        # In a nested layout, each replica has its own process group and is one worker of the job.
        if not self._placement.is_nested:
            return tuple(range(self.num_slots))
        size = self._placement.size
        return tuple(worker * size + position for worker in self._link.status.workers for position in range(size))

    @property
    def round(self) -> int:
        """The number of the store's rounds, as of the worker's last status."""
        return self._link.status.rounds

    @property
    def local_rank(self) -> int:
        """The process's rank on its machine according to the launcher, or else its position in the replica."""
        launcher_rank = foreign_local_rank(environ)
        return self._placement.position if launcher_rank is None else launcher_rank

    @property
    def user_state(self) -> UserState:
        """The `user_state` of this process's store. A follower's is the copy that `refresh` has made."""
        return self._store.user_state

    @user_state.setter
    def user_state(self, state: UserState) -> None:
        """Replace the `user_state` of this process's store, without any communication."""
        self._store.user_state = state

    @property
    def store_of_all(self) -> KVStore:
        """The store in which every process is a worker, opened on first use. `open_store` reads this property.

        It raises `ConfigError` if the replica's process group is one worker of the job.
        """
        if self._placement.is_nested:
            raise ConfigError(
                "the processes of this replica are one worker of the job, so they cannot exchange keys of their "
                "own: use torch.distributed within the machine, and local.finish() to get one model"
            )
        return open_store(self.type)

    def refresh(self) -> None:
        """Copy `joined_at`, `replaces` and `user_state` from the leader's store. Every process must call this."""
        store = self._store
        state = self._link.replica.leader_value((store.joined_at, store.replaces, store.user_state))
        self.joined_at, self.replaces, self.user_state = state

    def barrier(self) -> None:
        """Wait for all processes of this replica, and then, through its worker's store, for the other replicas."""
        self._link.replica.barrier("kvstore.barrier")
        self._link.replica.run_on_all_ranks(self._store.barrier)

    def save(self, path: str | PathLike[str]) -> None:
        """Have the worker save the store, as `KVStore.save` does. Every process must call this.

        With a job per shard, each shard gets its own set of files, PATH.shardN.
        """
        self._link.replica.barrier("kvstore.save")
        if self._placement.job_per_shard:
            self._save_shard(path)
            return
        self._link.run(lambda worker: worker.kvstore.save(path))

    def load(self, path: str | PathLike[str]) -> None:
        """Have the worker load a checkpoint, as `KVStore.load` does, and then update every process of the replica."""
        self._link.run(lambda _: self._load_as_worker(path))
        self._finish_load()
        self.refresh()

    def __getattr__(self, name: str) -> Any:
        """Forward a store attribute to this process's store, or to `store_of_all` if it exchanges the script's keys.

        A follower gets a no-op for the methods that configure rounds. Private names, and names that `KVStore` lacks,
        raise `AttributeError`.
        """
        if name in _WORKER_METHODS and self._placement.is_follower:
            return lambda *arguments, **keywords: None
        if name in _PROCESS_METHODS or name in _WORKER_METHODS:
            return getattr(self._store, name)
        if name.startswith("_") or not hasattr(KVStore, name):
            raise AttributeError(f"a store has no attribute {name!r}")
        return getattr(self.store_of_all, name)

    def _save_shard(self, path: str | PathLike[str]) -> None:
        """Save this process's shard of the model, and keep the previous files until all shards have been saved."""

        def in_first_process(action: Callable[[], None]) -> None:
            """Run `action` on rank 0 while all other processes wait, and ignore replicas that are gone."""
            action = action if self._placement.rank == 0 else lambda: None
            with suppress(PeerLostError, PeerLeftError):  # `save` continues without a replica that is gone.
                self._link.layout.run_on_all_replicas(action, "the shards' files", f"{fspath(path)} was not saved")

        in_first_process(partial(shard_files.keep_previous, path))
        with self._link.call():
            self._store.save(shard_files.shard_file(path, self._placement.position))
        in_first_process(partial(shard_files.drop_previous, path))

    def _load_as_worker(self, path: str | PathLike[str]) -> None:
        """Load the checkpoint at `path`, or this shard's file of it, into the worker's store.

        A replica with followers raises `CheckpointError` if every process was a worker in the job that saved it.
        """
        placement = self._placement
        if placement.has_followers and has_more_workers_than(fspath(path), placement.processes - 1):
            raise CheckpointError(
                f"{fspath(path)} was saved by a job in which each of the {placement.processes} processes was a worker. "
                "To continue it, pass kvstore=kvstore.create('dist_sync') to LocalSteps",
                path=fspath(path),
            )
        self._store.load(shard_files.file_to_load(path, placement.position) if placement.job_per_shard else path)
