"""A store in plain NumPy, which says what each rank of a program must read. It uses nothing of the product.

The model is exact to the bit for uncompressed pushes, `2bit` with a fixed threshold, SGD and Adam. After a round with
another codec, it knows only which reads must equal each other, until the key is broadcast.
"""

from __future__ import annotations

import copy
import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import numpy as np

from tests.random_programs import program as p
from tests.random_programs.program import Key, Program

Place = tuple[int, int]
"""A step's number, and a rank that takes it."""
LEAST_LOSSLESS_ELEMENTS = 256
"""Smaller keys are always pulled uncompressed."""


class Version(NamedTuple):
    """A value that a key has had. Later ones have higher numbers. `value` is None if the model cannot compute it."""

    number: int
    value: np.ndarray | None


class Abort(NamedTuple):
    """The key and the rank that a NonFiniteError names."""

    key: Key
    rank: int


class Counts(NamedTuple):
    """By key, a rank's pushes and pulls so far, and the most bytes that it may have downloaded in the last round."""

    pushes: Counter[Key]
    pulls: Counter[Key]
    max_bytes: Counter[Key]
    predictable: set[Key]
    """The keys that it has pulled by themselves, and waited for. Only those may be prefetched."""
    codecs: dict[Key, str]
    """The type of each compressed key's codec."""
    has_optimizer: bool


@dataclass
class KeyState:
    """What a checkpoint holds of a key. Arrays are replaced, and never modified."""

    value: np.ndarray
    """In float32 for a float16 key."""
    is_exact: bool = True
    moments: tuple[Any, Any] = (0, 0)
    updates: int = 0
    residuals: dict[int, np.ndarray] = field(default_factory=dict)


@dataclass
class Expected:
    """What the ranks of a program must observe."""

    reads: dict[Place, dict[Key, Version]] = field(default_factory=dict)
    errors: dict[Place, Abort] = field(default_factory=dict)
    counts: dict[Place, Counts] = field(default_factory=dict)
    files: dict[str, dict[Key, KeyState]] = field(default_factory=dict)
    history: defaultdict[Key, list[Version]] = field(default_factory=lambda: defaultdict(list))

    @property
    def is_exact(self) -> bool:
        """Whether the model has computed every value."""
        return all(version.value is not None for versions in self.history.values() for version in versions)


def predict(program: Program) -> Expected:
    model = _Model(program)
    with np.errstate(all="ignore"):
        for number, (ranks, action) in enumerate(program.steps):
            model.take_step(number, ranks, action)
    assert not any(model.waiting.values()), "the program pulls a round that never completes"
    return model.expected


@dataclass
class _Worker:
    """One store's own state."""

    rounds: Counter[Key] = field(default_factory=Counter)
    pushes: Counter[Key] = field(default_factory=Counter)
    pulls: Counter[Key] = field(default_factory=Counter)
    single_pulls: Counter[Key] = field(default_factory=Counter)
    asked_bytes: Counter[Key] = field(default_factory=Counter)
    """Since the last `ReadStats`."""
    abandoned_bytes: Counter[Key] = field(default_factory=Counter)
    """Of pulls that have raised. Their other keys may arrive at any later time."""
    raised_until: Counter[Key] = field(default_factory=Counter)
    """The last round for which this rank has had its error."""
    discards_residual: set[Key] = field(default_factory=set)


