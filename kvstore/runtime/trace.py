"""`KVSTORE_TRACE=job.json.gz`: records where the time of each round went, as a file for https://ui.perfetto.dev.

Each process records its steps in memory, and adds them to the file when it ends. The format is Chrome's, a list of
events with a start and a duration. A process of the job is a process there, and a group of keys is one of its rows.
Events of a row must be nested or disjoint, so the phases of a worker's round follow each other:

    round    ├────────────────────────────────────────────────┤
    encode   ├────────┤                                           until the last key of the group is encoded
    send              ├─────┤                                     until the servers have all of it
    wait                    ├──────────────────┤                  until the first new value is there
    decode                                     ├───────────────┤  until the last one is
    sum                                                           on servers, whenever a push comes

Times are those of the machines' clocks, on which Perfetto shows all processes together.
"""

from __future__ import annotations

import gzip
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from kvstore.errors import ConfigError
from kvstore.shared_types import Key, Role
from kvstore.values.keys import group_names

log = logging.getLogger("kvstore")

MAX_TRACE_STEPS = 500_000  # The most steps that one process records, which take about 100 MB.
SUM_MERGE_GAP_SECONDS = 1e-3  # Sums of a group that are fewer seconds apart than this are shown as one.
ENCODE = "encode"
SEND = "send"
WAIT = "wait"
DECODE = "decode"
SUM = "sum"


class Step(NamedTuple):
    """One timed activity of a process for a key or a group of keys in one round, in `time.perf_counter` seconds."""

    name: str
    key: Key
    round: int
    start: float
    end: float


type Timer = Callable[[str, Key, int], AbstractContextManager[None]]
"""Lets a state machine, which has no clock, time a step: `with timer(name, key, round): ...`."""


class Trace:
    """The recorded steps of one process of a job, which `write` adds to the trace file. Any thread may use it."""

    def __init__(self, path: str) -> None:
        """Start with no steps, and create the file at `path` if it is missing, without truncating it.

        Raise ConfigError if `path` cannot be written, so that this is not found only at the end of training.
        """
        self._path = Path(path)
        try:
            self._path.open("ab").close()
        except OSError as error:
            raise ConfigError(f"KVSTORE_TRACE: cannot write {path!r}: {error.strerror}") from error
        self._steps: list[Step] = []

    @contextmanager
    def step(self, name: str, key: Key, round: int) -> Iterator[None]:
        """Record the duration of the block as a step of this key and round, unless the block raises."""
        start = time.perf_counter()
        yield
        self.add(name, key, round, start)

    def add(self, name: str, key: Key, round: int, start: float | None = None) -> None:
        """Record a step from `start`, by default now, until now. Steps beyond `MAX_TRACE_STEPS` are dropped."""
        now = time.perf_counter()
        if len(self._steps) < MAX_TRACE_STEPS:
            self._steps.append(Step(name, key, round, now if start is None else start, now))
            if len(self._steps) == MAX_TRACE_STEPS:
                log.warning("the trace buffer is full: the trace ends at round %d", round)

    def write(self, job: str, role: Role, rank: int) -> None:
        """Add the recorded steps to the job's file, and clear them. A file of another job is replaced.

        Without any steps, the file is not touched.

        A failure to write is logged.
        """
        steps = self._steps
        self._steps = []
        if not steps:
            return

        # The trace gives each process a pid, and a server's differs from any worker's. The offset converts the steps'
        # times to the wall clock.
        trace_pid = rank if role is Role.WORKER else 100_000 + rank
        offset = time.time() - time.perf_counter()
        try:
            add_to_file(self._path, job, chrome(events_of(steps), f"{role} {rank}", trace_pid, offset))
        except OSError as error:
            log.error("cannot write the trace to %s: %s", self._path, error.strerror)


def events_of(steps: Sequence[Step]) -> list[Step]:
    """Merge one process's steps into the events of each group of keys, which do not overlap within a group.

    A worker's steps become one event for each round, with its phases. A server's sums are joined if they are close
    together.
    """
    keys = list(dict.fromkeys(step.key for step in steps))
    groups: Mapping[Key, str] = dict(zip(keys, group_names(keys), strict=True))

    # Collect a worker's steps by group and round. A sum extends the previous one if that has the same name, group and
    # round, and has just ended.
    rounds: defaultdict[tuple[str, int], list[Step]] = defaultdict(list)
    sums: list[Step] = []
    for step in steps:
        group = groups[step.key]
        if step.name != SUM:
            rounds[group, step.round].append(step)
        elif sums and sums[-1][:3] == (SUM, group, step.round) and step.start - sums[-1].end < SUM_MERGE_GAP_SECONDS:
            sums[-1] = sums[-1]._replace(end=step.end)
        else:
            sums.append(step._replace(key=group))

    # A group's round begins no earlier than its previous one has ended.
    free_at: defaultdict[str, float] = defaultdict(float)
    events = []
    for (group, round), round_steps in rounds.items():
        round_events = _of_round(group, round, round_steps, free_at[group])
        events += round_events
        free_at[group] = max([free_at[group], *(event.end for event in round_events)])
    return events + sums


