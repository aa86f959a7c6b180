"""Keeps the learning-rate schedulers of a process at the job's step.

| scheduler | is set | to |
|---|---|---|
| given to `share_data` | before each optimizer step | the job's progress |
| only registered, and stepped in every training step | after the step count has jumped | the step count |
| only registered, and stepped otherwise | never; a warning says that it may be behind | |

The step count jumps when a worker joins, resumes without its own state or was late, and under `balance`.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.edits.hooks import StepHooks, unwrap
from kvstore.bindings.torch.local_steps.layout import Layout
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.scheduler_chain import SchedulerChain
from kvstore.errors import ParameterError
from kvstore.values.progress import SCHEDULERS
from torch.optim import Optimizer

log = logging.getLogger("kvstore")


@dataclass
class _Entry:
    scheduler: Any
    chain: SchedulerChain
    position: Callable[[], int] | None = None
    """Set by `Schedules.drive`. The other fields are then unused."""
    stride: int = 1
    """How far one call of the script advances the scheduler."""
    steps_later: bool = False
    """Whether the script steps it after `local.step()`, not before."""
    first_position: int = 0
    first_step: int = 0
    """The step count at which its position was 0."""
    is_per_step: bool | None = None
    """None until a training step has shown it."""
    is_stale: bool = False
    has_warned: bool = False


class Schedules:
    """Every process of a replica has one, and they make the same calls."""

    def __init__(self, layout: Layout, link: WorkerLink) -> None:
        self._layout = layout
        self._link = link
        self._entries: dict[Any, _Entry] = {}
        self._hooks = StepHooks(self)
        self._step_jumps = 0
        """How many of the worker's `step_jumps` are known here."""
        self._has_new_step = False
        """Whether `local.step()` was called since the last optimizer step."""
        recorded = layout.replica.leader_value(self._user_state().get(SCHEDULERS, "{}"))
        self._recorded: dict[str, int] = json.loads(recorded)

    @contextmanager
    def registering(self, stateful_objects: Iterable[Any]) -> Iterator[None]:
        """Enclose the registration of these objects, in which they may load a checkpoint."""
        entries = [self._entry(scheduler) for scheduler in filter(is_schedule, stateful_objects)]
        before = [entry.scheduler.last_epoch for entry in entries]
        yield
        is_new_to_job = self._link.status.step_jumps > self._step_jumps
        for entry, position in zip(entries, before, strict=True):
            entry.first_position = entry.scheduler.last_epoch
            loaded_nothing = entry.first_position == position and self._link.steps > 0
            recorded = self._recorded_first_step(entry)
            if recorded is not None and (is_new_to_job or loaded_nothing):
                # The first step of a resumed job counts, so its learning rate must not wait for an observation.
                entry.is_per_step, entry.first_step = True, recorded
                self._catch_up(entry)
            elif not is_new_to_job:
                entry.first_step = self._link.steps - entry.first_position // entry.stride

    def describe(self, scheduler: Any, stride: int, steps_later: bool) -> None:
        """Say how a framework steps a scheduler, before that is registered. See `_Entry`."""
        entry = self._entry(scheduler)
        entry.stride, entry.steps_later = stride, steps_later
        if steps_later:
            with suppress(ParameterError):  # a script's own class has no hooks, so the binding calls `before_update`
                self._hooks.add(scheduler.optimizer)

    def drive(self, scheduler: Any, position: Callable[[], int]) -> None:
        """Set a scheduler to `position()` now and before each step of its optimizer, whatever the script does.

        Raises ParameterError: that is no optimizer of torch.optim.
        """
        self._hooks.add(scheduler.optimizer)
        entry = self._entry(scheduler)
        entry.position = position
        entry.chain.move_to({scheduler: position()})

    def after_local_step(self, steps_before: int) -> None:
        link = self._link
        has_jumped = link.status.step_jumps > self._step_jumps or link.steps != steps_before + 1
        self._step_jumps = link.status.step_jumps
        self._has_new_step = True
        for entry in self._entries.values():
            entry.is_stale |= has_jumped
            if not entry.steps_later:
                self._follow(entry)

    def after_load(self) -> None:
        """The step count and the schedulers are those of a checkpoint now."""
        for entry in self._entries.values():
            entry.first_position = entry.scheduler.last_epoch
            entry.first_step = self._link.steps - entry.first_position // entry.stride

    def positions(self) -> list[int]:
        """Return how often the script has stepped each scheduler."""
        return [entry.scheduler.last_epoch // entry.stride for entry in self._entries.values()]

    def adopt(self, positions: Sequence[int]) -> None:
        """Take another replica's `positions`, after loading its checkpoint."""
        for entry, position in zip(self._entries.values(), positions, strict=False):
            if entry.position is None:
                entry.chain.move_to({entry.scheduler: position * entry.stride})
        self.after_load()

    def before_update(self) -> None:
        """The next training step is about to change the weights, so the script has stepped all schedulers."""
        if self._has_new_step:
            self._has_new_step = False
            for entry in self._entries.values():
                if entry.steps_later:
                    self._follow(entry)

    def before_step(self, optimizer: Optimizer) -> None:
        """The optimizers' pre-hook."""
        self.before_update()
        positions, chain = {}, None
        for entry in self._entries.values():
            if entry.position is not None and unwrap(entry.chain.optimizer) is optimizer:
                positions[entry.scheduler], chain = entry.position(), entry.chain
        if chain is not None:
            chain.move_to(positions)

    def after_step(self, optimizer: Optimizer) -> None:
        """The optimizers' post-hook."""

    def close(self) -> None:
        self._hooks.close()

    def _entry(self, scheduler: Any) -> _Entry:
        if scheduler not in self._entries:
            chains = (entry.chain for entry in self._entries.values())
            chain = next((chain for chain in chains if chain.optimizer is scheduler.optimizer), None)
            if chain is None:
                chain = SchedulerChain(scheduler.optimizer)
            chain.add(scheduler)
            self._entries[scheduler] = _Entry(scheduler, chain)
        return self._entries[scheduler]

    def _follow(self, entry: _Entry) -> None:
        """Call it once the script has had its turn to step the scheduler for the last training step."""
        if entry.position is not None:
            return
        if entry.is_per_step is None:
            entry.is_per_step = entry.scheduler.last_epoch == entry.first_position + entry.stride
            self._record()
        if not entry.is_stale:
            return
        entry.is_stale = False
        if entry.is_per_step:
            self._catch_up(entry)
        elif not entry.has_warned and entry.scheduler.last_epoch < self._link.steps:
            entry.has_warned = True
            log.warning(
                "rank %d continues at the job's step %d, but its %s is at step %d of its own and may be behind: "
                "only a scheduler that steps before each local.step() is advanced automatically",
                self._layout.rank, self._link.steps, type(entry.scheduler).__name__, entry.scheduler.last_epoch,
            )  # fmt: skip

    def _catch_up(self, entry: _Entry) -> None:
        entry.chain.move_to({entry.scheduler: (self._link.steps - entry.first_step) * entry.stride})

    def _record(self) -> None:
        """Have the job's checkpoints say which schedulers are stepped in every training step."""
        entries = enumerate(self._entries.values())
        first_steps = {index: entry.first_step for index, entry in entries if entry.is_per_step}
        self._user_state()[SCHEDULERS] = json.dumps(first_steps)

    def _recorded_first_step(self, entry: _Entry) -> int | None:
        return self._recorded.get(str(list(self._entries).index(entry.scheduler)))

    def _user_state(self) -> dict[str, Any]:
        if self._layout.store is None:
            return {}
        return self._layout.store.checkpoints.user_state
