"""Averages a closure's loss over the workers, so that a line search makes the same decisions on all of them."""

from __future__ import annotations

from typing import Any

import numpy as np

import torch
from kvstore.bindings.torch.communication.store import BindingKeys
from torch import Tensor


def may_read_loss(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the optimizer's update may depend on the closure's result.

    Of PyTorch's own optimizers, only L-BFGS reads it. Any other optimizer is assumed to.
    """
    built_in = type(optimizer).__module__.startswith("torch.optim.")
    return not built_in or isinstance(optimizer, torch.optim.LBFGS)


class MeanLoss:
    """Averages the ranks' losses through one key, which all ranks must create at the same point.

    Each rank has a row: a flag, then the bytes of its loss as float64. Codecs do not compress integers, so the losses
    arrive exactly, whatever compression the store has.
    """

    def __init__(self, keys: BindingKeys) -> None:
        """Create the key on the store, by a broadcast of zeros that all ranks take part in."""
        self._store = keys.store
        self._key = f"closure/{keys.prefix}loss"

        # A row has 9 integers: 1 if the rank has a loss, and then the loss's 8 bytes.
        self._shape = (self._store.num_slots, 9)
        self._store.broadcast(self._key, np.zeros(self._shape, np.int32))

    def of(self, loss: Any) -> Any:
        """Return the mean loss over the ranks that have one, as a tensor if `loss` is one. All ranks must call this.

        It blocks in one `pushpull` of the store, in which a rank without a loss takes part too.

        A `loss` that is not a single number is returned unchanged.
        """
        scalar_tensor = loss.detach() if isinstance(loss, Tensor) and loss.numel() == 1 else None
        number = loss if isinstance(loss, int | float) else scalar_tensor

        # Each rank fills only its own row, so the servers' sum is a table of all losses.
        rows = np.zeros(self._shape, np.int32)
        if number is not None:
            rows[self._store.rank] = [1, *np.float64(float(number)).tobytes()]
        divisor = len(self._store.workers) if self._store.average else 1  # This cancels an averaging store's division.
        rows = self._store.pushpull(self._key, rows * divisor)

        if number is None:
            return loss

        # Reassemble the float64 of each row whose flag is set.
        loss_bytes = rows[rows[:, 0] > 0, 1:].astype(np.uint8)
        losses = loss_bytes.view(np.float64).ravel().tolist()
        mean = sum(losses) / len(losses)
        return mean if scalar_tensor is None else torch.full_like(scalar_tensor, mean)
