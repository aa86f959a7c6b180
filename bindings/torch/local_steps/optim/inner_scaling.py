"""Applies `auto_scale` to the inner optimizers, in every process.

The factors hold only within `optimizer.step`. Other hooks, schedulers and checkpoints see the script's own values.
Decoupled weight decay is multiplied by the learning rate, so it keeps its proportion to the step.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
from kvstore.bindings.torch.local_steps.optim.hooks import OptimizerHooks, StepArguments
from kvstore.local_steps.auto_scale.rule import Scaling
from torch.optim import Optimizer

_TORCHAO_ADAMS = {f"{rule}{precision}" for rule in ("Adam", "AdamW") for precision in ("8bit", "4bit", "Fp8")}
_NEGLIGIBLE = 1e-6
"""The size below which the excess of a `_BiasCorrection` is ignored."""
_HOOKED: weakref.WeakKeyDictionary[Optimizer, _ScaledAdam] = weakref.WeakKeyDictionary()
"""The current hooks of each optimizer.

An optimizer may pass to a new `LocalSteps` although the old one was never closed, and must not be scaled twice.
"""


def is_adam(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` is an Adam or AdamW of PyTorch, bitsandbytes or torchao.

    The check is by class, because many other optimizers have `betas` too.
    """
    for base_class in type(optimizer).__mro__:
        package = base_class.__module__.partition(".")[0]
        if package == "bitsandbytes":
            return getattr(optimizer, "optimizer_name", None) == "adam"
        if package == "torchao" and base_class.__name__ in _TORCHAO_ADAMS:
            return True
    return isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW)


class InnerScaling:
    """Hooks Adam optimizers so that each step uses the learning rate and beta1 that `auto_scale` has scaled.

    If any known optimizer is not an Adam, none is scaled. `close()` removes the hooks.

    Args:
        scaling: Returns the current factors.
        hooks: Calls the scaling around each update.
    """

    def __init__(self, scaling: Callable[[], Scaling], hooks: OptimizerHooks) -> None:
        """Start without optimizers, and create `close`, a finalizer that also runs if this object is freed."""
        self._scaling = scaling
        self._hooks = hooks

        # An optimizer that is not an Adam maps to None, and is then the `obstacle`.
        self._optimizers: weakref.WeakKeyDictionary[Optimizer, _ScaledAdam | None] = weakref.WeakKeyDictionary()
        self.close = weakref.finalize(self, _remove_hooks, self._optimizers)

    def add(self, optimizers: Iterable[Optimizer]) -> None:
        """Record new optimizers, and hook those that are Adam, in place of any hooks of an earlier `LocalSteps`.

        Any other optimizer is only recorded, and becomes the `obstacle`. Optimizers that are already known are skipped.
        """
        for optimizer in optimizers:
            if optimizer in self._optimizers:
                continue
            self._optimizers[optimizer] = None
            if is_adam(optimizer):
                if optimizer in _HOOKED:
                    _HOOKED[optimizer].close()

                # The hooks hold this object weakly, so that its finalizer can remove them.
                scaled = self._optimizers[optimizer] = _HOOKED[optimizer] = _ScaledAdam(optimizer, weakref.proxy(self))
                self._hooks.scale(optimizer, scaled)

    @property
    def obstacle(self) -> str | None:
        """The reason why `auto_scale` cannot be applied, such as no optimizer or one that is not Adam, or else None."""
        if not self._optimizers:
            return "LocalSteps was not given the inner optimizer. Pass it as optimizer="
        for optimizer, adam_hooks in self._optimizers.items():
            if adam_hooks is None:
                name = type(optimizer).__name__

                # Name the module too, or the message would contradict itself.
                if name in ("Adam", "AdamW"):
                    name = f"the {name} of {type(optimizer).__module__}"
                return f"it covers Adam and AdamW, but the inner optimizer is {name}"
        return None

    @property
    def current(self) -> Scaling:
        """The factors for the next step, which are neutral while there is an `obstacle`."""
        return Scaling() if self.obstacle else self._scaling()

    def restore(self) -> None:
        """Restore the script's learning rates and betas after a step has raised, for which PyTorch has no hook."""
        for adam_hooks in filter(None, self._optimizers.values()):
            adam_hooks.restore()


def _remove_hooks(optimizers: weakref.WeakKeyDictionary[Optimizer, _ScaledAdam | None]) -> None:
    """Restore the script's values in each hooked optimizer, and remove its scaling hooks."""
    for adam_hooks in filter(None, optimizers.values()):
        adam_hooks.close()


