"""Warns when Muon gets gradients of two bits per element.

Muon orthogonalizes its update, which amplifies the weak directions of a gradient, where quantization noise dominates.
"""

from __future__ import annotations

import logging
from typing import Any

import torch
from kvstore.bindings.torch.communication.store import Compression
from kvstore.compression.registry import codec_fields
from torch.optim.optimizer import register_optimizer_step_pre_hook

log = logging.getLogger("kvstore")


def warn_if_muon(optimizer: torch.optim.Optimizer, compression: Compression | None) -> bool:
    """Warn if a Muon optimizer is combined with the `auto` codec at its default bits. Return whether it warned.

    An optimizer counts as Muon if its class name contains "muon", in any case. A user who has set `bits` explicitly is
    not warned.
    """
    fields = {} if compression is None else codec_fields(compression)
    if fields.get("type") != "auto" or "bits" in fields or "muon" not in type(optimizer).__name__.lower():
        return False

    log.warning(
        "%s amplifies the noise of two-bit gradients, which can raise the loss by a percent or more. Use the "
        "compression {'type': 'auto', 'bits': 3}, or set 'bits': 2 to keep two bits without this warning",
        type(optimizer).__name__,
    )
    return True


class MuonWatcher:
    """Runs `warn_if_muon` on the optimizers of the first training step, through a global step pre-hook.

    A DDP hook needs this, because it is not given any optimizer.
    """

    def __init__(self, compression: Compression) -> None:
        """Register a pre-hook on the steps of all optimizers in the process. `backward_ended` removes it."""
        self._compression = compression
        self._stepped = self._warned = False
        self._handle = register_optimizer_step_pre_hook(self._check)

    def backward_ended(self) -> None:
        """Remove the global hook if an optimizer has stepped, since the first training step is then over."""
        if self._stepped:
            self._handle.remove()

    def _check(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Record that an optimizer has stepped, and run `warn_if_muon` on it unless that has already warned."""
        self._stepped = True
        self._warned = self._warned or warn_if_muon(optimizer, self._compression)
