"""Words a remedy for the user who reads it: the author of a script, or someone who runs `launch --local-steps`."""

from __future__ import annotations

import json
import os
import shlex
import threading

OPTION = "--local-steps-option"
SCRIPT_HAS_CALLBACK = threading.Event()
"""The script has created its own callback, to which the option does not apply."""


def is_unchanged_command() -> bool:
    """Whether this process belongs to a job of `launch --local-steps`, whose user may have no script to edit."""
    return bool(os.environ.get("KVSTORE_LOCAL_STEPS")) and not SCRIPT_HAS_CALLBACK.is_set()


def setting(name: str, value: object) -> str:
    """Return a setting of local steps as the user types it: `delay='auto'`, or `--local-steps-option delay=auto`."""
    if not is_unchanged_command():
        return f"{name}={value!r}"
    text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
    return f"{OPTION} {shlex.quote(f'{name}={text}')}"


def settings(**values: object) -> str:
    return (" " if is_unchanged_command() else ", ").join(setting(name, value) for name, value in values.items())


def remedy(*, script: str, command: str) -> str:
    """Choose between two remedies, of which the first needs a script."""
    return command if is_unchanged_command() else script


def describe_size(size: float) -> str:
    if size < 1e6:
        return f"{size / 1e3:.0f} kB"
    return f"{size / 1e6:.3g} MB" if size < 999e6 else f"{size / 1e9:,.1f} GB"
