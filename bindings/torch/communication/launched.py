"""Detects whether `gradkv launch` or `gradkv join` has started this process, or its `torchrun`, as one worker."""

from __future__ import annotations

import os

from kvstore.config import ENVIRONMENT
from kvstore.launchers.guard import REMOTE_MARK


def worker_name() -> str | None:
    """Return a string that identifies the launched worker, or None if gradkv did not launch this process.

    The string is built from environment variables, so child processes inherit it.
    """
    worker = os.environ.get(ENVIRONMENT["worker_id"])
    remote = os.environ.get(REMOTE_MARK)
    return f"{worker} {remote} {os.environ.get(ENVIRONMENT['local_rank'])}" if worker or remote else None
