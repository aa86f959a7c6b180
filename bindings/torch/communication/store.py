"""Maps PyTorch's tensors to the keys of a store. Each binding has its own keys and compression, even in a shared store.

A binding is a `Trainer`, a `DistributedOptimizer` or the like. All ranks must create their bindings in the same order,
which determines the keys: the first on a store uses the parameters' names, and the next ones `1/name`, `2/name`, ...
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, proxy

import torch
from kvstore import create, joined
from kvstore.bindings.mxnet_like import KVStore as MXNetStore
from kvstore.bindings.torch.communication.discards import DiscardedGradients
from kvstore.bindings.torch.communication.staging import through_host
from kvstore.bindings.torch.communication.statistics import PooledStatistics
from kvstore.bindings.torch.hierarchy.reductions import TensorHierarchy
from kvstore.bindings.torch.model.parameters import as_stored, has_elements, refused
from kvstore.compression.registry import codec_class, codec_fields, params_to_strings, parse_params
from kvstore.distributed.hierarchy.sum_within_machine import find_peers
from kvstore.distributed.store import DistStore
from kvstore.errors import ConfigError, KVStoreError, NotSupportedError, is_aborted
from kvstore.factory import STORES, store_name
from kvstore.launchers.adapters import find_adapter
from kvstore.launchers.process_group import node_name
from kvstore.piggyback import Piggyback
from kvstore.runtime.handle import Handle
from kvstore.shared_types import BROADCAST, Key
from kvstore.store import BaseStore, KVStore
from kvstore.values.feedback import Feedback
from kvstore.values.patterns import GeneratedPatterns
from kvstore.values.rows import RowSparse
from kvstore.values.seeded import SeededTable
from torch import Tensor

type Compression = Mapping[str, Any] | str
"""Compression settings, as for `KVStore.set_gradient_compression`: {'type': '2bit', 'threshold': 0.5}."""

type Store = str | KVStore | MXNetStore
"""A store, the name of a store, or a store of `kvstore.bindings.mxnet_like`."""


@dataclass
class _SharedBindingState:
    """The state that all bindings of one store share.

    Attributes:
        compression: Each binding's compression settings, by key prefix.
        updates: Whether a binding has claimed the store's optimizer.
        hierarchy: Sums gradients within this machine, if that is in use.
        knows_machines: Whether the search for the workers on this machine has been done.
    """

    compression: dict[str, Compression | None] = field(default_factory=dict)
    updates: bool = False
    released: bool = False
    """Whether the store still has the optimizer of a `LocalSteps` that was closed."""
    hierarchy: TensorHierarchy | None = None
    knows_machines: bool = False


_SHARED: WeakKeyDictionary[KVStore, _SharedBindingState] = WeakKeyDictionary()
_OPENED: dict[str, KVStore] = {}
"""Keeps alive the distributed stores that bindings opened by name, so that the process stays in its job."""


class BindingKeys:
    """One binding's view of a store: creates its keys, and exchanges its gradients by parameter name.

    Tensors may be float16, bfloat16, float32 or float64, with any strides.
    """

    def __init__(
        self,
        store: KVStore,
        compression_params: Compression | None = None,
        succeeds: bool = False,
        hierarchical: bool = False,
    ) -> None:
        """Reserve the store's next key prefix for a new binding.

        Args:
            store: The store, which other bindings may share.
            compression_params: The compression of this binding's keys only. None leaves the store's setting as it is.
            succeeds: Whether the binding sets the store's optimizer itself, and so may follow one that has called
                `release`.
            hierarchical: Sum dense gradients within each machine first. An exchange then progresses only while the
                binding waits for one, or calls `advance`.

        Raises:
            ConfigError: The store's optimizer belongs to another binding. The errors of `compress` also apply.
        """
        self.store = store
        self._sharing = _SHARED.setdefault(self.store, _SharedBindingState())
        if self._sharing.updates or (self._sharing.released and not succeeds):
            apart = " (a worker has only one store per job)" if isinstance(store, DistStore) else ", or its own store"
            raise ConfigError(
                f"another binding has set an optimizer in this {self.store.type!r} store, which updates all of its "
                f"keys: give each binding a torch.optim optimizer, which runs on the worker{apart}. After "
                "LocalSteps, only another LocalSteps can use the store, once you have called close() on the first"
            )

        # Every binding has an entry in `compression`, so their number gives this binding's prefix.
        count = len(self._sharing.compression)
        self.number = count
        self.prefix = f"{count}/" if count else ""
        if compression_params is not None:
            self.compress(compression_params)
        self._sharing.compression[self.prefix] = compression_params

        self._failure: KVStoreError | None = None
        self._row_keys: dict[str, str] = {}
        """The keys that sum sparse gradients, by parameter name. No pattern of `compress` matches them."""
        self._definitions: Counter[str] = Counter()
        """How often `define_rows` has created a key for each parameter name."""
        self.discards = DiscardedGradients(partial(BindingKeys._feedback_of, proxy(self)))
        self.statistics: PooledStatistics | None = None
        """The model's running statistics, which are sent along with the `flags` of each exchange."""

        # `LocalSteps` compares its workers' batches itself.
        if isinstance(store, DistStore) and not succeeds:
            store.refuse_identical_pushes()

        # The first hierarchical binding finds the workers on this machine, and later ones share its hierarchy.
        if hierarchical and isinstance(store, DistStore) and not self._sharing.knows_machines:
            if (peers := find_peers(store, node_name())) is not None:
                self._sharing.hierarchy = TensorHierarchy(store, peers)
            self._sharing.knows_machines = True
        self._hierarchy = self._sharing.hierarchy if hierarchical else None
        self._uses_nccl: bool | None = None
        """Whether the sums within the machine are computed on its GPUs. None until the first dense tensors decide."""

    @property
    def failed(self) -> bool:
        """Whether an exchange with other workers has failed. An aborted round does not count.

        Some workers may have completed that step and others not, so their models may differ. Every later exchange
        therefore fails with the same error. It is always False with a single worker.
        """
        return self._failure is not None and self.store.num_slots > 1

    def compress(self, params: Compression | None) -> None:
        """Set the compression of this binding's gradients from the next push on. None means uncompressed.

        All ranks must call this at the same step. The other bindings of the store keep their settings. Raises
        NotSupportedError for a 'local' store, and the errors of `KVStore.set_gradient_compression`. After an error,
        nothing has changed.
        """
        if not self.store.is_capable("compression"):
            raise NotSupportedError(
                f"compression_params: got {params!r}, but a {self.store.type!r} store does not compress: omit it, or "
                "use kvstore='device' or 'dist_sync'"
            )

        # The store has one setting for all keys, so combine the bindings' settings into a default and a rule for each
        # prefix.
        by_prefix = {**self._sharing.compression, self.prefix: params}
        settings = [setting for setting in by_prefix.values() if setting is not None]
        rules = {f"{prefix}*": setting or {"type": "none"} for prefix, setting in by_prefix.items() if prefix}

        if not settings:
            self.store.clear_gradient_compression()
        elif by_prefix.get("") is not None:  # The first binding's keys have no prefix, so its setting is the default.
            self.store.set_gradient_compression(settings[0], GeneratedPatterns(rules))
        else:
            self.store.set_gradient_compression(settings[0], GeneratedPatterns({**rules, "*": {"type": "none"}}))
        self._sharing.compression = by_prefix

    def broadcast(self, tensors: Mapping[str, Tensor], sparse: Collection[str] = ()) -> None:
        """Copy rank 0's values to all ranks, in place, and create the keys. Names in `sparse` get row-sparse keys.

        The keys are marked as averaged, and the dense ones are assigned to the hierarchy, if there is one. The store is
        given the weights only if this binding has claimed its optimizer. Otherwise, the keys only hold sums.

        Raises:
            ConfigError: This worker replaces a lost one, but the weights and the optimizer's state are on the workers.
        """
        if self.store.replaces and not self._sharing.updates:
            raise ConfigError(
                f"rank {self.store.rank} is a replacement worker, but the weights and the optimizer state are kept on "
                "the workers, which cannot send them: use LocalSteps, or restart all workers"
            )

        for name in tensors:
            self._row_keys.pop(name, None)
        self.store.mark_averaged(*map(self._key, tensors))  # The servers then compensate for the share of lost workers.
        if not self._sharing.updates:
            self.store.mark_float16_means(*map(self._key, tensors))

        # If the optimizer is on the workers, the servers need only keys for sums. Sparse parameters get separate ones.
        if not self._sharing.updates:
            tables = {name: tensor for name, tensor in tensors.items() if name in sparse}
            broadcast_tensors(self.store, {name: t for name, t in tensors.items() if name not in tables}, self.prefix)
            broadcast_tensors(self.store, tables)
            self.define_rows(tables)
        elif tensors:  # The store's optimizer needs the weights.
            outs = [tensor.detach() for tensor in tensors.values()]
            values = [RowSparse.from_dense(t) if name in sparse else t for name, t in zip(tensors, outs, strict=True)]
            self.store.broadcast([self.prefix + name for name in tensors], values, out=outs)

        # Tell the hierarchy, which sums within the machine first, about the dense keys. A sum in float16 might
        # overflow.
        dense = {self._key(name): t for name, t in tensors.items() if name not in sparse and t.dtype != torch.float16}
        if self._hierarchy is not None and dense:
            self._hierarchy.assign({key: tensor.numel() for key, tensor in dense.items()})
            if self._uses_nccl is None:
                self._uses_nccl = self._hierarchy.connect_gpus([*dense.values()])

    def define_rows(self, tables: Mapping[str, Tensor]) -> None:
        """Create row-sparse keys that sum the sparse gradients of these parameters. No values are sent.

        Each key is named `rows/<prefix><name>`, starts as zeros, and is marked as averaged. A name that is defined
        again gets a new key, with the suffix `#<count>`.
        """
        for name, table in tables.items():
            count = self._definitions[name]  # A parameter whose shape has changed needs a new key.
            suffix = f"#{count}" if count else ""
            key = self._row_keys[name] = f"rows/{self.prefix}{name}" + suffix
            self._definitions[name] += 1
            self.store.mark_averaged(key)
            self.store.mark_float16_means(key)
            self.store.init(
                key, SeededTable(table.shape, "zeros", like=torch.empty(0, dtype=table.dtype, device="cpu"))
            )

    def define_flags(self, count: int, name: str = "") -> Piggyback:
        """Define and return a `Piggyback` of `count` booleans that this binding sends with its gradients.

        It is defined in the store under the binding's number and `name`, and replaces any earlier one. A checkpoint may
        lack the key, but must not have it with another shape. So flags with a new layout need a new `name`.
        """
        flags = Piggyback(f"{self.number}{name}", (count,), bool)
        flags.define(self.store)
        return flags

    def after_round(self, flags: Piggyback | None) -> None:
        """Take in the results of `flags` and of the `statistics`, once their exchange has succeeded."""
        for piggyback in self._with_statistics(flags):
            piggyback.after_round()

    def divisor(self, gradient: Tensor) -> int:
        """Return the number by which to divide an exchanged gradient to get the workers' mean.

        It is 1 if the servers have divided already: in a store with `average=True`, and for float16.
        """
        return 1 if self.store.average or gradient.dtype == torch.float16 else self.store.num_slots

    def set_value(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrite the store's values for these parameter names. See `KVStore.set_value`."""
        self.store.set_value([self.prefix + name for name in tensors], [tensor.detach() for tensor in tensors.values()])

    def exchange(
        self, gradients: Mapping[str, Tensor], out: Mapping[str, Tensor] | None = None, flags: Piggyback | None = None
    ) -> None:
        """Push the gradients, and wait for their sums over all workers, which are written to `out` or else in place.

        Some sums are divided already: see `divisor`. If the store has an optimizer, the results are the updated
        weights. `flags` are exchanged in the same round.
        """
        self.exchange_async(gradients, out, flags=flags).wait()
        self.after_round(flags)

    def exchange_async(
        self,
        gradients: Mapping[str, Tensor],
        out: Mapping[str, Tensor] | None = None,
        priority: int = 0,
        flags: Piggyback | None = None,
    ) -> Handle:
        """Start an `exchange`, and return its handle without waiting.

        The gradients must not change until the handle is done. The caller must then call `after_round`.
        """
        if out is None:
            out = gradients
        values = {name: gradient.detach() for name, gradient in gradients.items()}
        return self._pushpull(values, [out[name].detach() for name in gradients], priority, flags)

    def exchange_rows(
        self, gradients: Mapping[str, Tensor], sparse: Collection[str], flags: Piggyback | None
    ) -> dict[str, Any]:
        """Push the gradients, wait, and return the results by name. Names in `sparse` get a `RowSparse`."""
        values = self.exchange_rows_async(gradients, sparse, flags=flags).wait()
        for piggyback in reversed(self._with_statistics(flags)):
            piggyback.table[:] = values.pop().tolist()
        self.after_round(flags)
        return dict(zip(gradients, values, strict=True))

    def exchange_rows_async(
        self,
        gradients: Mapping[str, Tensor],
        sparse: Collection[str],
        priority: int = 0,
        flags: Piggyback | None = None,
    ) -> Handle:
        """Start an `exchange_rows`, and return its handle without waiting.

        Dense gradients whose names are in `sparse` are converted to `RowSparse` first. The handle's result is a list of
        the values, followed by the flags and the statistics.
        """
        values: dict[str, Any] = {name: gradient.detach() for name, gradient in gradients.items()}
        values |= {name: RowSparse.from_dense(v) for name, v in values.items() if name in sparse and not v.is_sparse}
        return self._pushpull(values, None, priority, flags)

    def advance(self) -> None:
        """Push the within-machine sums that have become complete, without waiting. Does nothing without a hierarchy."""
        if self._hierarchy is not None:
            self._hierarchy.advance()

    def _key(self, name: str) -> str:
        """Return the store key of a parameter: its row-sparse key if it has one, and otherwise its prefixed name."""
        return self._row_keys.get(name, self.prefix + name)

    def _feedback_of(self, name: str) -> Feedback | None:
        """Return the state that the codec keeps for a parameter, or None. Sparse gradients are not compressed."""
        return None if name in self._row_keys else self.store.feedback_of(self._key(name))

    def _with_statistics(self, flags: Piggyback | None) -> list[Piggyback]:
        """Return the piggybacks of an exchange with these `flags`. An exchange without flags has none."""
        return [] if flags is None else [flags] if self.statistics is None else [flags, self.statistics]

    def _pushpull(
        self, values: Mapping[str, Any], outs: list[Tensor] | None, priority: int, flags: Piggyback | None
    ) -> Handle:
        """Start a pushpull of `values` and `flags`, and return its handle.

        The results go to `outs`, or are returned by the handle if `outs` is None. Any error other than an aborted round
        is recorded, and with several workers every later call raises it again.
        """
        # After a failure, do not leave this machine's other workers waiting for these gradients.
        if self._failure is not None and self.failed:
            if outs is not None:
                self._release_machine([self._key(name) for name in values])
            raise self._failure.fresh()

        self.discards.before_exchange(values)

        # Each piggyback is sent as one more key, and its result is written into its table.
        pushed: dict[Key, Any] = {self._key(name): value for name, value in values.items()}
        for piggyback in self._with_statistics(flags):
            pushed[piggyback.key] = torch.tensor(piggyback.before_round(), device="cpu")
            if outs is not None:
                outs = [*outs, torch.from_numpy(piggyback.table)]

        try:
            if outs is not None and isinstance(self.store, DistStore):
                handle = self._all_reduce(pushed, dict(zip(pushed, outs, strict=True)), priority)
            else:
                handle = self.store.pushpull_async([*pushed], [*pushed.values()], out=outs, priority=priority)
        except KVStoreError as error:
            if not is_aborted(error):
                self._failure = error
            raise

        handle.observe(self._note_failure)
        return handle

    def _all_reduce(self, values: Mapping[Key, Tensor], outs: Mapping[Key, Tensor], priority: int) -> Handle:
        """Start summing dense tensors over all workers into `outs`, and return the handle.

        With a hierarchy, they are first summed within the machine, on its GPUs if NCCL is in use, and otherwise on the
        host. Without one, this is a pushpull whose results reach device tensors through host buffers.
        """

        def start(targets: dict[Key, Tensor]) -> Handle:
            """Start a pushpull of `values` whose results go to `targets`, and return its handle."""
            return self.store.pushpull_async([*values], [*values.values()], [*targets.values()], priority)

        if self._hierarchy is None:
            return through_host(outs, start)

        assert isinstance(self.store, DistStore), "no other store has a hierarchy"
        self.store.expect_pushes(values)
        if self._uses_nccl:
            return self._hierarchy.all_reduce_on_gpus(values, outs, priority)
        return self._hierarchy.all_reduce_on_host(values, outs, priority)

    def leave_out(self, names: Sequence[str], reason: str, flags: Piggyback | None) -> Handle:
        """Abort this round of `names` and `flags` instead of sending them, so that every rank skips the step.

        The returned handle fails with the error that the other ranks get. With only one worker, it succeeds.
        """
        handle = Handle("exchange of gradients")
        if self.store.num_slots == 1:
            handle.resolve(None)
        else:
            assert isinstance(self.store, DistStore), "no other store sums over workers"
            keys = [self._key(name) for name in names]
            keys += [piggyback.key for piggyback in self._with_statistics(flags)]
            handle.fail(self.store.leave_out(keys, reason))
            self._release_machine(keys)
        return handle

    def _release_machine(self, keys: Sequence[Key]) -> None:
        """Tell this machine's other workers to stop waiting for gradients that this worker will not send.

        It does nothing without a hierarchy.
        """
        if self._hierarchy is not None and self._uses_nccl:
            self._hierarchy.leave_out_on_gpus(keys)
        elif self._hierarchy is not None:
            self._hierarchy.leave_out(keys)

    def _note_failure(self, handle: Handle) -> None:
        """Record the error of a finished exchange for `failed`, unless it is only an aborted round.

        An exception of any other library is recorded as a `KVStoreError`. Nothing is raised.
        """
        try:
            handle.wait(0)
        except KVStoreError as error:
            if not is_aborted(error):
                self._failure = error
        except Exception as error:  # Writing the sums has failed, for example to a device.
            self._failure = KVStoreError(f"{handle.what} failed: {type(error).__name__}: {error}")

    def claim_optimizer(self) -> None:
        """Record that this binding owns the store's optimizer, so that no further binding can be created.

        It sets no optimizer itself. Raises ConfigError if the store has any other binding, which would expect sums.
        """
        if len(self._sharing.compression) > 1:
            raise ConfigError(
                f"{len(self._sharing.compression)} bindings share this {self.store.type!r} store, whose optimizer "
                "would update the keys of all of them: give each a torch.optim optimizer, which runs on the worker"
            )
        self._sharing.updates = True

    def release(self) -> None:
        """Let the next `LocalSteps` take over the store's optimizer, and the keys without a prefix.

        This only resets the bindings' shared record in this process. The store keeps its keys and its optimizer, so any
        other kind of binding is refused afterwards.
        """
        self._sharing.compression.clear()
        self._sharing.updates = False
        self._sharing.released = True


def check_settings(store: KVStore, binding: str, compression: Compression | None, **settings: object) -> None:
    """Check that all ranks create this binding with the same compression and settings. This is a collective.

    Otherwise, all ranks raise a MismatchError that lists the differing names and values.
    """
    params = None if compression is None else params_to_strings(parse_params(compression))
    store.group.check_settings(binding, {"compression_params": params, **settings})


def open_store(kvstore: Store, *, for_sums: bool = False) -> KVStore:
    """Return the store that `kvstore` is, wraps or names. A dist store that this process has joined is reused.

    Otherwise, a name creates a store, and a dist store is then kept alive.

    Args:
        kvstore: A store, or the name of a store type.
        for_sums: Whether the caller's optimizer runs on the worker, and so needs the sum of all workers' gradients.

    Raises:
        ParameterError: `kvstore` is neither a store nor a name. The errors of `kvstore.create` also apply.
        NotSupportedError: It is a gossip store, which does not sum gradients.
        ConfigError: Sums are needed, but the store is asynchronous. Or it is a single-process store in a job of several
            workers, unless the script has created it beside the job's store.
    """
    if isinstance(kvstore, MXNetStore):
        kvstore = kvstore.store

    # `LocalSteps.kvstore` has this attribute in a replica of several processes.
    kvstore = getattr(kvstore, "store_of_all", kvstore)
    if not isinstance(kvstore, str | BaseStore):
        raise refused("kvstore", repr(kvstore), "a store, or the name of one, such as 'dist_sync'")

    name = store_name(kvstore) if isinstance(kvstore, str) else kvstore.type
    if name == "dist_gossip":
        raise NotSupportedError(
            "a 'dist_gossip' store averages models, not gradients: do not wrap anything; set model = "
            "net.state_dict(), and call kvstore.pushpull(model, out=model) after each optimizer.step()"
        )
    if for_sums and name.endswith("_async"):
        raise ConfigError(
            f"a {name!r} store applies each push immediately, on its servers: use a Trainer with the name of a store "
            "optimizer, such as 'sgd', or a 'dist_sync' store"
        )

    # With a process group, DDP may average the gradients before a single-process store gets them.
    has_group = torch.distributed.is_available() and torch.distributed.is_initialized()
    is_beside_job = isinstance(kvstore, KVStore) and _joined_store() is not None
    if not name.startswith("dist_") and not is_beside_job and (workers := _workers_of_job(has_group)) > 1:
        raise ConfigError(
            f"with a {name!r} store, each of this job's {workers} workers would train a model of its own: pass "
            f"kvstore='dist_sync'. If that is intended, first join the job with kvstore.create('dist_sync'), and then "
            f"pass the store kvstore.create({name!r})"
        )

    if isinstance(kvstore, KVStore):
        return kvstore
    store = joined(name) or create(name)
    if name.startswith("dist_"):
        _OPENED[name] = store
    return store


def default_store(model: object) -> Store:
    """Return the store of the job that this process belongs to, or its name.

    The result is "device" outside a job, and for a `model` whose gradients DDP averages under torchrun or Slurm.
    """
    if (store := _joined_store()) is not None:
        return store
    return "dist_sync" if _workers_of_job(isinstance(model, torch.nn.parallel.DistributedDataParallel)) else "device"


def _joined_store() -> KVStore | None:
    return next((store for name in STORES if (store := joined(name)) is not None), None)


def _workers_of_job(uses_process_group: bool) -> int:
    """Return the number of workers that a launcher has started together with this process, or 0 outside a job.

    Under torchrun or Slurm, a single process is no job, and neither are processes that train together through
    their process group.
    """
    if (workers := os.environ.get("DMLC_NUM_WORKER", "")).isdecimal():
        return int(workers)
    adapter = None if uses_process_group else find_adapter(os.environ)
    return adapter.place.workers if adapter is not None and adapter.place.workers > 1 else 0


def propagating(params: Compression | None) -> Compression | None:
    """Return `params` with `on_nonfinite="propagate"` as the default, so that NaN and Inf reach all ranks.

    Every rank's `GradScaler` then skips the step. The settings of codecs that accumulate, such as ef21, are returned
    unchanged, because such values would stay in the servers' sums.
    """
    if params is None or codec_class(parse_params(params).type).accumulates:
        return params
    return {"on_nonfinite": "propagate", **codec_fields(params)}


def broadcast_tensors(store: KVStore, tensors: Mapping[str, Tensor], prefix: str = BROADCAST) -> None:
    """Copy rank 0's values to all ranks, in place, through keys that begin with `prefix`.

    Values on which all ranks agree are not sent to the servers, so do not pull these keys. Sparse tensors, such as a
    graph's adjacency matrix, are skipped.
    """
    if values := {prefix + name: as_stored(tensor) for name, tensor in tensors.items() if has_elements(tensor)}:
        store.sync_initial_values(list(values), list(values.values()), in_place=True)


def broadcast_in_any_precision(store: KVStore, tensors: Mapping[str, Tensor]) -> None:
    """Copy rank 0's values to all ranks, whose floating-point dtypes may differ. Each rank rounds to its own.

    This is a collective that works in place, and skips tensors without dense elements. A tensor whose dtype differs
    between ranks is broadcast as a CPU copy in a common dtype.
    """
    # Convert the tensors whose dtypes differ between ranks to a common one, broadcast all, and copy those back.
    stored = {BROADCAST + name: as_stored(tensor) for name, tensor in tensors.items() if has_elements(tensor)}
    dtypes = store.differing_dtypes(stored)
    converted = {key: stored[key].to("cpu", getattr(torch, dtype.name)) for key, dtype in dtypes.items()}
    broadcast_tensors(store, stored | converted, prefix="")
    for key, value in converted.items():
        stored[key].copy_(value)
