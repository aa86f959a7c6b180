"""The outer optimizer: the step that the servers take with the mean pseudo-gradient, and its default settings.

The default is the scaled merge, at rate 1 and without momentum (docs/measured/outer.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, TypeAlias

import numpy as np
from msgspec import Meta

from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.reference import outer as reference
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import feedback_enabled, make_codec
from kvstore.local_steps.spectral import flatten_spectra
from kvstore.optimizer.rules import Decay, MomentumParams, MomentumRule, Rates
from kvstore.optimizer.spec import Array, OptimizerSpec, State, make_spec
from kvstore.shared_types import Key
from kvstore.validation import convert_value, wrong_parameter

Merge: TypeAlias = Literal["scaled", "spectral", "mean"]


class DilocoParams(MomentumParams, frozen=True, kw_only=True):
    """The rate and momentum that the paper found best; `momentum` 0 keeps no state.

    With `momentum_warmup`, update t uses momentum * min(1, (t - 1) / momentum_warmup) ** 2.
    With `merge="spectral"`, the mean of a dense key goes through `flatten_spectra` first, and with "scaled" through
    `scaled_merge`, which a server applies when it sums a round. None is "mean".
    """

    learning_rate: Annotated[float, Meta(ge=0)] = 0.7
    momentum: Decay = 0.9
    momentum_warmup: Annotated[int, Meta(ge=1)] | None = None
    merge: Merge | None = None


class Diloco(MomentumRule[DilocoParams]):
    """The outer step of local training (Douillard 2023, arXiv 2311.08105, algorithm 1), as `LocalSteps` uses it.

    m <- momentum * m + g;  w <- w - lr * (g + momentum * m), where wd * w is added to g first. The gradient is the mean
    over the workers that contributed, not their sum. This is Nesterov's momentum as PyTorch has it: unlike that of
    `nag` it does not contain the learning rate, so a schedule acts at once.
    """

    Params = DilocoParams
    mean = True
    pull_feedback = False

    def update(
        self, key: Key, shape: tuple[int, ...], offset: int, value: Array, grad: Array, state: State, step: int
    ) -> Array:
        if self.params.merge == "spectral":
            flatten_spectra(grad, shape, offset)
        return super().update(key, shape, offset, value, grad, state, step)

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        number = value.dtype.type
        self.rescale(grad)
        if rates.wd:
            grad += value * number(rates.wd)
        if not self.params.momentum:
            grad *= number(rates.lr)
            return value - grad
        warmup = self.params.momentum_warmup
        share = 1.0 if warmup is None else min(1.0, (rates.step - 1) / warmup)
        kernels = kernels_for("outer", value) if isinstance(value, np.ndarray) else reference
        factor = number(self.params.momentum * share * share)
        return kernels.nesterov(value, grad, state["momentum"], factor, number(rates.lr))


MOMENTUM_MIN_STEPS = 30
"""With fewer steps between rounds, the other merges have no momentum unless it is asked for."""
DILOCO_MOMENTUM_MIN_STEPS = 50
"""The same for DiLoCo's 0.9, which a given `outer_lr` implies."""
DEFAULT = make_spec("diloco", learning_rate=1.0, momentum=0.0, merge="scaled")


def outer_optimizer(
    lr: float | None,
    momentum: float | None,
    sync_every: int | Literal["auto"],
    compression_params: Mapping[str, Any] | str | None,
    merge: Merge | None = None,
) -> OptimizerSpec:
    """Return the outer optimizer. If only one of `lr` and `momentum` is given, the other is DiLoCo's: 0.7 or 0.9.

    Those rates are meant for the plain mean, so giving either makes it the default merge.

    Raises:
        ParameterError: `merge` is unknown, or momentum or a merge other than the mean is combined with a codec that
            carries part of a push over to later rounds.
    """
    if merge is not None:
        merge = convert_value(merge, Merge, "outer_merge", "LocalSteps")
    if (codec := _codec_with_error_feedback(compression_params)) and momentum:
        allowed = (
            "{'type': 'auto'} or another codec without error feedback, or momentum=0: this codec delays part of "
            "each update by several rounds, and the outer momentum amplifies it, which ruins training"
        )
        raise wrong_parameter("LocalSteps", "compression_params", codec, allowed)
    if codec and merge not in (None, "mean"):
        allowed = (
            "{'type': 'auto'} or another codec without error feedback, or outer_merge='mean': this codec delays part "
            f"of each update, and the parts no longer add up to the update after the {merge} merge"
        )
        raise wrong_parameter("LocalSteps", "compression_params", codec, allowed)
    if merge == "scaled":
        return make_spec(DEFAULT, learning_rate=1.0 if lr is None else lr, momentum=momentum or 0.0)
    steps = 1 if sync_every == "auto" else sync_every  # automatic rounds may be very short
    if lr is None and momentum is None and not codec:
        if merge is None:
            return DEFAULT
        if steps >= MOMENTUM_MIN_STEPS:
            return make_spec(DEFAULT, momentum=0.5, momentum_warmup=16, merge=merge)
    if momentum is None:
        momentum = 0.0 if codec or steps < DILOCO_MOMENTUM_MIN_STEPS else 0.9
    if lr is None:
        lr = 0.7 if momentum else 1.0
    return make_spec("diloco", learning_rate=lr, momentum=momentum, merge=merge)


def is_default(spec: OptimizerSpec) -> bool:
    """Return whether `outer_optimizer` chose this one without any outer setting, so a checkpoint's takes precedence."""
    return spec is DEFAULT


def _codec_with_error_feedback(compression_params: Mapping[str, Any] | str | None) -> str | None:
    for params in () if compression_params is None else CompressionPolicy.parse(compression_params).all_params():
        codec = make_codec(params)
        if feedback_enabled(codec) or codec.accumulates or params.momentum > 0:
            return params.type
    return None
