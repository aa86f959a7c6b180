"""`BaseStore`: the base class of all stores, with or without servers."""

from __future__ import annotations

import functools
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from numbers import Integral
from types import FunctionType
from typing import Any, Self, SupportsFloat, TypeVar, cast

from kvstore.errors import ClosedError, ConfigError, public
from kvstore.shared_types import Key
from kvstore.validation import given_twice
from kvstore.values.progress import LoggedMetrics

C = TypeVar("C", bound=Callable[..., Any])

_MXNET_KEYWORDS: dict[str, tuple[str, str | None]] = {
    "set_gradient_compression": ("compression_params", "params"),
    "save_optimizer_states": ("fname", "path"),
    "load_optimizer_states": ("fname", "path"),
    # A sparse `out` is an error here, so there is nothing to ignore.
    "pull": ("ignore_sparse", None),
}
"""For each method, the keyword that MXNet uses for an argument, and gradkv's name for that argument."""


def keyword_alias(alias: str, name: str | None) -> Callable[[C], C]:
    """Return a decorator that lets a method accept the keyword `alias` for its first argument, `name`.

    If `name` is None, the keyword is accepted and ignored. A call that passes both names raises ParameterError.
    """

    def decorate(method: C) -> C:
        """Wrap `method` so that it accepts the alias."""

        @functools.wraps(method)
        def call(self: object, *args: Any, **kwargs: Any) -> Any:
            """Call the method with the keyword `alias` renamed to `name`, or dropped if `name` is None."""
            if alias in kwargs:
                value = kwargs.pop(alias)
                if name is not None:
                    if args or name in kwargs:
                        raise given_twice(method.__name__, name, alias)
                    kwargs[name] = value
            return method(self, *args, **kwargs)

        return cast(C, call)

    return decorate


