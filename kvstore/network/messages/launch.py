"""Messages between `gradkv launch` and `gradkv join`, which runs a remote worker."""

from __future__ import annotations

from kvstore.shared_types import Count, Rank, Tagged


class Attend(Tagged, frozen=True, kw_only=True, tag="attend"):
    """From `kvstore-server join` to the launcher, which answers by `Orders`: its worker's `run`, and the exit `code`
    once that has ended. `leaves`: the sender ends. `machine`: where it runs. `round_trip`: in seconds.
    `interrupted`: a signal is stopping the sender. `rank`, `local_rank`: assigned by a launcher that started it.
    `pieces`: it asks for these pieces of `Orders.files`."""

    run: Count = 0
    code: int | None = None
    leaves: bool = False
    machine: str = ""
    round_trip: float = 0.0
    interrupted: bool = False
    rank: Rank | None = None
    local_rank: Count | None = None
    pieces: list[Count] = []


class Orders(Tagged, frozen=True, kw_only=True, tag="orders"):
    """What `kvstore-server join` has to do. `text` is for people.

    `run`: when this number changes, the worker is ended and, unless it is 0, another one is started, with this `rank`,
    `local_rank` and `resume`; it needs the `files`, given by path and size. `signal`: for the worker, once.
    `code`: no more orders follow. 0: the worker ends by itself; else it is ended, and this is the exit code.
    `piece`: the one of `Attend.pieces` that comes in the message's frame.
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
