"""Sets the learning-rate schedulers of one optimizer to any position, which is a number of their steps."""

from __future__ import annotations

import copy
import re
import warnings
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from kvstore.bindings.torch.internals import LAST_RATES, closed_form_rates, with_inner_states
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

STEP_COUNTS = ("T_max", "T_0", "total_iters", "total_steps", "step_size", "milestones")
"""The settings of PyTorch's schedulers that are measured in steps."""
_LENGTH = re.compile(r"_?(max|total|warmup|decay|num_training|num_warmup)_(step|iter|epoch|update)s")
"""Matches the usual names of such settings in other schedulers."""


class _State(NamedTuple):
    """A snapshot of a chain: each scheduler's position and `state_dict`, and the optimizer's learning rates."""

    positions: list[int]
    state_dicts: list[dict[str, Any]]
    learning_rates: list[float]


class SchedulerChain:
    """The learning-rate schedulers of one optimizer, which can be moved to any position together.

    Many schedulers compute a learning rate from the previous one, so their position cannot simply be assigned. A later
    position is reached by stepping. For an earlier one, all schedulers first return to a saved state.
    """

    def __init__(self, optimizer: Any) -> None:
        """Start an empty chain for `optimizer`, with no saved state yet."""
        self.optimizer = optimizer
        self._schedulers: list[Any] = []
        self._initial = _State([], [], [])
        """The state of each scheduler when it was added."""
        self._latest: _State | None = None
        """The state after the last `move_to`, or None. Returning to it saves a replay from the start."""
        self._has_other_lengths = False
        """Whether a checkpoint has had other step counts than the script."""

    def add(self, scheduler: Any, is_resumed: bool = False) -> None:
        """Append `scheduler`, and save its current state as the earliest one that it can return to.

        Call this before the scheduler loads a checkpoint. `is_resumed` says that the optimizer may have loaded one
        before the scheduler was created.
        """
        self._schedulers.append(scheduler)
        self._latest = None
        # The optimizer may have loaded a checkpoint already, so its own rates may belong to another position.
        try:
            rates = LRScheduler.get_last_lr(scheduler)  # A subclass may return something else.
        except AttributeError:  # It has a `step` of its own, which does not record the rates.
            rates = None

        # A recursive scheduler has then started from the checkpoint's rate, instead of the one before its first step.
        if is_resumed and scheduler.last_epoch == 0 and (exact_rates := closed_form_rates(scheduler)):
            rates = list(exact_rates)
            if earlier_rates := self._initial.learning_rates:
                factors = [rate / base if base else 1 for rate, base in zip(rates, scheduler.base_lrs, strict=True)]
                rates = [rate * factor for rate, factor in zip(earlier_rates, factors, strict=False)]

        # Extend the initial snapshot by this scheduler.
        self._initial = _State(
            [*self._initial.positions, scheduler.last_epoch],
            [*self._initial.state_dicts, copy.deepcopy(scheduler.state_dict())],
            [float(rate) for rate in rates or self._learning_rates()],
        )

    def move_to(self, positions: Mapping[Any, int]) -> None:
        """Move each scheduler in `positions` to its position, and leave the others at theirs.

        If any has to go back, all are first restored to the latest saved state from which stepping reaches the targets.
        """
        wanted = [positions.get(scheduler, scheduler.last_epoch) for scheduler in self._schedulers]
        if not _can_reach(self._positions(), wanted):
            for state in filter(None, (self._latest, self._initial)):
                if _can_reach(state.positions, wanted):
                    # A checkpoint may have set the base rates.
                    self._restore(_with_base_rates(state, self._base_rates()))
                    break

        # Step forward to the targets, and save the result as the next state to return to.
        for scheduler, position in zip(self._schedulers, wanted, strict=True):
            _advance(scheduler, position - scheduler.last_epoch)
        state_dicts = [copy.deepcopy(scheduler.state_dict()) for scheduler in self._schedulers]
        self._latest = _State(self._positions(), state_dicts, self._learning_rates())

    def recompute(self, base_rates: Sequence[float] | None = None) -> None:
        """Recompute the learning rates by replaying the schedulers from their initial state to their positions.

        With `base_rates`, those replace the schedulers' base rates, and nothing happens if they are unchanged or the
        schedulers have none.
        """
        if base_rates is not None and self._base_rates() in ([], list(base_rates)):
            return

        positions = dict(zip(self._schedulers, self._positions(), strict=True))
        self._restore(_with_base_rates(self._initial, base_rates or self._base_rates()))
        self._latest = None
        self.move_to(positions)

    def keep_lengths(self) -> None:
        """Undo a load's changes of the step counts, such as `T_max`, and compute the rates for the loaded positions.

        A longer run then follows its own schedule. Call this after each load into a scheduler or into the optimizer.
        """
        state_dicts = [scheduler.state_dict() for scheduler in self._schedulers]
        self._has_other_lengths |= _lengths_in(state_dicts) != _lengths_in(self._initial.state_dicts)
        if self._has_other_lengths:
            self.recompute()

    def _base_rates(self) -> list[float]:
        """Return the first `base_lrs` among the schedulers, one rate per parameter group, or an empty list."""
        return _base_rates_in([scheduler.state_dict() for scheduler in self._schedulers])

    def _positions(self) -> list[int]:
        """Return each scheduler's `last_epoch`, in the order in which they were added."""
        return [scheduler.last_epoch for scheduler in self._schedulers]

    def _learning_rates(self) -> list[float]:
        """Return the current learning rate of each of the optimizer's parameter groups."""
        return [float(group["lr"]) for group in self.optimizer.param_groups]

    def _restore(self, state: _State) -> None:
        """Load a snapshot into the schedulers, and set the optimizer's learning rates from it."""
        for scheduler, state_dict in zip(self._schedulers, state.state_dicts, strict=True):
            scheduler.load_state_dict(copy.deepcopy(state_dict))
        for group, rate in zip(self.optimizer.param_groups, state.learning_rates, strict=False):
            set_setting(group, "lr", rate)


