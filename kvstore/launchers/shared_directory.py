"""Checks at the start of a job that its machines see the same checkpoint directory.

A checkpoint whose parts lie on different disks is never complete. So rank 0 leaves a marker file in the directory until
all workers have joined, and the others look for it. The marker says which checkpoint the job resumes from.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

from kvstore.errors import CheckpointError
from kvstore.launchers.place import RETRY, Job

VISIBLE_WITHIN = 30.0
"""Seconds after which a network file system must show a new file, unless the job's timeout is shorter."""


@contextlib.contextmanager
def marked(job: Job) -> Iterator[None]:
    """Keep the marker in the job's checkpoint directory during the block. Raises CheckpointError."""
    path = _marker(job)
    try:
        path.write_text(json.dumps(job["resume"]))
    except OSError as error:
        text = f"the checkpoint directory {path.parent} is not writable: {error}"
        raise CheckpointError(text, path=str(path.parent)) from error
    try:
        yield
    finally:
        path.unlink(missing_ok=True)


def read_marker(job: Job, timeout: float) -> str:
    """Return the job's KVSTORE_RESUME, once its scheduler listens. Raises CheckpointError if the marker is not seen."""
    path = _marker(job)
    deadline = time.monotonic() + min(timeout / 2, VISIBLE_WITHIN)
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, ValueError):  # not there yet, or partly written
            os.listdir(path.parent)  # makes NFS forget that the file did not exist  # noqa: PTH208
            return str(json.loads(path.read_text()))
        time.sleep(RETRY)
    raise CheckpointError(
        f"the checkpoint directory {path.parent} on {socket.gethostname()} is not the one that rank 0 sees, so no "
        "checkpoint would be complete: set KVSTORE_CHECKPOINT_DIR to a directory that all machines share",
        path=str(path.parent),
    )


def _marker(job: Job) -> Path:
    """It is named like a temporary file of a checkpoint, so the next job removes one that a killed job left."""
    return Path(job["snapshot_dir"]) / f".gradkv-start-{job['job']}.tmp"
