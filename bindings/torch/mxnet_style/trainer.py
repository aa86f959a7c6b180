"""A Gluon-style `Trainer`: it sums gradients in a store, then applies a torch optimizer or a store optimizer."""

from __future__ import annotations

import logging
import statistics
from collections.abc import Callable, Mapping
from os import PathLike
from typing import Annotated, Any, cast

from msgspec import Meta, convert

import torch
from kvstore.base import keyword_alias
from kvstore.bindings.torch.checkpoint.registered import RegisteredState
from kvstore.bindings.torch.checkpoint.serialize import load_states, save_states, saved_names
from kvstore.bindings.torch.communication.discards import is_skipped_by_scaler
from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.communication.store import (
    BindingKeys,
    Compression,
    Store,
    broadcast_tensors,
    check_settings,
    default_store,
    open_store,
)
from kvstore.bindings.torch.description.initial import check_resumed_start
from kvstore.bindings.torch.edits import check_switch
from kvstore.bindings.torch.edits.propagation import WeightSync
from kvstore.bindings.torch.model.parameters import Change, Parameters, Source, refused
from kvstore.bindings.torch.mxnet_style.step_table import StepTable
from kvstore.bindings.torch.mxnet_style.stored_weights import StoredWeights
from kvstore.bindings.torch.optimizer import DistributedOptimizer
from kvstore.bindings.torch.optimizer.model_buffers import ModelBuffers, module_of
from kvstore.bindings.torch.sparse.embedding import scale_gradients, tables_among
from kvstore.bindings.torch.sparse.gradients import SparseGradients, SparseParameters, scale
from kvstore.bindings.torch.weight_copies.copies import followed_by_masters
from kvstore.checkpoint.format import Checkpoint, read_header
from kvstore.compression.optimizers import check_optimizer
from kvstore.errors import ConfigError, UnknownNameError
from kvstore.group.mismatch import differences
from kvstore.optimizer.schedules import Rate
from kvstore.optimizer.spec import OptimizerSpec, make_spec, spec_to_json
from kvstore.store import KVStore
from kvstore.validation import convert_value

log = logging.getLogger("kvstore")

type Optimizer = str | torch.optim.Optimizer | type[torch.optim.Optimizer]


