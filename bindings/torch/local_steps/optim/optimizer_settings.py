"""Reads the inner optimizers' settings for comparison among workers, and makes them equal in a resumed job.

As in PyTorch, a checkpoint's settings replace the script's. A machine that has loaded no optimizer state would train
with the script's settings, so it takes those of a machine that has. Only a script that has changed its settings, and is
launched with `--resume`, keeps them.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from kvstore.bindings.torch.checkpoint.optimizer_kind import kind_of
from kvstore.bindings.torch.checkpoint.scheduler_chain import set_setting
from kvstore.bindings.torch.description.optimizer import Hyperparameters
from kvstore.bindings.torch.edits.hooks import unwrap
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.optim.schedules import Schedules
from kvstore.errors import ParameterError
from kvstore.local_steps.checks.optimizer_settings import GROUPS
from kvstore.shared_types import SETTINGS_TOPIC
from kvstore.store import KVStore
from torch import Tensor
from torch.optim import Optimizer

log = logging.getLogger("kvstore")

_TOPIC = "the checkpoint's optimizer settings"
_ADOPTED = ("weight_decay", "eps", "max_lr", "min_lr")
"""The settings, besides the learning rate and `_MOMENTA`, that an optimizer takes from the job's checkpoint."""
_MOMENTA = ("betas", "momentum")


class _Loaded(msgspec.Struct):
    """The kind and per-group settings of an optimizer that has loaded a checkpoint.

    'lr' is the rate before any schedule. With `is_override`, they also replace the settings of any loaded state.
    """

    kind: str
    groups: list[dict[str, float | tuple[float, ...]]]
    is_override: bool = False


@dataclass
class _Watched:
    """An optimizer's condition when it was added, which shows later whether it has loaded a checkpoint."""

    groups: list[dict[str, Any]]
    """The `param_groups` list that the optimizer had when it was added. `load_state_dict` replaces that list."""
    betas: list[Sequence[object] | None]
    """The script's betas, by parameter group."""
    had_state: bool
    script_settings: _Loaded
    adopted: _Loaded | None = None


class OptimizerSettings:
    """Tracks one process's inner optimizers, and gives them the checkpoint's settings if they have not loaded it.

    Every process of a replica has one, and they all make the same calls.
    """

    def __init__(self, link: WorkerLink, schedules: Schedules) -> None:
        """Start without optimizers, with an agreement due if the worker has joined later or the job is resuming."""
        self._replica = link.replica
        self._link = link
        self._schedules = schedules
        self._optimizers: WeakKeyDictionary[Optimizer, _Watched] = WeakKeyDictionary()
        self._hyperparameters = Hyperparameters()
        self._lack_checkpoint = False
        self._are_due = link.start.continues_training
        """Whether `agree` has something to do. All workers that began the job have the same value."""

    def after_load(self) -> None:
        """Make an agreement due, because this worker or another has loaded a checkpoint. All workers must call this."""
        self._are_due = True

    def distrust_state(self) -> None:
        """Offer no settings in the next agreement, because the framework has loaded another checkpoint than the job."""
        self._lack_checkpoint = True

    def add(self, stateful_objects: Iterable[object]) -> None:
        """Start watching the optimizers among these objects. Call this before they load a checkpoint.

        It records each new optimizer's `param_groups` list, its betas and whether it has state, from which `agree`
        later sees whether it has loaded one. No hook is added, and other objects are ignored.
        """
        for stateful in stateful_objects:
            with suppress(ParameterError):  # The object is not an optimizer.
                if isinstance(stateful, Optimizer) and (optimizer := unwrap(stateful)) not in self._optimizers:
                    betas = [group.get("betas") for group in optimizer.param_groups]
                    settings = _Loaded(kind_of(optimizer), list(map(_read, optimizer.param_groups)), is_override=True)
                    self._optimizers[optimizer] = _Watched(
                        optimizer.param_groups, betas, bool(optimizer.state), settings
                    )
                    self._hyperparameters.add([optimizer])

    def values_to_compare(self) -> list[float]:
        """Return the learning rate, beta1, beta2 and weight decay of the first `GROUPS` groups, as one flat list.

        `JobChecks` compares them. Momentum counts as beta1, and a missing or unreadable value is NaN.
        """
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        values: list[float] = []
        for group in groups[:GROUPS]:
            # The padding with None covers a group that has a single momentum instead of two betas.
            beta1, beta2, *_ = *_as_tuple(group.get("betas", group.get("momentum"))), None, None
            values += map(_number, (group.get("lr"), beta1, beta2, group.get("weight_decay")))
        return values

    def agree(self) -> None:
        """Give the optimizers that have loaded no checkpoint the settings of a worker's that have, if that is due.

        It is then a collective of all processes, so call it before a step. Settings are adopted only by an optimizer of
        the same kind with the same number of groups.
        """
        if not self._are_due:
            return
        self._are_due = False

        described = self._hyperparameters.describe(size="any")
        overrides = self._replica.leader_value(self._link.run(lambda w: w.description.overrides_settings(described)))

        # Offer the settings of each optimizer that has loaded the checkpoint, and None for each that has not.
        offered: list[_Loaded | None] = []
        for optimizer, watched in self._optimizers.items():
            has_loaded = watched.had_state or optimizer.param_groups is not watched.groups
            if has_loaded:
                self._repair(optimizer, watched.betas)
            settings = _Loaded(kind_of(optimizer), list(map(_read, optimizer.param_groups)))
            if overrides:
                offered.append(watched.script_settings)
            else:
                offered.append(settings if has_loaded and not self._lack_checkpoint else None)
        self._lack_checkpoint = False

        # The worker asks the other workers, and the replica's leader passes the answer to its followers.
        adopted = self._link.run(lambda worker: msgspec.to_builtins(_to_adopt(worker.kvstore, offered)))
        adopted = msgspec.convert(self._replica.leader_value(adopted), list[_Loaded | None])
        for optimizer, job_settings in zip(self._optimizers, adopted, strict=False):
            if (
                job_settings
                and job_settings.kind == kind_of(optimizer)
                and len(job_settings.groups) == len(optimizer.param_groups)
            ):
                self._adopt(optimizer, job_settings)
                self._optimizers[optimizer].adopted = job_settings
        self.update_schedules()

    def update_schedules(self) -> None:
        """Have the schedulers recompute their rates from the `initial_lr` of each optimizer that has adopted settings.

        Call this after a scheduler has been registered.
        """
        for optimizer, watched in self._optimizers.items():
            # A scheduler's checkpoint entry brings back the optimizer's saved settings.
            if watched.adopted and watched.adopted.is_override:
                self._adopt(optimizer, watched.adopted)
            if watched.adopted and all("initial_lr" in group for group in optimizer.param_groups):
                self._schedules.recompute(optimizer, [float(group["initial_lr"]) for group in optimizer.param_groups])

    def _repair(self, optimizer: Optimizer, script_betas: list[Sequence[object] | None]) -> None:
        """Undo a scaled beta1 in a loaded optimizer, and then recompute its learning rates from the schedulers.

        gradkv 0.6.0 saved the values of `auto_scale`, which raises beta1 to a power and multiplies the rate. They are
        recognized by a beta1 that is a power of the script's.
        """
        was_scaled = False
        for group, betas in zip(optimizer.param_groups, script_betas, strict=False):
            # A group with `max_momentum` has a scheduler that cycles beta1, so a different beta1 proves nothing there.
            if betas and "max_momentum" not in group and _is_power(_number(group["betas"][0]), _number(betas[0])):
                group["betas"] = (betas[0], *group["betas"][1:])
                was_scaled = True
        if was_scaled:
            self._schedules.recompute(optimizer)

    def _adopt(self, optimizer: Optimizer, loaded: _Loaded) -> None:
        """Overwrite the optimizer's settings that differ from `loaded`, and log them in the leader.

        The learning rate is written to `initial_lr` if the group has that.
        """
        changes = {}
        for group, settings in zip(optimizer.param_groups, loaded.groups, strict=True):
            current = _read(group)
            for name in sorted(current.keys() & settings.keys()):
                if current[name] != settings[name]:
                    changes[name] = f"{name}={settings[name]} in place of {current[name]}"
                    target = "initial_lr" if name == "lr" and "initial_lr" in group else name
                    set_setting(group, target, settings[name])
        if changes and self._replica.position == 0:
            log.info("this machine takes the settings of the job's checkpoint: %s", ", ".join(changes.values()))


