"""The public `LocalSteps`. Every process has one; it runs the worker's part, if any, and updates the whole replica."""

from __future__ import annotations

import logging
import time
import zlib
from collections.abc import Callable, Iterable, Mapping
from os import PathLike
from pathlib import Path
from typing import Annotated, Any, cast

from msgspec import Meta

from kvstore.bindings.torch.checkpoint.registered import NamedTensors, persistent_buffers
from kvstore.bindings.torch.edits import fingerprint
from kvstore.bindings.torch.local_steps import holders as replica_holders
from kvstore.bindings.torch.local_steps.checkpoints import PATTERN, Checkpoints, named_holders
from kvstore.bindings.torch.local_steps.layout import Layout, has_job
from kvstore.bindings.torch.local_steps.replacement import ScheduleCatchUp
from kvstore.bindings.torch.local_steps.store_view import StoreView
from kvstore.bindings.torch.local_steps.worker import Worker
from kvstore.bindings.torch.local_steps.wrappers import reshard
from kvstore.bindings.torch.parameters import Parameters, Source, refused
from kvstore.bindings.torch.store import Compression, Store
from kvstore.compression.policy import AUTO
from kvstore.errors import ClosedError, ConfigError
from kvstore.optimizer.rules import Merge
from kvstore.parameters import convert_value
from kvstore.store import KVStore
from torch import Tensor

log = logging.getLogger("kvstore")


