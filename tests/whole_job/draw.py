"""What a seed draws: a training command, how its job starts, and what happens to it."""

import random

import msgspec

LOOPS = ("trainer", "bare", "accelerate", "lightning")
STARTS = ("fresh", "plain checkpoint", "job's checkpoint")
FROM_FRAMEWORK = "takeover from the framework's checkpoint"
TAKEOVERS = ("takeover after SIGKILL", "takeover after SIGTERM", FROM_FRAMEWORK)
CHANGES = ("nothing", "rate", "optimizer")
BATCH_SIZE, LEARNING_RATE, WEIGHT_DECAY = 4, 0.01, 0.02
STEPS_ALONE = 240
"""Of a run of epochs on one machine. A run that ends at a step has half as many."""
SLOTS = 4
SLOW_MACHINE = 1
PINNED = {"sync_every": 6, "delay": 2}
BATCHES = ("accumulate", "modulo", "ahead", "cycle")
LENGTHS = ("prepared", "shared")
RESUMES = ("skip_first_batches", "continue", "first_epoch")
AVERAGES = (None, "object", "tensors")
SHAPE_STREAM = 10062
"""Seeds the shapes apart from the events. With this value, the draws that CI has for `training.py` get no shape."""


class Shape(msgspec.Struct, frozen=True):
    """How the script of `published.py` is written.

    `batches`: a step ends where `accelerator.accumulate` or the batch's number says so, or takes its batches with
    `next`, from an epoch's iterator or from an endless one. `length`: the loader whose length gives the last step.
    `breaks`: it leaves the loop at that step. `needs_batches`: its logging fails after an empty pass.
    `finds_latest`: each machine loads its own latest checkpoint at each start. `finishes`: it calls `finish`.
    """

    batches: str = "accumulate"
    length: str = "shared"
    breaks: bool = True
    needs_batches: bool = False
    resume: str = "first_epoch"
    finds_latest: bool = False
    average: str | None = None
    finishes: bool = False


class Command(msgspec.Struct, frozen=True):
    """The training script's arguments. `epochs` is None in a run of steps.

    `interval`: a callback, or the loop, acts at its multiples. `declares_interval`: a loop passes it to `add_interval`.
    `prefetch`: in batches; 0 for a loader without a process. `load`: the framework's checkpoint to resume from.
    `divides`: the script turns `divide_accumulation` on. `is_pinned`: the rounds are `PINNED`.
    `slowness`, `exchange`: the modelled times of `SLOW_MACHINE`'s step and of an exchange, in the others' steps.
    `estimates`: a Lightning module computes its schedules from `estimated_stepping_batches`.
    """

    loop: str
    epochs: int | None = 1
    schedule: str = "linear"
    optimizer: str = "adamw"
    rate: float = LEARNING_RATE
    accumulation: int = 1
    prefetch: int = 0
    interval: int = 5
    declares_interval: bool = False
    saves: bool = False
    load: str = ""
    slowness: float = 1.0
    divides: bool = False
    is_pinned: bool = False
    exchange: float = 0.6
    estimates: bool = False
    shape: Shape | None = None

    @property
    def samples(self):
        """Those that the job has to train on, or None if it ends at a step."""
        return self.steps_alone * self.per_step if self.epochs or self.divides else None

    @property
    def may_divide(self):
        is_on = self.divides or (self.epochs and self.loop in ("trainer", "lightning"))
        return bool(is_on) and self.accumulation > 1 and self.optimizer == "adamw"

    @property
    def per_step(self):
        return BATCH_SIZE * self.accumulation

    @property
    def size(self):
        if self.shape and not self.epochs:  # such a script derives its epochs from its steps, so it gets several
            return int(self.steps_alone * self.per_step / 2.4)
        return int(STEPS_ALONE * self.per_step / (self.epochs or (0.8 if self.divides else 1)))

    @property
    def steps_alone(self):
        return STEPS_ALONE if self.epochs or self.divides else STEPS_ALONE // 2

    @property
    def save_interval(self):
        return 4 * self.interval


class Event(msgspec.Struct, frozen=True):
    """`share`: how much of the job precedes it. At a resume, `machines` start, and `change` names what is different.

    In a takeover, the first of them launches the job, after SIGKILL or SIGTERM has ended the one that did before.
    """

    kind: str
    share: float
    machines: tuple[int, ...]
    change: str = "nothing"

    @property
    def begins_run(self):
        return self.kind in ("resume", "reload", *TAKEOVERS)


class Draw(msgspec.Struct, frozen=True):
    """`machines`: so many start the job. `share`: how much a plain checkpoint has trained."""

    command: Command
    start: str = "fresh"
    machines: int = 2
    events: tuple[Event, ...] = ()
    share: float = 0.0


