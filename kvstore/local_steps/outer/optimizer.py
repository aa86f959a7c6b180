"""The outer optimizer: the step that the servers take with the mean pseudo-gradient, and its default settings.

The default is the scaled merge, at rate 1. It has momentum only under `auto_scale`.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Annotated, Any, Literal

import numpy as np
from msgspec import Meta

from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.reference import outer as reference
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import Setting, feedback_enabled, make_codec
from kvstore.local_steps.auto_scale.rule import count_machines, scaling_for
from kvstore.local_steps.outer.default_scaled_merge import scaled_merge
from kvstore.local_steps.outer.optional_spectral_merge import flatten_spectra
from kvstore.optimizer.rules import Decay, MomentumParams, MomentumRule, Rates
from kvstore.optimizer.spec import Array, OptimizerSpec, State, make_spec
from kvstore.shared_types import Key
from kvstore.validation import wrong_parameter
from kvstore.values.work import ChunkPushes

type Merge = Literal["scaled", "spectral", "mean"]


class DilocoParams(MomentumParams, frozen=True, kw_only=True):
    """The hyperparameters of the outer optimizer. The default rate and momentum are the DiLoCo paper's best.

    Attributes:
        momentum: The Nesterov momentum. With 0 and no `auto_scale`, the optimizer keeps no state.
        momentum_warmup: If set, update t uses momentum * min(1, (t - 1) / momentum_warmup) ** 2.
        merge: With "spectral", the mean of a dense key goes through `flatten_spectra` first, and with "scaled" through
            `scaled_merge`. None is "mean".
        auto_scale: Whether a round takes its momentum from `scaling_for`, if all of its workers have scaled their
            steps.
    """

    learning_rate: Annotated[float, Meta(ge=0)] = 0.7
    momentum: Decay = 0.9
    momentum_warmup: Annotated[int, Meta(ge=1)] | None = None
    merge: Merge | None = None
    auto_scale: bool | None = None


class Diloco(MomentumRule[DilocoParams]):
    """The outer step of local training (Douillard 2023, arXiv 2311.08105, algorithm 1), as `LocalSteps` uses it.

    m <- momentum * m + g;  w <- w - lr * (g + momentum * m), where wd * w is added to g first. The gradient is the mean
    over the workers that contributed, not their sum. This is Nesterov's momentum as PyTorch has it: unlike that of
    `nag` it does not contain the learning rate, so a schedule acts at once.
    """

    Params = DilocoParams
    mean = True
    pull_feedback = False
    _pushes: tuple[ChunkPushes, ...] = ()
    """The pushes of the round that `for_round` has bound. Empty in a single-process store."""

    @property
    def resumes_without_state(self) -> bool:
        """Whether the rule may resume from a checkpoint that lacks its state, which is the case under `auto_scale`."""
        return bool(self.params.auto_scale)

    def for_round(self, pushes: Iterable[ChunkPushes]) -> Diloco:
        """Return a shallow copy of this rule that knows the `pushes` of one round."""
        rule = copy.copy(self)
        rule._pushes = tuple(pushes)
        return rule

    def create_state(self, n: int, dtype: np.dtype[Any]) -> State:
        """Return the initial state for `n` elements. Under `auto_scale`, it always has a zero momentum buffer.

        Otherwise it is the state of `MomentumRule`, which is empty without momentum.
        """
        if self.params.auto_scale:
            return {"momentum": np.zeros(n, dtype)}
        return super().create_state(n, dtype)

    def update(
        self, key: Key, shape: tuple[int, ...], offset: int, value: Array, grad: Array, state: State, step: int
    ) -> Array:
        """Apply the configured merge to the mean `grad` in place, then take the outer step and return the new value.

        The scaled merge runs on each chunk of the pushes that `for_round` has bound, so without them it does nothing.
        It first scales the mean up so that stragglers do not dilute it.
        """
        if self.params.merge == "spectral":
            flatten_spectra(grad, shape, offset)
        elif self.params.merge == "scaled":
            # Each entry of `_pushes` describes one chunk, whose `span` counts elements from the start of the key.
            for pushes in self._pushes:
                mean = grad[pushes.span.start - offset : pushes.span.stop - offset]
                machines = _machines_of(pushes)

                # A straggler's few steps must not dilute the steps of the other workers.
                if machines != pushes.workers:
                    mean *= pushes.workers / machines
                scaled_merge(mean, shape, pushes.span.start, machines, pushes.norms, pushes.codec_error)

        return super().update(key=key, shape=shape, offset=offset, value=value, grad=grad, state=state, step=step)

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Return `value` after one Nesterov step with weight decay, or a plain SGD step if there is no momentum.

        The momentum buffer in `state` is updated too.

        `grad` is overwritten.
        """
        # Scalars are converted to the value's dtype, so that the arithmetic stays in that dtype.
        as_scalar = value.dtype.type
        self.rescale(grad)
        if rates.wd:
            grad += value * as_scalar(rates.wd)

        if not (self.params.momentum or self.params.auto_scale):
            grad *= as_scalar(rates.lr)
            return value - grad

        # Arrays of other libraries than NumPy use the reference kernel.
        kernels = kernels_for("outer", value) if isinstance(value, np.ndarray) else reference
        return kernels.nesterov(
            value, grad, state["momentum"], as_scalar(self._momentum(rates.step)), as_scalar(rates.lr)
        )

    def _momentum(self, step: int) -> float:
        """Return the momentum of update number `step`.

        Under `auto_scale` it comes from `scaling_for`, if all workers of the round have scaled their steps. Otherwise
        it is the configured momentum, with its quadratic warm-up.
        """
        # Each push carries its worker's `work`: the steps that it contains, and how they were scaled.
        if self.params.auto_scale and self._pushes:
            pushes = self._pushes[0]
            if pushes.work and all(work.is_scaled for work in pushes.work):
                length = max(work.length for work in pushes.work)
                parts = min(work.parts for work in pushes.work)
                gain = min(work.gain for work in pushes.work)
                return scaling_for(_machines_of(pushes), length, parts, gain).outer_momentum

        warmup = self.params.momentum_warmup
        warmup_share = 1.0 if warmup is None else min(1.0, (step - 1) / warmup)
        return self.params.momentum * warmup_share * warmup_share


