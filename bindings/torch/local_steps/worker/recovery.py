"""Resets the optimizer state and buffers that a fault may have corrupted, after a replica was left out of a round."""

from __future__ import annotations

import logging

import torch
from kvstore.bindings.torch.checkpoint.paged import has_paged, reset_paged
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.replica.gathered import GatheredParameters
from kvstore.bindings.torch.model.parameters import Parameters, as_stored, has_elements

log = logging.getLogger("kvstore")

RECOVERY = "The state of its inner optimizer is reset"
"""The end of the warning about a worker that was left out."""
RECOVER_SHARDS = "recover"
"""The request by which the leader of a sharded model has `recover` called in every process."""


def recover(parameters: Parameters, optimizers: InnerOptimizers) -> None:
    """Reset the optimizers' state for the model and repair its buffers, in every process if the model is gathered.

    Finite state is reset too: after a huge gradient, momentum would repeat the fault, and Adam would stall. An excluded
    parameter that is not finite cannot be repaired, and is logged as an error.
    """
    # The leader of a sharded model has every process call this function with its own shards.
    if isinstance(parameters, GatheredParameters):
        parameters.requests.run(RECOVER_SHARDS)
        return

    for optimizer, parameter in optimizers.with_state(parameters):
        _reset_state(optimizer, parameter)
    if isinstance(parameters.source, torch.nn.Module):
        for module in parameters.source.modules():
            _repair_buffers(module)

    if corrupt_names := [name for name, tensor in parameters.excluded.items() if not _is_finite(tensor)]:
        log.error(
            "the excluded parameter %r is NaN or infinite, and no other worker has a copy: restore it", corrupt_names[0]
        )


def _reset_state(optimizer: torch.optim.Optimizer, parameter: torch.Tensor) -> None:
    """Reset the optimizer's state of one parameter: in place for Adagrad and paged state, or else by deleting it.

    Adagrad's `sum` returns to its initial value, and paged state is zeroed.
    """
    # Adagrad creates its state in the constructor, and other optimizers create theirs in `step`.
    if isinstance(optimizer, torch.optim.Adagrad):
        optimizer.state[parameter]["sum"].fill_(optimizer.defaults["initial_accumulator_value"])
    elif has_paged(optimizer.state[parameter]):
        reset_paged(optimizer.state[parameter])
    else:
        del optimizer.state[parameter]


def _repair_buffers(module: torch.nn.Module) -> None:
    """Repair one module's own buffers after a fault, without descending into its submodules.

    A module with running statistics has them reset, silently, since only they have known initial values. Those of a
    layer in eval mode may be pretrained, so they are kept if they are finite. In any other module, NaN in a buffer is
    replaced by 0, and infinities are kept.
    """
    if reset_running_stats := getattr(module, "reset_running_stats", None):
        if module.training or not all(map(_is_finite, module.buffers(recurse=False))):
            reset_running_stats()
        return

    for name, buffer in module.named_buffers(recurse=False):
        # Infinity is regular in masks and observers.
        if has_elements(buffer) and buffer.is_floating_point() and as_stored(buffer).isnan().any():
            as_stored(buffer).nan_to_num_(0.0, torch.inf, -torch.inf)
            log.info("NaN in the buffer %r of a %s is replaced by 0", name, type(module).__name__)


def _is_finite(tensor: torch.Tensor) -> bool:
    """Return whether the tensor, or this process's shard of it, has no NaN or infinity. True if it has no elements."""
    return not has_elements(tensor) or bool(as_stored(tensor).isfinite().all())