def _to_adopt(store: KVStore, offered: list[_Loaded | None]) -> list[_Loaded | None]:
    """Return the job's settings for each optimizer whose entry in `offered` is None, and None for the others.

    Settings that are an override apply to every optimizer.

    The job's settings are those of the first worker that has loaded any. The list is empty if no worker has. All
    workers must call this, since it all-gathers.
    """
    by_rank = store.group.all_gather(offered, _TOPIC, list[_Loaded | None])
    job_settings: list[_Loaded | None] = next((loaded for loaded in by_rank.values() if any(loaded)), [])
    # A worker that joins later has missed that call. The scheduler repeats agreed settings to it.
    if agreed := store.group.all_gather(job_settings, SETTINGS_TOPIC + _TOPIC, list[_Loaded | None]):
        job_settings = agreed[agreed.root]
    return [
        loaded if offer is None or (loaded and loaded.is_override) else None
        for offer, loaded in zip(offered, job_settings, strict=False)
    ]


def _read(group: dict[str, Any]) -> dict[str, float | tuple[float, ...]]:
    """Return the finite numeric settings of a parameter group that can be adopted, with the base rate as 'lr'."""
    # A group with `max_momentum` has a scheduler that cycles its momenta.
    names = _ADOPTED if "max_momentum" in group else _ADOPTED + _MOMENTA
    values = {"lr": group.get("initial_lr", group.get("lr"))} | {name: group.get(name) for name in names}

    # Keep only the values that are a finite number, or a sequence of them.
    settings: dict[str, float | tuple[float, ...]] = {}
    for name, value in values.items():
        elements = _as_tuple(value)
        numbers = tuple(float(element) for element in elements if isinstance(element, float | int | Tensor))
        if len(numbers) == len(elements) and all(map(math.isfinite, numbers)):
            settings[name] = numbers if isinstance(value, tuple | list) else numbers[0]
    return settings


def _as_tuple(value: object) -> tuple[object, ...]:
    """Return a tuple or list as a tuple, and wrap any other value, including None, in a tuple of one."""
    return tuple(value) if isinstance(value, tuple | list) else (value,)


def _number(value: object) -> float:
    """Return a number or a one-element CPU tensor as a float, and NaN for anything else.

    Reading a tensor on a device would have to wait for that device.
    """
    if isinstance(value, float | int) or (isinstance(value, Tensor) and value.is_cpu and value.numel() == 1):
        return float(value)
    return math.nan


def _is_power(value: float, base: float) -> bool:
    """Return whether `value` is `base` raised to an integer power above 1, with both between 0 and 1."""
    if not 0 < value < base < 1:
        return False
    exponent = math.log(value) / math.log(base)
    return round(exponent) > 1 and math.isclose(exponent, round(exponent), rel_tol=1e-9)
