"""The life cycle of local steps: one `LocalSteps` for each training run of a framework.

A framework assumes that its process group is the whole job. Under `gradkv launch` that group is only one replica, and
replicas come and go. `LocalTraining` bridges this gap for all frameworks. A binding calls, in this order:

1. `start`, which joins the job.
2. `register`, so that periodic checkpoints have the optimizers, and the schedulers follow the job's step.
3. `share_data`, if the user has asked for it or `data_default` decides so.
4. `include_framework_state`.
5. `resumes_from_framework`, and `restore` if that returns True.

From then on the binding copies `local.steps` into the framework's counter, since the job's step may jump. It calls
`begin_step` before each step, passes the losses to `record_loss`, and ends the framework's loop if `local.should_stop`.
"""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from kvstore import joined
from kvstore.bindings.frameworks.data_default import explain_default
from kvstore.bindings.frameworks.framework_state import FrameworkState
from kvstore.bindings.frameworks.life_cycle import LifeCycle, TrainingRunSpec, warn_of_single_process
from kvstore.bindings.frameworks.randomness import OwnRandomness
from kvstore.bindings.frameworks.wrappers import ddp_around, inner_optimizers, unwrapped
from kvstore.bindings.torch.checkpoint.gather import gather_states
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.binding import handle_of
from kvstore.bindings.torch.local_steps.checkpoint.file_names import PATTERN, VERSION
from kvstore.bindings.torch.local_steps.closing import LocalStepsCloser
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.bindings.torch.local_steps.framework_handle import FrameworkHandle
from kvstore.bindings.torch.model.parameters import Exclusion
from kvstore.bindings.torch.model.sharding import independent_replicas
from kvstore.errors import ConfigError, ParameterError
from kvstore.factory import store_name
from kvstore.local_steps.settings import Interface, Settings, names_of
from kvstore.terminal import inform
from kvstore.wording import is_configured_by_launcher, setting

log = logging.getLogger("kvstore")

_using_job: list[LocalStepsCloser] = []
"""The closer of the `LocalSteps` that uses the job's servers, if any. The servers serve only one at a time.

It is closed only by the next run, since a program may save after training. Until then only the script's own objects
keep that `LocalSteps` and its model alive.
"""
_FROM_FRAMEWORK = ("optimizer", "ddp")
"""The arguments of `LocalSteps` that are not settings, because each run has its own."""


class _ResumedCheckpoint(NamedTuple):
    """The checkpoint from which a replica's framework has resumed."""

    name: str
    has_state: bool
    """Whether the checkpoint has the files of `LocalSteps`."""
    steps: int
    epoch: float | None
    scheduler_positions: list[int]


