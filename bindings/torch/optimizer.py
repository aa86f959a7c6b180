"""`DistributedOptimizer`, as users of Horovod and BytePS know it."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
from kvstore.bindings.torch.exchange import GradientExchange
from kvstore.bindings.torch.parameters import Parameters, named_tensors, refused
from kvstore.bindings.torch.replicas import Replicas
from kvstore.bindings.torch.states import KeptStates
from kvstore.bindings.torch.store import (
    BindingKeys,
    Compression,
    Store,
    broadcast_tensors,
    open_store,
    propagating,
    skips_step,
)
from kvstore.errors import ConfigError, KVStoreError
from kvstore.store import KVStore
from torch import Tensor

_STEP_HOOKS: WeakKeyDictionary[torch.optim.Optimizer, tuple[Any, ...]] = WeakKeyDictionary()
"""The hooks on each wrapped optimizer. Wrapping it a second time replaces them."""


class DistributedOptimizer(torch.optim.Optimizer):  # type: ignore[misc]  # torch is not read by mypy
    """An optimizer whose gradients are means over all workers::

        optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=0.1), net.named_parameters())
        for images, labels in loader:                       # this worker's part of the data
            optimizer.zero_grad()
            loss(net(images), labels).backward()            # gradients leave while this runs
            optimizer.step()                                # waits for the means, then updates

    All ranks create it at the same point, start with rank 0's parameters, and call `step` equally often. A parameter
    without a gradient on one rank counts as zero there. Learning-rate schedulers, gradient accumulation and
    `torch.amp.GradScaler` work as with any optimizer. To see or clip gradients before `step`, call `synchronize`.
    """

    _step_supports_amp_scaling = False  # makes a GradScaler unscale the means itself, even for a fused optimizer

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[tuple[str, Tensor]] | None = None,
        kvstore: Store = "dist_sync",
        compression_params: Compression | None = None,
        backward_passes_per_step: int = 1,
        scaler: Any = None,
    ) -> None:
        """Args:
            optimizer: an optimizer of torch.optim; it continues to hold the state and the parameter groups.
            named_parameters: names for the keys, `net.named_parameters()`; None: parameter.0, parameter.1, ...
                Those that the optimizer does not train start with rank 0's values too.
            kvstore: a synchronous store, or the name of one.
            compression_params: as of `KVStore.set_gradient_compression`, for these parameters.
            backward_passes_per_step: how many backward passes add to a gradient before it is sent.
            scaler: the GradScaler in use, needed with compression only: thresholds and residuals are then those of
                the unscaled gradient, and infinity on one rank lets all ranks skip the step.

        Raises:
            ParameterError: names what was given and what is allowed, or the parameter without a name.
            ConfigError: an asynchronous store. Else as `kvstore.create` and `KVStore.set_gradient_compression`.
        """  # fmt: skip
        if not isinstance(optimizer, torch.optim.Optimizer) or isinstance(optimizer, DistributedOptimizer):
            raise refused("optimizer", type(optimizer).__name__, "an optimizer of torch.optim")
        if scaler is not None and not hasattr(scaler, "get_scale"):
            raise refused("scaler", repr(scaler), "a torch.amp.GradScaler")
        if not isinstance(backward_passes_per_step, int) or backward_passes_per_step < 1:
            raise refused("backward_passes_per_step", backward_passes_per_step, "an integer >= 1")
        named = named_tensors(optimizer.param_groups if named_parameters is None else named_parameters)
        parameters = Parameters(_trained(optimizer, named))
        store = open_store(kvstore, for_sums=True)
        self._optimizer = optimizer
        self._named, self._parameters, self._passes = named, parameters, backward_passes_per_step
        self._scaler = scaler
        self._synchronizes = True
        self._interrupted = False
        """Whether Ctrl-C ended a step while it waited for the means."""
        self._keys = BindingKeys(store, self._suited(compression_params))
        self._keys.broadcast(parameters.tensors)
        exchanged = {id(tensor) for tensor in parameters.tensors.values()}
        others = {name: tensor for name, tensor in named if id(tensor) not in exchanged}
        broadcast_tensors(store, others)
        self._kept_states = KeptStates(self._keys, parameters, replicated=True)
        self._kept_states.add(optimizer, *([] if scaler is None else [scaler]))
        self._exchange = GradientExchange(parameters, self._keys, backward_passes_per_step, scaler)
        self._frozen = {name: tensor for name, tensor in others.items() if not tensor.requires_grad}
        self._replicas = Replicas(store, parameters, self._frozen)
        self._kept_states.after_load(self._replicas.loaded)
        for hook in _STEP_HOOKS.get(optimizer, ()):
            hook.remove()
        _STEP_HOOKS[optimizer] = (
            optimizer.register_step_pre_hook(self._before_step),
            optimizer.register_step_post_hook(lambda *_: self._exchange.restart()),
        )

    @property
    def kvstore(self) -> KVStore:
        return self._keys.store

    @property
    def wrapped(self) -> torch.optim.Optimizer:
        return self._optimizer

    def register_state(self, *holders: Any) -> None:
        """Include more in checkpoints than parameters, optimizer and scaler: `optimizer.register_state(net, schedule)`.

        It takes whatever has `state_dict` and `load_state_dict`; for the trained module, it adds only the buffers. All
        ranks make the same call before the first step. In a resumed job all get the state that one of them had.
        """
        self._kept_states.add(*holders)

    keep = register_state

    def synchronize(self) -> None:
        """Wait until all gradients are means over the workers. `step` does so itself, if it has not been done."""
        self._exchange.finish()

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Let `step` take gradients as they are: Horovod's way to clip::

        optimizer.synchronize()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        with optimizer.skip_synchronize():
            optimizer.step()
        """
        self._synchronizes = False
        try:
            yield
        finally:
            self._synchronizes = True

    def set_gradient_compression(self, params: Compression | None) -> None:
        """Compress from the next step on; None: raw. All ranks call it between the same two steps."""
        self._keys.compress(self._suited(params))

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Wait for the means, then update. If a worker is lost or late, raise the store's error and update nothing.

        A `closure` computes the gradients itself, as torch.optim.LBFGS needs it.
        """
        return self._optimizer.step() if closure is None else self._optimizer.step(closure)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients. If Ctrl-C interrupted a step that the other workers completed, complete it first."""
        if self._interrupted:
            self._interrupted = False
            if self._exchange.complete:
                try:
                    self._optimizer.step()
                except KVStoreError as error:
                    if not skips_step(error):
                        raise
        self._exchange.restart()
        self._optimizer.zero_grad(set_to_none)

    @property
    def param_groups(self) -> list[Any]:
        """Return the optimizer's groups. Only reading 'params' of a group waits for gradients that are under way."""
        groups: list[Any] = self._optimizer.param_groups
        return [_GroupUnderWay(group, self._exchange) for group in groups] if self._exchange.under_way else groups

    @property
    def state(self) -> Any:
        return self._optimizer.state

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self._optimizer.state_dict()
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the optimizer's state. Every rank loads the same, or all call `broadcast_optimizer_state` afterwards."""
        self._optimizer.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Train more parameters, which get rank 0's values. Every rank calls it between the same two steps.

        Raises:
            ConfigError: gradients of the current step have been sent already.
        """
        if self._exchange.under_way:
            raise ConfigError("add_param_group: gradients are being exchanged; call it before backward or after step")
        self._optimizer.add_param_group(param_group)
        known = {id(tensor) for _, tensor in self._named}
        added = [tensor for _, tensor in named_tensors(self._optimizer.param_groups) if id(tensor) not in known]
        self._named += [(f"parameter.{place}", tensor) for place, tensor in enumerate(added, len(self._named))]
        if change := self._parameters.refresh(_trained(self._optimizer, self._named)):
            self._keys.broadcast(change.defined)
            self._replicas.accept(change.defined)
            for name in change.defined:
                self._frozen.pop(name, None)
            self._exchange = GradientExchange(self._parameters, self._keys, self._passes, self._scaler)

    def __getattr__(self, name: str) -> Any:
        """Delegate other attributes, such as `defaults` and the tables of hooks, to the wrapped optimizer."""
        if name.startswith("__") or "_optimizer" not in self.__dict__:
            raise AttributeError(f"{type(self).__name__!r} has no attribute {name!r}")
        return getattr(self._optimizer, name)

    def __repr__(self) -> str:
        return f"DistributedOptimizer({self._optimizer!r}, kvstore={self.kvstore.type!r})"

    def _before_step(self, optimizer: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Runs before the optimizer's own step, whoever calls it. A closure's gradients exist only after it ran."""
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is None:
            if self._synchronizes:
                self._interrupted = False
                try:
                    self._exchange.finish()
                except KeyboardInterrupt:
                    self._interrupted = True
                    raise
            elif self._exchange.under_way:
                raise ConfigError(
                    "skip_synchronize: gradients are under way to the other workers; call synchronize first"
                )
            self._check_model()
            return None

        def closed() -> Any:
            self._exchange.restart()
            with torch.enable_grad():
                loss = closure()
            self._exchange.finish()
            self._check_model()
            return loss

        return (args[0],), {"closure": closed}

    def _check_model(self) -> None:
        if strangers := self._parameters.strangers(self._optimizer):
            raise ConfigError(
                f"the wrapped optimizer has a new parameter of shape {tuple(strangers[0].shape)}, whose gradient is "
                f"not exchanged: call add_param_group of the DistributedOptimizer, or make a new one, on every rank"
            )
        self._replicas.check()

    def _suited(self, params: Compression | None) -> Compression | None:
        """With a GradScaler, infinity must reach all ranks, so all skip."""
        return params if self._scaler is None else propagating(params)


