"""Everything that the bindings read privately from PyTorch, or patch in it, besides `kvstore.torch_internals`.

| member | use | why no public way serves |
|---|---|---|
| `_execution_engine` | given callbacks | no hook runs at the end of a backward pass |
| `_C._current_graph_task_id`, `_current_autograd_node` | called | a hook is not told in which pass it runs |
| `autograd._get_sequence_nr` | called | a forward hook would be compiled, copied and saved with the model |
| a tensor's `_version`, `_is_view` | read | nothing else shows a change without reading the values |
| `_post_accumulate_grad_hooks` | read, if it exists; else a warning | a tensor does not list its hooks |
| a DTensor's `_local_tensor` | read | `to_local` goes through autograd |
| `_make_per_tensor_quantized_tensor`, `_make_per_channel_quantized_tensor` | called | quantizing again would round |
| `torch.embedding_renorm_` | wrapped, given bare parameters | a table does not know its layer's `max_norm` |
| `GradScaler.unscale_` | wrapped in the class | it neither calls the optimizer nor raises a gradient's version |
| a parameter's `_is_hf_initialized` | read, if it exists | transformers does not list the weights that it has loaded |
| `_orig_mod` | read | `torch.compile` has no inverse |
| `_optimizer_step_pre_hooks`, `_optimizer_step_post_hooks` | read, reordered | hooks cannot be given a place |
| `_schedulers` | read, if it exists | `SequentialLR` and `ChainedScheduler` do not list their parts |
| `_wrapped_by_lr_sched` of an optimizer's `step` | read | an optimizer does not know its schedulers |
| `__init__` of `LRScheduler` and `ReduceLROnPlateau` | wrapped in the class | that mark does not say which ones |
| a scheduler's `_get_closed_form_lr` | called, if it exists | `get_lr` builds on the optimizer's present rate |
| a scheduler's `_last_lr` | set in its state | its base rates have no setter |
| gloo's `_Options`, `_devices`; `_timeout` | set | a backend without a process group takes them in no other way |
| `_world`, `_get_sequence_number_for_group` | read, if they exist | nothing else counts collectives without a patch |
| DDP's `_comm_hooks`, `_get_ddp_logging_data`, `_join_config` | read | DDP shows neither its hook nor `join` |
| `_ddp_params_and_buffers_to_ignore`, `_ddp_ignored`, `_delay_all_reduce_params` | read | DDP's setting is private |
| `_find_tensors` | called | the stand-in for DDP has to follow the same outputs |
| `process_group`, `_update_process_group`, `_check_default_group` | set, called, replaced | DDP keeps its first group |
| DDP's `_pre_forward` | wrapped in the class | a module does not know its wrapper; a global hook slows all modules |
| `_use_python_reducer` | read | DDP does not show whether `torch.compile` can trace it whole |
| `_is_flat_param`, `_fsdp_flattened` | read | FSDP1's wrapper cannot be reached from a parameter |
| `_get_fsdp_state`, `_fsdp_param_groups`, `_fsdp_param_group` | read | FSDP2's hook gets only a flat tensor |
| a parameter group's `_all_reduce_hook`, `_is_hsdp`, and settings | read | FSDP2 has only setters |
| its `_reduce_scatter_param_indices` | read, if it exists | the hook is not told the flat tensor's order |
| its `mesh_info`, with a class of `_fully_shard._fsdp_common` | replaced | HSDP's all-reduce can only be postponed |
| `_hf_peft_config_loaded` of a model of transformers | read | `peft_config` stays after an adapter is merged |
"""

from __future__ import annotations

import contextlib
import copy
import functools
import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary, WeakMethod, ref

import torch
import torch.distributed as dist
from kvstore.torch_internals import warn_of_missing
from torch import Tensor, nn

if TYPE_CHECKING:  # They are slow to import.
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor import DTensor

WRAPPER_PREFIX = re.compile(r"^(module\.|_orig_mod\.)+")
"""Matches the prefixes that DDP and `torch.compile` add to the names of a model's parameters."""
LAST_RATES = "_last_lr"
"""The entry of a scheduler's state that `get_last_lr` returns."""
_SCHEDULERS: WeakKeyDictionary[Any, list[ref[Any]]] = WeakKeyDictionary()
"""The schedulers that were created since `note_schedulers`, by their optimizer."""

# Autograd


def count_autograd_nodes() -> int:
    """Return the number of operations that autograd has recorded in this thread."""
    return int(torch.autograd._get_sequence_nr())


