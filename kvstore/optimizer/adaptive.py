"""Update rules with adaptive learning rates: adam, adamw, adagrad and rmsprop.

As in `optimizer/rules`, names, defaults, formulas and the order of rounding are those of MXNet 1.9.1. g is
clip(rescale_grad * grad, -clip_gradient, clip_gradient), and w is the value.
"""

from __future__ import annotations

from typing import Annotated, Any

import numpy as np
from msgspec import Meta

from kvstore.optimizer.rules import Decay, ElementwiseRule, Epsilon, Rates
from kvstore.optimizer.spec import Array, OptimizerParams, State
from kvstore.shared_types import Key


class AdamParams(OptimizerParams, frozen=True, kw_only=True):
    """The parameters of Adam and AdamW.

    `beta1` and `beta2` are the decay rates of the two moments, and `epsilon` is added to the denominator for numerical
    stability. With `bias_corrected_epsilon`, it is added after the bias correction, as in PyTorch.
    """

    learning_rate: Annotated[float, Meta(ge=0)] = 0.001
    beta1: Decay = 0.9
    beta2: Decay = 0.999
    epsilon: Epsilon = 1e-8
    bias_corrected_epsilon: bool | None = None


class Adam(ElementwiseRule[AdamParams]):
    """The Adam update rule (Kingma and Ba 2015, arXiv 1412.6980), with the bias correction in the learning rate.

    g <- clip(rescale_grad * grad + wd * w);  mean <- beta1 * mean + (1 - beta1) * g;
    var <- beta2 * var + (1 - beta2) * g^2;  w <- w - lr_t * mean / (sqrt(var) + epsilon)
    with lr_t = lr * sqrt(1 - beta2^step) / (1 - beta1^step).

    PyTorch adds its `eps` after the bias correction, which equals epsilon = eps * sqrt(1 - beta2^step). Passing `eps`
    selects that formula, by setting `bias_corrected_epsilon`.
    """

    Params = AdamParams
    buffers = ("mean", "var")

    def rates(self, key: Key, step: int) -> Rates:
        """Return the rates of one update, with beta1^step and beta2^step as their `powers`."""
        return super().rates(key, step)._replace(powers=self._powers(step))

    def _powers(self, step: int) -> tuple[float, float]:
        """Return beta1^step and beta2^step, for the bias correction."""
        return self.params.beta1**step, self.params.beta2**step

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Return the values after one Adam step, with the weight decay added to the gradient.

        Update the moments in `state`, and overwrite `grad`.
        """
        return value - self.direction(self.rescale_with_decay(value, grad, rates.wd), state, rates)

    def direction(self, grad: Array, state: State, rates: Rates) -> Any:
        """Update both moments in `state` with `grad`, and return the step lr_t * mean / (sqrt(var) + epsilon).

        The bias correction uses `rates.powers`, or computes the powers from `rates.step` if there are none. With
        `bias_corrected_epsilon`, epsilon is multiplied by sqrt(1 - beta2^step).

        The step is written into the memory of `grad`.
        """
        scalar = grad.dtype.type
        params = self.params
        mean = state["mean"]
        var = state["var"]
        beta1 = scalar(params.beta1)
        beta2 = scalar(params.beta2)

        mean *= beta1
        mean += grad * (scalar(1) - beta1)
        var *= beta2
        var += grad * (scalar(1) - beta2) * grad

        # The bias correction is folded into the learning rate. A worker that repeats a server's update gets the
        # server's powers in `rates`, because their last bit may depend on the machine.
        power1, power2 = rates.powers or self._powers(rates.step)
        correction = float(np.sqrt(1 - power2))
        rate = rates.lr * correction / (1 - power1)
        np.multiply(mean, scalar(rate), out=grad)
        grad /= np.sqrt(var) + scalar(params.epsilon * correction if params.bias_corrected_epsilon else params.epsilon)
        return grad


class AdamW(Adam):
    """Adam with decoupled weight decay (Loshchilov and Hutter 2019, arXiv 1711.05101).

    The moments see the gradient alone: w <- w - lr_t * mean / (sqrt(var) + epsilon) - lr * wd * w.
    """

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Return the values after one Adam step, minus the decoupled weight decay lr * wd * value.

        Update the moments in `state`, and overwrite `grad`.
        """
        new_value = value - self.direction(self.rescale(grad), state, rates)
        if rates.wd:
            new_value -= value * value.dtype.type(rates.lr * rates.wd)
        return new_value


