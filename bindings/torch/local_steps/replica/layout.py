"""Decides which processes form replicas, and which of them are workers of a store.

| the model | replicas | workers |
|---|---|---|
| is not wrapped | each process | all processes |
| DDP on subgroups | the subgroups | the first process of each |
| DDP on all processes | machines, or `replica_size` processes; DDP is narrowed | the first process of each |
| FSDP2 | the meshes | all processes, in one job for each position in the mesh |

A job that exists already dictates its workers. Either each is a whole process group, as under `kvstore-server launch
-- torchrun`, or each process is one. A whole process group is one replica under DDP and FSDP2 alike, and its first
process is the worker. If each process is a worker, those that share a DDP send the same pseudo-gradient.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from kvstore import joined
from kvstore.bindings.torch.communication.launched import worker_name
from kvstore.bindings.torch.communication.store import Store, open_store
from kvstore.bindings.torch.internals import set_ddp_process_group
from kvstore.bindings.torch.local_steps.replica import wrappers
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.bindings.torch.model.sharding import check_averaging
from kvstore.checkpoint.layouts import find_checkpoint
from kvstore.config import ENVIRONMENT, Config, read_config
from kvstore.distributed.store import DistStore
from kvstore.errors import CheckpointError, ConfigError, JoinError
from kvstore.factory import store_name
from kvstore.group.group import SingleProcessGroup, ranks_by_host
from kvstore.launchers.adapters import find_adapter
from kvstore.launchers.place import start_timeout
from kvstore.launchers.process_group import (
    ProcessGroupAdapter,
    StoreExchange,
    group_timeout,
    introduce,
    new_subgroups,
    node_name,
    rank_and_size,
)
from kvstore.launchers.startup import BESIDE_SEPARATE_JOBS, separate_job
from kvstore.local_steps.resume.run_order import has_trained
from kvstore.runtime.termination import SigtermWatch
from kvstore.store import KVStore
from kvstore.terminal import inform

log = logging.getLogger("kvstore")

USE_LAUNCH = "start each machine's `torchrun --standalone` with `gradkv launch` or `gradkv join`"
"""The advice in errors about features that a job per shard does not support."""

_SEPARATE_STORES: list[KVStore] = []
"""Keeps the stores of separate jobs open, so that the process stays in them."""
_USED_CHECKPOINTS: set[str] = set()
"""The checkpoint paths of the separate jobs that have trained. The next job would resume from them."""


def split_into_replicas(nodes: Sequence[str], replica_size: int | None) -> list[list[int]]:
    """Divide the ranks into replicas, given the machine name of each rank, and return their lists of ranks.

    By default, each machine is a replica, or each process if there is only one machine. Otherwise replicas have
    `replica_size` consecutive ranks. Raises `ParameterError` if that size does not divide the ranks, or puts several
    processes into a single replica.
    """
    ranks = list(range(len(nodes)))
    if replica_size is None and len(set(nodes)) > 1:
        return ranks_by_host(dict(enumerate(nodes)))

    size = replica_size or 1
    if len(nodes) % size or (size == len(nodes) > 1):
        raise refused("replica_size", size, f"a divisor of the {len(nodes)} processes that leaves two replicas or more")
    return [ranks[first : first + size] for first in ranks[::size]]


def has_job() -> bool:
    """Return whether a launcher or a process group lets this process find the other processes of a job.

    It checks whether the scheduler's address is set in the environment, a process group is initialized, or a launcher's
    adapter matches. Nothing is contacted.
    """
    return bool(os.environ.get(ENVIRONMENT["root_uri"]) or rank_and_size() or find_adapter(os.environ))


def has_more_workers_than(path: str | Path, workers: int) -> bool:
    """Return whether the store's checkpoint at `path` has a file of a rank beyond the first `workers` ranks.

    A missing or unreadable checkpoint gives False.
    """
    with contextlib.suppress(CheckpointError, OSError):
        return max(find_checkpoint(path).ranks(), default=0) >= workers
    return False


class Layout:
    """This process's place in the job: its replica, and its store if it is a worker.

    Every process creates it, and calls `narrow_new_wrappers` in every step. To *narrow* a DDP wrapper is to restrict
    its all-reduce to one replica.

    Attributes:
        store: The store of the job, or None unless this process is a worker.
        index, count: The number of this process's replica, and the number of replicas.
        rank, processes: Its number among the processes of all replicas, and the number of those processes.
        nested: Whether its whole process group is one worker of the job.
        gathers_shards: Whether the model is sharded over the replica, and the leader exchanges all of it.
        job_per_shard: Whether the model is sharded over the replica, and each process exchanges its own shard.
    """

    def __init__(self, parameters: Parameters, ddps: list[Any], kvstore: Store, replica_size: int | None) -> None:
        """Join or start the job, and narrow those of the model's `ddps` that span all processes.

        The errors of `kvstore.create` may be raised too.

        Raises:
            ConfigError: The model communicates between replicas in a way that cannot be narrowed.
            ParameterError: `replica_size` does not fit.
        """
        self.store: KVStore | None = None
        self.replica = Replica()
        self.nested = self.gathers_shards = self.job_per_shard = False
        self.sigterm: SigtermWatch | None = None
        """A follower's handler of SIGTERM, until `close`. Its leader may need one more step of the replica to save."""
        self._replica_size = replica_size
        self._replicas: list[list[int]] = []
        """The groups to which a DDP over all processes is narrowed. Empty if such a DDP is left alone."""
        self._narrow_group: Any = None
        self._seen_wrappers: WeakSet[Any] = WeakSet()
        self._narrowed_wrappers: WeakSet[Any] = WeakSet()

        # `shards` lists the ranks over which FSDP2 shards the model.
        shards = wrappers.sharding_ranks(parameters)
        check_averaging(parameters.source)
        if not ddps and (replica_size or 1) not in (1, len(shards)):
            raise refused(
                "replica_size",
                replica_size,
                "None, since no DDP wraps the model: wrap it first, and pass the wrapper as `ddp`",
            )

        # Start as a single replica, and then join or start the job, which sets the final ranks and counts.
        self.rank, self.processes = rank_and_size() or (0, 1)
        self.index = 0
        self.count = 1
        if self.processes == 1:
            self._join_as_worker(kvstore)
        elif _job_exists(kvstore, self.processes):
            # A sharded model can join an existing job only as one worker, whose leader gathers the shards.
            if wrappers.has_split_tensors(parameters) and _is_one_worker(self.processes):
                wrappers.check_sharded_over_all(parameters)
                self.gathers_shards = True
                self._join_nested(kvstore, dist.group.WORLD)
            else:
                self._join_existing(kvstore, ddps, shards)
        else:
            self._start(str(kvstore), ddps, shards)

        self._narrow(ddps)
        self.group_spans_job = bool(self._replicas)
        """Whether all processes of the job are known to be those of the default process group."""

    @property
    def near_ranks(self) -> list[int]:
        """The ranks of this replica, which may communicate in every step. Empty unless `group_spans_job`."""
        return next((ranks for ranks in self._replicas if dist.get_rank() in ranks), [])

    @property
    def is_follower(self) -> bool:
        """Whether this process has no store, and so gets its weights from the leader of its replica."""
        return self.store is None

    @property
    def has_followers(self) -> bool:
        """Whether the replica has several processes, of which only the leader is a worker."""
        return self.replica.size > 1 and not self.job_per_shard

    @property
    def shards(self) -> int:
        """The number of parts in which workers hold the model: the replica's size with a job per shard, or else 1."""
        return self.replica.size if self.job_per_shard else 1

    @property
    def worker_position(self) -> int:
        """The position in the replica of the worker that acts for this process: itself, or the leader."""
        return 0 if self.is_follower else self.replica.position

    def run_on_all_replicas(self, action: Callable[[], None], topic: str, context: str) -> None:
        """Call `action` in every process of the job. If it fails in one, the others raise `CheckpointError`.

        `topic` names the collective, and `context` is added to the error's message.
        """
        workers = SingleProcessGroup() if self.store is None else self.store.group
        # An error spreads from a follower to its leader, to the other leaders, and to their followers.
        within_replica = partial(self.replica.run_on_all_ranks, action)
        self.replica.run_on_all_ranks(partial(workers.run_on_all_ranks, within_replica, topic, context))

    def narrow_new_wrappers(self, parameters: Parameters, ddp_wrappers: wrappers.Wrappers) -> bool:
        """Narrow each DDP that has wrapped the model since the last call, and return whether there is one.

        The result is always False unless the job narrows wrappers. Raises `ConfigError` if a wrapper cannot be
        narrowed, or a narrowed one has got a communication hook.
        """
        for ddp in self._narrowed_wrappers:
            wrappers.check_hooks(ddp)

        if not self._replicas:
            return False
        ddps = ddp_wrappers.of(parameters, self._seen_wrappers)
        self._narrow(ddps)
        return bool(ddps)

    def close(self) -> None:
        """Stop watching for SIGTERM, and close the store if it is a separate job's, which no later binding can use.

        If that job has trained, its checkpoint paths are recorded so that no later run resumes from them.
        """
        if self.sigterm is not None:
            self.sigterm.close()

        BESIDE_SEPARATE_JOBS.clear()
        if self.store in _SEPARATE_STORES:
            _SEPARATE_STORES.remove(self.store)
            if has_trained(self.store):
                _USED_CHECKPOINTS.update(self._checkpoint_paths)
            self.store.close()

    def _join_as_worker(self, kvstore: Store) -> None:
        """Open the store if necessary, and make this process a replica of its own, with the store's rank and size."""
        self.store = self.store or open_store(kvstore)
        self.rank = self.index = self.store.rank
        self.processes = self.count = self.store.num_slots

    def _join_existing(self, kvstore: Store, ddps: list[Any], shards: list[int]) -> None:
        """Join a job whose workers are already determined: as one worker for the process group, or as one per process.

        The group is one worker if a DDP spans it, all processes create `LocalSteps`, and the launcher has given them
        the same worker name. Raises `ConfigError` for a sharded model, whose processes cannot each be a worker.
        """
        rank = self.rank
        size = self.processes
        if len(shards) > 1:
            raise ConfigError(
                f"each of these {size} processes would be a worker of the job, but they hold shards of one model. "
                "Launch all processes with torchrun, pass no store, and do not call kvstore.create before; or "
                f"{USE_LAUNCH}"
            )

        # Each process publishes its machine, and the worker name that the launcher has given it.
        rendezvous = StoreExchange("LocalSteps", [node_name(), worker_name()])
        if rank == 0:  # It is a worker in any case, and the job should not wait for it.
            self.store = open_store(kvstore)

        # DDP's processes without `LocalSteps` would never get the merged weights.
        spanning = [ddp for ddp in ddps if len(wrappers.ranks_of(ddp)) == size]
        if spanning and not _all_arrived(rendezvous, size):
            raise ConfigError(
                "not all processes of this DDP model have created LocalSteps: create it in every process. If they are "
                "only slow, raise KVSTORE_JOIN_TIMEOUT"
            )

        # Unless the launcher has started all processes as one worker, each is a worker of its own.
        worker_names = {name for _, name in rendezvous.values(range(size), 0)} if spanning else {None}
        if len(worker_names) > 1 or None in worker_names:
            try:
                self._join_as_worker(kvstore)
            except JoinError:
                # The job's refusal comes before any forward pass could reveal a wrapper.
                if not ddps:
                    log.error(
                        "LocalSteps was given no DDP wrapper, so each of these %d processes joins as a worker. If they "
                        "share the model under DDP, pass the wrapper in place of the model, or as ddp=wrapper",
                        size,
                    )
                raise

            # If the job consists of exactly these processes, a DDP over all of them can be narrowed to replicas.
            if self.count == size:
                self._replicas = split_into_replicas(
                    [node for node, _ in rendezvous.values(range(size), _join_timeout())], self._replica_size
                )
            return
        self._join_nested(kvstore, spanning[0].process_group)

    def _join_nested(self, kvstore: Store, device_group: Any) -> None:
        """Make the whole process group one replica, whose first process opens the store as its worker.

        Every process then derives its rank from that worker's. Raises `ParameterError` if `replica_size` differs from
        the group's size.
        """
        rank = self.rank
        size = self.processes
        if self._replica_size not in (None, size):
            raise refused("replica_size", self._replica_size, f"None: these {size} processes are one worker of the job")

        self.nested = True
        self.replica = Replica([range(size)], device_group)
        self.replica.run_on_all_ranks(partial(self._open_in_leader, kvstore))

        # Only the leader has a store, so it tells the followers the replica's index and the number of replicas.
        place = None if self.store is None else (self.store.rank, self.store.num_slots)
        self.index, self.count = self.replica.leader_value(place)
        self.rank = self.index * size + rank
        self.processes = self.count * size

    def _open_in_leader(self, kvstore: Store) -> None:
        """Open the store if this process is the leader and has none yet."""
        if self.replica.position == 0 and self.store is None:
            self.store = open_store(kvstore)

    def _start(self, name: str, ddps: list[Any], shards: list[int]) -> None:
        """Divide the process group into replicas, and start a job for them, because no launcher has created one.

        Replicas follow the model's DDP subgroups or meshes, or else the machines or `replica_size`. Their leaders form
        a separate job, or with a sharded model each position in the mesh does. If replicas are single processes, or the
        checkpoint requires it, every process joins the store `name` as a worker instead.
        """
        rank = self.rank
        size = self.processes
        config = read_config(os.environ, ())
        wrappers.check_has_replicas(shards)

        # Each process publishes its machine, and the ranks with which it shares the model.
        widest_ddp = max(ddps, key=lambda ddp: len(wrappers.ranks_of(ddp)), default=None)
        model_ranks = shards or ([rank] if widest_ddp is None else wrappers.ranks_of(widest_ddp))
        checkpoint_path = config.resume or config.checkpoint_dir
        # A checkpoint in which every process of a subgroup is a worker needs such a job to continue.
        per_process = bool(
            rank == 0
            and checkpoint_path
            and 1 < len(model_ranks) < size
            and has_more_workers_than(checkpoint_path, size - 1)
        )
        rendezvous = StoreExchange("LocalSteps", [node_name(), model_ranks, per_process])
        nodes, model_groups, per_process_by_rank = zip(
            *rendezvous.values(range(size), start_timeout(config)), strict=True
        )

        # A model that spans all processes is split into replicas. Otherwise the model's own groups are the replicas.
        if len(model_ranks) == size:
            replicas = split_into_replicas(nodes, self._replica_size)
        else:
            replicas = [list(ranks) for ranks in sorted(set(map(tuple, model_groups)))]
            if self._replica_size not in (None, len(model_ranks)):
                raise refused(
                    "replica_size", self._replica_size, f"None: the model's group has {len(model_ranks)} processes"
                )

        # Every process becomes a worker if replicas are single processes, the checkpoint requires it, or the groups do
        # not partition the ranks.
        self.job_per_shard = len(shards) > 1
        if self.job_per_shard:
            _check_sharded(replicas, config)
        elif len(replicas) == size or per_process_by_rank[0] or sum(map(len, replicas)) != size:
            self._replicas = split_into_replicas(nodes, self._replica_size)
            self._join_as_worker(name)
            return

        # Otherwise the leaders form a separate job, or with a sharded model the processes at each position do.
        self._replicas = replicas
        self._narrow(ddps)
        self.replica = Replica(replicas, None if widest_ddp is None else widest_ddp.process_group)
        self.index = next(i for i, ranks in enumerate(replicas) if rank in ranks)
        self.count = len(replicas)
        self.replica.run_on_all_ranks(partial(self._start_separate_job, name, config))

        # A store that the script creates later must not use these jobs' ports, checkpoints or dashboard.
        next_port = config.root_port and config.root_port + self.shards
        BESIDE_SEPARATE_JOBS.update(checkpoint_dir="", resume="", dashboard="off", root_port=next_port)

    def _start_separate_job(self, name: str, config: Config) -> None:
        """Create the store of a new job for the processes at this position in all replicas.

        A follower creates none. Raises `ConfigError` if an earlier run of this process has used the same checkpoint
        directory.
        """
        position = self.replica.position

        # Every process introduces itself, including the followers, which then have nothing more to do.
        introduction = introduce()
        if position and not self.job_per_shard:
            return

        self._checkpoint_paths = {config.checkpoint_dir, config.resume} - {""}
        if used := self._checkpoint_paths & _USED_CHECKPOINTS:
            raise ConfigError(
                f"a second training run would resume from the first one's checkpoint in {min(used)}: start each run "
                f"with a KVSTORE_CHECKPOINT_DIR of its own, or {USE_LAUNCH}"
            )

        # The job of each position has its own port, and only the first job has a dashboard.
        settings = {"root_port": config.root_port and config.root_port + position}
        job_ranks = [ranks[position] for ranks in self._replicas]
        adapter = ProcessGroupAdapter(introduction, job_ranks, start_timeout(config))
        with separate_job(adapter, settings | ({"dashboard": "off"} if position else {})) as job:
            self.store = DistStore(store_name(name), job)
        _SEPARATE_STORES.append(self.store)

    def _narrow(self, ddps: list[Any]) -> None:
        """Restrict the all-reduce of each new wrapper in `ddps` that spans all processes to this process's replica.

        The subgroups are created on first use. If several workers still share a DDP model, the store is told to expect
        identical pushes, and rank 0 warns.
        """
        # Check all spanning wrappers before any is changed.
        new_ddps = [ddp for ddp in ddps if ddp not in self._seen_wrappers]
        size = sum(map(len, self._replicas))
        spanning = [ddp for ddp in new_ddps if len(wrappers.ranks_of(ddp)) == size]
        for ddp in spanning:
            wrappers.check_narrowable(ddp)

        for ddp in spanning:
            if self._narrow_group is None:
                backend = None if ddp.process_group == dist.group.WORLD else dist.get_backend(ddp.process_group)
                self._narrow_group = new_subgroups(self._replicas, group_timeout(ddp.process_group), backend)
                self._log_narrowing(size)
            set_ddp_process_group(ddp, self._narrow_group)
            self._narrowed_wrappers.add(ddp)
        self._seen_wrappers.update(new_ddps)

        # A wrapper that is still wider than the replica keeps the weights of several workers identical.
        shared_by = max((len(wrappers.ranks_of(ddp)) for ddp in new_ddps), default=1)
        if not isinstance(self.store, DistStore) or shared_by <= self.replica.size:
            return
        self.store.expect_identical_pushes()
        if self.store.rank == 0:
            log.info(
                "%d processes share a DDP model, and each is a worker of this job and sends the same pseudo-gradient. "
                "To send it once, start a new job with torchrun, create LocalSteps after DDP, and pass it no store",
                shared_by,
            )

    def _log_narrowing(self, size: int) -> None:
        """Tell the user, on rank 0, that DDP over `size` processes has been narrowed to replicas."""
        if dist.get_rank() == 0:
            sizes = " or ".join(map(str, sorted(set(map(len, self._replicas)))))
            effect = "each process trains on its own" if sizes == "1" else f"it all-reduces within replicas of {sizes}"
            inform("LocalSteps took over from DDP, which spanned all %d processes: between rounds, %s", size, effect)


