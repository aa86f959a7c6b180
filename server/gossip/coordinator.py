"""The coordinator of a gossip job: a state machine that decides which workers exchange with each other in each round.

A gossip job has no servers. Each worker trains its own model, and in each round averages a small part of it with one
other worker (SAPS-PSGD, Algorithm 1; arXiv:2002.09692). The coordinator chooses these pairs, and never sees a model.
`kvstore/gossip/worker.py` is the workers' side, and `kvstore/network/messages/gossip.py` lists the messages.

The coordinator is also the job's scheduler. Its base class `Membership` decides which workers are in the job, here by
the policy that the job continues without a lost worker, which may return. A worker in the job is in one of four phases.

A worker begins by *preparing*: it gets its first model, from rank 0 or from another worker that has one. When its list
of keys is complete, it sends `Ready` with a hash of names, shapes and dtypes, its *schema*. A worker with another
schema than the job is refused, because it could not exchange anything with the others. The first round waits until all
workers are ready. Workers that join later wait for nobody, and nobody waits for them.

A worker that is *training* takes part in every round. The coordinator pairs these workers, sends each of them its peer
(`Round`), and waits for their answers (`RoundEnd`). A round ends when all have answered, or at a deadline that follows
from the duration of the last rounds and from the speed of each pair's link. A pair whose values are still in flight
extends its deadline (`Exchanging`). A worker that has not answered by then is *suspect*. The next rounds begin without
it, until it answers. So a slow worker delays the others once, not in every round.

A worker that wants the final model, or stops training, sends `Finish` and is *done*. `gather` describes what happens
then. A worker that continues training after the final model sends `Ready` again.

    preparing --Ready--> training --no answer to a Round--> suspect --RoundEnd--> training
        |                   |                                  |
        +-------------------+--------------Finish--------------+--> done --Ready--> training

    any of these --Register--> preparing: the worker had lost the coordinator, or was taken for lost

The coordinator has no timers for lost messages. Each worker sends heartbeats, and in answer to them the coordinator
repeats any message that this worker has not confirmed. If the coordinator itself dies, the workers keep their models.
The next coordinator reads the ranks and the round from a small file (`journal.py`), and the workers register again.

`Coordinator` turns the arrivals and departures of workers into phases. `GossipRoundCoordinator` runs the rounds, for
which `PairingPlanner` chooses pairs by the speeds that workers have measured. `FinalModelCoordinator` arranges the
final model.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec
from msgspec import structs

from kvstore.config import Config
from kvstore.errors import JoinError, KVStoreError, MismatchError, listed_ranks
from kvstore.gossip.peers import Outage
from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages import Ack, AllGather, Barrier, Beat, Exited, Message, Register, Start, Status
from kvstore.network.messages.gossip import AskSource, Exchanging, Finish, Ready, Result, RoundEnd, Unreachable
from kvstore.runtime.roster import SlotState
from kvstore.runtime.state_machine import Action, Send
from kvstore.server.gossip.journal import Journal, JournalWorker
from kvstore.server.gossip.training import GossipRoundCoordinator
from kvstore.server.gossip.workers import GossipWorkerPhase, GossipWorkerSlot, GossipWorkerSlots
from kvstore.server.scheduler import admission
from kvstore.server.scheduler.collective import Participants
from kvstore.server.scheduler.membership import Membership, failed
from kvstore.server.scheduler.process import Identity, RegisteredProcess
from kvstore.server.scheduler.roster import Slot, SlotEvent, SlotTable
from kvstore.shared_types import Frame, Role


class Coordinator(Membership):
    """The scheduler of one gossip job, which extends `Membership` with the workers' phases and the rounds.

    Attributes:
        training: Runs the rounds. It is replaced when the job starts.
        ranks: How many ranks have been given out. A rank is never given out twice.
    """

    def __init__(self, config: Config, job: str) -> None:
        """Create an empty slot for each initial worker, no server slots, and rounds with default settings."""
        self.workers = GossipWorkerSlots(
            {rank: GossipWorkerSlot(Role.WORKER, rank) for rank in range(config.num_workers)}
        )
        super().__init__(structs.replace(config, num_servers=0), job, SlotTable(self.workers, servers={}))
        self.ranks = config.num_workers
        self.training = GossipRoundCoordinator(self.config, "{}", self.workers)
        self._outage = Outage()
        self._missed: dict[int, JoinError] = {}
        """For each rank that exited before all workers had joined, the error that all other workers get."""

    @property
    def final(self) -> Result | None:
        """The last final model that was handed to users, as its `Result`, or None."""
        return self.training.gathering.final

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> Iterable[Action]:
        """Handle a gossip message, or pass any other to `Membership`.

        Then advance the rounds, and return the messages.
        """
        match message:
            case AskSource() | Unreachable() | Ready() | Exchanging() | RoundEnd() | Finish():
                slot = self.slot_of_sender(sender, message, now)
                if isinstance(slot, KVStoreError):
                    return [failed(sender, slot)]
                actions = self._receive_training(self.workers[slot.rank], message, now)
            case _:
                actions = list(super().receive(sender, message, frames, now))
        return actions + self._advance(now)

    def tick(self, now: float) -> Iterable[Action]:
        """Run the membership's timers, advance the rounds and the final model, and return the messages to send."""
        return [*super().tick(now), *self._advance(now)]

    def extend_deadlines(self, now: float) -> None:
        """Restart the timeouts of the collectives, and of the final model's wait for workers that still train."""
        super().extend_deadlines(now)
        self.training.gathering.extend(now)

    def journal(self) -> Journal | None:
        """Return the state that a restarted coordinator needs to continue, or None before the job has started.

        It is built from memory: the job's id, settings, schema and round, the count of ranks, the live workers and the
        last final model. `JournalFile` writes it.
        """
        if not self.started:
            return None
        return Journal(
            job=self.job,
            settings=self.training.settings_text,
            schema=self.training.schema,
            round=self.training.round,
            ranks=self.ranks,
            workers=[_journal_entry(worker) for worker in self.workers.live()],
            final=self.final,
        )

    def resume(self, journal: Journal, now: float) -> None:
        """Take over a running job from the coordinator that wrote `journal`.

        This marks the job as started, and replaces `training` with one that has the journal's settings and round. If
        the journal lists no worker, all slots are marked as lost. No messages result.

        Its workers are restored as suspect, and count as silent until they register again.
        """
        self.started = True
        self.ranks = journal.ranks

        # Each worker in the journal gets its slot back, but takes no part in rounds until it has registered again.
        for entry in journal.workers:
            worker = self.workers.slot(entry.rank)
            self.table.apply(worker, SlotEvent.RESTORE, now)
            worker.identity = Identity(entry.wanted_rank, entry.endpoint, entry.host, entry.pid)
            worker.schema = entry.schema
            worker.phase = GossipWorkerPhase.SUSPECT

        # All workers had fallen silent, so the job waits for them as for any lost worker.
        if not journal.workers:
            for worker in self.workers.values():
                self.table.apply(worker, SlotEvent.RESTORE, now)
                self.table.apply(worker, SlotEvent.LOSE, now)

        self.training = GossipRoundCoordinator(self.config, journal.settings, self.workers)
        self.training.resume(journal, now)

    # --- joining ---------------------------------------------------------------------------------------------------

    def check(self, register: Register) -> None:
        """Raise `JoinError` or `MismatchError` unless a process is a gossip worker that may join.

        A new worker of a running job must have the job's gossip settings, and a returning worker must belong to this
        job. Once a worker has exited before the start, every process is refused.
        """
        if self._missed:
            raise next(iter(self._missed.values())).fresh()

        who = admission.applicant(register)
        if register.role is not Role.WORKER or not register.settings:
            raise JoinError(f"{who} requires a job with servers, but this job is for workers that use 'dist_gossip'")

        # Before the start, and for a returning worker, this checks only that the settings can be parsed.
        expected = register.settings
        if self.started and not register.job:
            expected = self.training.settings_text
        if error := settings_error(who, register.settings, expected):
            raise error

        # Only a returning worker names a job.
        if register.job:
            self._check_returning(register)
        elif not self.started:
            admission.check_settings(self.config, register)
            admission.check_before_start(self.config, self.rendezvous.of_role(Role.WORKER), register)

    def _check_returning(self, register: Register) -> None:
        """Raise `JoinError` unless a returning worker belongs to this job, and no other process holds its rank.

        A returning worker may have a new node id, so it is recognized by its endpoint.
        """
        running_job = ""
        if self.started:
            running_job = self.job
        if register.job != running_job or register.rank is None:
            who = admission.applicant(register)
            raise JoinError(f"{who} belongs to job {register.job!r}, but this scheduler runs job {running_job!r}")

        holder = self.workers.get(register.rank)
        if holder is not None and holder.identity is not None and holder.endpoint != register.endpoint:
            raise admission.rank_taken(register, holder.describe())

    def start_job(self, now: float) -> list[Action]:
        """Start the job with rank 0's gossip settings, or refuse all waiting workers if their settings differ.

        A refusal empties the rendezvous, and returns a `MismatchError` for each worker instead of `Start`.
        """
        registers = {rank: process.register for process, rank in self.rendezvous.assignments()}
        settings = registers[0].settings
        for _, register in sorted(registers.items()):
            if error := settings_error(admission.describe(register), register.settings, settings):
                return self._send_away(error)

        self.training = GossipRoundCoordinator(self.config, settings, self.workers)
        return super().start_job(now)

    def _send_away(self, error: KVStoreError) -> list[Action]:
        """Clear the rendezvous, and send `error` to all workers that were waiting in it. They may try again.

        The `Failed` messages are returned.
        """
        waiting = list(self.rendezvous.processes)
        self.rendezvous.processes.clear()
        return [failed(node, error) for node in waiting]

    def admit(self, process: RegisteredProcess, now: float) -> list[Action]:
        """Give a returning worker its old slot, and a new worker the next unused rank, whichever it requests.

        The worker enters the preparing phase, and the result has its `Start` message.
        """
        register = process.register
        if register.job and register.rank is not None:
            return self.register_again(self.workers.slot(register.rank), process, now)
        return self._occupy(self.workers.slot(self.ranks), SlotEvent.ADMIT, process, now)

    def register_again(self, slot: Slot, process: RegisteredProcess, now: float) -> list[Action]:
        """Put a worker back into its slot in the preparing phase, even if it was lost, and send it `Start`.

        A worker that has left gets no answer.
        """
        if slot.state is SlotState.LEFT:
            return []  # The message was in flight when the worker left.
        return self._occupy(self.workers[slot.rank], SlotEvent.RETURN, process, now)

    def _occupy(
        self, worker: GossipWorkerSlot, event: SlotEvent, process: RegisteredProcess, now: float
    ) -> list[Action]:
        """Put `process` into the slot `worker` of the running job, in the preparing phase, and send it `Start`.

        A returning worker reports the last round in which it took part, which may advance the job's round.
        """
        self.table.occupy(worker, event, process, now)
        self.ranks = max(self.ranks, worker.rank + 1)

        register = process.register
        if register.job:
            worker.round = max(worker.round, register.round)
            if register.round > self.training.round:  # The journal was behind, and one more round may have begun.
                self.training.round = register.round + 1

        worker.phase = GossipWorkerPhase.PREPARING
        worker.skipped_turns = None
        self.training.waiting.discard(worker.rank)  # It may still report how its round went.
        return self.send_start(worker, now)

    def send_start(self, slot: Slot, now: float, lost: int | None = None) -> list[Action]:
        """Return the `Start` message for `slot`, with its rank, the settings, and the source of its first model.

        `lost` is the rank of a source that failed to hand over the model. If no worker has the model, the worker gets a
        `JoinError` and is removed, so that it is not awaited as a source itself.
        """
        try:
            source = self.workers.source_for(self.workers[slot.rank], lost)
        except JoinError as error:
            message = "; before that, ".join(filter(None, [error.text, self._outage.text(now)]))
            return [failed(slot.node, JoinError(message, **error.facts)), *self.remove([slot], SlotEvent.LEAVE, now)]

        # Count the handover for the source, and name it to the worker.
        peer = None
        if source is not None:
            source.served += 1
            peer = source.peer

        start = Start(
            job=self.job,
            rank=slot.rank,
            settings=self.training.settings_text,
            round=self.training.round,
            num_workers=len(self.workers.live()),
            source=peer,
            candidates=self.workers.candidates(self.workers[slot.rank], source) if source and lost is None else [],
        )
        return [Send(slot.node, start)]

    def waiting(self) -> tuple[str, list[str]]:
        """Return a text that says what the job waits for, and the nodes to send it to.

        That text goes to the workers that are ready to train. Before the start, the base class answers. Once rounds
        have begun, or all workers are ready, text and list are empty.

        Between the start and the first round, it names the workers that have not initialized their model.
        """
        if not self.started:
            return super().waiting()
        if self.training.round:
            return "", []

        unready = [worker.rank for worker in self.workers.live() if not worker.schema]
        if not unready:
            return "", []
        text = f"training starts when all workers have initialized their model; missing: worker {listed_ranks(unready)}"
        return text, [worker.node for worker in self.workers.live(GossipWorkerPhase.TRAINING)]

    # --- running ---------------------------------------------------------------------------------------------------

    def beat(self, slot: Slot, message: Beat, now: float) -> list[Action]:
        """Answer a heartbeat with the roster, and repeat any message that the worker has not confirmed.

        A preparing worker that has already reported its schema gets only `Start` again.
        """
        actions = super().beat(slot, message, now)
        worker = self.workers[slot.rank]
        if not worker.is_live:
            return actions

        # A `Register` arrived late, after the worker's `Ready`, and the `Start` was lost.
        if worker.phase is GossipWorkerPhase.PREPARING and worker.schema:
            return self.send_start(worker, now)
        return [*actions, *self.training.repeat(worker, now)]

    def call(self, slot: Slot, message: Barrier | AllGather, now: float) -> list[Action]:
        """Register a worker's barrier or all-gather, and return the replies that are due.

        Once rounds have begun, a worker that is still preparing is acknowledged immediately, and is not awaited. A late
        joiner's turn numbers are shifted to match the job's.
        """
        worker = self.workers[slot.rank]
        if self.training.round and worker.phase is GossipWorkerPhase.PREPARING:
            return [Send(worker.node, Ack(sequences=[message.sequence]))]

        actions = self.update_collectives()
        if worker.skipped_turns is None:  # It may have joined late, so align its count of barriers with the job's.
            worker.skipped_turns = self._collective.turn - message.turn
        return actions + super().call(worker, structs.replace(message, turn=message.turn + worker.skipped_turns), now)

    def participants(self) -> Participants:
        """Return the live workers as participants of collectives, without preparing ones once rounds have begun.

        All of them count as original workers, including late joiners, and none as gone.
        """
        workers = self.workers.live()
        if self.training.round:
            workers = [worker for worker in workers if worker.phase is not GossipWorkerPhase.PREPARING]
        return Participants({worker.rank for worker in workers})

    def _receive_training(
        self,
        worker: GossipWorkerSlot,
        message: AskSource | Unreachable | Ready | Exchanging | RoundEnd | Finish,
        now: float,
    ) -> list[Action]:
        """Dispatch a gossip message from `worker` to its handler, and return the messages to send.

        A `Finish` from a worker that is still preparing also counts as its `Ready`.
        """
        training = self.training
        match message:
            case AskSource():
                return self.send_start(worker, now, message.lost)
            case Unreachable():
                return self._confirm_outage(worker, message, now)
            case Ready():
                training.gathering.leave(worker.rank)
                worker.size = message.size
                return self._ready(worker, message.schema, now)
            case Finish():
                actions: list[Action] = []
                if worker.phase is GossipWorkerPhase.PREPARING:
                    actions += self._ready(worker, message.schema, now)
                if worker.is_live:
                    actions += training.finish(worker, message, now)
                return actions
            case Exchanging():
                training.extend(worker, message, now)
            case RoundEnd():
                training.end_round(worker, message, now)
        return []

    def _confirm_outage(self, worker: GossipWorkerSlot, report: Unreachable, now: float) -> list[Action]:
        """Forward a report of an unreachable peer to all workers, if the peer was alive at two consecutive reports.

        At the first report, the peer may have only just woken up. At most one report is forwarded per heartbeat
        interval.
        """
        # A peer that has missed two heartbeats may be dead, which would explain the report.
        peer = self.workers.get(report.peer.rank)
        heartbeat = self.config.heartbeat
        previous_checks = worker.unanswered.pop(report.peer.rank, None)
        if peer is None or not peer.is_live or now - peer.last_seen > 2 * heartbeat:
            return []

        # The report counts the consecutive checks without an answer, so the previous report must have counted one
        # fewer.
        worker.unanswered[peer.rank] = report.checks
        if previous_checks != report.checks - 1 or now < self._outage.noted_at + heartbeat:
            return []

        self._outage.note(report, now)
        return [Send(slot.node, report) for slot in self.table.active()]

    def _ready(self, worker: GossipWorkerSlot, schema: str, now: float) -> list[Action]:
        """Put `worker` into the training phase, and remove the workers whose schema differs from the job's.

        The result has a `MismatchError` for each removed worker, which may be `worker` itself, and the announcement of
        their removal.
        """
        worker.phase = GossipWorkerPhase.TRAINING
        mismatched = self.training.ready(worker, schema)

        text = (
            "has a different model than the job: names, shapes, dtypes and the settings that select elements must be "
            "the same on all workers"
        )
        refused = [
            failed(other.node, MismatchError(f"{other.describe()} {text}", rank=other.rank))
            for other in mismatched
            if other.process is not None
        ]
        return [*refused, *self.remove(mismatched, SlotEvent.LEAVE, now)]

    def _advance(self, now: float) -> list[Action]:
        """Advance the rounds and the final model of a started job, and answer collectives that this settles."""
        if not self.started:
            return []
        actions: list[Action] = [*self.training.advance(now)]
        if self._collective.has_open_calls:  # Phases change without an event in the roster.
            actions += self.update_collectives()
        return actions

    # --- leaving ---------------------------------------------------------------------------------------------------

    def exited(self, sender: str, message: Exited, now: float) -> list[Action]:
        """Handle the exit of a process. If a worker exits before the start, refuse all waiting and future workers.

        The job can then never be complete. The coordinator finishes once all workers have exited.
        """
        if self.started or message.role is not Role.WORKER:
            return super().exited(sender, message, now)

        text = f"worker {message.rank} ended with exit code {message.code} before all workers had joined"
        self._missed[message.rank] = error = JoinError(text, role=str(Role.WORKER), rank=message.rank)
        self.finished = len(self._missed) == self.config.num_workers
        return self._send_away(error)

    def announce(self, removed: Sequence[Slot]) -> list[Action]:
        """Take the `removed` workers out of the rounds, and send the roster to the workers that may wait for them.

        These are their peers and the preparing workers. The others get the roster at their next heartbeat.
        """
        workers = [self.workers[slot.rank] for slot in removed]
        for worker in workers:
            self.training.leave(worker)
        roster = self.roster()
        waiting = [*self.workers.live(GossipWorkerPhase.PREPARING), *self.training.peers_of(workers)]
        return [Send(worker.node, roster) for worker in waiting]

    # --- inspection ------------------------------------------------------------------------------------------------

    def status(self, sequence: int, now: float) -> Status:
        """Return the job's status with the gossip figures. The state of a live worker is its phase.

        Before the start, it is the base class's status. Afterwards, slots that no known process has held are left out.
        """
        status = super().status(sequence, now)
        if not self.started:
            return status

        phases = {worker.rank: str(worker.phase) for worker in self.workers.live()}
        processes = [
            structs.replace(shown, state=phases.get(shown.rank, shown.state))
            for shown in status.processes
            if self.workers[shown.rank].identity is not None  # A journal omits the workers that were out.
        ]
        return structs.replace(status, processes=processes, gossip=self.training.status())


def _journal_entry(worker: GossipWorkerSlot) -> JournalWorker:
    """Return the journal's record of `worker`: its rank, its identity and its schema."""
    identity = worker.identity or Identity()
    return JournalWorker(
        rank=worker.rank,
        wanted_rank=identity.wanted_rank,
        endpoint=identity.endpoint,
        host=identity.host,
        pid=identity.pid,
        schema=worker.schema,
    )


def settings_error(who: str, settings: str, expected: str) -> MismatchError | None:
    """Return a `MismatchError` that lists how a worker's `settings` differ from `expected`, or None if they do not.

    Both are JSON. A text that cannot be parsed gives an error too. `who` describes the worker in the message.
    """
    try:
        theirs, ours = (structs.asdict(msgspec.json.decode(text, type=GossipSettings)) for text in (settings, expected))
    except msgspec.DecodeError as error:
        return MismatchError(f"cannot parse the gossip settings: {error}; install the same version on all machines")

    differences = ", ".join(
        f"{name}={theirs[name]} instead of {value}" for name, value in ours.items() if theirs[name] != value
    )
    text = (
        f"{who} was started with different gossip settings than worker 0: {differences}. Use the same settings on all "
        "workers."
    )
    return MismatchError(text) if differences else None
