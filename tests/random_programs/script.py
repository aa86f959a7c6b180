"""Takes one rank's steps of a program on a real store, through its public methods, and logs what the rank observes."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

import kvstore
from tests.kvstore.conftest import wait_for_snapshot
from tests.random_programs import program as p
from tests.random_programs.program import Call, Key, Program

GARBAGE = 77
"""Fills arrays that the store must overwrite, or must not read any more."""


@dataclass
class Log:
    """What one rank has observed, by the number of the step."""

    reads: dict[int, dict[Key, np.ndarray]] = field(default_factory=dict)
    errors: dict[int, tuple[Key, int]] = field(default_factory=dict)
    """The key and the rank that each NonFiniteError names."""
    stats: dict[int, dict[Key, tuple[int, int, int]]] = field(default_factory=dict)
    """Each key's pushes and pulls so far, and its `pulled_bytes` since the last such step."""
    failed_pulls: list[str] = field(default_factory=list)
    """The warnings that a lossless pull has failed. If the ranks are threads, rank 0 has those of all."""

    @contextlib.contextmanager
    def noting_failed_pulls(self) -> Iterator[None]:
        """Collect this process's warnings of that kind. A worker then pulls plainly, so no value shows the fault."""

        def note(record: logging.LogRecord) -> bool:
            if record.getMessage().startswith("a lossless pull of key"):
                self.failed_pulls.append(record.getMessage())
            return True

        logger = logging.getLogger("kvstore")
        assert logger.isEnabledFor(logging.WARNING)
        logger.addFilter(note)
        try:
            yield
        finally:
            logger.removeFilter(note)


@dataclass(frozen=True)
class Options:
    """How to run a program. No result may depend on these."""

    uses_torch: bool = False
    """Otherwise NumPy arrays stand in for tensors, which saves the import of PyTorch."""
    unsplit_steps: Collection[int] | None = None
    """If given, the calls of all other steps are made key by key."""