def _job_exists(kvstore: Store, processes: int) -> bool:
    """Return whether the job's workers are already determined, and so not for this process group to choose.

    They are if `kvstore` is not the name of a synchronous distributed store, a job is configured or joined, or the
    launcher has more workers than `processes`.
    """
    if not isinstance(kvstore, str) or not store_name(kvstore).endswith("_sync"):
        return True
    if os.environ.get(ENVIRONMENT["root_uri"]) or joined(kvstore):
        return True
    launcher = find_adapter(os.environ)
    return launcher is not None and launcher.place.workers > processes


def _is_one_worker(size: int) -> bool:
    """Return whether the launcher has started all `size` processes of the process group as one worker.

    All of them must call this.
    """
    names = set(StoreExchange("LocalSteps", worker_name()).values(range(size), _join_timeout()))
    return len(names) == 1 and None not in names


def _join_timeout() -> float:
    """Return the seconds for which a process waits for others to start, according to the environment."""
    return start_timeout(read_config(os.environ, ()))


def _all_arrived(rendezvous: StoreExchange, size: int) -> bool:
    """Wait up to the join timeout, and return whether all `size` processes have created `LocalSteps`.

    The first verdict is stored for all processes. One that arrives after the others have given up raises `ConfigError`.
    """
    arrived = not rendezvous.missing([str(rank) for rank in range(size)], _join_timeout())

    # `compare_set` writes a verdict only if there is none yet, and returns the one that is stored.
    if arrived and rendezvous.store.compare_set("came", "", "all") != b"all":
        raise ConfigError(
            "this process created LocalSteps after the others had stopped waiting for it: raise KVSTORE_JOIN_TIMEOUT"
        )
    return arrived or rendezvous.store.compare_set("came", "", "some") == b"all"


def _check_sharded(replicas: list[list[int]], config: Config) -> None:
    """Raise `ConfigError` if a job per shard has replicas of different sizes, or has periodic checkpoints."""
    if len(set(map(len, replicas))) > 1:
        sizes = [len(ranks) for ranks in replicas]
        raise ConfigError(
            f"the model is sharded over {sizes} processes: shard it the same way on every machine, or {USE_LAUNCH}"
        )
    if config.checkpoint_dir or config.resume:
        raise ConfigError(
            "under torchrun alone, periodic checkpoints do not cover a sharded model: unset KVSTORE_CHECKPOINT_DIR and "
            f"KVSTORE_RESUME, and call local.save_checkpoint and local.load_checkpoint, or {USE_LAUNCH}"
        )