def _of_round(group: str, round: int, steps: Iterable[Step], free: float) -> list[Step]:
    """Return the event of a worker's round for one group, followed by its encode, send, wait and decode phases.

    No event begins before `free`, the end of the group's previous round. Empty phases are omitted, and a round without
    a push has no events.
    """
    by_name: defaultdict[str, list[Step]] = defaultdict(list)
    for step in steps:
        by_name[step.name].append(step)
    if not by_name[ENCODE]:  # A value was pulled without a push.
        return []

    # The five boundaries of the four phases: the start and end of encoding, the last acknowledgement, and the start and
    # end of decoding.
    boundaries = [
        min(step.start for step in by_name[ENCODE]),
        max(step.end for step in by_name[ENCODE]),
        max((step.end for step in by_name[SEND]), default=0.0),
        min((step.start for step in by_name[DECODE]), default=0.0),
        max((step.end for step in by_name[DECODE]), default=0.0),
    ]

    # Make the boundaries ascend, so that the phases cannot overlap.
    for index, moment in enumerate(boundaries):
        boundaries[index] = free = max(moment, free)
    names = (ENCODE, SEND, WAIT, DECODE)
    phases = [Step(name, group, round, boundaries[index], boundaries[index + 1]) for index, name in enumerate(names)]
    return [
        Step(f"round {round}", group, round, boundaries[0], boundaries[-1]),
        *(phase for phase in phases if phase.end > phase.start),
    ]


def chrome(events: Sequence[Step], process: str, number: int, offset: float) -> list[dict[str, Any]]:
    """Convert events to records of Chrome's trace format, with one row for each group of keys.

    `process` is the name of the process, and `number` its pid in the trace. `offset` is added to all times, in seconds.
    """
    # Records of the phase "M" are metadata, which name the process and its rows. Those of "X" are events in
    # microseconds.
    rows = {group: row for row, group in enumerate(dict.fromkeys(event.key for event in events), 1)}
    names = [("process_name", 0, process), *(("thread_name", row, group) for group, row in rows.items())]
    records: list[dict[str, Any]] = [
        {"name": kind, "ph": "M", "pid": number, "tid": row, "args": {"name": name}} for kind, row, name in names
    ]

    for event in events:
        # Round both ends rather than the duration, so that nested events stay nested.
        start, end = (round(1e6 * (seconds + offset)) for seconds in (event.start, event.end))
        records.append(
            {
                "name": event.name,
                "cat": "gradkv",
                "ph": "X",
                "pid": number,
                "tid": rows[event.key],
                "ts": start,
                "dur": end - start,
                "args": {"round": event.round},
            }
        )
    return records


class _File(msgspec.Struct):
    """The JSON content of a trace file: its events, and the id of their job in `other`."""

    events: list[msgspec.Raw] = msgspec.field(name="traceEvents")
    other: dict[str, str] = msgspec.field(name="otherData")


def add_to_file(path: Path, job: str, events: Sequence[Mapping[str, Any]]) -> None:
    """Append events to those of the job's other processes, under a file lock. A file of another job is replaced.

    The whole JSON file is read and rewritten, with gzip if its name ends in ".gz". An unreadable file is replaced too.
    """
    import fcntl  # Windows has no fcntl, and imports this file for the DDP hook.

    open_file: Callable[..., Any] = partial(gzip.open, compresslevel=5) if path.suffix == ".gz" else open
    trace = _File([], {"job": job})
    with path.open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)

        # The file may have no trace yet.
        with suppress(OSError, EOFError, msgspec.DecodeError), open_file(path, "rb") as file:
            existing = msgspec.json.decode(file.read(), type=_File)
            trace = existing if existing.other == trace.other else trace
        trace.events += [msgspec.Raw(msgspec.json.encode(event)) for event in events]
        with open_file(path, "wb") as file:
            file.write(msgspec.json.encode(trace))
