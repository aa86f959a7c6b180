"""Messages between `gradkv launch` and `gradkv join`, which runs a remote worker, and from `launch` to its scheduler.

All describe the current state and not a change, so a lost message does no harm. Each start of a worker is a *run*,
and has a number of its own.
"""

from __future__ import annotations

from enum import StrEnum

from kvstore.shared_types import Count, Rank, Tagged


class CommandState(StrEnum):
    """How far a worker's command has come: see `runtime/command_file.py`."""

    STARTING = "starting"
    JOINED = "joined"
    FINISHED = "finished"  # it has left the job in good order, and may still run
    REFUSED = "refused"  # it fails because of its settings, model or data


class LauncherHeartbeat(Tagged, frozen=True, kw_only=True, tag="launcher_heartbeat"):
    """From `gradkv launch` to the scheduler. Not answered.

    Attributes:
        starting: the workers whose commands run, on any machine, and have not joined the job yet.
        is_ending: the job is being stopped, or a refusal may be about to stop it. The launcher explains that itself.
    """

    starting: list[Rank] = []
    is_ending: bool = False


class JoinToken(Tagged, frozen=True, kw_only=True, tag="join_token"):
    """A `join` that has only the secret sends it empty, and the launcher answers with the `token`."""

    token: str = ""


class JoinHeartbeat(Tagged, frozen=True, kw_only=True, tag="join_heartbeat"):
    """From `join` to the launcher, several times a second. The answer is a `JoinAssignment`.

    Attributes:
        run, code: the worker's run, and its exit code once it has exited.
        state: of that run's command.
        leaves: `join` itself exits.
        machine: where `join` runs.
        round_trip: of its link, in seconds.
        interrupted: a signal is stopping `join`.
        rank, local_rank: chosen in advance, by a launcher that started `join` through ssh.
        last_rank, last_local_rank: those of its latest worker, which another launcher may have started.
        pieces: requests these pieces of `JoinAssignment.files`.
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
    """From the launcher: the worker that `join` should be running.

    Attributes:
        run: when this number changes, `join` ends its worker. Unless the number is 0, it then starts another one.
        rank, local_rank, resume: the settings of that worker.
        job, remote_workers: the id of its job, and how many workers that has on other machines than the first.
        files: path and size of each file that the worker resumes from.
        piece: the requested piece of `files` that is in the message's frame.
        signal: to be sent to the worker, once.
        code: set in the last assignment. 0: `join` waits for its worker to exit. Otherwise it ends the worker, and
            exits with this code.
        text: for the user.
        outcome: the closing line of a job that has ended well. `join` shows it if its own command succeeds too.
        has_left: this answers a heartbeat that `leaves`, which `join` repeats until then.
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
