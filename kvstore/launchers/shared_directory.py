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
"""Seconds within which a network file system must show a new file, unless half the job's timeout is shorter."""


@contextlib.contextmanager
def marked(job: Job) -> Iterator[None]:
    """Keep a marker file with the job's `resume` value in its checkpoint directory during the block.

    Raises `CheckpointError` if the directory is not writable.
    """
    path = _marker(job)
    try:
        path.write_text(json.dumps(job["resume"]))
    except OSError as error:
        message = f"the checkpoint directory {path.parent} is not writable: {error}"
        raise CheckpointError(message, path=str(path.parent)) from error

    try:
        yield
    finally:
        path.unlink(missing_ok=True)


def read_marker(job: Job, timeout: float) -> str:
    """Wait for rank 0's marker in the checkpoint directory, and return the KVSTORE_RESUME that it holds.

    Call this once the job's scheduler listens. Raises `CheckpointError` if the marker does not appear within half of
    `timeout`, or within `VISIBLE_WITHIN` seconds.
    """
    path = _marker(job)
    deadline = time.monotonic() + min(timeout / 2, VISIBLE_WITHIN)
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, ValueError):  # The file is not there yet, or is partly written.
            os.listdir(path.parent)  # noqa: PTH208  # This makes NFS forget that the file did not exist.
            return str(json.loads(path.read_text()))
        time.sleep(RETRY)

    raise CheckpointError(
        f"the checkpoint directory {path.parent} on {socket.gethostname()} is not the one that rank 0 sees, so no "
        "checkpoint would be complete: set KVSTORE_CHECKPOINT_DIR to a directory that all machines share",
        path=str(path.parent),
    )


def _marker(job: Job) -> Path:
    """Return the path of the job's marker file in its checkpoint directory.

    It is named like a checkpoint's temporary file, so the next job removes a marker that a killed job has left.
    """
    return Path(job["checkpoint_dir"]) / f".gradkv-start-{job['job']}.tmp"
