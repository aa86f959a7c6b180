"""Ends what a launch leaves behind, also when the launcher itself was killed with SIGKILL.

All processes of a launch, and their descendants, carry the job id in their environment (KVSTORE_JOB), by which they
are found in /proc. Without /proc, only the process groups that the launcher started can be found.

Run as a script, this file is the guard, a watchdog process. It reads those groups from the launcher's pipe, one per
line, until `done`. If the pipe closes before that, the launcher has died, and the guard kills the job.
It imports the standard library only, so that it starts within milliseconds.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable

MARK = "KVSTORE_JOB"
REMOTE_MARK = f"GUEST_OF_{MARK}"
"""Marks what `kvstore-server join` starts, without setting a job id. A search for `MARK` matches this suffix too."""
DONE = "done"
_PROC = "/proc"  # importing pathlib would take a third of the guard's start
_PAUSE = 0.02  # seconds between looks at processes that were asked to exit
_LIMIT = 5.0  # seconds in which a killed process has to be gone


def survivors(job: str, groups: Iterable[int]) -> set[int]:
    """Return the pids of living processes of the job, this one excepted; zombies do not count.

    Without /proc the living groups are returned, as negative numbers.
    """
    if not _has_proc():
        return {-group for group in groups if _group_lives(group)}
    mark = f"{MARK}={job}\0".encode()
    wanted = set(groups)
    return {pid for pid in _other_pids() if _belongs(pid, mark, wanted)}


def group_runs(group: int) -> bool:
    """Return whether a process of this group lives. Without /proc, zombies cannot be told apart, so it says no."""
    return _has_proc() and any(_belongs(pid, None, {group}) for pid in _other_pids())


def end(
    job: str,
    groups: Iterable[int],
    patience: float,
    pause: Callable[[float], object] = time.sleep,
    hurries: Callable[[], bool] = lambda: False,
) -> set[int]:
    """SIGTERM what lives of the job, SIGKILL it after `patience` seconds; return what outlives that too.

    pause: waits for so many seconds. hurries: asked whether to kill at once.
    """
    groups = list(groups)
    signalled = set[int]()
    kill_at = time.monotonic() + patience
    left = set[int]()
    # An exiting process loses its environment, and with it the mark, before it has closed its files and ports.
    while left := survivors(job, groups) | set(filter(_lives, left)):
        now = time.monotonic()
        if now >= kill_at + _LIMIT:
            break
        kills = now >= kill_at or hurries()
        for pid in left if kills else left - signalled:
            send(pid, signal.SIGKILL if kills else signal.SIGTERM)
        signalled |= left
        pause(_PAUSE)
    return left


def send(target: int, number: int) -> None:
    """Send a signal to a process, or to a process group if `target` is negative; one that is gone is no error."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(target, number)
        if number == signal.SIGTERM:
            os.kill(target, signal.SIGCONT)  # a process that stands still takes SIGTERM once it goes on


def stop_now(pid: int) -> None:
    """End a scheduler, server or supervisor without the grace period that SIGTERM alone would give the workers."""
    send(pid, signal.SIGTERM)  # first, since SIGINT makes a process that is still starting print a traceback
    send(pid, signal.SIGINT)


class Guard:
    """The launcher's handle on its guard process."""

    def __init__(self, job: str, *directories: str) -> None:
        """Start it. If it has to kill the job, it removes the temporary `directories` too. Raises OSError."""
        import subprocess  # which the guard itself can do without

        # Without the mark, and in a session of its own, it survives what it guards.
        environment = {name: value for name, value in os.environ.items() if name != MARK}
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", __file__, job, *directories],
            env=environment,
            start_new_session=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def watch(self, group: int) -> None:
        """Have the guard kill this process group too if the launcher dies."""
        self._tell(str(group))

    def dismiss(self) -> None:
        """Let it end, since nothing is left to guard."""
        self._tell(DONE)
        with contextlib.suppress(Exception), self._process:  # trouble with the guard must not fail the launcher
            try:
                self._process.wait(_LIMIT)
            finally:
                self._process.kill()  # if it stands still: leaving this block waits for it without a limit

    def _tell(self, line: str) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):  # somebody ended it: the job goes on without
            self._process.stdin.write(f"{line}\n".encode())
            self._process.stdin.flush()


def _has_proc() -> bool:
    return os.access(f"{_PROC}/self/environ", os.F_OK)


def _other_pids() -> set[int]:
    return {int(entry.name) for entry in os.scandir(_PROC) if entry.name.isdigit()} - {os.getpid()}


def _belongs(pid: int, mark: bytes | None, groups: set[int]) -> bool:
    try:
        if os.getpgid(pid) not in groups and (mark is None or mark not in _read(pid, "environ") + b"\0"):
            return False
    except OSError:  # it ended meanwhile, or belongs to another user
        return False
    return _lives(pid)


def _lives(pid: int) -> bool:
    try:
        # The name, field 2, stands in brackets and may hold anything; the state is field 3.
        state = _read(pid, "stat").rpartition(b")")[2].split()[0]
    except (OSError, IndexError):
        return False
    return state not in b"ZX"  # zombie or dead


def _read(pid: int, name: str) -> bytes:
    """It runs for every process in every search, and `Path` with a buffer takes several times as long."""
    with open(f"{_PROC}/{pid}/{name}", "rb", buffering=0) as file:  # noqa: PTH123
        return file.readall()


def _group_lives(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def main(job: str, *directories: str) -> int:
    """Watch the launcher through standard input; return the exit code."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    groups: list[int] = []
    for line in sys.stdin:
        if line.strip() == DONE:
            return 0
        groups.append(int(line))
    end(job, groups, patience=0.0)
    import shutil  # which most guards never need

    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
