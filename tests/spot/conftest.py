import subprocess
import tempfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.launched import PIPES, Command


@pytest.fixture(scope="session")
def python(preloaded):
    """As `preloaded`, with all frameworks and compiled kernels. Other tests' programs must not find TRL imported."""
    for package in ("lightning", "peft", "trl"):
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed: scripts/test installs it")
    *client, _shared_socket = preloaded
    with tempfile.TemporaryDirectory() as folder:
        own_socket = str(Path(folder, "socket"))
        command = [*preloaded, Path(__file__).with_name("fork_server.py"), own_socket]
        with subprocess.Popen(command, **PIPES) as server:  # it ends when its input does
            Command(server).expect("^listening")
            yield [*client, own_socket]
