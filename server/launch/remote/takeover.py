"""Builds the command with which a joined machine takes over a job whose first machine is gone.

The command contains only the settings that a token may set, and the machine's own worker command. So a forged launcher
cannot make a user run code.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.config import ENVIRONMENT, Config
from kvstore.server.launch.plan import JOIN_TIMEOUT, SET_BY_LAUNCHER
from kvstore.server.launch.remote.token import settings_in

if TYPE_CHECKING:
    from kvstore.checkpoint.periodic import PeriodicCheckpoint

_WITH_OPTION = (ENVIRONMENT["checkpoint_dir"], ENVIRONMENT["checkpoint_every"])
"""The variables that the command sets through options of their own, and so not through `--env`."""


def takeover_command(
    config: Config,
    environment: Mapping[str, str],
    command: Sequence[str],
    copy: PeriodicCheckpoint,
    survivors: int,
    gpus_per_worker: int = 0,
    has_shared_mount: bool = False,
    hides_token: bool = False,
) -> str:
    """Return the `gradkv launch` command line that resumes the job on this machine from the checkpoint `copy`.

    The command names a new checkpoint directory, since the old first machine may come back to a shared one. On a shared
    mount, the new directory lies within the old one, which may be the mount's root.

    Args:
        config: The worker's settings.
        environment: The worker's environment, whose job settings are passed on with `--env`.
        command: The worker's program and arguments.
        copy: This machine's copy of a checkpoint.
        survivors: The number of remote workers in a job of fixed size, which becomes the new job's size.
        gpus_per_worker: The `--gpus-per-worker` of this `join`.
        has_shared_mount: Whether the old checkpoint directory is on a shared file system.
        hides_token: Whether to add `--no-token`.
    """
    old_directory = Path(config.checkpoint_dir)
    directory = (
        old_directory / f"takeover-{copy.job}"
        if has_shared_mount
        else f"{old_directory.name or 'checkpoints'}-{copy.job}"
    )
    workers = max(config.min_workers, 1) if config.max_workers else survivors
    # `launch` refuses a minimum above its workers. An elastic job's minimum is 1 without the option.
    min_workers = None if config.max_workers and config.min_workers <= 1 else min(config.min_workers, workers)

    # This machine runs one worker, and the others join it. An option whose value is 0 or None is omitted.
    options = {
        "-n": workers,
        "--remote-workers": workers - 1,
        "--max-workers": config.max_workers,
        "--min-workers": min_workers,
        "--servers": config.num_servers if config.num_servers > 1 else None,
        "--port": config.root_port,
        "--gpus-per-worker": gpus_per_worker,
        "--resume": copy.folder,
        "--checkpoint-dir": directory,
        "--checkpoint-every": config.checkpoint_every,
    }
    words = ["gradkv", "launch", *_local_steps_options(config.local_steps)]
    words += [str(word) for option, value in options.items() if value for word in (option, value)]
    words += ["--no-token"] if hides_token else []

    # Pass the remaining job settings with `--env`. The upload rate applies only to the old, shared directory.
    variables = settings_in(environment)
    if not has_shared_mount:
        variables.pop(ENVIRONMENT["checkpoint_upload_rate"], None)
    if (name := ENVIRONMENT["join_timeout"]) in environment and environment[name] not in ("", JOIN_TIMEOUT):
        variables[name] = environment[name]
    for name, value in variables.items():
        if name not in (*SET_BY_LAUNCHER, *_WITH_OPTION):
            words += ["--env", f"{name}={value}"]

    return shlex.join([*words, "--", *command])


def _local_steps_options(settings: str) -> list[str]:
    """Return the `--local-steps` arguments that reproduce the JSON `settings`, or [] if they cannot be parsed.

    They are `--local-steps`, and then `--local-steps-option NAME=VALUE` for each setting.
    """
    # A job without the flag has '' here. A worker refuses any other text that cannot be parsed.
    with suppress(ValueError, AttributeError):
        assignments = [f"{name}={_as_option(value)}" for name, value in json.loads(settings).items()]
        return ["--local-steps", *(word for option in assignments for word in ("--local-steps-option", option))]
    return []


def _as_option(value: object) -> str:
    """Format a value for `--local-steps-option`: a word of letters as it is, and anything else as compact JSON."""
    return value if isinstance(value, str) and value.isalpha() else json.dumps(value, separators=(",", ":"))