def backward_pass_id() -> int:
    """Return the unique ID of the running backward pass, or -1 outside of a backward pass."""
    return int(torch._C._current_graph_task_id())


def is_in_backward() -> bool:
    """Return whether this thread is in a backward pass, including the callbacks at its end."""
    return backward_pass_id() != -1


def is_computing_gradients() -> bool:
    """Return whether a node of a backward pass is running. False in the callbacks at the end of the pass."""
    return torch._C._current_autograd_node() is not None


def at_end_of_pass(call: Callable[[], None]) -> None:
    """Queue `call` to run at the end of the current backward pass, even if that pass is a nested one.

    It runs after the callbacks that were queued earlier.
    """
    torch.autograd.Variable._execution_engine.queue_callback(call)


def after_backward(call: Callable[[], None]) -> None:
    """Queue `call` to run at the end of the outermost backward pass. Reentrant checkpointing nests passes."""

    def ended() -> None:
        """Run `call` if the outermost pass has ended.

        Otherwise, hook the node that started the nested pass to queue it again.
        """
        outer_node = torch._C._current_autograd_node()
        if outer_node is None:
            call()
            return

        def resumed(*_: object) -> None:
            """Remove this one-time hook, and queue `call` again in the enclosing pass."""
            hook.remove()
            after_backward(call)

        hook = outer_node.register_hook(resumed)

    at_end_of_pass(ended)


def may_have_gradient_hook(parameter: Tensor) -> bool:
    """Return whether the parameter has a post-accumulate-grad hook, which may read the gradient at once.

    If this version of PyTorch does not expose those hooks, warn and return True.
    """
    if not hasattr(parameter, "_post_accumulate_grad_hooks"):
        warn_of_missing("torch", "Tensor._post_accumulate_grad_hooks", "backward waits for each module's all-reduce")
        return True
    return bool(parameter._post_accumulate_grad_hooks)


# Tensors, modules and optimizers


def version_of(tensor: Tensor) -> int:
    """Return the tensor's version counter, which PyTorch increments on each in-place change."""
    return int(tensor._version)


def has_changed_since(tensor: Tensor, version: int) -> bool:
    """Return whether the tensor is known to have changed in place since it had this `version`.

    Always False for a view: all views of a tensor share one counter, so it does not show which of them changed.
    """
    return tensor._version != version and not tensor._is_view()


@functools.cache
def before_renormalizing(callback: Callable[[Tensor], None]) -> None:
    """Call `callback(table)` whenever an embedding applies its `max_norm`, for the rest of the process.

    The table shares the parameter's memory. Under `torch.compile`, it is a stand-in that only has the same shape.
    """
    original = torch.embedding_renorm_

    @functools.wraps(original)
    def renormalize(input: Tensor, *args: Any, **kwargs: Any) -> Any:
        """Call the callback, and then PyTorch's function."""
        callback(input)
        return original(input, *args, **kwargs)

    torch.embedding_renorm_ = renormalize


@functools.cache
def before_unscaling(callback: Callable[[Any], None]) -> None:
    """Call `callback(optimizer)` before any `GradScaler` unscales gradients, for the rest of the process.

    That includes a scaler's `step`, unless the script has unscaled them already.
    """
    original = torch.amp.GradScaler.unscale_

    @functools.wraps(original)
    def unscale(scaler: Any, optimizer: Any) -> None:
        """Call the callback, and then PyTorch's method."""
        callback(optimizer)
        original(scaler, optimizer)

    torch.amp.GradScaler.unscale_ = unscale  # type: ignore[method-assign, assignment]


def mesh_of(tensor: Tensor) -> DeviceMesh | None:
    """Return the device mesh of a DTensor, or None for any other tensor."""
    return None if local_part(tensor) is tensor else cast("DTensor", tensor).device_mesh


def local_part(tensor: Tensor) -> Tensor:
    """Return this process's shard of a DTensor, bypassing autograd. Any other tensor is returned unchanged."""
    # Check attributes, because the `DTensor` class is slow to import.
    if hasattr(tensor, "_local_tensor") and hasattr(tensor, "device_mesh"):
        return cast(Tensor, tensor._local_tensor)
    return tensor


def quantized_from(integers: Tensor, scale: Any, zero_point: Any, axis: int | None = None) -> Tensor:
    """Rebuild a quantized tensor from its `int_repr`. With an `axis`, scale and zero point are per channel."""
    if axis is None:
        return torch._make_per_tensor_quantized_tensor(integers, scale, zero_point)
    return torch._make_per_channel_quantized_tensor(integers, scale, zero_point, axis)


