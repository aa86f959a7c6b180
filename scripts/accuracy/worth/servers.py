"""Runs a job's scheduler and server on this machine."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import kvstore
from kvstore.config import environment_of
from kvstore.launchers.supervised import SupervisorHandle, SupervisorShare
from kvstore.server.launch.plan import new_job

TIMEOUT = 600
"""In seconds. A busy machine is no failure."""


@contextmanager
def servers(workers: int, **others: Any) -> Iterator[dict[str, Any]]:
    """Start both with these further settings, and yield the workers' settings."""
    # They must import this tree's gradkv, not an installed one or the working directory's.
    paths = [str(Path(kvstore.__file__).parents[1]), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    os.environ.update(PYTHONPATH=os.pathsep.join(dict.fromkeys(filter(None, paths))), PYTHONSAFEPATH="1")
    settings: dict[str, Any] = {"root_uri": "127.0.0.1", "root_port": 0, "num_workers": workers, "num_servers": 1}
    settings |= {"job": new_job(), "timeout": TIMEOUT, "dead_after": TIMEOUT / 2, **others}
    with ExitStack() as stack:
        if "max_workers" in settings:  # an adapter's supervisor starts no elastic job
            with socket.create_server((settings["root_uri"], 0)) as probe:
                settings["root_port"] = probe.getsockname()[1]
            for role in ("scheduler", "server"):
                environment = os.environ | environment_of(role=role, dashboard="off", **settings)
                process = subprocess.Popen([sys.executable, "-m", "kvstore.server"], env=environment)
                stack.enter_context(process)
                stack.callback(process.kill)
        else:
            supervisor = SupervisorHandle(settings, SupervisorShare(scheduler=True, servers=(0,)), timeout=TIMEOUT)
            stack.callback(supervisor.stop)
            settings |= supervisor.settings
        yield settings