def _machines_of(pushes: ChunkPushes) -> float:
    """Return the effective number of machines behind `pushes`, in which stragglers count by their share of steps.

    If the pushes do not report their steps, this is the number of workers.
    """
    if not pushes.work:
        return pushes.workers
    return count_machines([work.steps for work in pushes.work])


MOMENTUM_MIN_STEPS = 30
"""The fewest steps per round at which the spectral merge and the mean get momentum by default."""
DILOCO_MOMENTUM_MIN_STEPS = 50
"""The fewest steps per round at which a given `outer_lr` implies DiLoCo's momentum of 0.9."""
DEFAULT = make_spec("diloco", learning_rate=1.0, momentum=0.0, merge="scaled")
"""The outer optimizer if the user gives no outer setting. `is_default` recognizes it by identity."""
AUTO_SCALED_DEFAULT = make_spec(DEFAULT, auto_scale=True)


def outer_optimizer(
    lr: float | None,
    momentum: float | None,
    sync_every: int | Literal["auto"],
    compression_params: Setting | None,
    merge: Merge | None = None,
) -> OptimizerSpec:
    """Return the specification of the outer optimizer for the user's settings, with defaults for those that are None.

    Without any setting, the result is `DEFAULT`, the scaled merge. If only one of `lr` and `momentum` is given, the
    other is DiLoCo's: 0.7 or 0.9. Those values are meant for the plain mean, so giving either makes the mean the
    default merge. Short rounds and codecs with error feedback get no momentum by default.

    Raises:
        ParameterError: Momentum or a merge other than the mean is combined with a codec that carries part of a push
            over to later rounds.
    """
    # A codec that carries part of a push over to later rounds allows only the mean, without momentum.
    if (codec := _codec_with_error_feedback(compression_params)) and momentum:
        allowed = (
            "'auto' or another codec without error feedback, or outer_momentum=0: this codec delays part of "
            "each update by several rounds, and the outer momentum amplifies it, which ruins training"
        )
        raise wrong_parameter("LocalSteps", "compression_params", codec, allowed)
    if codec and merge not in (None, "mean"):
        allowed = (
            "'auto' or another codec without error feedback, or outer_merge='mean': this codec delays part "
            f"of each update, and the parts no longer add up to the update after the {merge} merge"
        )
        raise wrong_parameter("LocalSteps", "compression_params", codec, allowed)

    if merge == "scaled":
        return make_spec(DEFAULT, learning_rate=1.0 if lr is None else lr, momentum=momentum or 0.0)

    # Automatic rounds may be very short.
    steps = 1 if sync_every == "auto" else sync_every
    if lr is None and momentum is None and not codec:
        if merge is None:
            return DEFAULT
        if steps >= MOMENTUM_MIN_STEPS:
            return make_spec(DEFAULT, momentum=0.5, momentum_warmup=16, merge=merge)

    # Fill in DiLoCo's values where momentum is safe, and otherwise take plain steps of rate 1.
    if momentum is None:
        momentum = 0.0 if codec or steps < DILOCO_MOMENTUM_MIN_STEPS else 0.9
    if lr is None:
        lr = 0.7 if momentum else 1.0
    return make_spec("diloco", learning_rate=lr, momentum=momentum, merge=merge)


def with_auto_scale(outer: OptimizerSpec, auto_scale: bool | str | None) -> OptimizerSpec:
    """Return `outer`, a result of `outer_optimizer`, with `auto_scale` enabled if it is requested or on by default.

    None means the default, which is on only if `outer` is `DEFAULT`.

    Raises:
        ParameterError: `auto_scale` is requested, but `outer` has momentum or another merge than the scaled one.
    """
    if auto_scale is None and outer is DEFAULT:
        return AUTO_SCALED_DEFAULT
    if not auto_scale:
        return outer

    if outer.params["momentum"]:
        allowed = "False with an outer momentum, which it sets itself. To use it, remove the outer_* settings"
        raise wrong_parameter("LocalSteps", "auto_scale", auto_scale, allowed)
    if outer.params.get("merge") != "scaled":
        allowed = "False without the scaled merge, which outer_* settings or a codec with error feedback turn off"
        raise wrong_parameter("LocalSteps", "auto_scale", auto_scale, allowed)
    return make_spec(outer, auto_scale=True)


def is_auto_scaled(spec: OptimizerSpec | None) -> bool:
    """Return whether `spec` is an optimizer whose parameter `auto_scale` is set."""
    return spec is not None and bool(spec.params.get("auto_scale"))


def is_default(spec: OptimizerSpec) -> bool:
    """Return whether `spec` is, by identity, a default that was chosen because the user gave no outer setting.

    A checkpoint's optimizer takes precedence over such a default.
    """
    return spec is DEFAULT or spec is AUTO_SCALED_DEFAULT


def _codec_with_error_feedback(compression_params: Setting | None) -> str | None:
    """Return the name of the first configured codec that carries part of a push over to later rounds, or None.

    Error feedback, accumulation and the codec's own momentum all do so.
    """
    for params in () if compression_params is None else CompressionPolicy.parse(compression_params).all_params():
        codec = make_codec(params)
        if feedback_enabled(codec) or codec.accumulates or params.momentum > 0:
            return params.type
    return None
