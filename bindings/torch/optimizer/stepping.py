"""The state of a `DistributedOptimizer`, and what it does around each step of the wrapped optimizer.

Lightning and Fabric wrap an optimizer in an instance of a subclass, which reads missing attributes from the original
but writes to itself. So `DistributedOptimizer` assigns nothing after its constructor, and all mutable state is here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from kvstore import joined
from kvstore.bindings.torch.checkpoint.registered import RegisteredState
from kvstore.bindings.torch.communication.store import (
    BindingKeys,
    Compression,
    Store,
    broadcast_tensors,
    check_settings,
    open_store,
    propagating,
)
from kvstore.bindings.torch.description.initial import check_resumed_start
from kvstore.bindings.torch.edits import check_switch
from kvstore.bindings.torch.edits.propagation import WeightSync
from kvstore.bindings.torch.internals import prepend_step_hook
from kvstore.bindings.torch.model.parameters import (
    Exclude,
    Parameters,
    Source,
    is_split,
    named_tensors,
    refused,
)
from kvstore.bindings.torch.optimizer.exchange import GradientExchange, Timing
from kvstore.bindings.torch.optimizer.excluded import ExcludedState, SharedState
from kvstore.bindings.torch.optimizer.losses import MeanLoss, may_read_loss
from kvstore.bindings.torch.optimizer.model_buffers import ModelBuffers, module_of
from kvstore.bindings.torch.sparse.gradients import SparseGradients, SparseParameters
from kvstore.bindings.torch.weight_copies.copies import followed_by_masters
from kvstore.compression.optimizers import check_optimizer
from kvstore.errors import ConfigError, KVStoreError, NotSupportedError, is_aborted
from torch import Tensor, nn

_STEP_HOOKS: WeakKeyDictionary[torch.optim.Optimizer, tuple[Any, ...]] = WeakKeyDictionary()
"""The hooks on each wrapped optimizer. Wrapping it a second time replaces them."""


class OptimizerStepHooks:
    """Hooks into `optimizer.step`, so that the optimizer sees mean gradients, whoever calls it."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: Source | None,
        kvstore: Store,
        compression_params: Compression | None,
        timing: Timing,
        scaler: Any,
        *,
        sparse_parameters: SparseParameters,
        exclude: Exclude,
        hierarchical: bool,
        detect_edits: bool,
    ) -> None:
        """Check the settings on all ranks, broadcast the initial weights, register state, and install the hooks.

        The arguments are those of `DistributedOptimizer`.
        """
        module = module_of(model)
        named = named_tensors(optimizer.param_groups if model is None else model)
        sparse = SparseGradients(model, named, sparse_parameters)
        parameters = Parameters(_trained(optimizer, named), exclude, model if isinstance(model, nn.Module) else named)
        _refuse_shards(parameters)
        check_switch(detect_edits)
        check_switch(hierarchical, "hierarchical")
        store = open_store(kvstore, for_sums=True)

        self.optimizer = optimizer
        self._named = named
        self._parameters = parameters
        self._timing = timing
        self._scaler = scaler
        self._sparse = sparse
        self.synchronizes = True
        self._interrupted = False
        """Whether Ctrl-C ended a step while it was waiting for the means."""
        self._mean_loss: MeanLoss | None = None
        self.wrappers: WeakSet[Any] = WeakSet()
        """The `DistributedOptimizer`, for which the script may have created a scheduler."""

        compression = self._suited(compression_params)
        excludes = exclude is not None or bool(parameters.excluded)
        check_settings(
            store,
            "DistributedOptimizer",
            compression,
            hierarchical=hierarchical,
            detect_edits=detect_edits,
            exclude=f"leaves {len(parameters.tensors)} parameters to average" if excludes else None,
        )

        # Create the keys, and give all ranks rank 0's tensors.
        self.keys = BindingKeys(store, compression, hierarchical=hierarchical)
        sparse.define(parameters, parameters.tensors)
        with followed_by_masters(parameters, optimizer):
            self.keys.broadcast(parameters.tensors, parameters.sparse)

        # Tensors that are neither averaged nor excluded, such as frozen parameters, are broadcast too.
        handled_ids = {*parameters.names, *map(id, parameters.excluded.values())}
        other_tensors = {name: tensor for name, tensor in named if id(tensor) not in handled_ids}
        broadcast_tensors(store, other_tensors)

        # Register the state for checkpoints.
        self.registered_state = RegisteredState(self.keys, parameters, replicated=True)
        self.registered_state.add_frozen(other_tensors)
        check_resumed_start(store, self.keys.prefix, parameters.tensors, other_tensors, optimizer)
        shared = SharedState(optimizer, parameters) if excludes else optimizer
        self.registered_state.add(shared, *([] if scaler is None else [scaler]))
        if excludes:
            self.registered_state.add_per_rank("the excluded parameters", ExcludedState(optimizer, parameters))
        self.buffers = ModelBuffers(self.keys, parameters, self.registered_state, module)
        self.registered_state.after_load(self.keys.discards.forget)

        # `WeightSync` makes the ranks' weights equal again after an edit by the script, or a step that some ranks
        # skipped.
        self._frozen = {name: tensor for name, tensor in other_tensors.items() if not tensor.requires_grad}
        self._weight_sync = WeightSync(store, parameters, self._frozen, shared, detect_edits)
        self.exchange = self._new_exchange()
        self.registered_state.after_load(self._weight_sync.loaded)

        # Replace the hooks of any earlier wrapper.
        for hook in _STEP_HOOKS.get(optimizer, ()):
            hook.remove()

        # The user's hooks may read gradients, so this one runs first.
        pre_hook = prepend_step_hook(optimizer, self._before_step)
        _STEP_HOOKS[optimizer] = (pre_hook, optimizer.register_step_post_hook(self._after_step))

    def compress(self, params: Compression | None) -> None:
        """Set the compression of the gradients from the next step on. None means uncompressed.

        With a GradScaler, the settings are adjusted so that non-finite values reach all ranks.
        """
        self.keys.compress(self._suited(params))

    def restart(self) -> None:
        """Reset the gradient exchange for a new step.

        If Ctrl-C interrupted a step that the other workers can complete, the optimizer first takes that step. An error
        that says that its round was aborted is ignored.
        """
        if self._interrupted:
            self._interrupted = False
            if self.exchange.complete:
                try:
                    self.optimizer.step()
                except KVStoreError as error:
                    if not is_aborted(error):
                        raise
        self.exchange.restart()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group to the optimizer, and broadcast and start exchanging its new parameters. All ranks call this.

        Raises ConfigError while gradients are being exchanged.
        """
        if self.exchange.in_flight:
            raise ConfigError("add_param_group: gradients are being exchanged; call it before backward or after step")
        self.optimizer.add_param_group(param_group)

        # Tensors without a name are named by their position.
        known = {id(tensor) for _, tensor in self._named}
        added = [tensor for _, tensor in named_tensors(self.optimizer.param_groups) if id(tensor) not in known]
        self._named += [(f"parameter.{place}", tensor) for place, tensor in enumerate(added, len(self._named))]

        # `change.defined` holds the parameters that need a new key. They start from rank 0's values.
        if change := self._parameters.refresh(_trained(self.optimizer, self._named)):
            self._sparse.define(self._parameters, change.defined)
            with followed_by_masters(self._parameters, self.optimizer):
                self.keys.broadcast(change.defined, self._parameters.sparse)
            self._weight_sync.accept(change.defined)
            for name in change.defined:
                self._frozen.pop(name, None)
            self.exchange = self._new_exchange()

    def _new_exchange(self) -> GradientExchange:
        """Return a new `GradientExchange` for the current parameters and keys."""
        return GradientExchange(
            parameters=self._parameters,
            keys=self.keys,
            sparse=self._sparse,
            weight_sync=self._weight_sync,
            timing=self._timing,
            scaler=self._scaler,
        )

    def _before_step(self, optimizer: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Wait for the mean gradients and return None, or else return the step's arguments with a wrapped closure.

        This is the optimizer's pre-hook. A closure's gradients exist only after it has run, so its wrapper does the
        waiting. Under `skip_synchronize` nothing is awaited, and gradients that are still in flight raise ConfigError.
        """
        self.registered_state.check_schedulers([self.optimizer, *self.wrappers])
        self._weight_sync.before_step(self.optimizer)

        # The closure may be a keyword, or the first argument after the optimizer itself.
        if kwargs.get("closure") is not None:
            return args, {**kwargs, "closure": self._averaging(kwargs["closure"])}
        if len(args) > 1 and callable(args[1]):
            return (args[0], self._averaging(args[1]), *args[2:]), kwargs

        # `synchronizes` is False within `skip_synchronize`. `restart` reads `_interrupted` to complete the step.
        if self.synchronizes:
            self._interrupted = False
            try:
                self.exchange.finish(for_update=True)
            except KeyboardInterrupt:
                self._interrupted = True
                raise
        elif self.exchange.in_flight:
            raise ConfigError("skip_synchronize: gradients are still being exchanged; call synchronize() first")

        self._check_model()
        return None

    def _after_step(self, *_: object) -> None:
        """The optimizer's post-hook: record the step for edit detection, and reset the exchange for the next one."""
        self._weight_sync.after_step(self.optimizer)
        self.exchange.restart()

    def _averaging(self, closure: Callable[..., Any]) -> Callable[..., Any]:
        """Return a closure that leaves mean gradients, and returns the mean loss if the optimizer may read it.

        This call first finishes an exchange that is in flight, and creates the key for the loss when it is first
        needed.
        """
        if self.exchange.in_flight:  # Backward ran before `step`, and the optimizer may use these gradients first.
            self.exchange.finish()
        if self._mean_loss is None and self.keys.store.num_slots > 1 and may_read_loss(self.optimizer):
            self._mean_loss = MeanLoss(self.keys)

        evaluated = False

        def averaging(*args: Any, **kwargs: Any) -> Any:
            """Run the closure, wait for the mean gradients, and return the loss, averaged if that is needed."""
            nonlocal evaluated

            # An optimizer such as L-BFGS evaluates the closure repeatedly, and each evaluation needs a new exchange.
            # The first does not, because the closure may add to the gradients of earlier passes.
            if evaluated:
                self.exchange.restart()
            evaluated = True

            with torch.enable_grad():
                loss = closure(*args, **kwargs)
            self.exchange.finish(for_update=True)
            self._check_model()
            return loss if self._mean_loss is None else self._mean_loss.of(loss)

        return averaging

    def _check_model(self) -> None:
        """Raise ConfigError if a new parameter or a changing buffer is not exchanged. Otherwise record the step."""
        if untracked := self._parameters.untracked(self.optimizer):
            raise ConfigError(
                f"the wrapped optimizer has a new parameter of shape {tuple(untracked[0].shape)}, whose gradient is "
                f"not exchanged: call add_param_group on the DistributedOptimizer, or create a new one, on every rank"
            )
        self.buffers.check_step()
        self._weight_sync.check()
        self.keys.discards.applied(self._parameters.tensors)

    def _suited(self, params: Compression | None) -> Compression | None:
        """Return the compression settings, adjusted for a GradScaler: Inf must reach all ranks, so that all skip.

        Without a scaler, `params` is returned unchanged. Raises ConfigError if the codec does not suit the optimizer.
        """
        for group in self.optimizer.param_groups:
            check_optimizer(params, group)
        return params if self._scaler is None else propagating(params)


