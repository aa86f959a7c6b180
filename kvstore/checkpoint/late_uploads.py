"""Protects periodic checkpoints on a mount that uploads in the background, such as rclone with a write cache.

There, a file is visible before the bucket has it. Deleting a file cancels its upload, and reaches the bucket
immediately. So the job writes no faster than an assumed bandwidth, and keeps some checkpoints far longer than their
upload would need.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from kvstore.checkpoint.mounts import mount_of
from kvstore.config import ENVIRONMENT, Config

ASSUMED_RATE = 5.0
"""The upload rate, in MB/s, that is assumed unless the user sets one."""
START_DELAY = 10.0
"""The assumed delay, in seconds, before an upload begins. rclone waits for 5 by default."""
UPLOAD_TIME_MARGIN = 8
"""A checkpoint counts as uploaded after this multiple of its assumed upload time."""
MIN_RETENTION_SECONDS = 120.0
"""The minimum age, in seconds, at which a checkpoint counts as uploaded."""


def upload_rate(config: Config) -> float:
    """Return the rate, in MB/s, at which the checkpoint directory uploads, or 0 if closing a file stores it.

    A joined machine, or a job without a checkpoint directory, assumes no rate, and gets 0 unless one is configured.

    A configured rate takes precedence. Otherwise it is `ASSUMED_RATE` for a mount that may upload in the background.
    """
    if config.checkpoint_upload_rate is not None:
        return config.checkpoint_upload_rate
    is_own = config.checkpoint_dir and not config.gateway  # A joined machine gets the rate from its launcher.
    return ASSUMED_RATE if is_own and mount_of(Path(config.checkpoint_dir)).may_upload_late else 0.0


def upload_seconds(size: int, rate: float) -> float:
    """Return the assumed time to upload `size` bytes at `rate` MB/s, with the start delay. It is 0 if `rate` is 0."""
    return START_DELAY + size / 1e6 / rate if rate else 0.0


def spared[T](ages: Mapping[T, float], size: int, rate: float) -> set[T]:
    """Return the checkpoints that must not be deleted: the youngest that counts as uploaded, and the next younger.

    A checkpoint counts as uploaded at `UPLOAD_TIME_MARGIN` times its assumed upload time, but not before
    `MIN_RETENTION_SECONDS`. If none does yet, only the oldest is spared.

    `ages` has each checkpoint's age in seconds, `size` is a checkpoint's size in bytes, and `rate` is in MB/s.
    """
    retention = max(UPLOAD_TIME_MARGIN * upload_seconds(size, rate), MIN_RETENTION_SECONDS)
    oldest_first = sorted(ages, key=lambda checkpoint: -ages[checkpoint])
    num_uploaded = sum(age >= retention for age in ages.values())
    return set(oldest_first[max(num_uploaded - 1, 0) : num_uploaded + 1])


def notice(directory: str, rate: float) -> str:
    """Return the message that tells the user how background uploads to `directory` limit the checkpoints."""
    return (
        f"{directory} may upload files in the background. So checkpoints are at least {START_DELAY:g} s apart, plus "
        f"{1000 / rate:.0f} s for each GB, and up to 8 are kept. That assumes an upload of {8 * rate:g} Mbit/s "
        f"({ENVIRONMENT['checkpoint_upload_rate']}; 0 for a mount without a write cache, such as gcsfuse on GKE). "
        "Let the uploads finish before you delete this machine"
    )