class Script:
    """One rank of a program.

    Elastic programs need `create`, which returns a store for this rank, and `meet`, which gets the number of a `Meet`
    step and waits for its other ranks.
    """

    def __init__(
        self,
        program: Program,
        rank: int,
        log: Log,
        folder: Path,
        options: Options,
        create: Callable[[], kvstore.KVStore] | None = None,
        meet: Callable[[int], object] | None = None,
    ) -> None:
        self.program = program
        self.rank = rank
        self.log = log
        self.folder = folder
        self.options = options
        self.create = create
        self.meet = meet
        self.kv: Any = None
        self.unfinished: list[tuple[int, Callable[[], None]]] = []
        self.reused: dict[tuple[Key, str], np.ndarray] = {}
        self.same_list: list[Key] = []
        self.pulled_bytes: dict[Key, int] = {}

    def run(self, numbers: range, kv: kvstore.KVStore | None) -> None:
        """Take this rank's steps among `numbers`, and close its store. `kv` is None for a rank that joins later."""
        self.kv = kv
        for number in numbers:
            ranks, action = self.program.steps[number]
            try:
                if self.rank in ranks:
                    self.take_step(number, action)
            except BaseException as error:
                error.add_note(f"on rank {self.rank}, in step\n{self.program.line(number)}")
                self.fail()
                raise
        if self.kv is not None:
            self.kv.close()

    def fail(self) -> None:
        if self.kv is not None:
            self.kv.__exit__(RuntimeError, RuntimeError("this rank has failed"), None)
        self.kv = None
        self.pulled_bytes = {}

    def take_step(self, number: int, action: p.Action) -> None:
        kv = self.kv
        match action:
            case Call():
                self.call(number, action)
            case p.Wait():
                while self.unfinished:
                    self.catching_aborts(*self.unfinished.pop())
            case p.Pause(seconds):
                time.sleep(seconds)
            case p.ReadStats():
                self.read_stats(number)
            case p.Init():
                kv.init(list(self.program.keys), self.values(number, self.program.keys))
            case p.Barrier():
                kv.barrier()
            case p.SetValue(keys, reset_optimizer):
                kv.set_value(list(keys), self.values(number, keys), reset_optimizer=reset_optimizer)
            case p.Broadcast(keys):
                self.log.reads[number] = dict(
                    zip(keys, kv.broadcast(list(keys), self.values(number, keys)), strict=True)
                )
            case p.SetCompression(params, per_key):
                kv.set_gradient_compression(
                    _spelled_out(params),
                    per_key and {pattern: _spelled_out(setting) for pattern, setting in per_key.items()},
                )
            case p.ClearCompression(flush):
                kv.clear_gradient_compression(flush)
            case p.SetOptimizer(name, params):
                kv.set_optimizer(name, **params)
            case p.SetLearningRate(learning_rate, multipliers):
                kv.set_learning_rate(learning_rate, multipliers)
            case p.Save(name):
                kv.save(self.folder / name)
            case p.Load(name):
                kv.load(self.folder / name)
            case p.AwaitCheckpoint():
                wait_for_snapshot(kv)
            case p.Fail():
                self.fail()
            case p.Join():
                self.kv = self.create()
            case p.Meet():
                self.meet(number)

    def values(self, number: int, keys: Collection[Key]) -> list[np.ndarray]:
        return [self.program.keys[key].array(number, self.rank) for key in keys]

    def read_stats(self, number: int) -> None:
        counters = self.kv.stats()["keys"]
        self.log.stats[number] = {
            key: (counts["pushes"], counts["pulls"], counts["pulled_bytes"] - self.pulled_bytes.get(key, 0))
            for key, counts in counters.items()
        }
        self.pulled_bytes = {key: counts["pulled_bytes"] for key, counts in counters.items()}

    # --- pushes and pulls ---------------------------------------------------------------------------------------------

    def call(self, number: int, call: Call) -> None:
        parts = [call]
        if self.options.unsplit_steps is not None and number not in self.options.unsplit_steps:
            parts = [replace(call, keys=(key,), spelling="single", is_async=True) for key in call.keys]

        started = [self.catching_aborts(number, lambda part=part: self.start(number, part)) for part in parts]
        for finish in filter(None, started):
            if call.is_async:
                self.unfinished.append((number, finish))
            else:
                self.catching_aborts(number, finish)

    def catching_aborts(self, number: int, function: Callable[[], Any]) -> Any:
        try:
            return function()
        except kvstore.NonFiniteError as error:
            self.log.errors[number] = error.key, error.rank
            return None

    def start(self, number: int, call: Call) -> Callable[[], None]:
        """Make a call. Return the function that waits for it if it is asynchronous, and logs its values."""
        specs = self.program.keys
        gradients: list[list[Any]] = []
        if call.method != "pull":
            for key in call.keys:
                arrays = call.gradients(key, specs[key], number, self.rank)
                gradients.append([self.held(call, key, f"device {at}", array) for at, array in enumerate(arrays)])
        outs = None
        if call.out == "in place":
            outs = [arrays[0] for arrays in gradients]
        elif call.out == "given":
            outs = [
                self.held(call, key, "out", np.full(specs[key].shape, GARBAGE, specs[key].dtype)) for key in call.keys
            ]

        values = [arrays if call.devices > 1 else arrays[0] for arrays in gradients]
        arguments, keywords = self.spelled(call, values, outs)
        method = getattr(self.kv, call.method + ("_async" if call.is_async else ""))
        result = method(*arguments, **keywords, priority=call.priority)

        # The script may change its gradients as soon as the call has returned.
        for arrays in gradients:
            for array in arrays[1:] if call.out == "in place" else arrays:
                array[...] = GARBAGE

        def finish() -> None:
            returned = result.wait() if call.is_async else result
            if call.method != "push":
                self.read(number, call, outs or _listed(call, returned))

        return finish

    def held(self, call: Call, key: Key, purpose: str, array: np.ndarray) -> Any:
        """Return an array's numbers in the kind of memory that the call uses."""
        if call.arrays == "torch" and self.options.uses_torch:
            import torch

            return torch.from_numpy(array)
        if call.arrays == "strided":
            memory = np.empty((*array.shape, 2), array.dtype)[..., 0]
        elif call.arrays == "reused" and not call.is_async:
            memory = self.reused.setdefault((key, purpose), array)
        else:
            return array
        memory[...] = array
        return memory

    def spelled(self, call: Call, values: list[Any], outs: list[Any] | None) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments of a call."""

        def collected(items: Sequence[Any]) -> Any:
            if call.spelling == "single":
                return items[0]
            if call.spelling == "dict":
                return dict(zip(call.keys, items, strict=True))
            return tuple(items) if call.spelling == "tuple" else list(items)

        if call.spelling == "dict":
            keywords = {"out": collected(outs)} if values and outs else {}
            return [collected(values or outs)], keywords

        names = collected(call.keys)
        if call.spelling == "dict.keys()":
            names = dict.fromkeys(call.keys).keys()
        elif call.spelling == "same list" and not call.is_async:
            names = self.same_list
            names[:] = call.keys
        return [names, collected(values)] if values else [names], {"out": collected(outs)} if outs else {}

    def read(self, number: int, call: Call, arrays: Sequence[Any]) -> None:
        """Log pulled arrays. They belong to the script: the store must neither write nor read them any more."""
        reads = self.log.reads.setdefault(number, {})
        for key, array in zip(call.keys, map(np.asarray, arrays), strict=True):
            if call.arrays == "reused" or number % 2:
                reads[key] = array.copy()
                array[...] = GARBAGE
            else:
                reads[key] = array


def _listed(call: Call, returned: Any) -> list[Any]:
    """Return the arrays that a call without `out` has returned, in the order of its keys."""
    if call.spelling == "single":
        return [returned]
    if call.spelling == "dict":
        assert list(returned) == list(call.keys)
        return list(returned.values())
    assert isinstance(returned, list)
    return returned


def _spelled_out(setting: dict[str, Any]) -> dict[str, Any]:
    """Add the parameters with which the bits were recorded. Being explicit, they are accepted with every optimizer."""
    own = {"topk": {"ratio": 0.01}, "randomk": {"ratio": 0.01}, "ef21": {"ratio": 0.01}, "powersgd": {"rank": 2}}
    return {"momentum": 0.9 if setting["type"] == "dgc" else 0.0, **own.get(setting["type"], {}), **setting}
