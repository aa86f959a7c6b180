"""The optimizers of the accuracy experiments. Each function returns those that together train a model."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


def adamw(model: Any, rate: float) -> list[Any]:
    return [torch.optim.AdamW(trained(model).values(), rate, betas=(0.9, 0.95), fused=True)]


def muon(model: Any, rate: float) -> list[Any]:
    """Muon for the hidden matrices, and AdamW for the rest."""
    rest = trained(model)
    hidden = [rest.pop(name) for name, weight in list(rest.items()) if weight.dim() == 2 and ".layers." in name]
    return [
        torch.optim.Muon(hidden, rate, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(rest.values(), rate, betas=(0.9, 0.95), fused=True),
    ]


def trained(model: Any) -> dict[str, Tensor]:
    return {name: weight for name, weight in model.named_parameters() if weight.requires_grad}
