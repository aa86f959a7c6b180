"""A program of a fork server behaves as its client would have, as far as other tests rely on it."""

import os
import re
import signal
import subprocess
import sys

import pytest

from tests.launched import ROOT, Commands

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the server for gradkv's processes")

WORKER = {"DMLC_PS_ROOT_URI": "127.0.0.1"}
WAITS = """
import os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
print("pids", os.getpid(), os.getppid())
input()
"""


@pytest.fixture
def waiting():
    """Yields the command, and the program's own pid."""
    with Commands() as commands:
        command = commands.start(sys.executable, "-uc", WAITS, **WORKER)
        pid, parent = map(int, command.expect(r"pids (\d+) (\d+)").groups())
        assert parent == os.getpid()
        yield command, pid


def test_a_signal_reaches_the_program_and_its_exit_code_comes_back(waiting):
    command, pid = waiting
    assert pid != command.process.pid
    command.process.terminate()
    command.finish(7)


@pytest.mark.parametrize("victim", ["client", "program"])
def test_either_dies_with_the_other(victim, waiting):
    command, pid = waiting
    os.kill(pid if victim == "program" else command.process.pid, signal.SIGKILL)
    command.finish(-signal.SIGKILL)  # it reads until both have closed the pipe


@pytest.mark.fresh_processes
def test_the_mark_gives_ordinary_processes(waiting):
    command, pid = waiting
    assert pid == command.process.pid


def test_a_program_has_its_own_files_path_and_kernels_and_fails_by_an_exception(tmp_path):
    (tmp_path / "neighbor.py").write_text("from kvstore.compression.kernels.choose import host_backend")
    with (tmp_path / "out").open("w") as file:
        code = f"import neighbor, os; os.write({file.fileno()}, neighbor.host_backend().encode()); 1 / 0"
        variables = os.environ | WORKER | {"KVSTORE_KERNELS": "numpy"}
        options = {"env": variables, "cwd": tmp_path, "pass_fds": [file.fileno()], "capture_output": True}
        ended = subprocess.run([sys.executable, "-c", code], timeout=100, check=False, **options)
    assert ended.returncode == 1 and b"ZeroDivisionError" in ended.stderr
    assert (tmp_path / "out").read_text() == "reference"


def test_files_that_measure_or_stop_processes_use_the_mark():
    """Without it they would measure a client, and pass whatever the program does."""
    for path in (ROOT / "tests").rglob("test_*.py"):
        text = path.read_text()
        if re.search(r"memory_info|num_fds|net_connections|SIGSTOP|\.suspend\(|\.children\(r|PYTHONHASHSEED", text):
            assert "fresh_processes" in text, path
