"""Decides what a job does about a framework's checkpoint that is incomplete, because a machine was lost while saving.

Nothing is deleted or renamed here.
"""

from __future__ import annotations

import zipfile
from pathlib import Path

from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.checkpoint.start import Origin
from kvstore.errors import CheckpointError
from kvstore.terminal import inform

_PICKLE_START = b"\x80"
"""The first byte of PyTorch's format from before zip files."""


class _IncompleteError(CheckpointError, FileNotFoundError):
    """The error for an incomplete checkpoint of a framework.

    It is also a FileNotFoundError, like the framework's own, since a script may catch that and try another checkpoint.
    """


def is_truncated(file: Path) -> bool:
    """Return whether a file of `torch.save` or safetensors exists, but is not whole. No tensor is read."""
    if not file.is_file():
        return False

    if file.suffix == ".safetensors":
        # The library that wrote such a file depends on safetensors, so it is installed.
        from safetensors import SafetensorError, safe_open

        try:
            with safe_open(file, framework="pt"):
                return False
        except SafetensorError:
            return True

    # `torch.save` writes a zip file, whose directory is at its end.
    with file.open("rb") as content:
        return content.read(1) != _PICKLE_START and not zipfile.is_zipfile(content)


def first_checkpoint_loads(run: LocalRun, flaw: str | None, script_counts: bool = False) -> bool:
    """Return whether the first worker's checkpoint is complete. If not, the job uses its periodic checkpoint.

    Every process calls it once `resumes_from_framework` has returned True.

    Args:
        run: The run that is about to resume.
        flaw: A sentence that names this machine's checkpoint and the file that it lacks, or None.
        script_counts: Whether the script may take its step from that checkpoint's name.

    Raises:
        CheckpointError: In all processes, if the job cannot do without that checkpoint.
    """
    local = run.local
    first_flaw, script_counts = run.handle.first_replica_value([flaw, script_counts], "the flaw") or (None, False)

    # The first machine's checkpoint is complete. Others may lack files, unless one process group spans them.
    if first_flaw is None:
        if flaw is not None and local.group_spans_replicas:
            raise _IncompleteError(f"{flaw}: replace it with a copy of the first machine's")
        return True

    # Otherwise the job needs a periodic checkpoint to continue from.
    if run.origin is Origin.SCRIPT:
        reason = "The job has no periodic checkpoint"
    elif script_counts:
        reason = f"The job is at step {local.steps}, but the script may count its steps from that name"
    else:
        inform("the first worker's checkpoint is not used, so the job continues at its step %d", local.steps)
        return False
    raise _IncompleteError(
        f"on the first machine, {first_flaw}. {reason}: move that checkpoint out of its folder, and start the job "
        "again from an earlier checkpoint or without one"
    )
