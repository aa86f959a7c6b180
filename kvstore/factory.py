"""`create`, which builds a store from its name and settings, and the record of the jobs that this process joined."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, overload
from weakref import WeakValueDictionary, ref

from kvstore.base import BaseStore
from kvstore.checkpoint.drafts import wants_checkpoints
from kvstore.config import ENVIRONMENT, REQUIRED, REQUIRED_FOR_GOSSIP, Config, read_config, set_log_level
from kvstore.errors import (
    ClosedError,
    ConfigError,
    JoinError,
    NotSupportedError,
    ParameterError,
    UnknownNameError,
    nearest_first,
    public,
)
from kvstore.shared_types import Role
from kvstore.store import KVStore
from kvstore.terminal import show_messages
from kvstore.torch_internals import is_importing_script

if TYPE_CHECKING:
    from kvstore.distributed.store import DistStore
    from kvstore.gossip.store import GossipStore

STORES = MappingProxyType(
    {
        "local": "one process; a list of arrays per key is summed on the host",
        "device": "one process; summed on one of the devices, with optional compression",
        "dist_sync": "servers; a value is updated when all workers have pushed",
        "dist_async": "servers; every push is applied immediately",
        "dist_device_sync": "like dist_sync, but lists of device arrays are first summed on a device",
        "dist_device_async": "like dist_async, but lists of device arrays are first summed on a device",
        "dist_gossip": "no servers; each worker trains its own model, and pairs of workers average them",
    }
)
"""Names of stores, and what each does."""
ALIASES = MappingProxyType(
    {
        "dist": "dist_sync",
        "dist_sync_device": "dist_device_sync",
        "dist_async_device": "dist_device_async",
        "local_update_cpu": "local",
        "local_allreduce_cpu": "local",
        "local_allreduce_device": "device",
        "nccl": "device",
    }
)
"""Other names that MXNet's guide and examples use, each with the name of the store that it selects."""

type StoreName = Literal[
    "local",
    "device",
    "dist_sync",
    "dist_async",
    "dist_device_sync",
    "dist_device_async",
    "dist",
    "dist_sync_device",
    "dist_async_device",
    "local_update_cpu",
    "local_allreduce_cpu",
    "local_allreduce_device",
    "nccl",
]
"""The names that editors suggest for `create`. Other strings are validated at run time."""
_JOINED: WeakValueDictionary[str, KVStore] = WeakValueDictionary()
"""This process's latest store with servers under each name, for `joined`."""
_MEMBERSHIPS: list[_Membership] = []
"""The jobs that this process has joined, including those whose stores are closed."""