class LocalTraining(LifeCycle):
    """The life cycle of local steps: it creates, steps, saves and finishes a `LocalSteps` for a framework.

    Attributes:
        settings: The validated settings, with their defaults.
        given: The names of the settings that the user has passed.
        local: The `LocalSteps` of the current or last run.
        loader: That run's result of `share_data`, if any.
        notes: The `note` that each replica passed to the last `finish`.
        unfinished: Whether the replicas have trained since the last `finish`, so that their models may differ.
        has_caught_up: Whether this replica joined the rounds in the last step, or was late for one.
    """

    local: LocalSteps

    def __init__(self, arguments: Mapping[str, Any], interface: Interface = Interface.TORCH) -> None:
        """Validate `arguments`, the settings that the user has given to this `interface`. Raises ParameterError.

        No job is joined, and no `LocalSteps` is created, until `start`.
        """
        for name in _FROM_FRAMEWORK:
            if name in arguments:
                text = f"{name} is not a setting here, because the binding takes it from the framework: remove it"
                raise ParameterError(text, parameter=name)

        # Copy mappings, and materialize an iterator such as `head.parameters()`, which is read more than once.
        arguments = {name: dict(value) if isinstance(value, Mapping) else value for name, value in arguments.items()}
        if isinstance(arguments.get("exclude"), Iterator):
            arguments["exclude"] = list(arguments["exclude"])

        self.settings = Settings.parse(arguments, interface)
        self.given = set(arguments)
        self._interface = interface
        self.loader: SharedLoader | None = None
        self._randomness: OwnRandomness | None = None
        self.unfinished = False
        self.has_caught_up = False
        self.notes: dict[int, Any] = {}
        self._follows_round = False
        """Whether a round began in the last step. `step` sets it, and the next `begin_step` clears it."""
        self._finished_at: int | None = None
        """The step of the last `finish`, or None if this run has not finished."""
        self._open: list[LocalStepsCloser] = []
        """The closer of `local`, as the list's only entry, until another run closes it."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the settings that the user has given, so that a copy takes no part in a run."""
        return LocalTraining, (self.settings.values_of(self.given), self._interface)

    @property
    def handle(self) -> FrameworkHandle:
        """The internal `FrameworkHandle` of `local`."""
        return handle_of(self.local)

    @property
    def has_store(self) -> bool:
        """Whether `start` will begin a run. It does not in a single process without a launcher.

        It is True if the user has passed a store or named a local one, if there is a launcher or a process group, or if
        this process has already joined the named store.
        """
        name = self._job_store_name
        return name is None or LocalSteps.has_job() or bool(joined(name))

    @property
    def _job_store_name(self) -> str | None:
        """The name of the distributed store to open, or None if the user has passed a store or named a local one."""
        store = self.settings.kvstore
        if isinstance(store, str) and store_name(store).startswith("dist_"):
            return store
        return None

    def own_tensors(self, module: torch.nn.Module) -> set[int]:
        """Return the `id` of each tensor of `module` that the setting `exclude` selects."""
        return Exclusion(self.settings.exclude).select(module)

    def start(self, training: TrainingRunSpec, **defaults: Any) -> bool:
        """Close the previous run's `LocalSteps`, and create one for `training`, which joins the job.

        `defaults` are settings that depend on the run, and apply unless the user has given them. Returns False, with a
        warning, in a single process. Raises the errors of `LocalSteps`.
        """
        self.loader = self._finished_at = self._randomness = None
        self._follows_round = False
        if not self.has_store:
            warn_of_single_process(training.remedy)
            return False

        # The job's servers serve one `LocalSteps`, so also close one that another life cycle has left open.
        if self._job_store_name is not None:
            self._open = _using_job
        while self._open:
            self._open.pop().close()

        defaults = {name: value for name, value in defaults.items() if name not in self.given}
        with ExitStack() as stack:
            stack.enter_context(independent_replicas(training.model))
            # The keys are named after the inner module, so that checkpoints do not depend on the wrappers.
            self.local = LocalSteps(
                unwrapped(training.model),
                optimizer=inner_optimizers(training.optimizers()),
                ddp=training.ddp or None,  # With None, it refuses a wrapper that the model does not show.
                **self.settings.values_of(names_of(Interface.TORCH)) | defaults,
            )

            # The context stays open until the run ends, or is closed here if `LocalSteps` raises.
            training.cleanup.push(stack.pop_all())

        self._open.append(self.handle.closing)
        self._training = training
        self.unfinished = False
        return True

    def register(self, stateful_objects: Iterable[Any]) -> None:
        """Include the framework's optimizers and schedulers in periodic checkpoints, and load their state from one.

        Objects that are already registered are skipped.
        """
        for stateful in self.handle.unregistered(stateful_objects):
            self.local.register_state(stateful)

    def include_framework_state(self, parts: Callable[[], Mapping[str, Any]]) -> dict[str, Any]:
        """Put the result of `parts()` into periodic checkpoints, and return the saved parts if this replica resumes.

        The result is empty if it does not.
        """
        self._framework_state = FrameworkState(self.handle, parts)
        return self._framework_state.register()

    def share_data(self, loader: Any, **arguments: Any) -> SharedLoader:
        """Call `LocalSteps.share_data`, and keep and return its loader.

        With several replicas, each also gets its own random numbers from now on.
        """
        try:
            with explain_default(self._interface in Interface.CALLBACKS and self.settings.share_data is None, loader):
                self.loader = self.local.share_data(loader, **arguments)
        except ParameterError as error:
            if not is_configured_by_launcher() or setting("share_data", False) in str(error):
                raise
            # A tool's user may be unable to change its loader.
            advice = f"With {setting('share_data', False)}, each machine reads its own data, with its own data_seed"
            raise ParameterError(f"{error}. {advice}", **error.facts) from None

        if self.local.num_slots > 1:
            gather = self.handle.replica_group.all_gather_bytes
            self._randomness = randomness = OwnRandomness(self.local.replica, self._training.device, gather)
            self.loader.before_step = lambda: randomness.seed_stage("loading", self.local.steps)
        return self.loader

    @property
    def speaks_for_job(self) -> bool:
        """Whether this is the one process that prints what concerns the whole job at its start."""
        return self.local.replica == 0 and self.handle.replica_group.position == 0 and not self.local.kvstore.replaces

    @property
    def continues_job(self) -> bool:
        """Whether this process has the job's state already, so that no checkpoint of the framework may replace it.

        So it is True for a replacement worker, and with shared data also if the job has resumed or was already under
        way.

        A script that reads the data itself knows its position only from the framework's checkpoint. So for such a
        script that checkpoint takes precedence over a periodic one.
        """
        # `replaces` is true for a replacement worker. `joined_at` is nonzero if the job was already running or
        # resumed.
        store = self.local.kvstore
        return bool(store.replaces or (store.joined_at and self.loader is not None))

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
        store = self.local.kvstore
        steps = self.local.steps
        if self.loader is not None or store.replaces or not store.joined_at:
            return

        # With `balance`, a run ends only at the next round.
        if steps >= last_step + self.local.sync_every:
            raise ConfigError(
                f"the checkpoint is at step {steps}, but this run ends at step {last_step}: train for more steps, or "
                "choose an empty --checkpoint-dir for a new training"
            )

    @property
    def is_at_round(self) -> bool:
        """Whether a round has begun in the last step."""
        return self.local.steps + self.local.sync_every == self.local.next_round

    @property
    def uneven_settings(self) -> list[str]:
        """The names among "balance" and "round_deadline" that are set. With them, replicas differ in their steps."""
        return [name for name in ("balance", "round_deadline") if getattr(self.settings, name)]

    def update_optimizers(self) -> None:
        """Add any optimizers that the framework has gained during the run to `local`, before their first step.

        It passes all of the framework's present optimizers. It does nothing if the run is closed.
        """
        if self.handle.closing in self._open:
            self.local.add_optimizer(*inner_optimizers(self._training.optimizers()))

    def add_ddp(self, model: torch.nn.Module) -> None:
        """Add the DDP wrapper of `model` to `local`, if the framework has wrapped this run's model during the run."""
        if unwrapped(model) is unwrapped(self._training.model) and self.handle.closing in self._open:
            for ddp in ddp_around(model):
                self.local.add_ddp(ddp)

    def begin_step(self) -> None:
        """Prepare the next step, once the framework is done with the last one.

        It updates the framework's state for a periodic checkpoint, agrees on the optimizer's settings after a resume,
        and seeds this replica's generators. Further calls within one step do nothing.
        """
        follows_round = self._follows_round
        self._follows_round = False

        self._framework_state.begin_step(follows_round)
        self.handle.agree_on_optimizer_settings()
        if self._randomness is not None:
            self._randomness.seed_stage("training", self.local.steps)

    def record_loss(self, loss: Any) -> None:
        """Record a batch's loss if it is a tensor of one element and the run is open, and otherwise ignore it.

        In manual optimization, the framework may pass anything.
        """
        if isinstance(loss, torch.Tensor) and loss.numel() == 1 and self.handle.closing in self._open:
            self.local.record_loss(loss)

    def step(self) -> None:
        """Count an optimizer step, which may run a round, and update `unfinished` and `has_caught_up`."""
        self.unfinished = True
        jumps = self.handle.step_jumps
        self.local.step()
        self.has_caught_up = self.handle.step_jumps > jumps
        self._follows_round = self.is_at_round

    def finish(self, is_asked: bool = True, note: Any = None) -> None:
        """Give all processes one model by a last round, and exchange the replicas' notes.

        Args:
            is_asked: Whether a callback or the script has asked to stop. Otherwise the framework's loop has merely
                ended, which without shared data does not stop the other replicas.
            note: A value that fits JSON. All replicas find it in `notes` afterwards.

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
        self.notes = {replica: pair[0] for replica, pair in received.items()}
        if self._randomness is not None:
            self._randomness.after_training(received[0][1] if 0 in received else None)

        self.unfinished = False
        self._finished_at = local.steps

    def abandon(self) -> None:
        """Close the current run without a last round, as after it has diverged. Every process calls it.

        The job then no longer counts this replica as interrupted, so the script may begin another run, or exit.
        """
        while self._open:
            self._open.pop().close()
        self.unfinished = False

    def stats(self) -> dict[str, Any]:
        """Return the cumulative communication counters of the current `LocalSteps`."""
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
        self.local.save_checkpoint(directory, *self._training.replica_state(), strict=strict)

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
        self._framework_state.forget()

        # Find out whether any process of this group has files. A machine that lacks them has to take part too.
        has_files = directory is not None and LocalSteps.has_checkpoint(directory)
        processes_with_files = torch.tensor([int(has_files)], device=self._training.device)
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
            self.local.load_checkpoint(directory, *self._training.replica_state(), strict=strict)
        else:
            self._restart(
                str(directory or f"worker 0's {first_checkpoint.name}"), first_checkpoint.steps, first_checkpoint.epoch
            )

        # This replica's framework has not loaded the schedulers of that step.
        if own_checkpoint.name != first_checkpoint.name:
            self.handle.adopt_schedules(first_checkpoint.scheduler_positions)

    def save_dict(self, collective: bool) -> dict[str, Any] | None:
        """Return the state of local steps for a checkpoint that is one file. It is complete only on rank 0.

        A replica with a process group of its own saves only its own part, and waits for no other. Returns None, with a
        warning, if the call is not `collective` or another run has begun.
        """
        if collective and self.handle.closing in self._open:
            if self.local.group_spans_replicas:
                return self.local.checkpoint_dict(*self._training.replica_state())

            # Write this replica's files to a temporary folder, and gather their bytes from its processes.
            with tempfile.TemporaryDirectory(prefix="framework_checkpoint.") as folder:
                self.save(Path(folder))
                files = {
                    path.name: torch.from_numpy(np.fromfile(path, np.uint8)) for path in Path(folder).glob(PATTERN)
                }
            parts = gather_states(files, self._training.device)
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
        self._framework_state.forget()

        has_state = state is not None
        strict = self.local.group_spans_replicas
        if not self.local.group_spans_replicas:
            state = state or {"version": VERSION, "files": {}}
            has_state = bool(state.get("files"))
            has_state, steps = self.handle.first_replica_value([has_state, steps], "the checkpoint") or (False, steps)

        if state is not None and has_state:
            self.local.load_checkpoint_dict(state, *self._training.replica_state(), strict=strict)
            self.unfinished = True
        else:
            self._restart("the checkpoint", steps)

    def _restart(self, source: str, steps: int, epoch: float | None = None) -> None:
        """Restart local steps at `steps` from worker 0's model, and tell the user that it comes from `source`.

        `epoch` is the position in the shared data, if there is any.
        """
        self.local.restart(steps, epoch=epoch if steps and self.loader is not None else None)
        place = "" if self.loader is None else f", epoch {self.loader.epoch:.3g}"
        inform("local steps begin with worker 0's model from %s, at step %d%s", source, steps, place)
