"""The coordinator of a gossip job: a pure machine that decides who exchanges with whom in each round.

Theory of operation

A gossip job has no servers. Each worker trains a model of its own, and in each round averages a small part of it with
one other worker (SAPS-PSGD, Algorithm 1; arXiv:2002.09692). The coordinator chooses these pairs, and never sees a
model. `kvstore/gossip/worker.py` tells the workers' side, and `kvstore/network/messages/gossip.py` lists the messages.

The coordinator is also the job's scheduler. Its base class `Membership` decides who is in the job, here by the policy
that the job outlasts its workers and that a lost worker may come back. A worker that is in has one of four phases.

A worker begins by *preparing*: it gets its first model, from rank 0 or from a worker that has one by now. When its list
of keys is complete, it sends `Ready` with a hash of names, shapes and dtypes. A worker with another model than the job
is refused, because it could not exchange anything with the others. The first round waits until all workers are ready.
Workers that join later wait for nobody, and nobody waits for them.

A worker that is *training* takes part in every round. The coordinator pairs these workers, tells each of them its peer
(`Round`), and waits for their answers (`RoundEnd`). A round ends when all have answered, or at a deadline that follows
from the time that the last rounds took. A worker that has not answered by then is *suspect*. The next rounds begin
without it, until it answers. So a slow worker delays the others once, not in every round.

A worker that wants the final model, or trains no more, sends `Finish` and is *done*. `gather` tells what happens
then. A worker that trains on after the final model sends `Ready` again.

    preparing --Ready--> training --no answer to a Round--> suspect --RoundEnd--> training
        |                   |                                  |
        +-------------------+--------------Finish--------------+--> done --Ready--> training

    any of these --Register--> preparing: the worker had lost the coordinator, or was taken for lost

The coordinator has no timers for lost messages. Each worker sends heartbeats, and in answer to them the coordinator
repeats whatever this worker has not confirmed. If the coordinator itself dies, the workers keep their models. The next
one reads the ranks and the round from a small file (`journal.py`), and the workers register again.

`Coordinator` turns the coming and going of workers into phases. `Training` runs the rounds, for which `Pairings`
chooses pairs by the speeds that workers have measured. `Gathering` arranges the final model.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec
from msgspec import structs

from kvstore.config import Config
from kvstore.errors import JoinError, KVStoreError, MismatchError
from kvstore.gossip.settings import GossipSettings
from kvstore.network.messages import Ack, AllGather, Barrier, Exited, Message, Register, Roster, Start, Status
from kvstore.network.messages.gossip import AskSource, Finish, Ready, Result, RoundEnd
from kvstore.runtime.state_machine import Action, Send
from kvstore.server.gossip.journal import Journal, Known
from kvstore.server.gossip.training import Training
from kvstore.server.gossip.workers import Phase, Worker, Workers
from kvstore.server.scheduler.admission import ranks, refusal
from kvstore.server.scheduler.membership import Membership, failed
from kvstore.server.scheduler.process import Policy, Process, State, listed, place
from kvstore.shared_types import Frame, Role


class Coordinator(Membership):
    """The scheduler of one gossip job. `training` runs its rounds, and is replaced when the job starts."""

    policy = Policy(outlasts=True, returns=True)
    process_type = Worker

    def __init__(self, config: Config, job: str) -> None:
        super().__init__(structs.replace(config, num_servers=0), job)
        self.workers = Workers()
        self.training = Training(self.config, "{}", self.workers)
        self._missed: dict[int, JoinError] = {}
        """For each rank that ended before the job was complete, the error that all others get."""

    @property
    def final(self) -> Result | None:
        return self.training.gathering.final

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> Iterable[Action]:
        match message:
            case AskSource() | Ready() | RoundEnd() | Finish():
                process = self.member(sender, message, now)
                if isinstance(process, KVStoreError):
                    return [failed(sender, process)]
                actions = self._receive_training(process, message, now)
            case _:
                actions = list(super().receive(sender, message, frames, now))
        return actions + self._advance(now)

    def tick(self, now: float) -> Iterable[Action]:
        return [*super().tick(now), *self._advance(now)]

    def extend_deadlines(self, now: float) -> None:
        super().extend_deadlines(now)
        self.training.gathering.extend(now)

    def journal(self) -> Journal | None:
        """Return what the next coordinator needs to go on; None before the job has begun."""
        if not self.started:
            return None
        training = self.training
        known = [Known(worker.rank, worker.register, worker.schema) for worker in self.workers.among()]
        return Journal(
            job=self.job, settings=training.settings_text, schema=training.schema, round=training.round,
            ranks=self.ranks, workers=known, final=self.final,
        )  # fmt: skip

    def resume(self, journal: Journal, now: float) -> None:
        """Take the place of the coordinator that wrote the journal; workers count as silent until they come back."""
        self.started, self.ranks = True, journal.ranks
        for known in journal.workers:
            self.workers[known.rank] = worker = Worker(
                node=f"(worker {known.rank})", register=known.register, rank=known.rank, schema=known.schema,
                state=State.ACTIVE, phase=Phase.SUSPECT, last_seen=now, reachable=False,
            )  # fmt: skip
            self.processes[worker.node] = worker
        self.training = Training(self.config, journal.settings, self.workers)
        self.training.resume(journal, now)
        if not journal.workers:  # they had all fallen silent
            self._finish_at = now + self.absence

    # --- coming ----------------------------------------------------------------------------------------------------

    def refusal_of(self, register: Register) -> KVStoreError | None:
        """Return why a process may not join, if there is a reason. All workers need the same settings."""
        if self._missed:
            return next(iter(self._missed.values()))
        who = f"{register.role} ({place(register)})"
        if register.role is not Role.WORKER or not register.settings:
            return JoinError(f"{who} requires a job with servers, but this job is for workers that use 'dist_gossip'")
        expected = register.settings if not self.started or register.job else self.training.settings_text
        return settings_error(who, register.settings, expected) or refusal(
            self.config, self.processes.values(), register, started=self.started, job=self.job, policy=self.policy
        )

    def start_job(self, now: float) -> list[Action]:
        """Start the job, in which all workers are there by now, unless their settings differ."""
        expected = ranks(self.config, self.processes.values(), Role.WORKER)
        processes = {rank: self.processes[node] for node, rank in expected.items()}
        settings = processes[0].register.settings
        for _, process in sorted(processes.items()):
            if error := settings_error(process.describe(), process.register.settings, settings):
                return self._send_away(error)
        for rank, process in processes.items():
            process.rank = rank
            self._keep(process)
        self.training = Training(self.config, settings, self.workers)
        return super().start_job(now)

    def _keep(self, process: Process) -> Worker:
        assert isinstance(process, Worker)
        self.workers[process.rank] = process
        return process

    def _send_away(self, error: KVStoreError) -> list[Action]:
        """Tell all workers that the job cannot start like this. They may try again."""
        waiting = list(self.processes)
        self.processes.clear()
        return [failed(node, error) for node in waiting]

    def let_in(self, process: Process, register: Register, now: float) -> list[Action]:
        """Let a worker in. A worker that comes back tells the last round that it took part in."""
        worker = self._keep(process)
        if register.job:
            worker.round = max(worker.round, register.round)
            if register.round > self.training.round:  # the journal was behind, and one more round may have begun
                self.training.round = register.round + 1
        worker.phase = Phase.PREPARING
        self.training.waiting.discard(worker.rank)  # it may still tell how its round went
        return super().let_in(process, register, now)

    def tell_start(self, process: Process, now: float, lost: int | None = None) -> list[Action]:
        """Tell a worker its rank, and from whom it gets the model. `lost` is a source that did not hand it over.

        If nobody has the model, the worker is out, and those who wait for its model are told.
        """
        try:
            source = self.workers.source_for(self.workers[process.rank], lost)
        except JoinError as error:
            return [failed(process.node, error), *self.remove([process], State.LEFT, now)]
        if source is not None:
            source.served += 1
        start = Start(
            job=self.job, rank=process.rank, settings=self.training.settings_text, round=self.training.round,
            num_workers=len(self.workers.among()), source=None if source is None else source.peer,
        )  # fmt: skip
        return [Send(process.node, start)]

    def waited_for(self) -> tuple[str, list[Process]]:
        """Say for whom the job waits, and return the processes to tell. The first round waits for all models."""
        if not self.started:
            return super().waited_for()
        slow = [worker.rank for worker in self.workers.among() if not worker.schema] if not self.training.round else []
        text = (
            f"training starts when all workers have initialized their model; missing: worker {listed(slow)}"
            if slow
            else ""
        )
        return text, [*self.workers.among(Phase.TRAINING)] if slow else []

    # --- in the job ------------------------------------------------------------------------------------------------

    def beat(self, process: Process, now: float) -> list[Action]:
        """Answer a heartbeat, and repeat what the worker has not confirmed."""
        if process.state is not State.ACTIVE:
            return super().beat(process, now)
        worker = self.workers[process.rank]
        if worker.phase is Phase.PREPARING and worker.schema:
            return self.tell_start(process, now)  # a Register came late, after its Ready, and the Start was lost
        return [*super().beat(process, now), *self.training.repeat(worker, now)]

    def call(self, process: Process, message: Barrier | AllGather, now: float) -> list[Action]:
        """Take part in a barrier or an agreement. A worker that is still catching up neither waits nor is awaited."""
        if self.training.round and self.workers[process.rank].phase is Phase.PREPARING:
            return [Send(process.node, Ack(sequences=[message.sequence]))]
        return self._expect() + super().call(process, message, now)

    def _expect(self) -> list[Action]:
        """Tell the barriers which workers they wait for, and answer those that are complete now."""
        needed = (Phase.TRAINING, Phase.SUSPECT, Phase.DONE) if self.training.round else tuple(Phase)
        return self.answers(self._collective.expect({worker.rank for worker in self.workers.among(*needed)}))

    def _receive_training(
        self, process: Process, message: AskSource | Ready | RoundEnd | Finish, now: float
    ) -> list[Action]:
        training, worker = self.training, self.workers[process.rank]
        match message:
            case AskSource():
                return self.tell_start(process, now, message.lost)
            case Ready():
                training.gathering.leave(worker.rank)
                return self._ready(worker, message.schema, now)
            case Finish():
                refused = self._ready(worker, message.schema, now) if worker.phase is Phase.PREPARING else []
                return refused + ([*training.finish(worker, message, now)] if worker.live else [])
            case RoundEnd():
                training.end_round(worker, message, now)
        return []

    def _ready(self, worker: Worker, schema: str, now: float) -> list[Action]:
        worker.phase = Phase.TRAINING
        strangers = self.training.ready(worker, schema)
        text = (
            "has a different model than the job: names, shapes, dtypes and the settings that select elements must be "
            "the same on all workers"
        )
        refused = [
            failed(stranger.node, MismatchError(f"{stranger.describe()} {text}", rank=stranger.rank))
            for stranger in strangers
        ]
        return refused + self.remove(strangers, State.LEFT, now)

    def _advance(self, now: float) -> list[Action]:
        if not self.started:
            return []
        actions: list[Action] = [*self.training.advance(now)]
        return actions + (self._expect() if self._collective.waits else [])

    # --- going -----------------------------------------------------------------------------------------------------

    def exited(self, sender: str, message: Exited, now: float) -> list[Action]:
        """Note that a process has ended. If a worker ends before the job is complete, the job never will be."""
        if self.started or message.role is not Role.WORKER:
            return super().exited(sender, message, now)
        text = f"worker {message.rank} ended with exit code {message.code} before all workers had joined"
        self._missed[message.rank] = error = JoinError(text, role=str(Role.WORKER), rank=message.rank)
        self.finished = len(self._missed) == self.config.num_workers
        return self._send_away(error)

    def farewell(self, removed: Sequence[Process]) -> list[Action]:
        """Tell of removed workers at once where somebody may wait for them. The others learn it at their next beat."""
        workers = [self.workers[process.rank] for process in removed]
        for worker in workers:
            self.training.leave(worker)
        roster = Roster(gone=list(self.gone.values()))
        waiting = [*self.workers.among(Phase.PREPARING), *self.training.peers_of(workers)]
        return [Send(worker.node, roster) for worker in waiting]

    # --- inspection ------------------------------------------------------------------------------------------------

    def status(self, sequence: int, now: float) -> Status:
        """Return the job's status, in which the state of an active worker is its phase."""
        status = super().status(sequence, now)
        if not self.started:
            return status
        phases = {worker.rank: str(worker.phase) for worker in self.workers.among()}
        processes = [structs.replace(shown, state=phases.get(shown.rank, shown.state)) for shown in status.processes]
        return structs.replace(status, processes=processes, gossip=self.training.status())


def settings_error(who: str, settings: str, expected: str) -> MismatchError | None:
    """Compare the settings of a worker with those of the job, both as JSON."""
    try:
        theirs, ours = (structs.asdict(msgspec.json.decode(text, type=GossipSettings)) for text in (settings, expected))
    except msgspec.DecodeError as error:
        return MismatchError(f"cannot parse the gossip settings: {error}; install the same version on all machines")
    found = ", ".join(
        f"{name}={theirs[name]} instead of {value}" for name, value in ours.items() if theirs[name] != value
    )
    text = (
        f"{who} was started with different gossip settings than worker 0: {found}. Use the same settings on all "
        "workers."
    )
    return MismatchError(text) if found else None