class AdaGradParams(OptimizerParams, frozen=True, kw_only=True):
    """The parameters of AdaGrad. `eps` is added under the square root for numerical stability."""

    eps: Epsilon = 1e-7


class AdaGrad(ElementwiseRule[AdaGradParams]):
    """The AdaGrad update rule (Duchi 2011).

    history <- history + g^2;  w <- w - lr * (g / sqrt(history + eps) + wd * w).
    """

    Params = AdaGradParams
    buffers = ("history",)

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Add the squared gradient to the state's `history`, and return the values after one AdaGrad step.

        `grad` is first rescaled and clipped, and is overwritten. The weight decay is added to the step, and so does not
        enter `history`.
        """
        scalar = value.dtype.type
        history = state["history"]
        grad = self.rescale(grad)
        history += grad * grad

        grad /= np.sqrt(history + scalar(self.params.eps))
        if rates.wd:
            grad += value * scalar(rates.wd)
        grad *= scalar(rates.lr)
        return value - grad


class RmsPropParams(OptimizerParams, frozen=True, kw_only=True):
    """The parameters of RMSProp.

    `gamma1` is the decay rate of the running averages, and `gamma2` that of the step, which only `centered` keeps.
    `clip_weights` limits the magnitude of the new values.
    """

    learning_rate: Annotated[float, Meta(ge=0)] = 0.001
    gamma1: Decay = 0.9
    gamma2: Decay = 0.9
    epsilon: Epsilon = 1e-8
    centered: bool = False
    clip_weights: Annotated[float, Meta(gt=0)] | None = None


class RmsProp(ElementwiseRule[RmsPropParams]):
    """The RMSProp update rule (Tieleman and Hinton 2012), or with `centered` Graves 2013 (arXiv 1308.0850, 38 to 45).

    g <- clip(rescale_grad * grad + wd * w);  n <- (1 - gamma1) * g^2 + gamma1 * n;  w <- w - lr * g / sqrt(n + epsilon)
    centered: a <- (1 - gamma1) * g + gamma1 * a;  delta <- gamma2 * delta - lr * g / sqrt(n - a^2 + epsilon);
    w <- w + delta.
    Rounding can push n - a^2 below 0, where MXNet gives NaN; here it is then taken as 0.
    """

    Params = RmsPropParams

    def create_state(self, n: int, dtype: np.dtype[Any]) -> State:
        """Return zeros for the mean square 'n', and with `centered` for the mean gradient 'g' and the step 'delta'."""
        names = ("n", "g", "delta") if self.params.centered else ("n",)
        return {name: np.zeros(n, dtype) for name in names}

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Return the values after one plain or centered RMSProp step, clipped to `clip_weights` if that is set.

        `grad` is first rescaled, given the weight decay and clipped, in place. The averages in `state` are updated.
        """
        self.rescale_with_decay(value, grad, rates.wd)
        take_step = self.centered if self.params.centered else self.plain
        new_value = take_step(value, grad, state, rates)
        if self.params.clip_weights is not None:
            limit = value.dtype.type(self.params.clip_weights)
            np.clip(new_value, -limit, limit, out=new_value)
        return new_value

    def plain(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Update the mean square in `state`, and return value - lr * grad / sqrt(n + epsilon). Overwrites `grad`."""
        scalar = value.dtype.type
        mean_square = state["n"]
        gamma1 = scalar(self.params.gamma1)
        mean_square *= gamma1
        mean_square += grad * grad * (scalar(1) - gamma1)

        denominator = mean_square + scalar(self.params.epsilon)
        np.sqrt(denominator, out=denominator)
        grad /= denominator
        grad *= scalar(rates.lr)
        return np.subtract(value, grad, out=denominator)

    def centered(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Update the mean gradient, mean square and step in `state` by Graves's rule, and return value + step."""
        scalar = value.dtype.type
        mean_square = state["n"]
        mean = state["g"]
        delta = state["delta"]
        gamma1 = scalar(self.params.gamma1)

        weighted_grad = grad * (scalar(1) - gamma1)
        mean *= gamma1
        mean += weighted_grad
        mean_square *= gamma1
        mean_square += weighted_grad * grad

        # Rounding can push the variance below 0, where the square root would be NaN.
        variance = np.maximum(mean_square - mean * mean, scalar(0))
        delta *= scalar(self.params.gamma2)
        delta -= grad * scalar(rates.lr) / np.sqrt(variance + scalar(self.params.epsilon))
        return value + delta
