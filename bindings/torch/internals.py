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
| `_orig_mod` | read | `torch.compile` has no inverse |
| `_optimizer_step_pre_hooks`, `_optimizer_step_post_hooks` | read, reordered | hooks cannot be given a place |
| `_schedulers` | read, if it exists | `SequentialLR` and `ChainedScheduler` do not list their parts |
| a scheduler's `_last_lr` | set in its state | its base rates have no setter |
| gloo's `_Options`, `_devices`; `_timeout` | set | a backend without a process group takes them in no other way |
| `_world`, `_get_sequence_number_for_group` | read, if they exist | nothing else counts collectives without a patch |
| DDP's `_comm_hooks`, `_get_ddp_logging_data`, `_join_config` | read | DDP shows neither its hook nor `join` |
| `_ddp_params_and_buffers_to_ignore`, `_ddp_ignored`, `_delay_all_reduce_params` | read | DDP's setting is private |
| `_find_tensors` | called | the stand-in for DDP has to follow the same outputs |
| `process_group`, `_update_process_group`, `_check_default_group` | set, called, replaced | DDP keeps its first group |
| `_is_flat_param`, `_fsdp_flattened` | read | FSDP1's wrapper cannot be reached from a parameter |
| `_get_fsdp_state`, `_fsdp_param_groups`, `_fsdp_param_group` | read | FSDP2's hook gets only a flat tensor |
| a parameter group's `_all_reduce_hook`, `_is_hsdp`, and settings | read | FSDP2 has only setters |
| its `_reduce_scatter_param_indices` | read, if it exists | the hook is not told the flat tensor's order |
| its `mesh_info`, with a class of `_fully_shard._fsdp_common` | replaced | HSDP's all-reduce can only be postponed |
| a save method that the script has overridden | wrapped | no hook says which files it has written |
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
from typing import Any

import torch
import torch.distributed as dist
from kvstore.bindings.torch.patches import Patches
from kvstore.torch_internals import warn_of_missing
from torch import Tensor, nn

WRAPPER_PREFIX = re.compile(r"^(module\.|_orig_mod\.)+")
"""What DDP and `torch.compile` put in front of a model's names."""
LAST_RATES = "_last_lr"
"""The entry of a scheduler's state that `get_last_lr` returns."""

# Autograd


def count_autograd_nodes() -> int:
    """Return the number of operations that autograd has recorded in this thread."""
    return int(torch.autograd._get_sequence_nr())


def backward_pass_id() -> int:
    """Return a number that tells the running backward pass from all others; -1 outside of one."""
    return int(torch._C._current_graph_task_id())


def is_in_backward() -> bool:
    return backward_pass_id() != -1


def is_computing_gradients() -> bool:
    """Whether a node of a backward pass is running. That is not so in the callbacks at its end."""
    return torch._C._current_autograd_node() is not None


def at_end_of_pass(call: Callable[[], None]) -> None:
    """Have the running backward pass, even a nested one, end with `call`, after the calls that were queued before."""
    torch.autograd.Variable._execution_engine.queue_callback(call)


def after_backward(call: Callable[[], None]) -> None:
    """Have the running backward pass end with `call`: the outermost one, if reentrant checkpointing nests them."""

    def ended() -> None:
        outer = torch._C._current_autograd_node()
        if outer is None:
            call()
            return

        def resumed(*_: object) -> None:
            hook.remove()
            after_backward(call)

        hook = outer.register_hook(resumed)

    at_end_of_pass(ended)


def may_have_gradient_hook(parameter: Tensor) -> bool:
    """Whether a hook may read the gradient as soon as it is accumulated."""
    if not hasattr(parameter, "_post_accumulate_grad_hooks"):
        warn_of_missing("torch", "Tensor._post_accumulate_grad_hooks", "backward waits for each module's all-reduce")
        return True
    return bool(parameter._post_accumulate_grad_hooks)


# Tensors, modules and optimizers


def version_of(tensor: Tensor) -> int:
    """Return PyTorch's count of the changes in place."""
    return int(tensor._version)


def has_changed_since(tensor: Tensor, version: int) -> bool:
    """Whether it is known to have changed in place. Views share one count, so that says nothing about them."""
    return tensor._version != version and not tensor._is_view()