def set_setting(group: dict[str, Any], name: str, value: Any) -> None:
    """Set `group[name]` to `value`, in place if the setting is a tensor."""
    if isinstance(group[name], Tensor):  # A compiled step refers to this tensor.
        group[name].fill_(value)
    else:
        group[name] = value


def _lengths_in(state_dicts: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the settings that are measured in steps, for each of these schedulers' state dicts and inner ones."""
    return [
        {name: value for name, value in part.items() if name.lstrip("_") in STEP_COUNTS or _LENGTH.fullmatch(name)}
        for part in with_inner_states(state_dicts)
    ]


def _base_rates_in(state_dicts: Sequence[dict[str, Any]]) -> list[float]:
    """Return the first `base_lrs` in these schedulers' state dicts or their inner ones, or an empty list."""
    base_rate_lists = (part["base_lrs"] for part in with_inner_states(state_dicts) if "base_lrs" in part)
    return [float(rate) for rate in next(base_rate_lists, ())]


def _with_base_rates(state: _State, new: Sequence[float]) -> _State:
    """Return a copy of the snapshot with `new` base rates, and its learning rates scaled in proportion.

    The snapshot itself is returned if the base rates are unchanged, or their number does not match.
    """
    old = _base_rates_in(state.state_dicts)
    if old == list(new) or not len(old) == len(new) == len(state.learning_rates):
        return state

    # A base rate of 0 gives no proportion, so the learning rate then becomes the new base rate.
    rates = [rate / was * now if was else now for rate, was, now in zip(state.learning_rates, old, new, strict=True)]

    # A scheduler such as `SequentialLR` contains others, whose states need the new rates too.
    state_dicts = copy.deepcopy(state.state_dicts)
    for part in with_inner_states(state_dicts):
        for name, values in (("base_lrs", new), (LAST_RATES, rates)):
            if name in part:
                part[name] = list(values)
    return _State(state.positions, state_dicts, rates)


def _can_reach(positions: list[int], wanted: list[int]) -> bool:
    """Return whether no position is beyond its `wanted` one, so that stepping forward reaches all of them."""
    return all(position <= target for position, target in zip(positions, wanted, strict=True))


def _advance(scheduler: Any, steps: int) -> None:
    """Step `scheduler` `steps` times, without PyTorch's warnings about the order of calls."""
    if steps <= 0:
        return
    with warnings.catch_warnings():
        # PyTorch takes steps before the optimizer's first one for a mistake in the script.
        warnings.filterwarnings("ignore", r"(Detected call of `lr_scheduler|Seems like `optimizer)\.step\(\)`")
        for _ in range(steps):
            scheduler.step()
