"""A process's own side of membership: joining, sending heartbeats, learning of lost peers, and leaving. No I/O.

A worker or server registers with the scheduler, and repeats that at every heartbeat, until `Start` admits it. From then
on it sends heartbeats, and the answers list the other processes that are gone. These answers are also the scheduler's
heartbeat: a scheduler that has been silent for `dead_after` is lost. Time during which this process itself was
suspended does not count, since it could not receive anything then. At the end, the process sends `Leave` until that is
acknowledged.

The job's policy decides what happens when the scheduler is lost, or has declared this process lost. In a job with
servers, the process fails. Where a process may return, as in a gossip job, it keeps its state and registers again under
its old rank, with growing pauses, until it is admitted. The same happens in a job with `min_workers` set, but only when
the scheduler was lost: another scheduler may take its place, and rounds continue meanwhile.

    joining --Start--> active --leave--> leaving --Ack--> left
       |                  |                  |
       +------------------+------------------+---refused, removed, scheduler silent--> failed

    joining <--removed, scheduler silent--- active        where a process may return

The state machines of workers and servers each own a `Member`. They pass it the messages for which `concerns` is true,
call `tick`, and act on `take_events`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field
from enum import StrEnum

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import ConfigError, JoinError, KVStoreError, PeerLostError, ProtocolError
from kvstore.network.messages import (
    Ack,
    Beat,
    Exited,
    Failed,
    Gone,
    Leave,
    Message,
    Probe,
    Progress,
    Register,
    Roster,
    Start,
    Waiting,
)
from kvstore.network.report import Report
from kvstore.runtime.peer_wait import PeerWait
from kvstore.runtime.roster import RosterCopy
from kvstore.runtime.state_machine import SCHEDULER, Action, Adopt, Connect, Send, StateMachine
from kvstore.runtime.transfer import Transfer
from kvstore.shared_types import Role

LEAVE_SEQUENCE = 0  # A process's other requests are numbered from 1.
MAX_REJOIN_PAUSE_HEARTBEATS = 8  # The most heartbeat intervals between two attempts to return.
RECONNECT_SECONDS = 4.0  # Seconds from the end of an outage until a remote worker's connection carries messages again.


class MemberState(StrEnum):
    """The stage of this process's membership in the job."""

    JOINING = "joining"
    ACTIVE = "active"
    LEAVING = "leaving"
    LEFT = "left"
    FAILED = "failed"


JOINING, ACTIVE, LEAVING, LEFT, FAILED = MemberState

type Event = Start | Gone | KVStoreError
"""News for the state machine that owns a `Member`.

`Start`: this process is in the job, perhaps again. `Gone`: another process is out. KVStoreError: this process is out
permanently.
"""


def silence_limit(config: Config) -> float:
    """Return the seconds without a heartbeat after which a process counts as dead.

    That is `dead_after`, plus three heartbeats and `RECONNECT_SECONDS` in a job with remote workers or behind a
    gateway.

    A job with remote workers survives every outage shorter than `dead_after`. The silence is longer than the outage:
    the last heartbeat was sent before it, and the next one has to wait for a new connection.
    """
    is_remote = config.remote_workers > 0 or config.gateway
    return config.dead_after + (3 * config.heartbeat + RECONNECT_SECONDS if is_remote else 0.0)


