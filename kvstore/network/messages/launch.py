"""Messages between `gradkv launch` and `gradkv join`, which runs a remote worker.

Both describe the current state and not a change, so a lost message does no harm. Each start of a worker is a *run*,
and has a number of its own.
"""

from __future__ import annotations

from kvstore.shared_types import Count, Rank, Tagged


class JoinHeartbeat(Tagged, frozen=True, kw_only=True, tag="join_heartbeat"):
    """From `join` to the launcher, several times a second. The answer is a `JoinAssignment`.

    Attributes:
        run, code: the worker's run, and its exit code once it has exited.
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
        files: path and size of each file that the worker resumes from.
        piece: the requested piece of `files` that is in the message's frame.
        signal: to be sent to the worker, once.
        code: set in the last assignment. 0: `join` waits for its worker to exit. Otherwise it ends the worker, and
            exits with this code.
        text: for the user.
        has_left: this answers a heartbeat that `leaves`, which `join` repeats until then.
    """

    run: Count = 0
    rank: Rank | None = None
    local_rank: Count = 0
    resume: str = ""
    files: list[tuple[str, Count]] = []
    piece: Count | None = None
    signal: Count = 0
    code: Count | None = None
    text: str = ""
    has_left: bool = False
