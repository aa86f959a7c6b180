"""Averages a closure's loss over the workers, so that a line search makes the same decisions on all of them."""

from __future__ import annotations

from typing import Any

import numpy as np

import torch
from kvstore.bindings.torch.communication.store import BindingKeys
from torch import Tensor


def may_read_loss(optimizer: torch.optim.Optimizer) -> bool:
    """Whether an update may depend on the closure's result. Of PyTorch's own optimizers, only L-BFGS reads it."""
    built_in = type(optimizer).__module__.startswith("torch.optim.")
    return not built_in or isinstance(optimizer, torch.optim.LBFGS)


class MeanLoss:
    """Gathers the ranks' losses under one key, which all ranks create at the same point.

    Each rank has a row: a flag, then the bytes of its loss as float64. No codec touches integers, so the losses arrive
    exactly, whatever compression the store has.
    """

    def __init__(self, keys: BindingKeys) -> None:
        self._store = keys.store
        self._key = f"closure/{keys.prefix}loss"
        self._shape = (self._store.num_workers, 9)
        self._store.broadcast(self._key, np.zeros(self._shape, np.int32))

    def of(self, loss: Any) -> Any:
        """Return the mean over the ranks that have a loss, in the type of `loss`. Anything but a number is kept."""
        value = loss.detach() if isinstance(loss, Tensor) and loss.numel() == 1 else None
        number = loss if isinstance(loss, int | float) else value
        rows = np.zeros(self._shape, np.int32)
        if number is not None:
            rows[self._store.rank] = [1, *np.float64(float(number)).tobytes()]
        times = len(self._store.workers) if self._store.average else 1  # cancels an averaging store's division
        rows = self._store.pushpull(self._key, rows * times)
        if number is None:
            return loss
        losses = rows[rows[:, 0] > 0, 1:].astype(np.uint8).view(np.float64).ravel().tolist()
        mean = sum(losses) / len(losses)
        return mean if value is None else torch.full_like(value, mean)
