"""`Layout`: joins or starts the job, and keeps the store and the process groups of one process's `Placement`."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

import torch.distributed as dist
from kvstore import joined
from kvstore.bindings.torch.communication.launched import worker_name
from kvstore.bindings.torch.communication.store import Store, open_store
from kvstore.bindings.torch.local_steps.replica import wrappers
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.bindings.torch.local_steps.replica.placement import (
    USE_LAUNCH,
    Placement,
    RankGroups,
    Workers,
    divide_group,
    split_into_replicas,
)
from kvstore.bindings.torch.local_steps.replica.wrappers import Narrowing
from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.bindings.torch.model.sharding import check_averaging
from kvstore.checkpoint.layouts import find_checkpoint
from kvstore.config import ENVIRONMENT, Config, read_config
from kvstore.distributed.store import DistStore
from kvstore.errors import CheckpointError, ConfigError, JoinError
from kvstore.factory import store_name
from kvstore.group.group import SingleProcessGroup
from kvstore.launchers.adapters import find_adapter
from kvstore.launchers.place import start_timeout
from kvstore.launchers.process_group import (
    ProcessGroupAdapter,
    StoreExchange,
    introduce,
    node_name,
    rank_and_size,
)
from kvstore.launchers.startup import BESIDE_SEPARATE_JOBS, separate_job
from kvstore.local_steps.resume.run_order import has_trained
from kvstore.store import KVStore
from torch.distributed import ProcessGroup
from torch.nn.parallel import DistributedDataParallel

log = logging.getLogger("kvstore")

_SEPARATE_STORES: list[KVStore] = []
"""Keeps the stores of separate jobs open, so that the process stays in them."""
_USED_CHECKPOINTS: set[str] = set()
"""The checkpoint paths of the separate jobs that have trained. The next job would resume from them."""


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
    with suppress(CheckpointError, OSError):
        return max(find_checkpoint(path).ranks(), default=0) >= workers
    return False


@dataclass(frozen=True)
class Layout:
    """This process's place in the job, with its connections to the other processes. `join_job` creates it.

    Attributes:
        replica: Runs collectives among the processes of this replica.
        store: The store of the job, or None in a follower.
        narrowing: Restricts DDP wrappers over all processes to this replica.
        cleanup: The actions that `close` runs, such as closing a store that no later binding can use.
    """

    placement: Placement
    replica: Replica
    store: KVStore | None
    narrowing: Narrowing
    cleanup: ExitStack = field(default_factory=ExitStack)

    def run_on_all_replicas(self, action: Callable[[], object], topic: str, context: str) -> None:
        """Call `action` in every process of the job. If it fails in one, the others raise `CheckpointError`.

        `topic` names the collective, and `context` is added to the error's message.
        """
        workers = SingleProcessGroup() if self.store is None else self.store.group
        # An error spreads from a follower to its leader, to the other leaders, and to their followers.
        within_replica = partial(self.replica.run_on_all_ranks, action)
        self.replica.run_on_all_ranks(partial(workers.run_on_all_ranks, within_replica, topic, context))

    def narrow(self, ddps: Sequence[DistributedDataParallel]) -> None:
        """Narrow the new wrappers among `ddps`. If several workers still share one, expect identical pushes."""
        shared_by = self.narrowing.narrow(ddps)
        if not isinstance(self.store, DistStore) or shared_by <= self.replica.size:
            return

        self.store.expect_identical_pushes()
        if self.store.rank == 0:
            log.info(
                "%d processes share a DDP model, and each is a worker of this job and sends the same pseudo-gradient. "
                "To send it once, start a new job with torchrun, create LocalSteps after DDP, and pass it no store",
                shared_by,
            )

    def close(self) -> None:
        """Run the `cleanup`, and let a store that the script creates later have the job's settings again."""
        BESIDE_SEPARATE_JOBS.clear()
        self.cleanup.close()


