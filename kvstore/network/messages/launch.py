"""Messages between `gradkv launch` and `gradkv join`, which runs a remote worker, and from `launch` to its scheduler.

All of them describe the current state and not a change, so a lost message does no harm. Each start of a worker is a
*run*, and has its own number.
"""

from __future__ import annotations

from enum import StrEnum

from kvstore.shared_types import Count, Rank, Tagged


class CommandState(StrEnum):
    """The stage that a worker's command has reached. See `runtime/command_file.py`."""

    STARTING = "starting"
    JOINED = "joined"
    FINISHED = "finished"  # It has left the job cleanly, and may still be running.
    REFUSED = "refused"  # It is failing because of its settings, model or data.


class LauncherHeartbeat(Tagged, frozen=True, kw_only=True, tag="launcher_heartbeat"):
    """The heartbeat from `gradkv launch` to the scheduler. It is not answered.

    Attributes:
        starting: The workers whose commands are running, on any machine, but have not joined the job yet.
        is_ending: The job is being stopped, or a refusal may be about to stop it. The launcher explains that itself.
    """

    starting: list[Rank] = []
    is_ending: bool = False


class JoinToken(Tagged, frozen=True, kw_only=True, tag="join_token"):
    """Asks for, or delivers, the job's token. A `join` that has only the secret sends it empty to the launcher."""

    token: str = ""


class JoinHeartbeat(Tagged, frozen=True, kw_only=True, tag="join_heartbeat"):
    """The heartbeat from `join` to the launcher, sent several times a second. The answer is a `JoinAssignment`.

    Attributes:
        run, code: The worker's run, and its exit code once it has exited.
        state: The state of that run's command.
        leaves: Whether `join` itself is exiting.
        machine: The machine on which `join` runs.
        round_trip: The round-trip time of its link, in seconds.
        interrupted: Whether a signal is stopping `join`.
        rank, local_rank: The ranks chosen in advance by a launcher that started `join` through ssh.
        last_rank, last_local_rank: The ranks of its latest worker, which another launcher may have started.
        pieces: The pieces of `JoinAssignment.files` that `join` requests.
    """

    run: Count = 0
    code: int | None = None
    state: CommandState = CommandState.STARTING
    leaves: bool = False
    machine: str = ""
    round_trip: float = 0.0
    interrupted: bool = False
    rank: Rank | None = None
    local_rank: Count | None = None
    last_rank: Rank | None = None
    last_local_rank: Count | None = None
    pieces: list[Count] = []


class JoinAssignment(Tagged, frozen=True, kw_only=True, tag="join_assignment"):
    """The launcher's answer to a `JoinHeartbeat`, which describes the worker that `join` should be running.

    Attributes:
        run: When this number changes, `join` stops its worker. Unless the number is 0, it then starts another one.
        rank, local_rank, resume: The settings of that worker.
        job, remote_workers: The ID of its job, and the number of the job's workers on machines other than the first.
        files: The path and size of each file that the worker resumes from.
        piece: The requested piece of `files` that is in the message's frame.
        signal: A signal to send to the worker, once.
        code: Set in the last assignment. With 0, `join` waits for its worker to exit. Otherwise it stops the worker,
            and exits with this code.
        text: A message for the user.
        outcome: The closing line of a job that has succeeded. `join` shows it if its own command succeeds too.
        has_left: Confirms a heartbeat with `leaves`, which `join` repeats until it gets this.
    """

    run: Count = 0
    rank: Rank | None = None
    local_rank: Count = 0
    resume: str = ""
    job: str = ""
    remote_workers: Count = 0
    files: list[tuple[str, Count]] = []
    piece: Count | None = None
    signal: Count = 0
    code: Count | None = None
    text: str = ""
    outcome: str = ""
    has_left: bool = False