class _Model:
    """Takes the steps of all ranks in the program's order. A pull of an incomplete round is answered later."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self.expected = Expected()
        self.keys: dict[Key, KeyState] = {}
        self.saved: dict[str, Any] = {}
        self.optimizer: p.SetOptimizer | None = None
        self.rates = p.SetLearningRate(0.0, {})
        self.start_job(range(program.settings.get("initial_workers", program.workers)))

    def start_job(self, ranks: range) -> None:
        self.workers = {rank: _Worker() for rank in ranks}
        self.compression: p.SetCompression | None = None
        self.completed: Counter[Key] = Counter()
        self.has_increments: set[Key] = set()
        """The keys whose latest push was one of `ef21`, of which the servers keep a running sum."""
        self.pushed: defaultdict[tuple[Key, int], dict[int, np.ndarray | Abort | None]] = defaultdict(dict)
        """By key and round, each rank's decoded push: None if the model does not know the codec."""
        self.aborted: dict[Key, tuple[int, Abort]] = {}
        self.waiting: defaultdict[tuple[Key, int], list[Place]] = defaultdict(list)

    def take_step(self, number: int, ranks: tuple[int, ...], action: p.Action) -> None:
        specs = self.program.keys
        match action:
            case p.Call():
                for rank in ranks:
                    is_sent = action.method == "pull" or self.push((number, rank), action)
                    if is_sent and action.method != "push":
                        self.pull((number, rank), action.keys)
            case p.ReadStats():
                for rank in ranks:
                    self.read_stats((number, rank))
            case p.Init() if not self.keys:
                for key, spec in specs.items():
                    self.assign(key, spec.array(number, 0))
            case p.Broadcast(keys):
                for key in keys:
                    self.assign(key, specs[key].array(number, 0))
                for rank in ranks:
                    self.pull((number, rank), keys)
            case p.SetValue(keys, reset_optimizer):
                for key in keys:
                    self.set_value(key, specs[key].array(number, ranks[0]), reset_optimizer)
            case p.SetCompression() | p.ClearCompression() if len(ranks) == len(self.workers):
                self.change_compression(action)
            case p.SetOptimizer() if not self.repeats_start(number):
                self.optimizer = action
                self.rates = p.SetLearningRate(action.params["learning_rate"], {})
                for state in self.keys.values():
                    state.moments, state.updates = (0, 0), 0
            case p.SetLearningRate():
                self.rates = action
            case p.Save(name):
                self.expected.files[name] = self.save(name)
            case p.PeriodicCheckpoint():
                self.save("periodic")
            case p.Load(name):
                self.load(name)
            case p.Resume():
                self.start_job(range(self.program.workers))
                self.load("periodic")
            case p.Fail():
                del self.workers[ranks[0]]
                for key, state in self.keys.items():
                    state.residuals.pop(ranks[0], None)
                    self.complete_rounds(key)
            case p.Join():
                self.workers[ranks[0]] = _Worker(rounds=self.completed.copy(), raised_until=self.completed.copy())

    def repeats_start(self, number: int) -> bool:
        """Whether a step is the `set_optimizer` of a script that has joined or resumed, which changes nothing."""
        return self.optimizer is not None and isinstance(self.program.steps[number - 1].action, p.Init)

    # --- pushes -------------------------------------------------------------------------------------------------------

    def push(self, place: Place, call: p.Call) -> bool:
        """Return False if the call raises."""
        number, rank = place
        worker = self.workers[rank]
        abort = None
        if call.non_finite is not None and self.codec_of(call.non_finite[0]) is not None:
            abort = self.expected.errors[place] = Abort(call.non_finite[0], rank)

        for key in call.keys:
            if key in worker.discards_residual:
                worker.discards_residual.remove(key)
                self.keys[key].residuals.pop(rank, None)
            worker.rounds[key] += 1
            if abort is None:
                worker.pushes[key] += 1
                first, *others = call.gradients(key, self.program.keys[key], number, rank)
                sent = self.encode(key, rank, np.asarray(sum(others, first)))
            else:
                worker.raised_until[key] = worker.rounds[key]
                sent = abort
            self.pushed[key, worker.rounds[key]][rank] = sent
            self.complete_rounds(key)
        return abort is None

    def codec_of(self, key: Key) -> dict[str, Any] | None:
        """Return the settings of the codec that compresses a key, if any does."""
        spec = self.program.keys[key]
        if self.compression is None or not spec.is_float or spec.size <= 1:
            return None
        matches = [
            params for pattern, params in (self.compression.per_key or {}).items() if fnmatchcase(str(key), pattern)
        ]
        params = matches[0] if matches else self.compression.params
        return None if params["type"] == "none" or spec.size < params.get("min_elements", 0) else params

    def encode(self, key: Key, rank: int, gradient: np.ndarray) -> np.ndarray | None:
        """Return what the servers decode of a gradient, and keep the rest as the rank's residual."""
        state, codec = self.keys[key], self.codec_of(key)
        self.has_increments.discard(key)
        if codec is not None and codec["type"] == "ef21":
            self.has_increments.add(key)
        if codec is not None and codec.keys() - {"min_elements"} != {"type", "threshold"}:
            state.is_exact = False
            return None

        # Codes take whole words of four bytes. A key that would not get smaller is sent uncompressed.
        residual = state.residuals.pop(rank, None)
        if codec is None or gradient.nbytes <= 4:
            return gradient if residual is None else np.asarray(_widened(gradient) + residual, gradient.dtype)

        total = gradient.astype(np.float32) + (0 if residual is None else residual)
        sent = np.float32(codec["threshold"]) * np.where(np.abs(total) >= codec["threshold"], np.sign(total), 0)
        state.residuals[rank] = total - sent
        return sent.astype(_widened(gradient).dtype)

    def complete_rounds(self, key: Key) -> None:
        """Apply the key's rounds that all live ranks have pushed, and answer the pulls that wait for them."""
        while self.workers.keys() <= self.pushed[key, self.completed[key] + 1].keys():
            self.completed[key] += 1
            number = self.completed[key]
            pushes = [sent for _, sent in sorted(self.pushed.pop((key, number)).items())]
            if aborts := [sent for sent in pushes if isinstance(sent, Abort)]:
                self.aborted[key] = number, aborts[0]
            else:
                if self.keys[key].is_exact:
                    self.apply(key, pushes)
                self.publish(key)
            for place in self.waiting.pop((key, number), []):
                self.answer(place, key)

    def apply(self, key: Key, pushes: list[np.ndarray]) -> None:
        """Sum a round in rank order, and store the sum or the optimizer's result."""
        state, spec = self.keys[key], self.program.keys[key]
        total = sum(map(_widened, pushes[1:]), _widened(pushes[0]))
        if self.program.average:
            total = total / len(pushes) if spec.is_float else total // len(pushes)
        if self.optimizer is None or not spec.is_float:
            state.value = total
            return

        number = total.dtype.type
        rate = self.rates.learning_rate * self.rates.multipliers.get(key, 1.0)
        mean, variance = state.moments
        state.updates += 1
        if "momentum" in self.optimizer.params:
            mean = mean * number(self.optimizer.params["momentum"]) - total * number(rate)
            state.value = state.value + mean
        elif self.optimizer.name == "sgd":
            state.value = state.value - total * number(rate)
        else:
            beta1, beta2 = number(0.9), number(0.999)
            mean = mean * beta1 + total * (1 - beta1)
            variance = variance * beta2 + total * (1 - beta2) * total
            rate = rate * math.sqrt(1 - 0.999**state.updates) / (1 - 0.9**state.updates)
            state.value = state.value - mean * number(rate) / (np.sqrt(variance) + number(1e-8))
        state.moments = mean, variance

    # --- pulls --------------------------------------------------------------------------------------------------------

    def pull(self, place: Place, keys: tuple[Key, ...]) -> None:
        worker = self.workers[place[1]]
        self.expected.reads[place] = {}
        action = self.program.steps[place[0]].action
        is_single = len(keys) == 1 and isinstance(action, p.Call) and action.method == "pull" and not action.is_async
        for key in keys:
            worker.pulls[key] += 1
            worker.single_pulls[key] += is_single
            worker.asked_bytes[key] += self.max_bytes_of_pull(key)
        for key in keys:
            if worker.rounds[key] <= self.completed[key]:
                self.answer(place, key)
            else:
                self.waiting[key, worker.rounds[key]].append(place)

    def max_bytes_of_pull(self, key: Key) -> int:
        """A lossless pull may fetch all that a worker needs to repeat the next round, in the servers' precision.

        That is the weights, each moment of the optimizer, and the running sum of `ef21`.
        """
        spec, codec = self.program.keys[key], self.codec_of(key)
        if codec is None or "pull" in codec or codec["type"] == "auto" or spec.size < LEAST_LOSSLESS_ELEMENTS:
            return spec.nbytes
        if not self.program.has_lossless_pulls or (self.optimizer is None and key not in self.has_increments):
            return spec.nbytes

        arrays = 1 + (key in self.has_increments)
        if self.optimizer is not None:
            arrays += 2 if self.optimizer.name == "adam" else "momentum" in self.optimizer.params
        return arrays * max(spec.nbytes, 4 * spec.size)

    def answer(self, place: Place, key: Key) -> None:
        if place in self.expected.errors:
            return
        worker = self.workers[place[1]]
        aborted_round, abort = self.aborted.get(key, (0, None))
        if aborted_round <= worker.raised_until[key]:
            self.expected.reads[place][key] = self.expected.history[key][-1]
            return

        # The error stands for all keys of the call, whose residuals are discarded at their next push.
        self.expected.errors[place] = abort
        del self.expected.reads[place]
        for other in self.program.steps[place[0]].action.keys:
            worker.raised_until[other] = worker.rounds[other]
            worker.discards_residual.add(other)
            worker.pulls[other] -= 1
            worker.abandoned_bytes[other] += self.max_bytes_of_pull(other)

    def read_stats(self, place: Place) -> None:
        worker = self.workers[place[1]]
        max_bytes = worker.asked_bytes + worker.abandoned_bytes
        predictable = {key for key, count in worker.single_pulls.items() if count}
        codecs = {key: codec["type"] for key in self.program.keys if (codec := self.codec_of(key))}
        self.expected.counts[place] = Counts(
            worker.pushes.copy(), worker.pulls.copy(), max_bytes, predictable, codecs, self.optimizer is not None
        )
        worker.asked_bytes.clear()

    # --- other changes of values --------------------------------------------------------------------------------------

    def publish(self, key: Key, is_known: bool = False) -> None:
        """Make the key's value the one that pulls get from now on."""
        state, history = self.keys[key], self.expected.history[key]
        value = np.asarray(state.value).astype(self.program.keys[key].dtype) if state.is_exact or is_known else None
        history.append(Version(len(history), value))

    def assign(self, key: Key, value: np.ndarray) -> None:
        self.keys[key] = KeyState(_widened(value))
        self.publish(key)

    def set_value(self, key: Key, value: np.ndarray, reset_optimizer: bool) -> None:
        state = self.keys[key]
        state.value = _widened(value)
        if reset_optimizer:
            state.moments, state.updates = (0, 0), 0
        self.publish(key, is_known=True)

    def change_compression(self, action: p.SetCompression | p.ClearCompression) -> None:
        self.compression = action if isinstance(action, p.SetCompression) else None
        for key, state in self.keys.items():
            if action == p.ClearCompression(flush=False):
                state.residuals.clear()
            if not state.is_exact:  # the end of compressed pulls restores the exact weights
                self.publish(key)

    def save(self, name: str) -> dict[Key, KeyState]:
        self.saved[name] = _copied(self.keys), self.rates
        return self.saved[name][0]

    def load(self, name: str) -> None:
        keys, self.rates = self.saved[name]
        self.keys = _copied(keys)
        for key in keys:
            self.publish(key)


def _copied(keys: dict[Key, KeyState]) -> dict[Key, KeyState]:
    copies = {key: copy.copy(state) for key, state in keys.items()}
    for state in copies.values():
        state.residuals = dict(state.residuals)
    return copies


def _widened(array: np.ndarray) -> np.ndarray:
    """Return an array in the dtype in which servers sum and store it."""
    return array.astype(np.float32) if array.dtype == np.float16 else array