def draw(seed):
    chance = random.Random(seed)
    loop, start = chance.choice(("trainer", *LOOPS)), chance.choice(("fresh", *STARTS))
    command = Command(
        loop,
        epochs=chance.choice((1, 2, None)),
        schedule=chance.choice(("linear", "cosine", "constant")),
        optimizer=chance.choice(("adamw", "adamw", "sgd")),
        accumulation=chance.choice((1, (2, 3, 4, 8)[seed % 4])),
        prefetch=chance.choice((0, 0, 256)),
        interval=chance.choice((5, 7)),
        declares_interval=loop != "trainer" and chance.random() < 0.5,
        saves=start != "fresh",
        slowness=chance.choice((1.0, 2.5)),
        divides=seed % 3 > 0,
    )
    if seed % 7 == 0:
        division = {"divides": True, "optimizer": "adamw", "accumulation": max(command.accumulation, 4)}
        command = msgspec.structs.replace(command, is_pinned=True, **division)
    elif not command.may_divide:  # in divided steps, such exchanges would leave too few rounds for the events
        command = msgspec.structs.replace(command, exchange=(0.6, 2.0, 3.0)[seed // 3 % 3])
    share = chance.choice((0.25, 0.6)) if start == "plain checkpoint" else 0.0
    kinds = chance.choices(("join", "join", "leave", "preempt", "resume", "resume"), k=chance.randint(1, 3))
    if start == "job's checkpoint":
        kinds = ["reload", *kinds[:2]]
    machines = chance.choice((1, 2, 2))
    if seed % 5 < 2:
        kinds = [TAKEOVERS[seed % 5] if kind == "resume" else kind for kind in kinds]
    elif seed % 5 > 2 and command.saves:
        kinds = [FROM_FRAMEWORK if kind == "resume" else kind for kind in kinds]
    command = _as_published(random.Random(f"{SHAPE_STREAM} {seed}"), command)
    return Draw(command, start, machines, _events(chance, kinds, machines, share), share)


def _as_published(chance, command):
    """Two in five commands get a shape. Most of the remaining Lightning modules use the trainer's estimates."""
    if chance.random() >= 0.4:
        return msgspec.structs.replace(command, estimates=command.loop == "lightning" and chance.random() < 0.75)
    batches, average = chance.choice(("accumulate", "accumulate", *BATCHES)), chance.choice((None, *AVERAGES))
    resumes = {"ahead": ("skip_first_batches", "first_epoch"), "cycle": ("first_epoch",)}.get(batches, RESUMES)
    shape = Shape(
        batches,
        length=chance.choice(("shared", *LENGTHS)),
        breaks=chance.random() < 0.75 or not command.epochs,
        needs_batches=chance.random() < 0.5 and batches in ("accumulate", "modulo"),
        resume=chance.choice(resumes),
        finds_latest=chance.random() < 0.5,
        average=average,
        finishes=chance.random() < 0.25 or bool(average),
    )
    return msgspec.structs.replace(
        command,
        loop="accelerate",
        shape=shape,
        schedule="warm-up" if command.schedule == "constant" else command.schedule,
        accumulation=min(max(command.accumulation, 1 if batches == "accumulate" else 2), 4),
        saves=command.saves or shape.finds_latest,
        declares_interval=False,
        divides=False,
    )


def _events(chance, kinds, machines, first_share):
    """The first machine goes only in a takeover. A resume may have a new machine, which has no state of its own."""
    present, events, change = list(range(machines)), [], chance.choice(CHANGES)
    for number, drawn in enumerate(kinds):
        share = first_share + (1 - first_share) * (number + chance.uniform(0.8, 1.1)) / (len(kinds) + 1.5)
        kind = drawn
        if kind in TAKEOVERS and len(present) > 1:
            present = present[:0:-1]  # the latest to have joined takes over
            events.append(Event(kind, share, tuple(present)))
            continue
        if kind in ("leave", "preempt", *TAKEOVERS) and len(present) == 1:
            kind = "join"
        if kind == "join" and len(present) == SLOTS:
            kind = "leave"
        if kind in ("leave", "preempt"):
            events.append(Event(kind, share, (present.pop(chance.randrange(1, len(present))),)))
            continue
        if kind == "join" or (len(present) < SLOTS - 1 and chance.random() < 0.5):
            present.append(machines)
            machines += 1
        if kind == "join":
            events.append(Event(kind, share, (present[-1],)))
        elif kind == "reload" and change == "optimizer":  # that fails in the frameworks themselves
            events.append(Event(kind, share, tuple(present)))
        else:
            events.append(Event(kind, share, tuple(present), change))
            change = "nothing"
    return tuple(events)