@overload
def create(name: Literal["dist_gossip"], **settings: Any) -> GossipStore: ...
@overload
def create(name: StoreName = "local", *, average: bool = False, **settings: Any) -> KVStore: ...
@overload
def create(name: str, *, average: bool = False, **settings: Any) -> KVStore: ...
@public
def create(name: str = "local", *, average: bool = False, **settings: Any) -> BaseStore:
    """Create a store. A `dist_*` store joins the job, and is returned once all of the job's processes have joined.

    Args:
        name: 'local' or 'device' for one process; 'dist_sync', 'dist_async', 'dist_device_sync' or 'dist_device_async'
            for a job with servers; 'dist_gossip' for a job without servers. MXNet's aliases are accepted too. Default:
            'local'.
        average: Whether to divide sums by the number of contributing workers. It must be the same on every rank.
            Default: False.
        **settings: The settings of a `dist_*` store, which override environment variables. Every field of `Config` is
            accepted, and launchers set the required ones. The most common fields follow, and then the further settings
            of 'dist_gossip', which must be the same on all workers.

    Keyword Args:
        timeout: The seconds that an operation waits while no transfer makes progress. Default: 60.
        staleness: For an asynchronous store, how many rounds a worker may be ahead, or how many updates old its
            gradient may be. Default: None, for no bound.
        on_stale: Beyond that bound, the worker waits ('block'), or its push is dropped ('drop') or scaled down
            ('scale'). Default: 'block'.
        rate_limit: A bandwidth limit per worker, in MB/s in each direction. Default: None.
        log: The log level, from 'debug' to 'critical'. Default: 'warning'.
        c: Gossip's compression ratio: on average, one element in `c` is exchanged per round. Default: 100.
        b_thres: The bandwidth in MB/s that a link must exceed to be preferred when gossip pairs the workers. Default:
            'auto', the highest threshold that keeps all workers connected, each with a quarter of its links.
        t_thres: The number of gossip rounds after which an exchange between two workers no longer counts as recent.
            Default: 20.
        rounds: The number of rounds in a gossip job. Default: 0, for no limit.
        local_steps: The number of `pushpull` calls per gossip round. Default: 1.
        variant: How gossip reconnects workers that have not been paired recently, 'bridge' or 'paper'. Default:
            'bridge'.
        final: Gossip's final model: the mean of all models ('average'), any worker's ('any'), or the one with the
            lowest loss ('best'). Default: 'average'.
        dense_below: Gossip exchanges arrays with fewer elements in full. Default: 256.
        value_dtype: The dtype in which gossip sends values: 'float32', 'float16' or 'bfloat16'. Default: 'float32'.
        seed: The seed for gossip's pairs and positions. Default: 0.

    Returns:
        A `GossipStore` for 'dist_gossip', and otherwise a `KVStore`.

    Raises:
        UnknownNameError: The name is unknown.
        ParameterError: A setting is unknown or out of range, a single-process store got settings, or 'dist_gossip' got
            `average=True`.
        ConfigError: Settings are missing or contradict each other. The message lists them with their variables.
        NotSupportedError: DMLC_ROLE says that this process is not a worker.
        JoinError: Not all processes joined in time, the job rejected this process, or this process has joined the job
            already: a worker has one store per job.

    Example:
        # gradkv launch -n 2 -- python example.py
        import kvstore

        kv = kvstore.create("dist_sync", average=True, timeout=120)
        print(f"worker {kv.rank} of {kv.num_workers}")
        kv.close()
    """
    show_messages()
    if level := settings.get("log") or os.environ.get(ENVIRONMENT["log"]):
        set_log_level(str(level))

    name = store_name(name)
    if not name.startswith("dist_"):
        if settings:
            raise ParameterError(f"a {name!r} store takes no settings, got: {', '.join(sorted(settings))}")
        from kvstore.local.store import LocalStore

        return LocalStore(name, average=average)

    # This process would take a slot of the job, and train from the top of the script.
    if is_importing_script():
        raise ConfigError(
            "multiprocessing imports the script again to start a process, such as a DataLoader's worker, and that "
            "import would join the job: put the script's training under `if __name__ == '__main__':`"
        )

    checkpoint_dir = str(settings.get("checkpoint_dir", os.environ.get(ENVIRONMENT["checkpoint_dir"])) or "")
    if not name.endswith("_sync") and wants_checkpoints(checkpoint_dir):
        raise ConfigError(
            f"{name!r} has no synchronous rounds, so it writes no checkpoints to {checkpoint_dir}: omit "
            "--checkpoint-dir and KVSTORE_CHECKPOINT_DIR and save in the script, or use 'dist_sync'"
        )

    if name == "dist_gossip":
        from kvstore.gossip.settings import read_gossip_settings
        from kvstore.gossip.store import GossipStore

        if average:
            raise ParameterError(
                "a 'dist_gossip' store always averages: omit the argument average", parameter="average"
            )

        # Settings that are not fields of `Config` are gossip's own.
        gossip_settings = read_gossip_settings(
            **{name: settings.pop(name) for name in settings.keys() - ENVIRONMENT.keys()}
        )
        with _job_config(settings, REQUIRED_FOR_GOSSIP) as config:
            gossip = _with_local_rank(GossipStore(config, gossip_settings), config)
        _MEMBERSHIPS.append(_Membership.of(gossip, config))
        return gossip

    from kvstore.distributed.store import DistStore

    with _job_config(settings, REQUIRED) as config:
        store = _JOINED[name] = _with_local_rank(DistStore(name, config, average), config)
    _MEMBERSHIPS.append(_Membership.of(store, config))
    return store


