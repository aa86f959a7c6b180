"""Detects whether `gradkv launch` or `gradkv join` has started this process, or its `torchrun`, as one worker."""

from __future__ import annotations

import os

from kvstore.config import ENVIRONMENT
from kvstore.launchers.guard import REMOTE_MARK


def worker_name() -> str | None:
    """Return a string that identifies the launched worker, or None if gradkv did not launch this process.

    The string joins the worker ID, the value of `REMOTE_MARK` and the local rank, and is None if the first two are
    unset. They are environment variables, so child processes inherit it.
    """
    worker = os.environ.get(ENVIRONMENT["worker_id"])
    remote = os.environ.get(REMOTE_MARK)
    return f"{worker} {remote} {os.environ.get(ENVIRONMENT['local_rank'])}" if worker or remote else None
