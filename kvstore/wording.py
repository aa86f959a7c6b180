"""Phrases advice in messages for its reader: the author of a script, or a user of `launch --local-steps`."""

from __future__ import annotations

import json
import os
import shlex
import threading

OPTION = "--local-steps-option"
SCRIPT_HAS_CALLBACK = threading.Event()
"""Set once the script has created its own callback, to which `--local-steps-option` does not apply."""


def is_configured_by_launcher() -> bool:
    """Return whether `launch --local-steps` configures this process, so that its user may have no script to edit.

    It checks the environment variable `KVSTORE_LOCAL_STEPS` at each call.

    That is not so once the script has created its own callback.
    """
    return bool(os.environ.get("KVSTORE_LOCAL_STEPS")) and not SCRIPT_HAS_CALLBACK.is_set()


def setting(name: str, value: object) -> str:
    """Return a setting of local steps as the user types it: `delay='auto'`, or `--local-steps-option delay=auto`."""
    if not is_configured_by_launcher():
        return f"{name}={value!r}"
    text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
    return f"{OPTION} {shlex.quote(f'{name}={text}')}"


def settings(**values: object) -> str:
    """Return several settings of local steps as the user types them: keyword arguments, or command-line options."""
    return (" " if is_configured_by_launcher() else ", ").join(setting(name, value) for name, value in values.items())


def remedy(*, script: str, command: str) -> str:
    """Return the advice `command` under `launch --local-steps`, where there may be no script, and else `script`."""
    return command if is_configured_by_launcher() else script


def describe_size(size: float) -> str:
    """Format a number of bytes for a message, in kB, MB or GB (powers of 1000)."""
    if size < 1e6:
        return f"{size / 1e3:.0f} kB"
    return f"{size / 1e6:.3g} MB" if size < 999e6 else f"{size / 1e9:,.1f} GB"
