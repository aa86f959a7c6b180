"""Takes a gradient that the script has discarded back out of the codec's state.

A gradient is compressed during backward, before the script decides what to do with it. If the script then clears it
without a step, error feedback would still send the rest of it in later steps.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakMethod, finalize

from kvstore.bindings.torch.internals import backward_pass_id, local_part, version_of
from kvstore.torch_internals import for_each
from kvstore.values.feedback import Feedback
from torch import Tensor
from torch.utils.hooks import unserializable_hook

COPIED_ROUNDS = 100
"""For this many rounds after a discarded gradient, a parameter's state is copied, so that it can be restored exactly.

Without a copy, the state is cleared, which loses the compression error of one step. That is harmless if it is rare, and
spares ordinary steps the copy's time and memory.
"""


class _Mean(NamedTuple):
    """A parameter whose exchanged gradient awaits a step, with the `id`, version counter and norm of that gradient."""

    parameter: Tensor
    identity: int
    version: int
    norm: Tensor
    """The gradient's L2 norm after the exchange. It stays on the device, and is read only if no step follows."""

    def is_zero(self) -> bool:
        """Return whether the parameter has no gradient, or one of zeros."""
        gradient = self.parameter.grad
        return gradient is None or not (gradient.is_sparse or _norms([gradient])[0])

    def is_cleared(self) -> bool:
        """For a gradient that `is_zero`, return whether the script has cleared it, rather than the codec sent nothing.

        Only the norm shows `grad.data.zero_()`, which bypasses the version counter.
        """
        gradient = self.parameter.grad
        is_changed = gradient is None or (id(gradient), version_of(gradient)) != (self.identity, self.version)
        return is_changed or bool(self.norm)


