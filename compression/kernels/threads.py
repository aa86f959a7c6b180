"""Runs the kernels of several chunks in parallel, on the idle cores of this host.

A *task* does the work that the calling thread would do for one chunk. Tasks take turns: only one runs Python code at a
time, and it gives up its turn only while it is inside a kernel. So counters, buffers, and users' codecs and optimizers
need no locks. A kernel reads and writes one chunk, so results do not depend on the number of threads.

`KVSTORE_THREADS` sets a fixed number of threads, instead of the number of idle cores.
"""

from __future__ import annotations

import contextvars
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Annotated, Any, TypeVar

from msgspec import Meta
from threadpoolctl import ThreadpoolController

from kvstore.errors import ConfigError, ParameterError
from kvstore.validation import convert_value

T = TypeVar("T")
type RunTasks = Callable[[Sequence[Callable[[], Any]]], list[Any]]

SETTING = "KVSTORE_THREADS"
MAX_DEFAULT_THREADS = 4
"""The maximum number of threads by default. About a quarter of a chunk's time is Python, so more would only wait."""
_TURN: contextvars.ContextVar[threading.Lock | None] = contextvars.ContextVar("turn", default=None)
"""The lock that the running task holds while it executes Python code, or None outside of tasks and in kernels."""


def in_order[T](tasks: Sequence[Callable[[], T]]) -> list[T]:
    """Run the tasks one after another in this thread, and return their results."""
    return [task() for task in tasks]


def in_parallel[T](tasks: Sequence[Callable[[], T]]) -> list[T]:
    """Run the tasks in this thread and on idle cores, and return their results in order.

    Tasks begin in order. After one has raised, no other begins, and its exception is re-raised once all running tasks
    are done. A call from within a task runs sequentially.
    """
    threads = 1 if len(tasks) < 2 or _TURN.get() else min(thread_count(), len(tasks))
    if threads == 1:
        return in_order(tasks)

    # All threads share one iterator of tasks and one lock. Each runs in a copy of the caller's context, so that setting
    # `_TURN` does not affect the caller.
    results: dict[int, T] = {}
    errors: list[BaseException] = []
    work = partial(_work, enumerate(tasks), threading.Lock(), results, errors)
    helpers = []
    try:
        for _ in range(threads - 1):
            helpers.append(_pool(os.getpid()).submit(contextvars.copy_context().run, work))
    except RuntimeError:  # No thread can be started, as at the interpreter's exit.
        pass

    # This thread works too. It then cancels the helpers that have not started, and waits for the others.
    contextvars.copy_context().run(work)
    for helper in helpers:
        if not helper.cancel():
            helper.result()

    if errors:
        raise errors.pop(0)
    return [results[number] for number in range(len(tasks))]


def _work[T](
    tasks: Iterator[tuple[int, Callable[[], T]]],
    turn: threading.Lock,
    results: dict[int, T],
    errors: list[BaseException],
) -> None:
    """Run tasks from the shared iterator until it is exhausted or a task has failed. Each thread calls this.

    The lock `turn` is held throughout, except inside kernels. Results are stored in `results` by task number, and
    exceptions are appended to `errors`.
    """
    _TURN.set(turn)
    with turn:
        while not errors and (numbered := next(tasks, None)):
            try:
                results[numbered[0]] = numbered[1]()
            except BaseException as error:
                errors.append(error)


class _Yielding:
    """A proxy for a kernel module that releases the task's lock during each call, so that other tasks can run."""

    def __init__(self, kernels: Any, turn: threading.Lock) -> None:
        self._kernels = kernels
        self._turn = turn

    def __getattr__(self, name: str) -> Any:
        """Return a function that calls the module's kernel `name` with the lock released."""
        return partial(self._call, getattr(self._kernels, name))

    def _call(self, kernel: Callable[..., T], *arguments: Any, **named: Any) -> T:
        """Call `kernel` with the lock released, and reacquire the lock afterwards."""
        # A kernel that is written in Python may call others, which must not release the lock again.
        outside = _TURN.set(None)
        try:
            self._turn.release()
            return kernel(*arguments, **named)
        finally:
            self._turn.acquire()
            _TURN.reset(outside)


def yielding(kernels: Any) -> Any:
    """Wrap a kernel module so that its calls release the running task's lock.

    Outside of parallel tasks, the module itself is returned.
    """
    turn = _TURN.get()
    return kernels if turn is None else _Yielding(kernels, turn)


