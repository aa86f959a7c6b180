"""The thread that owns a worker's sockets. It runs the worker's state machine, and takes tasks from other threads."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import logging
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable

from kvstore.config import Config
from kvstore.errors import AddressError, ClosedError, ConfigError, JoinError, KVStoreError
from kvstore.network.addresses import scheduler_endpoint
from kvstore.network.messages.launch import CommandState
from kvstore.network.security import why_refused
from kvstore.network.transport import PacedTransport, Transport
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.command_file import SECOND_STAGE, CommandFile
from kvstore.runtime.interrupts import report_briefly
from kvstore.runtime.loop import Loop
from kvstore.runtime.member import MemberStateMachine, silence_limit
from kvstore.runtime.peer_wait import MAX_LOG_PAUSE_SECONDS
from kvstore.runtime.state_machine import SCHEDULER, Action
from kvstore.runtime.transfer import TransferDisplay
from kvstore.terminal import inform

log = logging.getLogger("kvstore")
JOIN_STATUS_INTERVAL = 3.0
"""The interval in seconds at which `start` checks why it still waits, and logs the reason if that has changed."""
CHECK_EVERY = 0.1  # Seconds after which the thread checks again whether it has to stop.
LINGER = 0.005
"""The maximum seconds for which a task that may linger waits for other tasks."""
HEAD_START = 0.3
"""Seconds that a job's Ctrl-C gets to reach workers on other machines, before they learn that this one is lost."""
FLUSH_TIMEOUT_SECONDS = 2.0
"""Seconds that leaving the job may take. Queued messages get as long again to be sent."""

Task = Callable[[float], Iterable[Action]]
OnFailure = Callable[[KVStoreError], None]  # Called with the error of a task that cannot be carried out.


def _ignore(error: KVStoreError) -> None:
    """Do nothing. This is the default `on_failure` of a task."""