def uncompiled(model: nn.Module) -> nn.Module:
    """Return the module that `torch.compile` has wrapped, or else `model`. A wrapper that FSDP2 manages is kept."""
    return model if hasattr(type(model), "reshard") else getattr(model, "_orig_mod", model)


def takes_hooks(optimizer: object) -> bool:
    """Return whether step hooks can be registered on the optimizer.

    That is False for a wrapper or subclass that does not call `Optimizer.__init__`.
    """
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def prepend_step_hook(optimizer: Any, hook: Callable[..., Any]) -> Any:
    """Register a step pre-hook that runs before the optimizer's existing ones, and return its handle."""
    handle = optimizer.register_step_pre_hook(hook)
    optimizer._optimizer_step_pre_hooks.move_to_end(handle.id, last=False)
    return handle


def make_innermost(optimizer: Any, pre_hook: Any, post_hook: Any) -> None:
    """Reorder the optimizer's step hooks so that `pre_hook` runs last and `post_hook` runs first.

    Both arguments are handles of registered hooks. Afterwards, no other hook runs between the two.
    """
    optimizer._optimizer_step_pre_hooks.move_to_end(pre_hook.id)
    optimizer._optimizer_step_post_hooks.move_to_end(post_hook.id, last=False)


def has_scheduler(optimizer: Any) -> bool:
    """Return whether a scheduler of `torch.optim` was created for this very object, as opposed to a wrapper of it."""
    return hasattr(optimizer.step, "_wrapped_by_lr_sched") or optimizer in _SCHEDULERS


def stepped_schedulers(optimizer: Any) -> list[Any]:
    """Return this very object's schedulers that are alive and have taken a step, as far as they were noted."""
    schedulers = (reference() for reference in _SCHEDULERS.get(optimizer, ()))
    return [scheduler for scheduler in schedulers if getattr(scheduler, "last_epoch", 0) > 0]


def note_schedulers(kind: Any) -> None:
    """Note each scheduler of the class `kind` that this process creates from now on. Call it once for a class."""
    original = kind.__init__

    @functools.wraps(original)
    def initialize(scheduler: Any, *args: Any, **kwargs: Any) -> None:
        """Call PyTorch's constructor, and note the scheduler under its optimizer."""
        original(scheduler, *args, **kwargs)
        _SCHEDULERS.setdefault(scheduler.optimizer, []).append(ref(scheduler))

    kind.__init__ = initialize


def closed_form_rates(scheduler: Any) -> list[float] | None:
    """Return the scheduler's rates as computed from its base rates alone, or None if it has no such formula."""
    formula = getattr(scheduler, "_get_closed_form_lr", None)
    return None if formula is None else list(map(float, formula()))


def inner_schedulers(scheduler: object) -> list[Any]:
    """Return the schedulers inside a `SequentialLR` or `ChainedScheduler`, or [] for any other scheduler."""
    return list(vars(scheduler).get("_schedulers", ()))


def with_inner_states(state_dicts: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield each scheduler's state dict, followed recursively by the state dicts of its inner schedulers."""
    for state_dict in state_dicts:
        yield state_dict
        yield from with_inner_states(state_dict.get("_schedulers", ()))


# Process groups


def gloo_options(host: str, timeout: timedelta) -> Any:
    """Return the options for a gloo backend that listens on `host` and has this timeout."""
    options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=host)]
    options._timeout = timeout
    return options


def nccl_options(timeout: timedelta) -> Any:
    """Return the options for an NCCL backend with this timeout."""
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout
    return options


def count_collectives_beyond(near_ranks: set[int]) -> int:
    """Return how many collectives this process has run in groups that include a rank outside `near_ranks`.

    If this version of PyTorch does not list its groups, warn and return 0.
    """
    try:
        groups = dict(dist.distributed_c10d._world.pg_group_ranks)
    except AttributeError:
        warn_of_missing("torch", "_world.pg_group_ranks", "collectives between replicas go unnoticed")
        return 0

    count = 0
    for group, ranks in groups.items():
        if not near_ranks.issuperset(ranks):
            with contextlib.suppress(RuntimeError, AttributeError):  # Some backends, such as MPI, do not count.
                count += group._get_sequence_number_for_group()  # type: ignore[union-attr]
    return count


# DistributedDataParallel


def comm_hooks(ddp: Any) -> list[Any]:
    """Return the hooks that were registered with the DDP wrapper's `register_comm_hook`."""
    return [hook for hook, _ in ddp._comm_hooks]


