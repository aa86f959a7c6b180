"""`AcceleratorExtension`: adds life cycles' state and metrics to `save_state`, `load_state` and `log`."""

from __future__ import annotations

import math
import os
import time
from collections import Counter
from pathlib import Path
from typing import Any

from torch import nn

from kvstore.bindings.accelerate import checks, internals
from kvstore.bindings.accelerate.resume import directory_to_load, find_flaw, number_in
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.incomplete import first_checkpoint_loads
from kvstore.bindings.frameworks.life_cycle import LifeCycle
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.torch.local_steps.checkpoint.save_and_load import saved_steps
from kvstore.bindings.torch.local_steps.data.shared_loader import passes_of
from kvstore.config import read_config
from kvstore.launchers.place import start_timeout
from kvstore.launchers.process_group import StoreExchange
from kvstore.terminal import inform


class AcceleratorExtension:
    """gradkv's addition to one accelerator, which extends its `save_state`, `load_state` and `log`.

    Attributes:
        cycles: The life cycle of each module, until `accelerator.free_memory`. A life cycle is the object that runs the
            module's gradient compression (`Compressor`) or local steps (`LocalTraining`).
        patches: The changes to the accelerator that `accelerator.free_memory` undoes.
        named_step: The number in the name of the directory that the script has resumed from, or None. The script may
            count its steps from there, whichever checkpoint the job has chosen.
    """

    def __init__(self, accelerator: Any) -> None:
        """Start without life cycles, and hook `save_state`, `load_state`, `log` and `free_memory` for good."""
        self.cycles: dict[nn.Module, LifeCycle] = {}
        self.patches = Patches()
        self.named_step: int | None = None
        self._accelerator = accelerator
        self._metrics: IntervalMetrics | None = None
        self._has_chosen_checkpoint = False
        """Whether this process has taken part in the job's one decision on where to resume from."""
        accelerator.register_save_state_pre_hook(self._save)
        internals.add_hooks(accelerator, self._may_load, self._restore, self._read_metrics, self._clear)

    @classmethod
    def of(cls, accelerator: Any) -> AcceleratorExtension:
        """Return the accelerator's extension. The first call creates it."""
        extension: AcceleratorExtension = internals.attached_to(accelerator, cls)
        return extension

    def add(self, module: nn.Module, cycle: LifeCycle) -> None:
        """Register the life cycle of `module`, and start a new interval of the logged metrics.

        From now on, `prepare` sends only differing weights. A script may prepare its model again, or further models.
        """
        self.cycles[module] = cycle
        internals.replace_initial_broadcast(self._accelerator, self.own_tensors)
        self._metrics = IntervalMetrics(self, time.monotonic())

    def own_tensors(self, module: nn.Module) -> set[int]:
        """Return the `id` of each tensor of `module` that any life cycle keeps out of broadcasts."""
        return {tensor_id for cycle in self.cycles.values() for tensor_id in cycle.own_tensors(module)}

    def count(self, kind: type[LifeCycle]) -> int:
        """Return the number of life cycles of the class `kind`."""
        return sum(isinstance(cycle, kind) for cycle in self.cycles.values())

    def stats(self) -> dict[str, Any]:
        """Return the sums of all life cycles' counters, under "total"."""
        total: Counter[str] = Counter()
        for cycle in self.cycles.values():
            total.update(cycle.stats()["total"])
        return {"total": total}

    def before_training(self) -> None:
        """Resume with the other machines if this one has not called `load_state`, because it found no checkpoint.

        It takes part in the job's decision on where to resume from. If the job chooses the first machine's checkpoint,
        this restores that state and clears the gradients. It acts only under local steps, and only once.
        """
        cycle = self._local_training()
        if cycle is None or self._has_chosen_checkpoint:
            return

        self._has_chosen_checkpoint = True
        is_ahead = _is_ahead_of_job(cycle, saved_step=0)
        if cycle.resumes_from_framework(None, is_ahead) and first_checkpoint_loads(cycle, flaw=None):
            self._restore_from_first_machine(cycle)

    def _restore_from_first_machine(self, cycle: LocalTraining) -> None:
        """Restore the first machine's checkpoint without files of this machine's own, and clear the gradients."""
        cycle.restore(None, steps=0, strict=False)
        for optimizer in internals.prepared(self._accelerator).optimizers:
            optimizer.zero_grad()  # The gradients belong to the initial weights.

    def _may_load(self, input_dir: Any) -> bool:
        """Return whether accelerate should load the checkpoint of a `load_state(input_dir)` call.

        Under local steps, the job decides the first such call. The result is False if the job continues from its own
        state, or if the first machine's checkpoint is unusable. It is also False if only this machine's copy is missing
        or incomplete; the state is then fetched from the first machine. Later calls always load.
        """
        cycle = self._local_training()
        if cycle is None or self._has_chosen_checkpoint:
            return True
        self._has_chosen_checkpoint = True
        if cycle.loader is not None:
            passes_of(cycle.loader).may_skip = True

        # The main process writes the files, so only its disk is sure to have them.
        directory = directory_to_load(self._accelerator, input_dir)
        flaw = None
        saved_step: float = 0
        if directory is not None and self._accelerator.is_main_process:
            flaw = find_flaw(self._accelerator, directory)
            saved_step = 0 if input_dir is None else saved_steps(directory)

        # A script that passes a numbered directory may take its step count from that number.
        self.named_step = None if input_dir is None else number_in(Path(input_dir))
        script_counts = self.named_step is not None
        if flaw is not None:
            inform("%s", flaw)
            if script_counts and not saved_step:
                saved_step = math.inf  # The save was interrupted before it recorded its step.

        # The first replica decides whether the job uses this checkpoint or continues from its own state.
        is_ahead = _is_ahead_of_job(cycle, saved_step)
        if not cycle.resumes_from_framework(str(input_dir or "the latest checkpoint"), is_ahead):
            return False
        if not first_checkpoint_loads(cycle, flaw, script_counts):
            return False

        # All machines run one command, but each has its own disk.
        is_missing_here = input_dir is not None and directory is None
        has_own_disk = cycle.local.replica > 0 and not cycle.local.group_spans_replicas
        if has_own_disk and cycle.handle.replica_group.leader_value(is_missing_here or flaw is not None):
            self._restore_from_first_machine(cycle)
            return False
        return True

    def _local_training(self) -> LocalTraining | None:
        """Return the life cycle of local steps, or None if this accelerator does not use them."""
        return next((cycle for cycle in self.cycles.values() if isinstance(cycle, LocalTraining)), None)

    def _save(self, models: Any, weights: Any, directory: str) -> None:
        """Add each life cycle's files to `directory`. This is the accelerator's hook before `save_state`.

        It first checks that all ranks have called `save_state`. With local steps and replicas of several processes in
        one process group, it ends with a barrier of the store.
        """
        self._check_all_ranks_save()
        for cycle in self.cycles.values():
            cycle.save(Path(directory))
            if not isinstance(cycle, LocalTraining) or not cycle.local.group_spans_replicas:
                continue

            # With replicas of several processes, the check above has shown that all ranks are here.
            if cycle.local.replica_size > 1:
                cycle.local.kvstore.barrier()  # Unlike the script's next collective, it survives a slow download.

    def _check_all_ranks_save(self) -> None:
        """With local steps and replicas of several processes, wait for all ranks to call `save_state`, or raise.

        Many scripts call it in the main process only, but the processes of a replica have to save together.
        """
        cycle = self._local_training()
        if cycle is None or cycle.local.replica_size == 1:
            return

        config = read_config(os.environ, ())
        is_main = self._accelerator.is_main_process
        timeout = max(start_timeout(config), 0 if is_main else config.peer_timeout or 0)  # Rank 0 may be evaluating.
        StoreExchange("accelerator.save_state", None, timeout).values(range(self._accelerator.num_processes), timeout)

    def _restore(self, directory: Path) -> None:
        """Restore each life cycle from `directory`, after accelerate has loaded its own files.

        With gradient compression, it first raises NotSupportedError if this version of accelerate would lose FSDP2's
        optimizer state.
        """
        if self.count(Compressor):
            checks.check_compression_resumes(self._accelerator)
        for cycle in self.cycles.values():
            cycle.restore(directory, self._loaded_steps(cycle), strict=False)

    def _loaded_steps(self, cycle: LifeCycle) -> int:
        """Return the step count of the checkpoint that was just loaded, or 0 without local steps and shared data.

        accelerate saves no step count, so it is the largest `step` in the optimizers' state, or else the largest
        position of a scheduler. The result is also 0 if that count is at or beyond this run's end: the checkpoint is
        then a finished training from which this one starts.
        """
        if not isinstance(cycle, LocalTraining) or cycle.loader is None:
            return 0

        states = (
            state
            for optimizer in internals.prepared(self._accelerator).optimizers
            for state in optimizer.state.values()
        )
        counts = [int(state["step"]) for state in states if "step" in state] or cycle.handle.schedules.positions()
        steps = max(counts, default=0)
        return steps if cycle.loader.ends_after(steps) else 0

    def _read_metrics(self) -> dict[str, float]:
        """Return this rank's communication metrics since the last call or `add`, and begin a new interval.

        The result is {} if there is no life cycle.
        """
        return {} if self._metrics is None else self._metrics.read(time.monotonic())

    def _clear(self) -> None:
        """Undo the patches and forget all life cycles, as part of `accelerator.free_memory`.

        It also resets the metrics and the decision on where to resume from. The hooks that `__init__` has added remain.
        """
        self.patches.close()
        self.cycles = {}
        self._metrics = self.named_step = None
        self._has_chosen_checkpoint = False


def _is_ahead_of_job(cycle: LocalTraining, saved_step: float) -> bool:
    """Return whether a resumed job is at an earlier step than the first replica's `saved_step`.

    Every process calls it. It is always False on a replacement worker.
    """
    if not cycle.continues_job or cycle.local.kvstore.replaces:
        return False
    return bool(cycle.handle.first_replica_value(saved_step > cycle.local.steps, "the checkpoint's step"))
