"""The update rules sgd, nag and signum. Names, defaults, formulas and order of rounding are those of MXNet 1.9.1.

The adaptive rules are in `adaptive`, and diloco is in `kvstore.local_steps.outer.optimizer`.

Every rule works element by element with single correctly rounded operations, so results do not depend on how a key is
cut into chunks. Scalars are rounded to the value's dtype first, as MXNet does. Below, g is
clip(rescale_grad * grad, -clip_gradient, clip_gradient) and w the value.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Annotated, Any, NamedTuple, TypeVar

import numpy as np
from msgspec import Meta

from kvstore.optimizer.spec import Array, Optimizer, OptimizerParams, State
from kvstore.shared_types import Key

P = TypeVar("P", bound=OptimizerParams)
type Decay = Annotated[float, Meta(ge=0, lt=1)]
type Epsilon = Annotated[float, Meta(ge=1e-37)]
"""A term for numerical stability. Anything smaller is 0 in float32, and 0 / 0 would follow."""


class Rates(NamedTuple):
    """The learning rate and weight decay of one key at one update, and the number of the update (from 1).

    `powers` holds the rule's decay rates raised to `step`, if the rule needs them, as Adam does.
    """

    lr: float
    wd: float
    step: int
    powers: tuple[float, ...] = ()


class ElementwiseRule(Optimizer[P]):
    """The base class of rules that update each element independently. A subclass implements `apply`.

    `buffers` names the rule's state arrays, which start at 0.
    """

    buffers: tuple[str, ...] = ()

    def create_state(self, n: int, dtype: np.dtype[Any]) -> State:
        """Return an array of `n` zeros for each name in `buffers`."""
        return {name: np.zeros(n, dtype) for name in self.buffers}

    def update(
        self, key: Key, shape: tuple[int, ...], offset: int, value: Array, grad: Array, state: State, step: int
    ) -> Array:
        """Return the result of `apply` with this key's rates at `step`, suppressing NumPy's floating-point warnings."""
        # NaN and infinity are refused or allowed where gradients enter the store, so here they pass without warnings.
        with np.errstate(all="ignore"):
            new: Array = self.apply(value, grad, state, self.rates(key, step))
            return new

    def rates(self, key: Key, step: int) -> Rates:
        """Return the learning rate and weight decay of `key` at update `step`.

        They include the schedule and the key's multipliers. `powers` is empty here; `Adam` fills it in.

        Their last bit may depend on the machine, so a server sends them to workers that repeat the update
        (`optimizer/replay`).
        """
        return Rates(self.learning_rate(key, step), self.weight_decay(key), step)

    @abstractmethod
    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Return the new values (n,), and update `state` in place. `grad` may be overwritten."""

    def rescale(self, grad: Array) -> Array:
        """Multiply `grad` by `rescale_grad` and clip it, in place, and return it."""
        if self.params.rescale_grad != 1:
            grad *= grad.dtype.type(self.params.rescale_grad)
        return self.clip(grad)

    def rescale_with_decay(self, value: Array, grad: Array, wd: float) -> Array:
        """Turn `grad` into clip(rescale_grad * grad + wd * w), in place: MXNet's order for adam and rmsprop."""
        grad *= grad.dtype.type(self.params.rescale_grad)
        if wd:
            grad += value * value.dtype.type(wd)
        return self.clip(grad)

    def clip(self, grad: Array) -> Array:
        """Clip `grad` in place to plus or minus `clip_gradient`, if that is set, and return it."""
        if self.params.clip_gradient is not None:
            limit = grad.dtype.type(self.params.clip_gradient)
            np.clip(grad, -limit, limit, out=grad)
        return grad


class MomentumParams(OptimizerParams, frozen=True, kw_only=True):
    """The parameters of rules with momentum. With a `momentum` of 0, the rule keeps no state."""

    momentum: Annotated[float, Meta(ge=0, le=1)] = 0.0


M = TypeVar("M", bound=MomentumParams)


class MomentumRule(ElementwiseRule[M]):
    """A rule whose only state is the momentum."""

    def create_state(self, n: int, dtype: np.dtype[Any]) -> State:
        """Return `n` zeros under 'momentum', or an empty state if the momentum parameter is 0."""
        return {"momentum": np.zeros(n, dtype)} if self.params.momentum else {}


