"""The settings of `LocalSteps`: their names, and the outer optimizer that they stand for.

The default is the spectral merge, and gains momentum over the first rounds. Momentum multiplies the effective outer
learning rate, which pays in long runs and harms short ones, such as most fine-tuning (docs/measured/outer.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

from msgspec import Meta

from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import feedback_enabled, make_codec
from kvstore.optimizer.rules import Merge
from kvstore.optimizer.spec import OptimizerSpec, make_spec
from kvstore.parameters import convert_value, wrong_parameter

LONG = 50
"""With fewer steps between rounds, there is no outer momentum unless it is asked for."""
DEFAULT = make_spec("diloco", learning_rate=1.0, momentum=0.5, momentum_warmup=16, merge="spectral")
_WITHOUT_MOMENTUM = make_spec(DEFAULT, momentum=0.0, momentum_warmup=None)


def outer_optimizer(
    lr: float | None,
    momentum: float | None,
    sync_every: int,
    compression_params: Mapping[str, Any] | str | None,
    merge: Merge | None = None,
) -> OptimizerSpec:
    """Return the outer optimizer. If only one of `lr` and `momentum` is given, the other is DiLoCo's: 0.7 or 0.9.

    Those rates are meant for the plain mean, so giving either makes it the default merge.

    Raises:
        ParameterError: `merge` is unknown, or momentum or the spectral merge is combined with a codec that carries part
            of a push over to later rounds.
    """
    if merge is not None:
        merge = convert_value(merge, Merge, "outer_merge", "LocalSteps")
    if (codec := _codec_with_residual(compression_params)) and momentum:
        allowed = (
            "{'type': 'auto'} or another codec without error feedback, or momentum=0: this codec delays part of "
            "each update by several rounds, and the outer momentum amplifies it, which ruins training"
        )
        raise wrong_parameter("LocalSteps", "compression_params", codec, allowed)
    if codec and merge == "spectral":
        allowed = (
            "{'type': 'auto'} or another codec without error feedback, or outer_merge='mean': this codec delays part "
            "of each update, and the parts no longer add up to the update after the spectral merge"
        )
        raise wrong_parameter("LocalSteps", "compression_params", codec, allowed)
    if lr is None and momentum is None and not codec:
        default = _WITHOUT_MOMENTUM if sync_every < LONG else DEFAULT
        return default if merge is None else make_spec(default, merge=merge)
    if momentum is None:
        momentum = 0.0 if codec or sync_every < LONG else 0.9
    if lr is None:
        lr = 0.7 if momentum else 1.0
    return make_spec("diloco", learning_rate=lr, momentum=momentum, merge=merge)


def is_default(spec: OptimizerSpec) -> bool:
    """Return whether `outer_optimizer` chose this one without any outer setting, so a checkpoint's takes precedence."""
    return spec is DEFAULT or spec is _WITHOUT_MOMENTUM


def sync_interval(sync_every: int | None, every: int | None) -> int:
    """Return the number of steps between rounds, given by either name. Raises ParameterError."""
    return aliased(Annotated[int, Meta(ge=1)], sync_every=sync_every, every=every) or 100


def aliased(annotation: Any, **values: object) -> Any:
    """Return the checked value of a parameter with two names, the standard one first; None if neither was given."""
    given = [name for name, value in values.items() if value is not None]
    if len(given) > 1:
        name, alias = given
        allowed = f"only one of {name!r} and its alias {alias!r}"
        raise wrong_parameter("LocalSteps", alias, values[alias], allowed)
    return convert_value(values[given[0]], annotation, given[0], "LocalSteps") if given else None


def _codec_with_residual(compression_params: Mapping[str, Any] | str | None) -> str | None:
    for params in () if compression_params is None else CompressionPolicy.parse(compression_params).all_params():
        codec = make_codec(params)
        if feedback_enabled(codec) or codec.accumulates or params.momentum > 0:
            return params.type
    return None
