"""`create`: makes a store from its name and settings."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar, overload
from weakref import WeakValueDictionary, ref

from kvstore.base import BaseStore
from kvstore.config import ENVIRONMENT, REQUIRED, REQUIRED_FOR_GOSSIP, Config, read_config, set_log_level
from kvstore.errors import (
    ClosedError,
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
"""Other names that MXNet's guide and examples use, and the store that each stands for."""

StoreName: TypeAlias = Literal[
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
_Store = TypeVar("_Store", bound=BaseStore)
_JOINED: WeakValueDictionary[str, KVStore] = WeakValueDictionary()
_MEMBERSHIPS: list[_Membership] = []


@overload
def create(name: Literal["dist_gossip"], **settings: Any) -> GossipStore: ...
@overload
def create(name: StoreName = "local", *, average: bool = False, **settings: Any) -> KVStore: ...
@overload
def create(name: str, *, average: bool = False, **settings: Any) -> KVStore: ...
@public
def create(name: str = "local", *, average: bool = False, **settings: Any) -> BaseStore:
    """Create a store. A `dist_*` store joins the job and returns once all of its processes have joined::

        kv = kvstore.create("dist_sync")        # started by: gradkv launch -n 2 -- python train.py

    Args:
        name: 'local' or 'device' for one process; 'dist_sync', 'dist_async', 'dist_device_sync' or 'dist_device_async'
            for a job with servers; 'dist_gossip' for a job without servers. MXNet's aliases are accepted too.
        average: whether to divide sums by the number of contributing workers. Must be the same on every rank.
        settings: for a `dist_*` store, the fields of `kvstore.Config`, and for 'dist_gossip' also those of
            `GossipSettings`. They override environment variables.

    Raises:
        UnknownNameError: the name is unknown.
        ConfigError: settings are missing or contradict each other. The message lists them with their variables.
        JoinError: not all processes joined in time, the job rejected this process, or this process has joined the
            job already: a worker has one store per job.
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
    if name == "dist_gossip":
        from kvstore.gossip.settings import read_gossip_settings
        from kvstore.gossip.store import GossipStore

        if average:
            raise ParameterError(
                "a 'dist_gossip' store always averages: omit the argument average", parameter="average"
            )
        chosen = read_gossip_settings(**{name: settings.pop(name) for name in settings.keys() - ENVIRONMENT.keys()})
        with _job(settings, REQUIRED_FOR_GOSSIP) as config:
            gossip = _placed(GossipStore(config, chosen), config)
        _MEMBERSHIPS.append(_Membership.of(gossip, config))
        return gossip
    from kvstore.distributed.store import DistStore

    with _job(settings, REQUIRED) as config:
        store = _JOINED[name] = _placed(DistStore(name, config, average), config)
    _MEMBERSHIPS.append(_Membership.of(store, config))
    return store


@dataclass(frozen=True)
class _Membership:
    """A job that this process has joined. The scheduler would take a second store for a worker too many."""

    store: ref[DistStore | GossipStore]
    rank: int
    config: Config
    is_fixed: bool
    """Whether the job admits no worker after its start."""

    @classmethod
    def of(cls, store: DistStore | GossipStore, config: Config) -> _Membership:
        is_fixed = isinstance(store, KVStore) and not store.checkpoints.workers_replaceable
        return cls(ref(store), store.rank, config, is_fixed)

    def refuse_second_join(self, config: Config) -> None:
        """Raise JoinError if these settings ask for a place in the same job that cannot become free."""
        own = self.config
        store = self.store()
        if (config.root_uri, config.root_port, config.job) != (own.root_uri, own.root_port, own.job):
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
        is_member = store._process == os.getpid() and store._thread.state_machine.member.error is None
        # Threads of one process may be different workers, of which one joins while the job runs.
        is_same_worker = config.worker_id is not None and config.worker_id == own.worker_id
        if is_member and (self.is_fixed or is_same_worker):
            text = f"already has a {store.type!r} store, as worker {self.rank}, and a worker has one store per job"
            remedy = "use that store"
            if isinstance(store, KVStore):
                remedy += f", which kvstore.joined({store.type!r}) returns and several Trainers can share"
            raise JoinError(f"this process {text}: {remedy}", role=str(Role.WORKER), rank=self.rank)


def _placed(store: _Store, config: Config) -> _Store:
    """Give the store its local rank: from our launchers, else from another launcher, else by deduction."""
    from kvstore.launchers.place import foreign_local_rank
    from kvstore.network.addresses import is_loopback

    on_one_machine = is_loopback(config.root_uri) or store.num_workers == 1
    known = config.local_rank, foreign_local_rank(os.environ), store.rank if on_one_machine else None
    store._local_rank = next((number for number in known if number is not None), None)
    return store


def store_name(name: str) -> str:
    """Return the name in `STORES` that `name` means, whatever its case. Raises UnknownNameError."""
    found = name.strip().lower() if isinstance(name, str) else ""
    found = ALIASES.get(found, found)
    if found not in STORES:
        known = ", ".join(nearest_first(str(name), STORES))
        raise UnknownNameError(f"unknown store {name!r}; available, closest match first: {known}", name=str(name))
    return found


@contextlib.contextmanager
def _job(settings: dict[str, Any], required: tuple[str, ...]) -> Iterator[Config]:
    """Yield the settings for joining the job. If they name no scheduler, set the job up under torchrun or Slurm."""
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
    """Return the store with servers of this name that this process has open, if any: it can join its job only once."""
    store = _JOINED.get(store_name(name))
    if store is not None:
        with contextlib.suppress(ClosedError):
            store.num_dead_node()  # raises if the store is closed, or was inherited through fork
            return store
    return None
