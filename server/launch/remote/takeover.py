"""The command with which a joined machine takes over a job whose first machine is gone. Pure.

It has only what a token may set, and the machine's own command. So a forged launcher cannot make a user run code.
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

_WITH_OPTION = (ENVIRONMENT["snapshot_dir"], ENVIRONMENT["snapshot_every"])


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
    """`config` and `environment` are the worker's. `survivors`: the remote workers of a job of fixed size.

    The checkpoint directory is a new one, since the old first machine may come back to a shared one. On a shared
    mount it lies within the old one, which may be the mount's root.
    """
    old = Path(config.snapshot_dir)
    directory = old / f"takeover-{copy.job}" if has_shared_mount else f"{old.name or 'checkpoints'}-{copy.job}"
    workers = max(config.min_workers, 1) if config.max_workers else survivors
    # `launch` refuses a minimum above its workers. An elastic job's minimum is 1 without the option.
    min_workers = None if config.max_workers and config.min_workers <= 1 else min(config.min_workers, workers)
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
        "--checkpoint-every": config.snapshot_every,
    }
    words = ["gradkv", "launch", *_local_steps_options(config.local_steps)]
    words += [str(word) for option, value in options.items() if value for word in (option, value)]
    words += ["--no-token"] if hides_token else []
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
    with suppress(ValueError, AttributeError):  # '' is a job without the flag; a worker refuses any other text
        given = [f"{name}={_as_option(value)}" for name, value in json.loads(settings).items()]
        return ["--local-steps", *(word for option in given for word in ("--local-steps-option", option))]
    return []


def _as_option(value: object) -> str:
    return value if isinstance(value, str) and value.isalpha() else json.dumps(value, separators=(",", ":"))