class _BlasLimit:
    """A context in which BLAS uses one thread. The limit is the process's, so it lasts until the last thread leaves."""

    def __init__(self) -> None:
        """Start without a limit. The BLAS libraries are looked up on first use."""
        self._lock = threading.Lock()
        self._users = 0
        self._limit = ExitStack()

    @cached_property
    def _pools(self) -> ThreadpoolController:
        """The controller of the BLAS libraries that the process has loaded."""
        return ThreadpoolController().select(user_api="blas")

    def __enter__(self) -> None:
        with self._lock:
            if not self._users:
                self._limit.enter_context(self._pools.limit(limits=1))
            self._users += 1

    def __exit__(self, *exception: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                self._limit.close()


one_blas_thread = _BlasLimit()
"""The context for matrix products. More threads would compete with training, and their number could change the bits."""


def thread_count() -> int:
    """Return how many threads may run kernels now: `KVSTORE_THREADS`, or a number that fits the host's load.

    The load is a moving average of the host's runnable threads, to which a call adds a sample at most every 20 ms.

    Raises ConfigError if `KVSTORE_THREADS` is invalid.
    """
    if count := configured_threads(os.environ.get(SETTING, "")):
        return count
    if (now := time.monotonic()) >= _LOAD.next_sample:
        _LOAD.add(_runnable(), now)
    return threads_for(_host_cores(), _usable_cores(), _LOAD.runnable)


def threads_for(host_cores: int, usable_cores: int, runnable: float) -> int:
    """Return a thread count: one for the caller, plus the cores that are idle at least three quarters of the time.

    `runnable` is the average number of runnable threads on the host. The result is at least 1, and at most
    `MAX_DEFAULT_THREADS` and `usable_cores`.
    """
    idle_cores = math.floor(host_cores - max(runnable, 1) + 0.25)
    return max(min(MAX_DEFAULT_THREADS, usable_cores, 1 + idle_cores), 1)


@dataclass
class HostLoad:
    """A moving average of the number of runnable threads on the host, including the caller.

    A busy host has idle moments too. A thread that was started for such a moment would only cost CPU time.
    `next_sample` is the `time.monotonic()` at which the next sample is due.
    """

    runnable: float = 0.0
    next_sample: float = -math.inf

    def add(self, runnable: float, now: float) -> None:
        """Add a sample with the weight 1/8, or start the average with it, and schedule the next one 20 ms later."""
        self.runnable += (runnable - self.runnable) / 8 if self.runnable else runnable
        self.next_sample = now + 0.02


_LOAD = HostLoad()
_LOAD_FILE = Path("/proc/loadavg")


def _runnable() -> float:
    """Return the current number of runnable threads from /proc/loadavg, or else the one-minute load average, or 1."""
    try:
        with _LOAD_FILE.open("rb", buffering=0) as file:
            # The fourth field is "runnable/total".
            return int(file.read(128).split()[3].partition(b"/")[0])
    except OSError, ValueError, IndexError:
        return os.getloadavg()[0] if hasattr(os, "getloadavg") else 1


@cache
def configured_threads(text: str) -> int:
    """Parse a value of `KVSTORE_THREADS`, and return the count from 1 to 256, or 0 for "auto" or an empty value.

    Raises ConfigError for any other value.
    """
    if text.strip().lower() in ("", "auto"):
        return 0
    try:
        count: int = convert_value(text, Annotated[int, Meta(ge=1, le=256)], SETTING, "the environment")
    except ParameterError:
        raise ConfigError(f"{SETTING}={text!r}: expected 'auto', or a number of threads from 1 to 256") from None
    return count


@cache
def _host_cores() -> int:
    """Return the host's number of logical CPUs, or 1 if it is unknown. Affinity and quotas are ignored."""
    return os.cpu_count() or 1


@cache
def _usable_cores() -> int:
    """Return the number of cores that the affinity mask and a container's CPU quota allow.

    The quota is read from cgroup v2's `cpu.max` and rounded down, so the result can be 0. It is cached.
    """
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else _host_cores()
    try:
        quota, period = map(int, Path("/sys/fs/cgroup/cpu.max").read_text().split())
    except OSError, ValueError:  # There is no quota.
        return cores
    return min(cores, quota // period)


@cache
def _pool(process: int) -> ThreadPoolExecutor:
    """Return the thread pool of the process with this id, since a forked child needs its own.

    The pool starts a thread only when none is idle.
    """
    return ThreadPoolExecutor(256, "kvstore-kernels")