def local_part(tensor: Tensor) -> Tensor:
    """Return this process's shard of a DTensor, or else the tensor."""
    if hasattr(tensor, "_local_tensor") and hasattr(tensor, "device_mesh"):  # that class is slow to import
        return tensor._local_tensor
    return tensor


def quantized_from(integers: Tensor, scale: Any, zero_point: Any, axis: int | None = None) -> Tensor:
    """Undo `int_repr`. With an `axis`, each channel has a scale and a zero point."""
    if axis is None:
        return torch._make_per_tensor_quantized_tensor(integers, scale, zero_point)
    return torch._make_per_channel_quantized_tensor(integers, scale, zero_point, axis)


def uncompiled(model: nn.Module) -> nn.Module:
    """Return the module that `torch.compile` has wrapped, or else `model`. A wrapper that FSDP2 manages is kept."""
    return model if hasattr(type(model), "reshard") else getattr(model, "_orig_mod", model)


def takes_hooks(optimizer: object) -> bool:
    """A wrapper or subclass that does not call `Optimizer.__init__` takes none."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def prepend_step_hook(optimizer: Any, hook: Callable[..., Any]) -> Any:
    """`register_step_pre_hook`, for a hook that has to run before those that the optimizer has already."""
    handle = optimizer.register_step_pre_hook(hook)
    optimizer._optimizer_step_pre_hooks.move_to_end(handle.id, last=False)
    return handle


def make_innermost(optimizer: Any, pre_hook: Any, post_hook: Any) -> None:
    """Given the handles of two step hooks, let no other hook run between them."""
    optimizer._optimizer_step_pre_hooks.move_to_end(pre_hook.id)
    optimizer._optimizer_step_post_hooks.move_to_end(post_hook.id, last=False)


def inner_schedulers(scheduler: object) -> list[Any]:
    """Return the parts of a `SequentialLR` or `ChainedScheduler`. Others have none."""
    return list(vars(scheduler).get("_schedulers", ()))


def with_inner_states(state_dicts: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield these states of schedulers, and those of their `inner_schedulers`."""
    for state_dict in state_dicts:
        yield state_dict
        yield from with_inner_states(state_dict.get("_schedulers", ()))


# Process groups


def gloo_options(host: str, timeout: timedelta) -> Any:
    """Return the options of a gloo backend that listens at this address."""
    options = dist.ProcessGroupGloo._Options()
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=host)]
    options._timeout = timeout
    return options


def nccl_options(timeout: timedelta) -> Any:
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout
    return options


def count_collectives_beyond(near_ranks: set[int]) -> int:
    """Return how many collectives this process has run in groups that have other ranks too."""
    try:
        groups = dict(dist.distributed_c10d._world.pg_group_ranks)
    except AttributeError:
        warn_of_missing("torch", "_world.pg_group_ranks", "collectives between replicas go unnoticed")
        return 0
    count = 0
    for group, ranks in groups.items():
        if not near_ranks.issuperset(ranks):
            with contextlib.suppress(RuntimeError, AttributeError):  # some backends, such as MPI, do not count
                count += group._get_sequence_number_for_group()
    return count


# DistributedDataParallel


def comm_hooks(ddp: Any) -> list[Any]:
    """Return what `register_comm_hook` was given."""
    return [hook for hook, _ in ddp._comm_hooks]


def comm_hook_name(ddp: Any) -> str:
    """Return the name of the communication hook, or ''. It is slower than `comm_hooks`, but shows built-in ones too."""
    return str(ddp._get_ddp_logging_data().get("comm_hook", ""))


def is_under_join(ddp: Any) -> bool:
    return bool(ddp._join_config.enable)


def names_that_ddp_ignores(module: nn.Module) -> Collection[str]:
    """Return the names of the parameters and buffers that a wrapper of this module would leave alone."""
    return getattr(module, "_ddp_params_and_buffers_to_ignore", ())


def is_ignored_by_ddp(tensor: Tensor) -> bool:
    return getattr(tensor, "_ddp_ignored", False)


def has_delayed_all_reduce(ddp: Any, tensor: Tensor) -> bool:
    return any(tensor is delayed for delayed in ddp._delay_all_reduce_params)


def tensors_in(output: Any) -> list[Tensor]:
    """Return the tensors that DDP would find in a model's output."""
    return list(nn.parallel.distributed._find_tensors(output))