class LocalSteps:
    """Trains replicas of a model independently, and synchronizes every `sync_every` steps (DiLoCo, arXiv 2311.08105)::

        inner = torch.optim.AdamW(model.parameters())
        local = LocalSteps(model, sync_every=100)
        local.register_state(inner)                         # included in checkpoints
        for images, labels in loader:                       # this process's shard of the data
            loss(model(images), labels).backward()
            inner.step()
            inner.zero_grad()
            local.step()                                    # every 100th call is a round
        local.finish()                                      # one model in all processes

    A replica is one process, or the processes that share the model under DDP or FSDP2. A DDP that spans all processes
    is narrowed to one replica. All processes create it at the same point of the program, start with rank 0's values,
    and call its methods in the same order. Each replica has its own optimizer, whose state carries over from round to
    round. Buffers, such as BatchNorm's statistics, start equal and are synchronized again only by `finish`.

    Weights may be loaded or reinitialized between steps; rank 0's are used. Given a module, it also follows changes of
    structure, such as unfreezing or a new head, which every rank makes between the same two steps.

    `replica` is the index of this process's replica among `num_replicas`, and `replica_size` counts its processes.
    """

    def __init__(
        self,
        model: Source,
        every: int | None = None,
        kvstore: Store = "dist_sync",
        compression_params: Compression | None = AUTO,
        learning_rate: float | None = None,
        momentum: float | None = None,
        delay: int = 0,
        fragments: int = 1,
        balance: bool = False,
        *,
        sync_every: int | None = None,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        outer_merge: Merge | None = None,
        replica_size: int | None = None,
        auto_resume: bool = True,
    ) -> None:
        """Args:
            model: a module, wrapped or not, or parameters with or without names. Frozen ones are not exchanged.
            kvstore: a synchronous store, or the name of one; no other binding may use it.
            replica_size: the number of consecutive ranks to which a DDP over all processes is narrowed. None: each
                machine is a replica, or each process if there is only one machine.
            auto_resume: False is for a framework that resumes from its own checkpoints. If the job has resumed from a
                periodic checkpoint, the first `step` then raises ConfigError, unless another checkpoint was loaded.

        Raises:
            ConfigError: the model would still communicate between replicas in every step.

        Other parameters and errors: as for `kvstore.LocalSteps`.
        """  # fmt: skip
        if replica_size is not None:
            replica_size = convert_value(replica_size, Annotated[int, Meta(ge=1)], "replica_size", "LocalSteps")
        settings = {
            "every": every, "sync_every": sync_every, "outer_lr": outer_lr, "outer_momentum": outer_momentum,
            "learning_rate": learning_rate, "momentum": momentum, "compression_params": compression_params,
            "delay": delay, "fragments": fragments, "balance": balance, "outer_merge": outer_merge,
        }  # fmt: skip
        reshard(model)
        self._parameters = Parameters(model)
        self._layout = layout = Layout(self._parameters, kvstore, replica_size)
        if balance and layout.sharded:
            raise refused("balance", balance, "False for a sharded model, whose shards must take the same steps")
        self.replica, self.num_replicas, self.replica_size = layout.index, layout.count, layout.replica.size
        self._worker: Worker | None = None
        self._holders: list[Any] = []
        self._leader_holders: list[Any] = []
        """What stands for `_holders` in the leader's checkpoints, if the replica has followers."""
        self._status: dict[str, Any] = {}
        self._view: StoreView | None = None
        self._seconds, self._warned, self._closed = 0.0, False, False
        layout.replica.together(lambda: self._join(settings))
        self._share_frozen(model)
        self._run(Worker.start)
        self._share([*self._parameters.tensors.values(), *self._parameters.frozen.values()])
        if layout.replica.size > 1:
            name = kvstore if isinstance(kvstore, str) else "dist_sync"
            self._view = StoreView(layout, name, self._collect_holders, self._store_loaded)
        self._unwanted_resume = not auto_resume and bool(self.kvstore.joined_at)
        self._catch_up = ScheduleCatchUp(self.kvstore.rank) if self.kvstore.replaces else None

    @staticmethod
    def has_job() -> bool:
        """Whether this process has a launcher or a process group. Otherwise only `kvstore="device"` works."""
        return has_job()

    @staticmethod
    def has_checkpoint(directory: str | PathLike[str]) -> bool:
        """Whether this process sees a file of `save_checkpoint` in the directory. Not a collective."""
        return any(Path(directory).glob(PATTERN))

    @property
    def kvstore(self) -> KVStore:
        """The store. In a replica of several processes, a view of it whose `rank` and `num_workers` count processes."""
        return cast(KVStore, self._view or self._layout.store)

    @property
    def steps(self) -> int:
        """The number of steps completed so far; see `kvstore.LocalSteps.steps`."""
        return int(self._status["steps"]) if self._worker is None else self._worker.steps

    def stats(self) -> dict[str, Any]:
        """Return cumulative counters of this replica, or of this shard of a sharded model. Not a collective.

        Returns:
            {'rounds': ..., 'total': {'raw_bytes', 'sent_bytes', 'pulled_bytes', 'wait_seconds'}}: the size of the
            pseudo-gradients before and after compression, the bytes received, and the time by which rounds delayed
            training, including compression and stragglers.
        """
        return {"rounds": self._status["rounds"], "total": {**self._status["total"], "wait_seconds": self._seconds}}

    def register_state(self, *holders: Any) -> None:
        """Include more of this process's state in checkpoints than the model: `local.register_state(inner, scheduler)`.

        It takes any object with `state_dict` and `load_state_dict`, and loads its state in a resumed job and on a
        replacement worker. Call it before the first step; from then on, call `step` after theirs.
        """
        replica, kept = self._layout.replica, list(holders)
        if self._layout.has_followers:
            kept = [replica_holders.for_leader(holder, replica) for holder in holders]
        loaded = self._run(lambda worker: worker.register_state(*kept))
        self._holders += holders
        if self._layout.has_followers:
            self._leader_holders += kept
            for holder in kept if loaded else ():
                replica_holders.distribute(holder, replica)
        if self._catch_up is not None:
            self._catch_up.add(holders)

    keep = register_state

    def step(self) -> None:
        """Call it after each optimizer step, also one that a GradScaler skipped. Every `sync_every`th call is a round.

        Raises:
            ConfigError: frozen parameters were changed on some ranks only. Otherwise as `kvstore.LocalSteps.step`, in
                all processes of the replica.
        """
        if self._unwanted_resume:
            raise ConfigError(
                f"this job resumed from a periodic checkpoint at step {self.steps}, but the framework did not resume: "
                "launch without --checkpoint-dir, --resume and KVSTORE_CHECKPOINT_DIR, and use its own checkpoints"
            )
        self._follow(None)
        if synchronized := self._status["syncs_next"]:
            self._round(Worker.step)
        else:
            self._exchange(Worker.step)
        if self._catch_up is not None:  # a replacement's step count jumps when it starts, and again in its first round
            self._catch_up.advance_to(self.steps)
            self._catch_up = None if synchronized else self._catch_up

    def finish(self) -> None:
        """Give all processes one model: the weights by a last, shorter round, and the buffers from rank 0.

        Call it before the final evaluation or save. A second call changes nothing, and training may continue. See
        `kvstore.LocalSteps.finish`. Raises as `step`.
        """
        self._follow(None)
        self._round(Worker.finish)

    def restart(self, steps: int = 0) -> None:
        """Begin a new training run at this step count, from rank 0's weights and buffers and a new outer optimizer."""
        steps = convert_value(steps, Annotated[int, Meta(ge=0)], "steps", "LocalSteps.restart")
        self._follow(None)
        self._exchange(lambda worker: worker.restart(steps))
        self._unwanted_resume = False

    def close(self) -> None:
        """Free the workers' and servers' copies of the model, so that a new `LocalSteps` can follow in this job.

        It does not `finish`, and DDP stays narrowed. Afterwards only `steps` and `stats` work.
        """
        if not self._closed:
            self._run(Worker.close)
            self._closed, self._worker = True, None
            self._layout.close()

    def set_weights(self) -> None:
        """Continue from the weights that the model has now; see `kvstore.LocalSteps.set_weights`.

        Only a loop that updates weights without a `torch.optim.Optimizer` has to call it after loading.
        """
        self._follow(None)
        self._exchange(Worker.set_weights)

    def rebind(self, model: Source) -> None:
        """Train this module, or these parameters, from now on. Every rank calls it between the same two steps."""
        self._follow(model)

    def save_checkpoint(self, directory: str | PathLike[str], *holders: Any) -> None:
        """Save all that a new job needs to continue bit for bit, at any step. Frozen parameters are not included.

        Each process writes only files of its own, so machines need not share the directory. It may hold other files.
        All processes of a replica call it together, but no replica waits for another.

        Args:
            holders: objects with `state_dict` whose state differs between replicas, such as the inner optimizer. The
                default is those of `register_state`.

        Raises:
            CheckpointError: in all processes of the replica, if one cannot write.
        """
        self._checkpoints(holders).save(Path(directory))

    def load_checkpoint(self, directory: str | PathLike[str], *holders: Any, strict: bool = True) -> None:
        """Restore the weights, buffers, holders, step count, outer optimizer and codec state of `save_checkpoint`.

        Call it after a framework has restored the model and the optimizer. With another number of replicas, all
        continue from replica 0's state. With `strict=False` they also do so if another replica's file is unusable.

        Raises:
            CheckpointError: in all processes, if a file is missing, damaged or does not fit.
        """
        self._checkpoints(holders).load(Path(directory), strict, self._train_too)
        self._checkpoint_loaded()

    def checkpoint_dict(self, *holders: Any) -> dict[str, Any]:
        """Return what `save_checkpoint` writes, for a checkpoint that is one file. `weights_only` loading accepts it.

        It is complete only on rank 0 of the process group, to which all processes send their state uncompressed.
        """
        return self._checkpoints(holders).as_dict(next(iter(self._parameters.tensors.values())).device)

    def load_checkpoint_dict(self, state: Mapping[str, Any], *holders: Any, strict: bool = True) -> None:
        """Load a result of `checkpoint_dict`, which every process passes. See `load_checkpoint`."""
        self._checkpoints(holders).load_dict(state, strict, self._train_too)
        self._checkpoint_loaded()

    def state_dict(self) -> dict[str, Any]:
        """Return this process's step count and pending round; see `kvstore.LocalSteps.state_dict`."""
        return {"steps": self.steps, "sent": {}} if self._worker is None else self._worker.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state_dict`; see `kvstore.LocalSteps.load_state_dict`."""
        self._run(lambda worker: worker.load_state_dict(state))
        self._unwanted_resume = False

    def _join(self, settings: Mapping[str, Any]) -> None:
        if self._layout.store is not None:
            self._worker = Worker(self._layout.store, self._parameters, settings, self._layout.sharded)

    def _share_frozen(self, model: Source) -> None:
        """Give all replicas rank 0's frozen parameters and buffers, and keep the buffers in periodic checkpoints."""
        self._run(Worker.share_frozen)

    def _run(self, act: Callable[[Worker], Any]) -> Any:
        """Let the replica's workers act, and return the result of this one or of the leader. Errors reach all."""
        self._check_open()
        worker, replica = self._worker, self._layout.replica

        def outcome() -> Any:
            return None if worker is None else (act(worker), worker.status())

        try:
            outcomes = replica.together(outcome)
        except Exception:  # a failed round counts as a step too
            statuses = replica.together(lambda: worker and worker.status())
            self._take_status(statuses[replica.position] or statuses[0])
            raise
        result, status = outcomes[replica.position] or outcomes[0]
        self._take_status(status)
        return result

    def _check_open(self) -> None:
        if self._closed:
            raise ClosedError("this LocalSteps is closed: create a new one")

    def _take_status(self, status: dict[str, Any]) -> None:
        self._status = status
        if self._view is not None:
            self._view.round = status["rounds"]

    def _exchange(self, act: Callable[[Worker], list[str]]) -> None:
        """`_run` an action that returns the names of the tensors it wrote, and copy these within the replica."""
        if written := self._run(act):
            tensors = {**self._parameters.frozen, **self._parameters.tensors}
            self._share(tensors[name] for name in written)

    def _round(self, act: Callable[[Worker], list[str]]) -> None:
        began = time.monotonic()
        try:
            if self._layout.has_followers:
                self._merge_replica()
                if self._run(Worker.takes_checkpoints):
                    self._collect_holders()
            self._exchange(act)
        finally:
            self._seconds += time.monotonic() - began

    def _merge_replica(self) -> None:
        """Average the replica's weights if they differ, as they do if the script bypasses DDP or uses `no_sync`."""
        self._exchange(Worker.jumps)
        replica, tensors = self._layout.replica, self._parameters.tensors.values()
        checksums = replica.together(lambda: [zlib.crc32(fingerprint(t).cpu().numpy().data) for t in tensors])
        if differing := [t for t, *sums in zip(tensors, *checksums, strict=True) if len(set(sums)) > 1]:
            replica.average(differing)
            self._run(Worker.accept)
            if self._layout.rank == 0 and not self._warned:
                self._warned = True
                log.warning("DDP did not keep the weights of a replica equal, so they are averaged before each round")

    def _share(self, tensors: Iterable[Tensor]) -> None:
        if self._layout.has_followers:
            self._layout.replica.share(tensors)

    def _follow(self, model: Source | None) -> None:
        """Follow changes of the model's structure, and of its wrappers."""
        self._check_open()
        reshard(self._parameters.source if model is None else model)
        if change := self._parameters.refresh(model):
            self._exchange(lambda worker: worker.rebind(change))
        self._layout.follow(self._parameters)

    def _train_too(self, names: list[str]) -> None:
        """Exchange the parameters that a checkpoint has trained, also those that the script has frozen again."""
        self._parameters.count_as_trained(names)
        self._follow(None)

    def _collect_holders(self) -> None:
        for holder in self._leader_holders:
            if isinstance(holder, replica_holders.PerProcess):
                holder.collect()

    def _store_loaded(self) -> None:
        """Pass on to the replica what `kvstore.load` has restored in its leader."""
        for holder in self._leader_holders:
            replica_holders.distribute(holder, self._layout.replica)
        self._share(persistent_buffers(self._parameters.source).values())
        self._checkpoint_loaded()

    def _checkpoint_loaded(self) -> None:
        self._exchange(lambda worker: list(self._parameters.tensors))
        self._unwanted_resume = False
        if self._view is not None:
            self._view.refresh()

    def _checkpoints(self, holders: Iterable[Any]) -> Checkpoints:
        self._follow(None)
        source = self._parameters.source
        given = [getattr(holder, "wrapped", holder) for holder in holders or self._holders if holder is not source]
        if wrong := [holder for holder in given if not hasattr(holder, "state_dict")]:
            raise refused("holders", type(wrong[0]).__name__, "objects with state_dict and load_state_dict")
        buffers = NamedTensors(lambda: persistent_buffers(source))
        return Checkpoints(self._layout, self._worker, named_holders(buffers, given))