class _GroupUnderWay(UserDict[str, Any]):
    """A parameter group whose gradients are being replaced by means.

    Reading 'params' waits for the means, since the reader may look at gradients next. A GradScaler does so, and must
    find the same infinities on all ranks. Learning rates and other settings are read and written without waiting.
    """

    def __init__(self, group: dict[str, Any], exchange: GradientExchange) -> None:
        self.data = group  # not a copy of it
        self._exchange = exchange

    def __getitem__(self, name: str) -> Any:
        if name == "params" and self._exchange.under_way:
            self._exchange.finish()
        return self.data[name]


def _trained(optimizer: torch.optim.Optimizer, named: list[tuple[str, Tensor]]) -> list[tuple[str, Tensor]]:
    """Return the optimizer's parameters by their names, in the order of `named`, which is the model's."""
    trained = dict(named_tensors(optimizer.param_groups))
    wanted = {id(tensor): name for name, tensor in trained.items()}
    found = [(name, tensor) for name, tensor in named if wanted.pop(id(tensor), None)]
    if wanted:
        unnamed = next(iter(wanted.values()))
        raise refused(
            "named_parameters", f"no name for the optimizer's {unnamed}, of shape {tuple(trained[unnamed].shape)}",
            "names for all of the optimizer's parameters, as net.named_parameters() gives them",
        )  # fmt: skip
    return found
