"""Describes the optimizers and schedulers as the script has created them, before a checkpoint changes them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any
from weakref import WeakSet

from kvstore.bindings.torch.checkpoint.optimizer_kind import kind_of
from kvstore.bindings.torch.checkpoint.scheduler_chain import STEP_COUNTS
from kvstore.bindings.torch.edits.hooks import unwrap
from kvstore.bindings.torch.internals import inner_schedulers
from kvstore.errors import ParameterError
from kvstore.group.description import LAST_STEP, Part, as_text
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

_OF_GROUPS = ("weight_decay", "eps", "max_lr", "nesterov", "amsgrad", "dampening", "alpha", "maximize")
_MOMENTA = ("betas", "momentum")
_OF_SCHEDULERS = ("gamma", "factor", "start_factor", "end_factor", "eta_min", "power", "patience", "mode", "T_mult")
_PROBED_STEPS = (1, 10, 100, 1000)
_PROBED = f"factors of the learning rate at steps {_PROBED_STEPS}"
_MAX_DESCRIBED_GROUPS = 8
"""The maximum number of an optimizer's parameter groups that are described."""


def as_saved(part: Part) -> Part:
    """Return `part` without the last step, and without the samples of a schedule that is a function.

    Both follow from this run's epochs, and are not restored from a checkpoint.
    """
    by_size = {
        size: {name: value for name, value in settings.items() if not name.endswith(_PROBED)}
        for size, settings in part.by_size.items()
    }
    return Part(settings={name: value for name, value in part.settings.items() if name != LAST_STEP}, by_size=by_size)


def has_other_class(part: Part, saved: Part) -> bool:
    """Return whether an optimizer's class or kind in `part` differs from that in the `saved` description.

    A setting that `saved` lacks counts as equal.
    """
    return any(saved.settings.get(name, value) != value for name, value in part.settings.items() if _is_class(name))


def has_stepped(optimizer: Optimizer) -> bool:
    """Return whether the optimizer has the state of a step. Some, such as Adagrad, have state from the start."""
    return any(state and state.get("step", 1) for state in islice(optimizer.state.values(), 1))


def _is_class(name: str) -> bool:
    """Return whether the setting with this name holds an optimizer's class or kind."""
    return name.rpartition(": ")[2] in ("class", "kind")


class Hyperparameters:
    """Collects the settings of a script's optimizers and schedulers, for comparison between machines."""

    def __init__(self) -> None:
        self._settings: dict[str, Any] = {}
        self._in_steps: dict[str, Any] = {}
        """The settings that are measured in steps, which are compared only between machines of the same `size`."""
        self._optimizers: WeakSet[Optimizer] = WeakSet()
        self._optimizer_count = 0
        """The number of described optimizers. It includes freed ones, whose numbers a later one must not take."""
        self._schedulers: WeakSet[LRScheduler] = WeakSet()

    def add(self, stateful_objects: Iterable[Any]) -> None:
        """Record the settings of the optimizers and schedulers among these objects, unless they were read before.

        Optimizers are unwrapped first. Those that cannot be unwrapped, and all other objects, are ignored.
        """
        for stateful in stateful_objects:
            if isinstance(stateful, LRScheduler):
                self._add_scheduler(stateful)
            elif isinstance(stateful, Optimizer):
                with suppress(ParameterError):  # A script's own wrapper cannot be unwrapped.
                    self._add_optimizer(unwrap(stateful))

    def add_settings(self, settings: Mapping[str, Any]) -> None:
        """Record settings of a framework that its optimizer does not show."""
        self._settings |= settings

    def describe(self, size: str) -> Part:
        """Return the recorded settings as a `Part`. Settings that are measured in steps are filed under `size`.

        `size` must be equal on machines that count equally many steps for the same data.
        """
        return Part(settings=_as_texts(self._settings), by_size={size: _as_texts(self._in_steps)})

    def _add_optimizer(self, optimizer: Optimizer) -> None:
        """Record a new optimizer's class and, unless it has stepped or loaded state, its groups' hyperparameters.

        Only the first `_MAX_DESCRIBED_GROUPS` groups count. The learning rate is `initial_lr` if a scheduler has set
        that, and momenta that a scheduler cycles are left out.
        """
        if optimizer in self._optimizers:
            return

        # Only the second and later optimizers and groups are numbered in the settings' names.
        prefix = f"optimizer {self._optimizer_count}: " if self._optimizer_count else ""
        self._optimizer_count += 1
        self._optimizers.add(optimizer)
        self._settings[f"{prefix}class"] = type(optimizer).__name__
        self._settings[f"{prefix}kind"] = kind_of(optimizer) if "." in kind_of(optimizer) else None

        if has_stepped(optimizer):
            return  # It has loaded a checkpoint, so the script's values are unknown.

        for number, group in enumerate(optimizer.param_groups[:_MAX_DESCRIBED_GROUPS]):
            values = {"lr": group.get("initial_lr", group.get("lr"))} | {name: group.get(name) for name in _OF_GROUPS}
            if "max_momentum" not in group:  # Otherwise a scheduler cycles the momenta.
                values |= {name: group.get(name) for name in _MOMENTA}
            group_prefix = f"{prefix}group {number}: " if number else prefix
            self._settings |= {group_prefix + name: value for name, value in values.items()}

    def _add_scheduler(self, scheduler: LRScheduler) -> None:
        """Record the class and settings of a new scheduler and of its inner schedulers.

        A schedule that is a function is described by its values at `_PROBED_STEPS`.
        """
        if scheduler in self._schedulers:
            return

        prefix = f"scheduler {len(self._schedulers)}" if self._schedulers else "scheduler"
        self._schedulers.add(scheduler)
        attributes = vars(scheduler)
        self._settings[prefix] = type(scheduler).__name__
        self._settings |= {f"{prefix}: {name}": attributes.get(name) for name in _OF_SCHEDULERS}
        self._in_steps |= {f"{prefix}: {name}": attributes.get(name) for name in STEP_COUNTS}

        for function in attributes.get("lr_lambdas", [])[:1]:
            factors = []
            with suppress(Exception):  # The script's function may be undefined beyond its last step.
                for step in _PROBED_STEPS:
                    factors.append(round(float(function(step)), 4))
            self._in_steps[f"{prefix}: {_PROBED}"] = factors

        self.add(inner_schedulers(scheduler))


def _as_texts(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings as strings, without those that are None."""
    texts = {}
    for name, value in settings.items():
        if value is not None:
            texts[name] = as_text(value.tolist() if hasattr(value, "tolist") else value)  # A rate may be a tensor.
    return texts
