"""`average_shards`: the compressed all-reduce between machines that each shard the model by FSDP2.

FSDP2's public hook gets only a flat tensor. Which parameters lie in it, and whether `set_requires_all_reduce` is on,
has to be read from FSDP2's parameter group.

FSDP2 adds that tensor to the gradients as soon as the hook returns. Waiting for the mean would stop backward at each
module. So FSDP2 is given zeros, and the means are added at the end of backward.

Under HSDP the hook runs after FSDP2's own all-reduce. To turn that off, the parameter group gets a mesh that only
shards.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from concurrent import futures
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from kvstore.bindings.torch.communication.differing_tensors import equalize
from kvstore.bindings.torch.communication.store import Compression
from kvstore.bindings.torch.ddp.buckets import ParameterNames, Patterns
from kvstore.bindings.torch.ddp.connect import connect
from kvstore.bindings.torch.ddp.job.job import refuse_sharding_under_launch
from kvstore.bindings.torch.ddp.optimizer_steps import OptimizerWatcher
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer, parse_policy
from kvstore.bindings.torch.internals import (
    ParameterGroup,
    at_end_of_pass,
    is_in_backward,
    may_have_gradient_hook,
    parameter_groups,
)
from kvstore.bindings.torch.model.parameters import check_materialized, refused
from kvstore.bindings.torch.model.sharding import check_averaging
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError, NotSupportedError
from torch import Tensor, nn


def average_shards(
    model: nn.Module, process_group: Any = None, compression_params: Compression = AUTO, *, exempt: Patterns = ()
) -> Reducer:
    """Compress the all-reduce of gradients between machines that each shard the whole model by `fully_shard`.

    This replaces HSDP's all-reduce. Once backward has summed a shard within the machine, the devices that have this
    shard average it as `codec_hook` does. The call overwrites all weights with those of the first machine.

    `set_requires_all_reduce(False)` accumulates gradients within the machine. Like FSDP2, this function leaves
    `ignored_params` alone.

    Args:
        model: A module that `fully_shard` has sharded, with all its weights in memory.
        process_group: The ranks that have the same shard, in a group of any backend. A model that is sharded over
            `mesh["devices"]` alone needs `mesh["machines"].get_group()`. Default: None, which takes them from HSDP's
            mesh.
        compression_params: The codec: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto", "bits": 4}`. `gradkv codecs` lists the codecs. Default: `{"type": "auto"}`, which sends
            two bits per element.
        exempt: One shell pattern or several, such as `"lm_head.*"`. Parameters whose names match are sent uncompressed.
            Default: ().

    Returns:
        An object with `state_dict`, `load_state_dict`, `stats` and `bytes_sent`, like the result of `codec_hook`.

    Raises:
        ParameterError: Nothing in `model` was sharded, `process_group` mixes shards, the codec is invalid or needs
            servers, or a pattern matches no parameter.
        UnknownNameError: The codec is not registered.
        NotSupportedError: FSDP2 does not average with this backend and version of PyTorch. Or the process group is only
            one machine of a `gradkv launch` job.
        ConfigError: The model is on the meta device, or has another all-reduce hook.

    Example:
        # torchrun --standalone --nproc-per-node 2 example.py
        import torch
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard
        from kvstore.bindings.torch import average_shards

        # Two machines with eight GPUs each would use "cuda" and (2, 8).
        mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("machines", "devices"))
        model = torch.nn.Linear(8, 8)
        fully_shard(model, mesh=mesh)
        average_shards(model)
        optimizer = torch.optim.AdamW(model.parameters())

        for step in range(10):
            model(torch.randn(32, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        torch.distributed.destroy_process_group()
    """
    sharded = parameter_groups(model)
    if not sharded:
        raise refused("model", type(model).__name__, "a module that torch.distributed.fsdp.fully_shard has sharded")
    if not all(isinstance(group.all_reduce_hook(), _ShardHook | None) for group in sharded):
        raise ConfigError("this model has another all-reduce hook, and FSDP2 takes only one: remove that hook")
    policy = parse_policy(compression_params)
    refuse_sharding_under_launch()

    # After a forward pass, a module may still show its unsharded parameters.
    for group in sharded:
        group.module.reshard()
    names = ParameterNames(model, exempt)
    parameters = [parameter for group in sharded for parameter in group.parameters()]
    shards = {names.name(parameter): parameter for parameter in parameters}
    check_materialized(shards)
    process_group = _same_shard_group(sharded, process_group)
    check_averaging(model)

    # Connect the ranks that hold the same shard, and give them the first machine's weights.
    channel, machine = connect(process_group, sharded[0].device)
    reducer = Reducer(policy, channel.rank, channel.size, machine, names.exempt)
    reducer.connect_by(lambda: channel)
    equalize(channel, shards, "average_shards")
    channel.bytes_sent = 0  # Count only the traffic of training.

    # The compressed all-reduce takes the place of HSDP's own.
    optimizers = OptimizerWatcher(compression_params, reducer.discards)
    for group in sharded:
        group.stop_replicating()
        group.module.set_all_reduce_hook(_ShardHook(group, names, reducer, optimizers))
    return reducer


def _same_shard_group(sharded: Sequence[ParameterGroup], given: Any) -> Any:
    """Return the process group of the ranks that have the same shards as this rank.

    That is `given`, or else the group over which HSDP replicates, or else the default group. Raises ParameterError if
    it contradicts the model's mesh or contains ranks with different shards, or if a module is not sharded.
    """
    hsdp_groups = [parameter_group.replicas for parameter_group in sharded if parameter_group.replicas is not None]
    group = given
    if given is None:
        group = next(iter(hsdp_groups), dist.group.WORLD)

    ranks = dist.get_process_group_ranks(group)
    given_text = "None"
    if given is not None:
        given_text = f"the ranks {ranks}"

    for replicas in map(dist.get_process_group_ranks, hsdp_groups):
        if replicas != ranks:
            raise refused("process_group", given_text, f"the ranks {replicas}, over which the model's mesh replicates")

    # Two ranks of one replica hold different shards, so the group may contain only one rank of this replica.
    for parameter_group in sharded:
        if parameter_group.shards is None:
            raise refused("model", "a module that is only replicated", "one that fully_shard has sharded")
        same_replica = sorted({*ranks} & {*dist.get_process_group_ranks(parameter_group.shards)})
        if len(same_replica) > 1:
            expected = (
                f"ranks with the same shard, but {same_replica} have different ones. Shard within each machine, on a "
                "mesh of machines x devices"
            )
            raise refused("process_group", given_text, expected)

    return group


class _ShardHook:
    """FSDP2's all-reduce hook for one module, which averages the gradient shards over the machines.

    The shards of the module's parameters lie one after the other in a flat tensor.
    """

    def __init__(
        self, group: ParameterGroup, names: ParameterNames, reducer: Reducer, optimizers: OptimizerWatcher
    ) -> None:
        """Look up the names of the group's parameters. The hook is not registered yet."""
        self._name = group.name
        self._group = group
        self._names = names
        self._own_names = [names.name(parameter) for parameter in group.parameters()]
        self._reducer = reducer
        self._optimizers = optimizers
        self._job: futures.Future[None] | None = None
        """The future of this module's last all-reduce that was not waited for at once."""
        self._accumulated: Tensor | None = None
        """The sum of the shards from passes with `set_requires_all_reduce(False)`, or None."""

    def __call__(self, shards: Tensor) -> None:
        """Average the flat `shards`, including any that were accumulated earlier.

        With `set_requires_all_reduce(False)`, keep them for a later pass instead, and give FSDP2 zeros.
        """
        self._reducer.discards.check()  # Autograd does not accumulate into shards, so it has not called this.
        if self._accumulated is not None:
            if self._accumulated.shape != shards.shape:
                raise NotSupportedError(
                    f"module {self._name!r} has gradients for other parameters than in the last backward pass, which "
                    f"set_requires_all_reduce(False) cannot accumulate: use set_requires_gradient_sync(False)"
                )
            shards += self._accumulated
            self._accumulated = None

        if self._group.requires_all_reduce():
            self._average(shards)
        else:
            self._accumulated = shards.clone()
            shards.zero_()  # FSDP2 adds it to the parameters' gradients.

    def _average(self, shards: Tensor) -> None:
        """Submit the flat `shards` to the compressed all-reduce.

        If possible, FSDP2 gets zeros, and the means are added to the gradients at the end of backward. Otherwise it
        waits, and `shards` holds the means on return.
        """
        # A module may run twice in one backward pass, and its residuals must be updated in order.
        if self._job is not None:
            futures.wait([self._job])

        group = self._group
        if group.replicas is not None and group.has_divisor():
            # FSDP2's divisor is meant for the sum over HSDP's replicas, not for their mean.
            shards *= group.replicas.size()

        # List the trained parameters and their padded shapes, in the order of the flat tensor.
        trained = []
        shapes = {}
        members = list(zip(self._own_names, group.parameters(), group.padded_shapes(), strict=True))
        for name, parameter, shape in (members[index] for index in group.flat_order()):
            if parameter.requires_grad:
                trained.append(parameter)
                shapes[name] = shape
        if sum(map(math.prod, shapes.values())) != shards.numel():
            # FSDP2 has left out parameters that got no gradient, and does not say which. So treat the flat tensor as
            # one gradient.
            whole = self._names.gradient(f"{self._name}/{shards.numel()}", shards.shape, shards)
            exempt = not self._names.exempt.isdisjoint(shapes)
            self._reducer.wait(self._reducer.submit(shards, [whole._replace(exempt=exempt)]))
            return

        gradients = [self._names.gradient(name, shape, shards) for name, shape in shapes.items()]
        self._optimizers.after_backward(dict(zip(shapes, trained, strict=True)))
        if not self._can_add_later(shards):
            self._reducer.wait(self._reducer.submit(shards, gradients))
            return

        # Average a copy in the background, so that backward continues.
        mean = shards.clone()
        shards.fill_(-0.0)  # Adding to -0.0 changes no bit, whereas 0.0 + -0.0 is 0.0.
        self._job = self._reducer.submit(mean, gradients)
        means = mean.split([gradient.n for gradient in gradients])
        add_means = partial(_add_to_gradients, partial(self._reducer.wait, self._job), means, trained)
        at_end_of_pass(add_means)

    def _can_add_later(self, shards: Tensor) -> bool:
        """Return whether the means may be added to the gradients at the end of backward.

        That needs a running backward pass, in which FSDP2 does not divide the shards after this hook, and no parameter
        of the group has a post-accumulate-grad hook.
        """
        hooked = any(map(may_have_gradient_hook, self._group.parameters()))
        return is_in_backward() and not self._group.divides_after_hook(shards) and not hooked


def _add_to_gradients(wait: Callable[[], None], means: Sequence[Tensor], parameters: Sequence[Any]) -> None:
    """Call `wait`, and add each mean in place to the local shard of its parameter's gradient, as FSDP2 would.

    The means' padding is dropped. The device is synchronized before and after the additions.
    """
    # The host runs ahead of backward's kernels, whose time must not count as communication.
    if means[0].is_cuda:
        torch.cuda.current_stream(means[0].device).synchronize()
    wait()

    synchronize = partial(torch.get_device_module(means[0].device).synchronize, means[0].device)
    synchronize()  # FSDP2 has written the gradients on a stream of its own.
    for mean, parameter in zip(means, parameters, strict=True):
        gradient = parameter.grad.detach().to_local()
        gradient += mean[: gradient.numel()].view(gradient.shape).to(gradient)
    synchronize()  # That stream may reuse the memory of the means.