class StateMachineThread[M: MemberStateMachine]:
    """A background thread that runs a member's state machine over its sockets, and executes posted tasks.

    Any thread may call its public methods.
    """

    def __init__(self, config: Config, state_machine: M) -> None:
        """Create the thread and its empty task queue, without starting it or opening any socket."""
        self._config = config
        self._command = CommandFile.of_worker(config)
        self._tasks: deque[tuple[Task, OnFailure, bool]] = deque()
        """The posted tasks, each with its failure handler and whether it may linger."""
        self._handover = threading.Lock()
        """The lock under which a task is posted, and under which `_ended` and `_is_attentive` change."""
        self._is_attentive = False
        """Whether the thread will look for tasks within `LINGER` seconds, even if it is not woken."""
        self._ended = True
        """Whether the thread takes no tasks.

        `Thread.is_alive` cannot be used for this: if Ctrl-C interrupts that call, a running thread counts as ended from
        then on (CPython 3.11 and 3.12).
        """
        self._settled = threading.Event()
        """Set when this process has joined or was refused, or when the thread has ended."""
        self._stop = threading.Event()
        self._failure: BaseException | None = None
        self.state_machine = state_machine
        self.network: ZmqTransport | None = None
        """The transport under any wrappers. It belongs to the thread."""
        self._scheduler_problem = ""
        self._transport: Transport | None = None
        self._thread = threading.Thread(target=self._run, name="kvstore-worker", daemon=True)

    def start(self) -> None:
        """Start the thread, join the job, and return when all its processes are there. Log who is missing meanwhile.

        Raises:
            JoinError, MismatchError, AddressError, PeerLostError: The job did not assemble, or refused this process.
            ConfigError: An earlier process of this command has already finished in the job.
        """
        if os.environ.get("DMLC_ROLE") and not log.isEnabledFor(logging.DEBUG):  # A launcher has started this program.
            report_briefly()

        config = self._config
        has_finished = self._command.read() is CommandState.FINISHED
        # A script may leave an elastic or gossip job early, and return while the others train.
        may_return = (config.max_workers or not config.num_servers) and not config.local_steps
        if has_finished and not may_return:
            raise ConfigError(SECOND_STAGE)

        self._ended = False
        try:
            self._thread.start()
            self._await_start(has_finished)
            error = self._failure or self.state_machine.member.error
            if isinstance(error, JoinError) and (reason := self._why_refused()):
                raise JoinError(f"{error.text}. Diagnosis: {reason}", **error.facts)
            if error is not None:
                raise error
        except BaseException:  # Even after Ctrl-C, a store that was never created must not stay in the job.
            self.close(leave=False)
            raise
        self._command.write(CommandState.JOINED)

    def _await_start(self, has_finished: bool) -> None:
        """Block until this process has joined or was refused, and log the reason for the wait when it changes.

        Raise ConfigError if the command `has_finished` earlier and the scheduler is silent. Raise JoinError if the
        thread does not report its own timeout.
        """
        member = self.state_machine.member

        # The extra 2 seconds let the state machine report its own timeout first.
        timeout = max(self._config.timeout, self._config.join_timeout or 0.0) + 2.0
        began_at = logged_at = time.monotonic()
        last_reason = ""
        while not self._settled.wait(JOIN_STATUS_INTERVAL):
            if has_finished and member.silence_text:  # The scheduler has exited with the job's last worker.
                raise ConfigError(SECOND_STAGE)

            refusal = self._why_refused()
            reason = refusal or member.waiting_text
            now = time.monotonic()
            if reason != last_reason or now >= logged_at + MAX_LOG_PAUSE_SECONDS:
                log_line = log.warning if refusal else inform
                log_line("waiting to join the job: %s", reason)
                last_reason = reason
                logged_at = now

            # The scheduler may extend the wait, which restarts this timeout too.
            if math.isfinite(member.waits_since):
                began_at = member.waits_since
            if now > began_at + timeout:  # The state machine normally times out first.
                raise JoinError(f"could not join the job: {reason} (KVSTORE_JOIN_TIMEOUT sets the limit)")

    def post(self, task: Task, on_failure: OnFailure = _ignore, may_linger: bool = False) -> None:
        """Have the thread call `task(now)` and carry out its actions. If that fails, `on_failure` gets the error.

        `on_failure` is called at once if the thread has ended. A task that `may_linger` does not wake a thread that has
        just been active. It runs within `LINGER` seconds or after `hurry`, together with the next such tasks, and
        `after_lingering` follows them.
        """
        with self._handover:
            if not self._ended:
                self._tasks.append((task, on_failure, may_linger))
                if not (may_linger and self._is_attentive):
                    self._wake()
                return
        on_failure(self._why_ended())

    def hurry(self) -> None:
        """Wake the thread if any task is queued, so that lingering tasks run now. This does not wait for them."""
        if self._tasks:
            self._wake()

    def after_lingering(self, now: float) -> Iterable[Action]:
        """Return the actions that a group of lingering tasks has left to be sent together. The thread calls this.

        This base class returns none; `WorkerThread` overrides it.
        """
        return ()

    def close(self, leave: bool = True) -> None:
        """Leave the job and end the thread, in a bounded time. `leave=False` reports this process as failed instead.

        The outcome is also recorded in the command's file.
        """
        # The error is the exception that is being handled, or else the uncaught one that is ending the program.
        error = sys.exception() or getattr(sys, "last_value", None)
        if not leave:
            self._command.note_failure(error)
        if self._stop.is_set() or not self._thread.is_alive():
            self._stop.set()
            return

        # To leave, wait until the scheduler has acknowledged it. After a failure, only post the notice.
        if leave and self.state_machine.member.joined and self.state_machine.member.error is None:
            self._command.write(CommandState.FINISHED)
            self.post(self.state_machine.member.leave)
            self._thread.join(
                silence_limit(self._config) if self._config.gateway else FLUSH_TIMEOUT_SECONDS
            )  # An outage may delay it.
        elif not leave:
            if isinstance(error, KeyboardInterrupt):
                time.sleep(HEAD_START)
            is_refused = self._command.read() is CommandState.REFUSED
            self.post(lambda now: self.state_machine.member.abort(is_refused))

        # The thread still runs the posted tasks and flushes its messages before it ends.
        self._stop.set()
        self._wake()
        self._thread.join(FLUSH_TIMEOUT_SECONDS + 1.0)

    def open(self) -> Transport:
        """Create a `ZmqTransport`, store it in `network`, and return it. The thread calls this first."""
        self.network = ZmqTransport(self._config)
        return self.network

    def check_links(self, network: ZmqTransport) -> None:
        """Record whether the scheduler can be reached. The thread calls this every `CHECK_EVERY` seconds."""
        self._scheduler_problem = network.link(SCHEDULER).problem

    def _why_refused(self) -> str:
        """Return why the scheduler refuses this process or its gateway is unreachable, with advice, or else "".

        Behind a gateway, this is the link problem that `check_links` has last recorded. Otherwise it calls
        `why_refused` on the scheduler's endpoint.
        """
        if self._config.gateway:
            return self._scheduler_problem and f"cannot reach the scheduler at {self._scheduler_problem}"
        with contextlib.suppress(AddressError):  # A name service that fails for a moment is not fatal.
            return ": ".join(why_refused(scheduler_endpoint(self._config), self._config) or ())
        return ""

    def _wake(self) -> None:
        """Interrupt the thread's wait for messages, from any thread. Before the transport is open, do nothing."""
        if self._transport is not None:
            self._transport.wake()

    def _run(self) -> None:
        """Run the thread: open the transport, serve until the end, and clean up. `_failure` keeps an exception."""
        try:
            avoid_preempting()
            transport = self.open()
            if self._config.rate_limit is not None:
                transport = PacedTransport(transport, self._config.rate_limit * 1e6, exempt=SCHEDULER)
            self._transport = transport
            self._serve(transport)
        except BaseException as error:  # The waiting callers get it, since a thread's exception would be lost.
            self._failure = error
            log.debug("the worker's background thread is exiting", exc_info=True)
        finally:
            self._end()

    def _serve(self, transport: Transport) -> None:
        """Join the job, and run the event loop and the posted tasks until stopped, finished or refused.

        The loop also updates the progress display and checks the links.
        """
        loop = Loop.for_job(self._config, self.state_machine, transport)
        loop.perform(self.state_machine.member.join(time.monotonic()))
        member = self.state_machine.member
        display = TransferDisplay(self._config.progress)
        next_check = 0.0

        # An attentive thread, which has just been active, waits only briefly, so lingering tasks need not wake it.
        while not (self._stop.is_set() or self.state_machine.finished or (member.error and not member.joined)):
            is_active = loop.step(LINGER if self._is_attentive else CHECK_EVERY) or bool(self._tasks)
            if not self._settled.is_set() and (member.joined or member.error is not None):
                self._settled.set()
            self._run_tasks(loop)
            with self._handover:
                self._is_attentive = is_active or bool(self._tasks)

            # Do the periodic checks.
            if (now := time.monotonic()) >= next_check:
                next_check = now + CHECK_EVERY
                display.show(self.state_machine.transfer(), member.name, now)
                if self.network is not None:
                    self.check_links(self.network)

        # Run the tasks that were posted last, such as the notice of a failure.
        self._run_tasks(loop)
        display.show(None, member.name, time.monotonic())

    def _run_tasks(self, loop: Loop) -> None:
        """Run all posted tasks, and carry out their actions. Consecutive lingering tasks are sent together.

        An exception goes to the `on_failure` handlers of the tasks in that group.
        """
        while self._tasks:
            task, on_failure, lingered = self._tasks.popleft()
            handlers = [on_failure]
            now = time.monotonic()

            try:
                # Index 2 of a queued task says whether it may linger.
                actions = list(task(now))
                while lingered and self._tasks and self._tasks[0][2]:
                    task, on_failure, _ = self._tasks.popleft()
                    handlers.append(on_failure)
                    actions += task(now)
                loop.perform([*actions, *self.after_lingering(now)] if lingered else actions)
            except Exception as error:
                # A message that cannot be encoded, for example, is the user's mistake, and fails only these calls.
                for on_failure in handlers:
                    on_failure(_as_error(error))

    def _end(self) -> None:
        """Close the network, and then fail every call that is in flight and every task that was posted.

        Queued messages to the scheduler get up to `FLUSH_TIMEOUT_SECONDS`, unless there was an error. Afterwards the
        thread takes no more tasks, and `start` stops waiting.
        """
        error = self._why_ended()
        try:
            if self._transport is not None:
                member = self.state_machine.member
                # Once the scheduler has acknowledged the departure, it may be gone, and a flush would only time out.
                # A gateway's tunnel needs that time to close in good order.
                has_unsent = not member.is_leave_acknowledged or bool(self._config.gateway)
                flushes = self._failure is None and member.error is None and has_unsent
                # Servers and other workers have acknowledged what they needed by now. ZeroMQ may abort the process
                # while it waits on a connection that goes on receiving, and closes it.
                self._transport.close(FLUSH_TIMEOUT_SECONDS if flushes else 0.0, to=SCHEDULER)
        finally:
            self.state_machine.end(error)

            while not self._ended:  # Tasks that are posted meanwhile fail here too, one after the other.
                if self._tasks:
                    _, on_failure, _ = self._tasks.popleft()
                    on_failure(error)
                with self._handover:
                    self._ended = not self._tasks
            self._settled.set()

    def _why_ended(self) -> KVStoreError:
        """Return the error for calls after the thread's end: its exception, the member's error, or ClosedError."""
        if self._failure is not None:
            return _as_error(self._failure)
        return self.state_machine.member.error or ClosedError("the store was closed before this operation completed")


