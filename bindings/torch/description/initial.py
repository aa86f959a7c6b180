"""Tells the store's check of the initial weights what only PyTorch's bindings know; see `group.initial_weights`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kvstore.bindings.torch.description.optimizer import has_stepped
from kvstore.bindings.torch.internals import is_pretrained
from kvstore.bindings.torch.model.parameters import as_stored
from kvstore.errors import MismatchError
from kvstore.group import seeds
from kvstore.group.initial_weights import InitialWeights
from kvstore.group.mismatch import NEW_TRAINING_ADVICE, accepts_mismatch
from kvstore.shared_types import BROADCAST
from kvstore.store import KVStore
from torch import Tensor, nn
from torch.optim import Optimizer

seeds.install()  # A script creates its model before any binding, but usually after its imports.


def note_origin(
    store: KVStore, tensors: Mapping[str, Tensor], optimizers: Iterable[Optimizer], script_resumes: bool = False
) -> None:
    """Tell the store where the weights in `tensors`, by key, come from. Call this before it checks them.

    A script whose optimizer has already stepped has loaded a checkpoint, and `script_resumes` says that it will.
    """
    if (initial := store.checkpoints.initial_weights) is not None:
        initial.pretrained.update(key for key, tensor in tensors.items() if is_pretrained(tensor))
        initial.script_resumes = script_resumes or any(map(has_stepped, optimizers))


def check_resumed_start(
    store: KVStore,
    prefix: str,
    trained: Mapping[str, Tensor],
    frozen: Mapping[str, Tensor],
    optimizer: Optimizer | None,
) -> None:
    """Raise MismatchError on all ranks if a resumed script began with other weights or rates than the job did.

    This serves the bindings that exchange gradients in every step. All ranks call it when the checkpoint has replaced
    the weights, but not yet the optimizer's settings.

    Args:
        store: The binding's store, through which the script's weights were broadcast.
        prefix: The prefix of the keys of the `trained` tensors.
        trained, frozen: The model's tensors, by name.
        optimizer: The optimizer on the workers. With None, the servers have it, and the store has checked `trained`.
    """
    if (initial := store.checkpoints.initial_weights) is None:
        return

    frozen_by_key = {BROADCAST + name: tensor for name, tensor in frozen.items() if isinstance(tensor, nn.Parameter)}
    trained_by_key = {} if optimizer is None else {prefix + name: tensor for name, tensor in trained.items()}
    note_origin(store, frozen_by_key | trained_by_key, [] if optimizer is None else [optimizer])
    for tensors in (trained_by_key, frozen_by_key):
        initial.check(tensors, {key: as_stored(tensor) for key, tensor in tensors.items()}, store.group)

    if optimizer is not None and store.checkpoints.resuming:
        store.group.run_on_all_ranks(lambda: _check_rates(store, initial, optimizer), "the learning rate")
    elif optimizer is not None:
        _check_rates(store, initial, optimizer)


def _check_rates(store: KVStore, initial: InitialWeights, optimizer: Optimizer) -> None:
    """Record the script's learning rates, and raise MismatchError on rank 0 if the checkpoint's script had others."""
    if initial.script_resumes:
        return  # The optimizer has the rates of the script's checkpoint.

    given = [group.get("initial_lr", group.get("lr")) for group in optimizer.param_groups]
    rates = sorted({float(rate) for rate in given if rate is not None})
    if initial.note_setting(rates) and store.rank == 0 and not accepts_mismatch():
        raise MismatchError(
            f"this run's learning rate, {', '.join(map(str, rates))}, is not the one with which the checkpoint's job "
            f"began, and the checkpoint would replace it. Create the optimizer with that rate, and set another in its "
            f"param_groups after resuming{NEW_TRAINING_ADVICE}"
        )
