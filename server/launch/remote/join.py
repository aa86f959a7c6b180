"""`gradkv join`: runs a worker on this machine, as directed by a launcher on another machine.

`workers.py` is the launcher's side.
"""

from __future__ import annotations

import math
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.checkpoint.mounts import mount_of
from kvstore.config import REQUIRED_FOR_GOSSIP, Config, environment_of, read_config
from kvstore.errors import ConfigError, JoinError
from kvstore.launchers import guard
from kvstore.launchers.place import this_machine
from kvstore.network.addresses import is_loopback, join_gateway
from kvstore.network.messages import JoinAssignment, JoinHeartbeat
from kvstore.network.messages.launch import CommandState
from kvstore.network.wire import Wire
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime import command_file
from kvstore.runtime.member import silence_limit
from kvstore.runtime.transfer import Transfer, TransferDisplay
from kvstore.server.grace import EXPLAIN_AFTER
from kvstore.server.launch.plan import LaunchPlan, new_job
from kvstore.server.launch.processes.children import TICK, exit_code
from kvstore.server.launch.processes.exits import shell_code
from kvstore.server.launch.processes.gpus import Gpus
from kvstore.server.launch.remote.address import is_private, join_address
from kvstore.server.launch.remote.checkpoint_files import CheckpointDownload, are_here
from kvstore.server.launch.remote.gateway import LAUNCHER_ROUTE
from kvstore.server.launch.remote.takeover import takeover_command
from kvstore.server.launch.remote.workers import round_trip_text
from kvstore.server.process import SIGNAL_EXIT_BASE, caught_signals
from kvstore.server.tables import remark
from kvstore.terminal import show_messages, write_line

if TYPE_CHECKING:
    from kvstore.checkpoint.local_disk import LocalDisk

LAUNCHER = "launcher"
"""The name of the launcher's connection in the transport."""
MAY_HAVE_FINISHED = "The job may have finished, or may not have started yet"
SHOW_FAULT_AFTER = 3.0
"""Seconds without an answer from the launcher after which the link's fault is shown."""
SHOW_OUTAGE_AFTER = 10.0
"""Seconds without an answer after which the outage is shown, even if the link reports no fault."""
DEPARTURE_TIMEOUT = 1.0
"""Seconds that the launcher of an elastic job gets to confirm that this worker leaves."""
FLUSH = 2.0
"""Seconds that the last message gets to reach the launcher."""
LEAVE_TIMEOUT = 4.0
"""Seconds that the launcher gets to confirm that this process leaves, at the end of the job."""


def join(
    command: Sequence[str], environment: Mapping[str, str], gpus: Gpus | None = None, is_by_address: bool = False
) -> int:
    """Run `command` as a remote worker until its job is over, and return the exit code.

    No process of the worker is left when this returns or raises.

    Args:
        command: The worker's program and arguments.
        environment: The worker's environment, which has the job's settings and the launcher's address.
        gpus: This machine's GPUs, if they are to be divided among its workers.
        is_by_address: Whether the user gave an address and the secret instead of a token.

    Returns:
        The launcher's exit code if the launcher stopped the job, 128 + n if signal n stopped this process, and
        otherwise the worker's exit code.

    Raises:
        JoinError: The launcher cannot be reached.
        ConfigError: The worker cannot run here.
    """
    show_messages()
    with caught_signals() as caught, closing(_JoinClient(command, environment, caught, gpus or Gpus())) as client:
        client.is_by_address = is_by_address
        return client.run()


def gossip_warning(config: Config) -> str:
    """Return a warning if a gossip worker behind a tunnel or proxy has no address to give to its peers; else ''."""
    if config.num_servers or config.node_host or config.interface or not (config.proxy or is_loopback(config.root_uri)):
        return ""
    return (
        "gossip workers connect to each other directly, not through a tunnel or proxy. Unless all run on this machine, "
        "set DMLC_NODE_HOST to an address at which the others reach it"
    )