@dataclass
class _BiasCorrection:
    """Corrects Adam's bias correction for one parameter group after the power of its beta1 has changed.

    Adam divides its first moment by 1 - beta1 ** step, which is the sum of the gradients' weights if beta1 is constant.
    After a change of `power`, that sum is larger by `excess`, which decays as the moment does. The learning rate
    compensates for it, since the moment itself may be quantized.
    """

    power: int
    step: int = 0
    excess: float = 0.0

    def change_power(self, power: int, beta1: float, step: int) -> None:
        """Switch to a new `power` of beta1 after `step` optimizer steps, and add the resulting error to `excess`."""
        self.excess += beta1 ** (power * step) - beta1 ** (self.power * step)
        self.power = power
        self.step = step

    def factor(self, beta1: float) -> float:
        """Return the factor for the next learning rate that compensates for `excess`, or 1 if that is negligible."""
        if abs(self.excess) < _NEGLIGIBLE:
            return 1.0

        # Adam will divide by `assumed_sum`, but the true sum of the weights also contains the decayed excess.
        assumed_sum = 1 - beta1 ** (self.power * (self.step + 1))
        return assumed_sum / (assumed_sum + self.excess * beta1**self.power)

    def count_step(self, beta1: float) -> None:
        """Advance by one optimizer step and decay `excess`, unless it is already negligible."""
        if abs(self.excess) >= _NEGLIGIBLE:
            self.step += 1
            self.excess *= beta1**self.power


class _ScaledAdam:
    """Scales the learning rates and beta1 of one Adam optimizer, only for the duration of an update."""

    def __init__(self, optimizer: Optimizer, owner: InnerScaling) -> None:
        """Register the hooks for saving and loading the optimizer's state dict.

        Loading a state dict clears the bias corrections. `owner` supplies the factors for each step.
        """
        self._owner = owner
        self._corrections: dict[int, _BiasCorrection] = {}
        self._replaced: list[tuple[dict[str, Any], dict[str, Any], dict[str, Any]]] = []
        """During a step: each parameter group, with the script's values and the scaled ones."""

        self._handles = [
            optimizer.register_state_dict_post_hook(self._unscale_state_dict),
            optimizer.register_load_state_dict_post_hook(lambda _: self._corrections.clear()),
        ]

    def restore(self) -> None:
        """Put the script's values back into the parameter groups that are currently scaled."""
        for group, original, scaled in self._replaced:
            _put_back(group, original, scaled)
        self._replaced = []

    def close(self) -> None:
        """Restore the script's values, remove the hooks, and scale no further update."""
        self.restore()
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def before_update(self, optimizer: Optimizer, arguments: StepArguments) -> StepArguments:
        """Scale the parameter groups before a step, and return the step's arguments.

        A closure is wrapped instead, so that it runs with the script's values and the scaling follows it. Under
        Lightning, the closure is the whole training step.
        """
        if not self._handles:  # It is closed.
            return arguments

        self.restore()
        args, kwargs = arguments
        closure = args[1] if len(args) > 1 else kwargs.get("closure")  # `args` begins with the optimizer.
        if not callable(closure):
            self._scale(optimizer)
            return args, kwargs

        def closure_then_scale() -> object:
            """Run the closure with the script's values, then scale the parameter groups, and return the loss."""
            self.restore()
            loss = closure()
            self._scale(optimizer)
            return loss

        # The wrapper takes the closure's place, whether that was passed by position or by keyword.
        if len(args) > 1:
            return (args[0], closure_then_scale, *args[2:]), kwargs
        return args, kwargs | {"closure": closure_then_scale}

    def after_update(self) -> None:
        """Advance the bias corrections by one step, and restore the script's values."""
        for index, (_group, original, _scaled) in enumerate(self._replaced):
            self._corrections[index].count_step(original["betas"][0])
        self.restore()

    def _scale(self, optimizer: Optimizer) -> None:
        """Replace each group's learning rate and beta1 with the scaled values, and remember the originals.

        The learning rate is multiplied by `lr_factor` and the bias correction's factor, and beta1 is raised to
        `beta1_power`.
        """
        self.restore()  # The hooks run twice if a subclass calls its parent's step.
        scaling = self._owner.current

        for index, group in enumerate(optimizer.param_groups):
            beta1, *other_betas = group["betas"]

            # Each group has a correction for the error that a change of beta1 causes in Adam's bias correction.
            correction = self._corrections.setdefault(index, _BiasCorrection(scaling.beta1_power))
            if correction.power != scaling.beta1_power:
                correction.change_power(scaling.beta1_power, float(beta1), _steps_of(optimizer, group))

            scaled = {
                "lr": group["lr"] * (scaling.lr_factor * correction.factor(beta1)),
                "betas": (beta1**scaling.beta1_power, *other_betas),
            }
            original = {name: group[name] for name in scaled}
            self._replaced.append((group, original, scaled))
            group.update(scaled)

    def _unscale_state_dict(self, optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        """Put the script's values into a `state_dict` that was taken during a step.

        A hook that was added since the last `OptimizerHooks.keep_innermost` may read the state within the step.
        """
        for saved, (_, original, scaled) in zip(state_dict["param_groups"], self._replaced, strict=False):
            _put_back(saved, original, scaled)


def _put_back(group: dict[str, Any], original: dict[str, Any], scaled: dict[str, Any]) -> None:
    """Restore the `original` values in a parameter group, for each setting that still holds its `scaled` value."""
    for name, value in original.items():
        if group[name] is scaled[name]:  # Otherwise a scheduler has set it since a step that failed.
            group[name] = value


def _steps_of(optimizer: Optimizer, group: dict[str, Any]) -> int:
    """Return the optimizer's step count for the first parameter of `group` that has one, or 0."""
    for parameter in group["params"]:
        if "step" in optimizer.state.get(parameter, {}):
            return int(optimizer.state[parameter]["step"])
    return 0
