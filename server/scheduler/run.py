"""Runs the scheduler process: serves its state machine on a socket until the job is over or a signal ends it."""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.config import Config
from kvstore.errors import JoinError
from kvstore.launchers.link import LAST, STARTER
from kvstore.network.addresses import bind_endpoints, join_tcp, split_tcp
from kvstore.network.transport import Transport
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.loop import Loop
from kvstore.runtime.state_machine import Send
from kvstore.server.grace import GracePeriod, cause
from kvstore.server.observe.web import Observer
from kvstore.server.process import FLUSH_SECONDS, SIGNAL_EXIT_BASE, caught_signals, release_memory
from kvstore.server.scheduler.membership import Membership
from kvstore.server.scheduler.start_watch import StartWatch
from kvstore.shared_types import MUST_RESTART, Role
from kvstore.terminal import inform

if TYPE_CHECKING:
    from kvstore.server.gossip.journal import JournalFile

_log = logging.getLogger(__name__)

_REFUSED = 2
"""The exit code for a refused job. As for wrong settings, the launcher then starts no replacement."""


def run_scheduler(
    config: Config,
    ready: Callable[[str], None] = lambda endpoint: None,
    journal: Path | None = None,
    observer: Observer | None = None,
    *,
    is_supervised: bool = False,
) -> int:
    """Run the scheduler of one job until the job is over, and return the process's exit code.

    Call this on the main thread, because signals stop the scheduler, after a grace period (see `server/grace.py`).

    Args:
        config: The job's settings. A job without servers is a gossip job.
        ready: Called once with the bound endpoint, 'tcp://HOST:PORT', when processes may connect.
        journal: The file from which a restarted scheduler resumes a gossip job. It is removed when the job is over.
        observer: Is offered the job's status after every step, for the dashboard.
        is_supervised: Whether a launcher reports a job that fails, and ends one that does not start. Otherwise, see
            `start_watch`.

    Returns:
        0 if the job is over, `MUST_RESTART` if all of it must be restarted, and 128 + n if signal n ended it early.
        Without a launcher, a job that has failed gives 1. One that was refused gives 2.

    Raises:
        ConfigError: The scheduler cannot listen on the address.
        CheckpointError: The file is not the journal of this job.
        JoinError: The job has not started, and its other processes have given up.
    """
    observer = observer or Observer()
    scheduler, journal_file = _membership(config, journal)
    transport = ZmqTransport(config)
    watch = StartWatch(scheduler.policy.join_timeout, time.monotonic())

    def after_step() -> None:
        """After each step of the loop, watch an unsupervised start, update the journal, and inform the observer."""
        if not (is_supervised or scheduler.started):
            watch.follow(len(scheduler.rendezvous.processes), scheduler.rendezvous.waiting_text(), time.monotonic())
        if journal_file is not None:
            journal_file.update()
        observer.look(scheduler.status)

    try:
        with caught_signals(transport.wake) as signals:
            endpoint = _bind(transport, config)
            _log.info("the scheduler of job %s is listening at %s", scheduler.job, endpoint)
            ready(endpoint)
            observer.start()

            # Serve until the job ends or a signal arrives, and then through the grace period.
            loop = Loop.for_job(config, scheduler, transport, scheduler.job)
            loop.after_refusals = release_memory
            loop.run(lambda: bool(signals or watch.failure), after_step)
            if watch.failure:
                raise JoinError(watch.failure, role=str(Role.SCHEDULER), rank=0)

            grace = GracePeriod(config.signal_grace, "the scheduler")
            loop.run(lambda: grace.is_over(signals, scheduler.is_needed, time.monotonic()), after_step)

            # The loop has ended for one of three reasons: the job must restart, it is over, or a signal has arrived.
            if scheduler.restart_reason:
                reason = scheduler.restart_reason
                if scheduler.launcher is None:  # `gradkv launch` knows more, and says what follows.
                    reason += ", so the job must restart"
                if not scheduler.launcher_explains_end:
                    _log.error(reason)
                loop.perform(scheduler.abandon(reason))  # The others' launcher may not see that this process ended.
                return MUST_RESTART

            if scheduler.finished:
                # The final status names the lost workers.
                loop.send(Send(STARTER, scheduler.status(LAST, time.monotonic())))
                if journal_file is not None:
                    journal_file.remove()
                if scheduler.has_refused_job:  # The workers of a short job have exited with 0 by now.
                    return _REFUSED
                if scheduler.failure and not is_supervised:
                    _log.error(
                        "%s. A process is lost if it fails, is unreachable, or ends without closing its store",
                        scheduler.failure,
                    )
                    return 1
                return 0

            loop.perform(scheduler.abandon(f"it was terminated by {cause(signals).name}"))
            return SIGNAL_EXIT_BASE + cause(signals)
    finally:
        transport.close(flush=FLUSH_SECONDS)
        observer.close()


def _membership(config: Config, journal: Path | None) -> tuple[Membership, JournalFile | None]:
    """Create the state machine for this kind of job, and the journal file to keep up to date, if any.

    A job with servers gets a `Membership` and no journal. The job's id comes from the journal, or else from `config`,
    or else is random.

    A job without servers gets a gossip `Coordinator`, which resumes from `journal` if that file has a record.
    """
    job = config.job or secrets.token_hex(8)
    if config.num_servers:
        return Membership(config, job), None

    from kvstore.server.gossip.coordinator import Coordinator  # It needs NumPy.
    from kvstore.server.gossip.journal import JournalFile, read_journal

    if journal is None:
        return Coordinator(config, job), None

    saved = read_journal(journal, config.job)
    scheduler = Coordinator(config, saved.job if saved else job)
    if saved is not None:
        scheduler.resume(saved, time.monotonic())
        inform("resuming job %s at round %d", saved.job, saved.round)
    return scheduler, JournalFile(journal, scheduler.journal, lambda: scheduler.final)


def _bind(transport: Transport, config: Config) -> str:
    """Listen on all configured addresses, each with the port of the first, and return the first endpoint."""
    first, *others = bind_endpoints(config)
    endpoint = transport.bind(first)
    for address in others:
        transport.bind(join_tcp(split_tcp(address)[0], split_tcp(endpoint)[1]))
    return endpoint
