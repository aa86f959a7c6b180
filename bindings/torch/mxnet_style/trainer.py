"""A Gluon-style `Trainer`: it sums gradients in a store, then applies a torch optimizer or a store optimizer."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from os import PathLike
from typing import Annotated, Any, TypeAlias, cast

from msgspec import Meta, convert

import torch
from kvstore.base import keyword_alias
from kvstore.bindings.torch.checkpoint.registered import RegisteredState
from kvstore.bindings.torch.checkpoint.serialize import load_states, save_states, saved_names
from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.communication.store import (
    BindingKeys,
    Compression,
    Store,
    broadcast_tensors,
    check_settings,
    open_store,
)
from kvstore.bindings.torch.edits import check_switch
from kvstore.bindings.torch.edits.propagation import WeightSync
from kvstore.bindings.torch.model.parameters import Change, Parameters, Source, refused
from kvstore.bindings.torch.mxnet_style.step_table import StepTable
from kvstore.bindings.torch.mxnet_style.stored_weights import StoredWeights
from kvstore.bindings.torch.optimizer import DistributedOptimizer
from kvstore.bindings.torch.sparse.embedding import scale_gradients, tables_among
from kvstore.bindings.torch.sparse.gradients import SparseGradients, SparseParameters, scale
from kvstore.bindings.torch.weight_copies.copies import followed_by_masters
from kvstore.checkpoint.format import Checkpoint, read_header
from kvstore.errors import ConfigError, UnknownNameError
from kvstore.group.mismatch import differences
from kvstore.optimizer.schedules import Rate
from kvstore.optimizer.spec import OptimizerSpec, make_spec, spec_to_json
from kvstore.store import KVStore
from kvstore.validation import convert_value

log = logging.getLogger("kvstore")

Optimizer: TypeAlias = str | torch.optim.Optimizer | type[torch.optim.Optimizer]


class Trainer:
    """Data-parallel training of one model's parameters, in the style of Gluon's Trainer::

        trainer = Trainer(net, torch.optim.SGD, {'lr': 0.1}, kvstore='dist_sync')
        for images, labels in loader:                       # this worker's shard
            net.zero_grad()
            loss(net(images), labels).backward()
            trainer.step()

    All ranks must create it at the same point and call `step` the same number of times. They start from rank 0's
    values. Gradients are summed over the workers, then divided by the `batch_size` passed to `step`. Its default, the
    number of workers, is right for a loss that is a mean. For a loss that is a sum, pass the global batch size. If
    the ranks pass different sizes, their mean applies. A gradient that is missing on one rank counts as zero there.

    If weights are later loaded into the network or modified in place, training continues from them. If the ranks
    make different changes, rank 0's weights are used. If `params` is a module, the Trainer also follows structural
    changes, such as unfreezing or a new head. Every rank must make those between the same two steps.
    """

    def __init__(
        self,
        params: Source,
        optimizer: Optimizer,
        optimizer_params: Mapping[str, Any] | None = None,
        kvstore: Store = "device",
        compression_params: Compression | None = None,
        update_on_kvstore: bool | None = None,
        *,
        sparse_parameters: SparseParameters = None,
        hierarchical: bool = True,
        detect_edits: bool = True,
    ) -> None:
        """Args:
            params: a module, a mapping from names to tensors, or an iterable of tensors or (name, tensor) pairs.
            optimizer: a torch.optim class or instance, which runs on this worker; or the name of a store optimizer
                ('sgd', 'adam', ...), which runs in the store: on the servers, if it is distributed.
            optimizer_params: the arguments of the class, or with a name those of `KVStore.set_optimizer`.
            kvstore: a store, or the name of one.
            compression_params: as in `KVStore.set_gradient_compression`.
            update_on_kvstore: determined by `optimizer`. If it is given, it must be consistent with that.
            sparse_parameters: the parameters with sparse gradients, or their names. Only their touched rows are sent,
                uncompressed. If `params` is a module, embeddings with `sparse=True` are found without it.
            hierarchical, detect_edits: as in `DistributedOptimizer`.

        Raises:
            ParameterError, UnknownNameError: an argument is invalid.
            NotSupportedError: compression was requested on a 'local' store.
            ConfigError: a torch.optim optimizer was combined with a 'dist_async' store.
        """
        if not isinstance(optimizer_params, Mapping | None):
            raise refused("optimizer_params", repr(optimizer_params), "a mapping such as {'lr': 0.1}")
        check_switch(detect_edits)
        check_switch(hierarchical, "hierarchical")
        self._parameters = Parameters(params)
        if own := [name for name, tensor in self._parameters.excluded.items() if tensor.requires_grad]:
            allowed = "parameters that all ranks share; DistributedOptimizer also trains those of one rank"
            raise refused("params", f"{own[0]!r}, which DistributedDataParallel ignores", allowed)
        named = {**self._parameters.tensors, **self._parameters.frozen}
        self._sparse = SparseGradients(params, named.items(), sparse_parameters)
        self._optimizer_params: dict[str, Any] = dict(optimizer_params or {})
        self._optimizer = self._checked(optimizer)
        if update_on_kvstore not in (None, isinstance(self._optimizer, OptimizerSpec)):
            allowed = "True with the name of a store optimizer, False with a torch.optim optimizer"
            raise refused("update_on_kvstore", update_on_kvstore, allowed)
        store = open_store(kvstore, for_sums=self.optimizer is not None)
        check_settings(
            store,
            "Trainer",
            compression_params,
            update_on_kvstore=self.optimizer is None,
            hierarchical=hierarchical,
            detect_edits=detect_edits,
        )
        self._keys = BindingKeys(store, compression_params, hierarchical=hierarchical)
        self._divisor: float | None = None  # of the last step with the store's optimizer
        if isinstance(self._optimizer, OptimizerSpec):
            self._keys.claim_optimizer()
            self._scale = float(self._optimizer.params["rescale_grad"])  # as in MXNet, no file replaces it
            store.set_optimizer(self._optimizer, rescale_grad=self._scale * self._factor(store.num_workers))
        self._define(self._parameters.tensors)
        if self.optimizer is None and store.joined_at:  # the rate may have changed since the training began
            self._optimizer = store.server_optimizer() or self._optimizer
        broadcast_tensors(store, self._parameters.frozen)
        self._registered_state = RegisteredState(self._keys, self._parameters, replicated=self.optimizer is not None)
        self._registered_state.add_frozen(self._parameters.frozen)
        if self.optimizer is not None:
            self._registered_state.add(self.optimizer)
        if isinstance(params, torch.nn.Module):
            self._registered_state.add(params)
        self._owns_optimizer = isinstance(optimizer, type)
        self._weights: WeightSync | StoredWeights
        self._flags: StepTable | None = None
        self._updated_with = 0.0  # the batch size of an update since the last exchange
        self._has_warned_of_sizes = False
        if self.optimizer is None:
            self._weights = StoredWeights(self._keys, self._parameters, detect_edits)
            self._registered_state.after_load(self._loaded)
        else:
            self._weights = WeightSync(store, self._parameters, self._parameters.frozen, self.optimizer, detect_edits)
            if store.num_workers > 1:
                self._flags = StepTable(str(self._keys.number), store.rank, store.num_workers)
                self._flags.define(store)
            _observe_steps(self.optimizer, self._weights)
            self._registered_state.after_load(self._weights.loaded)

    def register_state(self, *stateful_objects: Any) -> None:
        """Include more objects in checkpoints, such as a scheduler. See `DistributedOptimizer.register_state`."""
        self._registered_state.add(*stateful_objects)

    keep = register_state

    @property
    def kvstore(self) -> KVStore:
        return self._keys.store

    @property
    def optimizer(self) -> torch.optim.Optimizer | None:
        """The torch optimizer, for example to pass to a scheduler; None if the optimizer runs in the store."""
        return None if isinstance(self._optimizer, OptimizerSpec) else self._optimizer

    @keyword_alias("compression_params", "params")
    def set_gradient_compression(self, params: Compression | None) -> None:
        """Set the compression from the next step on; None disables it. Call it on all ranks at the same step."""
        self._keys.compress(params)

    def step(self, batch_size: float | None = None) -> None:
        """Sum the gradients of all workers and update the parameters on all of them.

        Args:
            batch_size: the positive number by which the sums are divided. None means the number of workers.
        """
        divisor = self._checked_size(batch_size)
        if not isinstance(self._optimizer, OptimizerSpec):
            self._allreduce(divisor)
            self.update((self._flags and self._flags.mean_size()) or divisor)
            return
        if divisor != self._divisor:  # scaling the gradients here would change what a fixed threshold lets through
            self.kvstore.rescale_gradients(self._scale * self._factor(divisor))
            self._divisor = divisor
        self._registered_state.release_checkpoints()
        self._follow_model()
        scale_gradients(self._parameters.tensors.values(), self.kvstore.num_workers / divisor)
        # A parameter that was frozen is left out, or momentum and weight decay would keep moving it.
        trained = [name for name, t in self._parameters.tensors.items() if t.requires_grad or t.grad is not None]
        gradients = {name: self._parameters.gradient(name) for name in trained}
        assert isinstance(self._weights, StoredWeights)
        self._weights.exchange(gradients)
        for table in tables_among(self._parameters.tensors.values()):
            table.step()

    def allreduce_grads(self) -> None:
        """Replace each gradient by the sum over all workers. Call `update` next, for example after clipping.

        With a `torch.amp.GradScaler`, divide each worker's loss by the number of workers, and call
        `scaler.step(trainer.optimizer)` next. All ranks see the same infinities, and skip the same steps.

        Raises:
            ConfigError: the optimizer runs in the store, so workers never see the summed gradients.
        """
        self._allreduce(batch_size=0.0)

    def _allreduce(self, batch_size: float) -> None:
        optimizer = self._torch_optimizer("allreduce_grads")
        self._follow_model()
        if untracked := self._parameters.untracked(optimizer):
            raise ConfigError(
                f"the optimizer has a new parameter of shape {tuple(untracked[0].shape)} that is not in the Trainer's "
                "params: pass the Trainer a module that contains it, on every rank"
            )
        scale_gradients(self._parameters.tensors.values(), 1.0)
        gradients = self._parameters.gradients()
        tables = self._parameters.sparse
        assert isinstance(self._weights, WeightSync)
        if self._flags is not None:
            self._flags.fill(self._weights.flags(), batch_size, self._updated_with)
        if tables.isdisjoint(gradients):
            self._keys.exchange(gradients, flags=self._flags)
        else:
            for name, total in self._keys.exchange_rows(gradients, tables, self._flags).items():
                if name in tables:
                    self._parameters.tensors[name].grad = self._sparse.summed(name, gradients[name], total)
                else:
                    gradients[name].detach().copy_(total)
        if self._flags is not None:
            self._keep_ranks_equal(self._weights, self._flags)

    def _keep_ranks_equal(self, weights: WeightSync, table: StepTable) -> None:
        """`update` learns its size after the exchange, so different sizes show only in the next one."""
        (is_edited, *others), sizes = table.flags(), table.last_sizes()
        self._updated_with = 0.0
        weights.receive([is_edited or len(sizes) > 1, *others])
        if len(sizes) > 1 and not self._has_warned_of_sizes:
            self._has_warned_of_sizes = True
            log.warning(
                "the ranks passed different values of batch_size to Trainer.update (%g to %g), so all get rank 0's "
                "weights and optimizer state in the next step, and differ after the last one. Pass the same size on "
                "every rank, or call step, which takes their mean",
                sizes[0],
                sizes[-1],
            )

    def update(self, batch_size: float | None = None) -> None:
        """Divide the summed gradients by `batch_size` (see `step`), in place, and update the parameters.

        All ranks must pass the same size.

        Raises:
            ConfigError: the optimizer runs in the store; call `step` instead.
        """
        optimizer = self._torch_optimizer("update")
        divisor = self._checked_size(batch_size)
        scale_gradients(self._parameters.tensors.values(), self.kvstore.num_workers / divisor)
        for gradient in self._parameters.gradients().values():
            scale(gradient, self._factor(divisor))
        self._parameters.release_frozen()
        optimizer.step()
        self._updated_with = divisor

    @property
    def learning_rate(self) -> float:
        """The learning rate of the first parameter group, or of the store optimizer's last update."""
        if isinstance(self._optimizer, OptimizerSpec):
            base = float(self._optimizer.params["learning_rate"])
            schedule = self._optimizer.schedule
            return base if schedule is None else schedule.rate(base, self.kvstore.schedule_position())
        return float(self._optimizer.param_groups[0]["lr"])

    @keyword_alias("lr", "learning_rate")
    def set_learning_rate(self, learning_rate: float) -> None:
        """Set the learning rate of all parameter groups from the next step on. All ranks must pass the same rate.

        Raises:
            ParameterError: it is negative or not finite.
        """
        if isinstance(self._optimizer, OptimizerSpec):
            changed = make_spec(self._optimizer, learning_rate=learning_rate)  # raises if the rate is invalid
            self.kvstore.set_learning_rate(learning_rate)
            self._optimizer = changed
            return
        rate = convert_value(learning_rate, Rate, "learning_rate", "Trainer")
        for group in self._optimizer.param_groups:
            group["lr"] = rate

    @keyword_alias("fname", "path")
    def save_states(self, path: str | PathLike[str]) -> None:
        """Save the optimizer's state and settings, without pickle. If it runs on servers, every rank must call it."""
        if isinstance(self._optimizer, OptimizerSpec):
            self.kvstore.save_optimizer_states(path, dump_optimizer=True)
        else:
            first_group = self._optimizer.param_groups[0]["params"]
            save_states(self._optimizer, path, [self._parameters.names.get(id(tensor), "") for tensor in first_group])

    @keyword_alias("fname", "path")
    def load_states(self, path: str | PathLike[str]) -> None:
        """Load a file written by `save_states`. Every rank must call it.

        As in MXNet, the saved optimizer replaces this one, with its learning rate, schedule and update counts.
        Parameters get their state even if they are frozen now.

        Raises:
            CheckpointError: the file is corrupt, or belongs to another model or torch optimizer. Nothing has changed.
        """
        if isinstance(self._optimizer, OptimizerSpec):
            self._load_into_store(path)
        elif self._owns_optimizer:
            self._load_by_names(self._optimizer, path)
        else:
            load_states(self._optimizer, path)

    def _load_into_store(self, path: str | PathLike[str]) -> None:
        store = self.kvstore
        headers = list[Checkpoint]()
        if not store.replaces:  # the store refuses its load
            context = f"{path} was not loaded, and nothing was changed"
            store.group.run_on_all_ranks(lambda: headers.append(read_header(path)), "load_states", context)
            self._include([str(key).removeprefix(self._keys.prefix) for key, n in headers[0].steps.items() if n])
        store.load_optimizer_states(path)
        self._adopt_settings(headers[0])

    def _load_by_names(self, optimizer: torch.optim.Optimizer, path: str | PathLike[str]) -> None:
        """PyTorch matches state by position, but the first group has its parameters in the order of unfreezing."""
        names = saved_names(path)
        group = optimizer.param_groups[0]
        self._include(names)
        before = group["params"]
        by_name = {self._parameters.names.get(id(tensor)): tensor for tensor in before}
        if not names or not by_name.keys() >= set(names):
            load_states(optimizer, path)
            return
        group["params"] = [by_name[name] for name in names]
        try:
            load_states(optimizer, path)
        finally:
            optimizer.param_groups[0]["params"] = before

    def _include(self, trained: list[str]) -> None:
        """Prepare for the saved state of these parameters, which may be frozen, or be new since the last step."""
        self._parameters.count_as_trained(trained)
        self._follow_model()

    def _loaded(self, checkpoint: Checkpoint) -> None:
        """Continue with the weights and the optimizer that the store has loaded."""
        assert isinstance(self._weights, StoredWeights)
        self._weights.pull()
        self._adopt_settings(checkpoint)

    def _adopt_settings(self, checkpoint: Checkpoint) -> None:
        if checkpoint.optimizer is None:
            return
        assert isinstance(self._optimizer, OptimizerSpec)
        saved = convert(checkpoint.optimizer, OptimizerSpec)
        texts = [spec_to_json(make_spec(spec, rescale_grad=None)) for spec in (saved, self._optimizer)]
        if texts[0] != texts[1] and self.kvstore.rank == 0:
            log.warning("continuing with the saved optimizer, which has %s; the script's has %s", *differences(texts))
        self._optimizer = saved

    def _checked(self, optimizer: Any) -> OptimizerSpec | torch.optim.Optimizer:
        if isinstance(optimizer, str):
            try:
                return make_spec(optimizer, **self._optimizer_params)
            except UnknownNameError as error:
                text = (
                    f"optimizer: got {optimizer!r}, expected a torch.optim class or the name of a store optimizer; "
                    f"{error}"
                )
                raise UnknownNameError(text, **error.facts) from error
        if isinstance(optimizer, type) and issubclass(optimizer, torch.optim.Optimizer):
            try:
                return cast(Any, optimizer)(list(self._parameters.tensors.values()), **self._optimizer_params)
            except (TypeError, ValueError) as error:
                allowed = f"arguments that {optimizer.__name__} accepts: {error}"
                raise refused("optimizer_params", self._optimizer_params, allowed) from error
        distributed = isinstance(optimizer, DistributedOptimizer)  # would exchange the gradients once more
        if not isinstance(optimizer, torch.optim.Optimizer) or distributed or self._optimizer_params:
            allowed = "a name such as 'sgd', a torch.optim class, or (without optimizer_params) an instance of one"
            raise refused("optimizer", repr(optimizer), allowed)
        known = {id(tensor) for tensor in self._parameters.tensors.values()}
        for tensor in (tensor for group in optimizer.param_groups for tensor in group["params"]):
            if tensor.requires_grad and id(tensor) not in known:
                text = f"an optimizer with a parameter of shape {tuple(tensor.shape)} that is not in params"
                raise refused("optimizer", text, "an optimizer whose parameters are all in params")
        return optimizer

    def _checked_size(self, batch_size: float | None) -> float:
        size = self.kvstore.num_workers if batch_size is None else batch_size
        return float(convert_value(size, Annotated[float, Meta(gt=0)], "batch_size", "Trainer"))

    def _factor(self, divisor: float) -> float:
        """What pulled gradients are multiplied by: a store made with `average=True` has divided them already."""
        return (self.kvstore.num_workers if self.kvstore.average else 1) / divisor

    def _define(self, tensors: Mapping[str, torch.Tensor]) -> None:
        self._sparse.define(self._parameters, tensors)
        with followed_by_masters(self._parameters, self.optimizer):
            self._keys.broadcast(tensors, self._parameters.sparse)

    def _follow_model(self) -> None:
        """Train the parameters that the model has now. New ones get rank 0's values."""
        if change := self._parameters.refresh():
            self._define(change.defined)
            self._weights.accept(change.defined)
            equalize_workers(self.kvstore, change.frozen, "new frozen tensors", unknown_to_joiners=change.frozen)
            if self._owns_optimizer:
                _update_parameters(self._torch_optimizer("step"), self._parameters, change)

    def _torch_optimizer(self, call: str) -> torch.optim.Optimizer:
        if isinstance(self._optimizer, OptimizerSpec):
            name = self._optimizer.name
            raise ConfigError(f"{call}: the {name!r} optimizer runs in the store; call step(batch_size)")
        return self._optimizer


