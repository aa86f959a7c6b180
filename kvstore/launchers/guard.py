"""Terminates the processes that a launch leaves behind, even if the launcher itself was killed with SIGKILL.

All processes of a launch, and their descendants, carry the job id in their environment (KVSTORE_JOB), by which they are
found in /proc. Without /proc, only the process groups that the launcher started can be found.

Run as a script, this file is the guard, a watchdog process. It reads those groups from the launcher's pipe, one per
line, until `done`. If the pipe closes before that, the launcher has died, and the guard kills the job. It imports only
the standard library, so that it starts within milliseconds.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable

MARK = "KVSTORE_JOB"
"""The environment variable by whose value the processes of a job are recognized."""
REMOTE_MARK = f"GUEST_OF_{MARK}"
"""The variable that marks the processes of `gradkv join` without setting a job id.

Its name ends with `MARK`, so a search for that matches it too.
"""
DONE = "done"
"""The line by which the launcher dismisses the guard."""
_PROC = "/proc"  # Importing pathlib would take a third of the guard's start.
_PAUSE = 0.02
"""Seconds between checks on processes that were asked to exit."""
_LIMIT = 5.0
"""Seconds within which a killed process has to be gone."""


def survivors(job: str, groups: Iterable[int]) -> set[int]:
    """Return the pids of the live processes that have the mark `job` or are in one of the process `groups`.

    This process and zombies do not count. Without /proc, the live groups are returned instead, as negative numbers.
    """
    if not _has_proc():
        return {-group for group in groups if _group_lives(group)}
    mark = f"{MARK}={job}\0".encode()
    wanted = set(groups)
    return {pid for pid in _other_pids() if _belongs(pid, mark, wanted)}


def group_runs(group: int) -> bool:
    """Return whether any process of the process group `group` is alive.

    Without /proc, zombies cannot be recognized, so the result is False.
    """
    return _has_proc() and any(_belongs(pid, None, {group}) for pid in _other_pids())


def end(
    job: str,
    groups: Iterable[int],
    patience: float,
    pause: Callable[[float], object] = time.sleep,
    hurries: Callable[[], bool] = lambda: False,
) -> set[int]:
    """Terminate the job's processes with SIGTERM and then SIGKILL, and return the pids of any that survive.

    Args:
        job: The id with which the job's processes are marked.
        groups: The job's process groups.
        patience: The seconds between SIGTERM and SIGKILL. Survivors are given up `_LIMIT` seconds after that.
        pause: Waits for the given seconds between two checks.
        hurries: Returns True to send SIGKILL at once.
    """
    groups = list(groups)
    signalled = set[int]()
    kill_at = time.monotonic() + patience
    remaining = set[int]()
    # An exiting process loses its environment, and with it the mark, before it has closed its files and ports.
    while remaining := survivors(job, groups) | set(filter(_lives, remaining)):
        now = time.monotonic()
        if now >= kill_at + _LIMIT:
            break

        # Each process gets SIGTERM only once, whereas SIGKILL is repeated.
        must_kill = now >= kill_at or hurries()
        for pid in remaining if must_kill else remaining - signalled:
            send(pid, signal.SIGKILL if must_kill else signal.SIGTERM)
        signalled |= remaining
        pause(_PAUSE)
    return remaining


def send(target: int, number: int) -> None:
    """Send a signal to a process, or to a process group if `target` is negative, ignoring one that is gone.

    SIGTERM is followed by SIGCONT.
    """
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(target, number)
        if number == signal.SIGTERM:
            os.kill(target, signal.SIGCONT)  # A stopped process handles SIGTERM only once it continues.


def stop_now(pid: int) -> None:
    """Make a scheduler, server or supervisor exit without a grace period, by sending SIGTERM and then SIGINT.

    SIGTERM alone would make it wait for the workers.
    """
    send(pid, signal.SIGTERM)  # It comes first, since SIGINT makes a starting process print a traceback.
    send(pid, signal.SIGINT)


class Guard:
    """The launcher's handle on its guard process, which kills the job if the launcher dies."""

    def __init__(self, job: str, *directories: str) -> None:
        """Start the guard process for the job with the mark `job`, or raise `OSError`.

        If the guard has to kill the job, it removes the temporary `directories` too.
        """
        import subprocess  # The guard process itself does not need it.

        # Without the mark, and in a session of its own, the guard survives the processes that it guards.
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
        """Tell the guard to exit without killing anything, and wait for it.

        A guard that has not exited after `_LIMIT` seconds is killed. Errors are ignored.
        """
        self._tell(DONE)
        with contextlib.suppress(Exception), self._process:  # Trouble with the guard must not fail the launcher.
            try:
                self._process.wait(_LIMIT)
            finally:
                self._process.kill()  # If it hangs, leaving the `with` block would wait for it forever.

    def _tell(self, line: str) -> None:
        """Write `line` to the guard's stdin, ignoring errors."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):  # Somebody has ended the guard, so the job continues without it.
            self._process.stdin.write(f"{line}\n".encode())
            self._process.stdin.flush()


def _has_proc() -> bool:
    """Return whether /proc/self/environ exists, as the sign that the environments of processes can be read."""
    return os.access(f"{_PROC}/self/environ", os.F_OK)


def _other_pids() -> set[int]:
    """Return the pids of all processes in /proc, except this one."""
    return {int(entry.name) for entry in os.scandir(_PROC) if entry.name.isdigit()} - {os.getpid()}


def _belongs(pid: int, mark: bytes | None, groups: set[int]) -> bool:
    """Return whether process `pid` is alive, and is in one of `groups` or has `mark` in its environment."""
    try:
        if os.getpgid(pid) not in groups and (mark is None or mark not in _read(pid, "environ") + b"\0"):
            return False
    except OSError:  # It has exited meanwhile, or belongs to another user.
        return False
    return _lives(pid)


def _lives(pid: int) -> bool:
    """Return whether /proc shows that process `pid` exists and is not a zombie."""
    try:
        # Field 2, the name, is in parentheses and may contain anything. The state is field 3.
        state = _read(pid, "stat").rpartition(b")")[2].split()[0]
    except OSError, IndexError:
        return False
    return state not in b"ZX"  # These states are zombie and dead.


def _read(pid: int, name: str) -> bytes:
    """Return the contents of the file /proc/PID/`name`.

    This runs for every process in every search, and `Path` with a buffer takes several times as long.
    """
    with open(f"{_PROC}/{pid}/{name}", "rb", buffering=0) as file:  # noqa: PTH123
        return file.readall()


def _group_lives(group: int) -> bool:
    """Return whether the process group `group` exists and may be signalled, even if it has only zombies."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError, PermissionError:
        return False
    return True


def main(job: str, *directories: str) -> int:
    """Run the guard: read process groups from stdin, and kill the job if stdin ends without `done`.

    After killing the job, it removes `directories`. It ignores the usual termination signals, and always returns 0.
    """
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)

    groups: list[int] = []
    for line in sys.stdin:
        if line.strip() == DONE:
            return 0
        groups.append(int(line))

    # The pipe has closed, so the launcher has died.
    end(job, groups, patience=0.0)
    import shutil  # Most guards never need it.

    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
