"""Periodic checkpoints on a mount that uploads in the background, such as rclone with a write cache.

There, a file is visible before the bucket has it. Deleting a file cancels its upload, and reaches the bucket at once.
So the job writes no faster than an assumed bandwidth, and keeps some checkpoints for far longer than that would need.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TypeVar

from kvstore.checkpoint.mounts import mount_of
from kvstore.config import ENVIRONMENT, Config

T = TypeVar("T")

ASSUMED_RATE = 5.0
"""In MB/s."""
START_DELAY = 10.0
"""Seconds before an upload begins. rclone waits for 5 by default."""
MARGIN, SHORTEST_RETENTION = 8, 120.0
"""A checkpoint counts as uploaded after so many times its assumed upload, but no sooner than these seconds."""


def upload_rate(config: Config) -> float:
    """Return the MB/s at which the checkpoint directory uploads, or 0 if a file is stored once it is closed."""
    if config.checkpoint_upload_rate is not None:
        return config.checkpoint_upload_rate
    is_own = config.snapshot_dir and not config.gateway  # a joined machine is told by its launcher
    return ASSUMED_RATE if is_own and mount_of(Path(config.snapshot_dir)).may_upload_late else 0.0


def upload_seconds(size: int, rate: float) -> float:
    return START_DELAY + size / 1e6 / rate if rate else 0.0


def spared(ages: Mapping[T, float], size: int, rate: float) -> set[T]:
    """Return the youngest checkpoint that counts as uploaded, and the one that will do so next."""
    retention = max(MARGIN * upload_seconds(size, rate), SHORTEST_RETENTION)
    oldest_first = sorted(ages, key=lambda checkpoint: -ages[checkpoint])
    uploaded = sum(age >= retention for age in ages.values())
    return set(oldest_first[max(uploaded - 1, 0) : uploaded + 1])


def notice(directory: str, rate: float) -> str:
    return (
        f"{directory} may upload files in the background. So checkpoints are at least {START_DELAY:g} s apart, plus "
        f"{1000 / rate:.0f} s for each GB, and up to 8 are kept. That assumes an upload of {8 * rate:g} Mbit/s "
        f"({ENVIRONMENT['checkpoint_upload_rate']}; 0 for a mount without a write cache, such as gcsfuse on GKE). "
        "Let the uploads finish before you delete this machine"
    )
