"""Resumes a worker's Trainer: chooses the checkpoint that it loads, and continues its own data at the job's step.

The Trainer writes and deletes its checkpoints file by file, so a machine that is lost may leave an incomplete one. It
also loads a checkpoint before it joins the job, although the job may not use it. All machines run one command, and each
must be able to run it again, whatever is on its disk. Nothing is deleted or renamed here.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvstore.bindings.frameworks.incomplete import is_truncated
from kvstore.bindings.huggingface.internals import (
    Checkpoint,
    TrainerRun,
    begin_epoch,
    loads_standard_weights,
    run_epoch_from,
)
from kvstore.bindings.huggingface.publishing import own_worker
from kvstore.bindings.torch.local_steps.checkpoint.file_names import OUTER, PATTERN, file_of, replicas_in
from kvstore.checkpoint.versions import versions
from kvstore.errors import NotSupportedError
from kvstore.terminal import inform

if TYPE_CHECKING:
    from transformers import Trainer

_STATE = "trainer_state.json"
"""The file that the Trainer writes last in a checkpoint."""
_WEIGHTS = (
    *("model.safetensors", "pytorch_model.bin", "model.safetensors.index.json", "pytorch_model.bin.index.json"),
    *("adapter_model.safetensors", "adapter_model.bin", "*/adapter_model.safetensors", "*/adapter_model.bin"),
    "pytorch_model_fsdp*",
)
"""The patterns of weight files. The Trainer needs a file that matches one of them."""
_OPTIONAL = ("config.json", "optimizer.pt", "optimizer.bin", "scheduler.pt", "scaler.pt", "rng_state*.pth")
"""The Trainer resumes without these files, but not with a truncated one."""


def checkpoint_to_resume(
    trainer: Trainer, requested: str | Path | bool, job_has_state: Callable[[], bool]
) -> Checkpoint:
    """Return the checkpoint that the Trainer should resume from, or None if it should load none.

    If the latest checkpoint is incomplete, an earlier complete one is chosen. If there is none, the worker takes the
    job's state where that is possible.

    Args:
        trainer: The Trainer whose output directory is searched.
        requested: The script's `resume_from_checkpoint`: a path, or True for the latest checkpoint.
        job_has_state: Returns whether this worker can continue without any checkpoint of its own. It joins the job, so
            it is called only if the answer matters.
    """
    checkpoints = _checkpoints_in(Path(trainer.args.output_dir))
    directory = next(iter(checkpoints), None) if isinstance(requested, bool) else Path(requested)

    if directory is None or not directory.exists():
        # Only the first machine needs the checkpoint. If it has none, the Trainer's own error is the right one.
        if own_worker():
            return None
        if not job_has_state():
            return requested
        inform("this machine lacks %s, so it takes the job's state", directory or "a checkpoint of the Trainer")
        return None

    flaw = _find_flaw(trainer, directory)
    if flaw is None:
        return requested

    # A script that asks for the latest checkpoint means the latest usable one. Any other is the user's own choice.
    is_latest = bool(checkpoints) and directory.samefile(checkpoints[0])
    for earlier in checkpoints[1:] if is_latest else ():
        if _find_flaw(trainer, earlier) is None:
            inform("%s is incomplete (%s), so the Trainer loads %s", directory, flaw, earlier)
            return str(earlier)

    # No usable checkpoint is left. `own_worker()` is nonzero on all workers but the first.
    if own_worker() or job_has_state():
        outcome = "this machine takes the job's state"
    elif is_latest and not _is_intact(directory / _STATE):  # The machine was lost during its first save.
        outcome = "training starts from step 0: neither this machine nor the job has an earlier checkpoint"
    else:
        # The Trainer fails to load it, with the exception that the script may expect.
        inform("%s is incomplete (%s), and the job has no checkpoint: name another one", directory, flaw)
        return requested
    inform("%s is incomplete (%s), so %s", directory, flaw, outcome)
    return None


def _checkpoints_in(output_dir: Path) -> list[Path]:
    """Return the 'checkpoint-N' directories among which `get_last_checkpoint` chooses, the latest first.

    They are found by name alone, and ordered by N. Their content is not checked.
    """
    return sorted((path for path in output_dir.glob("checkpoint-*/") if step_of(path) >= 0), key=step_of, reverse=True)


def step_of(checkpoint: Path) -> int:
    """Return the N of a directory 'checkpoint-N', or -1 for any other name."""
    step = checkpoint.name.removeprefix("checkpoint-")
    return int(step) if step.isdecimal() else -1


def _find_flaw(trainer: Trainer, directory: Path) -> str | None:
    """Return why the checkpoint cannot be loaded, or None. Files that are not read on resuming do not count.

    The flaws are a missing or truncated trainer_state.json, a truncated file of weights or other state, no weights
    where the Trainer needs them, and a checkpoint of local steps without replica 0's or the servers' file.
    """
    weights = [file for pattern in _WEIGHTS for file in directory.glob(pattern)]
    optional_files = [file for pattern in _OPTIONAL for file in directory.glob(pattern)]
    for file in (directory / _STATE, *weights, *optional_files):
        if not _is_intact(file):
            return f"{file.name} is missing or truncated"
    if not weights and loads_standard_weights(trainer):
        return "it has no weights"

    # Without any file of local steps, a checkpoint resumes like one that was written without gradkv.
    replica = min(replicas_in(directory, position=0), default=0)
    if replica == 0 and any(directory.glob(PATTERN)):
        for file in (file_of(directory, 0, position=0), file_of(directory, OUTER, position=0)):
            if not versions(file):
                return f"{file.name} is missing"
    return None


def _is_intact(file: Path) -> bool:
    """Return whether a file exists and is not truncated. An index also needs its shards. No tensor is read.

    JSON must parse, and a directory needs its `.metadata`.
    """
    if file.is_dir():  # These are FSDP2's shards, whose index is written last.
        return (file / ".metadata").exists()
    if file.suffix != ".json":
        return file.exists() and not is_truncated(file)

    # An index of sharded weights lists its shards under "weight_map". Other JSON files only have to parse.
    try:
        shards = set(json.loads(file.read_bytes()).get("weight_map", {}).values())
    except FileNotFoundError, NotADirectoryError, ValueError:
        return False
    return all(_is_intact(file.parent / shard) for shard in shards)


def continue_data_at(run: TrainerRun, step: int) -> None:
    """Make the Trainer skip the data of the first `step` steps, as `resume_from_checkpoint` would.

    This is for `share_data=False`. The Trainer skips the trained batches only for a checkpoint of its own, and counts
    them before the job is known.

    Call it before the first epoch. Raises NotSupportedError if this version of transformers does not allow it, unless
    `ignore_data_skip` is set.
    """
    if not run.around_epoch(_ResumedEpochRunner(run.trainer, step).run) and not run.trainer.args.ignore_data_skip:
        raise NotSupportedError(
            f"the job continues at step {step}, but this Trainer can only read its data from step "
            f"{run.trainer.state.global_step}, so it would repeat some samples and miss others: upgrade transformers "
            "to 5.3 or later, or set ignore_data_skip=True to read the data from its beginning"
        )


class _ResumedEpochRunner:
    """A wrapper of the Trainer's method for one epoch, which runs the epochs that follow a given step.

    It keeps its own epoch count, in place of the one in the Trainer's loop.
    """

    def __init__(self, trainer: Trainer, step: int) -> None:
        """Keep the Trainer and the number of steps to skip, and start the epoch count at 0."""
        self._trainer = trainer
        self._steps_to_skip = step
        self._epoch = 0

    def run(self, method: Callable[..., None], *, epoch: int, **arguments: object) -> None:
        """Run the next epoch with the Trainer's `method`, and any remaining epochs if `epoch` is its loop's last."""
        trainer = self._trainer
        epochs = trainer.state.num_train_epochs
        self._run_next(method, **arguments)
        # After a checkpoint that was ahead of the job, the Trainer's loop has too few epochs left.
        while epoch == epochs - 1 and self._epoch < epochs and not trainer.control.should_training_stop:
            begin_epoch(trainer)
            self._run_next(method, **arguments)

    def _run_next(self, method: Callable[..., None], **arguments: Any) -> None:
        """Run one epoch with `method`, and advance the epoch count.

        The first call skips the epochs and batches that precede the job's step. With `ignore_data_skip`, it skips only
        whole epochs.
        """
        from transformers.trainer_utils import has_length

        args = self._trainer.args
        loader = arguments["train_dataloader"]

        # Only the first call has steps to skip. A stream has no length, so its batches are skipped by reading them.
        skipped_epochs, steps = divmod(self._steps_to_skip, arguments["num_update_steps_per_epoch"])
        self._epoch += skipped_epochs
        self._steps_to_skip = 0
        if args.ignore_data_skip:
            steps = 0
        elif steps and not has_length(loader):
            arguments["train_dataloader"] = self._rest_of_stream(loader, steps)
            steps = 0

        run_epoch_from(self._trainer, method, self._epoch, steps * args.gradient_accumulation_steps, arguments)
        self._epoch += 1

    def _rest_of_stream(self, loader: Iterable[object], steps: int) -> Iterator[object]:
        """Yield the rest of an epoch of `loader`, after skipping the batches of `steps` optimizer steps.

        The skipping may take several passes, each of which advances the epoch count. The Trainer's own skipping would
        end the training after one pass.
        """
        accumulation = self._trainer.args.gradient_accumulation_steps
        while True:
            if hasattr(loader, "set_epoch"):
                loader.set_epoch(self._epoch)
            count = 0
            for count, batch in enumerate(loader, 1):
                if count > steps * accumulation:
                    yield batch

            # Stop if the stream is empty or this pass has yielded batches. Otherwise skip the remaining steps in the
            # next pass.
            if count == 0 or count > steps * accumulation:
                return
            steps -= math.ceil(count / accumulation)
            self._epoch += 1
