"""A log file that cannot be written ends no job, and gets output again when there is room."""

from __future__ import annotations

import errno
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import pytest

from kvstore.server.launch.processes.log_file import piped_log_files
from kvstore.server.launch.processes.output import Sink

pytestmark = pytest.mark.fresh_processes

GRADKV = [sys.executable, "-m", "kvstore.server"]
WORKER = """
import os, pathlib, sys, numpy, kvstore
kv = kvstore.create("dist_sync")
kv.init("w", numpy.zeros(1))
for step in range(3):
    print("step", step, flush=True)
    print("step", step, file=sys.stderr)
    kv.pushpull("w", numpy.ones(1))
print("this is flushed at exit")
pathlib.Path(sys.argv[1], f"done {kv.rank}").touch()
"""
VARIABLES = os.environ | {"KVSTORE_KERNELS": "numpy", "KVSTORE_LOG": "info"}
needs_full = pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full")


def test_output_resumes_with_a_notice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(descriptor: int, data: bytes) -> int:
        raise OSError(errno.EDQUOT, "")

    with (tmp_path / "log").open("ab") as file:
        sink = Sink(file.fileno())
        sink.write(b"before\n")
        with monkeypatch.context() as patch:
            patch.setattr(os, "write", refuse)
            sink.write(b"lost\n")
            sink.write(b"lost\n")
        sink.write(b"after\n")
        sink.write(b"end\n")
    notice = f"gradkv: 10 bytes of output are missing here: {os.strerror(errno.EDQUOT)}"
    assert (tmp_path / "log").read_text() == f"before\n\n{notice}\nafter\nend\n"


@pytest.mark.slow
@needs_full
@pytest.mark.parametrize("options", [[], ["--no-prefix"]])
def test_launch_finishes_with_a_full_log(tmp_path: Path, options: list[str]) -> None:
    command = [*GRADKV, "launch", "-n", "1", *options, "--", sys.executable, "-c", WORKER, str(tmp_path)]
    with Path("/dev/full").open("wb") as full:
        ran = subprocess.run(command, stdout=full, stderr=full, env=VARIABLES, timeout=120, check=False)
    assert ran.returncode == 0 and (tmp_path / "done 0").exists()


@pytest.mark.slow
@needs_full
def test_join_finishes_with_a_full_log(tmp_path: Path) -> None:
    worker, log = [sys.executable, "-c", WORKER, str(tmp_path)], tmp_path / "log"
    with log.open("wb") as file:
        command = [*GRADKV, "launch", "-n", "2", "--remote-workers", "1", "--host", "127.0.0.1", "--", *worker]
        job = subprocess.Popen(command, stdout=file, stderr=file, env=VARIABLES)
    try:
        deadline = time.monotonic() + 120
        while not (token := re.search(r"gradkv join (\S+) --", log.read_text())):
            assert time.monotonic() < deadline and job.poll() is None, log.read_text()
            time.sleep(0.05)
        with Path("/dev/full").open("wb") as full:
            command = [*GRADKV, "join", token[1], "--", *worker]
            ran = subprocess.run(command, stdout=full, stderr=full, env=VARIABLES, timeout=120, check=False)
        assert ran.returncode == 0 and job.wait(120) == 0
    finally:
        job.terminate()
        job.wait(120)
    assert (tmp_path / "done 1").exists() and "worker 0 | this is flushed at exit" in log.read_text()


def test_a_program_runs_with_closed_standard_streams():
    program = (
        f"import os; from {piped_log_files.__module__} import piped_log_files; os.close(1); os.close(2)\n"
        "with piped_log_files(): code = 7\n"
        "os._exit(code)"
    )
    assert subprocess.run([sys.executable, "-c", program], timeout=60).returncode == 7


def test_a_write_that_would_block_is_repeated(tmp_path):
    blocks_once = mock.patch("os.write", wraps=os.write, side_effect=[BlockingIOError, mock.DEFAULT])
    with (tmp_path / "log").open("wb") as file, blocks_once:
        Sink(file.fileno()).write(b"line\n")
    assert (tmp_path / "log").read_text() == "line\n"