def launcher_timeout(config: Config, has_answered: bool, has_finished: bool) -> tuple[float, str]:
    """Return the seconds to wait for a silent launcher, and the name of the variable that sets them.

    The result is KVSTORE_TIMEOUT before the first answer. After it, the result is KVSTORE_JOIN_TIMEOUT if that is
    longer than the silence limit, the worker has not finished, and the job tolerates lost workers or has checkpoints.
    Otherwise it is the silence limit, with the name KVSTORE_DEAD_AFTER.

    Before the launcher's first answer, it is the general timeout. Afterward the wait is long if the launcher may still
    restart the worker, as after an outage or a reboot of its machine. `has_finished` means that the worker has exited
    successfully.
    """
    if not has_answered:
        return config.timeout, "KVSTORE_TIMEOUT"

    tolerates_lost_workers = config.min_workers > 0 or not config.num_servers
    may_restart = (tolerates_lost_workers or bool(config.checkpoint_dir)) and not has_finished
    if may_restart and config.join_timeout and config.join_timeout > silence_limit(config):
        return config.join_timeout, "KVSTORE_JOIN_TIMEOUT"
    return silence_limit(config), "KVSTORE_DEAD_AFTER"


class _JoinClient:
    """The client of `gradkv join`: exchanges heartbeats with the launcher, and runs the worker that it assigns.

    Each answer is a `JoinAssignment`. A new run number in it starts a new worker, and an exit code ends this process.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], signals: list[int], gpus: Gpus) -> None:
        """Read the job's settings from `environment`, and begin to connect to the launcher without waiting.

        No worker is started yet. `signals` is the list to which the signal handler appends.
        """
        self.gpus = gpus
        self.machine = this_machine()
        self.command = command
        self.environment = environment
        self.signals = signals

        self.config = read_config(environment, required=REQUIRED_FOR_GOSSIP)
        self.address = join_address(self.config.root_uri, self.config.root_port)
        self.transport = ZmqTransport(self.config)
        self.wire = Wire()
        self.transport.connect(LAUNCHER, join_gateway(self.config.root_uri, self.config.root_port, LAUNCHER_ROUTE))

        self.assignment = JoinAssignment()
        self.last_rank: int | None = None
        """The rank of the latest worker."""
        self.last_local_rank: int | None = None
        self.child: subprocess.Popen[bytes] | None = None
        self.command_file = command_file.CommandFile()
        """The command file of `child`."""
        self.terminated: subprocess.Popen[bytes] | None = None
        """The latest child that was told to stop by SIGTERM."""
        self.download: CheckpointDownload | None = None
        """The download of the checkpoint for the current run. The worker starts when it is complete."""
        self.disk: LocalDisk | None = None
        """This machine's checkpoints of the latest worker's job, if that job has any."""
        self.is_by_address = False
        """Whether the user gave an address. The secret is then the user's, and a takeover keeps it out of the log."""
        self.has_mount = False
        """Whether the job's checkpoint directory is on a shared file system on this machine."""
        self.survivors = 0
        """The number of remote workers in the latest worker's job."""

        self.display = TransferDisplay(self.config.progress)
        self.mark = new_job()
        """An id in the worker's environment, by which `guard` finds the worker and its descendants."""
        self.guard: guard.Guard | None = None

        self.answered_at = self.sent_at = time.monotonic()
        self.has_answered = self.interrupted = False
        self.outage_messages: set[str] = set()
        """The messages that have been shown for the current outage."""
        self.advice = ""
        """The advice that was last shown for the current outage."""

    def run(self) -> int:
        """Follow the launcher's assignments until it dismisses this process or a signal arrives.

        Returns the exit code, as `join` describes it. After a dismissal without an error, it first waits for the worker
        to exit. Raises `JoinError` if the launcher stays unreachable.
        """
        if text := gossip_warning(self.config):
            self._say(text)

        while self.assignment.code is None and not self.signals:
            interval = TICK
            if self.outage_messages:  # Heartbeats queue up during an outage.
                interval = SHOW_FAULT_AFTER
            heartbeat_is_due = time.monotonic() >= self.sent_at + interval
            # The first heartbeat waits for the connection, because it reports the round-trip time.
            if heartbeat_is_due and (self.has_answered or self.transport.link(LAUNCHER).connected):
                self._send_heartbeat()
            if answers := self._receive():
                self._note_answer()
                self._follow(answers[-1])
                self.answered_at = time.monotonic()
            elif time.monotonic() > self.answered_at + SHOW_FAULT_AFTER and not self._waits_for_launcher():
                break

        # An assignment with an exit code is the launcher's dismissal.
        if self.assignment.code is not None:
            self._leave()

        # A script may continue after its training.
        while self._runs and not self.assignment.code and not self.signals:
            time.sleep(TICK)

        # The exit code is that of a signal, else the launcher's, else the worker's. Run 0 means that no worker was
        # assigned.
        if self.signals:
            return self._stop(self.signals.pop(0))
        if self.assignment.code:
            if self.assignment.code == SIGNAL_EXIT_BASE + signal.SIGTERM and (advice := self._takeover_advice()):
                self._say(f"the first machine has been shut down. {advice}")
            return self.assignment.code
        if not self.assignment.run:
            return 0

        is_over_ssh = self.config.worker_id is not None  # Its output is then the launcher's, which has a closing line.
        if self._worker_code == 0 and self.command_file.read() is CommandState.FINISHED and not is_over_ssh:
            self._say(self.assignment.outcome or "this worker has finished; `gradkv launch` reports the job's result")
        return shell_code(self._worker_code or 0)

    def close(self) -> None:
        """Terminate the worker, tell the launcher that this process leaves unless it was dismissed, and disconnect."""
        self._end_worker(LaunchPlan.kill_after)
        if self.assignment.code is None:
            self._send_heartbeat(leaves=True)

        # Wait for the last message to be sent only if the launcher can be reached.
        if self.assignment.code is None and self.has_answered and not self.outage_messages:
            self.transport.close(flush=FLUSH)
        else:
            self.transport.close(flush=0.0)

    def _leave(self) -> None:
        """Send heartbeats that say that this process leaves, until the launcher confirms or `LEAVE_TIMEOUT` passes.

        Otherwise the launcher would wait for this process until `dead_after`. One heartbeat is not enough: after an
        outage, the last assignment can arrive on a connection that the launcher has closed meanwhile.
        """
        deadline = time.monotonic() + LEAVE_TIMEOUT
        while True:
            self._send_heartbeat(leaves=True)
            has_left = any(answer.has_left for answer in self._receive())
            if has_left or self.signals or time.monotonic() > deadline:
                return

    @property
    def _worker_code(self) -> int | None:
        """The worker's exit code, or None if it has not started or still runs.

        After SIGTERM, it counts as running until its whole process group has exited.
        """
        if self.child is None:
            return None
        code = exit_code(self.child)
        if code is not None and self.child is self.terminated and guard.group_runs(self.child.pid):
            return None  # SIGTERM kills a shell script at once, while the program that it has started may be saving.
        return code

    @property
    def _runs(self) -> bool:
        """Whether a worker has been started and has not exited."""
        return self.child is not None and self._worker_code is None

    def _send_heartbeat(self, leaves: bool = False) -> None:
        """Send the launcher a heartbeat with the worker's state and exit code, and any checkpoint pieces to request.

        With `leaves`, it says that this process is exiting.
        """
        self.sent_at = time.monotonic()
        pieces = []
        if self.download and not self.interrupted:
            pieces = self.download.take_requests(self.sent_at)

        code = self._worker_code
        if self.interrupted and not leaves:
            code = None  # Report it only with `leaves`, or else the launcher would ask for a replacement.

        message = JoinHeartbeat(
            run=self.assignment.run,
            code=code,
            state=self.command_file.read(),
            leaves=leaves,
            machine=self.machine,
            round_trip=self.transport.link(LAUNCHER).round_trip,
            interrupted=self.interrupted,
            rank=self.config.worker_id,
            local_rank=self.config.local_rank,
            last_rank=self.last_rank,
            last_local_rank=self.last_local_rank,
            pieces=pieces,
        )
        self.transport.send(LAUNCHER, self.wire.encode(message))

    def _receive(self) -> list[JoinAssignment]:
        """Return the assignments that arrive within `TICK` seconds, and store the checkpoint pieces that they carry."""
        answers = []
        for _, frames in self.transport.receive(TICK):
            answer, data = self.wire.decode(frames)
            if isinstance(answer, JoinAssignment):
                answers.append(answer)
                if self.download and data and answer.piece is not None and answer.run == self.assignment.run:
                    self.download.add(answer.piece, data[0], time.monotonic())
        return answers

    def _follow(self, assignment: JoinAssignment) -> None:
        """Act on the launcher's latest assignment: forward a new signal, print new text, and start or end the worker.

        A new run number ends the old worker and starts a new one, after downloading the checkpoint if that is needed.
        """
        # Every answer repeats the whole assignment, so act only on the fields that have changed.
        previous = self.assignment
        self.assignment = assignment
        if assignment.signal and not previous.signal:
            self._signal(assignment.signal)
        if assignment.text and (assignment.text, assignment.run) != (previous.text, previous.run):
            self._say(assignment.text)
        if assignment.run != previous.run:
            self._end_worker(0.0)  # The old worker has no job any more.

        # No worker starts without a run, or in a job that is being stopped.
        if not assignment.run or assignment.signal or assignment.code is not None:
            return
        if assignment.run == previous.run:
            if self.download and self.child is None:
                self._follow_download(self.download)
        elif assignment.files and not are_here(assignment.resume, assignment.files):
            self._say(f"downloading the job's checkpoint, {sum(size for _, size in assignment.files) / 1e6:.1f} MB")
            self.child = None
            self.download = CheckpointDownload(
                assignment.resume, assignment.files, self.config.dead_after, time.monotonic()
            )
        else:
            self._start_worker(assignment, assignment.resume)

    def _follow_download(self, download: CheckpointDownload) -> None:
        """Show the progress of the checkpoint's download, and start the worker once it is complete."""
        transfer = Transfer("downloading the checkpoint", download.started, download.share)
        self.display.show(transfer if download.share < 1 else None, "worker 0", time.monotonic())
        if download.share == 1:
            self._start_worker(self.assignment, download.resume)

    def _note_answer(self) -> None:
        """Record that the launcher has answered, and say so if this is the first answer or ends an outage.

        It sets `has_answered` and clears `outage_messages`. The caller updates `answered_at`.
        """
        if self.outage_messages or not self.has_answered:
            verb = "reconnected" if self.has_answered else "connected"
            self._say(
                f"{verb} to the launcher at {self.address}; {round_trip_text(self.transport.link(LAUNCHER).round_trip)}"
            )
        self.has_answered = True
        self.outage_messages.clear()

    def _waits_for_launcher(self) -> bool:
        """Print why the launcher is silent, and return whether to keep waiting for it.

        It returns True while the worker runs or the timeout has not passed. After that, it returns False if the worker
        has finished, and otherwise raises `JoinError`. It also raises if the launcher rejects the connection and the
        worker neither runs nor has finished. A refused connection does not mean that the launcher has ended, because
        routers and tunnels refuse connections during an outage.
        """
        link = self.transport.link(LAUNCHER)
        silence = time.monotonic() - self.answered_at
        cause = link.problem and link.problem + self._address_hint
        has_finished = self._worker_code == 0 and self.assignment.run > 0 and not self.assignment.signal
        if link.is_rejected and not self._runs and not has_finished:
            raise JoinError(
                f"cannot reach the launcher at {link.problem}. Ask for the `join` command of its current run"
            )

        # Print each explanation once per outage.
        problem = cause or f"{self.address}: it does not respond, and may be suspended or overloaded"
        timeout, setting = launcher_timeout(self.config, self.has_answered, has_finished)
        hint = "" if self.has_answered else f". {MAY_HAVE_FINISHED}"
        limit_text = "" if self._runs else f" for up to {timeout:g} s"
        text = f"cannot reach the launcher at {problem}; retrying{limit_text}{hint}"
        if text not in self.outage_messages and (cause or (not self.outage_messages and silence > SHOW_OUTAGE_AFTER)):
            self.outage_messages.add(text)
            self._say(text)
            self.advice = ""  # Repeat the advice, since a worker that has failed meanwhile has printed a lot.

        # If the outage interrupts a running job, say how to recover it.
        is_interrupted_job = self.outage_messages and self.has_answered and not has_finished
        if is_interrupted_job and (advice := self._outage_advice(timeout, setting)) != self.advice:
            self.advice = advice
            self._say(advice)

        if self._runs or silence <= timeout:
            return True
        if has_finished:
            return False
        raise JoinError(
            f"giving up after {timeout:g} s: cannot reach the launcher at {problem} ({setting} allows more time){hint}"
        )

    def _outage_advice(self, timeout: float, setting: str) -> str:
        """Return the advice for a user whose first machine does not answer; '' if the job has no checkpoints.

        The text says how long this machine waits and how to resume on the first machine. It ends with the instructions
        for a takeover, or says that this machine has no copy to take over from.
        """
        if not self.config.checkpoint_dir:
            return ""
        return (
            f"this machine waits up to {timeout:g} s for the first machine ({setting}). If that has restarted, run the "
            "same `gradkv launch` there: the job resumes if it has a checkpoint, and otherwise starts again. "
        ) + (self._takeover_advice() or "This machine has no copy of a checkpoint, so it cannot take over")

    def _takeover_advice(self) -> str:
        """Return instructions for taking the job over on this machine, or '' if it has no copy of a checkpoint."""
        copy = self.disk.latest_copy() if self.disk else None
        if copy is None:
            return ""

        command = takeover_command(
            config=self.config,
            environment=self.environment,
            command=self.command,
            copy=copy,
            survivors=self.survivors,
            gpus_per_worker=self.gpus.per_worker,
            has_shared_mount=self.has_mount,
            hides_token=self.is_by_address,
        )
        return (
            f"If it is gone for good, end every `join` with Ctrl-C, and take over on one machine that the others can "
            f"reach. This one continues from round {copy.round} with\n  {command}\nThat prints the new `join` command. "
            "Add --host if the others reach this machine by another address than its own"
        )

    @property
    def _address_hint(self) -> str:
        """A hint to append to a connection error if the launcher's address is loopback or private, or else ''.

        The loopback hint mentions an ssh tunnel. The hint for a private address is given only before the launcher's
        first answer. With a proxy, there is no hint.
        """
        if self.config.proxy:
            return ""
        if is_loopback(self.config.root_uri):
            return " (if this is the end of an ssh tunnel, check that the tunnel is up)"
        if is_private(self.config.root_uri) and not self.has_answered:
            return " (this address is private: from another network, pass the public one as --address)"
        return ""

    def _stop(self, number: int) -> int:
        """Stop the worker because this process got the signal `number`, and return the exit code 128 + `number`.

        The launcher is told first. The worker then gets the signal and the grace period in which to save. Only Ctrl-C
        ends that period early.
        """
        self.interrupted = True
        self._send_heartbeat()  # Send it before the worker's exit makes the launcher look for a cause.
        leaves = bool(self.config.max_workers) and self.assignment.code is None and self.assignment.rank is not None
        if leaves:
            leaves = self._await_departure()

        # Wait for the worker to exit, and explain once if that takes long.
        self._signal(number)
        deadline = time.monotonic() + self.config.signal_grace
        # During an outage, even a prompt exit takes seconds: the worker tries to send its last messages.
        explain_at = time.monotonic() + (SHOW_OUTAGE_AFTER if self.outage_messages else EXPLAIN_AFTER)
        while self._runs and not self._hurries() and time.monotonic() < deadline:
            if time.monotonic() >= explain_at:
                explain_at = math.inf
                seconds = deadline - time.monotonic()
                self._say(f"waiting up to {seconds:.0f} s more for the worker to exit. Ctrl-C ends it now")
            if time.monotonic() >= self.sent_at + self.config.heartbeat:
                self._send_heartbeat()  # A launcher that is being stopped too waits only for the joins that respond.
            self._receive()

        text = f"stopped by {signal.Signals(number).name}"
        if leaves:
            text = f"worker {self.assignment.rank} has left the job; {text}"
        self._say(text)
        return SIGNAL_EXIT_BASE + number

    def _hurries(self) -> bool:
        """Return whether a SIGINT (Ctrl-C) is in `signals`, so that the worker should be killed without waiting."""
        return signal.SIGINT in self.signals

    def _await_departure(self) -> bool:
        """Wait up to `DEPARTURE_TIMEOUT` seconds for the launcher to confirm that this worker leaves the elastic job.

        The job must learn of that first, because a script that closes its store on a signal would seem to have
        finished. Returns False if the whole job is being stopped, in which case the worker stays in it to save.
        Otherwise returns True, even without a confirmation.
        """
        deadline = time.monotonic() + DEPARTURE_TIMEOUT
        while time.monotonic() < deadline:
            for answer in self._receive():
                # An exit code confirms the departure, whereas a signal means that the whole job is being stopped.
                if answer.code is not None or answer.signal:
                    return answer.code is not None
        return True

    def _signal(self, number: int) -> None:
        """Send SIGINT to the worker's process group if `number` is SIGINT, and SIGTERM for any other signal.

        Nothing is sent unless a worker runs. For a signal other than SIGINT, the child is recorded as `terminated`.
        """
        if number != signal.SIGINT:
            self.terminated = self.child
        if self.child is not None and self._runs:
            guard.send(-self.child.pid, signal.SIGINT if number == signal.SIGINT else signal.SIGTERM)

    def _start_worker(self, assignment: JoinAssignment, resume: str) -> None:
        """Start the worker's command in a new session, with the assignment's ranks and GPUs, under a guard.

        `resume` is its KVSTORE_RESUME. If the job has checkpoints, this machine's copies are first claimed for it.
        Raises `ConfigError` if the command cannot be run.
        """
        if self.config.checkpoint_dir:
            # This import is deferred because it loads NumPy.
            from kvstore.checkpoint.local_disk import disk_of

            self.disk = disk_of(self.config.checkpoint_dir, assignment.job, resume)
            self.disk.claim()

            # Check now: during an outage, it could hang.
            self.has_mount = mount_of(Path(self.config.checkpoint_dir)).is_shared

        # Remember the ranks, which this `join` asks for again if it loses its slot.
        self.survivors = assignment.remote_workers
        self.last_rank = assignment.rank
        self.last_local_rank = assignment.local_rank
        variables = environment_of(worker_id=assignment.rank, local_rank=assignment.local_rank, resume=resume)
        variables |= {**self.gpus.of_worker(assignment.local_rank), guard.REMOTE_MARK: self.mark}

        if assignment.rank is None:
            self._say("starting an additional worker")
        elif self.config.max_workers:
            self._say(f"starting worker {assignment.rank} of up to {self.config.num_workers}")
        else:
            self._say(f"starting worker {assignment.rank} of {self.config.num_workers}")
        if self.child is None and (text := self.gpus.remark(assignment.local_rank + 1)):
            self._say(text)

        # The worker reports its state through a command file in a new directory.
        try:
            directory = tempfile.mkdtemp(prefix="kv-")
            self.command_file = command_file.CommandFile(Path(directory, "command"))
            variables[command_file.VARIABLE] = str(self.command_file.path)
            self.child = subprocess.Popen(self.command, env={**self.environment, **variables}, start_new_session=True)
        except (OSError, ValueError) as error:  # A NUL in the assignment raises ValueError.
            raise ConfigError(f"cannot run {self.command[0]!r}: {error}") from error

        self.guard = guard.Guard(self.mark, directory)
        self.guard.watch(self.child.pid)

    def _end_worker(self, kill_after: float) -> None:
        """Terminate the worker and its descendants, and remove its command file, guard and downloaded checkpoint.

        Processes that still run after `kill_after` seconds are killed.
        """
        if self.child is not None and self.child.returncode is None:
            guard.end(self.mark, [self.child.pid], kill_after, hurries=self._hurries)
            self.child.poll()
        self.terminated = None

        if self.command_file.path is not None:
            shutil.rmtree(self.command_file.path.parent, ignore_errors=True)
            self.command_file = command_file.CommandFile()
        if self.guard is not None:
            self.guard.dismiss()
            self.guard = None
        if self.download is not None:
            self.download.remove()
            self.download = None

    def _say(self, text: str) -> None:
        """Print a message for the user, on a fresh line if the worker's progress bar may have left one open."""
        # The worker writes to the same file, where its Trainer's progress bar leaves the line open.
        follows_bar = self.config.local_steps and self.child is not None and not sys.stderr.isatty()
        write_line(f"\n{remark(text)}" if follows_bar else remark(text))