def join_job(
    parameters: Parameters, ddps: Sequence[DistributedDataParallel], kvstore: Store, replica_size: int | None
) -> Layout:
    """Join or start the job, and narrow those of the model's `ddps` that span all processes. Every process calls this.

    The errors of `kvstore.create` may be raised too.

    Raises:
        ConfigError: The model communicates between replicas in a way that cannot be narrowed.
        ParameterError: `replica_size` does not fit.
    """
    # `shards` lists the ranks over which FSDP2 shards the model.
    shards = wrappers.sharding_ranks(parameters)
    check_averaging(parameters.source)
    if not ddps and (replica_size or 1) not in (1, len(shards)):
        allowed = "None, since no DDP wraps the model: wrap it first, and pass the wrapper as `ddp`"
        raise refused("replica_size", replica_size, allowed)

    _, size = rank_and_size() or (0, 1)
    if size == 1:
        layout = _as_worker(open_store(kvstore), size)
    elif not _job_exists(kvstore, size):
        layout = _start_job(str(kvstore), ddps, shards, replica_size)
    elif wrappers.has_split_tensors(parameters) and _is_one_worker(size):
        # A sharded model can join an existing job only as one worker, whose leader gathers the shards.
        wrappers.check_sharded_over_all(parameters)
        layout = _as_one_worker(partial(open_store, kvstore), dist.group.WORLD, replica_size, is_sharded=True)
    elif len(shards) > 1:
        raise ConfigError(
            f"each of these {size} processes would be a worker of the job, but they hold shards of one model. "
            "Launch all processes with torchrun, pass no store, and do not call kvstore.create before; or "
            f"{USE_LAUNCH}"
        )
    else:
        layout = _join_existing(kvstore, ddps, replica_size)

    layout.narrow(ddps)
    return layout


def _as_worker(store: KVStore, group_size: int, ddp_groups: RankGroups = ()) -> Layout:
    """Return the layout of a process that is a replica of its own, and whose DDP is narrowed to `ddp_groups`."""
    return Layout(Placement.of_worker(store.rank, store.num_slots, group_size), Replica(), store, Narrowing(ddp_groups))


def _as_one_worker(
    get_store: Callable[[], KVStore], device_group: ProcessGroup | None, replica_size: int | None, is_sharded: bool
) -> Layout:
    """Make the whole process group one replica, whose first process calls `get_store` and is its worker."""
    size = dist.get_world_size()
    if replica_size not in (None, size):
        raise refused("replica_size", replica_size, f"None: these {size} processes are one worker of the job")

    replica = Replica([range(size)], device_group)
    store = _open_together(replica, lambda: get_store() if replica.position == 0 else None)

    # Only the leader has a store, so it tells the followers the replica's index and the number of replicas.
    index, count = replica.leader_value(None if store is None else (store.rank, store.num_slots))
    return Layout(
        Placement.in_one_worker(index, count, replica.position, size, is_sharded), replica, store, Narrowing()
    )


def _open_together(replica: Replica, open_own: Callable[[], KVStore | None]) -> KVStore | None:
    """Return the result of `open_own`. If it fails in one process of the replica, all of them raise."""
    opened: list[KVStore | None] = []
    replica.run_on_all_ranks(lambda: opened.append(open_own()))
    return opened[0]


def _join_existing(kvstore: Store, ddps: Sequence[DistributedDataParallel], replica_size: int | None) -> Layout:
    """Join a job whose workers are already determined: as one worker for the process group, or as one per process.

    The group is one worker if a DDP spans it, all processes create `LocalSteps`, and the launcher has given them the
    same worker name.
    """
    size = dist.get_world_size()
    get_store = cache(partial(open_store, kvstore))

    # Each process publishes its machine, and the worker name that the launcher has given it.
    rendezvous = StoreExchange("LocalSteps", [node_name(), worker_name()])
    if dist.get_rank() == 0:  # It is a worker in any case, and the job should not wait for it.
        get_store()

    # DDP's processes without `LocalSteps` would never get the merged weights.
    spanning = [ddp for ddp in ddps if len(wrappers.ranks_of(ddp)) == size]
    if spanning and not _all_arrived(rendezvous, size):
        raise ConfigError(
            "not all processes of this DDP model have created LocalSteps: create it in every process. If they are "
            "only slow, raise KVSTORE_JOIN_TIMEOUT"
        )

    worker_names = {name for _, name in rendezvous.values(range(size), 0)} if spanning else {None}
    if len(worker_names) == 1 and None not in worker_names:
        return _as_one_worker(get_store, spanning[0].process_group, replica_size, is_sharded=False)

    try:
        store = get_store()
    except JoinError:
        # The job's refusal comes before any forward pass could reveal a wrapper.
        if not ddps:
            log.error(
                "LocalSteps was given no DDP wrapper, so each of these %d processes joins as a worker. If they "
                "share the model under DDP, pass the wrapper in place of the model, or as ddp=wrapper",
                size,
            )
        raise

    # A DDP over all processes can be narrowed only if the job consists of exactly these processes.
    if store.num_slots != size:
        return _as_worker(store, size)
    nodes = [node for node, _ in rendezvous.values(range(size), _join_timeout())]
    return _as_worker(store, size, split_into_replicas(nodes, replica_size))