def comm_hook_name(ddp: Any) -> str:
    """Return the name of DDP's communication hook, or '' if there is none.

    This is slower than `comm_hooks`, but also finds built-in hooks.
    """
    return str(ddp._get_ddp_logging_data().get("comm_hook", ""))


def compiles_whole(ddp: Any) -> bool:
    """Return whether `torch.compile` can trace the DDP wrapper without a graph break, as with the Python reducer."""
    return bool(ddp._use_python_reducer)


def is_under_join(ddp: Any) -> bool:
    """Return whether the DDP wrapper runs under `join`, PyTorch's context for uneven inputs."""
    return bool(ddp._join_config.enable)


def names_that_ddp_ignores(module: nn.Module) -> Collection[str]:
    """Return the names of the parameters and buffers that a DDP wrapper of this module would not synchronize."""
    return getattr(module, "_ddp_params_and_buffers_to_ignore", ())


def is_ignored_by_ddp(tensor: Tensor) -> bool:
    """Return whether the tensor has been marked as one that DDP does not synchronize."""
    return getattr(tensor, "_ddp_ignored", False)


def has_delayed_all_reduce(ddp: Any, tensor: Tensor) -> bool:
    """Return whether `tensor` is one of the wrapper's `delay_all_reduce_named_params`."""
    return any(tensor is delayed for delayed in ddp._delay_all_reduce_params)


def tensors_in(output: Any) -> list[Tensor]:
    """Return the tensors that DDP would find in a model's output."""
    return list(nn.parallel.distributed._find_tensors(output))


def set_ddp_process_group(ddp: Any, group: Any) -> None:
    """Move all collectives of a DDP wrapper to `group`: gradients, buffers, unused parameters and bucket order.

    It also disables DDP's check for the default group, so that the wrapper can still be copied and pickled.
    """
    ddp.process_group = group
    ddp.reducer._update_process_group(group)

    # DDP refuses to be copied or pickled unless it uses the default group. `dict` replaces that check with a no-op that
    # any process can unpickle. A copy uses the default group.
    ddp._check_default_group = dict


_DDP_OBSERVERS: set[WeakMethod[Callable[[Any], None]]] = set()
"""The methods that `observe_ddp` has registered."""


def observe_ddp(method: Callable[[Any], None]) -> None:
    """Call a bound method with the wrapper before each forward pass of any DDP wrapper in this process.

    It lasts until `stop_observing_ddp`, or until the method's object is freed. A second call changes nothing. Under
    `torch.compile`, the call of the method is a graph break.
    """
    _wrap_ddp_forward()
    _DDP_OBSERVERS.add(WeakMethod(method, _DDP_OBSERVERS.discard))


def stop_observing_ddp(method: Callable[[Any], None]) -> None:
    """Undo `observe_ddp`, if it was called with this method."""
    _DDP_OBSERVERS.discard(WeakMethod(method))


@functools.cache
def _wrap_ddp_forward() -> None:
    """Make the class `DistributedDataParallel` call the observers, for the rest of the process.

    This wraps `_pre_forward`, because a subclass may replace `forward`, and a script may hold it as a bound method.
    """
    original: Callable[..., Any] = nn.parallel.DistributedDataParallel._pre_forward

    @functools.wraps(original)
    def pre_forward(ddp: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call the observers, and then PyTorch's method."""
        for reference in _DDP_OBSERVERS.copy():  # Another thread may change the set.
            if (method := reference()) is not None:
                method(ddp)
        return original(ddp, *args, **kwargs)

    # The observers have to run in every pass, also within a compiled model.
    nn.parallel.DistributedDataParallel._pre_forward = torch.compiler.disable(pre_forward)  # type: ignore[method-assign]


# FSDP


def is_under_fsdp1(parameter: Tensor) -> bool:
    """Return whether the parameter is a flat parameter of FSDP1, or has been flattened into one."""
    return getattr(parameter, "_is_flat_param", False) or getattr(parameter, "_fsdp_flattened", False)


def parameter_groups(model: object) -> list[ParameterGroup]:
    """Return FSDP2's distinct parameter groups in module order, or [] if `model` is not sharded."""
    # FSDP is slow to import, and a model can only be sharded if it has been imported already.
    fsdp_class = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())

    # Depending on the version of PyTorch, a module has a list of groups or a single one, which may be None.
    views: dict[Any, ParameterGroup] = {}
    for name, module in model.named_modules() if isinstance(model, nn.Module) else ():
        if isinstance(module, fsdp_class):
            state = module._get_fsdp_state()
            groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
            for group in filter(None, groups):
                views.setdefault(group, ParameterGroup(group, name, module))
    return list(views.values())