class Sgd(MomentumRule[MomentumParams]):
    """SGD with momentum and weight decay: m <- momentum * m - lr * wd * w - lr * g;  w <- w + m."""

    Params = MomentumParams

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Return the values after one SGD step as a new array, and update the momentum in `state` if there is one.

        The step includes rescaling, clipping and weight decay. `grad` is used as scratch space.
        """
        scalar = value.dtype.type
        lr = scalar(rates.lr)
        wd = scalar(rates.wd)

        # Turn `grad` into lr * g. Without clipping, the two factors are multiplied first, which is MXNet's order of
        # rounding.
        if self.params.clip_gradient is None:
            grad *= lr * scalar(self.params.rescale_grad)
        else:
            grad = self.rescale(grad) * lr

        if not self.params.momentum:
            return value - (grad + value * (lr * wd) if rates.wd else grad)

        momentum = state["momentum"]
        momentum *= scalar(self.params.momentum)
        if rates.wd:
            momentum -= value * (lr * wd)
        momentum -= grad
        return value + momentum


class Nag(Sgd):
    """Nesterov's accelerated gradient.

    m <- momentum * m;  w' <- w - m + (momentum + 1) * (m - lr * (g + wd * w));  m <- m - lr * (g + wd * w').
    That the last term takes the new value w' is a peculiarity of MXNet 1.9.1, whose kernel has stored w' before it
    reads w again; it is kept, so that runs can be compared. Without momentum this is sgd.
    """

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Return the values after one Nesterov step, and update the momentum in `state`.

        Without momentum, apply SGD.
        """
        if not self.params.momentum:
            return super().apply(value, grad, state, rates)

        scalar = value.dtype.type
        lr = scalar(rates.lr)
        wd = scalar(rates.wd)
        momentum_factor = scalar(self.params.momentum)
        momentum = state["momentum"]

        # Build w' = w - m + (momentum + 1) * (m - lr * (g + wd * w)) in one array, where m is the decayed momentum.
        momentum *= momentum_factor
        self.rescale(grad)
        new_value = (value * wd + grad) * lr
        np.subtract(momentum, new_value, out=new_value)
        new_value *= momentum_factor + scalar(1)
        new_value += value - momentum

        # The weight decay uses the new value here, as in MXNet 1.9.1.
        momentum -= (new_value * wd + grad) * lr
        return new_value


class SignumParams(MomentumParams, frozen=True, kw_only=True):
    """The parameters of Signum.

    `wd_lh` is decoupled weight decay, in addition to `wd` in the gradient. A `momentum` of 0 gives signSGD, which keeps
    no state.
    """

    momentum: Decay = 0.9
    wd_lh: Annotated[float, Meta(ge=0)] = 0.0


class Signum(MomentumRule[SignumParams]):
    """The Signum update rule, which steps by the sign of the momentum (Bernstein 2018, arXiv 1802.04434).

    m <- momentum * m - (1 - momentum) * wd * w - (1 - momentum) * g;  w <- (1 - lr * wd_lh) * w + lr * sign(m).
    Without momentum, as in MXNet: w <- (1 - lr * wd) * w - lr * sign(g), where both decays shrink w.
    """

    Params = SignumParams

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Return the decayed values, moved by lr against the sign of the gradient or of its running average.

        `grad` is rescaled and clipped in place. With momentum, that average is updated in `state` and includes `wd`,
        and only `wd_lh` shrinks the values. Without momentum, both decays shrink them.
        """
        scalar = value.dtype.type
        lr = scalar(rates.lr)
        one = scalar(1)
        decoupled_wd = scalar(self.params.wd_lh)

        self.rescale(grad)

        # The momentum averages the negative gradient, so its sign is the direction of the step. Without momentum, `wd`
        # shrinks the value directly, as `wd_lh` does.
        if self.params.momentum:
            momentum_factor = scalar(self.params.momentum)
            momentum = state["momentum"]
            momentum *= momentum_factor
            momentum -= value * ((one - momentum_factor) * scalar(rates.wd))
            momentum -= grad * (one - momentum_factor)
            direction = np.sign(momentum)
        else:
            direction = -np.sign(grad)
            decoupled_wd += scalar(rates.wd)

        return value * (one - lr * decoupled_wd) + direction * lr


class Test(ElementwiseRule[OptimizerParams]):
    """A rule for tests of a store: w <- w + rescale_grad * grad, without learning rate, decay or clipping."""

    __test__ = False  # not a pytest class

    def apply(self, value: Array, grad: Array, state: State, rates: Rates) -> Any:
        """Return value + rescale_grad * grad as a new array, ignoring `state` and `rates`."""
        return value + grad * grad.dtype.type(self.params.rescale_grad)
