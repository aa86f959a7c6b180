"""The scheduler's state machine, which turns messages and timeouts into roster events and announces the result.

Each process sends `Register` until it is answered. `admission` checks the request, and `rendezvous` holds the process
until the job can start. `Start` then gives each process its slot in the `roster`, and the servers' addresses. From then
on, workers talk to the servers directly, and need the scheduler only for barriers and all-gathers (`collective`).

Every process sends a `Beat` once per heartbeat interval, and is answered with the roster. A process goes out of the job
in one of three ways: it sends `Leave`, it or its launcher sends `Exited`, or `liveness` finds it dead. All three lead
to `remove`. `policy` says whether the job continues, `ending` when it is over, and `restart` how a new scheduler takes
over.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Sequence

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import JoinError, KVStoreError, PeerLostError, ProtocolError
from kvstore.group.identical_batches import IdenticalBatchDetector
from kvstore.network import messages
from kvstore.network.messages import AllGather, Barrier, Beat, Exited, Leave, Message, Register
from kvstore.runtime.roster import SlotState
from kvstore.runtime.state_machine import Action, Send
from kvstore.server.scheduler import admission, restart
from kvstore.server.scheduler.busy import ProgressNotices, has_given_up
from kvstore.server.scheduler.collective import CollectiveCalls, CollectiveReply, Participants
from kvstore.server.scheduler.ending import JobEndRules
from kvstore.server.scheduler.liveness import FailureDetector
from kvstore.server.scheduler.policy import Policy
from kvstore.server.scheduler.process import RegisteredProcess
from kvstore.server.scheduler.rendezvous import StartRendezvous
from kvstore.server.scheduler.roster import Slot, SlotEvent, SlotTable
from kvstore.server.scheduler.start_watch import SlowStart
from kvstore.shared_types import Failure, Frame, Role

log = logging.getLogger("kvstore.server")


class Membership:
    """The state machine of one job's scheduler: admits processes, tracks their heartbeats, and serves collectives.

    The coordinator of a gossip job is a subclass, which extends the public methods.

    Attributes:
        job: The job's id.
        started: Whether the rendezvous is over.
        finished: Whether the scheduler should exit.
        has_refused_job: Whether the workers were dismissed because they train on identical batches.
        restart_reason: Why the launcher has to restart the whole job, or '' if it does not.
        launcher: The latest heartbeat of `gradkv launch`, or None under other launchers.
    """

    def __init__(self, config: Config, job: str, table: SlotTable | None = None) -> None:
        """Create the state of a job that has not started, with vacant slots unless a `table` is given."""
        self.config = config
        self.job = job
        self.policy = Policy.of(config)
        self.table = table or SlotTable.vacant(config.num_workers, config.num_servers)
        self.rendezvous = StartRendezvous(config, self.policy)

        self.started = False
        self.finished = False
        self.has_refused_job = False
        self.restart_reason = ""
        self.launcher: messages.LauncherHeartbeat | None = None

        self._slow_start = SlowStart()
        self._ending = JobEndRules(self.policy, self.table)
        self._detector = FailureDetector(config, self.policy)
        self._progress = ProgressNotices(config)
        self._collective = CollectiveCalls(config.num_workers)
        self._identical = IdenticalBatchDetector()

        # The first flag is set for good once a heartbeat says that the workers, not the servers, hold the model. The
        # second says that the exit of a refused worker has ended the job.
        self._workers_hold_model = False
        self._ends_by_refusal = False
        self._deferred: list[tuple[str, Barrier | AllGather | Exited]] = []
        """Messages that reached a restarted scheduler before it knew the process that they concern."""
        self._waiting_text = ""
        self._waiting_sent_at = -math.inf

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> Iterable[Action]:
        """Dispatch one message from a process, the launcher or a status client, and return the messages to send.

        A refused registration is answered with `Failed`. A message that is out of place raises `ProtocolError`.
        """
        match message:
            case messages.AskStatus():
                return [Send(sender, self.status(message.sequence, now))]
            case Register():
                try:
                    return self._register(sender, message, now)
                except KVStoreError as refusal:
                    return [failed(sender, refusal)]
            case Exited():
                return self.exited(sender, message, now)
            case messages.LauncherHeartbeat():
                self.launcher = message
                return []
            case messages.Progress():
                slot = self.table.of_node(sender)
                if slot is not None and slot.is_live:
                    self._progress.pending = message
                return []

            # Before the start, a process that leaves is only dropped from the rendezvous.
            case Leave() if sender in self.rendezvous.processes:
                del self.rendezvous.processes[sender]
                return [Send(sender, messages.Ack(sequences=[message.sequence]))]
            case Beat() | Leave() | Barrier() | AllGather():
                return self._receive_from_member(sender, message, now)
            case _:
                raise ProtocolError(f"the scheduler does not accept messages of type {type(message).__name__}")

    def unreachable(self, to: str, now: float) -> Iterable[Action]:
        """Mark the process at node `to` as unreachable. A later `tick` decides whether it is dead.

        No messages are returned, and an unknown node is ignored.
        """
        process = self.rendezvous.processes.get(to)
        slot = self.table.of_node(to)
        if slot is not None:
            process = slot.process
        if process is not None:
            process.reachable = False
        return []

    def tick(self, now: float) -> Iterable[Action]:
        """Run the timers of the rendezvous or of the running job, and return the messages to send.

        This also probes silent processes, and tells waiting processes what the job waits for.
        """
        self._slow_start.follow(self._awaited_commands(), now)
        if self.started:
            actions = self._tick_running(now)
        else:
            actions = self._tick_rendezvous(now)

        for process in self._connected():
            if process.needs_probe(now, self.config.heartbeat):
                actions.append(Send(process.node, messages.Probe()))
        return actions + self._send_waiting(now)

    def abandon(self, reason: str) -> list[Action]:
        """Return the `Failed` messages that tell the processes that the scheduler exits before the job has finished.

        Otherwise they would learn this only after `dead_after`. Servers are not told if `gradkv launch` is about to
        stop them.
        """
        text = f"the scheduler exited before the job finished: {reason}"
        error = PeerLostError(text, role=str(Role.SCHEDULER), rank=0, age=0.0, is_final=int(bool(self.restart_reason)))

        receivers = self._connected()
        if self.launcher is not None and (self.launcher.is_ending or self.restart_reason):
            # The launcher stops the servers, whose complaints would bury the cause.
            receivers = [process for process in receivers if process.register.role is Role.WORKER]
        return [failed(process.node, error) for process in receivers]

    @property
    def launcher_explains_end(self) -> bool:
        """Whether `gradkv launch` will say why the job ends, so that the scheduler need not log it.

        That is the case if the launcher is ending the job, or if a refused worker has ended it. That worker's report
        may overtake the launcher's heartbeat.
        """
        return self.launcher is not None and (self.launcher.is_ending or self._ends_by_refusal)

    @property
    def failure(self) -> str:
        """Why a job that is over has failed, naming the lost processes, or ''.

        `JobEndRules` derives it from the slots.
        """
        return self._ending.failure()

    @property
    def is_needed(self) -> bool:
        """Whether to keep serving after a signal: a live worker is connected, or the servers are about to leave.

        It is False before the start, and True once the job is over. A worker that has yet to reconnect to a restarted
        scheduler counts as connected.
        """
        if not self.started:
            return False
        if self._ending.job_is_over:
            return True
        return any(slot.process is None or slot.process.reachable for slot in self.table.live_workers())

    def status(self, sequence: int, now: float) -> messages.Status:
        """Build the reply to `AskStatus`, with one row for each slot or, before the start, for each waiting process."""
        if self.started:
            processes = [slot.status(now) for slot in self.table.slots()]
        else:
            processes = self.rendezvous.status(now)
        return messages.Status(
            sequence=sequence,
            role=Role.SCHEDULER,
            rank=0,
            job=self.job,
            processes=processes,
            num_workers=self.config.num_workers,
            num_servers=self.config.num_servers,
        )

    def roster(self) -> messages.Roster:
        """Build the `Roster` message: the slots that are not live, the replacements, and whether the job is over."""
        table = self.table
        return messages.Roster(
            gone=table.gone(), replacements=table.replacements(), job_is_over=self._ending.job_is_over
        )

    def _connected(self) -> list[RegisteredProcess]:
        """Return the processes that wait for the start, and those of the active slots."""
        members = [slot.process for slot in self.table.active() if slot.process is not None]
        return [*self.rendezvous.processes.values(), *members]

    # --- joining ---------------------------------------------------------------------------------------------------

    def _awaited_commands(self) -> list[int]:
        """Return the ranks whose commands the launcher reports as still starting, if the job is waiting for them."""
        if self.launcher is None or not self.launcher.starting:
            return []
        if self.started:
            return self._ending.awaited(set(self.launcher.starting), self.config.min_workers)
        return self.rendezvous.awaited(set(self.launcher.starting))

    def _register(self, sender: str, register: Register, now: float) -> list[Action]:
        """Handle a first or repeated `Register`, and return the messages to send. A refusal is raised as an error.

        A known process gets `Start` again, and a member of the job reconnects to a restarted scheduler. A new process
        is checked, and then admitted to the running job or added to the rendezvous.
        """
        process = RegisteredProcess(sender, register, last_seen=now)
        slot = self.table.of_node(sender)
        if slot is not None:
            return self.register_again(slot, process, now)

        # A process that names a job has been a member of it under an earlier scheduler.
        if register.job and self.policy.scheduler_restarts:
            return self._reconnect(process, now)

        if sender not in self.rendezvous.processes:
            self.check(register)
        if self.started:
            return self.admit(process, now)
        self.rendezvous.processes[sender] = process
        return self._start_if_complete(now)

    def check(self, register: Register) -> None:
        """Raise `JoinError` or `MismatchError` if a new process has the wrong settings, or the job has no room.

        A process that brings gossip settings gets a `JoinError`, since this job has servers. Nothing is recorded.
        """
        if register.settings:
            raise JoinError("this job has servers: for 'dist_gossip', launch it with gradkv launch --gossip")

        admission.check_settings(self.config, register)
        if self.started:
            admission.check_after_start(self.config, self.policy, self.table, register)
        else:
            admission.check_before_start(self.config, self.rendezvous.of_role(register.role), register)

    def _tick_rendezvous(self, now: float) -> list[Action]:
        """Drop the unreachable processes from the rendezvous, and start the job if it is complete."""
        # Dropping a waiting process costs nothing: if it is alive, its next `Register` brings it back.
        for process in self._connected():
            if process.is_dead(now, silence_limit=0.0):
                del self.rendezvous.processes[process.node]
        return self._start_if_complete(now)

    def _start_if_complete(self, now: float) -> list[Action]:
        """Start the job and return the `Start` messages if the rendezvous is complete, and otherwise return []."""
        if not self.rendezvous.can_start(now):
            return []
        return self.start_job(now)

    def start_job(self, now: float) -> list[Action]:
        """End the rendezvous: put each waiting process into its slot, and return their `Start` messages.

        This also sets `started`, discards the deferred messages, and updates the collectives' participants.
        """
        for slot in self.table.slots():
            slot.changed_at = now  # The status shows for how long a slot has been vacant.
        for process, rank in self.rendezvous.assignments():
            self.table.occupy(self.table.of_role(process.register.role)[rank], SlotEvent.ADMIT, process, now)

        self.rendezvous.processes.clear()
        self._deferred.clear()
        self.started = True

        actions = self.update_collectives()
        for slot in self.table.active():
            actions += self.send_start(slot, now)
        return actions

    def admit(self, process: RegisteredProcess, now: float) -> list[Action]:
        """Put a new worker into a free slot of the running job and send it `Start`, or tell it why it has to wait.

        The slot gets the next incarnation, and the collectives' participants are updated. The messages are returned,
        including the replies to calls that this settles.
        """
        slot = admission.free_slot(self.policy, self.table, process.register)
        if isinstance(slot, messages.Waiting):
            return [Send(process.node, slot)]

        self.table.occupy(slot, SlotEvent.REPLACE, process, now)
        return self.send_start(slot, now) + self.update_collectives()

    def register_again(self, slot: Slot, process: RegisteredProcess, now: float) -> list[Action]:
        """Send `Start` again to a process that already has `slot`, because it missed it or had lost the scheduler.

        The registration counts as a heartbeat. The slot keeps its process record, so `process` is unused here.

        Raises `PeerLostError` if the process has been removed from the job. A process that has left gets no answer.
        """
        if slot.is_free:
            raise self._detector.removal_error(slot)
        if slot.state is SlotState.LEFT:
            return []  # The message was in flight when the process left.
        slot.note_heartbeat(now)
        return self.send_start(slot, now)

    def _reconnect(self, process: RegisteredProcess, now: float) -> list[Action]:
        """Give a process of the running job its slot back after a restart of the scheduler, and send it `Start`.

        The first such process makes the scheduler restore all slots. The deferred messages of this process, and all
        deferred exits, are then handled.

        Raises:
            PeerLostError: The process belongs to another job, or was lost or replaced meanwhile.
        """
        if process.register.job != self.job:
            raise restart.not_a_member(process.register)

        if not self.started:
            self.started = True

            # These processes took the job for a new one, and now have to wait for a free slot.
            self.rendezvous.processes.clear()
            restart.restore(self.table, now)

        slot = restart.reconnect(self.table, process, now)
        actions = self.send_start(slot, now) + self.update_collectives()

        # Handle the deferred messages that can be attributed by now, and keep the others.
        deferred = self._deferred
        self._deferred = []
        for sender, message in deferred:
            if sender == process.node or isinstance(message, Exited):
                actions += self.receive(sender, message, (), now)
            else:
                self._deferred.append((sender, message))
        return actions

    def send_start(self, slot: Slot, now: float) -> list[Action]:
        """Return the `Start` message for `slot`, with its rank, the servers' addresses and the roster.

        It is addressed to the slot's node, in a list of one action. Nothing changes.
        """
        start = messages.Start(
            job=self.job,
            rank=slot.rank,
            servers=[server.endpoint for server in self.table.servers.values()],
            min_workers=self.config.min_workers,
            incarnation=slot.incarnation,
            roster=self.roster(),
        )
        return [Send(slot.node, start)]

    def waiting(self) -> tuple[str, list[str]]:
        """Return a text for users that says what the job waits for before it starts, and the nodes to send it to.

        The text names the commands that are still starting, or else the processes that have not registered. The nodes
        are those in the rendezvous. After the start, both are empty.
        """
        if self.started:
            return "", []
        text = self._slow_start.text if self._slow_start.awaited else self.rendezvous.waiting_text()
        return text, list(self.rendezvous.processes)

    def _send_waiting(self, now: float) -> list[Action]:
        """Return `Waiting` messages for the waiting processes, if the text has changed or a heartbeat is due.

        This is called only at a tick. If the messages were sent at every arrival, a job of n processes would start with
        n * n messages.
        """
        text, nodes = self.waiting()

        # The same text is repeated, since it is the only heartbeat that waiting processes get from the scheduler.
        if not text or (text == self._waiting_text and now - self._waiting_sent_at < self.config.heartbeat):
            return []

        self._waiting_text = text
        self._waiting_sent_at = now
        return [Send(node, messages.Waiting(text=text, extends=bool(self._slow_start.awaited))) for node in nodes]

    # --- running ---------------------------------------------------------------------------------------------------

    def slot_of_sender(self, sender: str, message: Message, now: float) -> Slot | KVStoreError:
        """Return the slot of a message's sender, and count the message as a heartbeat.

        If the sender is unknown or has been removed from the job, return the `PeerLostError` to send to it instead.

        Raises:
            ProtocolError: The sender has left and may not send this message, or the message speaks for another worker.
        """
        slot = self.table.of_node(sender)
        if slot is None:
            text = "the scheduler does not recognize this process: one of the two was replaced or restarted"
            return PeerLostError(f"{text} during the job", role=str(Role.SCHEDULER), rank=0, age=0.0)
        if slot.is_free:
            return self._detector.removal_error(slot)

        kind = type(message).__name__
        if not slot.is_live and not isinstance(message, Beat | Leave):
            raise ProtocolError(f"{slot.describe()} is {slot.state} and may not send {kind}")
        rank = getattr(message, "rank", None)
        if rank is not None and (slot.role, slot.rank) != (Role.WORKER, rank):
            raise ProtocolError(f"{slot.describe()} sent {kind} on behalf of worker {rank}")

        slot.note_heartbeat(now)
        return slot

    def _receive_from_member(
        self, sender: str, message: Beat | Leave | Barrier | AllGather, now: float
    ) -> list[Action]:
        """Handle a heartbeat, a departure or a collective call, and return the messages to send.

        A sender without a live slot gets an error. If it may still reconnect to a restarted scheduler, its collective
        call is deferred until then.
        """
        slot = self.slot_of_sender(sender, message, now)

        # `slot` is an error here. A process that this scheduler does not know may have known its predecessor.
        if isinstance(slot, KVStoreError):
            may_reconnect = self.policy.scheduler_restarts and self.table.of_node(sender) is None
            if may_reconnect and isinstance(message, Barrier | AllGather):
                self._deferred.append((sender, message))

                # The error has no sequence number, so that the call itself keeps waiting.
                return [failed(sender, slot)]
            return [failed(sender, slot, getattr(message, "sequence", None))]

        if isinstance(message, Barrier | AllGather):
            return self.call(slot, message, now)

        # Heartbeats and departures both carry the process's latest report, and fingerprints of its batches.
        slot.report = message.report or slot.report
        if message.fingerprints:
            self._identical.refuses |= message.refuses_identical
            self._identical.add(slot.rank, message.fingerprints, now)
            if dismissals := self._check_identical(now):
                return dismissals

        if isinstance(message, Beat):
            return self.beat(slot, message, now)
        acknowledged = Send(sender, messages.Ack(sequences=[message.sequence]))
        return [acknowledged, *self.remove([slot], SlotEvent.LEAVE, now)]

    def beat(self, slot: Slot, message: Beat, now: float) -> list[Action]:
        """Record a heartbeat's activity, step and first push, and reply with the roster.

        The heartbeat may settle collective calls. A worker whose training has ended with an exception, while others
        wait for it, is dismissed as lost instead.
        """
        slot.activity = message.activity
        slot.since_exception = message.since_exception

        if slot.since_exception and slot.is_live and has_given_up(slot, self.table.live_workers(), self.config):
            slot.failed = True
            text = (
                f"worker {slot.rank} has left the job, because an exception ended its training "
                f"{slot.since_exception:.0f} s earlier (KVSTORE_DEAD_AFTER), and the others were waiting for it. "
                "To take part again, restart its command"
            )
            log.warning("%s", text)
            return self._dismiss([slot], SlotEvent.LOSE, text, now)

        self._workers_hold_model |= message.holds_model
        actions: list[Action] = []

        # With its first push, a worker enters the rounds, so all-gathers at a round wait for it from here on.
        if message.trains and not slot.has_entered:
            slot.has_entered = True
            actions += self.update_collectives()
        if message.step is not None:
            actions += self._answer(self._collective.note_step(slot.rank, message.step))

        return [Send(slot.node, self.roster()), *actions]

    def _tick_running(self, now: float) -> list[Action]:
        """Run the timers of a running job, and return the messages to send.

        This enforces the minimum of workers, removes dead processes, sends progress notices, times out collective
        calls, and sets `finished` when the scheduler should exit.
        """
        actions = self._keep_minimum(now)
        actions += self.remove(self._detector.find_dead(self.table.live(), now), SlotEvent.LOSE, now)
        actions += self._send_progress(now)
        actions += self._answer(self._collective.tick(now))
        actions += self._check_identical(now)
        self.finished |= now >= self._ending.exit_at()
        return actions

    def _check_identical(self, now: float) -> list[Action]:
        """Dismiss all workers of a training whose fingerprints show identical batches, and return the messages to send.

        A program that uses the store directly only gets a warning.
        """
        workers = self.table.live_workers()
        text = self._identical.finding([slot.rank for slot in workers], now)
        if not text:
            return []
        if not self._identical.refuses:
            log.warning("%s", text)
            return []

        log.error("%s", text)
        self.has_refused_job = True
        return self._dismiss(workers, SlotEvent.LOSE, text, now)

    def _send_progress(self, now: float) -> list[Action]:
        """If a progress notice is due, extend the scheduler's own deadlines and send it to all active processes.

        The notice is a pending one, or one that lists the busy workers while all others wait. The deadlines are those
        of open barriers and all-gathers. The messages are returned.
        """
        notice = self._progress.take(self.table.live_workers(), now)
        if notice is None:
            return []

        # Under `gradkv launch`, the notice also says whether none of the busy workers has pushed yet.
        if self.launcher is not None and self.config.num_servers and notice.busy:
            has_pushed = any(self.table.workers[rank].has_entered for rank in notice.busy)
            notice = structs.replace(notice, starting=not has_pushed)

        self.extend_deadlines(now)
        return [Send(slot.node, notice) for slot in self.table.active()]

    def extend_deadlines(self, now: float) -> None:
        """Restart the timeouts of the barriers and all-gathers that are waiting."""
        self._collective.extend(now)

    # --- barriers and all-gathers ----------------------------------------------------------------------------------

    def call(self, slot: Slot, message: Barrier | AllGather, now: float) -> list[Action]:
        """Register a barrier or an all-gather by the worker in `slot`, and return the replies that are due."""
        return self._answer(self._collective.call(message, now, slot.incarnation))

    def update_collectives(self) -> list[Action]:
        """Update the collectives' participants after a roster change, and answer the calls that this settles."""
        return self._answer(self._collective.set_participants(self.participants()))

    def participants(self) -> Participants:
        """Group the workers' ranks by how they take part in barriers and all-gathers, from the current slots."""
        return Participants.of(self.table.workers.values(), self.policy.tolerates_loss)

    def _answer(self, answers: Iterable[CollectiveReply]) -> list[Action]:
        """Address the collectives' `answers` to the workers' nodes, skipping the workers that are not active."""
        actions: list[Action] = []
        for rank, message, frames in answers:
            slot = self.table.workers[rank]
            if slot.state is SlotState.ACTIVE:
                actions.append(Send(slot.node, message, frames))
        return actions

    # --- leaving ---------------------------------------------------------------------------------------------------

    def exited(self, sender: str, message: Exited, now: float) -> list[Action]:
        """Handle a report that a process has exited or that a worker leaves an elastic job. Return the messages.

        Before the start, the process is dropped from the rendezvous. Afterwards, its slot is marked as lost or vacant.
        If a replacement worker would lack the model, because only the workers hold it, the whole job is restarted
        instead.
        """
        if not self.started:
            if self.policy.scheduler_restarts:
                self._deferred.append((sender, message))
            for process in self.rendezvous.of_role(message.role):
                if process.register.rank == message.rank:
                    del self.rendezvous.processes[process.node]
            return []

        if message.replaced and message.role is Role.WORKER and self._workers_hold_model:
            return self._restart_job(f"replacement worker {message.rank} can get the model only from a checkpoint")

        slot = self.table.named_by(sender, message)
        if slot is None:
            return []
        if message.vacates:
            return self.remove([slot], SlotEvent.VACATE, now)

        if slot.is_live:
            slot.exit_code = message.code
            slot.replaced = message.replaced

            # `failed` means that the process has reported its exit itself, and not through its launcher.
            slot.failed |= slot is self.table.of_node(sender)
            slot.report = message.report or slot.report
            actions = self.remove([slot], SlotEvent.LOSE, now)
            self._ends_by_refusal |= message.refused and self.finished
            return actions

        # The process is already out, but the others have not heard of its replacement.
        if message.replaced:
            slot.replaced = True
            return self._broadcast_roster()
        return []

    def remove(self, slots: Sequence[Slot], event: SlotEvent, now: float) -> list[Action]:
        """Take the live ones of `slots` out of the job with `event`, announce that, and update the collectives.

        If the original worker 0 is gone before its first push, in a job that replaces workers, the job is restarted
        instead. This may set `finished`.
        """
        removed = [slot for slot in slots if slot.is_live]
        if not removed:
            return []

        for slot in removed:
            self.table.apply(slot, event, now)

        # The original worker 0, unlike a replacement, gives the job its initial values and settings.
        worker_0 = self.table.workers[0]
        is_needed = worker_0.incarnation == 0 and not worker_0.has_entered
        if self.policy.replaces_workers and worker_0 in removed and worker_0.is_free and is_needed:
            return self._restart_job("worker 0 ended before the first round")

        self.finished |= now >= self._ending.exit_at()
        return self.announce(removed) + self.update_collectives()

    def announce(self, removed: Sequence[Slot]) -> list[Action]:
        """Return the messages that announce the `removed` slots: the new roster, for every active process.

        This base class ignores `removed`.
        """
        return self._broadcast_roster()

    def _broadcast_roster(self) -> list[Action]:
        """Return a message with the current roster for every active process."""
        roster = self.roster()
        return [Send(slot.node, roster) for slot in self.table.active()]

    def _restart_job(self, reason: str) -> list[Action]:
        """Set `finished` and `restart_reason`, so that the scheduler exits and asks for a restart. Return []."""
        self.finished = True
        self.restart_reason = reason
        return []

    def _keep_minimum(self, now: float) -> list[Action]:
        """Enforce the job's minimum of workers, and return the messages to send.

        This frees the slots of early leavers, and dismisses stranded joiners. While the job waits for joiners or for
        starting commands, all deadlines are extended. If the wait for joiners times out, all workers are dismissed and
        the job ends.
        """
        actions: list[Action] = []
        for slot in self._ending.early_leavers():
            self.table.apply(slot, SlotEvent.VACATE, now)
            actions += self._broadcast_roster()

        stranded = self._ending.stranded_joiners()
        actions += self._dismiss(stranded, SlotEvent.VACATE, "the training finished before this worker entered it", now)

        if self._slow_start.awaited:
            self._ending.extend(now)
        failure = self._ending.check_minimum(now, is_quiet=self.launcher_explains_end)
        if failure:
            log.error("%s", failure)
            actions += self._dismiss(self.table.live_workers(), SlotEvent.LOSE, failure, now)
            self.finished = True
        elif self._ending.waits_for_joiners or self._slow_start.awaited:
            # A progress notice extends all deadlines. Ask for one several times per timeout, so that no call expires.
            self._progress.pending = messages.Progress(every=min(self.config.heartbeat, self.config.timeout / 8))
        return actions

    def _dismiss(self, workers: Sequence[Slot], event: SlotEvent, reason: str, now: float) -> list[Action]:
        """Remove `workers` from the job with `event`, and return the messages to send.

        Each worker that has a connection gets a `JoinError` with `reason`. The new roster and the settled calls follow.
        """
        errors = [failed(slot.node, JoinError(reason)) for slot in workers if slot.process is not None]
        return [*errors, *self.remove(workers, event, now)]


def failed(to: str, error: KVStoreError, sequence: int | None = None) -> Send:
    """Build a `Failed` message with `error` for the node `to`, optionally as the reply to request `sequence`."""
    return Send(to, messages.Failed(sequence=sequence, failure=Failure.of(error)))