def refuse_steps_alone(optimizer: torch.optim.Optimizer) -> None:
    """Make the copy of a wrapped optimizer raise ConfigError if it steps in a job, unless it is wrapped again."""

    def refuse(stepped: object, *_: object) -> None:
        """Raise ConfigError if this process is one of several workers."""
        store = joined("dist_sync") or joined("dist_device_sync")
        if store is not None and store.num_slots > 1:
            raise ConfigError(
                f"the copy of a DistributedOptimizer is a plain {type(stepped).__name__}, which would train this "
                "rank's model alone: wrap it again. If that is intended, copy `optimizer.wrapped` instead"
            )

    if optimizer not in _STEP_HOOKS:  # `copy.copy` yields the wrapped optimizer itself.
        _STEP_HOOKS[optimizer] = (optimizer.register_step_pre_hook(refuse),)


def _trained(optimizer: torch.optim.Optimizer, named: list[tuple[str, Tensor]]) -> list[tuple[str, Tensor]]:
    """Return the optimizer's parameters as (name, tensor) pairs, in the model's order, which `named` has.

    Raises ParameterError if one of them has no name.
    """
    trained = dict(named_tensors(optimizer.param_groups))
    unmatched = {id(tensor): name for name, tensor in trained.items()}

    # Each match is removed, so a tensor with several names is listed once, and only the unnamed ones remain.
    ordered = [(name, tensor) for name, tensor in named if unmatched.pop(id(tensor), None)]
    if unmatched:
        unnamed = next(iter(unmatched.values()))
        raise refused(
            "named_parameters",
            f"no name for the optimizer's {unnamed}, of shape {tuple(trained[unnamed].shape)}",
            "names for all of the optimizer's parameters, as net.named_parameters() gives them",
        )
    return ordered


def _refuse_shards(parameters: Parameters) -> None:
    """Raise NotSupportedError if a trained parameter is sharded over several devices."""
    for name, tensor in parameters.tensors.items():
        if is_split(tensor):
            raise NotSupportedError(
                f"DistributedOptimizer averages whole gradients, but {name!r} is sharded, as under FSDP2: use "
                "average_shards or LocalSteps",
                key=name,
            )
