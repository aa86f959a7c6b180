"""Refuses the pairs of a codec's default parameters and an optimizer that are known to ruin training.

`scripts/accuracy/defaults.py` measures all pairs. A setting that names one of the parameters that decide the outcome is
the user's choice, and is accepted.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from kvstore.compression.registry import Setting, codec_fields
from kvstore.errors import ConfigError
from kvstore.validation import canonical


class _Conflict(NamedTuple):
    """Why a codec's defaults do not suit an optimizer with momentum.

    Attributes:
        reason: What the codec does, for the error message.
        includes_adam: Whether the first moment of Adam and its relatives does the same harm.
        parameters: The parameters that decide the outcome.
    """

    reason: str
    includes_adam: bool
    parameters: tuple[str, ...]


_CONFLICTS = {
    "1bit": _Conflict("delays large gradients", False, ("bucket_size", "scaling", "error_feedback", "momentum")),
    "randomk": _Conflict("delays most gradients", False, ("ratio", "unbiased", "error_feedback", "momentum")),
    "dgc": _Conflict("applies a momentum of 0.9 itself", True, ("momentum",)),
    "topsum": _Conflict("discards most of each gradient", True, ("momentum",)),
}


def check_optimizer(setting: Setting | None, hyperparameters: Mapping[str, Any]) -> None:
    """Raise ConfigError if a codec's default parameters do not train well with an optimizer.

    Args:
        setting: The compression setting as the user gave it, or None for no compression.
        hyperparameters: The parameters of an `OptimizerSpec`, or one of a PyTorch optimizer's `param_groups`.
    """
    fields = {} if setting is None else codec_fields(setting)
    conflict = _CONFLICTS.get(str(fields.get("type")))
    if conflict is None or any(canonical(name, conflict.parameters) in conflict.parameters for name in fields):
        return

    first_moment = hyperparameters.get("beta1") or next(iter(hyperparameters.get("betas") or ()), 0)
    if hyperparameters.get("momentum") or (conflict.includes_adam and first_moment):
        suited = "SGD without momentum" if conflict.includes_adam else "Adam, or SGD without momentum"
        raise ConfigError(
            f"the codec {fields['type']} {conflict.reason}, which ruins training if the optimizer has momentum. Use "
            f"the codec 'auto', or {suited}. To train this pair anyway, choose the codec's "
            f"{conflict.parameters[0]!r} yourself"
        )
