"""Records whether `launch --local-steps` has found a Trainer in this process, so that the flag is never ignored."""

from __future__ import annotations

import threading

from kvstore.config import Config
from kvstore.errors import ConfigError

TRAINER_FOUND = threading.Event()
"""Set once `--local-steps` has attached to a Trainer in this process."""


def check_attached(config: Config) -> None:
    """Raise ConfigError if `--local-steps` was given, but has found no Trainer in this process.

    Call this before a key is created. The launcher reports a command that creates none.
    """
    if config.local_steps and not TRAINER_FOUND.is_set():
        raise ConfigError(
            "--local-steps has found no Hugging Face Trainer to attach to, and this script uses gradkv itself: launch "
            "it without --local-steps"
        )