class DiscardedGradients:
    """Notices exchanged gradients that are cleared without a step, and rolls their `Feedback` back.

    A binding calls `before_exchange`, `after_exchange` and `applied`, with the parameters' names. Gradients that
    accumulate over several exchanges are kept or taken back together. All methods are thread-safe.
    """

    def __init__(self, feedback_of: Callable[[str], Feedback | None], sees_all_steps: bool = True) -> None:
        """Start without any gradients to watch.

        Args:
            feedback_of: Returns the state of a parameter's codec, or None if it has none. The parameter is then
                ignored.
            sees_all_steps: False if the script may update the weights itself, unknown to the binding. A parameter's
                cleared gradient then counts as discarded only once that parameter has had a step: see `before_step`.
        """
        self._feedback_of = feedback_of
        self.sees_all_steps = sees_all_steps
        self._lock = threading.RLock()
        self._checked_pass = -1

        self._means: dict[str, _Mean] = {}
        self._copies: dict[str, Mapping[str, Any]] = {}
        """Each parameter's state from before the first exchange that no step has applied yet."""
        self._rounds_to_copy: dict[str, int] = {}
        self._stepped: set[str] = set()
        self._cleared_before_step: set[str] = set()

        self._hooks: dict[str, tuple[int, Any]] = {}
        """The `id` of each watched parameter, and the handle of its autograd hook."""
        finalize(self, _remove_hooks, self._hooks)

    @property
    def awaits_step(self) -> bool:
        """Whether any watched gradient has been exchanged, but neither applied nor discarded."""
        return bool(self._means)

    def before_exchange(self, names: Iterable[str]) -> None:
        """Take back any discarded gradients, and copy the state of the parameters that have had one lately."""
        with self._lock:
            self.check()
            if not self._means and not self._rounds_to_copy:
                return

            for name in names:
                is_accumulating = self._means.pop(name, None) is not None
                if is_accumulating or name not in self._rounds_to_copy:
                    continue

                if (feedback := self._feedback_of(name)) is not None:
                    self._copies[name] = copy.deepcopy(feedback.copy())
                self._rounds_to_copy[name] -= 1
                if not self._rounds_to_copy[name]:
                    del self._rounds_to_copy[name]

    def after_exchange(self, parameters: Mapping[str, Tensor]) -> None:
        """Start watching the gradients of these parameters, which now hold the results."""
        with self._lock:
            gradients = {
                name: parameter.grad
                for name, parameter in parameters.items()
                if parameter.grad is not None and not parameter.grad.is_sparse and self._feedback_of(name) is not None
            }
            for (name, gradient), norm in zip(gradients.items(), _norms(gradients.values()), strict=True):
                self._means[name] = _Mean(parameters[name], id(gradient), version_of(gradient), norm)
                self._hook(name, parameters[name])

    def applied(self, names: Iterable[str]) -> None:
        """Record that an optimizer's step has used the gradients of these parameters."""
        with self._lock:
            for name in names if self._hooks else ():
                self._means.pop(name, None)
                self._copies.pop(name, None)
                self._stepped.add(name)

    def before_step(self, names: Iterable[str]) -> None:
        """Take back any gradients of these parameters that were cleared before their first step.

        Only that step shows that they were discarded, and not applied by the script itself. By then their residual is
        part of the current gradients, so those are set to zero.
        """
        with self._lock:
            self._stepped.update(names)
            for name in self._cleared_before_step & self._stepped:
                self._cleared_before_step.remove(name)
                if (mean := self._means.get(name)) is not None and mean.parameter.grad is not None:
                    mean.parameter.grad.detach().zero_()
                self.take_back([name])

    def after_flags(self, flags: Sequence[bool], names: Iterable[str]) -> None:
        """Clear the state of these parameters if the `flags` of `WeightSync` show that only some ranks have stepped.

        The other ranks have taken their gradients back, and a running sum on the servers must restart on all ranks.
        """
        _, some_stepped, some_skipped = flags
        if some_stepped and some_skipped:
            self.take_back(names)

    def check(self) -> None:
        """Take back the gradients that the script has cleared. Within a backward pass, only the first call looks."""
        with self._lock:
            pass_id = backward_pass_id()
            if not self._means or pass_id == self._checked_pass != -1:
                return
            self._checked_pass = pass_id

            # A gradient of which the codec has sent nothing may show no sign of the clearing, so it follows the others.
            zeros = {name: mean for name, mean in self._means.items() if mean.is_zero()}
            for name in zeros if any(mean.is_cleared() for mean in zeros.values()) else ():
                if self.sees_all_steps or name in self._stepped:
                    self.take_back([name])
                else:
                    del self._means[name]
                    self._cleared_before_step.add(name)

    def take_back(self, names: Iterable[str]) -> None:
        """Remove from the codec's state all that was exchanged for these parameters since their last step."""
        with self._lock:
            for name in names:
                self._means.pop(name, None)
                if (feedback := self._feedback_of(name)) is not None:
                    feedback.roll_back(self._copies.pop(name, {}))
                    self._rounds_to_copy[name] = COPIED_ROUNDS

    def forget(self, checkpoint: object = None) -> None:
        """Stop watching the current gradients, because the codec's state has been replaced by that of a checkpoint."""
        with self._lock:
            self._means.clear()
            self._copies.clear()

    def _hook(self, name: str, parameter: Tensor) -> None:
        """Have autograd call `check` before it adds to the parameter's gradient, which would hide the clearing."""
        is_hooked = name in self._hooks and self._hooks[name][0] == id(parameter)
        if is_hooked or not parameter.requires_grad:
            return

        weak_check = WeakMethod(self.check)  # The parameter may outlive the binding.

        def before_accumulating(gradient: Tensor) -> None:
            """Call `check`, unless its object has been freed."""
            if (check := weak_check()) is not None:
                check()

        self._hooks[name] = id(parameter), parameter.register_hook(unserializable_hook(before_accumulating))


def is_skipped_by_scaler(optimizer: Any) -> bool:
    """Return whether a fused optimizer is being stepped by a `GradScaler` that has found an overflow."""
    return bool(getattr(optimizer, "found_inf", False))


def _norms(gradients: Iterable[Tensor]) -> Sequence[Tensor]:
    """Return the L2 norm of this process's part of each dense gradient. That is much faster than `any`."""
    parts = [local_part(gradient.detach()) for gradient in gradients]
    return for_each("norm", parts) if parts else []


def _remove_hooks(hooks: Mapping[str, tuple[int, Any]]) -> None:
    for _, handle in hooks.values():
        handle.remove()