class BaseStore(ABC):
    """The base class of all stores. An instance is one worker of a job.

    Create a store with `create`. Used as a context manager, it is closed on exit.

    Example:
        import numpy as np
        import kvstore

        with kvstore.create("local") as kv:
            kv.init("w", np.zeros(3))
            print(kv.type, kv.rank, kv.num_workers)  # local 0 1
            print("w" in kv, kv.round)  # True 0
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Wrap every public method in `public`, so that tracebacks end at the user's line, and add MXNet's keywords."""
        super().__init_subclass__(**kwargs)
        for name, call in list(vars(cls).items()):
            if isinstance(call, FunctionType) and not name.startswith("_"):
                method = keyword_alias(*_MXNET_KEYWORDS[name])(call) if name in _MXNET_KEYWORDS else call
                setattr(cls, name, public(method))

    @property
    @abstractmethod
    def type(self) -> str:
        """The store's name in `kvstore.STORES`. An alias passed to `create` is resolved to that name."""

    @property
    @abstractmethod
    def rank(self) -> int:
        """This worker's rank, from 0 to num_workers - 1."""

    _local_rank: int | None = 0
    _average = False

    @property
    def average(self) -> bool:
        """Whether sums are divided by the number of contributing workers, as passed to `create`."""
        return self._average

    @property
    def local_rank(self) -> int:
        """This worker's rank on its machine, for selecting a GPU; 0 on local stores.

        Raises ConfigError if the worker was started manually without KVSTORE_LOCAL_RANK.
        """
        if self._local_rank is None:
            raise ConfigError(
                "no launcher assigned this worker a local rank: set KVSTORE_LOCAL_RANK, counting from 0 on each machine"
            )
        return self._local_rank

    @property
    def num_workers(self) -> int:
        """The number of workers in the job, including lost ones (see `num_dead_node`); 1 on local stores.

        In an elastic job it counts vacant slots too, whose shards of the data nobody would read. So if such a job
        begins with vacant slots and does not share its data, a script that has read this property gets a `ConfigError`
        in its first step or push. Read `len(kv.workers)` or `num_slots` instead.
        """
        return self.num_slots

    @property
    @abstractmethod
    def num_slots(self) -> int:
        """The number of ranks that workers can have. In an elastic job, this is `--max-workers`.

        Use it to size a table with a row for each rank, and never to shard the data.
        """

    @property
    @abstractmethod
    def round(self) -> int:
        """The number of rounds so far: the highest push count of any key, or 0 if there are no keys.

        A replacement worker or a resumed job continues from the job's current round, so loop with `while kv.round <
        total`.
        """

    @property
    def joined_at(self) -> int:
        """The round after which this worker joined the training; 0 in a new job, and in a later run of `LocalSteps`.

        Read it after `init` and before the first push, because on a replacement worker it follows `round`.
        """
        return 0

    @property
    def replaces(self) -> bool:
        """Whether this is a replacement worker, which joined the running job in place of a lost one.

        Until its first push, `init` and `broadcast` return the job's current values, even on rank 0. After that, it
        cannot create keys. It does not take part in barriers, and cannot call `save`.
        """
        return False

    @abstractmethod
    def num_dead_node(self, role: str | None = None, timeout: float | None = None) -> int:
        """Return the number of dead processes in the job, which is always 0 on a single-process store.

        Args:
            role: Count only the processes with this role: 'scheduler', 'server' or 'worker'. Default: None, which
                counts all.
            timeout: The seconds without a heartbeat after which a process counts as dead. Default: None, which uses the
                job's setting.

        Raises:
            ParameterError: The role is unknown.
        """

    @abstractmethod
    def is_capable(self, capability: str) -> bool:
        """Return whether this store has a capability.

        Args:
            capability: 'optimizer', 'updater', 'compression' or 'asynchronous', in any case. Other names give False.
        """

    @abstractmethod
    def barrier(self) -> None:
        """Block until every live worker has called it and all their earlier operations are complete.

        Raises:
            PeerLostError: A worker died.
            PeerLeftError: A worker closed its store without calling it.
            OperationTimeoutError: Some ranks did not call it in time. The message names them.
        """

    @abstractmethod
    def stats(self) -> dict[str, Any]:
        """Return counters since the store was created."""

    # A store has no `__len__`, so that an empty one is truthy. It has no `__getitem__` or `__iter__` either, so that
    # libraries which look for those beside `keys` do not take it for a mapping.

    _key_table: Collection[Key] | None = None
    """A live view of the keys, which each built-in store sets once it is usable. None in other subclasses."""

    @public
    def keys(self) -> list[Key]:
        """Return a list of the keys that this worker has created, in that order, including those of bindings.

        `key in kv` tests for one key. Neither communicates.
        """
        return list(self._existing_keys())

    @public
    def __contains__(self, key: object) -> bool:
        """Return whether this worker has created `key`, without communicating. Raise ClosedError if closed.

        Anything but a string or an integer gives False, and so does a bool.
        """
        existing = self._existing_keys()
        return isinstance(key, str | Integral) and not isinstance(key, bool) and key in existing

    def _existing_keys(self) -> Collection[Key]:
        """Return the keys of an open store. For a subclass without a `_key_table`, they come from `stats`."""
        self._check_open()
        return self.stats().get("keys", ()) if self._key_table is None else self._key_table

    def __repr__(self) -> str:
        """Return a text such as `<dist_sync store: rank 0 of 2, 3 keys>`, without communicating or taking a lock."""
        if self._key_table is None:
            return super().__repr__()

        facts = [f"rank {self.rank} of {self.num_slots}"] if self._process is not None else []
        if self._closed:
            facts.append("closed")
        else:
            count = len(self._key_table)
            facts.append("1 key" if count == 1 else f"{count} keys")
        if self._process not in (None, os.getpid()):
            facts.append(f"owned by process {self._process}")
        return f"<{self.type} store: {', '.join(facts)}>"

    @functools.cached_property
    def _logged(self) -> LoggedMetrics:
        """The store's `LoggedMetrics`, which holds the scalars that were passed to `log`.

        It is created on first use.
        """
        return LoggedMetrics()

    @public
    def log(self, **values: SupportsFloat) -> None:
        """Log scalars, such as this worker's loss, to the job's dashboard and to `metrics`.

        The call does not communicate. Each heartbeat carries the mean of the values logged since the previous one.

        Args:
            **values: Numbers, or arrays of one element, under names of your choice.

        Raises:
            ParameterError: A value is not a scalar, or this worker has logged more than 32 names.

        Example:
            import kvstore

            kv = kvstore.create("local")
            kv.log(loss=0.25, accuracy=0.9)
            print(kv.metrics()["loss"])  # 0.25
        """
        self._logged.add(values)

    def metrics(self) -> dict[str, float]:
        """Return the store's counters and the logged scalars, for an experiment tracker.

        Tracking them on rank 0 is usually enough.

        Returns:
            A flat dictionary with `round` and the totals of `stats`, named `gradkv/NAME`, and the last value of each
            name passed to `log`.
        """
        counts = {"round": self.round, **self.stats()["total"]}
        return {f"gradkv/{name}": count for name, count in counts.items()} | self._logged.latest

    _closed = False
    _process: int | None = None
    """The pid of the process that joined the job. A forked child must neither use nor close the store."""

    @public
    def close(self) -> None:
        """Complete pending pushes and leave the job. Later calls that use the keys raise `ClosedError`.

        Raises:
            KVStoreError: An earlier push failed. Its error is raised after the worker has left the job.
        """
        self._end(failed=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, exception: object, *_: object) -> None:
        """Close the store. If the block raised an exception, notify the other workers immediately of the failure.

        `SystemExit` counts as a normal end. No exception is suppressed.
        """
        if exception in (None, SystemExit):
            self.close()
        else:
            self._end(failed=True)

    def _end(self, failed: bool) -> None:
        """Close the store with `_leave`, unless it is already closed or this process is a forked child of its owner."""
        if not self._closed and self._process in (None, os.getpid()):
            self._leave(failed)

    @abstractmethod
    def _leave(self, failed: bool) -> None:
        """Close the store. If `failed`, notify the other processes immediately that this worker ends with an error."""

    def _check_open(self) -> None:
        """Raise ClosedError if the store is closed, or if this process inherited it through fork."""
        if self._process not in (None, os.getpid()):
            raise ClosedError(
                f"this {self.type!r} store belongs to process {self._process}, from which this one was forked. Use it "
                "only in that process: send the child's arrays there through a multiprocessing queue or pipe, or use "
                "threads in place of child processes"
            )
        if self._closed:
            raise ClosedError(f"this {self.type!r} store is closed")
