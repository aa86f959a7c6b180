"""`DistributedOptimizer`, as users of Horovod and BytePS know it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from kvstore.base import keyword_alias
from kvstore.bindings.torch.communication.store import Compression, Store
from kvstore.bindings.torch.internals import before_unscaling
from kvstore.bindings.torch.model.parameters import Exclude, refused
from kvstore.bindings.torch.optimizer.exchange import Timing
from kvstore.bindings.torch.optimizer.stepping import OptimizerStepHooks, refuse_steps_alone
from kvstore.bindings.torch.sparse.gradients import SparseParameters
from kvstore.store import KVStore
from torch import Tensor


class DistributedOptimizer(torch.optim.Optimizer):
    """An optimizer wrapper that averages the gradients across all workers, as in Horovod and BytePS.

    `backward` sends the gradients, and returns with their means. All ranks create the wrapper at the same point, start
    with rank 0's parameters, and call `step` equally often. A parameter without a gradient on one rank counts as zero
    there; if no rank has one, it stays None. Clipping, learning-rate schedulers, gradient accumulation and
    `torch.amp.GradScaler` work as under DistributedDataParallel. BatchNorm's statistics are pooled in every step.

    Args:
        optimizer: An optimizer of `torch.optim`. It continues to hold the state and the parameter groups.
        named_parameters: The module, or its `named_parameters()`, which give the keys their names. Parameters that the
            optimizer does not train start with rank 0's values too. Buffers that change in training, such as
            BatchNorm's, need one of these two, or `step` raises ConfigError. Default: None, which names the keys
            "parameter.0", "parameter.1" and so on.
        kvstore: A synchronous store, or the name of one. Default: "dist_sync".
        compression_params: The codec for the gradients: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto"}`. `gradkv codecs` lists the codecs. Default: None, which sets no codec.
        backward_passes_per_step: The number of backward passes that accumulate before the gradients are averaged,
            during the last pass. After fewer passes, `step` or `synchronize` averages them. None always leaves it to
            these two methods. Default: 1.
        scaler: The `GradScaler` in use, which is needed only with compression. Unscaled gradients are then compressed,
            and an overflow on one rank makes all ranks skip the step. Default: None.
        sparse_parameters: The parameters with sparse gradients, or their names. Only their touched rows are sent,
            uncompressed. Default: None. If `named_parameters` is the module itself, embeddings with `sparse=True` are
            found automatically.
        sync_when: A function that returns whether the running backward pass is the last of its step, such as
            `lambda: accelerator.sync_gradients`. That pass also raises the errors of the exchange. Default: None, which
            counts the passes.
        exclude: The parameters that belong to this rank, such as its shard of embedding tables, as names, shell
            patterns, modules or parameters. They are stepped, but neither broadcast nor averaged, and checkpoints keep
            them for each rank. Parameters that DistributedDataParallel ignores are excluded too. Default: None.
        hierarchical: In a job on several machines, sum the gradients uncompressed within each machine first, so that a
            gradient crosses the link between machines only once. Default: True.
        detect_edits: Notice weights that are changed outside of the optimizer, and keep them equal on all ranks. That
            reads the weights twice in each step. Default: True.

    Raises:
        ParameterError: An argument is invalid, or `named_parameters` lacks a parameter of the optimizer.
        UnknownNameError: The codec or the store is not registered.
        MismatchError: The ranks differ in `compression_params`, `hierarchical`, `detect_edits` or `exclude`.
        ConfigError: The store is asynchronous or would leave out the job's other workers, or the codec's defaults do
            not suit the optimizer.
        NotSupportedError: Compression is requested on the store 'local', which has none. Use 'device'.
        JoinError: The store cannot join its job.

    Example:
        # gradkv launch -n 2 -- python example.py
        import torch
        from kvstore.bindings.torch import DistributedOptimizer

        net = torch.nn.Linear(8, 1)
        optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=0.1), net)
        torch.manual_seed(optimizer.kvstore.rank)  # different data on each worker

        for step in range(10):
            optimizer.zero_grad()
            net(torch.randn(32, 8)).square().mean().backward()  # returns with the mean gradients
            optimizer.step()
    """

    # This makes a `GradScaler` unscale the means itself, even for a fused optimizer.
    _step_supports_amp_scaling = False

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
        """Validate the arguments, join the store, copy rank 0's parameters, and hook the optimizer and gradients.

        All ranks must call this. `Optimizer.__init__` is not called, since the wrapped optimizer holds all state.
        """
        if not isinstance(optimizer, torch.optim.Optimizer) or isinstance(optimizer, DistributedOptimizer):
            raise refused("optimizer", type(optimizer).__name__, "an optimizer of torch.optim")
        if scaler is not None and not hasattr(scaler, "get_scale"):
            raise refused("scaler", repr(scaler), "a torch.amp.GradScaler")

        self._stepping = OptimizerStepHooks(
            optimizer=optimizer,
            model=named_parameters,
            kvstore=kvstore,
            compression_params=compression_params,
            timing=Timing(backward_passes_per_step, sync_when),
            scaler=scaler,
            sparse_parameters=sparse_parameters,
            exclude=exclude,
            hierarchical=hierarchical,
            detect_edits=detect_edits,
        )
        self._stepping.wrappers.add(self)
        before_unscaling(_synchronize_for_scaler)

    @property
    def kvstore(self) -> KVStore:
        """The store through which the gradients are averaged."""
        return self._stepping.keys.store

    @property
    def wrapped(self) -> torch.optim.Optimizer:
        """The inner optimizer of `torch.optim`."""
        return self._stepping.optimizer

    def register_state(self, *stateful_objects: Any) -> None:
        """Include objects other than the model, the optimizer and the scaler in checkpoints.

        All ranks make the same call before the first step. In a resumed job, all load the state of one rank. In a job
        with periodic checkpoints, the first step raises ConfigError if the optimizer's scheduler is not registered.

        Args:
            *stateful_objects: Objects with `state_dict` and `load_state_dict`, such as a scheduler. Of the trained
                module, only the buffers are added.
        """
        self._stepping.buffers.register_state(*stateful_objects)

    def synchronize(self) -> None:
        """Wait until all gradients are averaged across workers. A step's last backward pass and `step` do so too.

        Call it before you clip or otherwise modify gradients, if a step may have fewer passes than
        `backward_passes_per_step` on any rank. Otherwise `step` raises ConfigError. `GradScaler` needs no such call.
        """
        self._stepping.exchange.finish()

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Return a context manager within which `step` does not wait for the averaged gradients.

        As in Horovod, call `synchronize`, clip the gradients, and then call `step` within this context.
        """
        self._stepping.synchronizes = False
        try:
            yield
        finally:
            self._stepping.synchronizes = True

    @keyword_alias("compression_params", "params")
    def set_gradient_compression(self, params: Compression | None) -> None:
        """Set the compression from the next step on. All ranks call it between the same two steps.

        Args:
            params: The codec: its name, or a mapping with its `type` and parameters. None turns compression off. The
                keyword `compression_params` works too.

        Raises:
            ParameterError: A parameter of the codec is invalid.
            UnknownNameError: The codec is not registered.
            MismatchError: The ranks passed different settings.
        """
        self._stepping.compress(params)

    def step(self, closure: Callable[[], Any] | None = None, **kwargs: Any) -> Any:
        """Update the parameters with the averaged gradients.

        Args:
            closure: A function that computes the gradients itself, and returns the loss. For L-BFGS, and for optimizers
                outside `torch.optim`, its loss is averaged over the workers too, so that they all evaluate it equally
                often. Default: None.
            **kwargs: Further arguments of the wrapped optimizer's `step`.

        Returns:
            The result of the wrapped optimizer's `step`, usually the closure's loss or None.

        Raises:
            KVStoreError: A worker has failed or timed out. Nothing is updated.
            ConfigError: The script has modified gradients before all ranks had the means: see `synchronize`.
        """
        # The hooks on the wrapped optimizer wait for the averaged gradients.
        return self.wrapped.step(**kwargs) if closure is None else self.wrapped.step(closure, **kwargs)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients. If Ctrl-C interrupted a step that the other workers completed, complete it first.

        Args:
            set_to_none: Set the gradients to None instead of zero. Default: True.
        """
        self._stepping.restart()
        self.wrapped.zero_grad(set_to_none)
        self._stepping.keys.discards.check()

    @property
    def param_groups(self) -> list[Any]:
        """The wrapped optimizer's parameter groups."""
        groups: list[Any] = self.wrapped.param_groups
        return groups

    @param_groups.setter
    def param_groups(self, groups: list[Any]) -> None:
        self.wrapped.param_groups = groups

    @property
    def state(self) -> Any:
        """The wrapped optimizer's state, by parameter."""
        return self.wrapped.state

    @state.setter
    def state(self, state: Any) -> None:
        self.wrapped.state = state

    @property
    def defaults(self) -> Any:
        """The wrapped optimizer's default settings."""
        return self.wrapped.defaults

    @defaults.setter
    def defaults(self, defaults: Any) -> None:
        self.wrapped.defaults = defaults

    def state_dict(self) -> dict[str, Any]:
        """Return the wrapped optimizer's `state_dict`."""
        state: dict[str, Any] = self.wrapped.state_dict()
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the wrapped optimizer's state.

        Every rank loads the same state, or all call `broadcast_optimizer_state` afterwards.

        Args:
            state_dict: A result of `state_dict`, of this wrapper or of a plain optimizer.
        """
        self.wrapped.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Train more parameters, which get rank 0's values. Every rank calls it between the same two steps.

        Args:
            param_group: A dict with the new parameters under "params", and the optimizer's settings for them.

        Raises:
            ConfigError: Gradients of the current step have already been sent.
        """
        self._stepping.add_param_group(param_group)

    def __getattr__(self, name: str) -> Any:
        """Delegate other attributes, such as the tables of hooks, to the wrapped optimizer.

        Names that begin with two underscores raise AttributeError, as do all names until `__init__` has finished.
        """
        if name.startswith("__") or "_stepping" not in self.__dict__:
            raise AttributeError(f"{type(self).__name__!r} has no attribute {name!r}")
        return getattr(self.wrapped, name)

    def __reduce__(self) -> tuple[Any, ...]:
        """Have `deepcopy` and `torch.save` yield the wrapped optimizer, since a connection cannot be copied."""
        return _unwrapped, (self.wrapped,)

    def __repr__(self) -> str:
        """Return the wrapped optimizer's `repr` and the store's type, within `DistributedOptimizer(...)`."""
        return f"DistributedOptimizer({self.wrapped!r}, kvstore={self.kvstore.type!r})"


def _synchronize_for_scaler(optimizer: Any) -> None:
    """Average the gradients that a `GradScaler` is about to unscale, if they are those of a `DistributedOptimizer`.

    The scaler skips a step whose gradients have overflowed, and all ranks must make the same decision.
    """
    if isinstance(optimizer, DistributedOptimizer):
        optimizer.synchronize()
    elif isinstance(inner := getattr(optimizer, "optimizer", None), torch.optim.Optimizer) and inner is not optimizer:
        _synchronize_for_scaler(inner)  # It is a framework's wrapper, such as accelerate's.


def _unwrapped(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Return `optimizer`, the plain copy of a `DistributedOptimizer`, which must be wrapped again to train in a job.

    Saved files refer to this function by name.
    """
    refuse_steps_alone(optimizer)
    return optimizer
