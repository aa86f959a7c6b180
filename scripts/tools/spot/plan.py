"""What a run consists of: the job's settings, its machines and its events."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

SAMPLES = 1200
BATCH_SIZE = 4
SYNC_EVERY = 5
LEARNING_RATE = 0.003
TOKENS = "tokens.safetensors"
"""It has `SAMPLES` different rows under 'train', and some under 'held_out'."""

LOOPS = ("bare", "trainer", "sft", "accelerate", "lightning")
PYTHON = 0
"""The size of a machine that runs the script with plain `python`. Other sizes count the processes of `torchrun`."""
FIRST = 0
"""The machine that runs `launch`. The others are numbered in the order in which they join."""
MAX_WORKERS = 4

KINDS = {
    "join": "a new machine joins",
    "leave": "`join` gets SIGTERM",
    "preempt": "a machine vanishes without a packet",
    "crash": "a training process gets SIGKILL",
    "pause": "a machine's training is suspended, too briefly to count as lost",
    "freeze": "a machine's training is suspended until the job continues without it",
    "cut": "a machine's link is down until the job continues without it",
    "nan": "an optimizer step makes the weights NaN",
    "huge": "an optimizer step is far too large",
    "server": "the server gets SIGKILL",
    "scheduler": "the scheduler gets SIGKILL",
    "reboot": "the first machine loses all processes, and runs the same command again",
}
RESTARTS = ("server", "reboot")
"""After these, the whole job resumes from a checkpoint."""
FAULTY = ("nan", "huge")
MOMENTS = ("between rounds", "in a round", "at a checkpoint")
FINISH = "in finish"
"""The moment of a last event, at which the training is over."""

_SAMPLES_PER_SECOND = 100
"""The pace of a run with a minimum duration."""
_SECONDS_PER_EVENT = 60
_SETTLED = 0.3
"""After this share of a run with a minimum duration, machines 0 and 1 are spared, so that a leak has time to show."""


@dataclass(frozen=True)
class Event:
    """`share`: how much of the training precedes it. `size`: that of the machine, if it joins."""

    kind: str
    machine: int
    share: float
    moment: str = MOMENTS[0]
    size: int = PYTHON

    def __str__(self) -> str:
        return f"{self.kind} (machine {self.machine}, {self.moment})"


@dataclass(frozen=True)
class Plan:
    """`sizes`: of the machines that start the job. `settings`: for `LocalSteps`. `seconds`: the minimum duration.

    `link`: the name of each machine's link, if it is limited. `pretrained`: a folder with a model and its `TOKENS`.
    """

    loop: str
    sizes: tuple[int, ...]
    epochs: int
    events: tuple[Event, ...] = ()
    settings: dict[str, Any] = field(default_factory=dict)
    max_restarts: int = 3
    checkpoint_every: int | None = None
    seconds: float = 0.0
    link: str | None = None
    pretrained: str = ""

    @property
    def all_sizes(self) -> tuple[int, ...]:
        """The size of every machine that takes part at some time."""
        return (*self.sizes, *(event.size for event in self.events if event.kind == "join"))

    def __str__(self) -> str:
        return f"{self.loop}, {self.epochs} epochs, machines of sizes {self.sizes}, settings {self.settings}"


def plan_of(seed: int, events: int, seconds: float = 0.0, loop: str | None = None) -> Plan:
    """Return the plan of a seed, with at least so many events."""
    chance = random.Random(seed)
    seeded_loop = chance.choice(("bare", *LOOPS))
    loop = loop or seeded_loop
    settings = {
        "fragments": chance.choice((1, 1, 2, 3)),
        "delay": chance.choice((0, 0, 1)),
        "round_deadline": chance.choice((None, None, 3.0)),
        "balance": chance.choice((False, False, True)),
        "compression_params": chance.choice(({"type": "auto"}, {"type": "auto"}, None)),
    }
    sizes = tuple(_size(chance) for _ in range(3))
    count = max(events, round(seconds / _SECONDS_PER_EVENT))
    # With a deadline any round may have fewer than three workers, and such a round cannot leave out a faulty one.
    kinds = [kind for kind in KINDS if kind not in FAULTY or settings["round_deadline"] is None]
    return Plan(
        loop,
        sizes,
        epochs=max(count + 1, round(seconds * _SAMPLES_PER_SECOND / SAMPLES)),
        events=_events(chance, count, kinds, settles=seconds > 0),
        settings=settings,
        max_restarts=3 * count,
        checkpoint_every=chance.choice((1, 3)),
        seconds=seconds,
    )


def _size(chance: random.Random) -> int:
    return chance.choice((PYTHON, 1, 2))


def _events(chance: random.Random, count: int, kinds: list[str], settles: bool) -> tuple[Event, ...]:
    present, machines = [FIRST, 1, 2], 3
    events = []
    for number in range(count):
        share = (number + chance.uniform(0.3, 0.7)) / (count + 1)
        spared = (FIRST, 1) if settles and share > _SETTLED else ()
        victims = {kind: [one for one in _victims(kind, present, machines) if one not in spared] for kind in kinds}
        kind = chance.choice([kind for kind in kinds if victims[kind]])
        event = Event(kind, chance.choice(victims[kind]), share, chance.choice(MOMENTS), _size(chance))
        events.append(event)
        if kind == "join":
            present.append(event.machine)
            machines += 1
        elif kind in ("leave", "preempt"):
            present.remove(event.machine)
    if chance.random() < 0.5:
        kind = chance.choice(("leave", "preempt", "freeze"))
        events.append(Event(kind, FIRST if kind == "freeze" else chance.choice(present[1:]), 1.0, FINISH))
    return tuple(events)


def _victims(kind: str, present: list[int], next_machine: int) -> list[int]:
    """Return the machines to which this may happen now. At least two machines stay."""
    remote = present[1:]
    if kind == "join":
        return [next_machine] if len(present) < MAX_WORKERS else []
    if kind in ("leave", "preempt"):
        return remote if len(present) > 2 else []
    if kind in FAULTY:
        return present if len(present) >= 3 else []
    if kind in ("server", "scheduler", "reboot"):
        return [FIRST]
    return remote if kind == "cut" else present
