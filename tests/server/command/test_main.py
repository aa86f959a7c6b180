"""`python -m kvstore.server` is the command."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]


def test_module_runs_as_the_command() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "kvstore.server", "--help"], capture_output=True, text=True, timeout=60, check=True
    )
    assert done.stdout.startswith("Usage: gradkv ")


def test_launch_runs_with_closed_standard_streams() -> None:
    """As some supervisors start programs."""
    launch = '"$0" -m kvstore.server launch -n 1 -- "$0" -c "import kvstore; kvstore.create(\'dist_sync\').close()"'
    command = ["sh", "-c", f"{launch} <&- >&-", sys.executable]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