class Trainer:
    """Data-parallel training of one model's parameters, in the style of Gluon's Trainer.

    All ranks must create it at the same point and call `step` the same number of times. They start from rank 0's
    values. Gradients are summed over the workers, then divided by the `batch_size` passed to `step`. Its default, the
    number of workers, is right for a loss that is a mean. For a loss that is a sum, pass the global batch size. If the
    ranks pass different sizes, their mean applies. A gradient that is missing on one rank counts as zero there.
    BatchNorm's statistics are pooled in every step, unless the store is asynchronous.

    If weights are later loaded into the network or modified in place, training continues from them. If the ranks make
    different changes, rank 0's weights are used. If `params` is a module, the Trainer also follows structural changes,
    such as unfreezing or a new head. Every rank must make those between the same two steps.

    Args:
        params: A module, a mapping from names to tensors, or an iterable of tensors or (name, tensor) pairs. Buffers
            that change in training, such as BatchNorm's, need the module or its `parameters()`. With a list, `step`
            raises ConfigError.
        optimizer: A `torch.optim` class or instance, which runs on this worker. Or the name of a store optimizer, such
            as "sgd" or "adam", which runs in the store: on the servers, if the store is distributed.
        optimizer_params: The arguments of the optimizer's class, such as `{"lr": 0.1}`, or the parameters of the store
            optimizer, such as `{"learning_rate": 0.1}`. Default: None.
        kvstore: A store, or the name of one. Default: None, which is the job's store, or "device" outside a job.
        compression_params: The codec for the gradients: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto"}`. `gradkv codecs` lists the codecs. Default: None, which sets no codec.
        update_on_kvstore: Whether the optimizer runs in the store. `optimizer` determines that, and a given value must
            agree with it. Default: None.
        sparse_parameters: The parameters with sparse gradients, or their names. Only their touched rows are sent,
            uncompressed. Default: None. If `params` is a module, embeddings with `sparse=True` are found automatically.
        hierarchical: In a job on several machines, sum the gradients uncompressed within each machine first, so that a
            gradient crosses the link between machines only once. Default: True.
        detect_edits: Notice weights that are changed outside of the optimizer, and keep them equal on all ranks. That
            reads the weights twice in each step. Default: True.

    Raises:
        ParameterError: An argument is invalid.
        UnknownNameError: The optimizer, the codec or the store is not registered.
        NotSupportedError: Compression was requested on a "local" store.
        ConfigError: A `torch.optim` optimizer was combined with a "dist_async" store, or does not suit the codec's
            defaults. Or the store would leave out the job's other workers.
        MismatchError: The ranks differ in the codec, in where the optimizer runs, in `hierarchical` or in
            `detect_edits`.

    Example:
        # gradkv launch -n 2 -- python example.py
        import torch
        from kvstore.bindings.torch import Trainer

        net = torch.nn.Linear(8, 1)
        trainer = Trainer(net, torch.optim.SGD, {"lr": 0.1})
        torch.manual_seed(trainer.kvstore.rank)  # different data on each worker

        for step in range(10):
            net.zero_grad()
            net(torch.randn(32, 8)).square().mean().backward()
            trainer.step()
    """

    def __init__(
        self,
        params: Source,
        optimizer: Optimizer,
        optimizer_params: Mapping[str, Any] | None = None,
        kvstore: Store | None = None,
        compression_params: Compression | None = None,
        update_on_kvstore: bool | None = None,
        *,
        sparse_parameters: SparseParameters = None,
        hierarchical: bool = True,
        detect_edits: bool = True,
    ) -> None:
        """Validate the arguments, build the optimizer, join the store, and give all ranks rank 0's weights.

        All ranks must call this, and their settings are compared. A store optimizer is set in the store, and a torch
        optimizer gets step hooks that detect edits. The model's state and a torch optimizer are registered for
        checkpoints, and loaded in a resumed job.
        """
        if not isinstance(optimizer_params, Mapping | None):
            raise refused("optimizer_params", repr(optimizer_params), "a mapping such as {'lr': 0.1}")
        check_switch(detect_edits)
        check_switch(hierarchical, "hierarchical")

        module = module_of(params)
        self._parameters = Parameters(params)
        if per_rank_names := [name for name, tensor in self._parameters.excluded.items() if tensor.requires_grad]:
            allowed = "parameters that all ranks share; DistributedOptimizer also trains those of one rank"
            raise refused("params", f"{per_rank_names[0]!r}, which DistributedDataParallel ignores", allowed)
        named = {**self._parameters.tensors, **self._parameters.frozen}
        self._sparse = SparseGradients(params, named.items(), sparse_parameters)

        self._optimizer_params: dict[str, Any] = dict(optimizer_params or {})
        self._optimizer = self._build_optimizer(optimizer)
        if update_on_kvstore not in (None, isinstance(self._optimizer, OptimizerSpec)):
            allowed = "True with the name of a store optimizer, False with a torch.optim optimizer"
            raise refused("update_on_kvstore", update_on_kvstore, allowed)

        self._check_codec(compression_params)
        store = open_store(default_store(params) if kvstore is None else kvstore, for_sums=self.optimizer is not None)
        check_settings(
            store,
            "Trainer",
            compression_params,
            update_on_kvstore=self.optimizer is None,
            hierarchical=hierarchical,
            detect_edits=detect_edits,
        )

        # Create the keys, and give all ranks rank 0's weights.
        self._keys = BindingKeys(store, compression_params, hierarchical=hierarchical)
        self._divisor: float | None = None
        """The `batch_size` of the last step with the store's optimizer."""
        if isinstance(self._optimizer, OptimizerSpec):
            self._keys.claim_optimizer()

            # As in MXNet, no loaded file replaces this factor.
            self._scale = float(self._optimizer.params["rescale_grad"])
            store.set_optimizer(self._optimizer, rescale_grad=self._scale * self._store_factor(store.num_slots))
        self._define(self._parameters.tensors)

        # In a resumed job, the learning rate may have changed since the training began.
        if self.optimizer is None and store.joined_at:
            self._optimizer = store.server_optimizer() or self._optimizer
        broadcast_tensors(store, self._parameters.frozen)

        # Register the state that checkpoints include.
        self._registered_state = RegisteredState(self._keys, self._parameters, replicated=self.optimizer is not None)
        self._registered_state.add_frozen(self._parameters.frozen)
        check_resumed_start(store, self._keys.prefix, self._parameters.tensors, self._parameters.frozen, self.optimizer)
        if self.optimizer is not None:
            self._registered_state.add(self.optimizer)
        self._buffers = ModelBuffers(self._keys, self._parameters, self._registered_state, module)
        if isinstance(params, torch.nn.Module):
            self._buffers.register_state(params)

        # Edits are handled by `StoredWeights` if the store holds the weights, and otherwise by `WeightSync`.
        self._owns_optimizer = isinstance(optimizer, type)
        self._weights: WeightSync | StoredWeights
        self._flags: StepTable | None = None

        if self.optimizer is None:
            self._weights = StoredWeights(self._keys, self._parameters, detect_edits)
            self._registered_state.after_load(self._loaded)
        else:
            self._weights = WeightSync(store, self._parameters, self._parameters.frozen, self.optimizer, detect_edits)
            if store.num_slots > 1:
                self._flags = StepTable(str(self._keys.number), store.rank, store.num_slots)
                self._flags.define(store)
            _observe_steps(self.optimizer, self._weights, self._keys, self._parameters)
            self._registered_state.after_load(self._weights.loaded)

    def register_state(self, *stateful_objects: Any) -> None:
        """Include objects other than the parameters and the optimizer in checkpoints, such as a scheduler.

        All ranks make the same call before the first step. In a resumed job, the call also loads the objects' state. In
        a job with periodic checkpoints, the first step raises ConfigError if a scheduler is not registered.

        Args:
            *stateful_objects: Objects with `state_dict` and `load_state_dict`.
        """
        self._buffers.register_state(*stateful_objects)

    @property
    def kvstore(self) -> KVStore:
        """The store through which the gradients are summed."""
        return self._keys.store

    @property
    def optimizer(self) -> torch.optim.Optimizer | None:
        """The torch optimizer, for example to pass to a scheduler; None if the optimizer runs in the store."""
        return None if isinstance(self._optimizer, OptimizerSpec) else self._optimizer

    @keyword_alias("compression_params", "params")
    def set_gradient_compression(self, params: Compression | None) -> None:
        """Set the compression from the next step on. Call it on all ranks at the same step.

        Args:
            params: The codec: its name, or a mapping with its `type` and parameters. None turns compression off. The
                keyword `compression_params` works too.

        Raises:
            ParameterError: A parameter of the codec is invalid.
            UnknownNameError: The codec is not registered.
            NotSupportedError: The store is "local".
            MismatchError: The ranks passed different settings.
        """
        self._check_codec(params)
        self._keys.compress(params)

    def step(self, batch_size: float | None = None) -> None:
        """Sum the gradients of all workers, and update the parameters on all of them.

        Args:
            batch_size: The positive number by which the sums are divided. Default: None, which is the number of
                workers.

        Raises:
            ParameterError: `batch_size` is not a positive number.
            KVStoreError: A worker was lost or timed out.
        """
        divisor = self._checked_size(batch_size)

        # With a torch optimizer, the ranks divide by the mean of their batch sizes, which the same round has carried.
        if not isinstance(self._optimizer, OptimizerSpec):
            self._allreduce(divisor)
            self._update((self._flags and self._flags.mean_size()) or divisor, self._keys.divisor)
            return

        # The store's optimizer divides the sums. Scaling the gradients here would change which elements pass a codec's
        # fixed threshold.
        if divisor != self._divisor:
            self.kvstore.rescale_gradients(self._scale * self._store_factor(divisor))
            self._divisor = divisor

        self._registered_state.release_checkpoints()
        self._follow_model()
        scale_gradients(self._parameters.tensors.values(), self.kvstore.num_slots / divisor)
        # A parameter that was frozen is left out, or momentum and weight decay would keep moving it.
        trained = [name for name, t in self._parameters.tensors.items() if t.requires_grad or t.grad is not None]
        gradients = {name: self._parameters.gradient(name) for name in trained}
        assert isinstance(self._weights, StoredWeights)
        self._weights.exchange(gradients)
        self._buffers.check_step()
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

        # The servers return the mean of float16 gradients, even if the store does not average.
        for gradient in self._parameters.gradients().values():
            if self._keys.divisor(gradient) != self._workers_in_sum():
                scale(gradient, self.kvstore.num_slots)
        self._keys.discards.after_exchange(self._parameters.tensors)

    def _allreduce(self, batch_size: float) -> None:
        """Replace each gradient by the result of `BindingKeys.exchange`, after following any changes of the model.

        The same round carries this rank's `batch_size`, which is 0 if it is not known yet, and its flags of edited
        weights. Raises ConfigError if the optimizer runs in the store, or has a parameter that the Trainer lacks.
        """
        optimizer = self._torch_optimizer("allreduce_grads")
        self._registered_state.check_schedulers([optimizer])

        self._keys.discards.check()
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
            self._flags.fill(self._weights.flags(), batch_size)

        # Sparse gradients come back as summed rows, and dense ones are overwritten in place.
        if tables.isdisjoint(gradients):
            self._keys.exchange(gradients, flags=self._flags)
        else:
            for name, total in self._keys.exchange_rows(gradients, tables, self._flags).items():
                if name in tables:
                    self._parameters.tensors[name].grad = self._sparse.summed(name, gradients[name], total)
                else:
                    gradients[name].detach().copy_(total)

        self._buffers.check_step()
        if self._flags is not None:
            self._keys.discards.after_flags(self._flags.flags(), self._parameters.tensors)
            self._weights.receive(self._flags.flags())

    def update(self, batch_size: float | None = None) -> None:
        """Divide the summed gradients by `batch_size`, in place, and update the parameters.

        Call it after `allreduce_grads`.

        Args:
            batch_size: The positive number by which the sums are divided. If one rank passes a size, all must, and
                their mean applies, which takes a round trip. Default: None, which is the number of workers.

        Raises:
            ParameterError: `batch_size` is not a positive number.
            ConfigError: The optimizer runs in the store; call `step` instead.
        """
        self._torch_optimizer("update")
        size = self._checked_size(batch_size)
        if batch_size is not None and self.kvstore.num_slots > 1:
            size = statistics.mean(self.kvstore.group.all_gather(size, "the batch size of update", float).values())
        self._update(size, lambda gradient: self._workers_in_sum())

    def _update(self, size: float, to_mean: Callable[[torch.Tensor], int]) -> None:
        """Scale the exchanged gradients to their sum divided by `size`, and step the torch optimizer.

        `to_mean` returns the number that would divide a gradient to get the workers' mean.
        """
        workers = self.kvstore.num_slots
        scale_gradients(self._parameters.tensors.values(), workers / size)
        for gradient in self._parameters.gradients().values():
            scale(gradient, workers // to_mean(gradient) / size)

        self._parameters.release_frozen()
        self._torch_optimizer("update").step()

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

        Args:
            learning_rate: A finite number >= 0. The keyword `lr` works too.

        Raises:
            ParameterError: The rate is negative or not finite.
        """
        if isinstance(self._optimizer, OptimizerSpec):
            changed = make_spec(self._optimizer, learning_rate=learning_rate)  # This raises if the rate is invalid.
            self.kvstore.set_learning_rate(learning_rate)
            self._optimizer = changed
            return

        rate = convert_value(learning_rate, Rate, "learning_rate", "Trainer")
        for group in self._optimizer.param_groups:
            group["lr"] = rate

    @keyword_alias("fname", "path")
    def save_states(self, path: str | PathLike[str]) -> None:
        """Save the optimizer's state and settings, without pickle. If it runs on servers, every rank must call it.

        Args:
            path: The file to write. MXNet's keyword `fname` works too.
        """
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

        Args:
            path: The file to read. MXNet's keyword `fname` works too.

        Raises:
            CheckpointError: The file is corrupt, or belongs to another model or torch optimizer. Nothing has changed.
        """
        if isinstance(self._optimizer, OptimizerSpec):
            self._load_into_store(path)
        elif self._owns_optimizer:
            self._load_by_names(self._optimizer, path)
        else:
            load_states(self._optimizer, path)

    def _load_into_store(self, path: str | PathLike[str]) -> None:
        """Load the state of a store optimizer from `path`, and adopt the saved optimizer's settings.

        Parameters that the file shows as updated get their keys first, even if they are frozen now.
        """
        store = self.kvstore
        headers = list[Checkpoint]()
        if not store.replaces:  # On a replacement worker, the store refuses the load below.
            context = f"{path} was not loaded, and nothing was changed"
            store.group.run_on_all_ranks(lambda: headers.append(read_header(path)), "load_states", context)

            # A key with a nonzero step count has been updated.
            self._include([str(key).removeprefix(self._keys.prefix) for key, n in headers[0].steps.items() if n])

        store.load_optimizer_states(path)
        self._adopt_settings(headers[0])

    def _load_by_names(self, optimizer: torch.optim.Optimizer, path: str | PathLike[str]) -> None:
        """Load a torch optimizer's state from `path`, matching the parameters of its first group by their saved names.

        PyTorch matches state by position, but that group has its parameters in the order of unfreezing. If the file has
        no names, or names that the group lacks, the state is matched by position.
        """
        names = saved_names(path)
        group = optimizer.param_groups[0]
        self._include(names)

        original_order = group["params"]
        by_name = {self._parameters.names.get(id(tensor)): tensor for tensor in original_order}
        if not names or not by_name.keys() >= set(names):
            load_states(optimizer, path)
            return

        # Reorder the group for the duration of the load.
        group["params"] = [by_name[name] for name in names]
        try:
            load_states(optimizer, path)
        finally:
            optimizer.param_groups[0]["params"] = original_order

    def _include(self, trained: list[str]) -> None:
        """Count the named parameters as trained, and create their keys, so that their saved state can be loaded.

        They may be frozen, or be new since the last step.
        """
        self._parameters.count_as_trained(trained)
        self._follow_model()

    def _loaded(self, checkpoint: Checkpoint) -> None:
        """Pull the weights of a `checkpoint` that the store has loaded, and adopt its optimizer's settings."""
        assert isinstance(self._weights, StoredWeights)
        self._weights.pull()
        self._adopt_settings(checkpoint)

    def _adopt_settings(self, checkpoint: Checkpoint) -> None:
        """Replace the Trainer's record of the store optimizer by the one in `checkpoint`, if that has one.

        Rank 0 reports it if the two differ in more than `rescale_grad`.
        """
        if checkpoint.optimizer is None:
            return

        assert isinstance(self._optimizer, OptimizerSpec)
        saved = convert(checkpoint.optimizer, OptimizerSpec)
        texts = [spec_to_json(make_spec(spec, rescale_grad=None)) for spec in (saved, self._optimizer)]
        if texts[0] != texts[1] and self.kvstore.rank == 0:
            log.info("continuing with the saved optimizer, which has %s; the script's has %s", *differences(texts))
        self._optimizer = saved

    def _build_optimizer(self, optimizer: Any) -> OptimizerSpec | torch.optim.Optimizer:
        """Validate the argument `optimizer`, and return the optimizer to use.

        A name becomes the spec of a store optimizer, a class is instantiated on the trained parameters, and an instance
        is returned as it is.
        """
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
                optimizer_class = cast(Callable[..., torch.optim.Optimizer], optimizer)
                return optimizer_class(list(self._parameters.tensors.values()), **self._optimizer_params)
            except (TypeError, ValueError) as error:
                allowed = f"arguments that {optimizer.__name__} accepts: {error}"
                raise refused("optimizer_params", self._optimizer_params, allowed) from error

        # A `DistributedOptimizer` would exchange the gradients a second time.
        distributed = isinstance(optimizer, DistributedOptimizer)
        if not isinstance(optimizer, torch.optim.Optimizer) or distributed or self._optimizer_params:
            allowed = "a name such as 'sgd', a torch.optim class, or (without optimizer_params) an instance of one"
            raise refused("optimizer", repr(optimizer), allowed)

        # Every parameter that the optimizer trains must be among those whose gradients are exchanged.
        known_ids = {id(tensor) for tensor in self._parameters.tensors.values()}
        for tensor in (tensor for group in optimizer.param_groups for tensor in group["params"]):
            if tensor.requires_grad and id(tensor) not in known_ids:
                text = f"an optimizer with a parameter of shape {tuple(tensor.shape)} that is not in params"
                raise refused("optimizer", text, "an optimizer whose parameters are all in params")
        return optimizer

    def _checked_size(self, batch_size: float | None) -> float:
        """Return `batch_size` as a float, or the number of workers for None.

        Raises ParameterError unless it is a positive number.
        """
        size = self.kvstore.num_slots if batch_size is None else batch_size
        return float(convert_value(size, Annotated[float, Meta(gt=0)], "batch_size", "Trainer"))

    def _store_factor(self, divisor: float) -> float:
        """Return the factor that turns the store optimizer's gradients into their sum divided by `divisor`.

        A store with `average=True` has already divided them by the number of workers.
        """
        return (self.kvstore.num_slots if self.kvstore.average else 1) / divisor

    def _workers_in_sum(self) -> int:
        """Return the ratio of the results of `allreduce_grads` to the workers' mean."""
        return 1 if self.kvstore.average else self.kvstore.num_slots

    def _check_codec(self, params: Compression | None) -> None:
        """Raise ConfigError if the codec's defaults do not suit the torch optimizer. A store checks its own."""
        for group in () if self.optimizer is None else self.optimizer.param_groups:
            check_optimizer(params, group)

    def _count_samples(self, samples: int) -> None:
        """Weigh this rank's running statistics by the size of its batch. `Module` calls this on all ranks."""
        if self._keys.statistics is not None:
            self._keys.statistics.samples = samples

    def _define(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Create the keys of these parameters, and give the parameters and their master copies rank 0's values."""
        self._sparse.define(self._parameters, tensors)
        with followed_by_masters(self._parameters, self.optimizer):
            self._keys.broadcast(tensors, self._parameters.sparse)

    def _follow_model(self) -> None:
        """Detect changes of the model's structure, and train the parameters that it has now.

        New trained parameters get keys and rank 0's values, and new frozen tensors are equalized among the workers. A
        torch optimizer is updated to match only if the Trainer has created it. Without a change, nothing is sent.
        """
        if change := self._parameters.refresh():
            self._define(change.defined)
            self._weights.accept(change.defined)
            equalize_workers(self.kvstore, change.frozen, "new frozen tensors", unknown_to_joiners=change.frozen)
            self._buffers.follow_model()
            if self._owns_optimizer:
                _update_parameters(self._torch_optimizer("step"), self._parameters, change)

    def _torch_optimizer(self, call: str) -> torch.optim.Optimizer:
        """Return the torch optimizer. Raise ConfigError, naming `call`, if the optimizer runs in the store."""
        if isinstance(self._optimizer, OptimizerSpec):
            name = self._optimizer.name
            raise ConfigError(f"{call}: the {name!r} optimizer runs in the store; call step(batch_size)")
        return self._optimizer


def _observe_steps(
    optimizer: torch.optim.Optimizer, weight_sync: WeightSync, keys: BindingKeys, parameters: Parameters
) -> None:
    """Register hooks that report each step of `optimizer` to `weight_sync` and to the `discards` of `keys`.

    Hooks are needed because a script with a `GradScaler` steps the optimizer itself.
    """

    def before_step(*_: object) -> None:
        """Have `weight_sync` start looking for edits, and record that this rank steps."""
        weight_sync.before_step(optimizer)
        weight_sync.check()
        if not is_skipped_by_scaler(optimizer):
            keys.discards.applied(parameters.tensors)

    optimizer.register_step_pre_hook(before_step)
    optimizer.register_step_post_hook(lambda *_: weight_sync.after_step(optimizer))


def _update_parameters(optimizer: torch.optim.Optimizer, parameters: Parameters, change: Change) -> None:
    """Apply a `change` of the model to the groups and the state of an optimizer that the Trainer has created.

    A replaced tensor passes its state on to its successor. Removed parameters are dropped, and new ones join the first
    group.
    """
    for name, old in change.replaced.items():
        if old in optimizer.state:
            optimizer.state[parameters.tensors[name]] = optimizer.state.pop(old)
    for tensor in (*change.removed.values(), *change.defined.values()):
        optimizer.state.pop(tensor, None)

    # Put each successor in its predecessor's place, drop the removed parameters, and append the new ones.
    successors = {id(old): parameters.tensors[name] for name, old in change.replaced.items()}
    for group in optimizer.param_groups:
        tensors = (successors.get(id(tensor), tensor) for tensor in group["params"])
        group["params"] = [tensor for tensor in tensors if id(tensor) in parameters.names]
    known = {id(tensor) for group in optimizer.param_groups for tensor in group["params"]}
    optimizer.param_groups[0]["params"] += [t for t in change.defined.values() if id(t) not in known]