def _as_error(error: BaseException) -> KVStoreError:
    """Return `error` if it is a KVStoreError, and otherwise one that describes it as a failure of this thread."""
    if isinstance(error, KVStoreError):
        return error
    return KVStoreError(f"the operation failed in the worker's background thread: {type(error).__name__}: {error}")


def avoid_preempting() -> None:
    """Give this thread, and those that it starts, Linux's batch policy, so they do not preempt a computing thread.

    A thread that does not have the default policy is left alone, and errors are ignored.

    By default, a thread that a message wakes may take the core of a thread in the middle of its backward pass, although
    another core is about to be free. On other systems, this does nothing.
    """
    with contextlib.suppress(AttributeError, OSError):
        if os.sched_getscheduler(0) == os.SCHED_OTHER:  # Leave idle or real-time scheduling as the user chose it.
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def fail_at_exit() -> None:
    """Make the process exit with status 1 once the interpreter has shut down. This is for exit handlers.

    Python ignores their exceptions, and `os._exit` would skip the remaining handlers and the flushing of files.
    """
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(1), None)


class AtExit:
    """An exit handler that calls `close(failed)` unless it is cancelled, and never in a forked child.

    `failed` is true if an uncaught exception ends the process. The other processes should then learn of it at once.
    """

    def __init__(self, close: Callable[[bool], object]) -> None:
        """Register the handler with `atexit`, and remember this process and its last uncaught exception so far."""
        self._close = close
        self._pid = os.getpid()
        self._last_error = getattr(sys, "last_value", None)
        atexit.register(self._run)

    def cancel(self) -> None:
        """Unregister the handler, because the store has already been closed."""
        atexit.unregister(self._run)

    def _run(self) -> None:
        """Call `close` in the original process, with whether a new uncaught exception has occurred since the start."""
        if os.getpid() == self._pid:
            self._close(getattr(sys, "last_value", None) is not self._last_error)
