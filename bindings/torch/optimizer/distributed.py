"""`DistributedOptimizer`, as users of Horovod and BytePS know it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from kvstore.base import keyword_alias
from kvstore.bindings.torch.communication.store import Compression, Store
from kvstore.bindings.torch.model.parameters import Exclude, refused
from kvstore.bindings.torch.optimizer.exchange import Timing
from kvstore.bindings.torch.optimizer.stepping import Stepping
from kvstore.bindings.torch.sparse.gradients import SparseParameters
from kvstore.compat.callers import caller_reads_gradients
from kvstore.store import KVStore
from torch import Tensor

log = logging.getLogger("kvstore")


class DistributedOptimizer(torch.optim.Optimizer):  # type: ignore[misc]  # torch is not read by mypy
    """An optimizer whose gradients are averaged across all workers::

        optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=0.1), net.named_parameters())
        for images, labels in loader:                       # this worker's shard of the data
            optimizer.zero_grad()
            loss(net(images), labels).backward()            # sends gradients, and returns with their means
            optimizer.step()

    All ranks create it at the same point, start with rank 0's parameters, and call `step` equally often. A parameter
    without a gradient on one rank counts as zero there; if no rank has one, it stays None. Clipping, learning-rate
    schedulers, gradient accumulation and `torch.amp.GradScaler` work as under DistributedDataParallel.
    """

    _step_supports_amp_scaling = False  # makes a GradScaler unscale the means itself, even for a fused optimizer

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[tuple[str, Tensor]] | torch.nn.Module | None = None,
        kvstore: Store = "dist_sync",
        compression_params: Compression | None = None,
        backward_passes_per_step: int | None = 1,
        scaler: Any = None,
        *,
        sparse_parameters: SparseParameters = None,
        sync_when: Callable[[], bool] | None = None,
        exclude: Exclude = None,
        hierarchical: bool = True,
        detect_edits: bool = True,
    ) -> None:
        """Args:
            optimizer: an optimizer of torch.optim; it continues to hold the state and the parameter groups.
            named_parameters: names for the keys, `net.named_parameters()`; None: parameter.0, parameter.1, ...
                Those that the optimizer does not train start with rank 0's values too.
            kvstore: a synchronous store, or the name of one.
            compression_params: as for `KVStore.set_gradient_compression`, for these parameters.
            backward_passes_per_step: how many backward passes accumulate before gradients are averaged, during the last
                one. After fewer passes, `step` or `synchronize` averages them. None leaves it to those in any case.
            scaler: the GradScaler in use, needed only with compression. Unscaled gradients are then compressed, and
                an overflow on one rank makes all ranks skip the step.
            sparse_parameters: the parameters with sparse gradients, or their names. Only their touched rows are sent,
                uncompressed. If `named_parameters` is the module itself, embeddings with `sparse=True` are found.
            sync_when: a function that tells whether the running backward pass is the last of its step, such as
                `lambda: accelerator.sync_gradients`, in place of counting passes. That pass also raises the errors of
                the exchange.
            exclude: parameters that belong to this rank, such as its shard of embedding tables: names, shell
                patterns, modules or parameters. They are stepped, but neither broadcast nor averaged, and checkpoints
                keep them for each rank. Those that DistributedDataParallel ignores are excluded too.
            hierarchical: in a job on several machines, sum uncompressed within each machine, so that a gradient
                crosses the link between machines only once.
            detect_edits: notice weights that are changed outside of the optimizer, and keep them equal on all ranks.
                It reads the weights twice in each step.

        Raises:
            ParameterError: names what was given and what is allowed, or the parameter without a name.
            MismatchError: the ranks differ in `compression_params`, `hierarchical`, `detect_edits` or `exclude`.
            ConfigError: an asynchronous store. Also the errors of `kvstore.create` and `set_gradient_compression`.
        """
        if not isinstance(optimizer, torch.optim.Optimizer) or isinstance(optimizer, DistributedOptimizer):
            raise refused("optimizer", type(optimizer).__name__, "an optimizer of torch.optim")
        if scaler is not None and not hasattr(scaler, "get_scale"):
            raise refused("scaler", repr(scaler), "a torch.amp.GradScaler")
        self._stepping = Stepping(
            optimizer,
            named_parameters,
            kvstore,
            compression_params,
            Timing(backward_passes_per_step, sync_when),
            scaler,
            sparse_parameters=sparse_parameters,
            exclude=exclude,
            hierarchical=hierarchical,
            detect_edits=detect_edits,
        )

    @property
    def kvstore(self) -> KVStore:
        return self._stepping.keys.store

    @property
    def wrapped(self) -> torch.optim.Optimizer:
        return self._stepping.optimizer

    def register_state(self, *stateful_objects: Any) -> None:
        """Include more in checkpoints than parameters, optimizer and scaler: `optimizer.register_state(net, schedule)`.

        It takes any object with `state_dict` and `load_state_dict`; for the trained module, it adds only the buffers.
        All ranks make the same call before the first step. In a resumed job, all load the state of one rank.
        """
        self._stepping.registered_state.add(*stateful_objects)

    keep = register_state

    def synchronize(self) -> None:
        """Wait until all gradients are averaged across workers. A step's last backward pass and `step` do so too.

        Call it before you unscale or clip gradients, if a step may have fewer passes than `backward_passes_per_step`.
        """
        self._stepping.exchange.finish()

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Make `step` skip synchronization, as for gradient clipping in Horovod::

        optimizer.synchronize()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        with optimizer.skip_synchronize():
            optimizer.step()
        """
        self._stepping.synchronizes = False
        try:
            yield
        finally:
            self._stepping.synchronizes = True

    @keyword_alias("compression_params", "params")
    def set_gradient_compression(self, params: Compression | None) -> None:
        """Compress from the next step on; None turns it off. All ranks call it between the same two steps."""
        self._stepping.compress(params)

    def step(self, closure: Callable[[], Any] | None = None, **kwargs: Any) -> Any:
        """Update with the averaged gradients. If a worker has failed or timed out, raise and update nothing.

        A `closure` computes the gradients itself. For L-BFGS, and for optimizers outside torch.optim, its loss is
        averaged over the workers too, so that they all evaluate it equally often.
        """
        return self.wrapped.step(**kwargs) if closure is None else self.wrapped.step(closure, **kwargs)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients. If Ctrl-C interrupted a step that the other workers completed, complete it first."""
        self._stepping.restart()
        self.wrapped.zero_grad(set_to_none)

    @property
    def param_groups(self) -> list[Any]:
        exchange = self._stepping.exchange
        if not exchange.has_means and caller_reads_gradients():  # for scripts that do not call `synchronize`
            exchange.finish()
        groups: list[Any] = self.wrapped.param_groups
        return groups

    @param_groups.setter
    def param_groups(self, groups: list[Any]) -> None:
        self.wrapped.param_groups = groups

    @property
    def state(self) -> Any:
        return self.wrapped.state

    @state.setter
    def state(self, state: Any) -> None:
        self.wrapped.state = state

    @property
    def defaults(self) -> Any:
        return self.wrapped.defaults

    @defaults.setter
    def defaults(self, defaults: Any) -> None:
        self.wrapped.defaults = defaults

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self.wrapped.state_dict()
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the optimizer's state. Every rank loads the same, or all call `broadcast_optimizer_state` afterwards."""
        self.wrapped.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Train more parameters, which get rank 0's values. Every rank calls it between the same two steps.

        Raises:
            ConfigError: gradients of the current step have been sent already.
        """
        self._stepping.add_param_group(param_group)

    def __getattr__(self, name: str) -> Any:
        """Delegate other attributes, such as the tables of hooks, to the wrapped optimizer."""
        if name.startswith("__") or "_stepping" not in self.__dict__:
            raise AttributeError(f"{type(self).__name__!r} has no attribute {name!r}")
        return getattr(self.wrapped, name)

    def __reduce__(self) -> tuple[Any, ...]:
        """A connection to a job cannot be copied, so `deepcopy` and `torch.save` yield the wrapped optimizer."""
        return _unwrapped, (self.wrapped,)

    def __repr__(self) -> str:
        return f"DistributedOptimizer({self.wrapped!r}, kvstore={self.kvstore.type!r})"


def _unwrapped(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Saved files refer to this function by name."""
    text = "the copy of a DistributedOptimizer is a plain %s: wrap it again to train with other workers"
    log.warning(text, type(optimizer).__name__)
    return optimizer