def _observe_steps(optimizer: torch.optim.Optimizer, weight_sync: WeightSync) -> None:
    """These are hooks, because a script with a GradScaler steps the optimizer itself."""

    def before_step(*_: object) -> None:
        weight_sync.before_step(optimizer)
        weight_sync.check()

    optimizer.register_step_pre_hook(before_step)
    optimizer.register_step_post_hook(lambda *_: weight_sync.after_step(optimizer))


def _update_parameters(optimizer: torch.optim.Optimizer, parameters: Parameters, change: Change) -> None:
    """Let an optimizer that the Trainer made follow the model. New parameters join its first group."""
    for name, old in change.replaced.items():
        if old in optimizer.state:
            optimizer.state[parameters.tensors[name]] = optimizer.state.pop(old)
    for tensor in (*change.removed.values(), *change.defined.values()):
        optimizer.state.pop(tensor, None)
    successors = {id(old): parameters.tensors[name] for name, old in change.replaced.items()}
    for group in optimizer.param_groups:
        tensors = (successors.get(id(tensor), tensor) for tensor in group["params"])
        group["params"] = [tensor for tensor in tensors if id(tensor) in parameters.names]
    known = {id(tensor) for group in optimizer.param_groups for tensor in group["params"]}
    optimizer.param_groups[0]["params"] += [t for t in change.defined.values() if id(t) not in known]
