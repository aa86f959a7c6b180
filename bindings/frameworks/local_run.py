"""`LocalRun`: one training run of a framework with local steps, and `Framework`, the binding's side of it.

A framework assumes that its process group is the whole job. Under `gradkv launch` that group is only one replica, and
replicas come and go. `LocalRun` bridges this gap for all frameworks.

A binding implements `Framework`, and gets the run from `LocalTraining.start`. In each step it then calls:

1. `run.begin_step`, once the framework is done with the last step.
2. `run.record_loss`, for each batch.
3. `run.handle.step` after the optimizer's step, and then `run.after_step`.

Since the job's step may jump, the binding copies `run.local.steps` into the framework's counter after each step. It
ends the framework's loop if `run.local.should_stop`, and calls `run.finish` when that loop ends.
"""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from kvstore.bindings.frameworks.data_default import explain_default
from kvstore.bindings.frameworks.framework_state import FrameworkState
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.frameworks.randomness import OwnRandomness
from kvstore.bindings.frameworks.wrappers import ddp_around, inner_optimizers, unwrapped
from kvstore.bindings.torch.checkpoint.gather import gather_states
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.binding import handle_of
from kvstore.bindings.torch.local_steps.checkpoint.file_names import PATTERN, VERSION
from kvstore.bindings.torch.local_steps.closing import LocalStepsCloser
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.checkpoint.start import Origin
from kvstore.errors import ConfigError, ParameterError
from kvstore.local_steps.settings import Interface, Settings
from kvstore.terminal import inform
from kvstore.wording import is_configured_by_launcher, setting

log = logging.getLogger("kvstore")


class Framework(Protocol):
    """A framework's side of one run with local steps. Each binding implements it in its `framework.py`.

    `LocalTraining.start` calls `prepare`, `share_data` and `resume` once, in this order, in every process. The run
    calls the other methods whenever it needs their result, also after training.
    """

    spec: TrainingRunSpec

    def prepare(self, run: LocalRun) -> None:
        """Refuse a set-up that does not suit the job, and pass the optimizers and schedulers to `run.register`."""

    def share_data(self, run: LocalRun) -> None:
        """Pass the framework's loader to `run.share_data`, if the job is to divide it among its workers."""

    def resume(self, run: LocalRun, saved_state: dict[str, Any]) -> None:
        """Continue from the framework's own checkpoint if `run.resumes_from_framework`, or else from `saved_state`.

        `saved_state` is the result of `save_state` in the job's periodic checkpoint, or {} without one.
        """

    def optimizers(self) -> Sequence[object]:
        """Return the framework's current optimizers, with their wrappers."""

    def replica_state(self) -> Sequence[object]:
        """Return the objects with `state_dict` that differ between replicas. Frameworks save only those of rank 0."""

    def save_state(self, run: LocalRun) -> Mapping[str, object]:
        """Return the rest of the framework's state by name, for a periodic checkpoint. Nothing is written."""


class _ResumedCheckpoint(NamedTuple):
    """The checkpoint from which a replica's framework has resumed."""

    name: str
    has_state: bool
    """Whether the checkpoint has the files of `LocalSteps`."""
    steps: int
    epoch: float | None
    scheduler_positions: list[int]