@dataclass(eq=False)
class Member:
    """The state machine of one process's membership in a job: it joins, sends heartbeats, and leaves.

    Attributes:
        scheduler: The scheduler's endpoint.
        endpoint: Where this process listens. It may be set until `join`.
        settings: A gossip worker's settings, as JSON.
        returns: Whether this process may join again after it has lost the scheduler, or was declared lost.
        rank: None until `Start`.
        job: The job's identifier, which is empty until `Start`.
        servers: The servers' endpoints, by rank.
        roster: This process's copy of the scheduler's table of slots.
        error: The reason why the state is `FAILED`.
        waiting_text: A description for the user of what the job is waiting for.
        round: The last round in which this process took part, which it reports when it returns.
        min_workers: The scheduler's `Config.min_workers`.
        incarnation: The number of processes that held this rank before.
        trains: Whether this worker has begun to push.
        holds_model: Whether this worker has weights that the servers lack.
        refuses_identical: Whether the job must fail if this worker's first pushes equal those of another.
        report: Returns the statistics to send with each heartbeat.
        step: Returns `Participation.step`.
        raised_at: Returns `Participation.raised_at`.
    """

    config: Config
    role: Role
    _: KW_ONLY
    scheduler: str
    endpoint: str = ""
    wanted_rank: int | None = None
    pid: int = 0
    host: str = ""
    settings: str = ""
    returns: bool = False
    state: MemberState = MemberState.JOINING
    rank: int | None = None
    job: str = ""
    servers: list[str] = field(default_factory=list)
    roster: RosterCopy = field(default_factory=RosterCopy)
    error: KVStoreError | None = None
    waiting_text: str = ""
    round: int = 0
    min_workers: int = 0
    incarnation: int = 0
    trains: bool = False
    holds_model: bool = False
    refuses_identical: bool = False
    report: Callable[[], Report | None] = lambda: None
    step: Callable[[], int | None] = lambda: None
    raised_at: Callable[[], float | None] = lambda: None

    def __post_init__(self) -> None:
        """Initialize the timers and the private state of a process that has not registered yet."""
        self.waiting_text = f"no response yet from the scheduler at {self.scheduler}"
        self.peer_wait = PeerWait(self.config)
        self._has_sent_step = False
        self._fingerprints: list[dict[str, list[float]]] = []
        self._events: list[Event] = []
        self._answered = False
        """Whether the scheduler has ever answered."""
        self.waits_since = math.inf
        """When the timeout for joining began, or was last extended."""

        self._silence = 0.0
        """The seconds since the scheduler's last message, without the time that this process was suspended."""
        self.has_aborted = False
        self._ticked = 0.0
        self._sent = -math.inf
        """When the last registration, heartbeat or `Leave` was sent."""
        self._progress_sent_at = -math.inf
        self._pause = 1
        """The number of heartbeat intervals between two periodic messages.

        It doubles while this process tries to return.
        """
        self.is_leave_acknowledged = False
        self._leave: Leave | None = None

    @property
    def name(self) -> str:
        """This process's name in messages: "worker 1", or "worker (host a, pid 7)" before the rank is known."""
        if self.rank is None:
            return f"{self.role} (host {self.host}, pid {self.pid})"
        return f"{self.role} {self.rank}"

    @property
    def joined(self) -> bool:
        """Whether this process is or was part of the job."""
        return self.rank is not None

    @property
    def silence_text(self) -> str:
        """A sentence that says how long the scheduler has been silent, or "" for up to two heartbeat intervals."""
        if self._silence <= 2 * self.config.heartbeat:
            return ""
        return f"the scheduler at {self.scheduler} has been silent for {self._silence:.1f} s"

    def take_events(self) -> list[Event]:
        """Return the events since the last call, and clear them."""
        events = self._events
        self._events = []
        return events

    def concerns(self, message: Message) -> bool:
        """Return whether a message from the scheduler is about membership, and not the answer to another request.

        These are `Waiting`, `Start`, `Roster` and `Probe`, the `Ack` or `Failed` that answers this process's `Leave`,
        and a `Failed` without a sequence number.
        """
        leave_sequence = None if self._leave is None else self._leave.sequence
        match message:
            case Waiting() | Start() | Roster() | Probe():
                return True
            case Failed():
                return message.sequence is None or message.sequence == leave_sequence
            case Ack():
                return leave_sequence is not None and leave_sequence in message.sequences
            case _:
                return False

    def join(self, now: float) -> list[Action]:
        """Start the timeout for joining, and return the actions that connect to the scheduler and register."""
        self._ticked = self._sent = self.waits_since = now
        return [Connect(SCHEDULER, self.scheduler), Send(SCHEDULER, self._registration())]

    def receive(self, message: Message, now: float) -> list[Action]:
        """Handle a membership message from the scheduler, which also proves that the scheduler is alive.

        It may admit this process, update the roster, acknowledge its leaving, or remove it. Raise ProtocolError for a
        message that `concerns` rejects.
        """
        if not self.concerns(message):
            raise ProtocolError(f"{self.name} is {self.state}: unexpected {type(message).__name__} from the scheduler")

        error = None
        if isinstance(message, Failed):
            error = message.failure.to_error()
            if self.state in (ACTIVE, LEAVING) and not isinstance(error, ConfigError | JoinError | PeerLostError):
                return []  # One message could not be read, which does not end the membership.

        self._answered = True
        self._silence = 0.0
        if self.state in (LEFT, FAILED):
            return []  # The message was in flight at the end.

        match message:
            case Waiting():
                self.waiting_text = message.text
                if message.extends:
                    self.waits_since = now
            case Start() if self.state is JOINING or (self.state is ACTIVE and self.returns):
                return self._begin(message)
            case Roster():
                self._read_roster(message)
            case Ack():
                self.state = LEFT
                self.is_leave_acknowledged = True
        if error is not None:
            self.drop_out(error)
        return []

    def tick(self, now: float) -> list[Action]:
        """Detect a lost scheduler or a timeout of joining, and return the periodic message if one is due.

        That message is the registration while joining, the heartbeat while active, and `Leave` while leaving.
        """
        # Count at most one interval of silence per tick. A suspended process could not receive anything.
        self._silence += min(max(0.0, now - self._ticked), self.config.heartbeat)
        self._ticked = now
        if self.state in (LEFT, FAILED):
            return []

        # Only a first join has a timeout. A process that has a rank keeps trying to return.
        if self._answered and self._silence > silence_limit(self.config):
            self._lose_scheduler()
        elif self.state is JOINING and self.rank is None and now >= self.waits_since + self._join_timeout:
            self.drop_out(self._join_error())

        is_due = now - self._sent >= self.config.heartbeat * self._pause

        # A joiner (incarnation above 0) sends its first step without waiting for the interval.
        if self.incarnation and not self._has_sent_step and self.step() is not None:
            is_due = self._has_sent_step = True  # From now on, the others must not finish without this joiner.
        if self.state in (LEFT, FAILED) or not is_due:
            return []

        self._sent = now
        if self.state is not JOINING:
            return [Send(SCHEDULER, self._leave or self._beat(now))]

        # Before `Start`, the job's id may be unknown. Only `Register` is read without it, so it serves as the
        # heartbeat.
        self._pause = 1 if self.rank is None else min(2 * self._pause, MAX_REJOIN_PAUSE_HEARTBEATS)
        return [Send(SCHEDULER, self._registration())]

    def _beat(self, now: float) -> Beat:
        """Return the next heartbeat, with this process's activity, report, step and pending fingerprints."""
        return Beat(
            trains=self.trains,
            holds_model=self.holds_model,
            activity=self.peer_wait.activity(now),
            fingerprints=self._take_fingerprints(),
            refuses_identical=self.refuses_identical,
            report=self.report(),
            step=self.step(),
            since_exception=None if (raised_at := self.raised_at()) is None else now - raised_at,
        )

    def send_fingerprints(self, fingerprints: dict[str, list[float]]) -> None:
        """Queue the fingerprints of this worker's first pushes for the next heartbeat. Any thread may call this."""
        self._fingerprints.append(fingerprints)

    def _take_fingerprints(self) -> dict[str, list[float]]:
        """Remove and return the most recently queued fingerprints, or an empty dict if there are none."""
        return self._fingerprints.pop() if self._fingerprints else {}

    def begin_training(self) -> list[Action]:
        """Set `trains`, and return a heartbeat that tells the scheduler at once that this worker begins to push."""
        self.trains = True
        return [Send(SCHEDULER, Beat(trains=True, holds_model=self.holds_model))]

    def report_progress(self, progressed_at: float, now: float) -> list[Action]:
        """Return a `Progress` notice for the scheduler if data has moved since the last one, and that is old enough.

        The result is empty unless this process is active. Notices are at least a heartbeat apart, or an eighth of the
        timeout if that is shorter.
        """
        interval = min(self.config.heartbeat, self.config.timeout / 8)
        if (
            self.state is not ACTIVE
            or progressed_at <= self._progress_sent_at
            or now < self._progress_sent_at + interval
        ):
            return []
        self._progress_sent_at = now
        return [Send(SCHEDULER, Progress(every=interval))]

    def learn_of(self, gone: Gone) -> None:
        """Record that another process is gone. The news may come from a server before the scheduler's roster does.

        This updates the local roster, and queues an event if the roster takes it as news. A notice about this process
        itself is ignored.
        """
        if not self._is_self(gone) and self.roster.note_gone(gone):
            self._events.append(gone)

    def _is_self(self, gone: Gone) -> bool:
        """Return whether `gone` names this process's role and rank."""
        return (gone.role, gone.rank) == (self.role, self.rank)

    def leave(self, now: float) -> list[Action]:
        """Begin to leave the job cleanly, and return the `Leave` message.

        An active process becomes `LEAVING`, and leaving is complete when `state` is `LEFT`. A process that is still
        joining is `LEFT` at once. In any other state, nothing changes and the result is empty.
        """
        if self.state not in (JOINING, ACTIVE):
            return []
        self.state = LEAVING if self.state is ACTIVE else LEFT  # Nobody waits for a process that has not joined yet.
        self._leave = Leave(
            sequence=LEAVE_SEQUENCE,
            fingerprints=self._take_fingerprints(),
            refuses_identical=self.refuses_identical,
            report=self.report(),
        )
        self._sent = now
        return [Send(SCHEDULER, self._leave)]

    def abort(self, refused: bool = False) -> list[Action]:
        """Return the `Exited` message that reports this process's failure, so that the others learn of it at once.

        This sets `has_aborted` if there is a rank, but does not change `state`.

        `refused` marks an error that the same command would raise again. A process without a rank sends nothing.
        """
        if self.rank is None:
            return []
        self.has_aborted = True
        exited = Exited(
            role=self.role, rank=self.rank, code=1, incarnation=self.incarnation, refused=refused, report=self.report()
        )
        return [Send(SCHEDULER, exited)]

    def _registration(self) -> Register:
        """Return the `Register` message, which asks for the wanted rank, or for the old one on a return."""
        rank = self.wanted_rank
        if self.joined:
            rank = self.rank
        return Register(
            role=self.role,
            endpoint=self.endpoint,
            rank=rank,
            num_workers=self.config.num_workers,
            num_servers=self.config.num_servers,
            chunk_elements=self.config.chunk_elements,
            pid=self.pid,
            host=self.host,
            settings=self.settings,
            job=self.job,
            round=self.round,
            incarnation=self.incarnation,
            trains=self.trains,
            roster=self.roster.as_message(),
        )

    def _begin(self, message: Start) -> list[Action]:
        """Become active with the rank, servers and roster of `Start`, and return the `Adopt` action for its job.

        The `Start` is queued as an event on the first start, and on later ones if this process `returns`.
        """
        is_first_start = not self.joined
        self.state = ACTIVE
        self.waiting_text = ""
        self._pause = 1
        self.rank = message.rank
        self.job = message.job
        self.servers = list(message.servers)
        self.min_workers = message.min_workers
        self.incarnation = message.incarnation

        if is_first_start or self.returns:
            self._events.append(message)
        self._update_roster(message.roster)
        return [Adopt(message.job)]

    def _update_roster(self, roster: Roster) -> None:
        """Merge the scheduler's roster into the local copy, and queue an event for each newly gone peer."""
        others = [gone for gone in roster.gone if not self._is_self(gone)]
        self._events += self.roster.follow(structs.replace(roster, gone=others))

    def _read_roster(self, roster: Roster) -> None:
        """Apply the roster in a heartbeat's answer, and leave or drop out if it lists this process as gone."""
        if self.returns:
            self.roster.forget_returned(roster)
        self._update_roster(roster)

        for gone in filter(self._is_self, roster.gone):
            if self.state is LEAVING and not gone.lost:
                self.state = LEFT
            elif gone.lost:
                text = (
                    f"this process was removed from the job: {self.name} was declared dead after {gone.age:.1f} s "
                    "without a heartbeat (KVSTORE_DEAD_AFTER)"
                )
                self.drop_out(PeerLostError(text, role=str(gone.role), rank=gone.rank, age=gone.age))

    def _lose_scheduler(self) -> None:
        """Drop out with a PeerLostError for the silent scheduler. Unless it may be replaced, record it as gone."""
        age = self._silence
        text = (
            f"the scheduler at {self.scheduler} was lost: {self.name} has received no heartbeat from it for {age:.1f} "
            f"s (limit {self.config.dead_after:g} s, KVSTORE_DEAD_AFTER)"
        )
        error = PeerLostError(text, role=str(Role.SCHEDULER), rank=0, age=age, address=self.scheduler)
        if not self._may_return(error):
            self.roster.note_gone(Gone(Role.SCHEDULER, 0, True, age))
            error = PeerLostError(f"{text}; the job cannot continue without it", **error.facts)
        self.drop_out(error)

    def _may_return(self, error: KVStoreError) -> bool:
        """Return whether this process may register again after `error`, instead of failing.

        It must have joined before, and `error` must be a loss that is not final. Then it needs either `returns`, or a
        job with `min_workers` whose lost scheduler may still be replaced.
        """
        if not isinstance(error, PeerLostError) or self.rank is None:
            return False
        if error.is_final:  # The whole job restarts or fails, so no scheduler takes this one's place.
            return False
        # Once the scheduler counts as lost, a new one has `timeout` seconds to take its place.
        may_be_replaced = self._silence <= silence_limit(self.config) + self.config.timeout
        return self.returns or (self.min_workers > 0 and error.role == Role.SCHEDULER and may_be_replaced)

    def drop_out(self, error: KVStoreError) -> None:
        """Handle that the job has refused, removed or lost this process: join again if allowed, or else fail.

        Failing sets `state` to `FAILED`, stores `error`, and queues it as an event. It is not raised. Joining again
        sets `state` to `JOINING`, and a later `tick` registers.

        A process that may return but was already leaving counts as having left.
        """
        if not self._may_return(error):
            self.state = FAILED
            self.error = error
            self._events.append(error)
        elif self.state is LEAVING:  # The scheduler ends with the last process, whose answer may have been lost.
            self.state = LEFT
        else:
            self.state = JOINING
            self.waiting_text = f"{error.text}; trying to join again"

    @property
    def _join_timeout(self) -> float:
        """Seconds to wait for the start: `join_timeout` if it is set and the scheduler has answered, else `timeout`."""
        return (self._answered and self.config.join_timeout) or self.config.timeout

    def _join_error(self) -> JoinError:
        """Return the error for a timeout of joining, with the scheduler's last status or the likely causes."""
        if self._answered:
            reason = f"the last status from the scheduler at {self.scheduler} was: {self.waiting_text}"
        elif self.config.local_steps:
            reason = "the job has ended, or cannot be reached. To diagnose, run: gradkv join TOKEN -- gradkv check"
        else:
            reason = (
                f"no response from the scheduler at {self.scheduler}. Likely causes: it was not started or has exited; "
                "the host (DMLC_PS_ROOT_URI) is wrong or unreachable; the port (DMLC_PS_ROOT_PORT) is wrong or "
                "blocked by a firewall; it has a different KVSTORE_SECRET. To diagnose, run: gradkv check"
            )

        setting = "KVSTORE_JOIN_TIMEOUT" if self._answered else "KVSTORE_TIMEOUT"
        text = (
            f"{self.name} could not join the job within {self._join_timeout:g} s: {reason} ({setting} sets the limit)"
        )
        return JoinError(text, role=str(self.role), rank=self.wanted_rank, address=self.scheduler)


class MemberStateMachine(StateMachine):
    """The base class of the state machines that are members of a job: those of workers and servers."""

    member: Member

    @property
    def finished(self) -> bool:
        """Whether this process has left the job.

        After a refusal, the state machine keeps running to report the error.
        """
        return self.member.state is LEFT

    def transfer(self) -> Transfer | None:
        """Return the transfer whose progress the user should see, or None. This base class always returns None."""
        return None

    def end(self, error: KVStoreError) -> None:
        """Fail all pending calls with `error`. This base class does nothing; a worker's state machine overrides it."""
