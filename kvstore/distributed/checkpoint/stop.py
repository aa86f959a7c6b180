"""Writes a checkpoint when a worker gets SIGTERM.

Under `LocalSteps`, workers and servers keep a copy of the last completed round, whether or not it is due on disk.
Writing that copy needs neither the rest of the round nor the training thread, and all workers resume at the same step.
A worker that has pushed the next round writes that one too, if it completes in time. A worker that has not pushed it no
longer does, so the job has no later round than the one that all have written.

A store that pushes in every step cannot afford such copies. It asks for a checkpoint, which follows the next step.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from kvstore.checkpoint.format import in_a_hurry
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.checkpoint.periodic import PeriodicWriter
from kvstore.distributed.checkpoint.taken import CheckpointWriteTask
from kvstore.distributed.settings import to_all_servers
from kvstore.errors import KVStoreError
from kvstore.network.messages import WriteSnapshot
from kvstore.runtime.data_loaders import SIGTERM_GRACE_SECONDS
from kvstore.runtime.handle import Handle
from kvstore.runtime.member import Member, MemberState
from kvstore.runtime.termination import POLL, SigtermState
from kvstore.terminal import inform

log = logging.getLogger("kvstore")


class StopCheckpoint:
    """One worker's SIGTERM handler, which has the latest periodic checkpoint written.

    `save` runs beside the training thread. It takes no lock of the store, because that thread may never release it.
    """

    def __init__(self, writer: PeriodicWriter, calls: OperationRunner, member: Member) -> None:
        """Keep the arguments. This installs no signal handler: the owner passes `save` to a `SigtermWatch`."""
        self._writer = writer
        self._calls = calls
        self._member = member

    def save(self, stop: SigtermState) -> None:
        """Write the checkpoint in reserve, wait briefly for a newer one and write that too, and log the outcome.

        Outside `LocalSteps`, it asks the job for a checkpoint after the next step. The wait for a newer copy ends
        `SIGTERM_GRACE_SECONDS` after this call began.

        This returns when this worker's files are written, or after a timeout.
        """
        writer = self._writer

        # Writers in this process skip their pauses from here on.
        in_a_hurry.set()
        deadline = time.monotonic() + SIGTERM_GRACE_SECONDS

        def wait_while(condition: Callable[[], bool]) -> None:
            """Poll until `condition` is false, the deadline passes, the program ends, or the worker leaves the job."""
            while condition() and time.monotonic() < deadline:
                if stop.has_program_ended or self._member.state is not MemberState.ACTIVE:
                    return
                time.sleep(POLL)

        # Write the latest copy at once. Then wait for the pending one, or ask for one after the next step.
        first_task = writer.latest
        first_request = None if first_task is None else self._write(first_task)
        if not writer.follows_pushes:
            wait_while(lambda: writer.pending.is_awaited and not writer.has_stopped)
        elif writer.enabled and self._member.trains and not writer.has_stopped:
            writer.is_urgent = True
            self._ask(None)
            wait_while(lambda: writer.latest is first_task)

        # Write the newer copy too if one has come, and report on whichever is the latest.
        last_task = writer.latest
        if last_task is not None:
            request = first_request if last_task is first_task else self._write(last_task)
            assert request is not None
            self._report(last_task, request)
        writer.join(self._member.config.timeout)
        if not stop.is_fatal:
            in_a_hurry.clear()  # The program may continue training.

    def _write(self, taken: CheckpointWriteTask) -> Handle:
        """Start writing this worker's files, ask the servers to write theirs, and return that request's handle."""
        taken.start()
        return self._ask(taken.number)

    def _ask(self, number: int | None) -> Handle:
        """Send `WriteSnapshot` for round `number` to all servers, and return its handle.

        None asks for a new checkpoint as soon as possible.
        """
        message = WriteSnapshot(sequence=0, rank=self._member.rank or 0, round=number)
        return self._calls.start("the checkpoint on SIGTERM", to_all_servers(len(self._member.servers), message))

    def _report(self, taken: CheckpointWriteTask, request: Handle) -> None:
        """Wait for the servers' files and this worker's, and log whether the checkpoint is complete.

        Each of the two waits lasts up to the store's timeout. A failure is logged as a warning, and is not raised.
        """
        name = self._member.name
        timeout = self._member.config.timeout
        problem = ""

        try:
            request.wait(timeout)
        except KVStoreError as error:
            # The servers do not answer a worker that has left an elastic job. They write when they learn of that.
            if self._member.state is MemberState.ACTIVE:
                problem = str(error)
        if not taken.join(timeout):
            problem = "this worker's own file was not written in time"

        if problem:
            log.warning("%s got SIGTERM, but the checkpoint of round %d is incomplete: %s", name, taken.number, problem)
        else:
            inform("%s got SIGTERM, and has written its part of the checkpoint of round %d", name, taken.number)