class LocalRun:
    """One training run of a framework: it feeds, saves, restores and finishes a `LocalSteps`.

    Every process makes the same calls, unless a method says otherwise.

    Attributes:
        local: The run's `LocalSteps`.
        handle: Its internal `FrameworkHandle`.
        settings: The user's settings, with their defaults.
        origin: Where this worker's weights and step count came from when it joined the job.
        has_separate_replicas: Whether the job has room for replicas that the framework's process group does not reach.
        framework_state: The entry of periodic checkpoints that holds the framework's `save_state`.
        loader: The result of `share_data`, or None if the framework reads its own data.
    """

    def __init__(
        self,
        local: LocalSteps,
        framework: Framework,
        settings: Settings,
        interface: Interface,
        open_runs: list[LocalStepsCloser],
    ) -> None:
        """Wrap a new `local`, and add its closer to `open_runs`, where the next run finds it. Nothing is sent."""
        self.local = local
        self.handle = handle_of(local)
        self.settings = settings
        self.origin = _origin_of(local)
        self.has_separate_replicas = local.num_slots > 1 and not local.group_spans_replicas
        self.framework_state = FrameworkState(self.handle, lambda: framework.save_state(self))
        self.loader: SharedLoader | None = None

        self._framework = framework
        self._device = framework.spec.device
        self._framework_owns_loop = interface in Interface.CALLBACKS
        self._open_runs = open_runs
        open_runs.append(self.handle.closing)

        self._randomness: OwnRandomness | None = None
        self._follows_round = False
        """Whether a round began in the last step. `after_step` sets it, and the next `begin_step` clears it."""
        self._merged_after: int | None = self.handle.steps_taken
        """How many steps this process had taken when the replicas last had one model, or None after other changes."""
        self._finished_at: int | None = None
        """The job's step at the last `finish`, or None if this run has not finished."""

    @property
    def is_open(self) -> bool:
        """Whether neither `abandon` nor a later run has closed this one."""
        return self.handle.closing in self._open_runs

    @property
    def is_unfinished(self) -> bool:
        """Whether the replicas' models may differ, because they have changed since the start or the last `finish`."""
        return self.handle.steps_taken != self._merged_after

    @property
    def is_at_round(self) -> bool:
        """Whether a round has begun in the last step."""
        return self.local.steps + self.local.sync_every == self.local.next_round

    @property
    def uneven_settings(self) -> list[str]:
        """The names among "balance" and "round_deadline" that are set. With them, replicas differ in their steps."""
        return [name for name in ("balance", "round_deadline") if getattr(self.settings, name)]

    @property
    def continues_job(self) -> bool:
        """Whether this process has the job's state already, so that no checkpoint of the framework may replace it.

        That holds for a worker that has joined the running job, and with shared data also if the job has resumed.

        A script that reads the data itself knows its position only from the framework's checkpoint. So for such a
        script that checkpoint takes precedence over a periodic one.
        """
        return self.origin is Origin.RUNNING_JOB or (self.origin is Origin.CHECKPOINT and self.loader is not None)

    def register(self, stateful_objects: Iterable[object]) -> None:
        """Include the framework's optimizers and schedulers in periodic checkpoints, and load their state from one.

        Objects that are already registered are skipped.
        """
        for stateful in self.handle.unregistered(stateful_objects):
            self.local.register_state(stateful)

    def share_data(self, loader: DataLoader[object], **arguments: Any) -> SharedLoader:
        """Call `LocalSteps.share_data`, and keep and return its loader.

        With several replicas, each also gets its own random numbers from now on.
        """
        # In a framework's loop, gradkv keeps the counts right, so the machines may divide each of its `max_steps`.
        if self._framework_owns_loop:
            self.handle.divides_fixed_steps = not isinstance(getattr(loader, "dataset", None), IterableDataset)

        try:
            with explain_default(self._framework_owns_loop and self.settings.share_data is None, loader):
                self.loader = shared = self.local.share_data(loader, **arguments)
        except ParameterError as error:
            if not is_configured_by_launcher() or setting("share_data", False) in str(error):
                raise
            # A tool's user may be unable to change its loader.
            advice = f"With {setting('share_data', False)}, each machine reads its own data, with its own data_seed"
            raise ParameterError(f"{error}. {advice}", **error.facts) from None

        if self.local.num_slots > 1:
            gather = self.handle.replica_group.all_gather_bytes
            self._randomness = randomness = OwnRandomness(self.local.replica, self._device, gather)
            shared.before_step = lambda: randomness.seed_stage("loading", self.local.steps)
        return shared

    def report_surplus_machines(self, loader: SharedLoader, max_steps: int) -> None:
        """Tell the user, once per job, if the framework's `max_steps` may keep added machines from saving time.

        A script may compare its step count with any number of its own, and fewer steps can give a worse model. So a job
        takes all of `max_steps`, and its machines divide each step as far as they can. Only a script that asks for the
        division lets `max_steps` stand for an amount of data.
        """
        divides_fixed_steps = loader.may_divide and not loader.ends_by_data
        is_first_process = self.local.replica == 0 and self.handle.replica_group.position == 0
        speaks_for_job = is_first_process and self.origin is not Origin.RUNNING_JOB
        if divides_fixed_steps and self.local.num_slots > loader.max_parts and speaks_for_job:
            text = "the job takes all of max_steps=%d, so each machine beyond %d adds data and saves no time"
            inform(text, max_steps, loader.max_parts)

    def resumes_from_framework(self, checkpoint: str | None, is_ahead: bool = False) -> bool:
        """Return whether the job resumes from the framework's checkpoint, so that all processes have to `restore`.

        Machines have their own disks, so each may have found another checkpoint, or none. The first replica decides. A
        checkpoint that is not used is reported. Every process calls it.

        Args:
            checkpoint: The name of the checkpoint that this process has found, or None.
            is_ahead: Whether the script may count its steps from a later one than the job's, the same in all processes.
                It would then end too early if the job continued from its periodic checkpoint.
        """
        if self.continues_job and not is_ahead:
            if checkpoint is not None:
                inform("the job continues at its step %d, so %s is not used", self.local.steps, checkpoint)
            return False

        # One process group runs one framework. Otherwise, the first replica's finding holds for all.
        if self.local.group_spans_replicas:
            return checkpoint is not None
        if self.handle.first_replica_value(checkpoint, "the checkpoint to resume from") is not None:
            return True

        if checkpoint is not None:
            text = "the job's first worker resumes from no checkpoint, so %s is not used: the job is at step %d"
            inform(text, checkpoint, self.local.steps)
        return False

    def check_last_step(self, last_step: int) -> None:
        """Raise ConfigError if the job has resumed at least one round beyond the framework's `last_step`.

        With shared data it does nothing, because `share_data` makes its own check.
        """
        steps = self.local.steps
        is_beyond_end = steps >= last_step + self.local.sync_every  # With `balance`, a run ends only at the next round.
        if is_beyond_end and self.origin is Origin.CHECKPOINT and self.loader is None:
            raise ConfigError(
                f"the checkpoint is at step {steps}, but this run ends at step {last_step}: train for more steps, or "
                "choose an empty --checkpoint-dir for a new training"
            )

    def update_optimizers(self) -> None:
        """Add any optimizers that the framework has gained during the run to `local`, before their first step.

        It passes all of the framework's present optimizers. It does nothing if the run is closed.
        """
        if self.is_open:
            self.local.add_optimizer(*inner_optimizers(self._framework.optimizers()))

    def add_ddp(self, model: torch.nn.Module) -> None:
        """Add the DDP wrapper of `model` to `local`, if the framework has wrapped this run's model during the run."""
        if unwrapped(model) is unwrapped(self._framework.spec.model) and self.is_open:
            for ddp in ddp_around(model):
                self.local.add_ddp(ddp)

    def begin_step(self) -> None:
        """Prepare the next step, once the framework is done with the last one.

        It updates the framework's state for a periodic checkpoint, agrees on the optimizer's settings after a resume,
        and seeds this replica's generators. Further calls within one step do nothing.
        """
        follows_round = self._follows_round
        self._follows_round = False

        self.framework_state.begin_step(follows_round)
        self.handle.agree_on_optimizer_settings()
        if self._randomness is not None:
            self._randomness.seed_stage("training", self.local.steps)

    def record_loss(self, loss: object) -> None:
        """Record a batch's loss if it is a tensor of one element and the run is open, and otherwise ignore it.

        In manual optimization, the framework may pass anything.
        """
        if isinstance(loss, torch.Tensor) and loss.numel() == 1 and self.is_open:
            self.local.record_loss(loss)

    def after_step(self) -> None:
        """Note for the next `begin_step` whether `handle.step` has just begun a round. A `finish` would hide that."""
        self._follows_round = self.is_at_round

    def mark_unfinished(self) -> None:
        """Note that the replicas' models may differ although this process has taken no step, as after a load."""
        self._merged_after = None

    def finish(self, is_asked: bool = True, note: object = None) -> dict[int, Any]:
        """Give all processes one model by a last round, and exchange the replicas' notes.

        Args:
            is_asked: Whether a callback or the script has asked to stop. Otherwise the framework's loop has merely
                ended, which without shared data does not stop the other replicas.
            note: A value that fits JSON.

        Returns:
            The `note` of each replica, by its index. All replicas have the model of the first one among them.

        Raises:
            ConfigError: The loop has ended before the shared data, although nothing asked it to. This replica then
                leaves, and the others continue.
        """
        loader = self.loader
        local = self.local

        # The loop may end if it was asked to, has no shared data, has used all of it, or has already finished here.
        if not (is_asked or loader is None or loader.is_done or self._finished_at == local.steps):
            raise ConfigError(
                f"the training loop has ended at step {local.steps} of {loader.total_steps}, although nothing has "
                "asked it to stop. This machine's framework does not follow the job's data: check that its libraries "
                "have the versions that gradkv needs, and that its trainer has no loop of its own"
            )

        # Each replica's note is a pair: the caller's `note`, and the first replica's random generators.
        self.handle.set_final_note([note, self._randomness and self._randomness.final_note()])
        local.finish(stop_others=is_asked or loader is not None)
        # A worker with a loop of its own sends no note.
        received = {replica: pair for replica, pair in self.handle.final_notes().items() if pair}
        if self._randomness is not None:
            self._randomness.after_training(received[0][1] if 0 in received else None)

        self._merged_after = self.handle.steps_taken
        self._finished_at = local.steps
        return {replica: pair[0] for replica, pair in received.items()}

    def abandon(self) -> None:
        """Close the run without a last round, as after it has diverged. Every process calls it.

        The job then no longer counts this replica as interrupted, so the script may begin another run, or exit.
        """
        while self._open_runs:
            self._open_runs.pop().close()

    def stats(self) -> Mapping[str, Any]:
        """Return the cumulative communication counters of `local`. It is not a collective."""
        return self.local.stats()

    @property
    def process_name(self) -> str:
        """The replica's index and this process's position in it, such as "1.0"."""
        return f"{self.local.replica}.{self.handle.replica_group.position}"

    def save(self, directory: Path) -> None:
        """Write this process's checkpoint files, including the replica's optimizers, into `directory`.

        All processes of a replica call it together, but no replica waits for another. A replica with a process group of
        its own also has a framework of its own, which decides when it saves.
        """
        strict = self.local.group_spans_replicas
        self.local.save_checkpoint(directory, *self._framework.replica_state(), strict=strict)

    def restore(self, directory: Path | None, steps: int, strict: bool, epoch: float | None = None) -> None:
        """Load the state of local steps from a framework's checkpoint, or restart from its model if it has none.

        Every process calls it. A replica with a process group of its own may lack its files, and all then continue from
        the first replica's.

        Args:
            directory: This machine's checkpoint, or None if it has none.
            steps: The step count to restart at if the checkpoint has no state of local steps.
            strict: Whether every replica must have its files. It applies only in a process group that spans the
                replicas.
            epoch: The epoch to restart at in that case, if the framework knows it.
        """
        self.framework_state.forget()

        # Find out whether any process of this group has files. A machine that lacks them has to take part too.
        has_files = directory is not None and LocalSteps.has_checkpoint(directory)
        processes_with_files = torch.tensor([int(has_files)], device=self._device)
        if dist.is_initialized():
            dist.all_reduce(processes_with_files)

        # The first replica's checkpoint decides for all.
        name = "" if directory is None else directory.name
        own_checkpoint = first_checkpoint = _ResumedCheckpoint(
            name, bool(processes_with_files), steps, epoch, self.handle.schedules.positions()
        )
        if not self.local.group_spans_replicas:
            first_checkpoint = _ResumedCheckpoint(
                *self.handle.first_replica_value(own_checkpoint, "the checkpoint") or own_checkpoint
            )
            strict = False

        if first_checkpoint.has_state:
            directory = directory or Path(first_checkpoint.name)  # for the message about this replica's missing file
            self.local.load_checkpoint(directory, *self._framework.replica_state(), strict=strict)
        else:
            self._restart(
                str(directory or f"worker 0's {first_checkpoint.name}"), first_checkpoint.steps, first_checkpoint.epoch
            )

        # This replica's framework has not loaded the schedulers of that step.
        if own_checkpoint.name != first_checkpoint.name:
            self.handle.adopt_schedules(first_checkpoint.scheduler_positions)

    def save_dict(self, collective: bool) -> Mapping[str, object] | None:
        """Return the state of local steps for a checkpoint that is one file. It is complete only on rank 0.

        A replica with a process group of its own saves only its own part, and waits for no other. Returns None, with a
        warning, if the call is not `collective` or another run has begun.
        """
        if collective and self.is_open:
            if self.local.group_spans_replicas:
                return self.local.checkpoint_dict(*self._framework.replica_state())

            # Write this replica's files to a temporary folder, and gather their bytes from its processes.
            with tempfile.TemporaryDirectory(prefix="framework_checkpoint.") as folder:
                self.save(Path(folder))
                files = {
                    path.name: torch.from_numpy(np.fromfile(path, np.uint8)) for path in Path(folder).glob(PATTERN)
                }
            parts = gather_states(files, self._device)
            return {"version": VERSION, "files": {name: data for part in parts for name, data in part.items()}}

        if not dist.is_initialized() or dist.get_rank() == 0:
            reason = "another training run has begun" if collective else "the ranks do not save it at the same step"
            log.warning("this checkpoint lacks the outer optimizer and the other replicas, because %s", reason)
        return None

    def restore_dict(self, state: Mapping[str, Any] | None, steps: int = 0) -> None:
        """Load a result of `save_dict`, or restart at `steps` from the model if the checkpoint has no state.

        A replica with a process group of its own may have no state, or that of another step. The first replica's
        checkpoint then decides for all.
        """
        self.framework_state.forget()

        has_state = state is not None
        strict = self.local.group_spans_replicas
        if not self.local.group_spans_replicas:
            state = state or {"version": VERSION, "files": {}}
            has_state = bool(state.get("files"))
            has_state, steps = self.handle.first_replica_value([has_state, steps], "the checkpoint") or (False, steps)

        if state is not None and has_state:
            self.local.load_checkpoint_dict(state, *self._framework.replica_state(), strict=strict)
            self.mark_unfinished()
        else:
            self._restart("the checkpoint", steps)

    def _restart(self, source: str, steps: int, epoch: float | None = None) -> None:
        """Restart local steps at `steps` from worker 0's model, and tell the user that it comes from `source`.

        `epoch` is the position in the shared data, if there is any.
        """
        self.local.restart(steps, epoch=epoch if steps and self.loader is not None else None)
        place = "" if self.loader is None else f", epoch {self.loader.epoch:.3g}"
        inform("local steps begin with worker 0's model from %s, at step %d%s", source, steps, place)


def _origin_of(local: LocalSteps) -> Origin:
    """Return where the state of a new `LocalSteps` has come from. It is the same in all processes of the replica."""
    if local.kvstore.replaces:
        return Origin.RUNNING_JOB
    return Origin.CHECKPOINT if local.kvstore.joined_at else Origin.SCRIPT
