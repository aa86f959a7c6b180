"""How the scheduler decides who is in a job. It sees no gradient and no value, and has no socket, thread or clock.

Say that a job has one server and two workers. Each of them sends `Register` until it is answered. The scheduler checks
that the sender's settings fit and that a place is free (`admission`), and keeps a `Process` for it. When the third one
has registered, `start_job` hands out the ranks and tells everybody where the server listens. From then on the workers
talk to the server directly. They come back here for barriers, and to compare settings (`collective`).

Every process sends a `Beat` in every heartbeat, and is answered with a `Roster` of all who are out. A process goes out
in one of three ways: it says `Leave`, its launcher saw it end (`exited`), or `tick` finds that it is silent and cannot
be reached. All three lead to `remove`, which tells the others and ends the barriers that cannot complete any more. The
job is `finished` when nobody is left and nobody may come back. `process` has a picture of these states.

What else follows from a loss depends on the job's `Policy`:

- By default the loss is final. A process that wakes up after it was taken for lost is told that it was removed.
- If the job `outlasts` its workers, a new process may take the rank of a lost one (`_take_up`). It gets a
  `incarnation` number
  one higher, by which servers tell it from its predecessor.
  An elastic job builds on that (`elastic`).
- If the job `resumes`, the scheduler itself may be replaced. The new one knows nobody, and says so to whoever beats.
  Each process then registers again with the rank that it has (`_recognise`).
- If a worker `returns`, it registers again under its old rank, and newcomers get new ranks. Gossip jobs work this way.
  Their coordinator extends this machine (`kvstore.server.gossip.coordinator`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Sequence

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import JoinError, KVStoreError, PeerLostError, ProtocolError
from kvstore.group.identical_batches import IdenticalWorkers
from kvstore.network import messages
from kvstore.network.messages import AllGather, Barrier, Beat, Exited, Gone, Leave, Message, Register
from kvstore.runtime.member import others_may_come, silence_limit
from kvstore.runtime.state_machine import Action, Send
from kvstore.server.scheduler.admission import count, missing_text, ranks, refusal
from kvstore.server.scheduler.busy import busy_notice
from kvstore.server.scheduler.collective import Answer, Collective
from kvstore.server.scheduler.process import Policy, Process, State
from kvstore.shared_types import Failure, Frame, Role

log = logging.getLogger("kvstore.server")

LINGER = 5.0
"""Seconds the scheduler stays for servers that have not left after the last worker is gone."""


class Membership:
    """The scheduler of one job.

    Attributes:
        processes: by node id, in the order in which they registered.
        gone: everybody who left or was lost after the start, by role and rank.
        ranks: how many ranks workers were given so far.
        finished: the job is over. All are gone, and none of them may come back; or only servers are left, which did not
            leave within `LINGER` of the last worker.
        begins_anew: why the launcher has to restart the whole job; else empty. Either rank 0 was lost before its first
            push, so its initial values and settings may be incomplete. Or a worker is to be replaced in a job whose
            servers lack the model, so that the newcomer could get it only from a snapshot.

    The coordinator of a gossip job extends the methods whose names do not begin with an underscore.
    """

    policy = Policy()
    process_type = Process

    def __init__(self, config: Config, job: str) -> None:
        self.config = config
        if config.min_workers and config.num_servers:
            self.policy = Policy(outlasts=True, resumes=bool(config.job))
        self.job = job
        self.started = False
        self.finished = False
        self.begins_anew = ""
        self._workers_hold_model = False
        self.processes: dict[str, Process] = {}
        self.gone: dict[tuple[Role, int], Gone] = {}
        self.ranks = 0
        self._collective = Collective(config.num_workers)
        self._identical = IdenticalWorkers()
        self._early: list[tuple[str, Barrier | AllGather]] = []
        """Calls of processes that have not registered again since this scheduler took the place of another one."""
        self._ended: list[tuple[str, Exited]] = []
        """What a launcher saw end before this scheduler knew of the job."""
        self._finish_at = math.inf
        self._cut_off_at = -math.inf
        """When this scheduler last found that it hears nobody."""
        self._progress: messages.Progress | None = None  # a notice that is not passed on yet
        self._progress_told_at = -math.inf
        self._told = ""
        self._told_at = -math.inf

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> Iterable[Action]:
        """See `StateMachine`. A refused process gets `Failed`; a message out of place raises ProtocolError."""
        match message:
            case messages.AskStatus():
                return [Send(sender, self.status(message.sequence, now))]
            case Exited():
                if self.policy.resumes and not self.started:
                    self._ended.append((sender, message))
                return self.exited(sender, message, now)
            case messages.Progress():
                if sender in self.processes and self.processes[sender].state is State.ACTIVE:
                    self._progress = message
                return []
            case Register():
                return self._register(sender, message, now)
            case Beat() | Leave() | Barrier() | AllGather():
                process = self.member(sender, message, now)
                if not isinstance(process, KVStoreError):
                    return self._receive_member(process, message, now)
                if self.policy.resumes and sender not in self.processes and isinstance(message, Barrier | AllGather):
                    self._early.append((sender, message))  # it hears that it has to register again, and waits
                    return [failed(sender, process)]
                return [failed(sender, process, getattr(message, "sequence", None))]
            case _:
                raise ProtocolError(f"the scheduler does not accept messages of type {type(message).__name__}")

    def unreachable(self, to: str, now: float) -> Iterable[Action]:
        """Note that a process cannot be reached; `tick` draws the conclusion."""
        if to in self.processes:
            self.processes[to].reachable = False
        return []

    def tick(self, now: float) -> Iterable[Action]:
        """Remove dead processes, probe silent ones, end overdue barriers, and tell those that join who is missing."""
        # Dropping a joiner costs nothing: if it lives, its next Register brings it back. So its place is freed early.
        patience = {State.ACTIVE: self._patience(now), State.JOINING: 0.0}
        dead = [process for process in self.live if process.is_dead(now, patience[process.state])]
        actions = self.remove(dead, State.LOST, now)
        silent = [process for process in self.live if process.needs_probe(now, self.config.heartbeat)]
        actions += [Send(process.node, messages.Probe()) for process in silent]
        actions += self._tell_progress(now) + self.answers(self._collective.tick(now))
        self._warn_of_identical(now)
        self.finished |= now >= self._finish_at
        return actions + self._tell_waiting(now)

    def _warn_of_identical(self, now: float) -> None:
        if text := self._identical.warning([p.rank for p in self.live if p.role is Role.WORKER], now):
            log.warning("%s", text)

    def _tell_progress(self, now: float) -> list[Action]:
        active = [process for process in self.live if process.state is State.ACTIVE]
        workers = [process for process in active if process.role is Role.WORKER]
        notice = self._progress or busy_notice(workers, self.config, now)
        if notice is None or now < self._progress_told_at + notice.every:
            return []
        self._progress, self._progress_told_at = None, now
        self.extend_deadlines(now)
        return [Send(process.node, notice) for process in active]

    def extend_deadlines(self, now: float) -> None:
        """Give the calls that wait here their timeouts again."""
        self._collective.extend(now)

    def _patience(self, now: float) -> float:
        """Return the seconds of silence after which an active process that cannot be reached is lost.

        When all fall silent together, the scheduler's own link is the likely cause. If rounds go on without the
        scheduler, it then waits as long as the others wait for it, and leaves them time to connect again afterwards.
        """
        dead_after = self.config.dead_after
        hears_nobody = self.started and all(now - process.last_seen > dead_after / 2 for process in self.live)
        if hears_nobody and self.config.min_workers and self.config.num_servers:
            self._cut_off_at = now
        return self.absence if now - self._cut_off_at < dead_after / 2 else silence_limit(self.config)

    def abandon(self, reason: str) -> list[Action]:
        """Tell everybody that the scheduler ends before the job does; else they would learn it after `dead_after`."""
        text = f"the scheduler exited before the job finished: {reason}"
        error = PeerLostError(text, role=str(Role.SCHEDULER), rank=0, age=0.0)
        return [failed(process.node, error) for process in self.live]

    @property
    def live(self) -> list[Process]:
        return [process for process in self.processes.values() if process.live]

    def member(self, sender: str, message: Message, now: float) -> Process | KVStoreError:
        """Return the member that sent this message, or why the sender is none. It counts as a heartbeat.

        Raises:
            ProtocolError: the message is out of place, or speaks for another worker.
        """
        process = self.processes.get(sender)
        if process is None:
            text = (
                "the scheduler does not recognize this process: one of the two was replaced or restarted during the job"
            )
            return PeerLostError(text, role=str(Role.SCHEDULER), rank=0, age=0.0)
        if process.is_replaceable:
            return self._removal(process)
        kind = type(message).__name__
        if process.state is not State.ACTIVE and not isinstance(message, Beat | Leave):
            raise ProtocolError(f"{process.describe()} is {process.state} and may not send {kind}")
        rank = getattr(message, "rank", None)
        if rank is not None and (process.role, process.rank) != (Role.WORKER, rank):
            raise ProtocolError(f"{process.describe()} sent {kind} on behalf of worker {rank}")
        process.hear(now)
        return process

    def _receive_member(
        self, process: Process, message: Beat | Leave | Barrier | AllGather, now: float
    ) -> list[Action]:
        if isinstance(message, Barrier | AllGather):
            return self.call(process, message, now)
        process.report = message.report or process.report
        if message.fingerprints:
            self._identical.add(process.rank, message.fingerprints, now)
            self._warn_of_identical(now)
        if isinstance(message, Beat):
            process.trains |= message.trains
            process.activity = message.activity
            self._workers_hold_model |= message.holds_model
            return self.beat(process, now)
        acknowledged = Send(process.node, messages.Ack(sequences=[message.sequence]))
        return [acknowledged, *self.remove([process], State.LEFT, now)]

    def beat(self, process: Process, now: float) -> list[Action]:
        return [Send(process.node, self._roster())]

    def _roster(self) -> messages.Roster:
        workers = [process for process in self.live if process.role is Role.WORKER]
        replacements = [messages.Replacement(p.rank, p.incarnation, p.trains) for p in workers if p.incarnation]
        awaited = self.policy.outlasts and others_may_come(self.gone.values())
        is_over = self.started and not workers and not awaited and not self.policy.returns
        return messages.Roster(gone=list(self.gone.values()), replacements=replacements, job_is_over=is_over)

    # --- coming ----------------------------------------------------------------------------------------------------

    def _register(self, sender: str, message: Register, now: float) -> list[Action]:
        process = self.processes.get(sender)
        if process is None and self.policy.resumes and message.job:
            return self._recognise(sender, message, now)
        if process is None:
            error = self.refusal_of(message)
            if error:
                return [failed(sender, error)]
            if self._replaces and (text := self.why_wait(message)):
                return [Send(sender, messages.Waiting(text=text))]
            process = self._take_up(sender, message, now)
        if process.is_replaceable and not self.policy.returns:
            return [failed(sender, self._removal(process))]
        if process.state is State.LEFT:
            return []  # was under way when the process left
        process.hear(now)
        if process.state is State.JOINING and self.started and self.policy.returns:  # a newcomer
            process.rank = self.ranks
        if self.started:
            process.state = State.ACTIVE
            return self.let_in(process, message, now)
        return self.start_job(now) if self.can_start(now) else []

    def can_start(self, now: float) -> bool:
        return len(self.processes) == self.config.num_workers + self.config.num_servers

    def why_wait(self, register: Register) -> str:
        """Return why a newcomer cannot replace a worker yet; '' if it can."""
        if self._lost_worker(register) is None:
            return "the job has no lost worker to replace; waiting to replace the next one that is lost"
        return ""

    def add_placeholder(self, role: Role, rank: int, template: Register, now: float) -> Process:
        """Keep a rank under a node id like 'worker 3', until a process registers for it."""
        register = structs.replace(template, role=role, rank=rank, endpoint="", host="", pid=0)
        node = f"{role} {rank}"
        self.processes[node] = Process(
            node=node, register=register, last_seen=now, reachable=False, state=State.ACTIVE, rank=rank
        )
        return self.processes[node]

    def _recognise(self, sender: str, register: Register, now: float) -> list[Action]:
        """Take up a process that an earlier scheduler of this job let in; the first one shows that the job runs.

        At that point every rank gets a placeholder. A process that stays away is lost.
        """
        if not self.started and register.job == self.job:
            self.started, self.ranks = True, self.config.num_workers
            self.processes.clear()  # processes that joined as if the job were new have to wait for a lost worker
            for role in (Role.SERVER, Role.WORKER):
                for rank in range(count(self.config, role)):
                    self.add_placeholder(role, rank, register, now).trains = True
            for gone in register.vacant:
                if vacant := self.processes.get(f"{gone.role} {gone.rank}"):
                    vacant.state, vacant.incarnation, self.gone[gone.role, gone.rank] = (
                        State.VACANT,
                        gone.incarnation,
                        gone,
                    )
            self._update_collectives()
        known = self.processes.get(f"{register.role} {register.rank}")
        if (
            known
            and known.state is State.VACANT
            and register.incarnation > self.gone[known.role, known.rank].incarnation
        ):
            known.state = State.ACTIVE  # it had joined, which the first process to come back did not know yet
            del self.gone[known.role, known.rank]
        if known is None or known.state is not State.ACTIVE or register.job != self.job:
            text = f"{register.role} {register.rank} of job {register.job!r} was declared lost, or was replaced"
            return [failed(sender, PeerLostError(text, role=str(register.role), rank=register.rank or 0, age=0.0))]
        del self.processes[known.node]
        known.node, known.register, known.incarnation, known.reachable = sender, register, register.incarnation, True
        known.trains = register.trains
        known.hear(now)
        self.processes[sender] = known
        if (
            known.role is Role.SERVER
        ):  # it reports the highest `incarnation` of any worker, which placeholders take over
            for node, process in self.processes.items():
                if node == f"{process.role} {process.rank}":
                    process.incarnation = max(process.incarnation, known.incarnation)
        early = [message for waiting, message in self._early if waiting == sender]
        self._early = [(waiting, message) for waiting, message in self._early if waiting != sender]
        actions = self.tell_start(known, now)
        actions += [action for message in early for action in self._receive_member(known, message, now)]
        ended, self._ended = self._ended, []
        return actions + [action for launcher, message in ended for action in self.exited(launcher, message, now)]

    def refusal_of(self, register: Register) -> KVStoreError | None:
        """Return why a process that is not known under its node id may not join, or None."""
        if register.settings:
            return JoinError("this job has servers: for 'dist_gossip', launch it with gradkv launch --gossip")
        return refusal(self.config, self.processes.values(), register, started=self.started, policy=self.policy)

    def _take_up(self, sender: str, register: Register, now: float) -> Process:
        """Keep a process whose node id is not known: a new one, or one that comes back from an earlier scheduler."""
        process = self.process_type(node=sender, register=register, last_seen=now)
        if self._replaces and (lost := self._lost_worker(register)) is not None:
            del self.processes[lost.node]
            process.rank, process.incarnation = lost.rank, lost.incarnation + 1
        if register.job and register.rank is not None and self.policy.returns:
            key = register.role, register.rank
            known = next((known for known in self.processes.values() if (known.role, known.rank) == key), None)
            if known is None:  # it joined after the earlier scheduler last wrote its journal
                process.rank, process.state = register.rank, State.ACTIVE
            else:
                process = self.processes.pop(known.node)
                process.node = sender
        self.processes[sender] = process
        return process

    @property
    def _replaces(self) -> bool:
        """Whether a newcomer takes the place of a lost worker."""
        return self.started and self.policy.outlasts and not self.policy.returns

    def _lost_worker(self, register: Register) -> Process | None:
        """Return the lost worker whose rank a newcomer asks for, if there is one.

        A newcomer that asks for no rank replaces a worker that asked for none; others are replaced by their launcher.
        """
        if not all(process.register.endpoint for process in self.processes.values() if process.role is Role.SERVER):
            return None  # this scheduler replaces another one, and not all servers have come back
        lost = [
            process
            for process in self.processes.values()
            if process.is_replaceable and process.role is Role.WORKER
            and (register.rank == process.rank or register.rank is process.register.rank is None)
        ]  # fmt: skip
        return min(lost, key=lambda process: process.rank, default=None)

    def start_job(self, now: float) -> list[Action]:
        self.started, self.ranks = True, self.config.num_workers
        for role in (Role.SERVER, Role.WORKER):
            for node, rank in ranks(self.config, self.processes.values(), role).items():
                process = self.processes[node]
                process.rank, process.state = rank, State.ACTIVE
        return [action for process in self.processes.values() for action in self.tell_start(process, now)]

    def let_in(self, process: Process, register: Register, now: float) -> list[Action]:
        """Let a process in while the job runs. Its `Start` was lost, or it comes back, or it is new."""
        self.gone.pop((process.role, process.rank), None)
        if process.role is Role.WORKER:
            self.ranks = max(self.ranks, process.rank + 1)
            self.finished, self._finish_at = False, math.inf
        if self.policy.returns:
            process.turns = None
        return self.tell_start(process, now)

    def tell_start(self, process: Process, now: float) -> list[Action]:
        servers = {
            server.rank: server.register.endpoint for server in self.processes.values() if server.role is Role.SERVER
        }
        start = messages.Start(
            job=self.job, rank=process.rank, servers=[servers[rank] for rank in range(len(servers))],
            min_workers=self.config.min_workers, incarnation=process.incarnation, roster=self._roster(),
        )  # fmt: skip
        return [Send(process.node, start)]

    def waited_for(self) -> tuple[str, list[Process]]:
        """Return for whom the job waits, as a text for people, and who should hear it."""
        return ("", []) if self.started else (missing_text(self.config, self.processes.values()), self.live)

    def _tell_waiting(self, now: float) -> list[Action]:
        # Only at a tick: told at every arrival, a job of n processes would start with n * n messages.
        text, processes = self.waited_for()
        # The same text again in every heartbeat, since to those who join it is the scheduler's only heartbeat.
        if not text or (text == self._told and now - self._told_at < self.config.heartbeat):
            return []
        self._told, self._told_at = text, now
        return [Send(process.node, messages.Waiting(text=text)) for process in processes]

    # --- going -----------------------------------------------------------------------------------------------------

    def exited(self, sender: str, message: Exited, now: float) -> list[Action]:
        """Note that a process has ended. It reports that itself, or its launcher does, by the rank it asked for."""
        if message.replaced and message.role is Role.WORKER and self._workers_hold_model:
            self.finished, self.begins_anew = (
                True,
                f"replacement worker {message.rank} can get the model only from a checkpoint",
            )
            return []
        itself = self.processes.get(sender)
        if itself is not None and (itself.role, itself.rank) == (message.role, message.rank):
            itself.failed |= itself.live
            return self.remove([itself], State.LOST, now, message.code, message.replaced)
        live = [process for process in self.live if process.role is message.role]
        wished = [process for process in live if process.register.rank == message.rank]
        named = wished[-1:] or [process for process in live if process.rank == message.rank]
        if message.incarnation is not None and any(process.incarnation > message.incarnation for process in named):
            return []  # the sender was taken for lost, and its successor lives
        known = self.gone.get((message.role, message.rank))
        if not named and message.replaced and known is not None:  # already out, but the replacement is news
            self.gone[known.role, known.rank] = structs.replace(known, replaced=True)
            return [Send(process.node, self._roster()) for process in self.live]
        return self.remove(named, State.LOST, now, message.code, message.replaced)

    def remove(
        self, processes: Sequence[Process], state: State, now: float, code: int | None = None,
        replaced: bool = False,
    ) -> list[Action]:  # fmt: skip
        """Move processes out of the job, unless they are out already, and tell the others.

        `state` is left, lost or vacant. A process that was still joining is forgotten.
        """
        removed = []
        for process in processes:
            if not process.live:
                continue
            if process.state is State.JOINING:
                del self.processes[process.node]
                continue
            process.state = state
            gone = process.gone(now, code, replaced)
            self.gone[gone.role, gone.rank] = gone
            removed.append(process)
        if not removed:
            return []
        # The original worker 0, unlike a replacement, gives the job its initial values and settings.
        first = [
            process for process in removed if process.role is Role.WORKER and process.rank == process.incarnation == 0
        ]
        if self._replaces and any(process.is_replaceable and not process.trains for process in first):
            self.finished, self.begins_anew = True, "worker 0 was lost before its first push"
            return []
        live = self.live
        if not live:
            self._finish_at = max([now, *(process.last_seen + self.absence for process in self._may_return())])
            self.finished = now >= self._finish_at
        elif all(process.role is Role.SERVER for process in live):
            awaited = self.policy.outlasts and others_may_come(self.gone.values())
            self._finish_at = min(self._finish_at, now + (self.absence if awaited else LINGER))
        return self.farewell(removed)

    @property
    def absence(self) -> float:
        """Seconds for which the job waits for the last ones to come back."""
        return silence_limit(self.config) + self.config.timeout

    def _may_return(self) -> list[Process]:
        """Return the lost processes that nobody saw end."""
        lost = {key for key, gone in self.gone.items() if gone.lost and gone.exit_code is None and self.policy.returns}
        return [process for process in self.processes.values() if (process.role, process.rank) in lost]

    def farewell(self, removed: Sequence[Process]) -> list[Action]:
        """Tell everybody which processes are out of the job, and end all calls that need them."""
        if self.policy.outlasts:
            answers = self._update_collectives()
        else:
            gone = [self.gone[process.role, process.rank] for process in removed if process.role is Role.WORKER]
            answers = [answer for worker in gone for answer in self._collective.depart(worker)]
        roster = self._roster()
        return [Send(process.node, roster) for process in self.live] + self.answers(answers)

    def _update_collectives(self) -> list[Answer]:
        workers = [process for process in self.live if process.role is Role.WORKER]
        original = {worker.rank for worker in workers if not worker.incarnation}
        replacements = {worker.rank for worker in workers if worker.incarnation and worker.trains}
        entering = {worker.rank for worker in workers} - original - replacements
        return self._collective.expect(original, replacements, entering)

    def _removal(self, process: Process) -> PeerLostError:
        gone = self.gone[process.role, process.rank]
        if gone.vacant:
            return PeerLostError(f"worker {gone.rank} has left the job", role=str(gone.role), rank=gone.rank, age=0.0)
        if gone.exit_code is None:
            reason = (
                f"it sent no heartbeat for {gone.age:.1f} s and was unreachable "
                f"(limit {self.config.dead_after:g} s, KVSTORE_DEAD_AFTER)"
            )
        else:
            reason = f"its launcher saw it exit with code {gone.exit_code}"
        text = f"this process was removed from the job: {gone.role} {gone.rank} was declared dead because {reason}"
        return PeerLostError(text, role=str(gone.role), rank=gone.rank, age=gone.age)

    # --- together --------------------------------------------------------------------------------------------------

    def call(self, process: Process, message: Barrier | AllGather, now: float) -> list[Action]:
        """Take a worker's part in a barrier or an all-gather."""
        answers = self._update_collectives() if self._replaces else []
        if process.turns is None:  # it joined late, so align its count of barriers with the job's
            process.turns = self._collective.turn - message.turn
        turn = message.turn + process.turns
        answers += self._collective.call(structs.replace(message, turn=turn), now, process.incarnation)
        return self.answers(answers)

    def answers(self, answers: Iterable[Answer]) -> list[Action]:
        answers = list(answers)
        if not answers:
            return []
        nodes = {process.rank: process.node for process in self.live if process.role is Role.WORKER}
        return [Send(nodes[rank], message, frames) for rank, message, frames in answers if rank in nodes]

    # --- inspection ------------------------------------------------------------------------------------------------

    def status(self, sequence: int, now: float) -> messages.Status:
        roles = () if self.started else (Role.SERVER, Role.WORKER)
        expected = {k: v for role in roles for k, v in ranks(self.config, self.processes.values(), role).items()}
        return messages.Status(
            sequence=sequence, role=Role.SCHEDULER, rank=0, job=self.job,
            processes=[
                process.status(expected.get(node, process.rank), now)
                for node, process in self.processes.items()
            ],
            num_workers=self.config.num_workers, num_servers=self.config.num_servers,
        )  # fmt: skip


def failed(to: str, error: KVStoreError, sequence: int | None = None) -> Send:
    return Send(to, messages.Failed(sequence=sequence, failure=Failure.of(error)))