def _start_job(
    name: str, ddps: Sequence[DistributedDataParallel], shards: list[int], replica_size: int | None
) -> Layout:
    """Divide the process group into replicas, and start a job for them, because no launcher has created one.

    Unless every process is a worker of the store `name`, the workers form *separate jobs*, which end with this run.
    """
    rank = dist.get_rank()
    size = dist.get_world_size()
    config = read_config(os.environ, ())
    wrappers.check_has_replicas(shards)

    # A checkpoint in which every process of a subgroup is a worker needs such a job to continue.
    widest_ddp = max(ddps, key=lambda ddp: len(wrappers.ranks_of(ddp)), default=None)
    model_ranks = shards or ([rank] if widest_ddp is None else wrappers.ranks_of(widest_ddp))
    checkpoint = config.resume or config.checkpoint_dir
    per_process = bool(
        rank == 0 and checkpoint and 1 < len(model_ranks) < size and has_more_workers_than(checkpoint, size - 1)
    )

    # Each process publishes its machine, and the ranks with which it shares the model.
    rendezvous = StoreExchange("LocalSteps", [node_name(), model_ranks, per_process])
    nodes, model_groups, per_process_by_rank = zip(*rendezvous.values(range(size), start_timeout(config)), strict=True)
    replicas, workers = divide_group(
        nodes=nodes,
        model_groups=model_groups,
        rank=rank,
        replica_size=replica_size,
        is_sharded=len(shards) > 1,
        needs_every_process=per_process_by_rank[0],
    )
    if workers is Workers.EVERY_PROCESS:
        return _as_worker(open_store(name), size, replicas)
    if workers is Workers.EVERY_SHARD and checkpoint:
        raise ConfigError(
            "under torchrun alone, periodic checkpoints do not cover a sharded model: unset KVSTORE_CHECKPOINT_DIR and "
            f"KVSTORE_RESUME, and call local.save_checkpoint and local.load_checkpoint, or {USE_LAUNCH}"
        )

    # DDP is narrowed first, since the replica uses its process group for tensors on a GPU.
    placement = Placement.among(replicas, rank, workers)
    narrowing = Narrowing(replicas)
    narrowing.narrow(ddps)
    replica = Replica(replicas, None if widest_ddp is None else widest_ddp.process_group)
    cleanup = ExitStack()
    store = _open_together(replica, partial(_start_separate_job, name, config, placement, replicas, cleanup))

    # A store that the script creates later must not use these jobs' ports, checkpoints or dashboard.
    next_port = config.root_port and config.root_port + placement.shards
    BESIDE_SEPARATE_JOBS.update(checkpoint_dir="", resume="", dashboard="off", root_port=next_port)
    return Layout(placement, replica, store, narrowing, cleanup)


def _start_separate_job(
    name: str, config: Config, placement: Placement, replicas: RankGroups, cleanup: ExitStack
) -> KVStore | None:
    """Return the store of a new job for the processes at this position in all replicas, or None in a follower.

    `cleanup` leaves that job. Raises `ConfigError` if an earlier run of this process has used the same checkpoint
    directory.
    """
    # Every process introduces itself, including the followers, which then have nothing more to do.
    introduction = introduce()
    if placement.is_follower:
        return None

    checkpoint_paths = {config.checkpoint_dir, config.resume} - {""}
    if used := checkpoint_paths & _USED_CHECKPOINTS:
        raise ConfigError(
            f"a second training run would resume from the first one's checkpoint in {min(used)}: start each run "
            f"with a KVSTORE_CHECKPOINT_DIR of its own, or {USE_LAUNCH}"
        )

    # The job of each position has its own port, and only the first job has a dashboard.
    position = placement.position
    settings = {"root_port": config.root_port and config.root_port + position}
    adapter = ProcessGroupAdapter(introduction, [ranks[position] for ranks in replicas], start_timeout(config))
    with separate_job(adapter, settings | ({"dashboard": "off"} if position else {})) as job:
        store = DistStore(store_name(name), job)

    _SEPARATE_STORES.append(store)
    cleanup.callback(_leave_separate_job, store, checkpoint_paths)
    return store


def _leave_separate_job(store: KVStore, checkpoint_paths: set[str]) -> None:
    """Close the store of a separate job. If it has trained, no later run may resume from its checkpoints."""
    _SEPARATE_STORES.remove(store)
    if has_trained(store):
        _USED_CHECKPOINTS.update(checkpoint_paths)
    store.close()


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