@dataclass(frozen=True)
class _Membership:
    """The record of a job that this process has joined, by which `create` refuses a second store in that job.

    The scheduler would count a second store as one worker too many.
    """

    store: ref[DistStore | GossipStore]
    rank: int
    config: Config
    is_fixed: bool
    """Whether the job admits no worker after its start."""

    @classmethod
    def of(cls, store: DistStore | GossipStore, config: Config) -> _Membership:
        """Return the record for a store that has just joined its job. It refers to the store weakly.

        The job counts as fixed if it has servers and does not replace lost workers. A gossip job never does.
        """
        is_fixed = isinstance(store, KVStore) and not store.checkpoints.workers_replaceable
        return cls(ref(store), store.rank, config, is_fixed)

    def refuse_second_join(self, config: Config) -> None:
        """Raise JoinError if `config` would join this same job again, and the job can have no free slot for it.

        That is so if this store is open and holds the requested slot or belongs to a job with fixed workers. It is also
        so if the store is closed, and a launcher started the job with fixed workers.
        """
        own_config = self.config
        store = self.store()
        if (config.root_uri, config.root_port, config.job) != (
            own_config.root_uri,
            own_config.root_port,
            own_config.job,
        ):
            return

        if store is None or store._closed:
            # By hand, another job may be started with the same address and name. A launcher never does that.
            if self.is_fixed and config.job and config.local_rank is not None:
                raise JoinError(
                    f"this process was worker {self.rank} of the job until it closed its store, and cannot join again: "
                    "keep one store open for all of its work",
                    role=str(Role.WORKER),
                    rank=self.rank,
                )
            return

        # A store that was inherited through fork, or that has failed, does not hold a slot.
        is_member = store._process == os.getpid() and store._thread.state_machine.member.error is None
        # Threads of one process may be different workers, of which one joins while the job runs.
        is_same_worker = config.worker_id is not None and config.worker_id == own_config.worker_id
        if is_member and (self.is_fixed or is_same_worker):
            text = f"already has a {store.type!r} store, as worker {self.rank}, and a worker has one store per job"
            remedy = "use that store"
            if isinstance(store, KVStore):
                remedy += f", which kvstore.joined({store.type!r}) returns and several Trainers can share"
            raise JoinError(f"this process {text}: {remedy}", role=str(Role.WORKER), rank=self.rank)


def _with_local_rank[Store: BaseStore](store: Store, config: Config) -> Store:
    """Set the store's local rank, and return the store.

    The rank comes from gradkv's launchers, or else from another launcher. Without either, it is the store's rank in a
    job on one machine, and otherwise None.
    """
    from kvstore.launchers.place import foreign_local_rank
    from kvstore.network.addresses import is_loopback

    # The sources are in order of precedence.
    on_one_machine = is_loopback(config.root_uri) or store.num_slots == 1
    candidates = config.local_rank, foreign_local_rank(os.environ), store.rank if on_one_machine else None
    store._local_rank = next((number for number in candidates if number is not None), None)
    return store


def store_name(name: str) -> str:
    """Return the name in `STORES` for `name`, resolving aliases and ignoring case. Raises UnknownNameError."""
    resolved = name.strip().lower() if isinstance(name, str) else ""
    resolved = ALIASES.get(resolved, resolved)
    if resolved not in STORES:
        known = ", ".join(nearest_first(str(name), STORES))
        raise UnknownNameError(f"unknown store {name!r}; available, closest match first: {known}", name=str(name))
    return resolved


@contextlib.contextmanager
def _job_config(settings: dict[str, Any], required: tuple[str, ...]) -> Iterator[Config]:
    """Yield the `Config` with which this worker joins its job.

    If no scheduler is configured, the job is first set up under torchrun or Slurm. Raises NotSupportedError if this
    process is not a worker, and JoinError if it has already joined this job.
    """
    with contextlib.ExitStack() as stack:
        if not (settings.get("root_uri") or os.environ.get(ENVIRONMENT["root_uri"])):
            from kvstore.launchers.startup import launched_job

            stack.enter_context(launched_job(settings, gossip=required == REQUIRED_FOR_GOSSIP))

        config = read_config(None, required, **settings)
        if config.role is not Role.WORKER:
            raise NotSupportedError(
                f"DMLC_ROLE is {config.role.value!r}, but only workers create a store; run `gradkv "
                f"{config.role.value}` instead of this program",
                role=config.role.value,
            )

        for earlier in _MEMBERSHIPS:
            earlier.refuse_second_join(config)
        yield config


def joined(name: str) -> KVStore | None:
    """Return this process's open store of this name, or None. Only stores with servers are found.

    It looks up the latest store that `create` made under this name or an alias, without communication. A store
    inherited through fork gives None, and an unknown name raises UnknownNameError.

    A process can join its job only once, so callers share the store.

    Args:
        name: The name that was given to `create`, such as 'dist_sync'.

    Raises:
        UnknownNameError: The name is unknown.
    """
    store = _JOINED.get(store_name(name))
    if store is not None:
        with contextlib.suppress(ClosedError):
            store.num_dead_node()  # This raises if the store is closed, or was inherited through fork.
            return store
    return None