class ParameterGroup:
    """A view of one FSDP2 parameter group: the parameters whose gradients are reduced in one flat tensor.

    Attributes:
        name, module: The sharded module. Modules that were sharded as a list share one group, and this is the first.
        shards: The process group of this replica, or None if the parameters are only replicated.
        replicas: The process group of the ranks that hold the same shard, or None if the mesh does not replicate.
    """

    def __init__(self, group: Any, name: str, module: Any) -> None:
        """Read the device, mesh and process groups of FSDP2's `group`, and keep its mesh info for `restore_mesh`."""
        self.name = name
        self.module = module
        self._group = group
        self._mesh_info = info = group.mesh_info
        self.device = group.device
        self.mesh = info.mesh
        self.shards: Any = None if info.shard_mesh_dim is None else info.shard_process_group
        self.replicas: Any = None if info.replicate_mesh_dim is None else info.replicate_process_group

    def parameters(self) -> list[Any]:
        """Return the sharded parameters, in the model's order. FSDP2 may replace them later."""
        return [parameter.sharded_param for parameter in self._group.fsdp_params]

    def flat_order(self) -> Iterable[int]:
        """Return the indices of `parameters` in the order of the flat tensor, which the first forward pass fixes.

        PyTorch 2.16 groups them by `grad_dtype`. If FSDP2 records no order, the indices are ascending.
        """
        return getattr(self._group, "_reduce_scatter_param_indices", range(len(self._group.fsdp_params)))

    def padded_shapes(self) -> list[Any]:
        """Return the padded shapes that the shards have in the flat tensor, in the order of `parameters`."""
        return [parameter.padded_sharded_param_size for parameter in self._group.fsdp_params]

    def all_reduce_hook(self) -> Any:
        """Return the hook that was set with FSDP2's `set_all_reduce_hook`, or None."""
        return self._group._all_reduce_hook

    def requires_all_reduce(self) -> bool:
        """Return whether FSDP2's all-reduce over replicas is enabled, as set by `set_requires_all_reduce`."""
        return bool(self._group.all_reduce_grads)

    def has_divisor(self) -> bool:
        """Return whether the user has set a custom divisor for the gradient sum over all ranks.

        The divisor of PyTorch 2.7 does not count, because it covers only one replica.
        """
        names = ("gradient_divide_factor", "reduce_scatter_divide_factor")
        return any(getattr(self._group, name, None) is not None for name in names)

    def divides_after_hook(self, flat: Tensor) -> bool:
        """Return whether FSDP2 sums `flat` and divides it after the all-reduce hook, instead of averaging earlier.

        It does so for dtypes other than float32 and bfloat16, on MTIA devices, and if sum reduction is forced.
        """
        return (
            flat.dtype not in (torch.float32, torch.bfloat16)
            or flat.device.type == "mtia"
            or getattr(self._group, "force_sum_reduction_for_comms", False)
        )

    def has_independent_replicas(self) -> bool:
        """Return whether the mesh is 2-D, but neither HSDP nor a hook averages over its replicas."""
        return self.mesh.ndim == 2 and not self._group._is_hsdp and not self.all_reduce_hook()

    def stop_replicating(self) -> None:
        """Turn off HSDP's all-reduce over replicas, until `restore_mesh` is called.

        The group gets a copy of its mesh info that only shards. Nothing changes if the mesh does not replicate.
        """
        from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo

        # FSDP2 recognizes HSDP by the class of the mesh info, so a copy with the plain class only shards.
        if self.replicas is not None:
            only_shards = copy.copy(self._mesh_info)
            only_shards.__class__ = FSDPMeshInfo
            self._set_mesh(only_shards)

    def restore_mesh(self) -> None:
        """Undo `stop_replicating`, by giving the group its original mesh info back."""
        self._set_mesh(self._mesh_info)

    def _set_mesh(self, mesh_info: Any) -> None:
        """Replace the group's mesh info, and also its post-forward mesh info if the two were equal."""
        if self._group.post_forward_mesh_info == self._group.mesh_info:
            self._group.post_forward_mesh_info = mesh_info
        self._group.mesh_info = mesh_info


# Saving models


def has_added_adapter(model: nn.Module) -> bool:
    """Return whether a transformers model got an adapter through its own `add_adapter` or `load_adapter`."""
    return bool(getattr(model, "_hf_peft_config_loaded", False))


def is_pretrained(tensor: torch.Tensor) -> bool:
    """Return whether transformers' `from_pretrained` has read this parameter from a file. False if that is unknown."""
    return bool(getattr(tensor, "_is_hf_initialized", False))
