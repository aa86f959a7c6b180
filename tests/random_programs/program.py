"""What a store program is: a job's settings, its keys, and the steps that its ranks take."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NamedTuple

import numpy as np

Key = int | str
Spelling = Literal["single", "list", "same list", "tuple", "dict", "dict.keys()"]
"""How a call names its keys. 'same list' is one list object, which the script refills for each call."""

CHUNK_ELEMENTS = 4096
"""Small, so that keys of several chunks are cheap."""

# NumPy keeps the numbers of `RandomState` the same in all releases, and sums and products round alike on all machines.
_UNIFORM = np.random.RandomState(0).random_sample((3, 1 << 17)) - 0.5
_NOISE = (_UNIFORM[0] + _UNIFORM[1]) * (1 + 4 * np.abs(_UNIFORM[2]))
MAX_ELEMENTS = 1 << 15


class KeySpec(NamedTuple):
    """The shape and dtype of a key. `number` is its position among the program's keys."""

    number: int
    shape: tuple[int, ...]
    dtype: str

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        return self.size * np.dtype(self.dtype).itemsize

    @property
    def is_float(self) -> bool:
        return self.dtype.startswith("float")

    def array(self, step: int, rank: int, device: int = 0) -> np.ndarray:
        """Return a new array with the numbers that a rank passes for this key in a step."""
        start = (7919 * step + 1009 * self.number + 30011 * rank + 503 * device) % (_NOISE.size - MAX_ELEMENTS)
        noise = _NOISE[start : start + self.size] * (1 if self.is_float else 100)
        return noise.astype(self.dtype).reshape(self.shape)


class Action:
    """Base class of what a rank does in one step."""


@dataclass(frozen=True)
class Call(Action):
    """A push, pull or pushpull. The result of an asynchronous one is read at the rank's next `Wait`."""

    method: Literal["push", "pull", "pushpull"]
    keys: tuple[Key, ...]
    spelling: Spelling = "list"
    out: Literal["returned", "given", "in place"] = "returned"
    arrays: Literal["new", "reused", "strided", "torch"] = "new"
    devices: int = 1
    """The number of gradients for each key, which the store sums."""
    is_async: bool = False
    priority: int = 0
    non_finite: tuple[Key, str] | None = None
    """A key whose gradient ends with 'nan' or 'inf'."""

    def gradients(self, key: Key, spec: KeySpec, step: int, rank: int) -> list[np.ndarray]:
        """Return the gradient of each device."""
        arrays = [spec.array(step, rank, device) for device in range(self.devices)]
        if self.non_finite is not None and self.non_finite[0] == key:
            arrays[0].flat[-1] = float(self.non_finite[1])
        return arrays


@dataclass(frozen=True)
class Wait(Action):
    """Wait for the handles of all asynchronous calls."""


@dataclass(frozen=True)
class Pause(Action):
    """Be a slow rank. No result depends on how long this takes."""

    seconds: float


@dataclass(frozen=True)
class ReadStats(Action):
    """Read `kv.stats()`, at the end of a round."""


@dataclass(frozen=True)
class Init(Action):
    """Create all keys."""


@dataclass(frozen=True)
class Barrier(Action):
    pass


@dataclass(frozen=True)
class SetValue(Action):
    keys: tuple[Key, ...]
    reset_optimizer: bool = False


@dataclass(frozen=True)
class Broadcast(Action):
    keys: tuple[Key, ...]


@dataclass(frozen=True)
class SetCompression(Action):
    params: dict[str, Any]
    per_key: dict[str, dict[str, Any]] | None = None


@dataclass(frozen=True)
class ClearCompression(Action):
    flush: bool


@dataclass(frozen=True)
class SetOptimizer(Action):
    name: Literal["sgd", "adam"]
    params: dict[str, float]


@dataclass(frozen=True)
class SetLearningRate(Action):
    learning_rate: float
    multipliers: dict[Key, float]


@dataclass(frozen=True)
class Save(Action):
    name: str


@dataclass(frozen=True)
class Load(Action):
    name: str


@dataclass(frozen=True)
class PeriodicCheckpoint(Action):
    """Marks the moment that the job's periodic checkpoint holds. The ranks do nothing."""


@dataclass(frozen=True)
class AwaitCheckpoint(Action):
    """Wait until the periodic checkpoint has been written."""


@dataclass(frozen=True)
class Resume(Action):
    """End the job, and start another one from the periodic checkpoint."""

    servers: int


@dataclass(frozen=True)
class Fail(Action):
    """Leave the job as a script does that raises an exception."""


@dataclass(frozen=True)
class Join(Action):
    """Create a store in the running job. The rank takes part in rounds from its first push on."""


@dataclass(frozen=True)
class Meet(Action):
    """Wait for the step's other ranks outside the store, whose barriers leave out a rank that has joined late."""


class Step(NamedTuple):
    ranks: tuple[int, ...]
    action: Action


@dataclass
class Program:
    """Each rank takes the steps that name it, in order. What it reads does not depend on the speed of any rank.

    `workers` is the number of slots, and `settings` has further arguments of `kvstore.create`.
    """

    seed: int
    workers: int
    servers: int
    average: bool
    settings: dict[str, Any]
    keys: dict[Key, KeySpec]
    steps: list[Step] = field(default_factory=list)

    @property
    def has_lossless_pulls(self) -> bool:
        """With a rate limit, workers treat the servers of their own host as remote ones."""
        return "rate_limit" in self.settings

    def actions(self, kind: type[Action]) -> list[Any]:
        """Return the actions of one class."""
        return [action for _, action in self.steps if isinstance(action, kind)]

    def line(self, number: int) -> str:
        """Return one step as text, without the arguments that have their default."""
        ranks, action = self.steps[number]
        arguments = [
            self._listed(value) if item.name == "keys" else f"{item.name}={value!r}"
            for item in fields(action)
            if (value := getattr(action, item.name)) != item.default
        ]
        return f"{number:5}  rank {','.join(map(str, ranks)):8} {type(action).__name__}({', '.join(arguments)})"

    def _listed(self, keys: tuple[Key, ...]) -> str:
        """Name keys by their numbers, with which their names begin, as in 'keys 0..17 19 25..21'."""
        runs: list[list[int]] = []
        for number in (self.keys[key].number for key in keys):
            if runs and abs(number - runs[-1][-1]) == 1:
                runs[-1].append(number)
            else:
                runs.append([number])
        return "keys " + " ".join(f"{run[0]}..{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)

    def __str__(self) -> str:
        job = f"seed {self.seed}: {self.workers} workers, {self.servers} servers, average={self.average}"
        keys = ", ".join(f"{key!r}: {spec.dtype}{list(spec.shape)}" for key, spec in self.keys.items())
        return "\n".join([f"{job}, {self.settings}", f"keys: {keys}", *map(self.line, range(len(self.steps)))])
