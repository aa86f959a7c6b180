"""What a launch leaves behind is found and ended, also when the launcher is gone."""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from kvstore.launchers import guard

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

# Ignores SIGTERM; says when it is ready.
STUBBORN = """
import signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("ready", flush=True)
while True: signal.pause()
"""

# Starts STUBBORN in a session of its own, where no process group finds it, and ends.
ESCAPING = f"""
import subprocess, sys
child = subprocess.Popen([sys.executable, "-c", {STUBBORN!r}], start_new_session=True)
"""

# On SIGTERM it becomes STUBBORN, with an empty environment.
SHEDDING = f"""
import os, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: os.execve(sys.executable, [sys.executable, "-c", {STUBBORN!r}], {{}}))
print("ready", flush=True)
while True: time.sleep(0.01)
"""

linux = pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="needs /proc")


@pytest.fixture
def job() -> Iterator[str]:
    """A job id; whatever still carries it after the test is killed."""
    name = secrets.token_hex(8)
    yield name
    guard.end(name, [], patience=0.0)


def start(program: str, job: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-c", program],
        env={**os.environ, guard.MARK: job},
        stdout=subprocess.PIPE,
        start_new_session=True,
    )


def wait_ready(child: subprocess.Popen[bytes]) -> None:
    assert child.stdout is not None
    assert child.stdout.readline() == b"ready\n"


@linux
def test_escaped_grandchild_is_found_and_ended(job: str) -> None:
    with start(ESCAPING, job) as child:
        wait_ready(child)
        assert child.wait(10) == 0
        (found,) = guard.survivors(job, [])
        assert psutil.Process(found).cmdline()[-1] == STUBBORN
        assert guard.end(job, [], patience=0.1) == set()
        # Where no process reaps orphans (in containers), it stays as a zombie.
        with contextlib.suppress(psutil.NoSuchProcess):
            assert psutil.Process(found).status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)


@linux
def test_a_process_that_loses_the_mark_after_sigterm_is_still_ended(job):
    with start(SHEDDING, job) as child:
        wait_ready(child)
        pauses = []

        def pause(_):
            if not pauses:
                wait_ready(child)
            pauses.append(True)

        try:
            assert guard.end(job, [], patience=60.0, pause=pause, hurries=lambda: bool(pauses)) == set()
            assert child.poll() == -9
        finally:
            child.kill()


def test_group_is_found_and_ended_without_the_mark(job: str) -> None:
    with start(STUBBORN, "another" + job) as child:
        wait_ready(child)
        assert guard.survivors(job, []) == set()
        assert guard.survivors(job, [child.pid]) in ({child.pid}, {-child.pid})
        guard.end(job, [child.pid], patience=0.0)
        assert child.wait(10) == -9


@linux
def test_neither_other_jobs_nor_zombies_nor_this_process_survive(job: str) -> None:
    with start("print('ready')", job) as child, start(STUBBORN, job + "0") as other:
        wait_ready(child)
        wait_ready(other)
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert guard.survivors(job, [child.pid, os.getpgid(0)]) & {child.pid, os.getpid(), other.pid} == set()
        other.kill()


def run_guard(job: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-I", "-S", guard.__file__, job], stdin=subprocess.PIPE)


def test_guard_ends_the_job_when_its_pipe_closes(job: str) -> None:
    with start(STUBBORN, job) as child, run_guard(job) as watching:
        wait_ready(child)
        watching.communicate(f"{child.pid}\n".encode(), timeout=10)
        assert child.wait(10) == -9
        assert watching.returncode == 0


def test_guard_ends_nothing_when_the_launch_is_done(job: str) -> None:
    with start(STUBBORN, job) as child, run_guard(job) as watching:
        wait_ready(child)
        watching.communicate(f"{child.pid}\n{guard.DONE}\n".encode(), timeout=10)
        assert watching.returncode == 0
        assert child.poll() is None
        child.kill()


def test_guard_imports_the_standard_library_only() -> None:
    code = "import runpy, sys; runpy.run_path(sys.argv[1]); print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", code, guard.__file__], capture_output=True, text=True, check=True
    )
    assert "kvstore" not in done.stdout


def test_a_guard_that_stands_still_does_not_hold_up_its_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard, "_LIMIT", 0.1)
    watching = guard.Guard("no such job")
    process: subprocess.Popen[bytes] = watching._process
    process.send_signal(signal.SIGSTOP)
    watching.dismiss()
    assert process.returncode == -signal.SIGKILL


def test_without_proc_groups_are_ended_and_one_that_outlasts_the_limit_is_returned(job, tmp_path, monkeypatch):
    with start(STUBBORN, job) as child, monkeypatch.context() as patch:
        patch.setattr(guard, "_PROC", tmp_path)
        patch.setattr(guard, "_LIMIT", 0.0)
        outlasting = guard.end(job, [child.pid], patience=0.0)
        left = guard.end(job, [child.pid], patience=60.0, pause=lambda _: child.wait(30), hurries=lambda: True)
    assert (outlasting, left, child.returncode) == ({-child.pid}, set(), -signal.SIGKILL)