def narrow(ddp: Any, group: Any) -> None:
    """Move all collectives of a wrapper to `group`: gradients, buffers, unused parameters and the bucket order."""
    ddp.process_group = group
    ddp.reducer._update_process_group(group)
    # DDP refuses to be copied or pickled unless it uses the default group. `dict` is a no-op that any process can
    # unpickle. As before, a copy uses the default group.
    ddp._check_default_group = dict


# FSDP


def is_under_fsdp1(parameter: Tensor) -> bool:
    return getattr(parameter, "_is_flat_param", False) or getattr(parameter, "_fsdp_flattened", False)


def parameter_groups(model: object) -> list[ParameterGroup]:
    """Return FSDP2's parameter groups; none if `model` is not sharded."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())  # slow to import
    found: dict[Any, ParameterGroup] = {}
    for name, module in model.named_modules() if isinstance(model, nn.Module) else ():
        if isinstance(module, kind):
            state = module._get_fsdp_state()
            groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
            for group in filter(None, groups):
                found.setdefault(group, ParameterGroup(group, name, module))
    return list(found.values())


class ParameterGroup:
    """Parameters whose gradients FSDP2 reduces in one flat tensor.

    Attributes:
        name, module: the sharded module. Modules that were sharded as a list have one group, and this is the first.
        shards: the process group of this replica; None if the parameters are only replicated.
        replicas: the process group of the ranks with the same shard; None if the mesh does not replicate.
    """

    def __init__(self, group: Any, name: str, module: Any) -> None:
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

        PyTorch 2.16 groups them by `grad_dtype`.
        """
        return getattr(self._group, "_reduce_scatter_param_indices", range(len(self._group.fsdp_params)))

    def padded_shapes(self) -> list[Any]:
        """Return the shapes that the parameters' shards have in the flat tensor."""
        return [parameter.padded_sharded_param_size for parameter in self._group.fsdp_params]

    def all_reduce_hook(self) -> Any:
        return self._group._all_reduce_hook

    def requires_all_reduce(self) -> bool:
        return bool(self._group.all_reduce_grads)

    def has_divisor(self) -> bool:
        """Whether the user has set one for the sum over all ranks. That of PyTorch 2.7 covers only a replica."""
        names = ("gradient_divide_factor", "reduce_scatter_divide_factor")
        return any(getattr(self._group, name, None) is not None for name in names)

    def divides_after_hook(self, flat: Tensor) -> bool:
        return (
            flat.dtype not in (torch.float32, torch.bfloat16)
            or flat.device.type == "mtia"
            or getattr(self._group, "force_sum_reduction_for_comms", False)
        )

    def has_independent_replicas(self) -> bool:
        """Whether neither HSDP nor a hook averages over the replicas of the mesh."""
        return self.mesh.ndim == 2 and not self._group._is_hsdp and not self.all_reduce_hook()

    def stop_replicating(self) -> None:
        """Switch off HSDP's all-reduce, until `restore_mesh`."""
        from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo

        if self.replicas is not None:
            only_shards = copy.copy(self._mesh_info)
            only_shards.__class__ = FSDPMeshInfo
            self._set_mesh(only_shards)

    def restore_mesh(self) -> None:
        self._set_mesh(self._mesh_info)

    def _set_mesh(self, mesh_info: Any) -> None:
        if self._group.post_forward_mesh_info == self._group.mesh_info:
            self._group.post_forward_mesh_info = mesh_info
        self._group.mesh_info = mesh_info


# Saving models


def around_save(patches: Patches, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Turn calls of a model's or a trainer's save method into `wrapper(method, *args, **kwargs)`."""
    patches.set(owner, name, _WrappedSave(owner, name, wrapper))


class _WrappedSave:
    """A wrapped method. Pickles and deep copies of its owner get the plain method, and so do not need gradkv."""

    def __init__(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        self._method = getattr(owner, name)
        self._wrapper = wrapper
        functools.update_wrapper(self, self._method, updated=())

        # A copy has no attributes yet when this one is restored, so `getattr` finds the method of its class.
        is_assigned = name in vars(owner)
        self._reduced = (functools.partial, (self._method,)) if is_assigned else (getattr, (owner, name))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._wrapper(self._method, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


def has_added_adapter(model: nn.Module) -> bool:
    """Return whether a model of transformers has got an adapter from its own `add_adapter` or `load_adapter`."""
    return bool(getattr(model, "_hf_peft_config_loaded", False))
