"""Detects saved state that belongs to another kind of optimizer. PyTorch would load it, and fail in the next step."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from kvstore.bindings.torch.edits.hooks import unwrap
from kvstore.errors import ParameterError
from torch.optim import Optimizer


def optimizer_in(stateful: Any) -> Optimizer | None:
    """Return `stateful` without any framework's wrappers if it is an optimizer, and None otherwise.

    An optimizer that `unwrap` refuses is returned as it is.
    """
    if not isinstance(stateful, Optimizer):
        return None
    with suppress(ParameterError):
        return unwrap(stateful)
    return stateful


def kind_of(optimizer: Optimizer) -> str:
    """Return the optimizer's package and class name, such as 'torch.AdamW'.

    Several packages have a class `AdamW`, and their states differ. A class of the main script gets no package. The
    names of bitsandbytes' optimizers include their precision.
    """
    name = type(optimizer).__name__
    package = _package_of(type(optimizer))
    if package == "bitsandbytes":  # The same class serves both precisions.
        name += f" ({getattr(getattr(optimizer, 'args', None), 'optim_bits', 32)} bits)"
    return name if package in ("__main__", "__mp_main__") else f"{package}.{name}"


def is_other_kind(saved: str, optimizer: Optimizer) -> bool:
    """Return whether `saved`, a result of `kind_of`, names a different kind of optimizer than `optimizer`.

    Packages are compared only if both names have one: a class of the main script has none, unless the script is
    imported.
    """
    current = kind_of(optimizer)
    if "." in saved and "." in current:
        return saved != current
    return saved.rpartition(".")[2] != current.rpartition(".")[2]


def looks_like_other_kind(groups: list[Mapping[str, Any]], tensors: Collection[str], optimizer: Optimizer) -> bool:
    """Guess whether state saved by gradkv 0.6 or earlier, which has no `kind_of`, is another optimizer's.

    It is if only one of the two has `betas`, or if only one is from bitsandbytes.

    Args:
        groups: The saved parameter groups.
        tensors: The names of the saved tensors.
        optimizer: The optimizer that would load the state.
    """
    if groups and ("betas" in groups[0]) != ("betas" in optimizer.param_groups[0]):
        return True

    # bitsandbytes calls its first moment "state1".
    has_state = any(name.startswith("/state/") for name in tensors)
    saved_by_bitsandbytes = any(name.endswith("/state1") for name in tensors)
    is_bitsandbytes = any(_package_of(parent) == "bitsandbytes" for parent in type(optimizer).__mro__)
    return has_state and saved_by_bitsandbytes != is_bitsandbytes


def _package_of(kind: type) -> str:
    """Return the name of the top-level package in which the class is defined, such as 'torch'."""
    return kind.__module__.partition(".")[0]
